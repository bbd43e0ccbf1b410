//! The only disk of a cached volume fails and returns, so the writes that were not flushed may be lost.

use scsi::cdb::{SynchronizeCache, TransferSize};
use scsi::sense::SenseKey;

use super::*;

fn synchronize(immediate: bool) -> Cdb {
    Cdb::SynchronizeCache(SynchronizeCache {
        size: TransferSize::Ten,
        immediate,
        lba: 0,
        length_blocks: 0,
    })
}

/// Makes LUN 0 a volume on the disk `d1`, which the pool's configuration can do without.
async fn on_own_disk(has_checksums: bool) -> (World, DeviceSource<TestDevice>) {
    let world = World::new().await;
    world.target.remove_logical_unit(0).await.unwrap();
    world.pool.volume_delete("v0").await.unwrap();
    let disk = |name: &str| DeviceSource {
        path: name.into(),
        device: Arc::new(TestDevice::new(256 << 20)),
    };
    let own = disk("d1");
    let again = DeviceSource {
        path: own.path.clone(),
        device: own.device.clone(),
    };
    devices::add(&world.pool, "d1", own).await.unwrap();
    devices::add(&world.pool, "d2", disk("d2")).await.unwrap();
    let request = CreateVolume {
        name: "v0".into(),
        size_bytes: CAPACITY_BYTES,
        lun: Some(0),
        on: vec!["d1".into()],
        keys_on: vec!["d0".into()],
        checksums: Some(has_checksums),
        ..CreateVolume::default()
    };
    let volume = world.pool.volume_create(request).await.unwrap();
    world.pool.grant("v0", "*", Access::Rw).await.unwrap();
    world.target.add_logical_unit(volume).await.unwrap();
    (world, again)
}

/// The disk fails and returns. A volume that was reopened gets a new logical unit, as in the daemon.
async fn fail_and_return(world: &World, disk: DeviceSource<TestDevice>) {
    let (before, published) = (world.pool.volume("v0").unwrap(), world.pool.published());
    let device = published.devices.values().find(|it| it.name() == "d1");
    device.unwrap().fail("on purpose");
    devices::online(&world.pool, "d1", disk).await.unwrap();
    let volume = world.pool.volume("v0").unwrap();
    if !Arc::ptr_eq(&before, &volume) {
        world.target.remove_logical_unit(0).await.unwrap();
        world.target.add_logical_unit(volume).await.unwrap();
    }
}

#[test]
fn the_next_flush_of_each_initiator_reports_the_loss() {
    for has_checksums in [false, true] {
        run(async {
            let (world, disk) = on_own_disk(has_checksums).await;
            let (a, b) = (world.initiator("a").await, world.initiator("b").await);
            a.good(write(0, 8), &[1; 4096]).await;
            fail_and_return(&world, disk).await;
            for (who, immediate) in [(&a, false), (&b, true)] {
                who.settle().await;
                who.good(write(8, 8), &[2; 4096]).await;
                let failed = sense(&who.send(synchronize(immediate), &[]).await);
                assert_eq!(
                    failed.map(|it| (it.key, it.additional)),
                    Some((SenseKey::HardwareError, AdditionalSense::WRITE_ERROR))
                );
                who.good(synchronize(false), &[]).await;
            }
            let late = world.initiator("c").await;
            late.good(synchronize(false), &[]).await;
        });
    }
}

#[test]
fn no_loss_is_reported_if_all_writes_were_flushed() {
    run(async {
        let (world, disk) = on_own_disk(false).await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        a.good(write(0, 8), &[1; 4096]).await;
        b.good(synchronize(false), &[]).await;
        fail_and_return(&world, disk).await;
        a.good(write(0, 8), &[2; 4096]).await;
        a.good(synchronize(false), &[]).await;
    });
}

#[test]
fn neither_a_durable_write_nor_a_failed_one_can_be_lost() {
    run(async {
        let (world, disk) = on_own_disk(false).await;
        let a = world.initiator("a").await;
        let durable = scsi::cdb::Transfer {
            fua: true,
            ..transfer(0, 8)
        };
        a.good(Cdb::Write(durable), &[1; 4096]).await;
        let published = world.pool.published();
        let device = published.devices.values().find(|it| it.name() == "d1");
        device.unwrap().fail("on purpose");
        assert!(sense(&a.send(write(8, 8), &[2; 4096]).await).is_some());
        fail_and_return(&world, disk).await;
        a.settle().await;
        a.good(synchronize(false), &[]).await;
    });
}

#[test]
fn a_guest_with_two_paths_is_told_once() {
    run(async {
        let (world, disk) = on_own_disk(false).await;
        let first = super::registrants::session(&world, "guest", 1, 1).await;
        let second = super::registrants::session(&world, "guest", 2, 2).await;
        first.good(write(0, 8), &[1; 4096]).await;
        fail_and_return(&world, disk).await;
        assert!(sense(&first.send(synchronize(false), &[]).await).is_some());
        second.good(synchronize(false), &[]).await;
    });
}
