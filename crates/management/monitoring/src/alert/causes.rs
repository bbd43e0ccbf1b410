//! One message for one cause: the consequences of a failed device, server or witness are reported with it.
//!
//! `health` groups problems into incidents again at each check. Here, a problem stays in the same group for as long as it lasts,
//! so no problem is sent twice.

use std::collections::BTreeMap;

use api::health::incident::{
    is_device_fault, is_volume_effect, kind_and_object, with_effects, with_others,
};
use api::health::{Health, Level, Problem};
use api::model::Volume;
use jiff::{SignedDuration, Timestamp};

/// A warning about a volume is delayed this long, in case its cause appears: a device that hangs is reported only after 10 s.
const AWAIT_CAUSE: SignedDuration = SignedDuration::from_secs(15);
/// Volumes may take this long to recover after their device has recovered. After that, their problems are reported separately.
const RECOVERY: SignedDuration = SignedDuration::from_secs(60);
/// A warning about the pool that begins more than this long after its cause gets its own message. An example is a repair that
/// finds no room.
const SAME_TIME: SignedDuration = SignedDuration::from_secs(60);
/// More new problems of one kind than this, without a known cause, are reported together.
const SEPARATE_MAX: usize = 5;

/// Warnings that are expected during a maintenance are sent only if they last this long, or outlast the maintenance by
/// [`RECOVERY`].
const MAINTENANCE: SignedDuration = SignedDuration::from_mins(15);

/// Whether the warning `id` is to be expected while `computer` is in maintenance. `cause` is the ID of the problem that it
/// follows from, if there is one.
fn is_planned(id: &str, cause: Option<&String>, computer: &str) -> bool {
    let is_about_it = |id: &str| {
        let (kind, name) = kind_and_object(id);
        let kinds = [
            "maintenance",
            "machine",
            "head-silent",
            "head-fenced",
            "head-standby",
        ];
        name == computer && kinds.contains(&kind)
    };
    // These kinds of warnings follow from any computer's absence. For example, a standby cannot take over while another computer
    // is away.
    let effects = [
        "head",
        "head-standby",
        "heads",
        "machine-loss",
        "keys-copies",
    ];
    let follows = effects.contains(&kind_and_object(id).0);
    cause.map_or(is_about_it(id) || follows || is_volume_effect(id), |it| {
        is_about_it(it)
    })
}

/// How a problem is reported. It stays that way while the problem lasts.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reported {
    Alone,
    /// As part of the message about its cause, which has this ID.
    With(String),
    /// In one message with the other problems of its kind.
    ByKind,
}

/// Groups problems by cause, and remembers the groups from one health check to the next.
#[derive(Debug, Default)]
pub struct Causes {
    reported: BTreeMap<String, Reported>,
    /// The problems of devices, servers and witnesses by id, and when each was last seen.
    causes: BTreeMap<String, (Problem, Timestamp)>,
    /// When each computer was last seen in maintenance.
    maintained: BTreeMap<String, Timestamp>,
}

impl Causes {
    /// Starts with the IDs of the problems that were reported before the daemon started. These are not grouped.
    pub fn after(told: impl Iterator<Item = String>) -> Self {
        Self {
            reported: told.map(|id| (id, Reported::Alone)).collect(),
            ..Self::default()
        }
    }

