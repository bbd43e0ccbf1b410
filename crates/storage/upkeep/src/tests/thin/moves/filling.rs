//! How the pool grants space to thin clones that get a copy of their source's data, and to transfers of images.

use super::room::{has_yielded, leave_free, needed_mib, scattered};
use super::*;
use volume_manager::pool::{NewClone, TransferData};
use volume_manager::pool::{devices, jobs, snapshots, thin, transfers};

/// Creates a thin clone of `v@s` on d1.
async fn clone_on_d1(pool: &TestPool, name: &str) -> Result<(), PoolError> {
    let source = NewClone {
        volume: "v".into(),
        snapshot: "s".into(),
        reader: pool_config::Reader::Clone,
    };
    snapshots::create_clone(pool, thin(name, 0, 1, &["d1"]), &source)
        .await
        .map(drop)
}

async fn send(pool: &TestPool, id: Uuid, chunks: std::ops::Range<u64>) -> Result<(), PoolError> {
    for chunk in chunks {
        transfer_part(
            pool,
            "image",
            id,
            chunk * CHUNK,
            TransferData::Data(chunk_of(7)),
        )
        .await?;
    }
    Ok(())
}

#[test]
fn a_clone_is_refused_without_room_and_stops_when_its_rest_no_longer_fits() {
    let world = SimWorld::seeded(6400);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64, 64]).await;
        scattered(&pool, 160, &["d0"]).await;
        pool.engine().set_closed(true);
        clone_on_d1(&pool, "first").await.unwrap();
        leave_free(&pool, "d1", 12).await;
        let refused = clone_on_d1(&pool, "second").await.unwrap_err();
        assert!(
            refused.to_string().contains("the jobs of first get"),
            "{refused}"
        );
        assert!(pool.volume("second").is_err());

        let before = used_slots(&pool);
        pool.engine().set_closed(false);
        let reason = stall_of(&world, &pool, "first").await;
        assert!(
            reason.contains("rest of the clone, which needs"),
            "{reason}"
        );
        assert_eq!(used_slots(&pool), before);
        let clone = pool.volume("first").unwrap();
        put(&clone, 0..10, 2).await;

        pool.volume_delete("filler").await.unwrap();
        jobs_end(&world, &pool).await;
        assert_holds(&clone, 0..10, 2).await;
        assert_holds(&clone, 10..160, 1).await;
    });
}

#[test]
fn a_transfer_is_admitted_beside_the_room_of_another() {
    let world = SimWorld::seeded(6410);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64]).await;
        let mut ids = Vec::new();
        for name in ["a", "b"] {
            let (_, id) = transfers::create(&pool, thin(name, 64, 1, &[]))
                .await
                .unwrap();
            transfers::transfer_resume(&pool, name, id).await.unwrap();
            ids.push(id);
        }
        leave_free(&pool, "d0", 20).await;
        transfers::admit(&pool, "a", ids[0], 10 * MIB)
            .await
            .unwrap();
        assert_eq!(
            needed_mib(transfers::admit(&pool, "b", ids[1], 10 * MIB).await),
            18
        );
        transfers::abort(&pool, "a", ids[0]).unwrap();
        until(&world, 10, "it is undone", || pool.volume("a").is_err()).await;
        transfers::admit(&pool, "b", ids[1], 10 * MIB)
            .await
            .unwrap();
    });
}

#[test]
fn a_transfer_that_has_filled_the_pool_gives_its_room_to_a_guest() {
    for is_increment in [false, true] {
        let world = SimWorld::seeded(6420);
        world.run(async {
            let (pool, events) = thin_pool(&world, &[64]).await;
            let v = scattered(&pool, 10, &[]).await;
            let image = thin("image", 64, 1, &[]);
            let id = if is_increment {
                let image = pool.volume_create(image).await.unwrap();
                take_snapshot(&pool, "image", "base", 0).await;
                let base = image.record().snapshots[0].uuid;
                transfers::increment(&pool, "image", base, "next", 0)
                    .await
                    .unwrap()
            } else {
                transfers::create(&pool, image).await.unwrap().1
            };
            leave_free(&pool, "d0", 10).await;
            let group = v.record().thin.unwrap().group;
            let guest = async {
                until(&world, 30, "the transfer waits", || {
                    thin::is_short(&pool, group)
                })
                .await;
                put(&v, 10..30, 2).await;
            };
            let (sent, ()) = futures_lite::future::zip(send(&pool, id, 0..1000), guest).await;
            let error = sent.unwrap_err().to_string();
            assert!(error.contains("guests needed its room"), "{error}");
            assert!(has_yielded(&events) && v.record().good_snapshots().count() == 1);
            assert_eq!(pool.volume("image").is_ok(), is_increment);
        });
    }
}

#[test]
fn a_job_gives_its_room_to_the_snapshot_of_a_thick_volume() {
    let world = SimWorld::seeded(6430);
    world.run(async {
        let (pool, events) = thin_pool(&world, &[80]).await;
        pool.store_sizes().step_bytes = MIB;
        let v = pool.volume_create(request("v", 8, 1, &[])).await.unwrap();
        put(&v, 0..100, 1).await;
        take_snapshot(&pool, "v", "s", 0).await;
        let (_, id) = transfers::create(&pool, thin("image", 64, 1, &[]))
            .await
            .unwrap();
        send(&pool, id, 0..130).await.unwrap();
        leave_free(&pool, "d0", 2).await;
        put(&v, 0..100, 2).await;
        assert!(has_yielded(&events));
        assert_eq!(v.record().good_snapshots().count(), 1);
    });
}

#[test]
fn a_refusal_names_more_room_than_is_free() {
    let world = SimWorld::seeded(6415);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[80]).await;
        let (_, id) = transfers::create(&pool, thin("a", 128, 1, &[]))
            .await
            .unwrap();
        let mut bytes = MIB;
        while transfers::admit(&pool, "a", id, bytes).await.is_ok() {
            bytes += MIB / 2;
        }
        let needed_bytes = needed_mib(transfers::admit(&pool, "a", id, bytes).await) * MIB;
        let free_bytes = devices::get(&pool, "d0").await.unwrap().free_bytes;
        assert!(needed_bytes > free_bytes, "{needed_bytes} {free_bytes}");
    });
}

#[test]
fn what_guests_write_to_a_clone_does_not_hide_that_its_rest_has_no_room() {
    let world = SimWorld::seeded(6440);
    world.run(async {
        let (pool, _) = thin_pool(&world, &[64, 64]).await;
        scattered(&pool, 160, &["d0"]).await;
        clone_on_d1(&pool, "clone").await.unwrap();
        let clone = pool.volume("clone").unwrap();
        // Hold the filler back, so that it copies nothing before the pause.
        clone.origin().set_creating(true);
        jobs::control(&pool, "clone", JobControl::Pause)
            .await
            .unwrap();
        clone.origin().set_creating(false);
        put(&clone, 200..360, 2).await;
        leave_free(&pool, "d1", 6).await;
        let before = used_slots(&pool);
        jobs::control(&pool, "clone", JobControl::Resume)
            .await
            .unwrap();
        let reason = stall_of(&world, &pool, "clone").await;
        assert!(reason.contains("rest of the clone"), "{reason}");
        assert_eq!(used_slots(&pool), before);
    });
}
