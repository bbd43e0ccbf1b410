//! Volumes on a disk that cannot deallocate, and the limits that keep every command short on it.

use std::sync::atomic::Ordering::SeqCst;

use scsi::capacity::Capacity;
use scsi::cdb::{
    ByteCheck, GetLbaStatus, Inquiry, ReadCapacity16, ReceiveCopyAction, ReceiveCopyResults,
    Sanitize, SanitizeAction, TransferSize, Unmap, Verify, WriteSame,
};
use scsi::copy::OperatingParameters;
use scsi::lba_status::{self, ProvisioningStatus};
use scsi::unmap::{self, UnmapBlockDescriptor};
use scsi::vpd::{BlockLimits, LogicalBlockProvisioning};
use volume_manager::pool::{devices, filling, jobs};

use super::copying::{copy, list};
use super::*;

/// What a disk of 40 MB/s moves in 10 s.
const BUDGET_BYTES: u64 = 400_000_000;
const SIZE_BYTES: u64 = 512 << 20;
const SIZE_BLOCKS: u32 = (SIZE_BYTES / 512) as u32;

fn hard_disk(size_bytes: u64) -> TestDevice {
    let device = TestDevice::new(size_bytes);
    device.is_hard_disk.store(true, SeqCst);
    device
}

/// LUN 0 has [`SIZE_BYTES`].
async fn large_world() -> World {
    large_world_on(hard_disk(2 * SIZE_BYTES)).await
}

async fn large_world_on(device: TestDevice) -> World {
    let world = World::on(device).await;
    // No keeper runs here, so the growth does the zeroing.
    let sizes = volume_manager::pool::ZeroingSizes {
        at_once_bytes: u64::MAX,
        ..Default::default()
    };
    filling::set_sizes(&world.pool, sizes);
    world.pool.volume_grow("v0", SIZE_BYTES).await.unwrap();
    world.target.capacity_changed(0);
    world
}

async fn page(guest: &Initiator, page: u8) -> Vec<u8> {
    let inquiry = Inquiry {
        vpd_page: Some(page),
        allocation_length: 255,
    };
    guest.good(Cdb::Inquiry(inquiry), &[]).await
}

async fn copy_limits(guest: &Initiator) -> OperatingParameters {
    let parameters = Cdb::ReceiveCopyResults(ReceiveCopyResults {
        action: ReceiveCopyAction::OperatingParameters,
        list_identifier: 0,
        allocation_length: 1024,
    });
    OperatingParameters::parse(&guest.good(parameters, &[]).await).unwrap()
}

/// LBPRZ, which must be the same in both places.
async fn promises_zeroes(guest: &Initiator) -> bool {
    let capacity = Cdb::ReadCapacity16(ReadCapacity16 {
        allocation_length: 32,
        lba: 0,
        pmi: false,
    });
    let capacity = Capacity::parse16(&guest.good(capacity, &[]).await).unwrap();
    let provisioning = LogicalBlockProvisioning::parse(&page(guest, 0xb2).await).unwrap();
    assert_eq!(capacity.unmapped_reads_zeroes, provisioning.reads_zeroes);
    provisioning.reads_zeroes
}

fn unmap_of(lba: u64, length_blocks: u32) -> (Cdb, Vec<u8>) {
    unmap_all(&[UnmapBlockDescriptor { lba, length_blocks }])
}

fn unmap_all(descriptors: &[UnmapBlockDescriptor]) -> (Cdb, Vec<u8>) {
    let list = unmap::encode(descriptors);
    let cdb = Cdb::Unmap(Unmap {
        anchor: false,
        parameter_list_length: list.len() as u16,
    });
    (cdb, list)
}

fn write_same(length_blocks: u32) -> Cdb {
    Cdb::WriteSame(WriteSame {
        size: TransferSize::Sixteen,
        lba: 0,
        length_blocks,
        unmap: true,
        anchor: false,
        no_data_out_buffer: false,
    })
}

/// The runs from `lba`: their first block, their length, and whether they are mapped.
async fn status(guest: &Initiator, lba: u64) -> Vec<(u64, u32, bool)> {
    let cdb = Cdb::GetLbaStatus(GetLbaStatus {
        lba,
        allocation_length: 1024,
    });
    let runs = lba_status::parse(&guest.good(cdb, &[]).await).unwrap();
    let runs = runs.iter();
    runs.map(|it| {
        (
            it.lba,
            it.length_blocks,
            it.status == ProvisioningStatus::Mapped,
        )
    })
    .collect()
}