    /// Returns the problems to report, one for each group. `volumes` must include the volumes that have a problem. `volumes` is
    /// used only if a device has a problem too.
    pub fn group(&mut self, health: &Health, volumes: &[Volume], now: Timestamp) -> Vec<Problem> {
        let (problems, incidents) = (&health.problems, health.causes());
        let is_cause =
            |p: &&Problem| is_device_fault(&p.id) || kind_and_object(&p.id).0 == "machine";
        let failures: BTreeMap<&str, &Problem> = problems
            .iter()
            .filter(is_cause)
            .map(|p| (p.id.as_str(), p))
            .collect();
        let live: Vec<&Problem> = problems.iter().filter(|p| is_device_fault(&p.id)).collect();
        self.causes
            .retain(|_, (_, seen)| now.duration_since(*seen).abs() < RECOVERY);
        for cause in failures.values() {
            self.causes
                .insert(cause.id.clone(), ((*cause).clone(), now));
        }
        let volumes: BTreeMap<&str, &Volume> = match live.is_empty() {
            true => BTreeMap::new(),
            false => volumes.iter().map(|v| (v.name.as_str(), v)).collect(),
        };
        let device_of = |id: &str| {
            let volume = volumes
                .get(kind_and_object(id).1)
                .filter(|_| is_volume_effect(id))?;
            let used = |cause: &&&Problem| {
                let mut devices = volume.devices.iter().chain(&volume.keys_on);
                devices.any(|device| device == kind_and_object(&cause.id).1)
            };
            // If two of the volume's devices have failed, the later failure counts as the cause.
            let cause = live.iter().filter(used).max_by_key(|cause| cause.since)?;
            Some(Reported::With(cause.id.clone()))
        };
        let incident_of = |problem: &Problem| {
            let cause = failures.get(incidents.get(&problem.id)?.as_str())?;
            // A grouped message lists the affected volumes, but no other effects. So a critical problem that is not about a
            // volume needs its own message.
            let belongs = is_volume_effect(&problem.id)
                || (problem.level < Level::Critical
                    && problem.since.duration_since(cause.since) <= SAME_TIME);
            belongs.then(|| Reported::With(cause.id.clone()))
        };
        let cause_of = |problem: &Problem| device_of(&problem.id).or_else(|| incident_of(problem));
        let maintained = problems
            .iter()
            .filter_map(|it| it.id.strip_prefix("maintenance:"));
        self.maintained
            .extend(maintained.map(|it| (it.to_owned(), now)));
        self.maintained
            .retain(|_, seen| now.duration_since(*seen).abs() < RECOVERY);
        let before = std::mem::take(&mut self.reported);
        let mut new: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for problem in problems {
            let id = problem.id.as_str();
            let mut maintained = self.maintained.keys();
            if !before.contains_key(id)
                && problem.level < Level::Critical
                && now.duration_since(problem.since).abs() < MAINTENANCE
                && maintained.any(|it| is_planned(id, incidents.get(id), it))
            {
                continue;
            }
            let reported = match before.get(id) {
                Some(Reported::With(cause)) if !failures.contains_key(cause.as_str()) => {
                    let recovers = self.causes.contains_key(cause);
                    cause_of(problem).or_else(|| recovers.then(|| Reported::With(cause.clone())))
                }
                Some(known) => Some(known.clone()),
                None if is_device_fault(id) => Some(Reported::Alone),
                None => cause_of(problem),
            };
            let waits = is_volume_effect(id)
                && problem.level < Level::Critical
                && now.duration_since(problem.since).abs() < AWAIT_CAUSE;
            match reported {
                Some(reported) => drop(self.reported.insert(id.to_owned(), reported)),
                None if waits => {}
                None => new.entry(kind_and_object(id).0).or_default().push(id),
            }
        }
        for (kind, ids) in new {
            let mut known = self.reported.iter();
            let together = ids.len() > SEPARATE_MAX
                || known.any(|(id, how)| *how == Reported::ByKind && kind_and_object(id).0 == kind);
            let how = if together {
                Reported::ByKind
            } else {
                Reported::Alone
            };
            self.reported
                .extend(ids.into_iter().map(|id| (id.to_owned(), how.clone())));
        }
        self.summarize(problems)
    }

