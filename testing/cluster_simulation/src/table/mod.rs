//! The table of commands and faults: one fault never stops a guest, whatever the operator was doing.
//!
//! A row is a few commands (`commands`) or an event that is no command (`events`). A column is a fault (`fault`). Each `cell`
//! has its own history on a new `rack`, with strict guests.

mod cell;
mod commands;
mod events;
mod fault;
mod healing;
pub(crate) mod rack;
mod shutdown;

use std::path::Path;
use std::sync::Mutex;

use anyhow::{Result, ensure};
pub use cell::Cell;
pub use events::EVENTS;
use random::Random;

use crate::{Product, Report, Script};

/// Runs each of the named `rows`, or all, and then at most `most_cells` of their cells with faults. The log of each failed
/// history goes to a file whose name begins with `log`.
pub fn run(
    product: &Product,
    seed: u64,
    rows: &[String],
    most_cells: usize,
    log: Option<&Path>,
) -> Result<()> {
    let commands = commands::ROWS
        .iter()
        .map(|it| (it.name, Script::Cell(Cell::without_fault(it))));
    let events = EVENTS.iter().map(|it| (it.name, Script::Case(it)));
    let mut named = Vec::from_iter(commands.chain(events));
    let names = Vec::from_iter(named.iter().map(|it| it.0));
    for row in rows {
        ensure!(
            names.contains(&row.as_str()),
            "no row is called {row}; there are {}",
            names.join(", ")
        );
    }
    named.retain(|(name, _)| rows.is_empty() || rows.iter().any(|it| it == name));
    let run_all =
        |scripts: Vec<Script>| in_parallel(scripts, |it| (it, run_one(product, seed, it, log)));
    let mut done = run_all(named.into_iter().map(|it| it.1).collect());
    // A seed has the same history up to the fault, so these runs have counted the commits that a fault can follow.
    let mut cells = Vec::new();
    for (script, report) in &done {
        if let (Script::Cell(cell), None) = (script, &report.violation) {
            cells.extend(
                cell.with_each_fault(report.commits)
                    .into_iter()
                    .map(Script::Cell),
            );
        }
    }
    let all = done.len() + cells.len();
    Random::new(seed).shuffle(&mut cells);
    cells.truncate(most_cells);
    done.extend(run_all(cells));
    println!(
        "{} of {all} cells were run with the seed {seed}",
        done.len()
    );
    let failed = done.iter().filter(|it| it.1.violation.is_some()).count();
    ensure!(failed == 0, "{failed} of them failed");
    Ok(())
}

fn run_one(product: &Product, seed: u64, script: Script, log: Option<&Path>) -> Report {
    let outcome = crate::run(product, seed, script);
    let Some(violation) = &outcome.value.violation else {
        println!(
            "{script}: {} commits, {:.0?} simulated",
            outcome.value.commits, outcome.elapsed
        );
        return outcome.value;
    };
    eprintln!("{script} --seed {seed} FAILED: {violation}");
    if let Some(log) = log {
        let name = script.to_string().replace([' ', '/'], "-");
        let file = log.with_added_extension(name.trim_start_matches('-'));
        if let Err(error) = std::fs::write(&file, &outcome.log) {
            eprintln!("cannot write {}: {error}", file.display());
        }
    }
    outcome.value
}

/// Uses one thread for each processor, and keeps the order.
fn in_parallel<T: Send>(scripts: Vec<Script>, run: impl Fn(Script) -> T + Sync) -> Vec<T> {
    let mut results = Vec::from_iter(scripts.iter().map(|_| None));
    let left = Mutex::new(scripts.into_iter().zip(&mut results));
    let next = || left.lock().expect("nothing panics under this lock").next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((script, result)) = next() {
                    *result = Some(run(script));
                }
            });
        }
    });
    results.into_iter().flatten().collect()
}
