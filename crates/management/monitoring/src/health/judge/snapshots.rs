//! Snapshots that are lost or at risk, rollbacks, and the clones and views that depend on snapshots.

use std::time::Duration;

use api::health::Level;
use api::model::{JobKind, JobStatus, Matching, Origin, Schedule, Volume, VolumeHealth};
use api::names::first_few;
use api::names::tenant;
use api::size::HumanSize;
use jiff::Timestamp;
use volume_manager::config::StoreKind;
use volume_manager::pool::stores::MisplacedStore;

use super::Finding;

const AT_RISK: &str = "snapshots-at-risk";
const WITHOUT_ORIGIN: &str = "origin-unavailable";
const NOT_ZEROED: &str = "zeroing-stalled";
/// The grace period for a snapshot schedule that is late. A schedule is late for a moment after each start of the daemon.
const LATE: Duration = Duration::from_secs(30);

/// Reports a store that cannot be used. That is critical for every kind of store except the checksums', which guests do not need.
pub(super) fn of_store(store: &Volume, owner: &str) -> Option<Finding> {
    let has_lost_keys = store.keys.is_some_and(|keys| keys.current < keys.needed);
    let is_down =
        has_lost_keys || matches!(store.health, VolumeHealth::NotServed | VolumeHealth::Failed);
    let reason = store.reason.as_deref().unwrap_or("its devices are missing");
    is_down.then(|| match StoreKind::in_name(&store.name) {
        Some((_, StoreKind::Clone)) => without_origin(owner, None, reason),
        Some((_, StoreKind::Zeroing)) => not_zeroed(owner, reason),
        Some((_, StoreKind::Checksums)) => Finding::new(
            "verify",
            owner,
            Level::Warning,
            format!("the checksums of volume {owner} cannot be used ({reason})"),
        )
        .advise("bring its devices back; the next verification makes them again"),
        _ => at_risk(owner, reason),
    })
}

/// Removes duplicates, because a volume and its store may both report the store's failure.
pub(super) fn once_each(findings: impl Iterator<Item = Finding>) -> impl Iterator<Item = Finding> {
    let mut seen = std::collections::BTreeSet::new();
    findings.filter(move |it| {
        ![AT_RISK, WITHOUT_ORIGIN, NOT_ZEROED]
            .iter()
            .any(|kind| it.id.starts_with(kind))
            || seen.insert(it.id.clone())
    })
}

/// The finding for a store whose metadata (its table or map) has no second copy on each device, because that copy could not be
/// written.
pub fn single_map(store: &str, reason: &str) -> Finding {
    let what = format!(
        "the map in {store} is stored only once on each of its devices, and has no duplicate for a bad sector ({reason})"
    );
    Finding::new("map-not-duplicated", store, Level::Warning, what)
        .advise("make room on its devices ('ringfence pool space') or bring them back; the duplicate is then written automatically")
}

/// The finding for a store that is on another server than its volume.
pub fn misplaced_store(misplaced: &MisplacedStore) -> Finding {
    let MisplacedStore {
        store,
        volume,
        is_on,
        belongs_on,
        is_moving,
    } = misplaced;
    let what = format!(
        "{store} has a copy on server {is_on} instead of {belongs_on}, so writes to volume {volume} can depend on {is_on}"
    );
    let finding = Finding::new("store-misplaced", store, Level::Warning, what);
    match is_moving {
        true => finding.advise(format!(
            "wait until the pool has moved it; '{}' shows the progress",
            advice::command!("job show {}", store)
        )),
        false => finding.advise(format!(
            "bring missing devices back, or make room on {belongs_on} ('ringfence pool space'); the pool then moves it automatically"
        )),
    }
}

fn at_risk(owner: &str, reason: &str) -> Finding {
    let what = format!(
        "the snapshot store of volume {owner} cannot be used, so writes to the volume wait, or lose its snapshots if a disk is \
         dead ({reason})"
    );
    Finding::new(AT_RISK, owner, Level::Critical, what).advise(format!(
        "bring its server or its devices back ('ringfence device list'), or delete the snapshots that '{}' shows",
        advice::command!("snapshot list {}", owner)
    ))
}

fn without_origin(name: &str, origin: Option<&Origin>, reason: &str) -> Finding {
    let what = match origin.is_some_and(|origin| origin.view) {
        true => format!("view {name} cannot be read ({reason})"),
        false => {
            format!("clone {name} cannot be filled, and I/O to its unfilled part fails ({reason})")
        }
    };
    let force = origin
        .filter(|origin| !origin.view)
        .and_then(|origin| origin.snapshot.as_ref());
    let force = force.map_or_else(String::new, |it| {
        format!(
            ", or keep what it has: delete the snapshot's views, and run '{}'",
            advice::command!("snapshot delete {} --force", it)
        )
    });
    Finding::new(WITHOUT_ORIGIN, name, Level::Critical, what).advise(format!(
        "bring missing devices back or make room; if the data is lost, delete the volume{force}"
    ))
}

fn not_zeroed(name: &str, reason: &str) -> Finding {
    let what = format!("volume {name} cannot be zeroed, and I/O to its new space fails ({reason})");
    Finding::new(NOT_ZEROED, name, Level::Critical, what).advise(format!(
        "bring missing devices back or make room; if the map is damaged or out of date, stop the guests and run \
         '{}', whose help has other choices",
        advice::command!("volume accept-older-data {} --zero unmarked", name)
    ))
}

