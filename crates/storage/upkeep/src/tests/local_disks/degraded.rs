//! New volumes, clones and views while a server or the witness is down.

use pool_config::Reader;

use super::super::queue::degraded;
use super::super::thin::{assert_holds, prepare, put, thin};
use super::votes::protected;
use super::*;
use volume_manager::pool::{NewClone, NewSnapshot};
use volume_manager::pool::{jobs, snapshots};

#[test]
fn they_get_their_copies_later_and_then_survive_the_loss_of_the_first_server() {
    for down in ['b', 'w'] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 w1").await;
            site.start('b');
            let pool = &server.pool;
            prepare(pool).await;
            let thin = |name| CreateVolume {
                writes: Writes::Durable,
                ..thin(name, 1, 2, &[])
            };
            put(&pool.volume_create(thin("base")).await.unwrap(), 0..2, 1).await;
            let new = NewSnapshot {
                name: "s".into(),
                ..NewSnapshot::default()
            };
            snapshots::create(pool, &names(&["base"]), &new)
                .await
                .unwrap();
            site.net.power_off(down);
            site.net.sleep(ms(30_000)).await;

            let clone = async |request, reader| {
                let new = NewClone {
                    volume: "base".into(),
                    snapshot: "s".into(),
                    reader,
                };
                snapshots::create_clone(pool, request, &new).await
            };
            let view = clone(durable("view", 0, 2, &[]), Reader::View).await;
            assert_holds(&view.unwrap(), 0..2, 1).await;
            let strict = clone(thin("strict"), Reader::Clone).await;
            assert_eq!(strict.is_ok(), down == 'w');
            let fork = clone(degraded(thin("fork")), Reader::Clone).await.unwrap();
            assert!(fork.record().origin.is_none(), "it shares the chunks");
            put(&fork, 2..4, 2).await;
            if down == 'b' {
                // The clone has fewer copies than its family, so it already has a job that adds one.
                let refused = jobs::add_mirror(pool, "fork", &[], None)
                    .await
                    .unwrap_err()
                    .to_string();
                assert!(refused.contains("has a job already"), "{refused}");
            }
            clone(degraded(durable("full", 0, 2, &[])), Reader::Clone)
                .await
                .unwrap();
            let plain = pool
                .volume_create(degraded(durable("plain", 1, 2, &[])))
                .await;
            put(&plain.unwrap(), 0..2, 1).await;

            site.net.power_on(down);
            let all = ["view", "fork", "full", "plain"];
            site.until("all copies are made", async |pool| {
                let places = Places::of(pool).await;
                all.iter()
                    .all(|it| places.copies(it) == "ab" && places.keys(it).len() == 3)
                    && jobs::list(pool).await.is_empty()
            })
            .await;
            site.net.sleep(ms(10_000)).await;
            site.net.power_off(server.computer);
            let next = site.server().await;
            for name in all {
                assert_holds(&next.pool.volume(name).unwrap(), 0..2, 1).await;
            }
            assert_holds(&next.pool.volume("fork").unwrap(), 2..4, 2).await;
        });
    }
}
