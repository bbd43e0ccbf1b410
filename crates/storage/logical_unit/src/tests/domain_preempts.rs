//! `--fence-on-preempt`: which commands go to the domain, and how its decisions are answered.

use reservation::{Identity, ReservationType};
use scsi::cdb::PersistentReserveOutAction as Action;
use uuid::Uuid;

use super::domains::{cluster, is_fenced, name, order};
use super::reserving::{keys, pr, pr_out, pr_out_cdb, register};
use super::*;

/// A domain that decides when the test says so.
#[derive(Clone, Default)]
struct Domain {
    asked: Arc<Mutex<Vec<(String, String)>>>,
    decision: Arc<Mutex<Option<Arbitration>>>,
}

impl Arbiter for Domain {
    fn fence(&self, _: Uuid, sender: &str, member: &str) -> LocalFuture<Arbitration> {
        self.asked.lock().push((sender.into(), member.into()));
        let decision = self.decision.clone();
        Box::pin(poll_fn(move |_| {
            decision.lock().map_or(Poll::Pending, Poll::Ready)
        }))
    }
}

/// `a` holds the reservation. `a` and `b` are members, and `c` is none.
async fn members(kind: u8) -> (World, Domain, [Initiator; 3]) {
    let (world, domain) = (World::new().await, Domain::default());
    world.target.identify(0, Identity::Initiator).await.unwrap();
    world.target.set_arbiter(Box::new(domain.clone()));
    let policy = UnitPolicy {
        preempting_members: ["a", "b"].map(|it| (name(it), it.into())).into(),
        ..UnitPolicy::default()
    };
    world
        .target
        .set_policy(world.volume_uuid("v0"), || policy)
        .await
        .unwrap();
    let all = cluster(&world, kind).await;
    (world, domain, all)
}

#[test]
fn the_domain_removes_the_key_and_the_sender_gets_the_type_that_it_has_named() {
    for (before, victim) in [
        (WE_REGISTRANTS_ONLY, KEY_A),
        (EA_REGISTRANTS_ONLY, KEY_A),
        (WE_ALL_REGISTRANTS, NO_KEY),
    ] {
        run(async {
            let (world, domain, [a, b, c]) = members(before).await;
            pr(&c, Action::Register, NO_TYPE, KEY_C, NO_KEY).await;
            let mut preempt = pin!(pr(
                &b,
                Action::PreemptAndAbort,
                WE_REGISTRANTS_ONLY,
                KEY_B,
                victim
            ));
            assert!(stuck(preempt.as_mut()).await);
            assert_eq!(*domain.asked.lock(), [(name("b"), "a".into())]);
            assert_eq!(keys(&b).await.1, [KEY_A, KEY_B]);
            a.good(write(0, 1), &[1; 512]).await;
            world.fence(&order(&["a"], &["b"])).await.unwrap();
            *domain.decision.lock() = Some(Arbitration::Won);
            preempt.await;
            a.settle().await;
            is_fenced(&a).await;
            let held = world.stored("v0").await.reservation.unwrap();
            assert_eq!(held.kind, ReservationType::WriteExclusiveRegistrantsOnly);
            assert_eq!(*held.holder.unwrap().initiator.name, name("b"));
        });
    }
}

#[test]
fn a_preempt_that_the_domain_does_not_confirm_changes_nothing() {
    for (decision, status) in [
        (Some(Arbitration::Lost), Status::ReservationConflict),
        (Some(Arbitration::Undecided), Status::CheckCondition),
        (None, Status::CheckCondition),
    ] {
        run(async {
            let (_world, domain, [a, ..]) = members(WE_REGISTRANTS_ONLY).await;
            *domain.decision.lock() = decision;
            let before = keys(&a).await;
            let response = pr_out(
                &a,
                Action::PreemptAndAbort,
                WE_REGISTRANTS_ONLY,
                KEY_A,
                KEY_B,
            )
            .await;
            assert_eq!((response.status, keys(&a).await), (status, before));
        });
    }
}

