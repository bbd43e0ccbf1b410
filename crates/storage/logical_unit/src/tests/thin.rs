//! Thin volumes. Only the keeper gives a volume a slab, so its first writes wait for space while the keeper does not run.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use futures_lite::future::zip;
use scsi::capacity::Capacity;
use scsi::cdb::{
    GetLbaStatus, Inquiry, LogSense, PageControl, PersistentReserveOutAction as Action,
    ReadCapacity16, TransferSize, WriteAtomic16, WriteSame,
};
use scsi::lba_status::ProvisioningStatus::{Deallocated, Mapped};
use scsi::log::LogPage;
use scsi::sam::TaskManagementFunction;
use scsi::vpd::{BlockLimits, LogicalBlockProvisioning};

use super::copying::{copy, list};
use super::exclusion::{compare_and_write, swap};
use super::reserving::{keys, pr, register};
use super::*;

const WARNING: AdditionalSense = AdditionalSense::THIN_PROVISIONING_SOFT_THRESHOLD_REACHED;
const MIB_BLOCKS: u64 = 2048;

impl World {
    /// Makes LUN 0 a new thin volume.
    async fn into_thin(self, chunk_bytes: u32) -> Self {
        self.target.remove_logical_unit(0).await.unwrap();
        self.pool.volume_delete("v0").await.unwrap();
        let request = CreateVolume {
            name: "v0".into(),
            size_bytes: CAPACITY_BYTES,
            lun: Some(0),
            thin: true,
            chunk_bytes: Some(chunk_bytes),
            ..CreateVolume::default()
        };
        let volume = self.pool.volume_create(request).await.unwrap();
        self.pool.grant("v0", "*", Access::Rw).await.unwrap();
        self.target.add_logical_unit(volume).await.unwrap();
        self
    }

    pub(super) async fn thin() -> Self {
        Self::new().await.into_thin(64 << 10).await
    }

    /// The switch that says whether the pool has looked for room in vain.
    pub(super) fn fullness(&self) -> Arc<AtomicBool> {
        let is_full = Arc::new(AtomicBool::new(false));
        let seen = is_full.clone();
        self.target.watch_shortages(move |_| seen.load(SeqCst));
        is_full
    }

    fn set_space(&self, free_bytes: u64, is_low: bool) {
        let group = self.pool.volume("v0").unwrap().record().thin.unwrap().group;
        self.target
            .set_pool_space(BTreeMap::from([(group, PoolSpace { free_bytes, is_low })]));
    }
}

const RESOURCES: Cdb = Cdb::LogSense(LogSense {
    save_parameters: false,
    page_control: PageControl::Current,
    page_code: 0x0c,
    subpage_code: 0,
    parameter_pointer: 0,
    // As much as Windows reads.
    allocation_length: 28,
});

/// THRESHOLD EXPONENT and OPTIMAL UNMAP GRANULARITY.
async fn provisioning(by: &Initiator) -> (u8, u32) {
    let page = |code| {
        Cdb::Inquiry(Inquiry {
            vpd_page: Some(code),
            allocation_length: 64,
        })
    };
    let provisioning = LogicalBlockProvisioning::parse(&by.good(page(0xb2), &[]).await).unwrap();
    let limits = BlockLimits::parse(&by.good(page(0xb0), &[]).await).unwrap();
    (
        provisioning.threshold_exponent,
        limits.optimal_unmap_granularity_blocks,
    )
}

pub(super) fn unmapping(lba: u64, length_blocks: u32) -> Cdb {
    Cdb::WriteSame(WriteSame {
        size: TransferSize::Sixteen,
        lba,
        length_blocks,
        unmap: true,
        anchor: false,
        no_data_out_buffer: false,
    })
}

