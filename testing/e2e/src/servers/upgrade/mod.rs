//! A pool of two servers and a witness is upgraded from a released version, one computer at a time, while a guest writes.

mod contents;
pub mod round_trip;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tools::daemon::Daemon;

use super::faults::{Fault, How};
use super::lab::{Lab, LabRole, NAMES, Roles};
use super::round::Trial;
use super::with_qemu;
use crate::context::Context;
use crate::shared_disks::network::POOL_ADDRESS;

/// The versions with pools of local disks. `RINGFENCE_FAULTS` selects among them.
const RELEASED: [&str; 4] = ["9d59cc4c", "ac2e18be", "6677d630", "00fb285"];

/// The upgrade in two orders. In each, the servers have different versions while they switch and fail.
///
/// # Errors
/// A write, a key or a fence is lost, the guest sees an error, or the pool does not become healthy.
pub fn run(context: &Context) -> Result<String> {
    let commits = Vec::from_iter(RELEASED.into_iter().filter(|it| super::is_wanted(it)));
    ensure!(!commits.is_empty(), "no released version has such a commit");
    for commit in &commits {
        run_from(context, commit).with_context(|| format!("from {commit}"))?;
    }
    Ok(format!(
        "upgraded from {} in two orders",
        commits.join(", ")
    ))
}

fn run_from(context: &Context, commit: &str) -> Result<()> {
    let program = crate::released::binary(commit)?;
    for (name, order) in [("witness-first", [2, 1, 0]), ("witness-last", [0, 1, 2])] {
        with_released_pool(context, &program, name, |trial| {
            upgrade(context, trial, order)
        })?;
    }
    Ok(())
}

/// Sets a pool up with a released program, and runs `test` while a guest writes.
fn with_released_pool(
    context: &Context,
    program: &Path,
    name: &str,
    test: impl FnOnce(&mut Trial) -> Result<()>,
) -> Result<()> {
    let released = Context::new(Some(context.seed), context.target_kind)?;
    released.use_binary(program)?;
    let lab = Lab::start(&released, name)?;
    lab.set_up().with_context(|| lab.logs())?;
    with_qemu(&lab, "write", POOL_ADDRESS)?;
    let mut trial = Trial::begin(lab, context.seed)?;
    test(&mut trial).with_context(|| format!("{name}\n{}", trial.lab.logs()))?;
    trial.guest.end().map(drop)
}

/// The daemon of a computer runs this program.
fn check_program(lab: &Lab, computer: usize, program: &Path) -> Result<()> {
    let pid = lab.computers[computer].pid().context("a running daemon")?;
    let runs = std::fs::read_link(format!("/proc/{pid}/exe"))?;
    ensure!(
        runs == program.canonicalize()?,
        "{} runs {}",
        NAMES[computer],
        runs.display()
    );
    Ok(())
}

fn upgrade(context: &Context, trial: &mut Trial, order: [usize; 3]) -> Result<()> {
    let (binary, mut upgraded_servers) = (context.ringfence()?, 0);
    let mut has_transferred = false;
    for computer in order {
        let roles = trial.lab.wait_until_well()?;
        let role = LabRole::ALL
            .into_iter()
            .find(|role| roles.of(*role) == computer);
        let role = role.context("a member of the pool")?;
        trial.lab.computers[computer].use_binary(binary);
        let mut faults = vec![Fault::Down(role, How::Shutdown)];
        upgraded_servers += usize::from(role != LabRole::Witness);
        trial.lab.has_mixed_versions |= role != LabRole::Witness;
        if role != LabRole::Witness && upgraded_servers == 1 {
            // Each of them once with the old version as the serving server, and once with the new one.
            let mixed = [
                Fault::CommandsOnStandby,
                Fault::Down(LabRole::Active, How::Kill),
            ];
            faults.extend(mixed.into_iter().chain(mixed).chain([Fault::Switch; 2]));
        }
        for fault in faults {
            let about = format!("{} is upgraded, {fault}", NAMES[computer]);
            let measured = trial.round(fault).context(about.clone())?;
            with_qemu(&trial.lab, "read", POOL_ADDRESS)?;
            println!("{about}: {measured}");
            let roles = trial.lab.wait_until_well()?;
            if upgraded_servers == 1
                && role != LabRole::Witness
                && roles.standby == computer
                && !has_transferred
            {
                transfer_through_standby(&trial.lab, roles)
                    .context("a transfer through the upgraded standby")?;
                has_transferred = true;
            }
        }
        trial.lab.has_mixed_versions = upgraded_servers == 1;
        check_program(&trial.lab, computer, binary)?;
    }
    ensure!(
        has_transferred,
        "the upgraded server was never the standby of the released one"
    );
    trial.lab.verify(trial.lab.wait_until_well()?.active)
}

/// Sends a snapshot and receives it as a new volume, with commands that the new standby passes to the released server.
fn transfer_through_standby(lab: &Lab, roles: Roles) -> Result<()> {
    let (active, standby) = (&lab.computers[roles.active], &lab.computers[roles.standby]);
    let image = standby.path("sent.qcow2").to_string_lossy().into_owned();
    standby.cli_ok(&["snapshot", "create", "fenced@sent"])?;
    standby.cli_ok(&["snapshot", "send", "fenced@sent", &image])?;
    standby.cli_ok(&["snapshot", "receive", "received", &image])?;
    let original = raw_image(active, "fenced@sent")?;
    ensure!(
        original.contains(&0x5a),
        "the snapshot lacks the data of the guest"
    );
    ensure!(
        raw_image(standby, "fenced@sent")? == original,
        "the standby sends other data"
    );
    ensure!(
        raw_image(active, "received@sent")? == original,
        "the received volume has other data"
    );
    standby.cli_ok(&["snapshot", "delete", "fenced,received@sent"])?;
    standby
        .cli_ok(&["volume", "delete", "received", "--yes"])
        .map(drop)
}

/// The data of a snapshot.
fn raw_image(on: &Daemon, snapshot: &str) -> Result<Vec<u8>> {
    let file = on.path("sent.raw");
    on.cli_ok(&[
        "snapshot",
        "send",
        snapshot,
        "--format",
        "raw",
        &file.to_string_lossy(),
    ])?;
    let data = std::fs::read(&file)?;
    std::fs::remove_file(file)?;
    Ok(data)
}
