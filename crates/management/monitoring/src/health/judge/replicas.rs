//! The problems of replication to another site.

use std::time::Duration;

use api::health::Level;
use api::model::{LackLevel, PromotedSite, ReplicaGroup, ReplicaRole};
use api::time::rough_seconds_text;

use super::Finding;

/// The grace period for a switch of a replica group between sites.
const SWITCH_GRACE: Duration = Duration::from_secs(30);
/// The grace period for a replica group that fails to send its recovery points. That failure needs its own finding, because a
/// group that is sent only rarely would be reported as late only after days.
const FAILURE_GRACE: Duration = Duration::from_secs(15 * 60);

pub(super) fn of_sites(failure: &str) -> Finding {
    Finding::new("sites", "", Level::Warning, failure.to_owned())
        .advise("see 'ringfence site list'")
}

pub(super) fn of_group(group: &ReplicaGroup) -> impl Iterator<Item = Finding> {
    role(group)
        .or_else(|| late(group))
        .or_else(|| failing(group))
        .into_iter()
        .chain(unconfirmed(group))
        .chain(lacks(group))
        .chain(incomplete(group))
}

fn unconfirmed(group: &ReplicaGroup) -> Option<Finding> {
    let ReplicaGroup { name, site, .. } = group;
    group.unconfirmed.then(|| {
        let what = format!(
            "site {site} has not answered since this site started, and may serve replica \
             group {name} too"
        );
        Finding::new("replica-unconfirmed", name, Level::Warning, what).advise(format!(
            "before you start guests here, run 'ringfence replica list' at site {site}"
        ))
    })
}

fn why(group: &ReplicaGroup) -> String {
    group
        .failure
        .as_ref()
        .map_or_else(String::new, |failure| format!(": {failure}"))
}

/// Reports a group whose sites have diverged, or that neither site serves.
fn role(group: &ReplicaGroup) -> Option<Finding> {
    let ReplicaGroup { name, site, .. } = group;
    if let Some((what, advice)) = group.open_choice() {
        let kind = if group.both_are_replicas {
            "replica-switch"
        } else {
            "replica-conflict"
        };
        return Some(Finding::new(kind, name, Level::Critical, what).advise(advice));
    }
    let conflict = |level, what| Finding::new("replica-conflict", name, level, what);
    let closed =
        |what| Finding::new("replica-switch", name, Level::Critical, what).after(SWITCH_GRACE);
    if let (ReplicaRole::Replica, Some(first)) = (group.role, group.served_twice.first()) {
        let volumes = api::names::first_few(group.served_twice.iter().map(String::as_str));
        let what =
            format!("both sites serve {volumes}, and the fences of site {site} do not apply here");
        return Some(conflict(Level::Critical, what).advise(format!(
            "stop the guests here, take a snapshot, and run '{}'",
            advice::command!("replica adopt {} --from {}", first, site)
        )));
    }
    let rejoin = format!(
        "run '{}' here, which keeps this site's data in a snapshot",
        advice::command!("replica rejoin {}", name)
    );
    Some(match (group.role, group.conflict) {
        (ReplicaRole::Primary, Some(PromotedSite::Other)) => {
            conflict(Level::Critical, format!("site {site} was promoted, and both sites serve replica group {name}")).advise(format!("stop the guests here, and {rejoin}"))
        }
        (_, Some(PromotedSite::Other)) => conflict(Level::Critical, format!("replica group {name} is not served here, because site {site} was promoted")).advise(rejoin),
        (_, Some(PromotedSite::This)) => conflict(Level::Warning, format!("replica group {name} is not replicated, because site {site} still has its own data"))
            .advise(format!(
                "stop the guests at site {site}, and run '{}' there",
                advice::command!("replica rejoin {}", name)
            )),
        (ReplicaRole::Primary | ReplicaRole::Replica, None) => return None,
        (ReplicaRole::Superseded, None) => closed(format!("no site serves replica group {name}")).advise(format!(
            "run '{}' here",
            advice::command!("replica promote {}", name)
        )),
        (ReplicaRole::Leaving, None) => closed(format!("no site serves replica group {name}, because its switch to site {site} has not finished{}", why(group)))
            .advise(format!(
                "it continues by itself; to serve the group here again, run '{}'",
                advice::command!("replica switch {} --cancel", name)
            )),
        (ReplicaRole::HandingOver, None) => closed(format!("site {site} has not confirmed that it serves replica group {name}{}", why(group)))
            .advise(format!(
                "the switch continues by itself; if site {site} is lost, run '{}' here",
                advice::command!("replica promote {} --force", name)
            )),
    })
}

