//! What two servers can do while their witness is down.

use super::votes::{protected, write};
use super::*;
use volume_manager::pool::NewSnapshot;
use volume_manager::pool::snapshots;

#[test]
fn a_first_snapshot_is_taken_and_the_refusal_of_a_mirror_names_the_witness() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, head) = protected(&world, "a1 b1 w1").await;
        write(&head, 0, 1).await;
        site.net.power_off('w');
        site.net.sleep(ms(30_000)).await;
        let new = NewSnapshot {
            name: "s".into(),
            ..NewSnapshot::default()
        };
        let volumes = names(&["v"]);
        snapshots::create(&head.pool, &volumes, &new).await.unwrap();
        write(&head, 0, 2).await;
        let volume = head.pool.volume("v").unwrap();
        let uuid = volume.record().snapshots[0].uuid;
        let old = volume.read_snapshot(uuid, 0, BLOCK as usize).await;
        assert_eq!(number_of(&old.unwrap()), 1);

        let refusal = head.pool.volume_create(durable("m", 1, 2, &[])).await;
        let refusal = refusal.map(drop).unwrap_err().to_string();
        assert!(refusal.contains("witness w is unreachable"), "{refusal}");

        site.net.power_on('w');
        site.until("the store has keys on all machines", async |pool| {
            Places::of(pool).await.keys("v:snapshots").len() == 3
        })
        .await;
        head.pool
            .volume_create(durable("m", 1, 2, &[]))
            .await
            .unwrap();
    });
}
