//! A volume's policy holds whenever the volume is served, even if its devices fail.

use std::sync::atomic::Ordering::SeqCst;

use scsi::sam::TaskManagementFunction;

use super::domains::{cluster, is_fenced, name, names, order, policy};
use super::reserving::register;
use super::*;

/// The member's keys are removed before any initiator can use the volume.
#[test]
fn a_fence_is_completed_before_a_volume_is_served() {
    run(async {
        let world = World::new().await;
        let [a, b, c] = cluster(&world, WRITE_EXCLUSIVE).await;
        assert_eq!(world.target.remove_logical_unit(0).await, Ok(true));
        let done = world.fence(&order(&["a"], &["b"])).await.unwrap_err();
        assert!(done.counts_as_fenced(), "{done}");
        assert_eq!(world.stored("v0").await.registrants.len(), 3);
        let volume = world.pool.volume("v0").unwrap();
        world.target.add_logical_unit(volume).await.unwrap();
        let stored = world.stored("v0").await;
        assert_eq!(stored.registrants.len(), 2);
        assert_eq!(stored.reservation.unwrap().holder, Some(nexus("b")));
        let attentions = a.settle().await;
        assert!(attentions.contains(&AdditionalSense::REGISTRATIONS_PREEMPTED));
        is_fenced(&a).await;
        b.settle().await;
        b.good(write(0, 1), &[2; 512]).await;
        c.settle().await;
        c.conflicts(write(0, 1), &[3; 512]).await;
        assert!(world.fence(&order(&["a"], &["b"])).await.is_ok());
        // The fence also holds after the volume is reopened.
        world.serve_again().await;
        a.settle().await;
        is_fenced(&a).await;
    });
}

#[test]
fn a_policy_that_is_known_before_the_volume_is_served_holds() {
    run(async {
        let world = World::new().await;
        let [a, ..] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        assert_eq!(world.target.remove_logical_unit(0).await, Ok(true));
        let volume = world.pool.volume("v0").unwrap();
        let set = world
            .target
            .set_policy(volume.uuid(), || policy(&["a"], &["c"]));
        assert!(matches!(set.await, Err(FenceError::NotServed(_))));
        world.target.add_logical_unit(volume.clone()).await.unwrap();
        assert_eq!(
            world.stored("v0").await.reservation.unwrap().holder,
            Some(nexus("c"))
        );
        a.settle().await;
        is_fenced(&a).await;
        // A policy without the fence does not end it.
        let plain = world.target.set_policy(volume.uuid(), UnitPolicy::default);
        plain.await.unwrap();
        is_fenced(&a).await;
        world.target.forget_policy(volume.uuid()).await.unwrap();
        register(&a, 5).await;
    });
}

