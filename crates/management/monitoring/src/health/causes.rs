//! Which problems follow from a failed server or device, or from a state of the pool. This groups them into incidents.

use std::collections::BTreeMap;

use api::health::Problem;
use api::health::incident::{Causes, is_device_fault, is_volume_effect, kind_and_object};
use api::model::{Computer, ComputerRole, RiskCause, ServerCause, ServerStatus, Volume};
use jiff::SignedDuration;

/// An effect may be noticed this long before its cause. A problem that began even earlier is not attributed to that cause.
const NOTICED_EARLIER: SignedDuration = SignedDuration::from_secs(15);

/// The kinds of pool-wide problems that the loss of any computer or device can cause.
const POOL_EFFECTS: [&str; 12] = [
    "configuration",
    "domain-draining",
    "keys-copies",
    "machine-loss",
    "machines-votes",
    "pool-unresponsive",
    "quorum-device",
    "repair-no-device",
    "repair-no-room",
    "repair-off",
    "repair-stalled",
    "slab-missing",
];

/// The kinds of device problems that a bad link can cause.
const LINK_EFFECTS: [&str; 3] = ["device-missing", "device-hung", "device-stale"];

/// A problem that can cause others, with the computers and devices that it makes unavailable.
struct Failure<'a> {
    problem: &'a Problem,
    /// The computers that it makes unavailable.
    computers: Vec<&'a str>,
    devices: Vec<&'a str>,
}

impl Failure<'_> {
    fn takes(&self, device: &str) -> bool {
        self.devices.contains(&device)
    }

    fn explains(
        &self,
        problem: &Problem,
        servers: &[ServerStatus],
        computers: &[Computer],
        volumes: &BTreeMap<&str, &Volume>,
    ) -> bool {
        let (kind, object) = kind_and_object(&problem.id);
        let is_new = self.problem.since.duration_since(problem.since) <= NOTICED_EARLIER;
        let is_link = kind_and_object(&self.problem.id).0 == "link-bad";
        match kind {
            _ if is_link && !is_new => false,
            _ if is_link && is_device_fault(&problem.id) => {
                LINK_EFFECTS.contains(&kind) && self.takes(object)
            }
            _ if is_device_fault(&problem.id) => !self.computers.is_empty() && self.takes(object),
            _ if is_volume_effect(&problem.id) => volumes.get(object).is_some_and(|volume| {
                let mut devices = volume.devices.iter().chain(&volume.keys_on);
                let waits_for_operator = volume.keys_doubtful && kind == "volume-not-served";
                !waits_for_operator
                    && (volume.missing_copies > 0 || devices.any(|device| self.takes(device)))
            }),
            "head-silent" | "head-fenced" => self.computers.contains(&object),
            "machine" | "machine-link" => is_link && self.computers.contains(&object),
            "head-standby" => {
                let standby = servers.iter().filter(|server| server.name == object);
                let mut unusable = standby.flat_map(|server| &server.unusable_devices);
                let mut own = computers.iter().filter(|it| it.name == object);
                // A fault in the witness's state directory can cost the standby its majority even if the witness's file is
                // readable, because the file may lack the latest commits.
                let lacks_vote = kind_and_object(&self.problem.id).0 == "state-directory"
                    && servers
                        .iter()
                        .any(|it| it.name == object && it.cause == Some(ServerCause::NoMajority));
                let lacks_it = unusable.any(|device| self.takes(device))
                    || own.any(|it| it.devices.iter().any(|device| self.takes(device)));
                self.computers.contains(&object) || is_new && lacks_it || lacks_vote
            }
            _ => is_new && POOL_EFFECTS.contains(&kind),
        }
    }
}

