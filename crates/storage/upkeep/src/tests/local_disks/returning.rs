//! What a server finds when it returns.

use pool_device::notice::NOTICE_OFFSET_BYTES;

use super::votes::{protected, write};
use super::*;
use volume_manager::pool::repair::RepairAfter;
use volume_manager::pool::{config_copies, devices, repair, servers};

#[test]
fn a_late_disk_keeps_its_keys_its_vote_and_its_copy_for_some_time() {
    for returns in [true, false] {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (site, server) = protected(&world, "a1 b1 w1").await;
            site.net.plug("b2", 64);
            server.add("b2").await.unwrap();
            repair::set_after(&server.pool, RepairAfter::Seconds(1))
                .await
                .unwrap();
            let is_all_on = async |disk: &str| {
                let places = Places::of(&server.pool).await;
                let wanted = ["a1", disk, "w1"];
                let mut used = places.volume("v").extents().map(|it| places.path(it));
                assert!(
                    places.voters == wanted && places.keys("v") == wanted,
                    "{places}"
                );
                assert!(used.all(|it| wanted.contains(&it.as_str())), "{places}");
            };
            site.net.power_off('b');
            write(&server, 0, 1).await;
            site.net.sleep(ms(60_000)).await;
            site.net.power_on('b');
            world.fail(site.net.disk("b1"), true, false, false);
            site.net.sleep(ms(20_000)).await;
            let online = Places::of(&server.pool).await.online;
            assert!(online.contains("b2") && !online.contains("b1"));
            is_all_on("b1").await;
            world.fail(site.net.disk("b1"), !returns, false, false);
            site.net.sleep(ms(40_000)).await;
            is_all_on(if returns { "b1" } else { "b2" }).await;
        });
    }
}

#[test]
fn a_disk_is_behind_from_its_loss_to_the_end_of_its_resync() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        let behind = async |name: &str| servers::devices_behind(&server.pool, name).await;
        site.net.power_off('b');
        write(&server, 0, 1).await;
        let b1 = devices::get(&server.pool, "b1").await.unwrap().uuid;
        assert_eq!(behind("a").await, BTreeSet::from([b1]));
        assert!(behind("b").await.is_empty());
        site.net.power_on('b');
        site.until("the pool is protected", is_protected).await;
        assert!(behind("a").await.is_empty());
        devices::fail(&server.pool, "b1").await.unwrap();
        assert!(behind("a").await.is_empty());
    });
}

#[test]
fn a_verification_repairs_the_notice() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (site, server) = protected(&world, "a1 b1 w1").await;
        servers::tell_servers(&server.pool, b"hello".to_vec())
            .await
            .unwrap();
        let (_, device) = server.pool.device_view().await.devices.pop_first().unwrap();
        let disk = device.bare().unwrap();
        let text = async || {
            volume_manager::standby::notice(&*disk)
                .await
                .unwrap()
                .map(|it| it.text)
        };
        device
            .write(NOTICE_OFFSET_BYTES, block::aligned_buffer(4096).freeze())
            .await
            .unwrap();
        device.flush().await.unwrap();
        assert_eq!(text().await, None);
        config_copies::verify_everything(&server.pool).await;
        site.net.sleep(ms(1000)).await;
        assert_eq!(text().await.unwrap(), b"hello");
    });
}
