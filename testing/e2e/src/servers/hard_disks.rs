//! Two servers whose disks do 40 MB/s and cannot deallocate.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use initiator::{Config, Session};
use scsi::Lun;

use super::disks::Disks;
use super::faults::{Fault, How};
use super::lab::{Lab, LabRole, eventually, items};
use super::round::Trial;
use super::{report, with_qemu};
use crate::context::Context;
use crate::jobs::guest::{Guest, MIB, OLD_DATA, has_old_data, read_copy};
use crate::jobs::scene::CRAWL;
use crate::jobs::zeroing::NEW_MIB;
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::POOL_ADDRESS;

/// The first device of each server. The volume that is zeroed during the rounds is on them.
const DEVICES: [&str; 2] = ["a1", "b1"];

/// The standby gets hard disks, and then the serving server. The pool fails over and is switched while a guest writes, and
/// while a new volume is being zeroed.
///
/// # Errors
/// A volume promises zeroes that a disk of the other server cannot give, the new volume has wrong data, or a round
/// fails.
pub fn run(context: &Context) -> Result<String> {
    let disks = Arc::new(Disks::mount(&context.folder("hard-disks")?)?);
    let mut lab = Lab::start(context, "hard")?;
    lab.disks = Some(Arc::clone(&disks));
    change_disks(&mut lab, &disks).with_context(|| lab.logs())?;
    with_qemu(&lab, "write", POOL_ADDRESS)?;
    let mut new = create_over_old_data(&lab, &disks).with_context(|| lab.logs())?;
    let mut trial = Trial::begin(lab, context.seed)?;
    let mut measured = Vec::new();
    for (fault, byte) in [
        (Fault::Down(LabRole::Active, How::PowerLoss), 1),
        (Fault::Switch, 2),
    ] {
        trial.lab.network.as_guest(|| new.scatter(byte))?;
        let round = trial.round(fault);
        measured.push((
            fault,
            round.with_context(|| format!("{fault}\n{}", trial.lab.logs()))?,
        ));
        with_qemu(&trial.lab, "read", POOL_ADDRESS)?;
        expect_zeroes(&trial.lab, false)?;
        trial.lab.network.as_guest(|| new.check())?;
    }
    finish_zeroing(&trial.lab, &disks, &new).with_context(|| trial.lab.logs())?;
    trial.lab.verify(trial.lab.wait_until_well()?.active)?;
    trial.guest.end()?;
    Ok(report(&measured))
}

fn change_disks(lab: &mut Lab, disks: &Disks) -> Result<()> {
    lab.set_up()?;
    expect_zeroes(lab, true)?;
    let mut old = create(lab, "old")?;
    lab.network.as_guest(|| old.fill(OLD_DATA))?;
    let [active, standby] = lab.servers;
    lab.kill(standby)?;
    disks.make_hard(standby);
    lab.start_computer(standby)?;
    // Only the standby's lender can have told the serving server.
    expect_zeroes(lab, false)?;
    disks.make_hard(active);
    lab.wait_until_well().map(drop)
}

fn create(lab: &Lab, name: &str) -> Result<Guest> {
    let (server, size) = (&lab.computers[lab.servers[0]], format!("{NEW_MIB}M"));
    let created = server.cli_json(&[
        "volume",
        "create",
        name,
        "--size",
        &size,
        "--on",
        &DEVICES.join(","),
    ])?;
    server.cli_ok(&["grant", name, "*", "rw"])?;
    Ok(Guest::new(
        format!("iscsi://{POOL_ADDRESS}/{TARGET}/{}", created["lun"]),
        NEW_MIB * MIB,
    ))
}

/// Creates the volume `new` where `old` was. At the rate of its job, zeroing it would take 25 minutes.
fn create_over_old_data(lab: &Lab, disks: &Disks) -> Result<Guest> {
    let server = &lab.computers[lab.wait_until_well()?.active];
    server.cli_ok(&["volume", "delete", "old"])?;
    lab.servers
        .iter()
        .for_each(|it| disks.set_bulk_rate(*it, CRAWL));
    let new = create(lab, "new")?;
    server.cli_ok(&["job", "rate", "new", "64K"])?;
    lab.servers.iter().for_each(|it| disks.make_hard(*it));
    Ok(new)
}

/// The job has survived the rounds with its rate. Without that rate it ends, and leaves no old data on either server.
fn finish_zeroing(lab: &Lab, disks: &Disks, new: &Guest) -> Result<()> {
    let server = &lab.computers[lab.wait_until_well()?.active];
    let jobs = server.cli_json(&["job", "list"])?;
    let is_zeroing = |job: &serde_json::Value| job["volume"] == "new" && job["job"] == "zero";
    ensure!(
        items(&jobs).any(|job| is_zeroing(job) && job["limit_bytes_per_second"] == 64 << 10),
        "the jobs are {jobs}"
    );
    let map = server.cli_json(&["volume", "map", "new"])?;
    let copies = || -> Result<Vec<_>> {
        let places = DEVICES.into_iter().zip(lab.servers);
        places
            .map(|(device, server)| read_copy(&map, device, &disks.contents(server)[0]))
            .collect()
    };
    ensure!(
        copies()?.iter().any(|copy| has_old_data(copy)),
        "the volume had no old data to hide"
    );
    server.cli_ok(&["job", "rate", "new", "auto"])?;
    eventually("the end of the zeroing", || {
        let jobs = server.cli_json(&["job", "list"])?;
        ensure!(!items(&jobs).any(is_zeroing), "{jobs}");
        Ok(())
    })?;
    copies()?
        .iter()
        .try_for_each(|copy| new.check_on_disk(copy))
}

/// Waits until a mirrored volume promises, or does not promise, that unmapped blocks read as zeroes.
fn expect_zeroes(lab: &Lab, expected: bool) -> Result<()> {
    let ask = || -> Result<()> {
        let kind = iscsi::initiator::Session::Normal {
            target_name: TARGET.to_owned(),
        };
        let config = Config::new(
            "iqn.2026-11.dev.ringfence:trim",
            [0x80, 0, 0, 0, 0, 1],
            kind,
        );
        let mut session = Session::connect(SocketAddr::from((POOL_ADDRESS, 3260)), config)?;
        session.clear_unit_attentions(Lun::default())?;
        let promised = session.read_capacity(Lun::default())?.unmapped_reads_zeroes;
        ensure!(promised == expected, "LBPRZ is {promised}");
        Ok(())
    };
    eventually("LBPRZ to follow the disks", || lab.network.as_guest(ask))
}