#[test]
fn unmap_changes_nothing_but_write_same_and_sanitize_take_effect() {
    run(async {
        let world = large_world().await;
        let a = world.initiator("a").await;
        assert!(!promises_zeroes(&a).await);
        a.good(write(0, 2), &[5; 1024]).await;
        let landed = world.device.landed();
        let (cdb, list) = unmap_of(0, SIZE_BLOCKS);
        a.good(cdb, &list).await;
        assert_eq!(world.device.landed(), landed);
        assert_eq!(a.good(read(0, 2), &[]).await, [5; 1024]);
        assert_eq!(status(&a, 0).await, [(0, SIZE_BLOCKS, true)]);

        a.good(write_same(1), &[0; 512]).await;
        assert_eq!(a.good(read(0, 2), &[]).await, [[0; 512], [5; 512]].concat());
        let erase = Cdb::Sanitize(Sanitize {
            action: SanitizeAction::BlockErase,
            immediate: false,
            allow_unrestricted_exit: false,
            parameter_list_length: 0,
        });
        a.good(erase, &[]).await;
        assert_eq!(a.good(read(0, 2), &[]).await, [0; 1024]);
    });
}

#[test]
fn no_command_takes_more_than_ten_seconds_at_40_mb_per_second() {
    run(async {
        let world = large_world().await;
        let a = world.initiator("a").await;
        let limits = BlockLimits::parse(&page(&a, 0xb0).await).unwrap();
        let copies = copy_limits(&a).await;
        let copy_of = |blocks: u32| {
            let segment = (0, 0, 0, 1 << 17, u16::try_from(blocks).unwrap());
            let list = list(
                &world,
                &[0],
                &vec![segment; copies.maximum_segment_descriptors.into()],
            );
            (copy(&list), list)
        };
        let verify = |length_blocks, byte_check| {
            Cdb::Verify(Verify {
                size: TransferSize::Sixteen,
                lba: 0,
                length_blocks,
                dpo: false,
                byte_check,
            })
        };
        let same_blocks = u32::try_from(limits.maximum_write_same_blocks).unwrap();
        // Each command is within the announced limits, or is as long as its format allows.
        for ((cdb, data), is_accepted) in [
            (unmap_of(0, limits.maximum_unmap_blocks), true),
            (unmap_of(0, SIZE_BLOCKS), true),
            ((write_same(same_blocks), vec![0; 512]), true),
            ((write_same(same_blocks), vec![1; 512]), true),
            // The limit of earlier versions.
            ((write_same(1 << 18), vec![0; 512]), true),
            ((write_same(SIZE_BLOCKS), vec![0; 512]), false),
            (copy_of(copies.maximum_segment_bytes / 512), true),
            (copy_of(u16::MAX.into()), false),
            ((verify(1 << 19, ByteCheck::Medium), Vec::new()), true),
            ((verify(SIZE_BLOCKS, ByteCheck::Medium), Vec::new()), false),
            (
                (
                    verify(SIZE_BLOCKS, ByteCheck::CompareOneBlock),
                    vec![0; 512],
                ),
                false,
            ),
            ((read(0, SIZE_BLOCKS), Vec::new()), false),
        ] {
            let before = world.device.moved_bytes.load(SeqCst);
            let response = a.send(cdb, &data).await;
            assert_eq!(response.status == Status::Good, is_accepted, "{cdb:?}");
            let moved = world.device.moved_bytes.load(SeqCst) - before;
            assert!(
                moved <= if is_accepted { BUDGET_BYTES } else { 0 },
                "{cdb:?} moves {moved} bytes"
            );
        }
    });
}

/// Fills the first `data_blocks` and takes a snapshot. Then a command changes `changed_blocks` of them.
async fn assert_short_with_snapshot(
    (world, guest): (&World, &Initiator),
    (data_blocks, changed_blocks): (u64, u32),
    (cdb, data): (Cdb, Vec<u8>),
) {
    let volume = world.pool.volume("v0").unwrap();
    let ones = bytes::Bytes::from(vec![1; 1 << 20]);
    for offset in (0..data_blocks * 512).step_by(ones.len()) {
        volume.write(offset, ones.clone()).await.unwrap();
    }
    world.take_snapshot().await.unwrap();
    let before = world.device.moved_bytes.load(SeqCst);
    world.with_keeper(guest.good(cdb, &data)).await;
    let moved = world.device.moved_bytes.load(SeqCst) - before;
    // The old data is read and written.
    let saved = 2 * 512 * u64::from(changed_blocks);
    assert!(
        (saved..=BUDGET_BYTES).contains(&moved),
        "{cdb:?} moves {moved} bytes"
    );
    assert!(volume.record().snapshots[0].is_good(), "{cdb:?}");
}

