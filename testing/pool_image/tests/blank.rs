//! The simulated cluster tests the images of real pools.

use block::simulation::SimWorld;
use pool_image::OpenPool;

#[test]
fn a_blank_disk_is_not_taken_for_an_empty_volume_without_keys() {
    let world = SimWorld::seeded(1);
    let disks = vec![("/disk".to_owned(), world.add(1 << 30, 512))];
    world.run(async {
        let pool = OpenPool::open(disks, None, None, world.clock())
            .await
            .unwrap();
        assert!(pool.record("v").is_none());
        assert!(pool.keys("v").await.is_err());
        assert!(pool.read("v", None, 0..4096).await.is_err());
    });
}
