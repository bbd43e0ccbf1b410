//! A copy returns while a reader waits for the late error of the only other one. That copy has the block, so it is not damaged.

use std::time::Duration;

use futures_lite::future::zip;

use super::*;

/// Runs `reader` on a mirror whose first copy cannot read the block at [`AT`]. The second copy is attached a second later.
fn while_a_copy_returns(has_checksums: bool, reader: impl AsyncFnOnce(&Sim)) {
    let lab = match has_checksums {
        true => lab_of(2),
        false => Lab::new(1, &[512; 3], &[&[0], &[1]], BYTES),
    };
    lab.world.run(async {
        let (_devices, volume) = lab.volume(true).await;
        fill(&volume, AT, BLOCK, 1).await;
        volume.mirror().close_clean().await.unwrap();
    });
    let lab = lab.after(Stop::PowerCut, 1);
    let (disk, at) = place(&lab, 0, AT);
    lab.world.damage(disk, at, Damage::LATE);
    lab.world.run(async {
        let (devices, volume) = lab.volume(false).await;
        let away = [plex_uuid(1)];
        lab.detach(&volume, &devices, &away).await.unwrap();
        let returning = async {
            lab.world.clock().sleep(Duration::from_secs(1)).await;
            let mut next = VolumeRecord::clone(&volume.record());
            attach_all(&mut next);
            lab.attach(&volume, &devices, next, &[]).await;
        };
        zip(reader(&volume), returning).await;
        let found = findings(&lab);
        assert!(found.iter().all(|(_, it)| *it != FindingKind::Damaged));
        assert_eq!(read(&volume, AT, BLOCK).await, [1; BLOCK]);
    });
}

#[test]
fn a_verification_asks_the_copy_that_has_returned() {
    for has_checksums in [true, false] {
        while_a_copy_returns(has_checksums, async |volume| {
            let region = (AT / MIB) as u32;
            let mirror = volume.mirror();
            let comparing = mirror.compare_region(region, Repair::ByChecksum, &[], &Unpaced);
            let compared = comparing.await.unwrap();
            assert_eq!(compared.corrupt, []);
            assert_eq!(compared.unreadable, [(plex_uuid(0), block_at(AT), true)]);
        });
    }
}

/// A snapshot would give such a block up.
#[test]
fn a_read_does_not_call_the_block_lost() {
    for has_checksums in [true, false] {
        while_a_copy_returns(has_checksums, async |volume| {
            let error = try_read(volume, AT, BLOCK).await.unwrap_err();
            assert!(error.is_outage(), "{error}");
        });
    }
}
