//! Commands that need their blocks for themselves, among others that are in flight.

use std::pin::pin;

use futures_lite::future::zip;
use scsi::cdb::{CompareAndWrite, PersistentReserveOutAction as Action};

use super::copying::{copy, list};
use super::reserving::{pr, register};
use super::*;

pub fn compare_and_write(lba: u64) -> Cdb {
    Cdb::CompareAndWrite(CompareAndWrite {
        lba,
        length_blocks: 1,
        dpo: false,
        fua: false,
    })
}

/// Old content zero, new content `tag`.
pub fn swap(tag: u8) -> Vec<u8> {
    [[0; 512], [tag; 512]].concat()
}

#[test]
fn an_exclusive_command_waits_only_for_io_on_its_blocks() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        world.device.writes.close();
        let mut plain = pin!(a.send(write(0, 1), &[0xaa; 512]));
        assert!(stuck(plain.as_mut()).await);
        world.device.writes.hold_those_waiting();
        // Neither the first heartbeat nor one after much other I/O waits for the write that hangs.
        for lba in [100, 101] {
            let elsewhere = swap(1);
            let heartbeat = pin!(b.good(compare_and_write(lba), &elsewhere));
            assert!(!stuck(heartbeat).await);
            for _ in 0..5000 {
                b.good(read(200, 1), &[]).await;
            }
        }
        let here = swap(0xbb);
        let mut second = pin!(b.send(compare_and_write(0), &here));
        assert!(
            stuck(second.as_mut()).await,
            "a write of the block is in flight"
        );
        world.device.writes.open();
        let (plain, second) = zip(plain, second).await;
        assert_eq!(plain.status, Status::Good);
        // Whichever of the two writes came first, none is lost.
        let miscompare = sense(&second).is_some();
        let block = a.good(read(0, 1), &[]).await;
        assert_eq!(block[0], if miscompare { 0xaa } else { 0xbb });
        assert!(miscompare, "the plain write was first");
    });
}

#[test]
fn a_copy_and_an_exclusive_command_over_both_its_ranges_do_not_wait_for_each_other() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let c = world.initiator("c").await;
        a.good(compare_and_write(100), &swap(1)).await;
        // An exclusive command on the first block of the source hangs in the device.
        world.device.writes.close();
        let mut held = pin!(a.send(Cdb::OrWrite16(transfer(0, 1)), &[1; 512]));
        assert!(stuck(held.as_mut()).await);
        world.device.writes.hold_those_waiting();
        // The copy waits for its source; the other exclusive command, over source and destination, behind it.
        let list = list(&world, &[0], &[(0, 0, 0, 8, 8)]);
        let mut copying = pin!(b.send(copy(&list), &list));
        assert!(stuck(copying.as_mut()).await);
        let ones = [2; 16 * 512];
        let mut over = pin!(c.send(Cdb::OrWrite16(transfer(0, 16)), &ones));
        assert!(stuck(over.as_mut()).await);
        world.device.writes.open();
        let mut all = pin!(async {
            let (held, (copying, over)) = zip(held, zip(copying, over)).await;
            [held.status, copying.status, over.status]
        });
        let mut ended = None;
        for _ in 0..1000 {
            ended = poll_once(all.as_mut()).await;
            if ended.is_some() {
                break;
            }
            yield_now().await;
        }
        assert_eq!(ended, Some([Status::Good; 3]), "they wait for each other");
    });
}

/// The page cache copies a write while a read of the same block runs, and the test device has one.
#[test]
fn a_read_waits_for_an_overlapping_write_only_while_the_volume_has_a_registration() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let read_waits = async |lba| {
            world.device.writes.close();
            let mut writing = pin!(a.good(write(0, 2), &[0xaa; 1024]));
            assert!(stuck(writing.as_mut()).await);
            let mut reading = pin!(b.good(read(lba, 1), &[]));
            let waits = stuck(reading.as_mut()).await;
            world.device.writes.open();
            writing.await;
            if waits {
                assert_eq!(reading.await, [0xaa; 512]);
            }
            waits
        };
        assert!(!read_waits(1).await);
        register(&a, KEY_A).await;
        assert!(read_waits(1).await && !read_waits(2).await);
        pr(&a, Action::Register, NO_TYPE, KEY_A, NO_KEY).await;
        assert!(!read_waits(1).await);
    });
}

#[test]
fn a_batch_leaves_out_its_writes_while_the_volume_has_a_registration() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let is_batched = |cdb: Cdb, data: &[u8]| {
            let task = a.submit(0, &cdb.encode(), data.len() as u64, TaskAttribute::Simple);
            let tried = batch([(task.unwrap(), BytesMut::from(data))]);
            matches!(tried[..], [Tried::Ended(..)])
        };
        let at_once = &world.device.at_once;
        at_once.store(true, std::sync::atomic::Ordering::SeqCst);
        assert!(is_batched(write(0, 1), &[1; 512]));
        register(&a, KEY_A).await;
        assert!(is_batched(read(0, 1), &[]) && !is_batched(write(0, 1), &[1; 512]));
    });
}
