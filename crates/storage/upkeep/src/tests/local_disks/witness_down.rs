//! What two servers can do while their witness is down.

use super::votes::{protected, write};
use super::*;
use volume_manager::pool::NewSnapshot;
use volume_manager::pool::snapshots;

#[test]
fn a_first_snapshot_is_taken_and_a_mirror_is_created() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        write(&server, 0, 1).await;
        site.net.power_off('w');
        site.net.sleep(ms(30_000)).await;
        let new = NewSnapshot {
            name: "s".into(),
            ..NewSnapshot::default()
        };
        let volumes = names(&["v"]);
        snapshots::create(&server.pool, &volumes, &new)
            .await
            .unwrap();
        write(&server, 0, 2).await;
        let volume = server.pool.volume("v").unwrap();
        let uuid = volume.record().snapshots[0].uuid;
        let old = volume.read_snapshot(uuid, 0, BLOCK as usize).await;
        assert_eq!(number_of(&old.unwrap()), 1);

        let mirror = server.pool.volume_create(durable("m", 1, 2, &[])).await;
        mirror.unwrap();
        let places = Places::of(&server.pool).await;
        assert_eq!((&*places.copies("m"), places.keys("m").len()), ("ab", 2));

        site.net.power_on('w');
        site.until("both have keys on all machines", async |pool| {
            let places = Places::of(pool).await;
            ["v:snapshots", "m"].map(|it| places.keys(it).len()) == [3; 2]
        })
        .await;
    });
}
