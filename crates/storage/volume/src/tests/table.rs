//! How long a write waits for the table of a snapshot store after a failover.

use std::time::Duration;

use block::simulation::{Effect, Fault, Stop, spawn};

use super::lab::{Lab, fill};
use super::layers::{snapshot, store_volume};
use super::*;
use crate::snapshots::store::{Outcome, Store};

/// With chunks of 64 KiB, the table for 100 GiB has this many pieces. This test has as many, with smaller chunks.
const PIECES: usize = 431;
const CHUNK_BYTES: u64 = 4096;
const CHUNKS: u32 = 1024;
/// What a disk of 150 MB/s takes to transfer twice the 27 MiB of that table. The simulated disk takes no time for it.
const TRANSFER: Duration = Duration::from_millis(375);

#[test]
fn the_table_of_100_gib_is_read_within_a_second_at_8_ms_for_each_request() {
    let size_bytes = u64::from(CHUNKS) * CHUNK_BYTES;
    let lab = Lab::new(1, &[1; 3], &[&[0]], size_bytes);
    let pieces = lab.world.run(async {
        let volume = lab.volume(true).await.1;
        // Zeroes take no slot, which keeps the test small. Every piece still has chunks between itself and the next one.
        for chunk in (0..u64::from(CHUNKS)).step_by(50) {
            fill(&volume, chunk * CHUNK_BYTES, SECTOR, 1).await;
        }
        let layer = volume.snapshots();
        let slots = store_volume(&lab, &lab.world, CHUNK_BYTES, true).await;
        let (store, mut open) = (Store::load(layer, slots, &[]).await.unwrap().0, None);
        let begin = || {
            let mut record = lab.record.lock();
            let new = snapshot(record.snapshots.len() as u32 + 1, size_bytes);
            store.begin(layer, (&new).into());
            record.snapshots.push(new);
            volume.adopt(record.clone(), None);
        };
        while store.piece_count() < PIECES {
            begin();
            while layer.look(|state| state.unsaved_chunks()) > 0 {
                let saved = store.save(layer, (0..CHUNKS).collect(), &mut open).await;
                assert!(saved.unwrap() == Outcome::Saved);
            }
        }
        // The chunks of the last batch are checked when the table is read. So that one has data in all of them.
        volume
            .write(0, vec![2; size_bytes as usize].into())
            .await
            .unwrap();
        begin();
        while layer.look(|state| state.unsaved_chunks()) > u64::from(CHUNKS) - 128 {
            store
                .save(layer, (0..128).collect(), &mut open)
                .await
                .unwrap();
        }
        store.piece_count()
    });
    let lab = lab.after(Stop::Kill, 2);
    lab.world.run(async {
        let volume = lab.volume(false).await.1;
        let slots = store_volume(&lab, &lab.world, CHUNK_BYTES, false).await;
        lab.world
            .inject(2, Fault::new(Effect::Hang(Some(Duration::from_millis(8)))));
        // While a task keeps yielding, simulated time jumps to the next timer. This keeps those jumps short.
        let clock = lab.world.clock();
        spawn(async move {
            loop {
                clock.sleep(Duration::from_millis(1)).await;
            }
        });
        let (layer, began) = (volume.snapshots(), lab.world.time());
        let points = layer.look(|state| state.points());
        let (store, damaged) = Store::load(layer, slots, &points).await.unwrap();
        store.follow(layer).await;
        store.save(layer, vec![200], &mut None).await.unwrap();
        fill(&volume, 200 * CHUNK_BYTES, SECTOR, 3).await;
        let took = lab.world.time() - began;
        assert!(
            took + TRANSFER <= Duration::from_secs(1),
            "the first write has waited for {took:?}"
        );
        assert!(damaged.is_empty() && store.piece_count() >= pieces);
    });
}
