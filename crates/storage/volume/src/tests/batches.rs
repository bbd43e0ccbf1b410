//! Reads and writes that are given to a volume together, against a plain array of bytes.

use random::Random;

use super::lab::{Lab, read};
use super::*;

const BYTES: usize = 2 << 20;
/// A batch has one read or write in each part of this length; some cross from one device to the next.
const PART: usize = BYTES / 8;

/// Submits some batches, and returns how many reads and how many writes were done.
fn batches(volume: &Volume<SimDevice>, random: &mut Random, copy: &mut [u8]) -> [usize; 2] {
    let mut done = [0, 0];
    for _ in 0..16 {
        // The last is beyond the end.
        let mut asked: Vec<_> = (0..=BYTES / PART)
            .map(|part| {
                let offset = part * PART + random.below(256) as usize * SECTOR;
                let length = (1 + random.below(16) as usize) * SECTOR;
                (offset, random.below(2) == 0, random.bytes(length), false)
            })
            .collect();
        let mut batch = super::batch_of(&mut asked);
        volume.batch_now(&mut batch);
        for (offset, writes, data, _) in asked.into_iter().filter(|one| one.3) {
            let place = &mut copy[offset..][..data.len()];
            match writes {
                true => place.copy_from_slice(&data),
                false => assert!(data == place, "wrong data at {offset}"),
            }
            done[usize::from(writes)] += 1;
        }
    }
    done
}

#[test]
fn each_goes_to_its_place_and_only_a_single_plex_takes_writes() {
    let layouts: [&[&[usize]]; 3] = [&[&[0]], &[&[0, 1]], &[&[0], &[1]]];
    for plexes in layouts {
        let lab = Lab::new(1, &[1, 1], plexes, BYTES as u64);
        lab.world.run(async {
            let (_devices, volume) = lab.volume(true).await;
            let mut random = Random::new(2);
            let mut copy = random.bytes(BYTES);
            volume.write(0, copy.clone().into()).await.unwrap();
            let [reads, writes] = batches(&volume, &mut random, &mut copy);
            assert!(reads > 0 && (writes > 0) == (plexes.len() == 1));
            volume.make_durable(true);
            let [reads, writes] = batches(&volume, &mut random, &mut copy);
            assert!(reads > 0 && writes == 0);
            assert!(read(&volume, 0, BYTES).await == copy);
            assert!((0..plexes.len()).all(|plex| lab.content(plex) == copy));
        });
    }
}

#[test]
fn a_device_that_was_failed_gets_nothing() {
    let lab = Lab::new(1, &[1], &[&[0]], BYTES as u64);
    lab.world.run(async {
        let (devices, volume) = lab.volume(true).await;
        devices.values().for_each(|device| {
            device.fail("on purpose");
        });
        let done = batches(&volume, &mut Random::new(2), &mut vec![0; BYTES]);
        assert_eq!(done, [0, 0]);
        assert!(block::is_zero(&lab.content(0)));
    });
}
