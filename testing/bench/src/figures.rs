//! What the figures of volumes, initiators and devices cost: the daemon as it is shipped beside one that counts nothing.

use std::path::Path;

use anyhow::Result;

use super::load::{self, Sample, Subject};
use super::plan::Plan;
use super::session::Pattern;
use super::subjects::Subjects;
use super::table::{Bar, Row};
use super::targets::fill;
use super::{KIB_4, VOLUME_MIB};
use tools::checkout;

/// Two percent are less than the computer changes within seconds: runs are so many times as short, and twice as many more.
const SHORTER: u32 = 8;

/// Measures in alternating runs.
///
/// # Errors
/// When the other daemon does not compile, or one does not start or refuses a command.
pub fn measure(memory: &Path, disk: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let uncounted = checkout::build_uncounted(disk)?;
    let mut subjects = Subjects::start(memory, binary, Some(&uncounted), true, VOLUME_MIB)?;
    fill(&subjects)?;
    let mut rows = Vec::new();
    for (name, write) in [
        ("4 KiB reads with metrics, depth 32", false),
        ("4 KiB writes with metrics, depth 32", true),
    ] {
        if !plan.wants(name) {
            continue;
        }
        eprintln!("{name}");
        let pattern = Pattern {
            write,
            depth: 32,
            ..KIB_4
        };
        let both: Vec<&Subject> = subjects.real().collect();
        let many = Plan {
            rounds: plan.rounds * SHORTER * 2,
            ..plan.clone()
        };
        let samples = many.in_turn(2, |side| {
            load::run(both[side], pattern, 1, plan.run / SHORTER)
        })?;
        let row = |measure: &str, value: fn(&Sample) -> f64| {
            let values = |side: usize| -> Vec<f64> { samples[side].iter().map(value).collect() };
            Row::beside(measure, &values(0), "no metrics", &values(1))
                .with_bar(Bar::RatioAtLeast(0.98))
        };
        rows.push(row(&format!("{name}, IOPS"), |sample| sample.per_second));
        rows.push(row(load::PER_CPU_SECOND, |sample| sample.per_cpu_second));
    }
    subjects.stop()?;
    Ok(rows)
}
