//! Thin volumes on two servers.

use super::super::thin::{assert_holds, prepare, put, thin};
use super::votes::protected;
use super::*;

#[test]
fn the_other_server_takes_over_and_its_new_slabs_get_their_second_copy_later() {
    let world = SimWorld::seeded(5400);
    world.run(async {
        let (site, head) = protected(&world, "a1 b1 w1").await;
        prepare(&head.pool).await;
        let request = CreateVolume {
            writes: Writes::Durable,
            ..thin("t", 1024, 2, &[])
        };
        put(&head.pool.volume_create(request).await.unwrap(), 0..4, 1).await;
        let copies = |pool: &LentPool| {
            let slabs = pool.thin().slabs().into_iter();
            let slabs = slabs.filter_map(|slab| pool.thin().slab(slab.number));
            Vec::from_iter(slabs.map(|slab| slab.record().plexes.len()))
        };
        assert_eq!(copies(&head.pool), [2]);

        site.net.power_off(head.machine);
        let next = site.head().await;
        prepare(&next.pool).await;
        let t = next.pool.volume("t").unwrap();
        assert_holds(&t, 0..4, 1).await;
        put(&t, 4..40, 2).await;
        assert_eq!(copies(&next.pool), [2, 1]);

        site.net.power_on(head.machine);
        site.until("every slab is on both servers", async |pool| {
            let is_busy = !pool.jobs().list().await.is_empty();
            copies(pool) == [2, 2] && !is_busy
        })
        .await;
        site.net.sleep(ms(10_000)).await;
        site.net.power_off(next.machine);
        assert_holds(&site.head().await.pool.volume("t").unwrap(), 4..40, 2).await;
    });
}
