//! New and grown volumes on a slow disk that is full of old data.

use anyhow::{Result, ensure};

use super::guest::{Guest, MIB, has_old_data};
use super::scene::Scene;

/// The command itself zeroes up to 64 MiB.
pub const NEW_MIB: u64 = 96;
const GROWN_MIB: u64 = 2 * NEW_MIB;

/// Both are usable before they are zeroed, keep what is written meanwhile, and end without old data.
pub fn new_and_grown(scene: &mut Scene) -> Result<()> {
    scene.add_disks(&["d1"], GROWN_MIB)?;
    scene.crawl();
    let mut guest = scene.create("v", NEW_MIB, &[])?;
    use_before_zeroing(scene, &mut guest, 2)?;
    scene.crawl();
    scene
        .lab
        .cli(&["volume", "grow", "v", &format!("{GROWN_MIB}M")])?;
    guest.grow_to(GROWN_MIB * MIB);
    use_before_zeroing(scene, &mut guest, 4)
}

fn use_before_zeroing(scene: &mut Scene, guest: &mut Guest, byte: u8) -> Result<()> {
    scene.pause("v", "zero")?;
    guest.scatter(byte)?;
    guest.check()?;
    scene.kill_and_start()?;
    guest.check()?;
    scene.paused_job("v", "zero")?;
    ensure!(
        has_old_data(&scene.on_disk("v", "d1")?),
        "the disk was zeroed although the job is paused"
    );
    // The second kill meets a job that runs.
    scene.control("rate", "v", "zero", &["256K"])?;
    scene.lab.cli(&["job", "resume", "v"])?;
    guest.scatter(byte + 1)?;
    scene.job("v", "zero")?;
    scene.kill_and_start()?;
    guest.check()?;
    scene.control("rate", "v", "zero", &["auto"])?;
    scene.finish("v", "zero")?;
    guest.check_on_disk(&scene.on_disk("v", "d1")?)
}
