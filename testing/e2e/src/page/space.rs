//! Thin volumes, and the picture of the pool's space.

use anyhow::{Context as _, Result, ensure};
use scsi::Lun;

use super::tour::Tour;
use super::{MAIN, PATIENCE, cli, log_in};
use crate::targets::ringfence::Ringfence;

const WRITTEN_MIB: u64 = 32;

/// Sets the limits, and creates a thin volume and a clone that shares its data. It leaves the pool as it was.
pub(super) fn thin_volumes(daemon: &Ringfence, tour: &Tour) -> Result<()> {
    let browser = tour.browser;
    browser.go("space")?;
    browser.act(
        MAIN,
        "Change the limits",
        &[("overcommit", "4x"), ("warn", "90")],
    )?;
    let space = cli(daemon, "pool space")?;
    ensure!(
        space["overcommit_percent"] == 400 && space["warn_at_percent"] == 90,
        "{space}"
    );

    browser.go("volumes")?;
    let fields = [
        ("name", "base"),
        ("size", "4G"),
        ("space", "=thin"),
        ("mirrors", "=1"),
    ];
    browser.act(MAIN, "Create a volume", &fields)?;
    let base = cli(daemon, "volume show base")?;
    ensure!(base["thin"] == true, "{base}");
    let lun = base["lun"]
        .as_u64()
        .and_then(|lun| Lun::new(lun.try_into().ok()?))
        .context("a LUN")?;
    cli(daemon, "grant base * rw")?;
    let mut writer = log_in(daemon, "iqn.2026-11.com.example:writer")?;
    writer.clear_unit_attentions(lun)?;
    for piece in 0..WRITTEN_MIB * 4 {
        writer.write(lun, piece * 512, vec![7; 256 << 10].into(), 512, false)?;
    }
    writer.logout()?;
    cli(daemon, "snapshot create base@gold")?;
    browser.go("volumes/base/snapshots")?;
    browser.act("//tr[contains(., 'gold')]", "Clone", &[("name", "vm7")])?;
    daemon.becomes(
        "the shared data",
        PATIENCE,
        &["volume", "show", "vm7"],
        |clone| clone["shared_bytes"] == WRITTEN_MIB << 20,
    )?;
    browser.go("space")?;
    browser.shows("Shared by thin volumes")?;
    browser.shows("Promised beyond it")?;
    tour.views("thin", &["space", "volumes/vm7/settings", ""])?;
    tour.dialogs(&["volumes/vm7/copies"])?;

    browser.go("space")?;
    for command in [
        "volume delete vm7",
        "snapshot delete base@gold",
        "volume delete base --force",
    ] {
        cli(daemon, command)?;
    }
    daemon.becomes("the slabs to go", PATIENCE, &["pool", "space"], |space| {
        space["thin_bytes"] == 0 && space["free_in_slabs_bytes"] == 0
    })?;
    Ok(())
}