fn late(group: &ReplicaGroup) -> Option<Finding> {
    let ReplicaGroup { name, site, .. } = group;
    let age = rough_seconds_text(group.age_s);
    let what = match group.last_point {
        Some(_) if group.dated_in_future => format!(
            "the last recovery point of replica group {name} is dated in the future, so its age is not known{}",
            why(group)
        ),
        Some(_) => format!(
            "the last recovery point of replica group {name} is {age} old{}",
            why(group)
        ),
        None => format!(
            "the first copy of replica group {name} is not complete after {age}{}",
            why(group)
        ),
    };
    let advice = match (group.role, &group.failure) {
        (ReplicaRole::Replica, None) => {
            format!(
                "run '{}' at site {site}",
                advice::command!("replica show {}", name)
            )
        }
        _ if group.paused => {
            format!(
                "it is paused; run '{}'",
                advice::command!("replica set {} --pause off", name)
            )
        }
        (_, None) => format!(
            "a transfer is running; if transfers take this long as a rule, raise its --rate, or send less often with '{}'",
            advice::command!("replica set {} --every TIME", name)
        ),
        (_, Some(_)) => "the transfer continues by itself when the cause is gone".to_owned(),
    };
    let (what, advice) = match group.clock_difference() {
        Some(difference) if group.role == ReplicaRole::Replica => (
            format!("{what}; {difference}"),
            "correct the clock that is wrong, because the primary dates the points".to_owned(),
        ),
        _ => (what, advice),
    };
    group
        .is_late()
        .then(|| Finding::new("replica-late", name, Level::Warning, what).advise(advice))
}

fn failing(group: &ReplicaGroup) -> Option<Finding> {
    let (name, failure) = (&group.name, group.failure.as_ref()?);
    let what = format!("replica group {name} gets no recovery point: {failure}");
    let finding = Finding::new("replica-failing", name, Level::Warning, what);
    Some(
        finding
            .advise("the transfer continues by itself when the cause is gone")
            .after(FAILURE_GRACE),
    )
}

fn incomplete(group: &ReplicaGroup) -> Option<Finding> {
    let (name, volumes) = (&group.name, group.left_out.join(","));
    let what = format!(
        "volumes of replica group {name} were deleted and created again, and are not replicated: {volumes}"
    );
    let advice = format!(
        "run '{}', or the same with --remove to leave them out",
        advice::command!("replica set {} --add {}", name, volumes)
    );
    (!volumes.is_empty())
        .then(|| Finding::new("replica-incomplete", name, Level::Warning, what).advise(advice))
}

fn lacks(group: &ReplicaGroup) -> Option<Finding> {
    let lacks = Vec::from_iter(
        group
            .lacks
            .iter()
            .filter(|it| it.level != LackLevel::Note)
            .map(|it| it.what.as_str()),
    );
    let site = match group.role {
        ReplicaRole::Replica => "this site".to_owned(),
        _ => format!("site {}", group.site),
    };
    let what = format!(
        "{site} is not ready to take replica group {} over: {}",
        group.name,
        lacks.join("; ")
    );
    (!lacks.is_empty()).then(|| {
        Finding::new("replica-lacks", &group.name, Level::Warning, what)
            .advise(format!("correct that at {site}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn group_with(changes: Value) -> ReplicaGroup {
        let mut group = json!({
            "name": "web", "site": "b", "role": "primary", "epoch": 1, "volumes": ["data"], "members": [], "every_s": 300,
            "compress": true, "keep_s": 0, "age_s": 900, "sent_bytes": 0, "wire_bytes": 0, "received_bytes": 0, "lacks": [],
            "test_volumes": [],
        });
        group
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        serde_json::from_value(group).unwrap()
    }

    fn findings(changes: Value) -> Vec<(String, Level)> {
        of_group(&group_with(changes))
            .map(|it| (it.id, it.level))
            .collect()
    }

    #[test]
    fn a_point_that_seems_late_names_the_difference_of_the_clocks() {
        let group =
            group_with(json!({ "role": "replica", "age_s": 7200, "other_clock_ahead_s": -7200 }));
        let what = late(&group).unwrap().what;
        assert!(
            what.contains("the clock of site b is 2") && what.contains("behind"),
            "{what}"
        );
    }

    #[test]
    fn each_state_of_a_group_has_its_problem() {
        assert_eq!(
            findings(json!({ "lacks": [{ "level": "note", "what": "another LUN" }] })),
            []
        );
        for (changes, id, level) in [
            (
                json!({ "age_s": 0, "dated_in_future": true }),
                "replica-late",
                Level::Warning,
            ),
            (
                json!({ "source_went_back": true }),
                "replica-conflict",
                Level::Critical,
            ),
            (
                json!({ "role": "replica", "both_are_replicas": true }),
                "replica-switch",
                Level::Critical,
            ),
            (json!({ "age_s": 901 }), "replica-late", Level::Warning),
            (
                json!({ "failure": "no space" }),
                "replica-failing",
                Level::Warning,
            ),
            (
                json!({ "left_out": ["log"] }),
                "replica-incomplete",
                Level::Warning,
            ),
            (
                json!({ "age_s": 901, "role": "replica" }),
                "replica-late",
                Level::Warning,
            ),
            (
                json!({ "age_s": 901, "conflict": "other" }),
                "replica-conflict",
                Level::Critical,
            ),
            (
                json!({ "conflict": "other", "role": "superseded" }),
                "replica-conflict",
                Level::Critical,
            ),
            (
                json!({ "conflict": "this" }),
                "replica-conflict",
                Level::Warning,
            ),
            (
                json!({ "role": "leaving" }),
                "replica-switch",
                Level::Critical,
            ),
            (
                json!({ "role": "handing-over" }),
                "replica-switch",
                Level::Critical,
            ),
            (
                json!({ "lacks": [{ "level": "warning", "what": "no quorum" }] }),
                "replica-lacks",
                Level::Warning,
            ),
        ] {
            assert_eq!(findings(changes), [(format!("{id}:web"), level)]);
        }
    }
}
