//! The cases in which the disk keeps its content.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use initiator::Error;
use tools::process::wait_for;

use super::backend::{Backend, DISK_MIB, Setting};
use super::guest::MIB;
use super::lab::{Lab, PATIENCE, SUBJECT, Volume};
use crate::targets::Target;

/// Longer than an iSCSI session waits before it logs in again, and than the time limit in the tests' `ceph.conf`.
const PAUSE: Duration = Duration::from_secs(6);

/// A flush and FUA each make data durable: it survives when the daemon and the storage lose their power.
pub fn flush_and_fua<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    lab.start_pool(&[])?;
    // Each has its own power loss, or the one would cover for the other.
    let mut guest = lab.guest(Volume::Single)?;
    guest.write(0..MIB, "flushed", false)?;
    guest.flush()?;
    lab.lose_all_power()?;
    lab.guest(Volume::Single)?.expect(0..MIB, "flushed")?;
    fua_survives(lab, "fua")
}

/// A write with FUA survives when the daemon and the storage lose their power right after it.
fn fua_survives<B: Backend>(lab: &mut Lab<'_, B>, label: &str) -> Result<()> {
    lab.guest(Volume::Single)?.write(0..MIB, label, true)?;
    lab.lose_all_power()?;
    lab.guest(Volume::Single)?.expect(0..MIB, label)
}

/// What a guest unmaps reads as zeroes, its neighbours stay, and the storage gets the space back. On a disk that cannot
/// deallocate, nothing changes.
pub fn discard<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    lab.backend.promise_zeroes()?;
    lab.start_pool(&[])?;
    let mut guest = lab.guest(Volume::Single)?;
    guest.write(0..5 * MIB, "kept", false)?;
    guest.flush()?;
    let before = lab.backend.allocated_bytes()?;
    // Neither end is aligned to more than a sector.
    let unmapped = 3..5 * MIB - 5;
    guest.unmap(unmapped.clone())?;
    guest.flush()?;
    if !lab.backend.deallocates() {
        return guest.expect(0..5 * MIB, "kept");
    }
    let found = guest.read(unmapped.clone())?;
    ensure!(
        found == vec![0; found.len()],
        "unmapped sectors are not zeroes"
    );
    guest.expect(0..unmapped.start, "kept")?;
    guest.expect(unmapped.end..5 * MIB, "kept")?;
    wait_for("the storage to get 2 MiB back", PATIENCE, || {
        let now = lab.backend.allocated_bytes().ok()?;
        (now + (2 << 20) <= before).then_some(())
    })
}

/// A thin volume and its clone keep their data through a power loss. What they unmap reads as zeroes on every disk. The storage
/// gets the space back if it can deallocate.
pub fn thin<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    lab.backend.promise_zeroes()?;
    lab.start_pool(&[])?;
    let cli =
        |lab: &Lab<'_, B>, line: &str| lab.daemon.cli_ok(&line.split(' ').collect::<Vec<_>>());
    // The disk is too small for these and a slab.
    cli(lab, "volume delete single")?;
    cli(lab, "volume delete mirror")?;
    cli(
        lab,
        &format!(
            "volume create base --thin --lun 2 --size 8M --copies 1 --on {SUBJECT} --writes cached"
        ),
    )?;
    cli(lab, "grant base * rw")?;
    lab.guest_at(2)?.write(0..4 * MIB, "base", false)?;
    cli(lab, "snapshot create base@gold")?;
    cli(lab, "volume create clone --lun 3 --from base@gold")?;
    cli(lab, "grant clone * rw")?;
    // Neither end is aligned to more than a sector.
    let changed = 3..MIB - 5;
    let mut clone = lab.guest_at(3)?;
    clone.write(changed.clone(), "clone", false)?;
    clone.flush()?;
    lab.lose_all_power()?;
    lab.guest_at(2)?.expect(0..4 * MIB, "base")?;
    cli(lab, "snapshot delete base@gold")?;
    cli(lab, "volume delete base --force")?;
    let mut clone = lab.guest_at(3)?;
    clone.expect(0..changed.start, "base")?;
    clone.expect(changed.clone(), "clone")?;
    clone.expect(changed.end..4 * MIB, "base")?;

    let before = lab.backend.allocated_bytes()?;
    clone.unmap(changed.start..8 * MIB)?;
    clone.flush()?;
    let found = clone.read(changed.start..8 * MIB)?;
    ensure!(
        found == vec![0; found.len()],
        "unmapped sectors are not zeroes"
    );
    clone.expect(0..changed.start, "base")?;
    wait_for(
        "the pool and the storage to get the space back",
        PATIENCE,
        || {
            let space = lab.daemon.cli_json(&["pool", "space"]).ok()?;
            let has_shrunk = !lab.backend.deallocates()
                || lab.backend.allocated_bytes().ok()? + (2 << 20) <= before;
            (space["thin_bytes"] == 64 << 10 && has_shrunk).then_some(())
        },
    )
}

