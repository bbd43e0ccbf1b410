//! ringfence beside tgt, or beside another build, on all processors.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::load::{self, Sample, Subject};
use super::plan::Plan;
use super::session::Pattern;
use super::subjects::Subjects;
use super::table::{Bar, Row};
use super::{KIB_4, KIB_256, VOLUME_MIB, canned};
use tools::process::{command, finish};

struct Workload {
    name: &'static str,
    pattern: Pattern,
    sessions: u32,
    bar: Bar,
}

const WORKLOADS: [Workload; 8] = [
    Workload {
        name: "random 4 KiB reads, depth 1",
        pattern: KIB_4,
        sessions: 1,
        bar: Bar::RatioAtLeast(2.5),
    },
    Workload {
        name: "random 4 KiB writes, depth 1",
        pattern: Pattern {
            write: true,
            ..KIB_4
        },
        sessions: 1,
        bar: Bar::RatioAtLeast(2.5),
    },
    Workload {
        name: "random 4 KiB reads, depth 32",
        pattern: Pattern { depth: 32, ..KIB_4 },
        sessions: 1,
        bar: Bar::RatioAtLeast(1.8),
    },
    Workload {
        name: "random 4 KiB writes, depth 32",
        pattern: Pattern {
            write: true,
            depth: 32,
            ..KIB_4
        },
        sessions: 1,
        bar: Bar::RatioAtLeast(1.8),
    },
    Workload {
        name: "random 4 KiB reads, 8 sessions of depth 4",
        pattern: Pattern { depth: 4, ..KIB_4 },
        sessions: 8,
        bar: Bar::None,
    },
    Workload {
        name: "random 4 KiB writes, 8 sessions of depth 4",
        pattern: Pattern {
            write: true,
            depth: 4,
            ..KIB_4
        },
        sessions: 8,
        bar: Bar::None,
    },
    Workload {
        name: "sequential 256 KiB reads, depth 8",
        pattern: KIB_256,
        sessions: 1,
        bar: Bar::None,
    },
    Workload {
        name: "sequential 256 KiB writes, depth 8",
        pattern: Pattern {
            write: true,
            ..KIB_256
        },
        sessions: 1,
        bar: Bar::None,
    },
];

/// Measures in alternating runs, on files in memory.
///
/// # Errors
/// When a target does not start or refuses a command.
pub fn measure(
    folder: &Path,
    binary: &Path,
    baseline: Option<&Path>,
    alone: bool,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let mut subjects = Subjects::start(folder, binary, baseline, !alone, VOLUME_MIB)?;
    fill(&subjects)?;
    let limit = plan.limits.then(|| canned::start(None)).transpose()?;
    let mut rows = Vec::new();
    for workload in WORKLOADS.iter().filter(|it| plan.wants(it.name)) {
        eprintln!("{}", workload.name);
        rows.extend(measure_load(workload, &subjects, limit.as_ref(), plan)?);
    }
    if !alone && plan.wants("iscsi-perf") {
        for depth in ["1", "32"] {
            rows.push(measure_iscsi_perf(depth, &subjects, &plan.at_most(3))?);
        }
    }
    subjects.stop()?;
    Ok(rows)
}

/// Writes every file once, so that none has holes.
pub(super) fn fill(subjects: &Subjects) -> Result<()> {
    for subject in subjects.real() {
        load::fill(subject, 4096, 32, KIB_4.span_bytes)?;
    }
    Ok(())
}

fn measure_load(
    workload: &Workload,
    subjects: &Subjects,
    limit: Option<&Subject>,
    plan: &Plan,
) -> Result<[Row; 3]> {
    let run = |subject: &Subject| {
        load::run(subject, workload.pattern, workload.sessions, plan.run)
            .with_context(|| subject.name.clone())
    };
    let sides: Vec<_> = subjects.real().collect();
    let samples = plan.in_turn(sides.len(), |side| run(sides[side]))?;
    let limits = match limit {
        Some(limit) => plan.repeat(|_| Ok(run(limit)?.per_second))?,
        None => Vec::new(),
    };
    let row = |measure: &str, value: fn(&Sample) -> f64| {
        let values = |side: usize| -> Vec<f64> {
            samples.get(side).into_iter().flatten().map(value).collect()
        };
        Row::beside(measure, &values(0), subjects.peer(), &values(1))
    };
    let rate = row(&format!("{}, IOPS", workload.name), |it| it.per_second);
    Ok([
        rate.with_bar(workload.bar).with_limit(limits),
        row(load::PER_CPU_SECOND, |it| it.per_cpu_second).with_bar(Bar::RatioAtLeast(2.0)),
        row(
            "… commands per second of the client's processor time",
            |it| it.per_client_cpu_second,
        ),
    ])
}

/// Random 4 KiB reads with libiscsi's own client, so that the figures do not depend on ours.
fn measure_iscsi_perf(depth: &str, subjects: &Subjects, plan: &Plan) -> Result<Row> {
    let (sides, seconds): (Vec<_>, _) = (subjects.real().collect(), plan.run.as_secs().max(1));
    let rate = |subject: &Subject| {
        let url = format!(
            "iscsi://{}/{}/{}",
            subject.portal, subject.name, subject.lun
        );
        let mut perf = command("iscsi-perf", ["-r", "-b", "8", "-m", depth, "-t"]);
        perf.args([&seconds.to_string(), &url]);
        let text = finish(&mut perf, plan.run + Duration::from_secs(60))?.text();
        last_average(&text).with_context(|| format!("iscsi-perf printed\n{text}"))
    };
    plan.compare(
        &format!("iscsi-perf, random 4 KiB reads, depth {depth}, IOPS"),
        subjects.peer(),
        Bar::RatioAtLeast(if depth == "1" { 2.5 } else { 1.8 }),
        || rate(sides[0]),
        || rate(sides[1]),
    )
}

/// The number after the last `iops average` that iscsi-perf printed.
fn last_average(text: &str) -> Option<f64> {
    let (_, rest) = text.rsplit_once("iops average ")?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iscsi_perfs_last_average_counts() {
        let text = "\riops average 10 (0 MB/s)   \riops average 45123 (176 MB/s)  \n";
        assert_eq!(last_average(text), Some(45123.0));
        assert_eq!(last_average("nothing"), None);
    }
}
