//! A pure function that decides which lost copies are rebuilt now, so that each case can be tested as a row of a table.

use std::cmp::min;
use std::time::Duration;

use pool_model::repair::RepairState;

/// A device that is absent when the pool is opened gets this long to appear, however long it was absent before.
const AFTER_OPENING: Duration = Duration::from_secs(60);

/// How long a device has been failed or missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Down {
    /// Before this opening of the pool, as far as that was recorded.
    pub(super) before: Duration,
    /// Since this opening.
    pub(super) seen: Duration,
}

impl Down {
    /// How long it is until the copies on the device are rebuilt.
    pub(super) fn left(self, after: Duration) -> Duration {
        let delay = after.saturating_sub(self.before);
        delay
            .max(min(after, AFTER_OPENING))
            .saturating_sub(self.seen)
    }

    /// The seconds to record for the next opening. They change ten times during the delay, since each change is a commit.
    pub(super) fn to_record_s(self, after: Duration) -> u64 {
        let step = (after.as_secs() / 10).max(1);
        min(self.before + self.seen, after).as_secs() / step * step
    }
}

/// What holds for the whole pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    pub(super) is_on: bool,
    pub(super) is_suspended: bool,
    /// Every server understands repair.
    pub(super) is_understood: bool,
    /// A majority of the configuration can be written.
    pub(super) has_quorum: bool,
    /// The pool's limit of jobs. A stalled repair does not count, but a paused one does: a pause is meant to lower the load.
    pub(super) job_limit: usize,
}

/// Whether the replacement of a copy can be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    Fits,
    NoRoom,
    NoDevice,
}

/// A volume with a copy on a device that is failed or missing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lost {
    /// Until the copy is due to be rebuilt.
    pub(super) left: Duration,
    /// Copies that still work.
    pub(super) good_copies: usize,
    /// Together they have all the data.
    pub(super) has_source: bool,
    pub(super) fit: Fit,
    /// The volume's other job, and whether that runs.
    pub(super) job_runs: Option<bool>,
    /// An operator cancelled its repair.
    pub(super) is_cancelled: bool,
    /// The last start failed, and it is too early for the next.
    pub(super) has_failed: bool,
    /// Its job is being started.
    pub(super) is_starting: bool,
}

/// A volume with a repair job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Repairing {
    /// `Running`, `Paused` or `Stalled`.
    pub(super) state: RepairState,
    /// The old copy works and is complete again.
    pub(super) old_is_complete: bool,
    /// The new copy works and is complete.
    pub(super) new_is_complete: bool,
    /// A device of the new copy has been failed or missing for the whole delay.
    pub(super) new_is_lost: bool,
}

/// A volume that repair is concerned with.
#[derive(Clone, Copy, Debug)]
pub(super) enum Case {
    Lost(Lost),
    Repairing(Repairing),
}

/// What is to be done for a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairVerdict {
    /// Nothing now.
    Stay(RepairState),
    /// Start its job.
    Start,
    /// Cancel its job, since the old copy is back.
    KeepOld,
    /// Cancel its job, so that the next one can choose other devices.
    StartOver,
}

/// The verdict for each case. Volumes with the fewest good copies start first.
pub(super) fn decide(policy: Policy, cases: &[Case]) -> Vec<RepairVerdict> {
    let mut verdicts = Vec::with_capacity(cases.len());
    let (mut running, mut queue) = (0, Vec::new());
    for (position, case) in cases.iter().enumerate() {
        verdicts.push(match case {
            Case::Repairing(job) => {
                running += usize::from(job.state != RepairState::Stalled);
                of_job(policy, job)
            }
            Case::Lost(lost) if lost.is_starting => {
                running += 1;
                RepairVerdict::Stay(RepairState::Queued)
            }
            Case::Lost(lost) => {
                let state = of_lost(policy, lost);
                if state == RepairState::Queued {
                    queue.push((lost.good_copies, position));
                }
                RepairVerdict::Stay(state)
            }
        });
    }
    queue.sort_unstable();
    for (_, position) in queue
        .into_iter()
        .take(policy.job_limit.saturating_sub(running))
    {
        verdicts[position] = RepairVerdict::Start;
    }
    verdicts
}

fn of_job(policy: Policy, job: &Repairing) -> RepairVerdict {
    let may_start = policy.is_on && !policy.is_suspended && policy.is_understood;
    let is_about_to_end = job.new_is_complete && job.state == RepairState::Running;
    if !policy.has_quorum {
        RepairVerdict::Stay(job.state)
    } else if job.old_is_complete && !is_about_to_end {
        RepairVerdict::KeepOld
    } else if job.new_is_lost && may_start && job.state != RepairState::Paused {
        RepairVerdict::StartOver
    } else {
        RepairVerdict::Stay(job.state)
    }
}

