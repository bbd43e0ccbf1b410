//! What initiators are told of blocks that fail their checksums, or cannot be read.

use block::simulation::SimWorld;
use scsi::cdb::{ByteCheck, Verify};
use scsi::sense::SenseKey;
use volume_manager::translate::Area;

use super::copying::{copy, list};
use super::exclusion::{compare_and_write, swap};
use super::*;

/// The first of the eight damaged logical blocks. A read from 0 meets it in its second MiB.
const DAMAGED: u64 = 2048 + 296;
const WRITTEN_BLOCKS: u32 = 4096;

/// Every block has its own content.
fn content(blocks: std::ops::Range<u64>) -> Vec<u8> {
    Vec::from_iter(blocks.flat_map(|lba| [(lba % 251) as u8 + 1; 512]))
}

/// Runs a test on the clock of a simulated disk, so that a late error takes no real time.
fn with_damage(test: impl AsyncFnOnce(World, Initiator)) {
    let disks = SimWorld::seeded(1);
    disks.add(256 << 20, 512);
    disks.run(with_spawned(async {
        let (world, a) = damaged_world(&disks).await;
        test(world, a).await;
    }));
}

async fn damaged_world(disks: &SimWorld) -> (World, Initiator) {
    let device = Arc::into_inner(TestDevice::simulated(disks, 0)).unwrap();
    let world = World::with_clock(device, BlockSize::B512, disks.clock()).await;
    world.target.remove_logical_unit(0).await.unwrap();
    world.pool.volume_delete("v0").await.unwrap();
    let request = CreateVolume {
        name: "v0".into(),
        size_bytes: CAPACITY_BYTES,
        lun: Some(0),
        checksums: Some(true),
        ..CreateVolume::default()
    };
    let volume = world.pool.volume_create(request).await.unwrap();
    world.pool.grant("v0", "*", Access::Rw).await.unwrap();
    world.target.add_logical_unit(volume.clone()).await.unwrap();
    let a = world.initiator("a").await;
    a.good(write(0, WRITTEN_BLOCKS), &content(0..WRITTEN_BLOCKS.into()))
        .await;
    let map = volume.map();
    let places = map.translate(Area::Public { plex: 0 }, DAMAGED * 512, 512);
    let offset = places.unwrap()[0].device_offset_bytes;
    disks.damage(0, offset, damage::kind());
    (world, a)
}

/// [`Initiator::send`] takes only the first MiB of a read.
async fn read_whole(initiator: &Initiator, lba: u64, blocks: u32) -> Response {
    let cdb = read(lba, blocks).encode();
    let submitted = initiator.session.submit(Request {
        tag: 9999,
        lun: lun_field(0),
        cdb: &cdb,
        attribute: TaskAttribute::Simple,
        data_out_bytes: 0,
        data_in_bytes: u64::from(blocks) * 512,
    });
    let Ok(task) = submitted else {
        panic!("the read is refused");
    };
    match task.execute(BytesMut::new(), NOW.get()).await {
        Outcome::Response(response) => response,
        Outcome::Aborted => panic!("the read was aborted"),
    }
}

fn read_error_at(response: &Response) -> Option<u64> {
    let told = sense(response).unwrap();
    assert_eq!(
        (response.status, told.key, told.additional),
        (
            Status::CheckCondition,
            SenseKey::MediumError,
            AdditionalSense::UNRECOVERED_READ_ERROR
        )
    );
    told.information
}

#[test]
fn a_read_gets_the_blocks_before_the_first_damaged_one_and_its_address() {
    with_damage(async |_world, a| {
        for (lba, blocks) in [
            (0, WRITTEN_BLOCKS),
            (DAMAGED - 77, 200),
            (DAMAGED - 1, 2),
            (DAMAGED, 1),
            (DAMAGED + 3, 40),
        ] {
            let response = read_whole(&a, lba, blocks).await;
            let first = lba.max(DAMAGED);
            assert_eq!(read_error_at(&response), Some(first));
            assert!(response.data_in == content(lba..first), "from {lba}");
            assert_eq!(response.transfer_length_bytes, None);
        }
        let behind = a.good(read(DAMAGED + 8, 8), &[]).await;
        assert_eq!(behind, content(DAMAGED + 8..DAMAGED + 16));
    });
}

#[test]
fn no_other_command_uses_a_damaged_block() {
    with_damage(async |world, a| {
        let verify = Cdb::Verify(Verify {
            size: scsi::cdb::TransferSize::Sixteen,
            lba: 5,
            length_blocks: 4000,
            dpo: false,
            byte_check: ByteCheck::Medium,
        });
        assert_eq!(read_error_at(&a.send(verify, &[]).await), Some(DAMAGED));
        let swapped = a.send(compare_and_write(DAMAGED), &swap(9)).await;
        assert_eq!(read_error_at(&swapped), Some(DAMAGED));
        let segments = list(&world, &[0], &[(0, DAMAGED, 0, 0, 8)]);
        let copied = a.send(copy(&segments), &segments).await;
        assert_eq!(sense(&copied).unwrap().key, SenseKey::CopyAborted);
        assert_eq!(a.good(read(0, 8), &[]).await, content(0..8));
    });
}

#[test]
fn only_a_write_of_the_whole_block_heals_it() {
    with_damage(async |_world, a| {
        let inside = a.send(write(DAMAGED + 2, 1), &[7; 512]).await;
        assert_eq!(read_error_at(&inside), Some(DAMAGED + 2));
        // The address of the damaged block would tell Linux that the blocks before it were written.
        let before = a.send(write(DAMAGED - 8, 9), &[7; 9 * 512]).await;
        assert_eq!(read_error_at(&before), None);
        a.good(write(DAMAGED, 8), &[7; 4096]).await;
        assert_eq!(a.good(read(DAMAGED, 8), &[]).await, [7; 4096]);
    });
}

::damage::also_unreadable! {
    a_read_gets_the_blocks_before_the_first_damaged_one_and_its_address,
    no_other_command_uses_a_damaged_block,
    only_a_write_of_the_whole_block_heals_it,
}