/// The daemon notices that the disk has grown, and the new space holds data.
pub fn growth<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    lab.start_pool(&[])?;
    let mut old = lab.guest(Volume::Single)?;
    old.write(0..MIB, "before", true)?;
    let size_bytes = lab.subject()?["size_bytes"].as_u64().context("a size")?;
    lab.backend.grow(2 * DISK_MIB)?;
    lab.wait_until("the new size", |device| {
        device["size_bytes"].as_u64() > Some(size_bytes)
    })?;
    // As large as the whole disk was.
    lab.create_volume("new", 2, &format!("{DISK_MIB}M"), &[SUBJECT])?;
    let end = (DISK_MIB - 1) * MIB..DISK_MIB * MIB;
    let mut new = lab.guest_at(2)?;
    new.write(end.clone(), "new space", true)?;
    new.expect(end, "new space")?;
    old.expect(0..MIB, "before")
}

/// While the storage hangs, a write is neither acknowledged nor failed, and the device is `hung`. Then both continue.
pub fn pause<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    lab.start_pool(&[])?;
    let (mut guest, mut mirror) = (lab.guest(Volume::Single)?, lab.guest(Volume::Mirror)?);
    lab.backend.pause(true)?;
    let writer = std::thread::spawn(move || guest.write(0..8, "paused", true).map(|()| guest));
    // A mirror does not need the disk.
    let mirrored = mirror.write(0..8, "paused", true);
    std::thread::sleep(PAUSE);
    let hung = lab.wait_for_state("hung");
    let was_answered = writer.is_finished();
    lab.backend.pause(false)?;
    let written = writer.join().map_err(|_| anyhow!("the guest panicked"))?;
    let mut guest = written.context("the pause became an error")?;
    ensure!(
        !was_answered,
        "a write with FUA was acknowledged while the storage was paused"
    );
    mirrored.context("the mirror")?;
    hung?;
    // Nothing of the first write may land after this one.
    guest.expect(0..8, "paused")?;
    guest.write(0..8, "later", true)?;
    lab.wait_for_state("online")?;
    guest.expect(0..8, "later")?;
    mirror.expect(0..8, "paused")
}

/// The storage loses its power and starts again while the daemon runs.
///
/// A kind that reconnects hides that from guests. Any other kind must refuse writes meanwhile, and `device online` brings it
/// back.
pub fn restart<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    lab.start_pool(&[])?;
    let mut guest = lab.guest(Volume::Single)?;
    guest.write(0..MIB, "flushed", false)?;
    guest.flush()?;
    guest.write(MIB..2 * MIB, "not flushed", false)?;
    lab.backend.power_off()?;
    let write = move || (guest.write(2 * MIB..2 * MIB + 8, "meanwhile", true), guest);
    if !lab.backend.reconnects() {
        let (written, _) = { write }();
        lab.backend.power_on()?;
        expect_error(written, "a write with FUA to storage without power")?;
        if lab.subject()?["state"] == "failed" {
            lab.daemon.cli_ok(&["device", "online", SUBJECT])?;
        }
        lab.wait_for_state("online")?;
        let mut guest = lab.guest(Volume::Single)?;
        guest.expect(0..MIB, "flushed")?;
        guest.write(0..8, "again", true)?;
        return guest.expect(0..8, "again");
    }
    let writer = std::thread::spawn(write);
    lab.backend.power_on()?;
    let (written, mut guest) = writer.join().map_err(|_| anyhow!("the guest panicked"))?;
    written.context("the restart became an error")?;
    guest.expect(0..MIB, "flushed")?;
    // The guest saw no error, so it must not have lost anything.
    guest.expect(MIB..2 * MIB, "not flushed")?;
    guest.expect(2 * MIB..2 * MIB + 8, "meanwhile")?;
    lab.wait_for_state("online").map(drop)
}

/// A setting of the disk changes while the daemon runs. No write is acknowledged that is not durable, then or after a restart.
pub fn other_settings<B: Backend>(lab: &mut Lab<'_, B>) -> Result<()> {
    lab.backend.change_setting(false)?;
    lab.start_pool(&[])?;
    let mut guest = lab.guest(Volume::Single)?;
    guest.write(0..MIB, "before", true)?;
    lab.backend.change_setting(true)?;
    match lab.backend.setting() {
        Setting::WriteCache => {
            fua_survives(lab, "after the change")?;
            fua_survives(lab, "after a restart")
        }
        Setting::WriteProtection => {
            expect_error(
                guest.write(MIB..2 * MIB, "refused", true),
                "a write to a read-only disk",
            )?;
            let mut mirror = lab.guest(Volume::Mirror)?;
            mirror.write(0..MIB, "other copy", true)?;
            mirror.expect(0..MIB, "other copy")?;
            lab.daemon.kill()?;
            lab.backend.change_setting(false)?;
            lab.daemon.start()?;
            if lab.subject()?["state"] == "failed" {
                lab.daemon.cli_ok(&["device", "online", SUBJECT])?;
            }
            lab.guest(Volume::Single)?.expect(0..MIB, "before")?;
            lab.guest(Volume::Mirror)?.expect(0..MIB, "other copy")
        }
    }
}

/// The guest was told that this command failed.
pub fn expect_error(done: Result<(), Error>, what: &str) -> Result<()> {
    ensure!(
        matches!(done, Err(Error::Command(_))),
        "{what} should fail, and gave {done:?}"
    );
    Ok(())
}