/// The first thing that keeps the job from starting; `Queued` when there is none.
fn of_lost(policy: Policy, lost: &Lost) -> RepairState {
    let obstacles = [
        (!lost.has_source, RepairState::NoSource),
        (!policy.is_on, RepairState::Off),
        (policy.is_suspended, RepairState::Suspended),
        (lost.is_cancelled, RepairState::Cancelled),
        (!lost.left.is_zero(), RepairState::Waiting),
        (!policy.is_understood, RepairState::OldServer),
        (!policy.has_quorum, RepairState::NoQuorum),
        (lost.job_runs == Some(true), RepairState::Busy),
        (lost.job_runs == Some(false), RepairState::BlockedByJob),
        (lost.fit == Fit::NoDevice, RepairState::NoDevice),
        (lost.fit == Fit::NoRoom, RepairState::NoRoom),
        (lost.has_failed, RepairState::Failed),
    ];
    let first = obstacles.into_iter().find(|(holds, _)| *holds);
    first.map_or(RepairState::Queued, |(_, state)| state)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pool, then volumes, separated by commas; each is some words that change the plain case.
    fn run(pool: &str, volumes: &str) -> String {
        let policy = Policy {
            job_limit: if pool.contains("limit 1") {
                1
            } else {
                job_engine::DEFAULT_LIMIT
            },
            is_on: !pool.contains("off"),
            is_suspended: pool.contains("suspended"),
            is_understood: !pool.contains("old-head"),
            has_quorum: !pool.contains("no-quorum"),
        };
        let case = |words: &str| {
            let has = |word: &str| words.split(' ').any(|given| given == word);
            let states = [
                RepairState::Running,
                RepairState::Paused,
                RepairState::Stalled,
            ];
            if let Some(state) = states.into_iter().find(|state| has(&state.to_string())) {
                return Case::Repairing(Repairing {
                    state,
                    old_is_complete: has("old-back"),
                    new_is_complete: has("filled"),
                    new_is_lost: has("target-lost"),
                });
            }
            Case::Lost(Lost {
                left: Duration::from_millis(has("early").into()),
                good_copies: 1 + usize::from(has("two-good")),
                has_source: !has("only-copy"),
                fit: match (has("full"), has("confined")) {
                    (true, _) => Fit::NoRoom,
                    (_, true) => Fit::NoDevice,
                    _ => Fit::Fits,
                },
                job_runs: (has("job") || has("halted-job")).then(|| has("job")),
                is_cancelled: has("cancelled"),
                has_failed: has("failed"),
                is_starting: has("starting"),
            })
        };
        let cases: Vec<Case> = volumes.split(", ").map(case).collect();
        let words = decide(policy, &cases)
            .into_iter()
            .map(|verdict| match verdict {
                RepairVerdict::Stay(state) => state.to_string(),
                action => format!("{action:?}"),
            });
        words.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_case() {
        for (pool, volumes, expected) in [
            ("", "due", "Start"),
            ("", "early", "waiting"),
            ("", "early full", "waiting"),
            ("", "only-copy, early only-copy", "no-source no-source"),
            (
                "",
                "full, confined, failed, due",
                "no-room no-device failed Start",
            ),
            ("", "job, halted-job, job full", "busy blocked-by-job busy"),
            ("", "cancelled, due", "cancelled Start"),
            ("off", "due, early, running", "off off running"),
            (
                "suspended",
                "due, early, running",
                "suspended suspended running",
            ),
            ("old-head", "due, early", "old-head waiting"),
            ("no-quorum", "due, running old-back", "no-quorum running"),
            // A device returns.
            ("", "running old-back, paused old-back", "KeepOld KeepOld"),
            ("suspended", "stalled old-back target-lost", "KeepOld"),
            ("", "running old-back filled", "running"),
            ("", "paused old-back filled", "KeepOld"),
            // A second failure.
            ("", "stalled, stalled target-lost", "stalled StartOver"),
            ("", "paused target-lost", "paused"),
            ("suspended", "stalled target-lost", "stalled"),
            ("off", "stalled target-lost", "stalled"),
            // Many volumes.
            ("limit 1", "due, due", "Start queued"),
            (
                "",
                "due, due, due, due, due",
                "Start Start Start Start queued",
            ),
            (
                "",
                "two-good, due, due, due, due",
                "queued Start Start Start Start",
            ),
            (
                "",
                "running, paused, starting, due, due",
                "running paused queued Start queued",
            ),
            (
                "",
                "stalled, running, running, running, due",
                "stalled running running running Start",
            ),
            (
                "",
                "full, full, full, full, due",
                "no-room no-room no-room no-room Start",
            ),
        ] {
            assert_eq!(run(pool, volumes), expected, "{pool}: {volumes}");
        }
    }

    #[test]
    fn the_delay_continues_after_a_restart_but_leaves_devices_a_minute() {
        // The delay, seconds before the restart and since; seconds left and recorded.
        for (after, before, seen, left, recorded) in [
            (600, 0, 0, 600, 0),
            (600, 0, 599, 1, 540),
            (600, 0, 600, 0, 600),
            (600, 0, 9999, 0, 600),
            (600, 300, 100, 200, 360),
            (600, 600, 0, 60, 600),
            (600, 600, 60, 0, 600),
            (5, 5, 2, 3, 5),
        ] {
            let [after, before, seen] = [after, before, seen].map(Duration::from_secs);
            let down = Down { before, seen };
            let found = (down.left(after).as_secs(), down.to_record_s(after));
            assert_eq!(found, (left, recorded), "{down:?}");
        }
    }
}