/// The causes of `problems`. `volumes` must include those that have a problem.
pub fn causes(
    problems: &[Problem],
    servers: &[ServerStatus],
    computers: &[Computer],
    volumes: &[Volume],
) -> Causes {
    let volumes = volumes.iter().map(|it| (it.name.as_str(), it)).collect();
    let is_explained = |problem: &Problem, failures: &[Failure]| {
        failures
            .iter()
            .any(|it| it.explains(problem, servers, computers, &volumes))
    };
    // Handle bad links first, because a bad link can explain an unreachable computer.
    let (links, others): (Vec<_>, Vec<_>) = problems
        .iter()
        .partition(|it| it.id.starts_with("link-bad:"));
    let mut failures = Vec::new();
    for problem in links.into_iter().chain(others) {
        let (kind, name) = kind_and_object(&problem.id);
        let computer = computers.iter().find(|computer| computer.name == name);
        let lost = match kind {
            "link-bad" => {
                Vec::from_iter(behind_link_of(name, computers).map(|it| it.name.as_str()))
            }
            "machine" if !is_explained(problem, &failures) => vec![name],
            "state-directory" if has_sick_witness_file(computer, problems, servers) => vec![name],
            _ => continue,
        };
        let own = computers
            .iter()
            .filter(|it| lost.contains(&it.name.as_str()));
        let devices = Vec::from_iter(own.flat_map(|it| &it.devices).map(String::as_str));
        failures.push(Failure {
            problem,
            computers: lost,
            devices,
        });
    }
    let lost_computers = failures.len();
    for problem in problems.iter().filter(|it| is_device_fault(&it.id)) {
        let (_, device) = kind_and_object(&problem.id);
        if !is_explained(problem, &failures[..lost_computers]) {
            failures.push(Failure {
                problem,
                computers: Vec::new(),
                devices: vec![device],
            });
        }
    }
    let cause_of = |problem: &Problem| {
        let possible = failures
            .iter()
            .filter(|it| it.explains(problem, servers, computers, &volumes));
        // If several failures explain the problem, the latest one counts as its cause.
        let cause = possible.max_by_key(|it| it.problem.since)?;
        Some((problem.id.clone(), cause.problem.id.clone()))
    };
    let mut causes: Causes = problems.iter().filter_map(cause_of).collect();
    for problem in problems {
        let state = explaining_state(problem, servers)
            .or_else(|| explaining_directory(problem, problems, computers));
        if let Some(state) = state
            && problems.iter().any(|it| it.id == state)
            && !causes.contains_key(state)
        {
            causes
                .entry(problem.id.clone())
                .or_insert_with(|| state.to_owned());
        }
    }
    causes
}

/// The computers that the active server cannot reach if the link of computer `name` is bad: only `name`, or all other computers
/// if `name` is the active server.
pub(super) fn behind_link_of<'a>(
    name: &str,
    computers: &'a [Computer],
) -> impl Iterator<Item = &'a Computer> {
    let is_active = computers.iter().any(|it| it.serving && it.name == name);
    computers
        .iter()
        .filter(move |it| (it.name == name) != is_active)
}

/// Whether `computer` is a witness whose device, a file in its state directory, has a fault or is unusable for a standby. The
/// standbys' reports are checked too, because the active server does not notice the fault while the pool commits nothing.
fn has_sick_witness_file(
    computer: Option<&Computer>,
    problems: &[Problem],
    servers: &[ServerStatus],
) -> bool {
    let witness = computer.filter(|it| it.role == ComputerRole::Witness);
    let faults = problems.iter().filter(|it| is_device_fault(&it.id));
    let unusable = servers.iter().flat_map(|it| &it.unusable_devices);
    let mut devices = faults
        .map(|it| kind_and_object(&it.id).1)
        .chain(unusable.map(String::as_str));
    witness.is_some_and(|it| devices.any(|device| it.devices.iter().any(|own| own == device)))
}

