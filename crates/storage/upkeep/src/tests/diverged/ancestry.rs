//! Devices whose counters no longer show whether they descend from this pool or from a separately served copy of it.

use super::*;
use volume_manager::pool::{devices, servers};

/// A device's counter remembers only the last `MAX_SPANS` times that the pool was opened. This opens the pool on `disks` so often
/// that their counters remember none of the earlier times. Returns the counters.
fn serve_often(world: &mut SimWorld, disks: &[usize], known: Counters) -> Counters {
    (0..2 * MAX_SPANS as u64).fold(known, |known, opening| {
        serve_once(world, 100 + opening, disks, known)
    })
}

#[test]
fn a_copy_that_was_opened_more_often_does_not_win() {
    let (world, site) = original(1200);
    let mut copy = mixed(&world, &site.snapshots, &ALL);
    serve_often(&mut copy, &ALL, Counters::new());
    let (copy, known) = ([copy.image(0)], servers::counters(&site.pool));
    let next = mixed(&world, &copy, &[0]);
    next.run(async {
        let opened = serve(&next, &ALL, None, known.clone()).await;
        assert!(matches!(opened, Err(PoolError::Diverged { .. })));
        let (pool, _) = serve(&next, &[1, 2], None, known).await.unwrap();
        let refused = devices::online(&pool, "d0", source(&next, 0)).await;
        assert!(refused.unwrap_err().to_string().contains(DIVERGED));
        site.client
            .again(&pool.volume("v").unwrap())
            .check_all()
            .await;
    });
    // The disk is exchanged while the pool is served.
    let next = world.after(Stop::Kill, 3);
    next.run(async {
        let (pool, events) = start(&next, &ALL, Counters::new()).await;
        next.clock().sleep(2 * RECORDED).await;
        next.swap(0, copy[0].clone());
        next.reconnect(0);
        d0_is_refused(&next, &pool, &events, &site.client).await;
    });
}

#[test]
fn a_copy_is_not_overwritten_by_an_original_that_was_opened_more_often() {
    let (mut world, site) = original(1210);
    let copy = drill(&site.snapshots, 1, 1);
    let known = serve_often(&mut world, &ALL, servers::counters(&site.pool));
    let next = mixed(&world, &copy, &[0]);
    next.run(async {
        let (pool, events) = start(&next, &ALL, known).await;
        d0_is_refused(&next, &pool, &events, &site.client).await;
    });
}

#[test]
fn a_server_that_missed_all_openings_waits_for_an_operator_and_a_device_returns() {
    let (mut world, site) = original(1220);
    serve_often(&mut world, &[1, 2], Counters::new());
    // d1 and d2 no longer remember any start of the pool that this server knows. So they could be a separately served copy, which
    // must neither replace the pool nor overwrite d0. Opening is refused.
    for (disks, claim) in [(&ALL[1..], None), (&ALL[1..], Some(2)), (&ALL[..], None)] {
        let trial = world.after(Stop::Kill, 4);
        let known = servers::counters(&site.pool);
        let error = trial.run(async { serve(&trial, disks, claim, known).await.err() });
        assert!(
            matches!(error, Some(PoolError::UnknownAncestry { .. })),
            "{disks:?}, {claim:?}: {error:?}"
        );
    }
    let next = world.after(Stop::Kill, 3);
    next.run(async {
        let (pool, _) = start(&next, &[1, 2], Counters::new()).await;
        devices::online(&pool, "d0", source(&next, 0))
            .await
            .unwrap();
        is_current(&next, &pool, &site.client).await;
    });
}

#[test]
fn of_two_recovered_pools_the_busier_one_opens_only_on_its_own_server() {
    let (mut world, _, _) = stopped(1230);
    let [quiet, busy] = [0, 1].map(|disk| {
        world = world.after(Stop::Kill, 3 + disk as u64);
        world.run(recover(&world, &[disk]));
        serve_once(&mut world, 5 + disk as u64, &[disk], Counters::new())
    });
    let busy = serve_often(&mut world, &[1], busy);
    for (known, opens) in [(quiet, false), (Counters::new(), false), (busy, true)] {
        let next = world.after(Stop::Kill, 9);
        next.run(async {
            match serve(&next, &[0, 1], None, known).await {
                Ok((pool, _)) => {
                    assert!(opens && devices::get(&pool, "d0").await.unwrap().failed.is_some())
                }
                Err(error) => assert!(
                    !opens && matches!(error, PoolError::Diverged { .. }),
                    "{error}"
                ),
            }
        });
    }
}

#[test]
fn a_server_that_never_saves_its_counters_recognizes_its_own_openings() {
    let (mut world, site) = original(1240);
    let known = servers::counters(&site.pool);
    for opening in 0..MAX_SPANS as u64 + 2 {
        serve_once(&mut world, 100 + opening, &ALL, known.clone());
    }
}

#[test]
fn a_disk_that_was_recovered_and_used_separately_does_not_come_online() {
    let (mut world, _, _) = stopped(1250);
    world = world.after(Stop::Kill, 3);
    world.run(async {
        recover(&world, &[0]).await;
        let (pool, _) = start(&world, &[0], Counters::new()).await;
        pool.volume_create(request("new", 1, 1, &[])).await.unwrap();
        pool.close().await.unwrap();
    });
    // d0 has been used alone. The pool that refuses it either still has its majority (d1 and d2), or was itself recovered from
    // d1.
    for disks in [&[1, 2][..], &[1]] {
        let next = world.after(Stop::Kill, 4);
        next.run(async {
            if disks.len() == 1 {
                recover(&next, disks).await;
            }
            let (pool, _) = start(&next, disks, Counters::new()).await;
            let written = landings(&next, 0, COUNTER_OFFSET_BYTES);
            let error = devices::online(&pool, "d0", source(&next, 0))
                .await
                .unwrap_err();
            assert!(error.to_string().contains(DIVERGED), "{disks:?}: {error}");
            assert_eq!(written.load(Ordering::SeqCst), 0);
        });
    }
}
