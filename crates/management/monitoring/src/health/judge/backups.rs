//! Backups that fail or are no longer made, and restores that have not ended.

use api::health::Level;
use api::labels::RESTORING;
use api::model::{BackupState, Volume};
use api::time::rough_seconds_text;
use jiff::Timestamp;

use super::Finding;

/// At most one finding for each backup directory, even if several sets of volumes are backed up to it.
pub(super) fn findings(all: &[BackupState], now: Timestamp) -> Vec<Finding> {
    let mut found = Vec::from_iter(all.iter().filter_map(|it| finding(it, now)));
    found.sort_by(|a, b| a.id.cmp(&b.id));
    found.dedup_by(|a, b| a.id == b.id);
    found
}

fn finding(state: &BackupState, now: Timestamp) -> Option<Finding> {
    let BackupState {
        directory, volumes, ..
    } = state;
    let age = match state.last_good {
        Some(_) => format!(
            "the last good one is {} old",
            rough_seconds_text(state.age_s(now))
        ),
        None => "none has succeeded yet".to_owned(),
    };
    let (what, remedy) = match &state.failure {
        Some(why) => (
            format!("has failed, and {age} ({why})"),
            "remove the cause, and repeat the backup",
        ),
        None if state.age_s(now) > state.warn_after_s?.into() => (
            format!("is overdue: {age}"),
            "check that the directory is mounted and its timer is enabled on each server ('systemctl list-timers')",
        ),
        None => return None,
    };
    let what = format!("the backup of {volumes} to {directory} {what}");
    Some(
        Finding::new("backup", directory, Level::Warning, what).advise(format!(
            "{remedy}; if it is no longer wanted, run '{}'",
            advice::command!("backup forget {}", directory)
        )),
    )
}

pub(super) fn restoring(volume: &Volume) -> Option<Finding> {
    let name = &volume.name;
    (volume.labels.contains_key(RESTORING) && volume.replica_of.is_none()).then(|| {
        let what = format!("volume {name} is not completely restored, so it is not backed up");
        Finding::new("restore", name, Level::Warning, what)
            .advise("let the command that restores it end, or repeat it; or delete the volume")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_a_problem_when_it_has_failed_or_is_too_old() {
        let time = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
        #[rustfmt::skip]
        let table = [
            // good     failure       warns  now  problem
            (Some(10),  None,         true,  58,  None),
            (Some(10),  None,         true,  59,  Some("is overdue: the last good one is 2 days old")),
            (Some(10),  None,         false, 999, None),
            (Some(10),  Some("full"), true,  34,  Some("has failed, and the last good one is 24 hours old (full)")),
            (None,      None,         true,  48,  None),
            (None,      None,         true,  49,  Some("is overdue: none has succeeded yet")),
        ];
        for (good, failure, warns, now, problem) in table {
            let state = BackupState {
                directory: "/backup".into(),
                volumes: "all volumes".into(),
                last_good: good.map(time),
                first: time(0),
                failure: failure.map(str::to_owned),
                warn_after_s: warns.then_some(48 * 3600),
            };
            let found = findings(&[state.clone(), state], time(now));
            let expected = problem.map(|it| format!("the backup of all volumes to /backup {it}"));
            assert_eq!(
                Vec::from_iter(found.into_iter().map(|it| it.what)),
                Vec::from_iter(expected)
            );
        }
    }
}
