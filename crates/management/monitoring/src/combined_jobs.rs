//! Shows the many jobs that work on one device as one job. The pool itself knows only jobs of volumes, stores and slabs.

use std::collections::{BTreeMap, BTreeSet};

use api::model::{Job, JobKind, JobStatus};
use volume_manager::config::StoreKind;

use crate::job_rates::eta_s;

/// The device that a job empties or brings up to date.
fn device_of(job: &Job) -> Option<&String> {
    match (job.job, &job.to[..]) {
        (JobKind::Resync, [only]) => Some(only),
        _ => job.device.as_ref(),
    }
}

/// The name of the combined job that this one is a part of.
pub fn combined_name(job: &Job) -> Option<&str> {
    let of_slab = StoreKind::slab_in_name(&job.volume).map(|_| Job::THIN_VOLUMES);
    device_of(job).map(String::as_str).or(of_slab)
}

/// Whether one command of an operator starts all jobs of this kind for a device at once. The parts of such a combined job are
/// remembered after they have ended, because the operator may still ask for the result.
pub fn is_requested(kind: JobKind) -> bool {
    matches!(kind, JobKind::Replace | JobKind::Evacuate)
}

/// Remembers the parts of each combined job that have ended, so that its percentage does not fall. After a restart, only the
/// remaining parts count.
#[derive(Debug, Default)]
pub struct CombinedJobs {
    /// For each combined job, by name and kind: the size of each part in bytes, by the part's job ID.
    parts: BTreeMap<(String, JobKind), BTreeMap<String, u64>>,
}

impl CombinedJobs {
    /// Records the jobs that a command has started for a device. They replace those of an earlier command.
    pub fn begin(&mut self, device: &str, kind: JobKind, jobs: &[Job]) {
        self.parts
            .retain(|(name, kind), _| name != device || !is_requested(*kind));
        let sizes = jobs.iter().map(|it| (it.id.clone(), it.total_bytes));
        self.parts
            .insert((device.to_owned(), kind), sizes.collect());
    }

    /// The combined jobs with this name: for each, its kind and the job IDs of all its parts. Parts that have ended are included.
    pub fn parts_of(&self, name: &str) -> Vec<(JobKind, Vec<String>)> {
        let named = self.parts.iter().filter(|((own, _), _)| own == name);
        named
            .map(|((_, kind), parts)| (*kind, parts.keys().cloned().collect()))
            .collect()
    }

    /// Takes all current jobs. Returns the combined jobs, followed by the jobs that belong to no combined job.
    pub fn combine(&mut self, jobs: Vec<Job>) -> Vec<Job> {
        let (mut groups, mut single) = (BTreeMap::<_, Vec<Job>>::new(), Vec::new());
        for job in jobs {
            match combined_name(&job).map(str::to_owned) {
                Some(name) => groups.entry((name, job.job)).or_default().push(job),
                None => single.push(job),
            }
        }
        self.parts
            .retain(|key, _| is_requested(key.1) || groups.contains_key(key));
        let combined = groups.into_iter().map(|((name, kind), parts)| {
            let sizes = self.parts.entry((name.clone(), kind)).or_default();
            // If none of the current parts was recorded, the recorded ones belong to an earlier run. This happens when the daemon
            // evacuates a failing disk automatically, because it does not call `begin` then.
            if is_requested(kind) && parts.iter().all(|it| !sizes.contains_key(&it.id)) {
                sizes.clear();
            }
            sizes.extend(parts.iter().map(|it| (it.id.clone(), it.total_bytes)));
            sum(&name, kind, &parts, sizes.values().sum())
        });
        combined.chain(single).collect()
    }
}

/// Builds the combined job. `parts` are the parts that have not ended, and `total_bytes` is the size of all parts.
fn sum(name: &str, kind: JobKind, parts: &[Job], total_bytes: u64) -> Job {
    use JobStatus::{Paused, Queued, Running, Stalled};
    let left_bytes: u64 = parts
        .iter()
        .map(|it| it.total_bytes.saturating_sub(it.done_bytes))
        .sum();
    let mut job = Job::combined(
        kind,
        name,
        total_bytes.saturating_sub(left_bytes),
        total_bytes,
    );
    // The combined job cannot end while one part is stalled or paused, so those states take precedence.
    let mut states = [Stalled, Paused, Running, Queued].into_iter();
    if let Some(first) = states.find_map(|state| parts.iter().find(|it| it.state == state)) {
        job.state = first.state;
        job.reason.clone_from(&first.reason);
        job.waits_for.clone_from(&first.waits_for);
        job.limit_bytes_per_second = first.limit_bytes_per_second;
        job.device = device_of(first).cloned();
    }
    let to = BTreeSet::from_iter(parts.iter().flat_map(|it| &it.to));
    job.to = to.into_iter().cloned().collect();
    let rates = parts.iter().filter_map(|it| it.rate_bytes_per_second);
    job.rate_bytes_per_second = rates.reduce(u64::saturating_add);
    job.eta_s = eta_s(left_bytes, job.rate_bytes_per_second).filter(|_| job.state == Running);
    job
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(volume: &str, kind: JobKind, done_bytes: u64) -> Job {
        Job {
            combined: false,
            device: is_requested(kind).then(|| "d1".to_owned()),
            to: vec!["d3".to_owned()],
            ..Job::combined(kind, volume, done_bytes, 100)
        }
    }

    fn lines(jobs: &[Job]) -> Vec<String> {
        let line = |it: &Job| format!("{} {} {} {}%", it.volume, it.job, it.state, it.percent);
        jobs.iter().map(line).collect()
    }

    #[test]
    fn a_part_that_has_ended_still_counts() {
        let mut all = CombinedJobs::default();
        let (db, mut slab) = (
            part("db", JobKind::Replace, 80),
            part("slab:1", JobKind::Replace, 0),
        );
        let others = [
            part("web", JobKind::Clone, 5),
            part("slab:2", JobKind::Verify, 7),
        ];
        assert_eq!(
            lines(&all.combine([[db, slab.clone()], others].concat())),
            [
                "d1 replace running 40%",
                "thin-volumes verify running 7%",
                "web clone running 5%"
            ]
        );
        slab.state = JobStatus::Paused;
        assert_eq!(lines(&all.combine(vec![slab])), ["d1 replace paused 50%"]);
        let next = part("other", JobKind::Replace, 1);
        assert_eq!(lines(&all.combine(vec![next])), ["d1 replace running 1%"]);
    }

    #[test]
    fn the_next_resync_of_a_device_begins_at_zero() {
        let (mut all, resync) = (CombinedJobs::default(), |name| {
            part(name, JobKind::Resync, 0)
        });
        all.combine(vec![resync("a"), resync("b")]);
        assert_eq!(
            lines(&all.combine(vec![resync("a")])),
            ["d3 resync running 50%"]
        );
        all.combine(Vec::new());
        assert_eq!(
            lines(&all.combine(vec![resync("a")])),
            ["d3 resync running 0%"]
        );
    }
}
