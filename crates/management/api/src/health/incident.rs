//! Incidents: each cause with all the problems that follow from it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pool_model::StoreKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Level, Problem};

/// The problems of a volume that a device can cause, the worst first, and how they read in a list.
pub const VOLUME_EFFECTS: [(&str, &str); 6] = [
    ("io-stuck", "with stuck I/O"),
    ("writes-refused", "refusing writes"),
    ("volume-not-served", "not served"),
    ("volume-failed", "without a complete copy"),
    ("keys-majority", "without a majority of the keys"),
    ("volume-degraded", "degraded"),
];
/// More problems of one kind than this, without a known cause, are one incident.
const SEPARATE_MAX: usize = 3;
/// How many names a text lists.
const NAMES_MAX: usize = 5;

/// For the id of each problem whose cause is known, the id of that cause. A cause has no cause itself.
pub type Causes = BTreeMap<String, String>;

/// One thing that has happened, with its consequences.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Incident {
    /// The problem that an operator must deal with. Its level and its text include the consequences.
    #[serde(flatten)]
    pub cause: Problem,
    /// The ids of the other problems that belong to the incident, the worst first.
    pub consequences: Vec<String>,
}

/// The two parts of a problem's id.
pub fn kind_and_object(id: &str) -> (&str, &str) {
    id.split_once(':').unwrap_or((id, ""))
}

/// Whether the problem is that a device does not work as it should.
pub fn is_device_fault(id: &str) -> bool {
    let (kind, _) = kind_and_object(id);
    kind.starts_with("device-") && kind != "device-risk"
}

/// Whether the problem is one of [`VOLUME_EFFECTS`].
pub fn is_volume_effect(id: &str) -> bool {
    let (kind, _) = kind_and_object(id);
    VOLUME_EFFECTS.iter().any(|(effect, _)| *effect == kind)
}

/// `1 volume`, `2 volumes`.
pub fn volumes(count: usize) -> String {
    format!("{count} volume{}", if count == 1 { "" } else { "s" })
}

/// The first few names.
pub fn some(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{}, ...", first.join(", ")),
        _ => names.join(", "),
    }
}

fn objects<'a>(problems: impl IntoIterator<Item = &'a &'a Problem>) -> Vec<&'a str> {
    let ids = problems.into_iter().map(|it| kind_and_object(&it.id).1);
    ids.collect()
}

/// `cause` with the level of its worst effect, and with the volumes that it affects in its text.
pub fn with_effects(cause: &Problem, effects: &[&Problem]) -> Problem {
    let mut all = cause.clone();
    for (kind, words) in VOLUME_EFFECTS {
        let mut names = objects(
            effects
                .iter()
                .filter(|it| kind_and_object(&it.id).0 == kind),
        );
        // Stores and slabs, like `db:snapshots`, are in no list of volumes. Their owners are named only if nothing else is.
        let is_listed = |name: &&str| !name.contains(':');
        if names.iter().any(is_listed) {
            names.retain(is_listed);
            all.what += &format!("; {} {words} ({})", volumes(names.len()), some(&names));
        } else if !names.is_empty() {
            all.what += &format!(
                "; space {words} (of {})",
                some(&StoreKind::owners_for_people(names))
            );
        }
    }
    all.level = effects
        .iter()
        .map(|it| it.level)
        .fold(all.level, Level::max);
    all
}

/// `worst`, whose text also names the `others` of its kind.
pub fn with_others(worst: &Problem, others: &[&Problem]) -> Problem {
    let mut all = worst.clone();
    if !others.is_empty() {
        let names = some(&StoreKind::owners_for_people(objects(others)));
        all.what += &format!("; the same for {} more ({names})", others.len());
    }
    all
}

/// Whether a part has failed. At the same level, that comes before advice about settings.
fn is_failure(id: &str) -> bool {
    let parts = [
        "machine",
        "machine-link",
        "link-bad",
        "head-silent",
        "head-fenced",
        "head-cut-off",
    ];
    parts.contains(&kind_and_object(id).0) || is_device_fault(id) || is_volume_effect(id)
}

/// The incidents, the worst first. `problems` must have the worst first too.
pub(super) fn incidents(problems: &[Problem], causes: &Causes) -> Vec<Incident> {
    let mut effects: BTreeMap<&str, Vec<&Problem>> = BTreeMap::new();
    for problem in problems.iter().filter(|it| !causes.contains_key(&it.id)) {
        effects.insert(&problem.id, Vec::new());
    }
    let mut alone = Vec::new();
    for problem in problems {
        let cause = causes.get(&problem.id);
        match cause.and_then(|cause| effects.get_mut(cause.as_str())) {
            Some(effects) => effects.push(problem),
            None => alone.push(problem),
        }
    }
    let incident = |cause, others: &[&Problem]| Incident {
        cause,
        consequences: others.iter().map(|it| it.id.clone()).collect(),
    };
    let (mut all, mut kinds) = (Vec::new(), BTreeMap::<&str, Vec<&Problem>>::new());
    for problem in alone {
        match effects.get(problem.id.as_str()).filter(|it| !it.is_empty()) {
            Some(effects) => all.push(incident(with_effects(problem, effects), effects)),
            None => kinds
                .entry(kind_and_object(&problem.id).0)
                .or_default()
                .push(problem),
        }
    }
    for same in kinds.into_values() {
        match same.split_first().filter(|_| same.len() > SEPARATE_MAX) {
            Some((worst, others)) => all.push(incident(with_others(worst, others), others)),
            None => all.extend(same.iter().map(|it| incident((*it).clone(), &[]))),
        }
    }
    all.sort_by_cached_key(|Incident { cause, .. }| {
        (
            Reverse((cause.level, is_failure(&cause.id))),
            cause.since,
            cause.id.clone(),
        )
    });
    all
}