/// If a fault in a standby's state directory explains `problem`, returns the ID of that fault's problem.
fn explaining_directory<'a>(
    problem: &Problem,
    problems: &'a [Problem],
    computers: &[Computer],
) -> Option<&'a str> {
    let named = |name: &str| computers.iter().find(|it| it.name == name);
    let explains = |id: &&str| {
        let ("state-directory", standby) = kind_and_object(id) else {
            return false;
        };
        match kind_and_object(&problem.id) {
            ("head-standby", name) => name == standby,
            ("heads", _) => !standby.is_empty(),
            ("machine-loss", name) => {
                named(name).is_some_and(|it| it.risk_cause == Some(RiskCause::NoStandby))
                    && named(standby).is_some_and(|it| it.role == ComputerRole::Server)
            }
            _ => false,
        }
    };
    problems.iter().map(|it| it.id.as_str()).find(explains)
}

/// The ID of a pool-wide condition, other than a failure, that would explain `problem`. The caller checks that it is present.
fn explaining_state(problem: &Problem, servers: &[ServerStatus]) -> Option<&'static str> {
    let lacks_majority = |name: &str| {
        servers
            .iter()
            .any(|it| it.name == name && it.cause == Some(ServerCause::NoMajority))
    };
    match kind_and_object(&problem.id) {
        ("head-standby", name) if lacks_majority(name) => Some("machines-votes"),
        ("pool-space", _) => Some("thin-full"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use api::health::Health;
    use api::health::Level::{self, Critical, Warning};
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;

    fn problem(id: &str, level: Level, since: i64) -> Problem {
        Problem {
            id: id.into(),
            level,
            what: id.into(),
            advice: None,
            since: Timestamp::from_second(since).unwrap(),
        }
    }

    /// Each incident with its level and the number of its consequences. The volumes are on a1 and on b1, which is in computer b.
    fn incidents(problems: Vec<Problem>) -> (Vec<String>, String) {
        let volume = |number| {
            serde_json::from_value(json!({
                "name": format!("v{number}"), "lun": 0, "uuid": "", "naa": "", "state": "online", "reason": null, "size_bytes": 1,
                "block_size_bytes": 512, "layout": "linear", "columns": 1, "stripe_unit_bytes": null, "mirrors": 2, "health": "degraded",
                "persist": "aptpl", "devices": ["a1", "b1"], "keys_on": [], "sessions": 0, "plexes": [], "job": null,
                "keys_doubtful": number == 7,
            }))
            .unwrap()
        };
        let computer = serde_json::from_value(json!({
            "name": "b", "role": "server", "state": "online", "reason": null, "serving": false, "votes": true, "devices": ["b1"],
            "links": [], "encrypted": true, "survives_loss": true, "at_risk": null, "resync_source": false,
        }));
        let volumes: Vec<Volume> = (0..1000).map(volume).collect();
        let standby = serde_json::from_value(json!({
            "head": "b", "state": "standby", "methods": [], "serving": false, "automatic": true, "unusable_devices": ["a1"],
            "cause": "no-majority",
        }));
        let causes = causes(
            &problems,
            &[standby.unwrap()],
            &[computer.unwrap()],
            &volumes,
        );
        let count = problems.len();
        let health = Health::with_causes(problems, &causes, "");
        let covered = health.incidents.iter().map(|it| 1 + it.consequences.len());
        assert_eq!((health.problems.len(), covered.sum()), (count, count));
        let all = health.incidents.iter();
        let all = all.map(|it| {
            format!(
                "{} {} +{}",
                it.cause.level,
                it.cause.id,
                it.consequences.len()
            )
        });
        (all.collect(), health.line)
    }

    fn degraded() -> Vec<Problem> {
        let one = |number| problem(&format!("volume-degraded:v{number}"), Warning, 99);
        (0..1000).map(one).collect()
    }

    #[test]
    fn one_disk_is_one_incident_and_comes_before_an_older_hint() {
        let others = vec![
            problem("qemu-registrants:v1/iqn.x:a", Warning, 0),
            problem("device-failed:b1", Warning, 100),
            problem("machine-loss:a", Warning, 101),
            problem("repair-no-device", Warning, 700),
            problem("head-standby:b", Warning, 102),
        ];
        let (all, line) = incidents([degraded(), others].concat());
        assert_eq!(
            all,
            [
                "WARNING device-failed:b1 +1003",
                "WARNING qemu-registrants:v1/iqn.x:a +0"
            ]
        );
        assert!(
            line.starts_with("WARNING: device-failed:b1; 1000 volumes degraded (v0, "),
            "{line}"
        );
        assert!(line.ends_with("And 1 more: 'ringfence status'"), "{line}");
    }

    #[test]
    fn a_computer_explains_its_server_and_its_devices_and_takes_the_worst_level() {
        let problems = vec![
            problem("machine:b", Warning, 100),
            problem("device-missing:b1", Warning, 99),
            problem("head-silent:b", Warning, 105),
            problem("volume-failed:v3", Critical, 99),
        ];
        assert_eq!(incidents(problems).0, ["CRITICAL machine:b +3"]);
    }

    #[test]
    fn a_bad_link_explains_what_is_behind_it_but_no_failed_disk() {
        let mut problems = vec![
            problem("head-silent:b", Warning, 98),
            problem("volume-degraded:v3", Warning, 99),
            problem("link-bad:b", Warning, 100),
            problem("device-missing:b1", Warning, 101),
        ];
        assert_eq!(incidents(problems.clone()).0, ["WARNING link-bad:b +3"]);
        problems[3] = problem("device-failed:b1", Warning, 101);
        assert_eq!(
            incidents(problems).0,
            ["WARNING link-bad:b +1", "WARNING device-failed:b1 +1"]
        );
    }

    #[test]
    fn a_state_of_the_pool_explains_its_warnings_but_hides_no_loss() {
        let problems = vec![
            problem("head-standby:b", Warning, 1),
            problem("machines-votes", Warning, 2),
            problem("pool-space", Warning, 3),
            problem("thin-full", Critical, 4),
            problem("snapshot-lost:v1", Warning, 5),
        ];
        assert_eq!(
            incidents(problems).0,
            [
                "CRITICAL thin-full +1",
                "WARNING machines-votes +1",
                "WARNING snapshot-lost:v1 +0"
            ]
        );
    }

    #[test]
    fn no_problem_hides_behind_a_failure_that_is_not_its_cause() {
        let problems = vec![
            problem("device-failed:d9", Warning, 100),
            problem("volume-not-served:v1", Critical, 100),
            problem("machine-loss:a", Warning, 10),
            problem("head-standby:b", Warning, 100),
        ];
        assert_eq!(incidents(problems).0.len(), 4);
    }

    #[test]
    fn a_device_of_another_server_explains_the_standby_that_cannot_use_it() {
        let problems = vec![
            problem("device-failed:a1", Warning, 100),
            problem("head-standby:b", Warning, 102),
        ];
        assert_eq!(incidents(problems).0, ["WARNING device-failed:a1 +1"]);
    }

    #[test]
    fn keys_that_wait_for_an_operator_are_not_blamed_on_a_device() {
        let problems = vec![
            problem("device-failed:b1", Warning, 100),
            problem("volume-not-served:v6", Critical, 100),
            problem("volume-not-served:v7", Critical, 100),
        ];
        assert_eq!(
            incidents(problems).0,
            [
                "CRITICAL device-failed:b1 +1",
                "CRITICAL volume-not-served:v7 +0"
            ]
        );
    }

    #[test]
    fn a_store_is_not_counted_beside_the_volumes() {
        let [cause, volume, store] = [
            "device-failed:b1",
            "volume-degraded:db",
            "volume-degraded:db:snapshots",
        ]
        .map(|id| problem(id, Warning, 0));
        let text = |effects: &[&Problem]| api::health::incident::with_effects(&cause, effects).what;
        assert!(text(&[&volume, &store]).ends_with("; 1 volume degraded (db)"));
        assert!(text(&[&store]).ends_with("; space degraded (of db)"));
    }

    #[test]
    fn many_problems_of_one_kind_are_one_incident_without_a_cause_too() {
        let (all, line) = incidents(degraded());
        assert_eq!(all, ["WARNING volume-degraded:v0 +999"]);
        assert!(line.contains("the same for 999 more"), "{line}");
    }
}