    fn summarize(&self, problems: &[Problem]) -> Vec<Problem> {
        let mut all: BTreeMap<&str, Problem> = BTreeMap::new();
        let mut effects: BTreeMap<&str, Vec<&Problem>> = BTreeMap::new();
        let mut kinds: BTreeMap<&str, Vec<&Problem>> = BTreeMap::new();
        for problem in problems {
            let (kind, _) = kind_and_object(&problem.id);
            match self.reported.get(&problem.id) {
                Some(Reported::Alone) => drop(all.insert(&problem.id, problem.clone())),
                Some(Reported::With(cause)) => effects.entry(cause).or_default().push(problem),
                Some(Reported::ByKind) => kinds.entry(kind).or_default().push(problem),
                None => {}
            }
        }
        for (id, effects) in effects {
            let Some((cause, _)) = self.causes.get(id) else {
                continue;
            };
            all.insert(id, with_effects(cause, &effects));
        }
        for (kind, members) in kinds {
            // `health.problems` is sorted with the worst first, so the first member is the worst.
            let Some((worst, others)) = members.split_first() else {
                continue;
            };
            let id = kind.to_owned();
            all.insert(
                kind,
                Problem {
                    id,
                    ..with_others(worst, others)
                },
            );
        }
        all.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use api::alert::{Alert, Destination, Message};
    use api::health::Level::{Critical, Warning};
    use serde_json::json;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn problem(id: &str, level: Level, since: i64) -> Problem {
        Problem {
            id: id.into(),
            level,
            what: id.into(),
            advice: None,
            since: at(since),
        }
    }

    fn many(kind: &str, level: Level, since: i64) -> Vec<Problem> {
        let one = |number| problem(&format!("{kind}:v{number}"), level, since);
        (0..150).map(one).collect()
    }

    /// The messages that a series of health checks causes. All volumes are on d1 and d2. Standby b cannot use d1.
    fn messages(looks: &[(i64, &[&[Problem]])]) -> Vec<String> {
        let volume = |number| {
            serde_json::from_value(json!({
                "name": format!("v{number}"), "lun": 0, "uuid": "", "naa": "", "state": "online", "reason": null, "size_bytes": 1,
                "block_size_bytes": 512, "layout": "linear", "columns": 1, "stripe_unit_bytes": null, "mirrors": 2, "health": "degraded",
                "persist": "aptpl", "devices": ["d1", "d2"], "keys_on": [], "sessions": 0, "plexes": [], "job": null,
            }))
            .unwrap()
        };
        let volumes: Vec<Volume> = (0..150).map(volume).collect();
        let standby = serde_json::from_value(json!({
            "head": "b", "state": "standby", "methods": [], "serving": false, "automatic": true, "unusable_devices": ["d1"],
        }));
        let servers: [api::model::ServerStatus; 1] = [standby.unwrap()];
        let mut causes = Causes::default();
        let mut alert = Alert::new("a".into(), Destination::Command("/p".into()), Warning, None);
        let mut sent = Vec::new();
        for (second, problems) in looks {
            let problems = problems.concat();
            let known = crate::health::causes(&problems, &servers, &[], &volumes);
            let health = Health::with_causes(problems, &known, "");
            alert.follow(&causes.group(&health, &volumes, at(*second)), at(*second));
            sent.extend(alert.queue.drain(..).map(|message| match message {
                Message::Begun { problem, .. } => {
                    format!("{second} +{} {}", problem.id, problem.level)
                }
                other => format!("{second} -{}", other.about()),
            }));
        }
        sent
    }

    #[test]
    fn one_message_whether_the_device_or_its_volumes_are_noticed_first() {
        let degraded = many("volume-degraded", Warning, 0);
        let hung = [problem("device-hung:d1", Warning, 0)];
        let looks: [(i64, &[&[Problem]]); 5] = [
            (0, &[&degraded[..70]]),
            (10, &[&hung, &degraded[..100]]),
            (100, &[&hung, &degraded]),
            (105, &[&degraded[..3]]),
            (110, &[]),
        ];
        assert_eq!(
            messages(&looks),
            ["10 +device-hung:d1 WARNING", "110 -device-hung:d1"]
        );
    }

    #[test]
    fn warnings_that_begin_with_a_failure_are_part_of_its_message() {
        let failure = [
            problem("device-failed:d1", Warning, 0),
            problem("machine-loss:a", Warning, 0),
            problem("head-standby:b", Warning, 0),
        ];
        let critical = [problem("configuration", Critical, 5)];
        let later = [problem("repair-no-room", Warning, 600)];
        let looks: [(i64, &[&[Problem]]); 5] = [
            (0, &[&failure]),
            (5, &[&failure, &critical]),
            (600, &[&failure, &later]),
            (605, &[&failure[1..]]),
            (610, &[]),
        ];
        assert_eq!(
            messages(&looks),
            [
                "0 +device-failed:d1 WARNING",
                "5 +configuration CRITICAL",
                "600 -configuration",
                "600 +repair-no-room WARNING",
                "605 -repair-no-room",
                "610 -device-failed:d1"
            ]
        );
        let lost = [
            problem("machine:b", Warning, 0),
            problem("head-silent:b", Warning, 0),
            problem("machine-loss:a", Warning, 0),
        ];
        assert_eq!(
            messages(&[(0, &[&lost]), (100, &[&lost[2..]]), (200, &[])]),
            [
                "0 +machine:b WARNING",
                "100 -machine:b",
                "100 +machine-loss:a WARNING",
                "200 -machine-loss:a"
            ]
        );
    }

    #[test]
    fn a_maintenance_is_reported_only_if_it_lasts_or_something_else_fails() {
        let away = [
            "maintenance:b",
            "machine:b",
            "head-silent:b",
            "machine-loss:a",
            "heads",
            "head",
            "head-standby:d",
        ];
        let away = away.map(|it| problem(it, Warning, 0));
        let back = [problem("volume-degraded:v1", Warning, 0)];
        assert_eq!(
            messages(&[(0, &[&away]), (100, &[&away]), (130, &[&back]), (140, &[])]),
            [""; 0]
        );
        assert_eq!(
            messages(&[(0, &[&away]), (30, &[&back]), (60, &[&back])]),
            ["60 +volume-degraded:v1 WARNING"]
        );
        let other = [problem("device-failed:d9", Warning, 20)];
        assert_eq!(
            messages(&[(0, &[&away]), (20, &[&away[..2], &other])]),
            ["20 +device-failed:d9 WARNING"]
        );
        assert_eq!(
            messages(&[(0, &[&away[..2]]), (900, &[&away[..2]])]),
            ["900 +machine:b WARNING", "900 +maintenance:b WARNING"]
        );
    }

    #[test]
    fn a_second_device_that_takes_the_last_copy_is_critical() {
        let d1 = [problem("device-failed:d1", Warning, 0)];
        let d2 = [problem("device-failed:d2", Warning, 50)];
        let (degraded, failed) = (
            many("volume-degraded", Warning, 0),
            many("volume-failed", Critical, 50),
        );
        let sent = messages(&[(0, &[&d1, &degraded]), (50, &[&d1, &d2, &failed])]);
        assert_eq!(
            sent,
            [
                "0 +device-failed:d1 WARNING",
                "50 +device-failed:d2 CRITICAL"
            ]
        );
    }

    #[test]
    fn no_problem_hides_behind_a_device_that_is_not_its_cause() {
        let other = [problem("device-failed:d9", Warning, 0)];
        let lost = [problem("volume-not-served:v1", Critical, 0)];
        assert_eq!(
            messages(&[(0, &[&other, &lost])]),
            [
                "0 +device-failed:d9 WARNING",
                "0 +volume-not-served:v1 CRITICAL"
            ]
        );
        // The device is back, and the volumes do not recover.
        let d1 = [problem("device-failed:d1", Warning, 0)];
        let degraded = many("volume-degraded", Warning, 0);
        let looks: [(i64, &[&[Problem]]); 5] = [
            (0, &[&d1, &degraded]),
            (30, &[&degraded]),
            (60, &[&degraded]),
            (65, &[&degraded[..1]]),
            (70, &[]),
        ];
        assert_eq!(
            messages(&looks),
            [
                "0 +device-failed:d1 WARNING",
                "60 -device-failed:d1",
                "60 +volume-degraded WARNING",
                "70 -volume-degraded"
            ]
        );
    }
}