#[test]
fn neither_a_logout_nor_the_fence_of_the_sender_waits_for_the_decision() {
    for logs_out in [false, true] {
        run(async {
            let (world, _, [a, ..]) = members(WE_REGISTRANTS_ONLY).await;
            let list = scsi::pr::BasicParameters {
                reservation_key: KEY_A,
                service_action_reservation_key: KEY_B,
                ..Default::default()
            }
            .encode();
            let cdb = pr_out_cdb(Action::PreemptAndAbort, WE_REGISTRANTS_ONLY, &list).encode();
            let mut preempt = pin!(a.raw(0, &cdb, &list));
            assert!(stuck(preempt.as_mut()).await);
            match logs_out {
                true => a.session.detach(DetachReason::NexusLoss).await,
                false => drop(world.fence(&order(&["a"], &["b"])).await.unwrap()),
            }
            assert!(!stuck(preempt.as_mut()).await);
        });
    }
}

#[test]
fn other_commands_follow_the_standard_and_a_shared_key_is_refused() {
    run(async {
        let (_world, domain, [a, b, c]) = members(WE_REGISTRANTS_ONLY).await;
        for (sender, key, action, loser, victim) in [
            (&a, KEY_A, Action::Preempt, &b, KEY_B),
            (&a, KEY_A, Action::PreemptAndAbort, &c, KEY_C),
            (&c, KEY_C, Action::PreemptAndAbort, &b, KEY_B),
        ] {
            pr(sender, action, WE_REGISTRANTS_ONLY, key, victim).await;
            loser.settle().await;
            loser.conflicts(write(0, 1), &[1; 512]).await;
            register(loser, victim).await;
        }
        let abort =
            async |key| pr_out(&a, Action::PreemptAndAbort, WE_REGISTRANTS_ONLY, key, KEY_B).await;
        assert_eq!(abort(OTHER_KEY).await.status, Status::ReservationConflict);
        pr(&a, Action::Register, NO_TYPE, KEY_A, KEY_B).await;
        let own = pr_out(
            &a,
            Action::PreemptAndAbort,
            WE_ALL_REGISTRANTS,
            KEY_B,
            KEY_B,
        )
        .await;
        assert_eq!(
            sense(&own).unwrap().additional,
            AdditionalSense::INVALID_FIELD_IN_PARAMETER_LIST
        );
        assert_eq!(keys(&a).await.1, [KEY_B, KEY_B, KEY_C]);
        assert!(domain.asked.lock().is_empty());
    });
}

/// The node was reinstalled, so its key is also registered under a name that is no member's.
#[test]
fn a_preempt_fences_the_member_and_removes_its_key_from_other_initiators() {
    for holder_is_member in [true, false] {
        run(async {
            let (world, domain, [a, b, c]) = members(WE_REGISTRANTS_ONLY).await;
            pr(&c, Action::Register, NO_TYPE, KEY_C, KEY_A).await;
            if !holder_is_member {
                pr(&a, Action::Release, WE_REGISTRANTS_ONLY, KEY_A, NO_KEY).await;
                b.settle().await;
                c.settle().await;
                pr(&c, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_A, NO_KEY).await;
            }
            let mut preempt = pin!(pr(
                &b,
                Action::PreemptAndAbort,
                EA_REGISTRANTS_ONLY,
                KEY_B,
                KEY_A
            ));
            assert!(stuck(preempt.as_mut()).await);
            assert_eq!(*domain.asked.lock(), [(name("b"), "a".into())]);
            world.fence(&order(&["a"], &["b"])).await.unwrap();
            *domain.decision.lock() = Some(Arbitration::Won);
            preempt.await;
            c.settle().await;
            c.conflicts(write(0, 1), &[1; 512]).await;
            let stored = world.stored("v0").await;
            let held = stored.reservation.unwrap();
            assert_eq!(stored.registrants.len(), 1);
            assert_eq!(held.kind, ReservationType::ExclusiveAccessRegistrantsOnly);
            assert_eq!(*held.holder.unwrap().initiator.name, name("b"));
        });
    }
}
