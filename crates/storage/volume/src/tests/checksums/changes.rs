//! Turning checksums on and off, and growing, while guests write.

use std::time::Duration;

use super::*;

async fn publish(lab: &Lab, volume: &Sim, devices: &Devices, next: VolumeRecord) {
    let layout = volume.mirror().prepare_layout(&next, devices).unwrap();
    lab.commit(&next).await;
    volume.publish(next, layout);
}

#[test]
fn checksums_go_on_and_off_under_load_without_a_finding() {
    for seed in 0..12 {
        let copies = 1 + seed as usize % 2;
        let lab = Lab::new(seed, &[512, 512], &[&[0][..], &[1]][..copies], 2 * MIB);
        lab.world.run(async {
            let (devices, volume) = lab.volume(true).await;
            let clients = [0, 1, 2].map(|_| {
                let (volume, world) = (volume.clone(), lab.world.clone());
                simulation::spawn(async move {
                    loop {
                        let (at, length) = (
                            world.chance(0..24) * 512,
                            world.chance(1..17) as usize * SECTOR,
                        );
                        fill(&volume, at, length, world.chance(0..256) as u8).await;
                        read(&volume, at, length).await;
                    }
                })
            });
            for _ in 0..2 {
                let mut next = VolumeRecord::clone(&volume.record());
                let plain = next.clone();
                add_checksums(&mut next);
                next.checksums.get_or_insert_default().computing = true;
                volume
                    .mirror()
                    .prepare_attach(&next, &devices, &[])
                    .await
                    .unwrap();
                publish(&lab, &volume, &devices, next).await;
                assert_eq!(verify(&volume, Repair::No).await, Compared::default());
                assert_eq!(
                    volume.mirror().checksum_status().unwrap().missing_bytes,
                    Some(0)
                );
                lab.world.clock().sleep(Duration::from_millis(3)).await;
                publish(&lab, &volume, &devices, plain).await;
                assert_eq!(volume.mirror().checksum_status(), None);
                volume.drained().await;
            }
            clients.into_iter().for_each(|client| client.cancel());
            assert_eq!(findings(&lab), []);
        });
    }
}

#[test]
fn copies_that_differ_get_no_checksum_until_one_is_believed() {
    let lab = written(2);
    rot(&lab, 0, AT);
    rot(&lab, 0, 0);
    for plex in &mut lab.record.lock().plexes {
        plex.checksums.as_mut().unwrap().attachment += 1;
    }
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        volume.mirror().mark_unused(0..4096).await.unwrap();
        // Neither copy gets the rest of this block from the other.
        fill(&volume, AT + 512, 2 * BLOCK, 1).await;
        let compared = verify(&volume, Repair::ByMajority).await;
        if !::damage::is_rot() {
            // Only one version can be read, so nobody has to choose.
            assert_eq!(compared.mismatches, []);
            assert_eq!(volume.mirror().checksum_status().unwrap().missing_bytes, Some(0));
            assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
            return;
        }
        assert!(matches!(&compared.mismatches[..], [one] if one.range == block_at(AT) && !one.is_decided));
        assert_eq!(volume.mirror().next_without_checksums(0).await.unwrap(), Some(4_096_000..8_192_000));
        verify(&volume, Repair::Believing(plex_uuid(1))).await;
        assert_eq!(volume.mirror().checksum_status().unwrap().missing_bytes, Some(0));
        assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
    });
}

#[test]
fn new_space_has_checksums_even_where_the_volume_had_other_data_before_it_shrank() {
    let lab = written(2);
    let large = lab.record.lock().clone();
    lab.record.lock().size_bytes = AT + 4096;
    for plex in 0..2 {
        let (disk, at) = place(&lab, plex, AT);
        lab.world.overwrite(disk, at + 4096, &[0; 2 * BLOCK]);
    }
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let map = Map::new(&large).unwrap();
        volume
            .mirror()
            .grow_checksums(&large, &map, &devices, Content::Zeroes)
            .await
            .unwrap();
        let growing = volume.mirror().begin_grow(&large).await.unwrap();
        publish(&lab, &volume, &devices, large).await;
        drop(growing);
    });
    let lab = lab.after(Stop::PowerCut, 1);
    (0..2).for_each(|plex| rot(&lab, plex, BYTES - 1));
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        assert!(read(&volume, AT, 2 * BLOCK).await == [[1; BLOCK], [0; BLOCK]].concat());
        assert!(is_refused(&volume, BYTES - 512).await);
    });
}

#[test]
fn a_shrink_that_is_not_committed_leaves_the_end_in_doubt() {
    let lab = written(1);
    let mut small = lab.record.lock().clone();
    small.size_bytes = MIB;
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        fill(&volume, AT, BLOCK, 2).await;
        volume.flush().await.unwrap();
        drop(volume.mirror().begin_grow(&small).await.unwrap());
    });
    let lab = lab.after(Stop::PowerCut, 1);
    lab.world.run(async {
        let (_devices, volume) = lab.volume(false).await;
        assert!(read(&volume, AT, BLOCK).await == [2; BLOCK]);
    });
    assert_eq!(findings(&lab), []);
}

::damage::also_unreadable! {
    copies_that_differ_get_no_checksum_until_one_is_believed,
    new_space_has_checksums_even_where_the_volume_had_other_data_before_it_shrank,
}
