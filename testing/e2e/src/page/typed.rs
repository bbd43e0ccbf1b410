//! What people type and paste into the web UI's fields, and the names that it shows for initiators.

use anyhow::{Context as _, Result, ensure};
use scsi::Lun;
use serde_json::json;

use super::browser::Browser;
use super::{MAIN, cli, log_in};
use crate::targets::ringfence::Ringfence;

const DEBIAN: &str = "iqn.1993-08.org.debian:01:8f3a2b1c9d4e";

pub(super) fn fields_take_what_the_command_line_takes(
    daemon: &Ringfence,
    browser: &Browser,
) -> Result<()> {
    cli(daemon, "volume create typed --size 4M")?;
    browser.go("volumes/typed/settings")?;
    browser.act(MAIN, "Grow", &[("size", "+4M")])?;
    browser.go("volumes/typed")?;
    // A text field replaces the line ends of a pasted file with spaces.
    let file = format!(
        "## DO NOT EDIT OR REMOVE THIS FILE! ## The InitiatorName must be unique. InitiatorName={DEBIAN}"
    );
    browser.act(MAIN, "Grant access", &[("initiator", &file)])?;
    ensure!(cli(daemon, "grants typed")?["grants"][1]["initiator"] == DEBIAN);
    let mut guest = log_in(daemon, DEBIAN)?;
    browser.go("volumes/typed/settings")?;
    browser.act(MAIN, "Change", &[("iops", "20k"), ("rate", "200 MB/s")])?;
    let volume = cli(daemon, "volume show typed")?;
    let values = ["size_bytes", "iops", "rate_bytes_per_second"].map(|field| &volume[field]);
    ensure!(
        json!(values) == json!([8 << 20, 20_000, 200_000_000]),
        "{volume}"
    );

    // A guest is listed after its first command. Its name says nothing, so its address is shown.
    let number = u16::try_from(volume["lun"].as_u64().context("a number")?)?;
    guest.clear_unit_attentions(Lun::new(number).context("a LUN")?)?;
    browser.go("volumes/typed")?;
    browser.find("//ul[@class='parties']//*[text()='127.0.0.1']")?;
    guest.logout()?;

    browser.go("volumes/typed/snapshots")?;
    browser.act(
        MAIN,
        "Add a schedule",
        &[
            ("every", "Daily"),
            ("at", "2:00"),
            ("zone", "Europe/Berlin"),
        ],
    )?;
    let schedules = cli(daemon, "snapshot schedule")?;
    let calendar = json!({ "months": null, "at": "02:00", "time_zone": "Europe/Berlin" });
    let mut all = schedules.as_array().into_iter().flatten();
    ensure!(all.any(|it| it["calendar"] == calendar), "{schedules}");
    cli(daemon, "snapshot unschedule typed-1d")?;

    browser.go("snapshots")?;
    browser.act(MAIN, "Schedule all volumes", &[("prefix", "typed*")])?;
    browser.shows("all volumes whose names begin with typed (1 now)")?;
    cli(daemon, "snapshot unschedule all")?;
    a_client_is_set_up(daemon, browser)
}

fn a_client_is_set_up(daemon: &Ringfence, browser: &Browser) -> Result<()> {
    browser.go("access")?;
    browser.act(MAIN, "Turn HTTPS on", &[("networks", "127.0.86.1")])?;
    browser.act(MAIN, "Set up a client", &[("name", "san")])?;
    browser.shows("pvesm add ringfence san --server 127.0.86.1 --password ringfence_")?;
    browser.run("document.querySelector('dialog').close()")?;
    browser.act(MAIN, "Turn off", &[])?;
    ensure!(cli(daemon, "pool https show")?["on"] == false);
    cli(daemon, "token remove san").map(drop)
}
