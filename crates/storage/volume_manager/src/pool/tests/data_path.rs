//! The data path of volumes that a pool has made.

use block::simulation::block_on;
use futures_lite::future::zip;

use crate::VolumeError;
use crate::pool::devices;
use crate::pool::{CreateVolume, DeviceSource, Pool};
use block::simulation::{SimDevice, SimWorld};
use bytes::BytesMut;
use pool_config::BlockSize;
use std::sync::Arc;
use uuid::Uuid;
use volume::translate::Area;
use volume::*;

mod atomic;
mod durable;

const MIB: u64 = 1 << 20;
const SECTOR: usize = 512;

/// A pool with one volume `v` of 7 MiB over two disks with the given alignment, in three extents.
fn volume(
    alignment: usize,
    block_size: BlockSize,
) -> (SimWorld, Pool<SimDevice>, Arc<Volume<SimDevice>>) {
    let world = SimWorld::default();
    block_on(async {
        let pool = Pool::open(Vec::new(), Uuid::nil(), world.clock())
            .await
            .unwrap();
        for disk in 0..2 {
            let device = world.add(16 * MIB, alignment);
            let path = format!("/disk{disk}");
            let source = DeviceSource { path, device };
            devices::add(&pool, &format!("d{disk}"), source)
                .await
                .unwrap();
        }
        let create = |name: &str, mib: u64, on: &[&str]| {
            pool.volume_create(CreateVolume {
                name: name.into(),
                size_bytes: mib * MIB,
                on: on.iter().map(|name| (*name).into()).collect(),
                block_size,
                ..CreateVolume::default()
            })
        };
        let volume = create("v", 3, &["d0", "d1"]).await.unwrap();
        create("between", 1, &["d0"]).await.unwrap();
        pool.volume_grow("v", 5 * MIB).await.unwrap();
        pool.volume_grow("v", 9 * MIB).await.unwrap();
        let map = volume.map();
        assert_eq!(
            map.translate(Area::Public { plex: 0 }, 0, 9 * MIB)
                .unwrap()
                .len(),
            3
        );
        (world, pool, volume)
    })
}

#[test]
fn writers_of_one_device_block_do_not_undo_each_other() {
    let (_world, _pool, volume) = volume(4096, BlockSize::B512);
    block_on(async {
        for _ in 0..10 {
            let write =
                |sector: u64| volume.write(sector * 512, vec![sector as u8 + 1; 512].into());
            let pair = zip(zip(write(0), write(1)), zip(write(7), write(8)));
            let whole = volume.write(4096, vec![0x77; 4096].into());
            let (((a, b), (c, d)), e) = zip(pair, whole).await;
            for result in [a, b, c, d, e] {
                result.unwrap();
            }
            let (_, buf) = volume.read(0, BytesMut::zeroed(8192)).await;
            assert_eq!((buf[0], buf[512], buf[7 * 512]), (1, 2, 8));
            assert!(buf[4096 + 512..].iter().all(|byte| *byte == 0x77));
            assert!([9, 0x77].contains(&buf[4096]));
        }
    });
}

#[test]
fn a_device_error_is_told_with_its_device() {
    let (world, _pool, volume) = volume(512, BlockSize::B512);
    block_on(async {
        world.fail(1, true, true, false);
        assert!(volume.write(0, vec![1; 512].into()).await.is_ok());
        let error = volume
            .read(8 * MIB, BytesMut::zeroed(512))
            .await
            .0
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "device d1: read failed: simulated failure"
        );
        let (result, buf) = volume.read(5 * MIB - 512, BytesMut::zeroed(4 << 20)).await;
        assert!(result.is_err());
        assert_eq!(buf.len(), 4 << 20, "the whole buffer comes back");
    });
}