#[test]
fn only_a_thin_volume_reports_its_chunks_and_its_space() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        assert_eq!(provisioning(&a).await, (0, 128));
        assert_eq!(
            a.fails(RESOURCES, &[]).await,
            AdditionalSense::INVALID_FIELD_IN_CDB
        );

        let world = world.into_thin(256 << 10).await;
        a.settle().await;
        assert_eq!(provisioning(&a).await, (11, 512));
        let capacity = Cdb::ReadCapacity16(ReadCapacity16 {
            lba: 0,
            pmi: false,
            allocation_length: 32,
        });
        let capacity = Capacity::parse16(&a.good(capacity, &[]).await).unwrap();
        assert!(capacity.provisioning_management && capacity.unmapped_reads_zeroes);
        world
            .with_keeper(async {
                a.good(write(0, 4096), &[7; 2 << 20]).await;
                a.good(write(4 * MIB_BLOCKS + 1, 1), &[7; 512]).await;
                a.good(unmapping(512, 2048 + 100), &[0; 512]).await;
            })
            .await;
        let status = Cdb::GetLbaStatus(GetLbaStatus {
            lba: 0,
            allocation_length: 1024,
        });
        let runs = scsi::lba_status::parse(&a.good(status, &[]).await).unwrap();
        let runs: Vec<_> = runs.iter().map(|run| (run.lba, run.status)).collect();
        let starts = [0, 512, 2560, 4096, 8192, 8704].into_iter();
        assert_eq!(
            runs,
            starts
                .zip([Mapped, Deallocated].into_iter().cycle())
                .collect::<Vec<_>>()
        );

        world.set_space((100 << 20) + 5, false);
        let page = LogPage::parse(&a.good(RESOURCES, &[]).await).unwrap();
        let counts: Vec<_> = page
            .parameters()
            .iter()
            .map(|(code, value)| (*code, value[3]))
            .collect();
        assert_eq!(
            counts,
            [(1, 100), (2, 2)],
            "five chunks are rounded up to 2 MiB"
        );
        let described = world.target.node(None).describe(&nexus("a"), 0).unwrap();
        assert_eq!(
            (described.used_blocks, described.deallocation_unit_bytes),
            (Some(5 * 512), 256 << 10)
        );
    });
}

#[test]
fn each_nexus_is_warned_once_at_each_crossing_of_the_threshold_when_it_writes() {
    run(async {
        let world = World::thin().await;
        let thick = world.add_volume("v1", BlockSize::B512).await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let warning = async |initiator: &Initiator| {
            let response = initiator.send(write(0, 1), &[1; 512]).await;
            sense(&response).map(|it| it.additional)
        };
        a.send_to(thick, Cdb::TestUnitReady, &[]).await;
        world.set_space(9, true);
        register(&a, KEY_A).await;
        assert_eq!(keys(&a).await.1, [1]);
        assert_eq!(a.settle().await, []);
        world.add_volume("v2", BlockSize::B512).await;
        assert_eq!(
            a.settle().await,
            [AdditionalSense::REPORTED_LUNS_DATA_HAS_CHANGED]
        );
        b.settle().await;
        a.send_to(thick, Cdb::TestUnitReady, &[]).await;
        let written = a.send_to(thick, write(0, 1), &[1; 512]).await;
        assert_eq!(written.status, Status::Good);
        assert_eq!(warning(&a).await, Some(WARNING));
        world.set_space(8, true);
        let late = world.fresh("c");
        assert_eq!(
            late.settle().await,
            [AdditionalSense::POWER_ON_RESET_OR_BUS_DEVICE_RESET]
        );
        assert_eq!(warning(&late).await, Some(WARNING));
        assert_eq!(warning(&a).await, None);
        world.set_space(20, false);
        assert_eq!(
            warning(&b).await,
            None,
            "a warning that is out of date is dropped"
        );
        world.set_space(9, true);
        for initiator in [&a, &b, &late] {
            assert_eq!(warning(initiator).await, Some(WARNING));
        }
    });
}

/// Each kind of command that needs space for the first block, with its data. All write twos.
fn changes() -> [(Cdb, Vec<u8>); 5] {
    let atomic = WriteAtomic16 {
        lba: 0,
        boundary_blocks: 0,
        length_blocks: 1,
        dpo: false,
        fua: false,
    };
    [
        (write(0, 1), vec![2; 512]),
        (Cdb::WriteAtomic16(atomic), vec![2; 512]),
        (Cdb::OrWrite16(transfer(0, 1)), vec![2; 512]),
        (compare_and_write(0), swap(2)),
        (unmapping(0, 8), vec![2; 512]),
    ]
}

