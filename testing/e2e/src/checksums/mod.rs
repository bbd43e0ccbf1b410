//! Checksums as guests and operators see them: QEMU reads volumes whose device files were changed behind the daemon's back.

mod blocks;
mod damage;
mod load;
mod servers;

use std::time::Duration;

use anyhow::{Context as _, Result};
use failing_files::FailingFiles;

use crate::context::Context;
use crate::storage::lab::Lab;

/// All cases. They mostly wait, so each has a thread and a pool of its own.
///
/// # Errors
/// Damaged data reaches a guest or a backup, good data is called damaged, or damage is not reported or not repaired.
pub fn run(context: &Context) -> Result<String> {
    context.ringfence()?;
    let on_one_server = |name: &str, case: &dyn Fn(&mut Lab) -> Result<()>| {
        let mut lab = Lab::start(context, &context.folder(&format!("checksums-{name}"))?)?;
        lab.add_files(&["d1", "d2", "d3"], 256)?;
        case(&mut lab)
            .with_context(|| format!("{name}\nthe daemon's log:\n{}", lab.daemon.log_tail()))?;
        lab.daemon.check_running()
    };
    let ends = std::thread::scope(|scope| {
        let cases = [
            scope.spawn(|| on_one_server("thick", &|lab| damage::run(lab, "--thick", None))),
            scope.spawn(|| on_one_server("thin", &|lab| damage::run(lab, "--thin", None))),
            scope.spawn(|| with_bad_sectors(context, "--thick", Duration::ZERO)),
            scope.spawn(|| with_bad_sectors(context, "--thin", Duration::ZERO)),
            scope.spawn(|| with_bad_sectors(context, "--thick", Duration::from_secs(7))),
            scope.spawn(|| on_one_server("load", &|lab| load::run(lab, context.seed))),
            scope.spawn(|| servers::run(context)),
        ];
        cases.map(|case| case.join().ok().context("a case has panicked")?)
    });
    let failures = Vec::from_iter(
        ends.into_iter()
            .filter_map(Result::err)
            .map(|it| format!("{it:#}")),
    );
    anyhow::ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok("damage is repaired or reported; no false error after kill -9, lost checksums or a failover".to_owned())
}

/// The cases of [`damage`] on disks whose damaged sectors cannot be read.
fn with_bad_sectors(context: &Context, provisioning: &str, delay: Duration) -> Result<()> {
    let name = format!("checksums{provisioning}-unreadable-{}s", delay.as_secs());
    let folder = context.folder(&name)?;
    let files = FailingFiles::mount(&folder)?;
    let mut lab = Lab::start(context, &folder.join("daemon"))?;
    for device in ["d1", "d2", "d3"] {
        lab.add_direct(device, &files.create(device, 256)?)?;
    }
    damage::run(&mut lab, provisioning, Some((&files, delay)))
        .with_context(|| format!("{name}\nthe daemon's log:\n{}", lab.daemon.log_tail()))?;
    lab.daemon.check_running()
}
