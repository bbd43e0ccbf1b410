//! From the last release to this version and back, with the commands of `docs/operators/upgrade.md`. Nothing prepares the way
//! back, so this fails if the present version stores anything unasked that the release cannot open.
//!
//! A guest writes throughout. Both versions create and write to thick and thin volumes with snapshots and clones, and to volumes
//! of 128 GiB. Settings, grants and a fenced member must stay.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::contents::{Contents, settings};
use super::{check_program, with_released_pool};
use crate::context::Context;
use crate::released;
use crate::servers::faults::{Fault, How};
use crate::servers::lab::{LabRole, NAMES};
use crate::servers::round::Trial;

/// Upgrades and downgrades while a guest writes.
///
/// # Errors
/// A write, a snapshot, a key or a fence is lost, the guest sees an error, or the pool does not become healthy.
pub fn run(context: &Context) -> Result<String> {
    let old = released::binary(released::LAST)?;
    with_released_pool(context, &old, "round-trip", |trial| {
        let mut contents = Contents::new(&mut trial.lab)?;
        contents.add_others(&trial.lab, "old")?;
        contents.add_volumes(&trial.lab, "old")?;
        install(trial, &mut contents, context.ringfence()?).context("the upgrade")?;
        contents.add_others(&trial.lab, "new")?;
        contents.add_volumes(&trial.lab, "new")?;
        install(trial, &mut contents, &old).context("the downgrade")?;
        // The release frees space that this version has allocated, and uses it again. The large volumes are too large to verify.
        contents.delete(
            &trial.lab,
            &["old-large", "new-large", "new-thick", "new-thin"],
        )?;
        contents.add_volumes(&trial.lab, "back")?;
        contents.check(&trial.lab)?;
        trial.lab.verify(trial.lab.wait_until_well()?.active)
    })?;
    Ok(format!("from {} and back", released::LAST))
}

/// Installs a program on the standby, the active server and the witness.
fn install(trial: &mut Trial, contents: &mut Contents, program: &Path) -> Result<()> {
    let (first, before) = (trial.lab.wait_until_well()?, settings(&trial.lab)?);
    trial.lab.has_mixed_versions = true;
    install_on(trial, contents, first.standby, program)?;
    kill_each_server(trial, contents).context("the servers have different versions")?;
    install_on(trial, contents, first.active, program)?;
    trial.lab.has_mixed_versions = false;
    install_on(trial, contents, first.witness, program)?;
    kill_each_server(trial, contents)?;
    let after = settings(&trial.lab)?;
    ensure!(
        after == before,
        "the settings were {before}\nand are {after}"
    );
    Ok(())
}

/// The computer misses writes, which it must get with its new program.
fn install_on(
    trial: &mut Trial,
    contents: &mut Contents,
    computer: usize,
    program: &Path,
) -> Result<()> {
    let (roles, name) = (trial.lab.wait_until_well()?, NAMES[computer]);
    match computer == roles.witness {
        true => trial.lab.computers[roles.active].cli_ok(&["server", "maintenance", name])?,
        false => trial.lab.computers[computer].cli_ok(&["server", "maintenance"])?,
    };
    trial.take_down(computer, How::Shutdown)?;
    contents.write(&trial.lab)?;
    trial.lab.computers[computer].use_binary(program);
    trial.lab.start_computer(computer)?;
    contents.check(&trial.lab)?;
    check_program(&trial.lab, computer, program)?;
    let pause = trial.guest.check()?;
    println!("{name} runs {}: pause {pause:.1?}", program.display());
    trial.resumes()
}

/// Each server takes over once, just after writes.
fn kill_each_server(trial: &mut Trial, contents: &mut Contents) -> Result<()> {
    for fault in [Fault::Down(LabRole::Active, How::Kill); 2] {
        contents.write(&trial.lab)?;
        println!("{fault}: {}", trial.round(fault)?);
        contents.check(&trial.lab)?;
    }
    Ok(())
}
