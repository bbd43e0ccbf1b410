//! SANITIZE.

use std::pin::pin;
use std::sync::atomic::Ordering::SeqCst;

use block::BlockDevice;
use scsi::cdb::{GetLbaStatus, RequestSense, Sanitize, SanitizeAction};
use scsi::lba_status::{self, ProvisioningStatus};
use scsi::sam::TaskManagementFunction;
use scsi::sanitize::OverwriteParameters;
use scsi::sense::SenseKeySpecific;

use super::*;

fn sanitize(action: SanitizeAction, immediate: bool, list: &[u8]) -> Cdb {
    Cdb::Sanitize(Sanitize {
        action,
        immediate,
        allow_unrestricted_exit: true,
        parameter_list_length: list.len() as u16,
    })
}

fn pattern(passes: u8, invert: bool) -> Vec<u8> {
    OverwriteParameters {
        invert,
        passes,
        pattern: vec![0xa1, 0xb2, 0xc3],
    }
    .encode()
}

#[test]
fn overwrite_writes_the_pattern_in_every_block() {
    for (passes, invert, flip) in [(1, false, 0x00), (2, true, 0xff)] {
        run(async {
            let world = World::new().await;
            let a = world.initiator("a").await;
            let list = pattern(passes, invert);
            a.good(sanitize(SanitizeAction::Overwrite, false, &list), &list)
                .await;
            let block: Vec<u8> = [0xa1, 0xb2, 0xc3]
                .into_iter()
                .cycle()
                .take(512)
                .map(|byte: u8| byte ^ flip)
                .collect();
            for lba in [0, 1, CAPACITY_BYTES / 512 - 1] {
                assert_eq!(a.good(read(lba, 1), &[]).await, block);
            }
        });
    }
}

#[test]
fn block_erase_unmaps_everything() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        a.good(write(0, 16), &[1; 16 * 512]).await;
        a.good(sanitize(SanitizeAction::BlockErase, false, &[]), &[])
            .await;
        let status = Cdb::GetLbaStatus(GetLbaStatus {
            lba: 0,
            allocation_length: 256,
        });
        let runs = lba_status::parse(&a.good(status, &[]).await).unwrap();
        assert_eq!(runs.len(), 1);
        assert_eq!(runs[0].status, ProvisioningStatus::Deallocated);
        assert_eq!(a.good(read(0, 16), &[]).await, [0; 16 * 512]);
    });
}

#[test]
fn a_running_sanitize_is_reported_and_survives_resets_and_nexus_loss() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        world.device.spare_small_writes.store(true, SeqCst);
        world.device.writes.close();
        let list = pattern(1, false);
        let overwrite = sanitize(SanitizeAction::Overwrite, false, &list).encode();
        let mut running = pin!(a.raw(0, &overwrite, &list));
        assert!(stuck(running.as_mut()).await);
        let in_progress = AdditionalSense::SANITIZE_IN_PROGRESS;
        assert_eq!(b.fails(Cdb::TestUnitReady, &[]).await, in_progress);
        assert_eq!(b.fails(write(0, 1), &[0; 512]).await, in_progress);
        let response = super::reserving::pr_out(
            &b,
            scsi::cdb::PersistentReserveOutAction::Register,
            NO_TYPE,
            NO_KEY,
            KEY_A,
        )
        .await;
        assert_eq!(sense(&response).unwrap().additional, in_progress);
        let request = Cdb::RequestSense(RequestSense {
            descriptor: false,
            allocation_length: 252,
        });
        let told = Sense::parse(&b.good(request, &[]).await).unwrap();
        assert!(matches!(told.specific, Some(SenseKeySpecific::Progress(_))));
        let reset = TaskManagementFunction::LogicalUnitReset;
        b.session.task_management(reset, lun_field(0), 0).await;
        assert_eq!(
            running.await,
            Outcome::Response(Response::status(Status::TaskAborted)),
            "the task, not the operation"
        );
        a.session.detach(DetachReason::NexusLoss).await;
        let told = b.send(Cdb::TestUnitReady, &[]).await;
        assert_eq!(
            sense(&told).unwrap().additional,
            AdditionalSense::BUS_DEVICE_RESET_FUNCTION_OCCURRED
        );
        assert_eq!(b.fails(Cdb::TestUnitReady, &[]).await, in_progress);
        world.device.writes.open();
        for _ in 0..1000 {
            if b.send(Cdb::TestUnitReady, &[]).await.status == Status::Good {
                break;
            }
            yield_now().await;
        }
        assert_eq!(b.good(read(0, 1), &[]).await[..3], [0xa1, 0xb2, 0xc3]);
        assert!(
            world
                .events()
                .contains(&EventKind::SanitizeEnded { complete: true })
        );
    });
}

