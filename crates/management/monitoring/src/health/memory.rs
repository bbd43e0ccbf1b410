//! Remembers when each problem began, and applies the grace periods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::health::Problem;
use host::state_file::{Layout, StateFile};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Finding;

const FILE: StateFile<Content> = StateFile::new("health.json")
    .layout(Layout::Compact)
    .expendable()
    .advice("the current problems count as new");

/// The problems of the last health check, with their start times. The start times survive a restart of the daemon.
#[derive(Debug, Default)]
pub struct Memory {
    state: Option<PathBuf>,
    content: Content,
    /// The IDs of the problems that the last check reported. No grace period applies to them any more.
    reported: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    /// When each problem was seen first.
    since: BTreeMap<String, Timestamp>,
}

impl Memory {
    /// Starts without any problems. Use it after a takeover, because the stored problems date from the last time this server was
    /// active.
    pub fn new(state: &Path) -> Memory {
        Memory {
            state: Some(state.to_owned()),
            ..Memory::default()
        }
    }

    /// Loads the start times that the previous daemon stored. If they cannot be read, all current problems count as new.
    pub fn load(state: &Path) -> Memory {
        Memory {
            content: FILE.load_or_ignore(state).unwrap_or_default(),
            ..Memory::new(state)
        }
    }

    /// The objects that had a problem of this kind the last time, perhaps before a restart of the daemon.
    pub fn objects(&self, kind: &str) -> Vec<String> {
        let ids = self.content.since.keys();
        let objects = ids.filter_map(|id| id.strip_prefix(kind)?.strip_prefix(':'));
        objects.map(str::to_owned).collect()
    }

    /// Stores the current findings. Returns as problems those that have outlasted their grace period, or were already reported.
    pub fn note(&mut self, findings: Vec<Finding>, now: Timestamp) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut since = BTreeMap::new();
        for finding in findings {
            // If the clock was set back, the stored start time may lie in the future. It is then replaced by `now`.
            let known = self.content.since.get(&finding.id).copied();
            let first = known.unwrap_or(finding.since.unwrap_or(now)).min(now);
            let lasts = now.duration_since(first).unsigned_abs();
            if lasts >= finding.grace || self.reported.contains(&finding.id) {
                problems.push(Problem {
                    id: finding.id.clone(),
                    level: finding.level,
                    what: finding.what,
                    advice: finding.advice,
                    since: first,
                });
            }
            since.insert(finding.id, first);
        }
        self.reported = problems.iter().map(|problem| problem.id.clone()).collect();
        if since != self.content.since {
            self.content.since = since;
            if let Err(error) = self.store() {
                tracing::warn!(%error, "the current problems cannot be saved for the next start");
            }
        }
        problems
    }

    fn store(&self) -> std::io::Result<()> {
        let Some(state) = &self.state else {
            return Ok(());
        };
        FILE.write_soon(state, &self.content)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use api::health::Level;

    use super::*;

    fn finding(id: &str, grace_s: u64) -> Finding {
        Finding {
            id: id.into(),
            level: Level::Warning,
            what: String::new(),
            advice: None,
            grace: Duration::from_secs(grace_s),
            since: None,
        }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + second).unwrap()
    }

    #[test]
    fn the_time_is_that_of_the_first_look_over_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let since = |problems: Vec<Problem>| problems.iter().map(|p| p.since).collect::<Vec<_>>();
        let mut memory = Memory::load(dir.path());
        assert_eq!(
            since(memory.note(vec![finding("a", 0), finding("b", 30)], at(0))),
            [at(0)]
        );
        let mut memory = Memory::load(dir.path());
        assert_eq!(
            since(memory.note(vec![finding("a", 0), finding("b", 30)], at(29))),
            [at(0)]
        );
        assert_eq!(since(memory.note(vec![finding("b", 30)], at(30))), [at(0)]);
        // Problem "a" had ended, so it gets a new start time.
        assert_eq!(since(memory.note(vec![finding("a", 0)], at(40))), [at(40)]);
    }
}
