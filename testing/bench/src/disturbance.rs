//! Whether something else used the computer during a round: another program, the hypervisor, or swapping.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};

/// The parent of the kernel's threads. Their time is not foreign: they do the disk and network I/O of the benchmark.
const KERNEL_THREADS: u32 = 2;
/// The kernel counts in ticks, so a short round can be charged this many for almost no work.
const ROUNDING_TICKS: u64 = 3;

/// Counters that only grow. Times are in clock ticks.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    /// The time of all processors together, busy or not.
    all: u64,
    /// The time that the hypervisor gave to others.
    stolen: u64,
    /// The time of all processes but the benchmark and its descendants.
    foreign: u64,
    swapped_pages: u64,
}

impl Counters {
    /// # Errors
    /// When `/proc` cannot be read.
    pub fn read() -> Result<Self> {
        let read =
            |path| std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"));
        // user, nice, system, idle, iowait, irq, softirq and steal (proc_stat(5)).
        let stat = read("/proc/stat")?;
        let times = stat.split_whitespace().skip(1).take(8).map(str::parse);
        let times: Vec<u64> = times.collect::<Result<_, _>>()?;
        let vmstat = read("/proc/vmstat")?;
        let swapped = vmstat
            .lines()
            .find_map(|line| line.strip_prefix("pswpout "));
        Ok(Self {
            all: times.iter().sum(),
            stolen: *times.get(7).context("/proc/stat has no steal time")?,
            foreign: foreign_ticks(&processes()?, std::process::id()),
            // A kernel without swap has no such counter.
            swapped_pages: swapped.map_or(Ok(0), str::parse)?,
        })
    }

    /// What has disturbed the time since `earlier`, if anything.
    pub fn disturbance_since(&self, earlier: &Self, tolerance_percent: u32) -> Option<String> {
        if self.swapped_pages > earlier.swapped_pages {
            return Some("the kernel swapped pages out".to_owned());
        }
        let all = self.all.saturating_sub(earlier.all).max(1);
        let stolen = self.stolen.saturating_sub(earlier.stolen);
        let foreign = self.foreign.saturating_sub(earlier.foreign);
        let allowed = (all * u64::from(tolerance_percent) / 100).max(ROUNDING_TICKS);
        (stolen + foreign > allowed).then(|| {
            format!(
                "other programs took {}% of the processors' time, and the hypervisor {}%",
                foreign * 100 / all,
                stolen * 100 / all
            )
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Process {
    parent: u32,
    /// With the time of the children that it has waited for. The sum over all processes therefore stays when one ends.
    ticks: u64,
}

fn processes() -> Result<BTreeMap<u32, Process>> {
    let entries = std::fs::read_dir("/proc").context("cannot read /proc")?;
    // A process can end while the list is read.
    let found = entries.flatten().filter_map(|entry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        Some((id, parse(&stat)?))
    });
    Ok(found.collect())
}

/// Reads the fields 4 and 14 to 17 of proc_pid_stat(5). The name before them can contain anything.
fn parse(stat: &str) -> Option<Process> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let times = fields.get(11..15)?.iter().map(|it| it.parse::<u64>().ok());
    Some(Process {
        parent: fields[1].parse().ok()?,
        ticks: times.sum::<Option<u64>>()?,
    })
}

fn foreign_ticks(processes: &BTreeMap<u32, Process>, own: u32) -> u64 {
    let is_foreign = |id: u32| {
        let ancestors = std::iter::successors(Some(id), |id| Some(processes.get(id)?.parent));
        let mut ancestors = ancestors.take(processes.len());
        !ancestors.any(|id| id == own || id == KERNEL_THREADS)
    };
    let foreign = processes.iter().filter(|(id, _)| is_foreign(**id));
    foreign.map(|(_, process)| process.ticks).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_programs_are_foreign() {
        let processes = [
            (1, 0, 1),
            (2, 0, 2),
            (3, 2, 4),
            (10, 1, 8),
            (11, 10, 16),
            (12, 11, 32),
            (20, 1, 64),
        ];
        let processes = processes.map(|(id, parent, ticks)| (id, Process { parent, ticks }));
        assert_eq!(foreign_ticks(&processes.into(), 10), 1 + 64);
    }

    #[test]
    fn a_process_counts_with_its_children_whatever_its_name() {
        let stat = "7 (a) b (c) S 5 7 7 0 -1 4194304 90 91 92 93 1 2 4 8 20 0 1 0";
        assert_eq!(
            parse(stat),
            Some(Process {
                parent: 5,
                ticks: 15
            })
        );
        assert!(processes().unwrap().contains_key(&std::process::id()));
    }

    #[test]
    fn programs_and_hypervisor_share_the_tolerance_and_swapping_has_none() {
        let is_disturbed = |foreign, stolen, swapped_pages| {
            let later = Counters {
                all: 200,
                stolen,
                foreign,
                swapped_pages,
            };
            later.disturbance_since(&Counters::default(), 5).is_some()
        };
        assert!(!is_disturbed(5, 5, 0));
        assert!(is_disturbed(6, 5, 0));
        assert!(is_disturbed(5, 6, 0));
        assert!(is_disturbed(0, 0, 1));
    }
}
