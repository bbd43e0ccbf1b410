//! A power cut of both copies, after which one disk lacks writes that it had acknowledged.

use super::*;

/// The writes lie in all regions, so settling meets only a few at a time.
fn offsets(count: u64) -> Vec<u64> {
    Vec::from_iter((0..count).map(|number| number % 9 * MIB + number / 9 * 2 * BLOCK as u64))
}

/// A volume with ones in the blocks at `offsets`, and with their checksums stored.
fn with_ones(offsets: &[u64]) -> Lab {
    let lab = lab_of(2);
    lab.record.lock().writes = pool_config::Writes::Durable;
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        for at in offsets {
            fill(&volume, *at, BLOCK, 1).await;
        }
        volume.mirror().close_clean().await.unwrap();
    });
    lab.after(Stop::PowerCut, 1)
}

/// Overwrites those blocks with twos, and cuts the power.
fn with_twos(offsets: &[u64]) -> Lab {
    let lab = with_ones(offsets);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        for at in offsets {
            fill(&volume, *at, BLOCK, 2).await;
        }
    });
    lab.after(Stop::PowerCut, 2)
}

fn put(lab: &Lab, plex: usize, at: u64, byte: u8) {
    let (disk, at) = place(lab, plex, at);
    lab.world.overwrite(disk, at, &[byte; BLOCK]);
}

/// Settles the volume. Returns the first byte of each block at `offsets`, and the offset and the first byte of each saved block.
fn settled(lab: &Lab, offsets: &[u64]) -> (Vec<u8>, Vec<(u64, u8)>) {
    let saved = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let noted = saved.clone();
    let save: crate::reports::SaveBlock = Box::new(move |_, at, data| {
        noted.lock().push((at, data[0]));
        Box::pin(async move { Ok(Some(format!("at {at}"))) })
    });
    lab.reports.save_block.get_or_init(|| save);
    let found = lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        super::settling::settle_all(&volume).await;
        assert!(lab.content(0) == lab.content(1));
        let reported = lab.reports.take_unverified(volume.uuid()).unwrap();
        assert_eq!(reported.saved.len(), saved.lock().len());
        let mut found = Vec::new();
        for at in offsets {
            found.push(read(&volume, *at, BLOCK).await[0]);
        }
        found
    });
    let mut saved = saved.lock().clone();
    saved.sort_unstable();
    (found, saved)
}

#[test]
fn a_disk_that_has_lost_many_writes_overwrites_none_of_them() {
    for (bad, count) in [(0, 200), (1, 200), (0, 17)] {
        let offsets = offsets(count);
        let lab = with_twos(&offsets);
        offsets.iter().for_each(|at| put(&lab, bad, *at, 1));
        // This block was written twice, so neither version passes the old checksum.
        let twice = MIB - BLOCK as u64;
        put(&lab, bad, twice, 3);
        put(&lab, 1 - bad, twice, 2);
        let (found, saved) = settled(&lab, &[&offsets[..], &[twice]].concat());
        assert!(found.iter().all(|it| *it == 2), "{bad}: {found:?}");
        let mut overruled = Vec::from_iter(offsets.iter().map(|at| (*at, 1)));
        overruled.sort_unstable();
        assert_eq!(saved, overruled);
    }
}

#[test]
fn the_old_checksum_decides_a_few_blocks_and_their_other_versions_are_saved() {
    for behind in 0..2 {
        let mut offsets = offsets(16);
        offsets.sort_unstable();
        let lab = with_twos(&offsets);
        offsets.iter().for_each(|at| put(&lab, behind, *at, 1));
        let saved = Vec::from_iter(offsets.iter().map(|at| (*at, 2)));
        assert_eq!(settled(&lab, &offsets), (vec![1; 16], saved));
    }
}

/// An ordinary crash under load leaves each disk without some writes that were in flight.
#[test]
fn the_old_checksum_decides_if_both_disks_lack_many_writes() {
    let offsets = offsets(100);
    let lab = with_twos(&offsets);
    for (number, at) in offsets.iter().enumerate() {
        put(&lab, number % 2, *at, 1);
    }
    assert_eq!(settled(&lab, &offsets), (vec![1; 100], Vec::new()));
}

/// The good copy then passes the stored checksums, which must not count against it.
#[test]
fn a_disk_that_has_also_lost_the_new_checksums_overwrites_nothing() {
    for (bad, restarts) in [(0, 0), (1, 0), (0, 1), (1, 2)] {
        let offsets = offsets(200);
        let lab = with_ones(&offsets);
        let before = lab.world.run(async {
            let (_devices, volume) = lab.volume(false).await;
            for at in &offsets {
                fill(&volume, *at, BLOCK, 1).await;
            }
            let before = lab.world.image(bad);
            for at in &offsets {
                fill(&volume, *at, BLOCK, 2).await;
            }
            volume.mirror().close_clean().await.unwrap();
            before
        });
        let mut lab = lab.after(Stop::PowerCut, 2);
        lab.world.swap(bad, before);
        // The daemon gives both disks the newest directory, and stops before it has settled anything.
        for _ in 0..restarts {
            lab.world.run(async {
                let (_devices, volume) = lab.volume(false).await;
                volume.mirror().store_checksums().await.unwrap();
                assert!(volume.mirror().is_settling());
            });
            lab = lab.after(Stop::PowerCut, 3);
        }
        assert_eq!(settled(&lab, &offsets), (vec![2; 200], Vec::new()));
    }
}
