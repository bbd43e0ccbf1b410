//! A fenced member finds no other way to a volume: through others, copies, resets or SANITIZE.

use std::pin::pin;

use scsi::cdb::{PersistentReserveOutAction as Action, Sanitize, SanitizeAction};
use scsi::pr::{BasicParameters, MoveParameters, TransportId};
use scsi::sam::TaskManagementFunction;
use scsi::sanitize::OverwriteParameters;

use super::copying::{copy, list};
use super::domains::{cluster, name, order};
use super::reserving::{keys, pr_out_cdb};
use super::*;

/// Neither REGISTER with SPEC_I_PT nor REGISTER AND MOVE brings a fenced member back in.
#[test]
fn others_cannot_register_a_fenced_member() {
    run(async {
        let world = World::new().await;
        let [a, _b, _c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        world.fence(&order(&["b"], &[])).await.unwrap();
        let transport_id = TransportId {
            name: name("b"),
            isid: Some(nexus("b").initiator.isid),
        };
        let moved = MoveParameters {
            reservation_key: KEY_A,
            service_action_reservation_key: KEY_B,
            unregister: false,
            aptpl: false,
            relative_target_port: 1,
            transport_id: transport_id.clone(),
        }
        .encode();
        let cdb = pr_out_cdb(Action::RegisterAndMove, WE_REGISTRANTS_ONLY, &moved);
        let wrong = AdditionalSense::INVALID_FIELD_IN_PARAMETER_LIST;
        assert_eq!(a.fails(cdb, &moved).await, wrong);
        let d = world.initiator("d").await;
        let specified = BasicParameters {
            service_action_reservation_key: KEY_D,
            spec_i_pt: true,
            transport_ids: vec![transport_id],
            ..BasicParameters::default()
        }
        .encode();
        let cdb = pr_out_cdb(Action::Register, NO_TYPE, &specified);
        assert_eq!(d.fails(cdb, &specified).await, wrong);
        assert_eq!(keys(&a).await.1, [KEY_A, KEY_C]);
    });
}

#[test]
fn nothing_is_copied_to_or_from_a_volume_where_the_member_is_fenced() {
    run(async {
        let world = World::new().await;
        let lun = world.add_volume("v1", BlockSize::B512).await;
        let a = world.initiator("a").await;
        a.good(write(0, 1), &[0xaa; 512]).await;
        world.fence(&order(&["a"], &[])).await.unwrap();
        a.settle().await;
        // On LUN 1 the member is not fenced.
        while a.send_to(lun, Cdb::TestUnitReady, &[]).await.status != Status::Good {}
        for segment in [(0, 0, 1, 0, 1), (1, 0, 0, 0, 1)] {
            let list = list(&world, &[0, lun], &[segment]);
            let response = a.send_to(lun, copy(&list), &list).await;
            assert_ne!(response.status, Status::Good);
        }
        let unit = a.send_to(lun, read(0, 1), &[]).await;
        assert!(block::is_zero(&unit.data_in));
    });
}

/// A member can end its own tasks, and nobody else's.
#[test]
fn a_fenced_member_resets_nothing() {
    run(async {
        let world = World::new().await;
        let [a, b, _c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        world.fence(&order(&["a"], &["b"])).await.unwrap();
        a.settle().await;
        let lun = lun_field(0);
        for function in [
            TaskManagementFunction::LogicalUnitReset,
            TaskManagementFunction::TargetWarmReset,
            TaskManagementFunction::AbortTaskSet,
        ] {
            let response = a.session.task_management(function, lun, 0).await;
            assert_eq!(
                response,
                scsi::sam::TaskManagementResponse::FunctionComplete,
                "{function:?}"
            );
        }
        let cold = TaskManagementFunction::TargetColdReset;
        let response = a.session.task_management(cold, lun, 0).await;
        assert_eq!(
            response,
            scsi::sam::TaskManagementResponse::FunctionAuthorizationFailed
        );
        assert!(!b.session.stop_requested());
        assert_eq!(b.settle().await, []);
    });
}

#[test]
fn the_sanitize_of_a_member_ends_before_the_fence_is_answered() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let parameters = OverwriteParameters {
            invert: false,
            passes: 1,
            pattern: vec![0xa5],
        }
        .encode();
        let sanitize = Cdb::Sanitize(Sanitize {
            action: SanitizeAction::Overwrite,
            immediate: true,
            allow_unrestricted_exit: true,
            parameter_list_length: parameters.len() as u16,
        });
        let spares = &world.device.spare_small_writes;
        spares.store(true, std::sync::atomic::Ordering::SeqCst);
        world.device.writes.close();
        a.good(sanitize, &parameters).await;
        while world.device.writes.waiting() == 0 {
            yield_now().await;
        }
        let members = order(&["a"], &[]);
        let mut fence = pin!(world.fence(&members));
        assert!(stuck(fence.as_mut()).await);
        world.device.writes.open();
        fence.await.unwrap();
        let landed = |world: &World| world.device.log().iter().filter(|w| w.tag == 0xa5).count();
        assert_eq!(landed(&world), 1, "the part in flight and no other");
        for _ in 0..100 {
            yield_now().await;
        }
        assert_eq!(landed(&world), 1);
        assert!(
            world
                .events()
                .contains(&EventKind::SanitizeEnded { complete: false })
        );
    });
}