#[test]
fn immediate_answers_at_once() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        world.device.spare_small_writes.store(true, SeqCst);
        world.device.writes.close();
        let list = pattern(1, false);
        a.good(sanitize(SanitizeAction::Overwrite, true, &list), &list)
            .await;
        yield_now().await;
        assert_eq!(
            a.fails(Cdb::TestUnitReady, &[]).await,
            AdditionalSense::SANITIZE_IN_PROGRESS
        );
        world.device.writes.open();
    });
}

#[test]
fn a_failed_sanitize_is_reported_until_the_failure_mode_is_left() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let exit = sanitize(SanitizeAction::ExitFailureMode, false, &[]);
        assert_eq!(
            a.fails(exit, &[]).await,
            AdditionalSense::INVALID_FIELD_IN_CDB
        );
        world.device.spare_small_writes.store(true, SeqCst);
        world.device.fail_writes.store(true, SeqCst);
        let list = pattern(1, false);
        let failed = AdditionalSense::SANITIZE_COMMAND_FAILED;
        let overwrite = sanitize(SanitizeAction::Overwrite, false, &list);
        assert_eq!(a.fails(overwrite, &list).await, failed);
        world.device.fail_writes.store(false, SeqCst);
        assert_eq!(a.fails(read(0, 1), &[]).await, failed);
        a.good(exit, &[]).await;
        a.good(read(0, 1), &[]).await;
    });
}

#[test]
fn unsupported_sanitize_options_are_refused() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let erase = sanitize(SanitizeAction::CryptographicErase, false, &[]);
        assert_eq!(
            a.fails(erase, &[]).await,
            AdditionalSense::INVALID_FIELD_IN_CDB
        );
        for wrong in [vec![0; 4], pattern(0, false)] {
            let cdb = sanitize(SanitizeAction::Overwrite, false, &wrong);
            a.fails(cdb, &wrong).await;
        }
        a.good(Cdb::TestUnitReady, &[]).await;
    });
}

#[test]
fn overwrite_fills_a_thin_volume_and_leaves_no_earlier_data() {
    run(async {
        let world = World::thin().await;
        let a = world.initiator("a").await;
        let (list, old) = (pattern(1, false), [0x5e; 512]);
        let copies_on_disk = async || {
            let written = world.device.log().into_iter().filter(|it| it.tag == old[0]);
            let mut copies = 0;
            for landed in written {
                let (read, block) = world.device.read(landed.offset, buffers::zeroed(512)).await;
                read.unwrap();
                copies += usize::from(block[..] == old);
            }
            copies
        };
        let sanitizing = async {
            for lba in [0, 1024] {
                a.good(write(lba, 1), &old).await;
            }
            assert_eq!(copies_on_disk().await, 2);
            a.good(super::thin::unmapping(1024, 128), &[0; 512]).await;
            a.good(sanitize(SanitizeAction::Overwrite, false, &list), &list)
                .await;
        };
        world.with_keeper(sanitizing).await;
        assert_eq!(copies_on_disk().await, 0);
        let block: Vec<u8> = [0xa1, 0xb2, 0xc3].into_iter().cycle().take(512).collect();
        for lba in (0..CAPACITY_BYTES / 512).step_by(2048) {
            assert!(
                a.good(read(lba, 2048), &[]).await == block.repeat(2048),
                "{lba}"
            );
        }
    });
}

