//! The maintenance of one server or of the witness: the state that the pool stores, and the function that decides the next step.
//! That function gets the time as an argument.

use api::events::Operator;
use api::failure::{Code, Failure};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use volume_manager::Feature;

/// How long a maintenance stays stored after its deadline (`Stored::until`). The waiting client can then still read the
/// obstacles, and cancel the maintenance.
const CANCEL_PATIENCE: SignedDuration = SignedDuration::from_secs(60);

/// What a standby asks of the active server. The answer is a `Result` with an [`api::model::Maintenance`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The server or the witness.
    pub server: String,
    /// Whether to show, begin or cancel the maintenance.
    pub action: Action,
    /// The operator who gave the command.
    pub by: Operator,
    /// The names of the volumes and guests whose interruption the operator accepts (`--accept-pause`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<String>,
    /// The time within which the handover must begin, in milliseconds from now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// Splits a comma-separated list of names.
pub fn names_in(list: Option<&str>) -> Vec<String> {
    list.into_iter()
        .flat_map(|it| it.split(','))
        .map(str::to_owned)
        .collect()
}

/// Refuses `--accept-pause` if `server`, which understands `features`, is too old to honour it.
///
/// # Errors
/// The server runs version 0.2.0, which is the last one without [`Feature::DuplicateMetadata`].
pub fn check_accepts(server: &str, features: &[String]) -> Result<(), Failure> {
    match crate::proof::missing_features(features).contains(&Feature::DuplicateMetadata) {
        false => Ok(()),
        true => Err(Failure::refused(format!(
            "{server} runs a version that knows no --accept-pause"
        ))
        .with_code(Code::ServerTooOld)
        .advise("use --dry-run and 'ringfence server switch' until it is upgraded")),
    }
}

/// See [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Only report the state.
    Show,
    /// Begin the maintenance, unless it has begun already.
    Begin,
    /// End the maintenance now.
    Cancel,
}

/// The maintenance that is under way. A pool has at most one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// The server or the witness.
    pub server: String,
    /// When it was requested.
    pub since: Timestamp,
    /// The identity of that computer's daemon at the time of the request: see [`process`].
    pub process: Option<String>,
    /// The computer may be stopped now.
    pub is_ready: bool,
    /// The names of the volumes and guests whose interruption the operator accepts (`--accept-pause`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<String>,
    /// The guests that were logged in when the server handed the pool over. The maintenance is ready only when they have logged
    /// in at the successor.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expected: Vec<String>,
    /// No handover begins after this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// What the active server sees of the computer in maintenance.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen<'a> {
    /// The identity of that computer's daemon, if it answers: see [`process`].
    pub process: Option<&'a str>,
    /// The computer in maintenance is the active server.
    pub is_active: bool,
    /// The computer could be stopped now without interrupting a volume or guest, other than the accepted ones.
    pub can_go: bool,
    /// All devices of that computer are back, or the pool has waited long enough for them.
    pub has_devices: bool,
    /// The present time.
    pub now: Timestamp,
}

/// What the active server has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing now.
    Wait,
    /// Let a standby take over.
    HandOver,
    /// Record whether the computer may stop.
    SetReady(bool),
    /// End the maintenance.
    End,
}

impl Stored {
    /// Whether the daemon that answers was started after the request.
    pub fn has_restarted(&self, process: Option<&str>) -> bool {
        process.is_some() && process != self.process.as_deref()
    }

    /// The next step.
    pub fn step(&self, seen: Seen<'_>) -> Step {
        let overdue = self
            .until
            .filter(|it| seen.is_active && *it <= seen.now)
            .map(|it| seen.now.duration_since(it));
        match seen {
            _ if self.has_restarted(seen.process) => {
                if seen.has_devices {
                    Step::End
                } else {
                    Step::Wait
                }
            }
            // The server in maintenance was ready, but has since taken over from a server that failed. It must no longer be
            // stopped.
            Seen {
                is_active: true, ..
            } if self.is_ready => Step::SetReady(false),
            _ if overdue.is_some_and(|it| it >= CANCEL_PATIENCE) => Step::End,
            _ if overdue.is_some() => Step::Wait,
            Seen {
                is_active: true,
                can_go: true,
                ..
            } => Step::HandOver,
            Seen { can_go: true, .. } if !self.is_ready => Step::SetReady(true),
            _ => Step::Wait,
        }
    }
}

/// An identifier of this run of the daemon. It changes with a reboot and with a restart of the service. It stays the same when a
/// server gives up the pool and restarts within its process.
pub fn process() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let status = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The process's start time is field 22. Field 2 is a name in parentheses, which may have spaces.
    let started = status.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    Some(format!("{}/{}/{started}", boot.trim(), std::process::id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_case() {
        for (words, expected) in [
            ("active", Step::Wait),
            ("active can-go", Step::HandOver),
            ("active can-go late", Step::Wait),
            ("active can-go abandoned", Step::End),
            ("", Step::Wait),
            ("can-go", Step::SetReady(true)),
            ("silent can-go", Step::SetReady(true)),
            ("ready can-go", Step::Wait),
            ("ready silent", Step::Wait),
            ("ready active can-go", Step::SetReady(false)),
            ("ready restarted can-go", Step::Wait),
            ("ready restarted devices", Step::End),
            ("restarted active can-go devices", Step::End),
        ] {
            let has = |word| words.split(' ').any(|it| it == word);
            let stored = Stored {
                server: "a".to_owned(),
                since: Timestamp::UNIX_EPOCH,
                process: Some("first".to_owned()),
                is_ready: has("ready"),
                accepted: Vec::new(),
                expected: Vec::new(),
                until: Timestamp::from_second(10).ok(),
            };
            let process =
                (!has("silent")).then_some(if has("restarted") { "second" } else { "first" });
            let seen = Seen {
                process,
                is_active: has("active"),
                can_go: has("can-go"),
                has_devices: has("devices"),
                now: Timestamp::from_second(
                    10 * i64::from(has("late")) + 70 * i64::from(has("abandoned")),
                )
                .unwrap(),
            };
            assert_eq!(stored.step(seen), expected, "{words}");
        }
    }
}
