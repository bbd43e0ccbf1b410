//! Fencing members of domains: what they lose on a volume, and that they get nothing back.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_lite::future::zip;
use reservation::{ReservationType, State};
use scsi::cdb::{PersistentReserveOutAction as Action, ReserveSize};
use uuid::Uuid;

use super::reserving::{keys, pr, pr_out, register};
use super::*;

pub fn name(of: &str) -> String {
    nexus(of).initiator.name.to_string()
}

pub fn names(of: &[&str]) -> BTreeSet<String> {
    of.iter().map(|of| name(of)).collect()
}

pub fn order(fenced: &[&str], heirs: &[&str]) -> FenceOrder {
    FenceOrder {
        initiators: names(fenced),
        heirs: heirs.iter().map(|heir| name(heir)).collect(),
        scsi2_owners: Vec::new(),
    }
}

pub fn policy(fenced: &[&str], heirs: &[&str]) -> UnitPolicy {
    UnitPolicy {
        fenced: names(fenced),
        heirs: heirs.iter().map(|heir| name(heir)).collect(),
        ..UnitPolicy::default()
    }
}

impl World {
    pub fn volume_uuid(&self, volume: &str) -> Uuid {
        self.pool.volume(volume).unwrap().uuid()
    }

    pub async fn fence(&self, order: &FenceOrder) -> Result<FenceDone, FenceError> {
        self.target.fence(self.volume_uuid("v0"), order).await
    }

    pub async fn stored(&self, volume: &str) -> State {
        let volume = self.pool.volume(volume).unwrap();
        volume.private_region().unwrap().load().await.unwrap()
    }

    /// Takes the logical unit of v0 away and serves it again, as after a failure of its volume.
    pub async fn serve_again(&self) {
        assert_eq!(self.target.remove_logical_unit(0).await, Ok(true));
        let volume = self.pool.volume("v0").unwrap();
        self.target.add_logical_unit(volume).await.unwrap();
    }
}

/// `a`, `b` and `c`, registered with their keys; `a` holds a reservation of this type.
pub async fn cluster(world: &World, kind: u8) -> [Initiator; 3] {
    let all = [
        world.initiator("a").await,
        world.initiator("b").await,
        world.initiator("c").await,
    ];
    for (who, key) in all.iter().zip([KEY_A, KEY_B, KEY_C]) {
        register(who, key).await;
    }
    pr(&all[0], Action::Reserve, kind, KEY_A, NO_KEY).await;
    all
}

/// Asserts that the nexus is fenced on LUN 0, so that only harmless inquiries succeed.
pub async fn is_fenced(by: &Initiator) {
    by.conflicts(read(0, 1), &[]).await;
    by.conflicts(write(0, 1), &[0xee; 512]).await;
    for action in [
        Action::Register,
        Action::RegisterAndIgnoreExistingKey,
        Action::Reserve,
        Action::Preempt,
        Action::PreemptAndAbort,
        Action::Clear,
        Action::Release,
        Action::ReplaceLostReservation,
    ] {
        let response = pr_out(by, action, WE_REGISTRANTS_ONLY, NO_KEY, OTHER_KEY).await;
        assert_eq!(response.status, Status::ReservationConflict, "{action:?}");
    }
    for cdb in [
        Cdb::Reserve(ReserveSize::Six),
        Cdb::Release(ReserveSize::Ten),
    ] {
        by.conflicts(cdb, &[]).await;
    }
    by.good(Cdb::TestUnitReady, &[]).await;
    keys(by).await;
}

#[test]
fn a_fenced_member_loses_everything_and_an_heir_inherits() {
    for (kind, passed) in [
        (WRITE_EXCLUSIVE, true),
        (EXCLUSIVE_ACCESS, true),
        (WE_REGISTRANTS_ONLY, true),
        (EA_REGISTRANTS_ONLY, true),
        (WE_ALL_REGISTRANTS, false),
        (EA_ALL_REGISTRANTS, false),
    ] {
        run(async {
            let world = World::new().await;
            let [a, b, c] = cluster(&world, kind).await;
            let (generation, _) = keys(&b).await;
            let done = world
                .fence(&order(&["a"], &["nobody", "c", "b"]))
                .await
                .unwrap();
            assert_eq!(done.registrations_removed, 1);
            assert_eq!(done.sessions, 1);
            assert_eq!(done.passed_to, passed.then(|| nexus("c")), "type {kind}");
            assert_eq!((done.released, done.ownership), (None, Ownership::NotAsked));
            assert_eq!(keys(&b).await, (generation + 1, vec![KEY_B, KEY_C]));
            let stored = world.stored("v0").await;
            let reservation = stored.reservation.unwrap();
            assert_eq!(reservation.kind.code(), kind);
            assert_eq!(reservation.holder, passed.then(|| nexus("c")));
            assert_eq!(a.settle().await, [AdditionalSense::REGISTRATIONS_PREEMPTED]);
            is_fenced(&a).await;
            assert_eq!(b.settle().await, []);
            c.good(write(0, 1), &[3; 512]).await;
            if kind >= 5 {
                b.good(write(0, 1), &[2; 512]).await;
            }
            let unit = world.target.logical_unit(0).unwrap();
            assert_eq!(unit.registered_initiators(), Some(names(&["b", "c"])));
            let holders = if passed {
                names(&["c"])
            } else {
                names(&["b", "c"])
            };
            assert_eq!(unit.holder_initiators(), Some(holders));
            // A repeated fence succeeds, and changes nothing.
            let again = world.fence(&order(&["a"], &["b"])).await.unwrap();
            assert_eq!((again.registrations_removed, again.passed_to), (0, None));
            assert_eq!(keys(&b).await.0, generation + 1);
        });
    }
}