/// The keeper does not run, so the volume has no slab.
#[test]
fn a_fence_ends_a_sanitize_that_waits_for_space() {
    run(async {
        let world = World::thin().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let list = pattern(1, false);
        a.good(sanitize(SanitizeAction::Overwrite, true, &list), &list)
            .await;
        assert!(stuck(pin!(std::future::pending::<()>())).await);
        assert_eq!(
            b.fails(read(0, 1), &[]).await,
            AdditionalSense::SANITIZE_IN_PROGRESS
        );

        let members = super::domains::order(&["a"], &[]);
        let fence = async { assert!(world.fence(&members).await.is_ok()) };
        assert!(!stuck(pin!(fence)).await, "the fence waits for space");
        assert_eq!(
            b.fails(read(0, 1), &[]).await,
            AdditionalSense::SANITIZE_COMMAND_FAILED
        );
        b.good(sanitize(SanitizeAction::ExitFailureMode, false, &[]), &[])
            .await;
        world.with_keeper(b.good(write(1024, 1), &[1; 512])).await;
        assert_eq!(b.good(read(0, 1), &[]).await, [0; 512]);
    });
}

#[test]
fn a_revoke_is_answered_after_the_last_write_of_the_initiators_sanitize() {
    for access in [Access::None, Access::Ro] {
        run(async {
            let world = World::new().await;
            let (a, b) = (world.initiator("a").await, world.initiator("b").await);
            world
                .pool
                .grant("v0", "iqn.2026-11.test:a", access)
                .await
                .unwrap();
            world.device.spare_small_writes.store(true, SeqCst);
            world.device.writes.close();
            let list = pattern(1, false);
            a.good(sanitize(SanitizeAction::Overwrite, true, &list), &list)
                .await;
            while world.device.writes.waiting() == 0 {
                yield_now().await;
            }
            let mut revoke = pin!(world.follow_grants("v0"));
            assert!(stuck(revoke.as_mut()).await);
            world.device.writes.open();
            revoke.await.unwrap();
            assert_eq!(
                b.fails(read(0, 1), &[]).await,
                AdditionalSense::SANITIZE_COMMAND_FAILED
            );
            assert_eq!(
                world
                    .device
                    .log()
                    .iter()
                    .filter(|it| it.tag == 0xa1)
                    .count(),
                1
            );
        });
    }
}

#[test]
fn an_operator_cancels_a_sanitize_durably_and_its_initiator_gets_an_error() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let unit = world.target.logical_unit(0).unwrap();
        assert!(!unit.cancel_sanitize().await.unwrap());
        world.device.spare_small_writes.store(true, SeqCst);
        world.device.writes.close();
        let list = pattern(1, false);
        let mut running = pin!(a.fails(sanitize(SanitizeAction::Overwrite, false, &list), &list));
        assert!(stuck(running.as_mut()).await);
        // The fence of another member neither waits for it nor stops it.
        world
            .fence(&super::domains::order(&["c"], &[]))
            .await
            .unwrap();
        assert!(unit.sanitize_percent().is_some());
        let mut cancel = pin!(unit.cancel_sanitize());
        assert!(stuck(cancel.as_mut()).await);
        world.device.writes.open();
        assert!(cancel.await.unwrap());
        assert_eq!(running.await, AdditionalSense::SANITIZE_COMMAND_FAILED);
        let poll = Cdb::RequestSense(RequestSense {
            descriptor: false,
            allocation_length: 252,
        });
        for (initiator, is_told) in [(&b, false), (&a, true), (&a, false)] {
            let told = Sense::parse(&initiator.good(poll, &[]).await).unwrap();
            assert_eq!(
                told.additional == AdditionalSense::SANITIZE_COMMAND_FAILED,
                is_told
            );
        }
        assert_eq!(
            b.good(read(CAPACITY_BYTES / 512 - 1, 1), &[]).await,
            [0; 512]
        );
        let volume = world.pool.volume("v0").unwrap();
        assert_eq!(
            volume
                .private_region()
                .unwrap()
                .medium()
                .await
                .unwrap()
                .sanitizing,
            None
        );
    });
}
