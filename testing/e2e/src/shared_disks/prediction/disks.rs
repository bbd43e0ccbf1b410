//! Cases about sick disks and a wrong clock, with a guest as the judge.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use failing_files::{FailingFiles, Fault, HARD_DISK_RATE};
use initiator::{Config, Session};
use scsi::Lun;
use serde_json::Value;
use tools::daemon::Daemon;
use tools::process::{command, run, wait_for};

use super::super::guest::{BLOCK, TARGET};
use super::super::lab::{A, B, Lab};
use super::super::network::POOL_ADDRESS;
use super::super::{PATIENCE, pool_portal};
use super::paths::{guest_at, on_computers, on_servers};
use super::until_health;
use crate::context::Context;
use crate::wait::{QUICKLY, poll};

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// They must be mounted before a daemon starts, or it does not see them.
fn failing_files(context: &Context, name: &str) -> Result<FailingFiles> {
    FailingFiles::mount(&context.folder(&format!("{name}-disks"))?)
}

fn create_mirror(server: &Daemon, name: &str, size: &str) -> Result<()> {
    let layout = ["--mirrors", "2", "--on", "d1,d2"];
    server.cli_ok(&[&["volume", "create", name, "--size", size], &layout[..]].concat())?;
    server.cli_ok(&["grant", name, "*", "rw"]).map(drop)
}

/// Runs a case on one computer with the devices d1 and d2, which can fail, and a third for the majority.
fn on_sick_computer(
    context: &Context,
    name: &str,
    case: impl FnOnce(&Lab, &FailingFiles) -> Result<()>,
) -> Result<()> {
    let files = failing_files(context, name)?;
    let lab = Lab::without_pool(context.ringfence()?, &context.folder(name)?, name)?;
    lab.servers[A].add_device("d0", "64M")?;
    for device in ["d1", "d2"] {
        let path = files.create(device, 128)?;
        lab.servers[A].cli_ok(&["device", "add", device, text(&path)?])?;
    }
    case(&lab, &files).map_err(|error| anyhow::anyhow!("{error:#}\n{}", lab.logs()))
}

/// The standby's disk is far slower than the other one, and every write of the guest waits for it.
pub fn slow_disk(context: &Context, name: &str) -> Result<()> {
    let files = failing_files(context, name)?;
    on_servers(context, name, |lab| {
        let server = &lab.computers[A];
        server.add_device("d1", "128M")?;
        lab.join(A, B, &[])?;
        lab.join(A, lab.witness, &["--witness"])?;
        let path = files.create_hard_disk("d2", 128, HARD_DISK_RATE)?;
        server.cli_ok(&["device", "add", "d2", text(&path)?, "--head", "b"])?;
        server.cli_ok(&[
            "pool",
            "address",
            "add",
            &POOL_ADDRESS.to_string(),
            "--force",
        ])?;
        create_mirror(server, "v", "4M")?;
        lab.wait_until_well()?;
        let mut guest = guest_at(&lab.network, pool_portal())?;
        files.set("d2", Fault::Slow(Duration::from_millis(600)));
        let said = until_health(server, "device-slow:d2", true)?;
        ensure!(
            said.contains("ringfence device fail d2") && !said.contains("slow:d1"),
            "{said}"
        );

        // After the advice, the guest does not depend on that disk at all.
        server.fail_device("d2")?;
        let (before, on_disk) = (guest.written(), files.written_bytes("d2"));
        guest.hurry(200);
        // The limit is for a guest that hangs, so each write has its own.
        for written in before..=before + 200 {
            wait_for("the guest's next write", PATIENCE, || {
                (guest.written() > written).then_some(())
            })?;
        }
        let meanwhile = files.written_bytes("d2") - on_disk;
        ensure!(
            meanwhile < 100 * 4096,
            "{meanwhile} bytes went to the failed disk"
        );
        files.set("d2", Fault::None);
        server.cli_ok(&["device", "online", "d2"])?;
        lab.wait_until_well()?;
        guest.check()?;
        guest.end().map(drop)
    })
}