#[test]
fn without_an_heir_the_reservation_ends() {
    run(async {
        let world = World::new().await;
        let [a, b, c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        let done = world.fence(&order(&["a"], &["x"])).await.unwrap();
        let kind = ReservationType::WriteExclusiveRegistrantsOnly;
        assert_eq!((done.passed_to, done.released), (None, Some(kind)));
        for other in [&b, &c] {
            assert_eq!(
                other.settle().await,
                [AdditionalSense::RESERVATIONS_RELEASED]
            );
        }
        a.settle().await;
        is_fenced(&a).await;
        world
            .initiator("stranger")
            .await
            .good(write(0, 1), &[1; 512])
            .await;
        // Later reservations do not end the fence.
        pr(&b, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_B, NO_KEY).await;
        pr(&b, Action::Clear, NO_TYPE, KEY_B, NO_KEY).await;
        is_fenced(&a).await;
    });
}

#[test]
fn fencing_all_registrants_ends_an_all_registrants_reservation() {
    run(async {
        let world = World::new().await;
        let [_a, _b, _c] = cluster(&world, EA_ALL_REGISTRANTS).await;
        let done = world.fence(&order(&["a", "b", "c"], &[])).await.unwrap();
        assert_eq!(done.registrations_removed, 3);
        assert_eq!(
            done.released,
            Some(ReservationType::ExclusiveAccessAllRegistrants)
        );
        assert_eq!(world.stored("v0").await.registrants.len(), 0);
    });
}

#[test]
fn a_fence_covers_current_and_later_sessions_of_a_member() {
    run(async {
        let world = World::new().await;
        let [a, ..] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        let other = Nexus {
            target_port: 2,
            ..nexus("a")
        };
        let through = |nexus: Nexus| Initiator {
            session: world
                .target
                .node(None)
                .attach(nexus, "192.0.2.1:40001")
                .unwrap(),
            next_tag: Cell::new(1),
        };
        let second = through(other.clone());
        second.settle().await;
        register(&second, KEY_A).await;
        let done = world.fence(&order(&["a"], &["b"])).await.unwrap();
        assert_eq!((done.registrations_removed, done.sessions), (2, 2));
        second.settle().await;
        is_fenced(&second).await;
        a.session.detach(DetachReason::Logout).await;
        let a = world.initiator("a").await;
        is_fenced(&a).await;
        let mut third = other;
        third.initiator.isid = [9; 6];
        let third = through(third);
        third.settle().await;
        is_fenced(&third).await;
    });
}

#[test]
fn the_answer_waits_for_what_the_member_has_in_flight() {
    run(async {
        let world = World::new().await;
        let [_a, b, _c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        world.device.writes.close();
        let mut victim = pin!(b.send(write(0, 1), &[0xbb; 512]));
        assert!(stuck(victim.as_mut()).await);
        world.device.writes.hold_those_waiting();
        let members = order(&["b"], &[]);
        let mut fence = pin!(world.fence(&members));
        assert!(
            stuck(fence.as_mut()).await,
            "answered before the write landed"
        );
        assert_eq!(world.device.blocks(0xbb), 0);
        world.device.writes.open();
        let at_answer = async {
            let done = fence.await;
            (done, world.device.blocks(0xbb))
        };
        let ((done, landed), victim) = zip(at_answer, victim).await;
        assert_eq!(landed, 1);
        assert_eq!(done.unwrap().registrations_removed, 1);
        assert_eq!(victim.status, Status::TaskAborted);
    });
}

/// The decision is durable before a fence begins, so nothing new is let in while the private region is written.
#[test]
fn access_is_gone_before_the_registration_is() {
    run(async {
        let world = World::new().await;
        let [a, b, _c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        world.device.flushes.close();
        let members = order(&["b"], &[]);
        let mut fence = pin!(world.fence(&members));
        assert!(stuck(fence.as_mut()).await);
        b.settle().await;
        b.conflicts(write(0, 1), &[0xbb; 512]).await;
        assert_eq!(keys(&a).await.1, [KEY_A, KEY_B, KEY_C]);
        world.device.flushes.open();
        fence.await.unwrap();
        assert_eq!(keys(&a).await.1, [KEY_A, KEY_C]);
        assert_eq!(world.device.blocks(0xbb), 0);
    });
}

#[test]
fn an_unfenced_member_starts_without_a_key() {
    run(async {
        let world = World::new().await;
        let [_a, b, c] = cluster(&world, WE_REGISTRANTS_ONLY).await;
        world.fence(&order(&["b", "c"], &[])).await.unwrap();
        let volumes = [world.volume_uuid("v0")];
        let results = world.target.unfence(&volumes, &names(&["b"])).await;
        assert!(results[0].1.is_ok());
        b.settle().await;
        b.conflicts(write(0, 1), &[2; 512]).await;
        register(&b, NEW_KEY_B).await;
        b.good(write(0, 1), &[2; 512]).await;
        c.settle().await;
        is_fenced(&c).await;
        let unit = world.target.logical_unit(0).unwrap();
        assert_eq!(unit.policy().fenced, names(&["c"]));
    });
}