/// Reports a thin clone whose job has stalled although its snapshot can be read. The cause is then a lack of space.
fn without_room(clone: &Volume) -> Option<Finding> {
    let (name, job) = (&clone.name, clone.job.as_ref()?);
    let is_stalled = (job.job, job.state) == (JobKind::Clone, JobStatus::Stalled);
    (clone.thin && is_stalled && clone.origin.as_ref()?.trouble.is_none()).then(|| {
        let what = format!("clone {name} waits for room to be filled; all its data can be read, and writes to its unfilled part fail");
        Finding::new("job-stalled", &format!("{name}:{}", job.job), Level::Warning, what)
            .advise("make room ('ringfence pool space'), and the job continues automatically")
    })
}

pub(super) fn of_volume(volume: &Volume) -> Vec<Finding> {
    let name = &volume.name;
    let origin = volume.origin.as_ref();
    let mut found = Vec::from_iter(
        origin.and_then(|it| Some(without_origin(name, origin, it.trouble.as_deref()?))),
    );
    found.extend(
        volume
            .zeroing
            .as_ref()
            .and_then(|it| Some(not_zeroed(name, it.trouble.as_deref()?))),
    );
    found.extend(without_room(volume));
    let Some(snapshots) = &volume.snapshots else {
        return found;
    };
    if let Some(first) = snapshots.lost.first() {
        let what = format!(
            "volume {name} has lost snapshots: {}",
            first_few(snapshots.lost.iter().map(String::as_str))
        );
        found.push(
            Finding::new("snapshot-lost", name, Level::Warning, what).advise(format!(
                "'{}' says why; take a new one if you need it, and run '{}'",
                advice::command!("snapshot list {}", name),
                advice::command!("snapshot delete {}@{}", name, first)
            )),
        );
    }
    found.extend(
        snapshots
            .trouble
            .as_deref()
            .map(|reason| at_risk(name, reason)),
    );
    if let Some(reason) = &snapshots.shortage {
        let left = snapshots
            .free_bytes
            .unwrap_or(0)
            .saturating_sub(snapshots.reserved_bytes);
        let what = format!(
            "the snapshots of volume {name} have {} left and cannot get more, so the oldest will be lost ({reason})",
            HumanSize(left)
        );
        found.push(
            Finding::new("snapshot-space", name, Level::Warning, what)
                .advise("delete snapshots, or add a device ('ringfence device add')"),
        );
    }
    if let Some(rollback) = &snapshots.rollback {
        let snapshot = &rollback.snapshot;
        let what = format!(
            "volume {name} is being rolled back to snapshot {snapshot}, and its data is not served"
        );
        found.push(match &rollback.stalled {
            None => Finding::new("rollback", name, Level::Warning, what).advise(format!(
                "wait; '{}' shows the progress",
                advice::command!("volume show {}", name)
            )),
            Some(reason) => Finding::new("rollback", name, Level::Critical, format!("{what}; that has stalled ({reason})")).advise(format!(
                "remove that cause, for example by bringing missing devices back or making room; as a last resort, accept a \
                 mixture of old and new data with '{}'",
                advice::command!("snapshot delete {}@{} --force", name, snapshot)
            )),
        });
    }
    found
}

pub(super) fn of_schedule(schedule: &Schedule, now: Timestamp) -> Option<Finding> {
    let name = &schedule.name;
    let warning = |what| Finding::new("snapshot-schedule", name, Level::Warning, what);
    if let Some(failure) = &schedule.failure {
        return Some(
            warning(format!("schedule {name} fails: {failure}")).advise(format!(
                "remove the cause, and the daemon tries again within a minute; or run '{}'",
                advice::command!("snapshot unschedule {}", name)
            )),
        );
    }
    let is_narrow = |it: &&Matching| !tenant::split(&it.prefix).1.is_empty() || it.label.is_some();
    if let Some(matching) = schedule.matching.as_ref().filter(is_narrow)
        && schedule.volumes.is_empty()
    {
        return Some(
            warning(format!(
                "schedule {name} takes no snapshots, because no volume matches {matching}"
            ))
            .advise(format!(
                "compare it with 'ringfence volume list'; if it is wrong, run '{}'",
                advice::command!("snapshot unschedule {}", name)
            )),
        );
    }
    let is_late = !schedule.suspended && now.as_second() - schedule.next.as_second() > 2;
    is_late.then(|| {
        warning(format!("schedule {name} has not taken the snapshot that was due at {:.0}", schedule.next))
            .advise("a snapshot waits for other changes of its volumes, such as 'volume grow', and for devices that hang")
            .after(LATE)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_that_is_stuck_is_a_problem_without_a_failure() {
        let time = |seconds| Timestamp::from_second(seconds).unwrap();
        let schedule = Schedule {
            suspended: false,
            name: "db-1h".into(),
            volumes: vec!["db".into()],
            matching: None,
            skipped: Vec::new(),
            domain: None,
            every_s: 3600,
            calendar: None,
            keep: 1,
            last: Some(time(0)),
            next: time(3600),
            failure: None,
        };
        assert_eq!(of_schedule(&schedule, time(3601)), None);
        let late = of_schedule(&schedule, time(3700)).unwrap();
        assert_eq!((&*late.id, late.grace), ("snapshot-schedule:db-1h", LATE));
    }
}