#[test]
fn a_fence_that_cannot_be_recorded_closes_the_volume_to_everyone() {
    run(async {
        let world = World::new().await;
        let [a, b, c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        world.device.fail_writes.store(true, SeqCst);
        let error = world.fence(&order(&["a"], &["b"])).await.unwrap_err();
        assert!(error.counts_as_fenced(), "{error}");
        for who in [&a, &b, &c] {
            who.settle_to_not_ready().await;
        }
        let again = world.fence(&order(&["a"], &["b"])).await.unwrap_err();
        assert!(matches!(again, FenceError::NotServed(_)));
        assert_eq!(
            world
                .target
                .logical_unit(0)
                .unwrap()
                .registered_initiators(),
            None
        );
    });
}

#[test]
fn a_fence_survives_a_write_that_fails_once() {
    run(async {
        let world = World::new().await;
        let [a, b, _c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        world.device.fail_one_write.store(true, SeqCst);
        let done = world.fence(&order(&["a"], &["b"])).await.unwrap();
        assert_eq!(done.registrations_removed, 1);
        a.settle().await;
        is_fenced(&a).await;
        b.good(write(0, 1), &[2; 512]).await;
    });
}

impl Initiator {
    /// Whatever else is reported first, the logical unit is not ready.
    async fn settle_to_not_ready(&self) {
        for _ in 0..5 {
            let response = self.send(write(0, 1), &[0xdd; 512]).await;
            let sense = sense(&response).expect("refused");
            if sense.key == scsi::sense::SenseKey::NotReady {
                return;
            }
        }
        panic!("ready");
    }
}

#[test]
fn a_domains_grant_ranks_below_an_initiators_own_and_above_everyones() {
    run(async {
        let world = World::new().await;
        world.grant("v0", "*", Access::Ro).await;
        world.grant("v0", &name("c"), Access::None).await;
        let domain = UnitPolicy {
            grants: ["a", "c"].map(|who| (name(who), Access::Rw)).into(),
            ..UnitPolicy::default()
        };
        world
            .target
            .set_policy(world.volume_uuid("v0"), || domain)
            .await
            .unwrap();
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        a.good(write(0, 1), &[1; 512]).await;
        assert_eq!(
            b.fails(write(0, 1), &[1; 512]).await,
            AdditionalSense::WRITE_PROTECTED
        );
        assert!(world.fresh("c").session.visible(0).is_none());
        world
            .target
            .forget_policy(world.volume_uuid("v0"))
            .await
            .unwrap();
        assert_eq!(a.settle().await, [AdditionalSense::MODE_PARAMETERS_CHANGED]);
        assert_eq!(
            a.fails(write(0, 1), &[1; 512]).await,
            AdditionalSense::WRITE_PROTECTED
        );
    });
}

#[test]
fn the_survivor_of_two_owns_the_volume_as_long_as_the_fence_stands() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let stranger = world.initiator("stranger").await;
        let order = FenceOrder {
            scsi2_owners: vec![name("a")],
            ..order(&["b"], &[])
        };
        let done = world.fence(&order).await.unwrap();
        assert_eq!(done.ownership, Ownership::Owner(nexus("a")));
        b.settle().await;
        is_fenced(&b).await;
        stranger.conflicts(write(0, 1), &[0xcc; 512]).await;
        a.good(write(0, 1), &[0xaa; 512]).await;
        let reset = TaskManagementFunction::LogicalUnitReset;
        a.session.task_management(reset, lun_field(0), 0).await;
        stranger.settle_reset().await;
        stranger.conflicts(write(0, 1), &[0xcc; 512]).await;
        // It goes and comes again.
        a.session.detach(DetachReason::NexusLoss).await;
        stranger.good(Cdb::TestUnitReady, &[]).await;
        let a = world.initiator("a").await;
        for _ in 0..10 {
            yield_now().await;
        }
        stranger.conflicts(Cdb::TestUnitReady, &[]).await;
        a.good(write(0, 1), &[0xaa; 512]).await;
        world.serve_again().await;
        a.settle().await;
        for _ in 0..10 {
            yield_now().await;
        }
        stranger.settle_reset().await;
        stranger.conflicts(Cdb::TestUnitReady, &[]).await;
        let volumes = [world.volume_uuid("v0")];
        world.target.unfence(&volumes, &names(&["b"])).await;
        assert!(world.target.policy(volumes[0]).is_empty());
    });
}

impl Initiator {
    /// Takes unit attentions, also where everything else conflicts.
    async fn settle_reset(&self) {
        while self.send(Cdb::TestUnitReady, &[]).await.status == Status::CheckCondition {}
    }
}

#[test]
fn no_scsi2_owner_is_set_while_a_key_is_registered() {
    run(async {
        let world = World::new().await;
        let [_a, _b, _c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        let order = FenceOrder {
            scsi2_owners: vec![name("a")],
            ..order(&["b"], &[])
        };
        let done = world.fence(&order).await.unwrap();
        assert_eq!(done.ownership, Ownership::Registrants);
    });
}

#[test]
fn a_refused_initiator_cannot_log_in() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        world
            .target
            .refuse([(name("a"), "fenced".to_owned())].into());
        assert!(!a.session.stop_requested());
        a.session.detach(DetachReason::NexusLoss).await;
        let refused = world
            .target
            .node(None)
            .attach(nexus("a"), "192.0.2.1:40000");
        assert!(matches!(refused, Err(AttachError::Refused(why)) if why == "fenced"));
        world.initiator("b").await;
        assert_eq!(world.target.node(None).refusal(&name("b")), None);
        world.target.restore(&names(&["a"]));
        world.initiator("a").await;
    });
}