/// The only complete copy dies while the other one is resynchronized.
pub fn last_copy_dies(context: &Context, name: &str) -> Result<()> {
    const MIB: u64 = 32;
    const BLOCKS_IN_MIB: u32 = (1 << 20) / BLOCK;
    on_sick_computer(context, name, |lab, files| {
        let (server, lun) = (&lab.servers[A], Lun::default());
        create_mirror(server, "v", &format!("{MIB}M"))?;
        let target = iscsi::initiator::Session::Normal {
            target_name: TARGET.to_owned(),
        };
        let config = Config::new(
            "iqn.2026-11.com.example:guest",
            [0x80, 0, 0, 0, 0, 1],
            target,
        );
        let portal = lab.network.server_portal(A);
        let mut guest = lab
            .network
            .as_guest(|| Ok(Session::connect(portal, config)?))?;
        guest.clear_unit_attentions(lun)?;
        server.fail_device("d2")?;
        let data = Bytes::from(vec![7; 1 << 20]);
        let last = (MIB - 1) * u64::from(BLOCKS_IN_MIB);
        for lba in (0..=last).step_by(BLOCKS_IN_MIB as usize) {
            guest.write(lun, lba, data.clone(), BLOCK, true)?;
        }
        files.set_bulk_rate("d2", 1_000_000);
        server.cli_ok(&["device", "online", "d2"])?;
        // At this rate the resync outlasts all waits below.
        poll("a resync to slow down", PATIENCE, QUICKLY, || {
            server.cli_ok(&["job", "rate", "v", "64K", "--job", "resync"])
        })?;
        files.set_rate("d2", HARD_DISK_RATE);
        // The configuration and the keys on d2 are repaired in the background. Until then, d1 is needed for their majority.
        server.becomes(
            "the configuration on d2",
            PATIENCE,
            &["device", "show", "d2"],
            |it| it["state"] == "online",
        )?;
        server.becomes("the keys on d2", PATIENCE, &["volume", "show", "v"], |it| {
            it["health"] == "resync"
        })?;
        files.set("d1", Fault::Gone);

        let mut answer = String::new();
        let refused = wait_for("NOT READY", PATIENCE, || {
            answer = format!("{:?}", guest.read(lun, last, 1, BLOCK).map(|it| it[0]));
            answer.contains("NotReady").then_some(())
        });
        refused.with_context(|| format!("the read is answered with {answer}"))?;
        until_health(server, "volume-failed:v", true)?;
        ensure!(server.health()?["level"] == "critical");

        files.set("d1", Fault::None);
        server.cli_ok(&["device", "online", "d1"])?;
        until_health(server, "volume-failed:v", false)?;
        let read = wait_for("the data", PATIENCE, || {
            guest.read(lun, last, 1, BLOCK).ok()
        })?;
        ensure!(read[..] == data[..BLOCK as usize], "the data is lost");
        Ok(())
    })
}

/// One disk with copies of several volumes fails. The guest continues, and health reports one incident.
pub fn one_incident(context: &Context, name: &str) -> Result<()> {
    const VOLUMES: [&str; 4] = ["v1", "v2", "v3", "v4"];
    on_sick_computer(context, name, |lab, files| {
        let server = &lab.servers[A];
        VOLUMES
            .iter()
            .try_for_each(|volume| create_mirror(server, volume, "4M"))?;
        let mut guest = guest_at(&lab.network, lab.network.server_portal(A))?;
        files.set("d1", Fault::Gone);
        for volume in VOLUMES {
            until_health(server, &format!("volume-degraded:{volume}"), true)?;
        }
        until_health(server, ":d1", true)?;
        guest.check()?;
        let said = server.health()?;
        let incidents = said["incidents"]
            .as_array()
            .context("a list of incidents")?;
        let is_disk = |id: &Value| id.as_str().is_some_and(|id| id.ends_with(":d1"));
        ensure!(
            matches!(&incidents[..], [it] if is_disk(&it["id"]) && it["consequences"].to_string().contains(":v4")),
            "{said}"
        );
        ensure!(
            said["level"] == "warning",
            "the guest works, and health says {said}"
        );
        guest.end().map(drop)
    })
}

/// The daemon's clock is set back by three hours. A schedule still takes a snapshot in every hour.
pub fn clock_set_back(context: &Context, name: &str) -> Result<()> {
    let files = run(&mut command("dpkg", ["--listfiles", "libfaketime"]))?;
    let library = files.lines().find(|it| it.ends_with("/libfaketimeMT.so.1"));
    let library = library.context("the library of libfaketime")?;
    on_computers(context, name, |lab| {
        let (clock, unborn) = (lab.path("clock"), lab.path("clock.new"));
        // The time is near the start of an hour, so that no period ends by itself.
        let into_hour_s = jiff::Timestamp::now().as_second() % 3600;
        let set = |hours: i64| {
            std::fs::write(&unborn, format!("{:+}", hours * 3600 - into_hour_s))?;
            std::fs::rename(&unborn, &clock)
        };
        set(1)?;
        lab.servers[A].terminate()?;
        let portal = lab.network.server_portal(A);
        let variables = [
            ("LD_PRELOAD", library),
            ("FAKETIME_TIMESTAMP_FILE", text(&clock)?),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        lab.servers[A].start_with(&["--portal", &portal.to_string()], &variables)?;

        let (server, mut guest) = (&lab.servers[A], guest_at(&lab.network, portal)?);
        server.cli_ok(&["snapshot", "schedule", "v", "--every", "1h", "--keep", "24"])?;
        for (taken, hours) in [1, 2, 3, 4, 1, 2, 3].into_iter().enumerate() {
            set(hours)?;
            let has_one_more = |all: &Value| all.as_array().is_some_and(|all| all.len() > taken);
            let what = format!("snapshot {} at hour {hours}", taken + 1);
            server.becomes(&what, PATIENCE, &["snapshot", "list"], has_one_more)?;
        }
        until_health(server, "the clock", true)?;
        guest.check()?;
        guest.end().map(drop)
    })
}
