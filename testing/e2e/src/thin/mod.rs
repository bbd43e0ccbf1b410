//! Thin volumes as real initiators see them. Each case has a daemon of its own, and they run side by side.
//!
//! `RINGFENCE_CASES=trim,kill9` selects cases by name.

mod busy_guest;
mod conformance;
mod full_pool;
mod kill9;
mod qcow2_chain;
mod reports;
mod trim;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::context::Context;
use crate::steps::Step;
use crate::storage::lab::Lab;

const CASES: &[(&str, Step)] = &[
    ("libiscsi-volume", conformance::on_a_volume),
    ("libiscsi-clone", conformance::on_a_clone),
    ("trim", trim::run),
    ("log-page", reports::log_page),
    ("conversion", reports::conversion),
    ("full-qemu", full_pool::under_qemu),
    ("full-nvme", full_pool::under_nvme),
    ("kill9", kill9::run),
    ("qcow2", qcow2_chain::run),
];

/// The step.
///
/// # Errors
/// A case fails. The others still run.
pub fn run(context: &Context) -> Result<String> {
    context.ringfence()?;
    let wanted = std::env::var("RINGFENCE_CASES").unwrap_or_default();
    let cases = CASES
        .iter()
        .filter(|(name, _)| wanted.split(',').any(|word| name.contains(word)));
    let (mut words, mut failures) = (Vec::new(), Vec::new());
    std::thread::scope(|scope| {
        let running: Vec<_> = cases
            .map(|(name, case)| (name, scope.spawn(|| case(context))))
            .collect();
        for (name, thread) in running {
            match thread
                .join()
                .unwrap_or_else(|_| Err(anyhow!("it has panicked")))
            {
                Ok(said) => words.push(format!("{name}: {said}")),
                Err(error) => failures.push(format!("{name}: {error:#}")),
            }
        }
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(words.join("; "))
}

/// Runs `case` with a daemon whose pool has these files and allows any overcommit. A failure gets the end of the daemon's log.
fn with_pool(
    context: &Context,
    name: &str,
    (files, size_mib): (&[&str], u64),
    arguments: &[&str],
    case: impl FnOnce(&mut Lab) -> Result<String>,
) -> Result<String> {
    // The sessions of the cases answer no ping between their commands.
    let arguments = [&["--nop-interval", "0"], arguments].concat();
    let mut lab = Lab::start_with(context, &context.folder(name)?, &arguments)?;
    lab.add_files(files, size_mib)?;
    lab.cli(&["pool", "set", "--overcommit", "unlimited"])?;
    let said = case(&mut lab).map_err(|error| anyhow!("{error:#}\n{}", lab.daemon.log_tail()))?;
    lab.daemon.check_running().map(|()| said)
}

/// What the chunks of all thin volumes take, with their copies.
fn thin_bytes(lab: &Lab) -> Result<u64> {
    let space = lab.daemon.cli_json(&["pool", "space"])?;
    space["thin_bytes"]
        .as_u64()
        .with_context(|| format!("pool space says {space}"))
}
