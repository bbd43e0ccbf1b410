//! An operator's removal of registrations is a fence.

use std::pin::pin;

use futures_lite::future::zip;
use reservation::Key;
use scsi::cdb::PersistentReserveOutAction as Action;

use super::reserving::{keys, pr, register};
use super::*;

/// `a` and `b` are registered, and `b` holds Write Exclusive for registrants.
async fn cluster(world: &World) -> (Initiator, Initiator) {
    let (a, b) = (world.initiator("a").await, world.initiator("b").await);
    register(&a, KEY_A).await;
    register(&b, KEY_B).await;
    pr(&b, Action::Reserve, WE_REGISTRANTS_ONLY, KEY_B, NO_KEY).await;
    (a, b)
}

#[test]
fn the_answer_waits_for_what_the_owner_of_the_key_has_in_flight() {
    run(async {
        let world = World::new().await;
        let (a, b) = cluster(&world).await;
        let (generation, _) = keys(&a).await;
        world.device.writes.close();
        let cdb = write(0, 1).encode();
        let mut victim = pin!(b.raw(0, &cdb, &[0xbb; 512]));
        assert!(stuck(victim.as_mut()).await);
        world.device.writes.hold_those_waiting();
        let which = Removal::Key(Key(KEY_B));
        let mut removal = pin!(world.target.remove_registrations(0, &which, generation));
        assert!(
            stuck(removal.as_mut()).await,
            "answered before the write of its owner landed"
        );
        assert_eq!(world.device.blocks(0xbb), 0);
        world.device.writes.open();
        let at_answer = async { (removal.await, world.device.blocks(0xbb)) };
        let (answer, victim) = zip(at_answer, victim).await;
        assert_eq!(answer, (Ok(()), 1));
        let aborted = Response::status(Status::TaskAborted);
        assert_eq!(victim, Outcome::Response(aborted));
        a.settle().await;
        assert_eq!(keys(&a).await.1, [KEY_A]);
        // The reservation had no other holder.
        let c = world.initiator("c").await;
        c.good(write(8, 1), &[0xcc; 512]).await;
        let fenced = |event: &EventKind| matches!(event, EventKind::Fenced { aborted: true, .. });
        assert_eq!(world.events().iter().filter(|e| fenced(e)).count(), 1);
    });
}

#[test]
fn a_removal_needs_the_current_generation_and_a_matching_key() {
    run(async {
        let world = World::new().await;
        let (a, b) = cluster(&world).await;
        let (generation, _) = keys(&a).await;
        let remove = async |which: Removal, generation: u32| {
            let target = &world.target;
            target.remove_registrations(0, &which, generation).await
        };
        let refused = remove(Removal::Key(Key(KEY_C)), generation).await;
        assert_eq!(refused, Err(RemovalError::NotRegistered));
        let refused = remove(Removal::All, generation + 1).await;
        assert_eq!(refused, Err(RemovalError::Changed));
        assert_eq!(keys(&a).await, (generation, vec![KEY_A, KEY_B]));

        let name = b.session.nexus().initiator.name.to_string();
        assert_eq!(remove(Removal::Initiator(name), generation).await, Ok(()));
        a.settle().await;
        assert_eq!(keys(&a).await, (generation + 1, vec![KEY_A]));
        assert_eq!(remove(Removal::All, generation + 1).await, Ok(()));
        a.settle().await;
        assert!(keys(&a).await.1.is_empty());
        let volume = world.pool.volume("v0").unwrap();
        let stored = volume.private_region().unwrap().load().await.unwrap();
        assert!(stored.registrants.is_empty() && stored.reservation.is_none());
    });
}

#[test]
fn users_are_the_initiators_that_have_sent_a_command_and_still_have_access() {
    run(async {
        let world = World::new().await;
        let unit = world.target.logical_unit(0).unwrap();
        let a = world.fresh("a");
        assert!(unit.users().is_empty(), "only logged in");
        a.settle().await;
        let name = a.session.nexus().initiator.name.to_string();
        assert_eq!(unit.users(), [name.clone()].into());
        world.grant("v0", &name, Access::None).await;
        assert!(unit.users().is_empty());
    });
}
