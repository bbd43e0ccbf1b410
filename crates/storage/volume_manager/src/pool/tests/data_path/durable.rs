//! What was answered on a durable volume is there after a power cut at any moment, without a flush.

use super::*;
use crate::VolumeSettings;
use crate::pool::devices;
use pool_config::Writes;

const BLOCKS: usize = 24;

/// A pool on three disks with a volume `v` of one or two copies.
async fn pool(world: &SimWorld, mirrors: usize, writes: Writes) -> Pool<SimDevice> {
    let pool = Pool::open(Vec::new(), Uuid::nil(), world.clock())
        .await
        .unwrap();
    for disk in 0..3 {
        let device = world.add(16 * MIB, if disk == 0 { 4096 } else { 512 });
        let path = format!("/disk{disk}");
        let source = DeviceSource { path, device };
        devices::add(&pool, &format!("d{disk}"), source)
            .await
            .unwrap();
    }
    let request = CreateVolume {
        name: "v".into(),
        size_bytes: MIB,
        mirrors,
        writes,
        ..CreateVolume::default()
    };
    pool.volume_create(request).await.unwrap();
    pool
}

/// The change with this number, on the volume and on what is expected of it: each kind in its turn, whole blocks and parts.
async fn change(volume: &Volume<SimDevice>, number: usize, blocks: &mut [u8]) {
    let (at, byte) = (number * 7 % (BLOCKS - 3), number as u8 + 1);
    let offset_bytes = (at * SECTOR) as u64;
    let (length, value) = match number % 4 {
        0 | 1 => {
            let length = 1 + number % 3;
            let data = vec![byte; length * SECTOR];
            volume.write(offset_bytes, data.into()).await.unwrap();
            (length, byte)
        }
        2 => {
            let bytes = 2 * SECTOR as u64;
            let zeroed = volume.write_zeroes(offset_bytes, bytes, number % 8 == 2);
            zeroed.await.unwrap();
            (2, 0)
        }
        _ => {
            let data = vec![byte; 3 * SECTOR];
            volume
                .write_atomic(offset_bytes, data.into())
                .await
                .unwrap();
            (3, byte)
        }
    };
    blocks[at..at + length].fill(value);
}

/// Changes a volume, cuts the power at every moment, and counts the moments at which something that was answered is missing.
fn lost(mirrors: usize, writes: Writes, set: Option<Writes>) -> (usize, usize) {
    let world = SimWorld::default();
    let mut states = vec![vec![0; BLOCKS]];
    block_on(async {
        let pool = pool(&world, mirrors, writes).await;
        let volume = pool.volume("v").unwrap();
        if set.is_some() {
            change(&volume, 100, &mut states[0]).await;
            let settings = VolumeSettings {
                writes: set,
                verify_every_s: None,
                bytes_per_second: None,
                iops: None,
            };
            pool.volume_set("v", settings).await.unwrap();
            volume.flush().await.unwrap();
        }
        world.record();
        for step in 1..9 {
            let mut blocks = states[step - 1].clone();
            change(&volume, step, &mut blocks).await;
            states.push(blocks);
            world.mark(step as u64);
        }
    });
    let (mut points, mut lost) = (0, 0);
    world.crashes(1, 5, |crash| {
        points += 1;
        if !crash.is_in_sample(8) {
            return;
        }
        let answered = crash.mark.unwrap_or(0) as usize;
        let world = world.with_images(crash.images);
        block_on(async {
            let sources = (0..3).map(|disk| DeviceSource {
                path: format!("/disk{disk}"),
                device: world.device(disk),
            });
            let pool = Pool::open(sources.collect(), Uuid::nil(), world.clock())
                .await
                .unwrap();
            let volume = pool.volume("v").unwrap();
            let (result, found) = volume.read(0, BytesMut::zeroed(BLOCKS * SECTOR)).await;
            result.unwrap();
            // Blocks of the change that was under way may have either content.
            let before = &states[answered];
            let after = states.get(answered + 1).unwrap_or(before);
            let whole = found.chunks(SECTOR).enumerate().all(|(block, content)| {
                let is = |byte: u8| content.iter().all(|found| *found == byte);
                is(before[block]) || is(after[block])
            });
            lost += usize::from(!whole);
        });
    });
    (points, lost)
}

#[test]
fn a_power_cut_takes_nothing_that_was_answered() {
    for mirrors in [1, 2] {
        for (writes, set) in [
            (Writes::Durable, None),
            (Writes::Cached, Some(Writes::Durable)),
        ] {
            let (points, lost) = lost(mirrors, writes, set);
            assert!(points > 50, "{points} crash points");
            assert_eq!(lost, 0, "of {points}, {mirrors} copies, {writes:?}");
        }
        // The same test finds what a volume with a cache loses.
        let (points, lost) = lost(mirrors, Writes::Cached, None);
        assert!(lost > 5, "{lost} of {points}, {mirrors} copies");
    }
}

#[test]
fn who_wants_durable_writes_does_not_take_them_from_others() {
    let world = SimWorld::default();
    block_on(async {
        let pool = pool(&world, 1, Writes::Cached).await;
        let volume = pool.volume("v").unwrap();
        assert!(!volume.is_durable());
        assert!(!volume.make_durable(true));
        assert!(volume.is_durable());
        let set = async |writes| {
            let settings = VolumeSettings {
                writes: Some(writes),
                verify_every_s: None,
                bytes_per_second: None,
                iops: None,
            };
            pool.volume_set("v", settings).await.unwrap();
        };
        set(Writes::Durable).await;
        assert!(volume.make_durable(false));
        assert!(volume.is_durable());
        set(Writes::Cached).await;
        assert!(!volume.is_durable());
    });
}
