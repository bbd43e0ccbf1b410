//! The counters of each initiator's I/O.

use std::pin::pin;
use std::sync::atomic::Ordering::SeqCst;

use figures::{Kind, Operations};
use scsi::cdb::{PersistentReserveOutAction as Action, SynchronizeCache, TransferSize};

use super::reserving::{pr, register};
use super::*;
use crate::Usage;

/// What an initiator has done with LUN 0.
fn usage(world: &World, name: &str) -> Usage {
    let usage = world.target.logical_unit(0).unwrap().usage();
    let name = nexus(name).initiator.name;
    usage.get(&Some(name)).cloned().unwrap_or_default()
}

fn done(world: &World, name: &str, kind: Kind) -> Operations {
    *usage(world, name).figures.of(kind)
}

#[test]
fn what_each_initiator_does_is_counted_with_its_time() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        world.device.writes.close();
        let mut slow = pin!(a.send(write(0, 2), &[1; 1024]));
        assert!(stuck(slow.as_mut()).await);
        assert_eq!(usage(&world, "a").in_flight, 1);
        assert_eq!(done(&world, "a", Kind::Write), Operations::default());
        let began = NOW.replace(NOW.get() + Duration::from_millis(5));
        world.device.writes.open();
        assert_eq!(slow.await.status, Status::Good);
        NOW.set(began);
        let write = done(&world, "a", Kind::Write);
        assert_eq!((write.count(), write.bytes), (1, 1024));
        assert_eq!(write.latency.sum_ns, 5_000_000);
        assert_eq!(usage(&world, "a").in_flight, 0);

        b.good(read(0, 4), &[]).await;
        let sync = Cdb::SynchronizeCache(SynchronizeCache {
            size: TransferSize::Ten,
            immediate: false,
            lba: 0,
            length_blocks: 0,
        });
        b.good(sync, &[]).await;
        let read = done(&world, "b", Kind::Read);
        assert_eq!((read.count(), read.bytes), (1, 2048));
        let flush = done(&world, "b", Kind::Flush);
        assert_eq!((flush.count(), flush.bytes), (1, 0));
        assert_eq!(done(&world, "a", Kind::Read), Operations::default());
    });
}

#[test]
fn conflicts_and_storage_errors_are_counted_apart_from_invalid_requests() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        register(&a, KEY_A).await;
        pr(&a, Action::Reserve, WRITE_EXCLUSIVE, KEY_A, NO_KEY).await;
        b.conflicts(write(0, 1), &[1; 512]).await;
        a.fails(read(u64::MAX, 1), &[]).await;
        let write = done(&world, "b", Kind::Write);
        assert_eq!((write.conflicts, write.errors, write.count()), (1, 0, 0));
        assert_eq!(done(&world, "a", Kind::Read), Operations::default());
        world.device.fail_reads.store(true, SeqCst);
        a.fails(read(0, 1), &[]).await;
        let read = done(&world, "a", Kind::Read);
        assert_eq!((read.errors, read.count(), read.bytes), (1, 1, 0));
    });
}

#[test]
fn counters_survive_a_login_and_old_initiators_are_summed_up() {
    run(async {
        let world = World::new().await;
        let visit = async |name: String| {
            let initiator = world.initiator(&name).await;
            initiator.good(read(0, 1), &[]).await;
            initiator.session.detach(DetachReason::Logout).await;
        };
        visit("0".into()).await;
        visit("0".into()).await;
        assert_eq!(done(&world, "0", Kind::Read).count(), 2);
        for number in 1..100 {
            visit(number.to_string()).await;
        }
        let usage = world.target.logical_unit(0).unwrap().usage();
        assert!(usage.len() < 20, "{} are known by name", usage.len());
        assert!(usage.contains_key(&Some(nexus("99").initiator.name)));
        let all = usage.values().map(|by| by.figures.of(Kind::Read).count());
        assert_eq!(all.sum::<u64>(), 101);
    });
}