#[test]
fn a_change_waits_for_space_outside_the_gate_and_then_succeeds() {
    for (cdb, data) in changes() {
        run(async {
            let world = World::thin().await;
            let a = world.initiator("a").await;
            let task = a
                .submit(0, &cdb.encode(), data.len() as u64, TaskAttribute::Simple)
                .unwrap();
            let is_aside = Cell::new(false);
            let mut waiting =
                pin!(task.execute_with(data[..].into(), NOW.get(), || is_aside.set(true)));
            assert!(stuck(waiting.as_mut()).await && is_aside.get(), "{cdb:?}");
            assert_eq!(world.target.logical_unit(0).unwrap().in_flight(), 0);
            assert_eq!(a.good(read(0, 1), &[]).await, [0; 512]);
            let outcome = world.with_keeper(waiting).await;
            assert!(
                matches!(outcome, Outcome::Response(response) if response.status == Status::Good),
                "{cdb:?}"
            );
            assert_eq!(a.good(read(0, 1), &[]).await, [2; 512], "{cdb:?}");
        });
    }
}

#[test]
fn a_change_that_gets_no_space_fails_with_data_protect() {
    for (cdb, data) in changes() {
        run(async {
            let world = World::thin().await;
            let a = world.initiator("a").await;
            world.fullness().store(true, SeqCst);
            assert_eq!(
                sense(&a.send(cdb, &data).await),
                Some(Sense::space_allocation_failed()),
                "{cdb:?}"
            );
            a.good(unmapping(0, 4096), &[0; 512]).await;
            assert_eq!(a.good(read(0, 1), &[]).await, [0; 512], "{cdb:?}");
        });
    }
}

/// The fence is answered without the write being polled, and the loser has its access back before the write looks again.
#[test]
fn a_write_that_was_fenced_while_it_waited_never_lands() {
    for (cdb, data) in changes() {
        run(async {
            let world = World::thin().await;
            let (a, b) = (world.initiator("a").await, world.initiator("b").await);
            register(&a, KEY_A).await;
            register(&b, KEY_B).await;
            pr(&a, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_A, NO_KEY).await;
            let mut waiting = pin!(b.send(cdb, &data));
            assert!(stuck(waiting.as_mut()).await);
            pr(&a, Action::Preempt, WE_REGISTRANTS_ONLY, KEY_A, KEY_B).await;
            b.settle().await;
            register(&b, KEY_B).await;
            world.with_keeper(a.good(write(1024, 1), &[1; 512])).await;
            assert_eq!(waiting.await.status, Status::ReservationConflict, "{cdb:?}");
            assert_eq!(a.good(read(0, 1), &[]).await, [0; 512], "{cdb:?}");
        });
    }
}

#[test]
fn an_abort_ends_a_waiting_write() {
    run(async {
        let world = World::thin().await;
        let a = world.initiator("a").await;
        let cdb = write(0, 1).encode();
        let mut waiting = pin!(a.raw(0, &cdb, &[2; 512]));
        assert!(stuck(waiting.as_mut()).await);
        let abort =
            a.session
                .task_management(TaskManagementFunction::AbortTaskSet, lun_field(0), 0);
        let ended = async { assert_eq!(waiting.await, Outcome::Aborted) };
        assert!(!stuck(pin!(zip(abort, ended))).await);
    });
}

/// The first segment overwrites its own source, so it must not run again when the second one has found its space.
#[test]
fn a_copy_continues_where_it_found_no_space() {
    run(async {
        let world = World::thin().await;
        let thick = world.add_volume("v1", BlockSize::B512).await;
        let a = world.initiator("a").await;
        a.send_to(thick, Cdb::TestUnitReady, &[]).await;
        let blocks = |tags: [u8; 3]| tags.map(|tag| [tag; 512]).concat();
        a.send_to(thick, write(0, 3), &blocks([1, 2, 3])).await;
        let list = list(&world, &[thick, 0], &[(0, 1, 0, 0, 2), (0, 0, 1, 0, 3)]);
        let mut copying = pin!(a.send_to(thick, copy(&list), &list));
        assert!(stuck(copying.as_mut()).await);
        assert_eq!(world.with_keeper(copying).await.status, Status::Good);
        assert_eq!(a.good(read(0, 3), &[]).await, blocks([2, 3, 3]));
    });
}

#[test]
fn a_write_that_cannot_be_set_aside_does_not_wait() {
    run(async {
        let world = World::thin().await;
        let a = world.initiator("a").await;
        while a.session.tasks().set_aside(0).is_some() {}
        let is_full = world.fullness();
        assert_eq!(
            a.send(write(0, 1), &[2; 512]).await.status,
            Status::TaskSetFull
        );
        is_full.store(true, SeqCst);
        let response = a.send(write(0, 1), &[2; 512]).await;
        assert_eq!(sense(&response), Some(Sense::space_allocation_failed()));
    });
}