/// The first blocks of `count` ranges. Each begins one block into a chunk of 64 KiB, so that a snapshot saves one chunk more.
/// The second value is the end of the last chunk.
fn scattered(count: u32, length_blocks: u32) -> (impl Iterator<Item = u64>, u64) {
    let step = u64::from(length_blocks) + 128;
    let count = u64::from(count);
    ((0..count).map(move |it| it * step + 1), count * step)
}

#[test]
fn the_longest_writes_take_under_ten_seconds_with_a_snapshot() {
    for same_byte in [None, Some(0), Some(2)] {
        run(async {
            let world = large_world().await;
            let a = world.initiator("a").await;
            let limits = BlockLimits::parse(&page(&a, 0xb0).await).unwrap();
            let (blocks, command) = match same_byte {
                None => {
                    let blocks = limits.maximum_transfer_blocks;
                    (blocks, (write(0, blocks), vec![2; blocks as usize * 512]))
                }
                Some(byte) => {
                    let blocks = u32::try_from(limits.maximum_write_same_blocks).unwrap();
                    (blocks, (write_same(blocks), vec![byte; 512]))
                }
            };
            assert_short_with_snapshot((&world, &a), (blocks.into(), blocks), command).await;
        });
    }
}

#[test]
fn the_longest_copy_takes_under_ten_seconds_with_a_snapshot() {
    run(async {
        let world = large_world().await;
        let a = world.initiator("a").await;
        let limits = copy_limits(&a).await;
        let count = u32::from(limits.maximum_segment_descriptors);
        let blocks = limits.maximum_segment_bytes / 512;
        let (starts, end) = scattered(count, blocks);
        let segments = starts.map(|lba| (0, end, 0, lba, u16::try_from(blocks).unwrap()));
        let list = list(&world, &[0], &segments.collect::<Vec<_>>());
        assert_short_with_snapshot((&world, &a), (end, count * blocks), (copy(&list), list)).await;
    });
}

/// UNMAP has an effect in a sparse file, which may be on a hard disk too.
#[test]
fn the_longest_unmap_takes_under_ten_seconds_with_a_snapshot() {
    run(async {
        let world = large_world_on(TestDevice::new(2 * SIZE_BYTES)).await;
        let a = world.initiator("a").await;
        let limits = BlockLimits::parse(&page(&a, 0xb0).await).unwrap();
        let (count, blocks) = (
            limits.maximum_unmap_descriptors,
            limits.maximum_unmap_blocks,
        );
        let length_blocks = blocks / count;
        let (starts, end) = scattered(count, length_blocks);
        let descriptors = starts.map(|lba| UnmapBlockDescriptor { lba, length_blocks });
        let command = unmap_all(&descriptors.collect::<Vec<_>>());
        assert_short_with_snapshot((&world, &a), (end, blocks), command).await;
    });
}

#[test]
fn initiators_are_told_when_a_new_copy_ends_deallocation() {
    // The daemon tells the target, or an UNMAP comes first.
    for unmap_is_first in [false, true] {
        run(async {
            let world = World::new().await;
            let (a, b) = (world.initiator("a").await, world.initiator("b").await);
            assert!(promises_zeroes(&a).await);
            a.good(write(0, 1), &[5; 512]).await;
            let source = DeviceSource {
                path: "hard".into(),
                device: Arc::new(hard_disk(256 << 20)),
            };
            devices::add(&world.pool, "d1", source).await.unwrap();
            jobs::add_mirror(&world.pool, "v0", &[], None)
                .await
                .unwrap();
            let unit = world.target.logical_unit(0).unwrap();
            assert!(!unit.is_current());
            let (cdb, list) = unmap_of(0, 128);
            match unmap_is_first {
                true => drop(a.good(cdb, &list).await),
                false => world.target.capacity_changed(0),
            }
            assert!(unit.is_current());
            for guest in [&a, &b] {
                assert_eq!(
                    guest.settle().await,
                    [AdditionalSense::CAPACITY_DATA_HAS_CHANGED]
                );
                assert!(!promises_zeroes(guest).await);
            }
            a.good(cdb, &list).await;
            assert_eq!(b.good(read(0, 1), &[]).await, [5; 512]);
        });
    }
}

#[test]
fn the_status_of_blocks_has_the_unit_of_the_unmap_granularity() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let limits = BlockLimits::parse(&page(&a, 0xb0).await).unwrap();
        assert_eq!(limits.optimal_unmap_granularity_blocks, 128);
        for lba in [140, 250, 300] {
            a.good(write(lba, 1), &[5; 512]).await;
        }
        let rest = (384, (CAPACITY_BYTES / 512) as u32 - 384, false);
        assert_eq!(
            status(&a, 0).await,
            [(0, 128, false), (128, 256, true), rest]
        );
        assert_eq!(status(&a, 350).await, [(350, 34, true), rest]);
    });
}
