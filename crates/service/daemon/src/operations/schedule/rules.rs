//! When a schedule is due, and which snapshots it deletes.

use std::collections::BTreeMap;

use api::model::{Calendar, Matching};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::calendar::Periods;

/// The format of the timestamp at the end of a snapshot's name.
const STAMP: &str = "-%Y%m%d-%H%M%S";
/// The length of that timestamp once it is formatted.
pub(super) const STAMP_BYTES: usize = 16;

/// The schedules of a pool, by name.
pub(super) type Schedules = BTreeMap<String, Stored>;

/// What a schedule takes snapshots of. Volumes and domains are stored by UUID, so renaming them does not affect the schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Subject {
    /// The UUIDs of the volumes, sorted.
    Volumes(Vec<Uuid>),
    Domain(Uuid),
    Matching(Matching),
}

impl Subject {
    pub(super) fn matching(&self) -> Option<&Matching> {
        match self {
            Subject::Matching(matching) => Some(matching),
            Subject::Volumes(_) | Subject::Domain(_) => None,
        }
    }
}

/// A schedule as the pool stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) of: Subject,
    pub(super) every_s: std::num::NonZeroU32,
    /// The calendar is stored in a separate document, so that older versions do not drop it.
    #[serde(skip)]
    pub(super) calendar: Option<Calendar>,
    pub(super) keep: u16,
    /// When it was created.
    pub(super) created: Timestamp,
    /// When it last took a snapshot of all its volumes.
    pub(super) last: Option<Timestamp>,
}

impl Stored {
    /// The number of the period that `time` is in. Without a calendar, periods count from 1970 in UTC.
    fn period(&self, time: Timestamp) -> i64 {
        match &self.calendar {
            Some(calendar) => Periods::new(calendar, self.every_s).containing(time),
            None => time.as_second().div_euclid(self.every_s.get().into()),
        }
    }

    /// Returns when the next snapshot is or was due. If the clock was set back to an earlier period, a snapshot is due now.
    /// Otherwise a single timestamp from a wrong clock could stop the schedule for years.
    pub(super) fn next(&self, now: Timestamp) -> Timestamp {
        let start = |period: i64| match &self.calendar {
            Some(calendar) => Periods::new(calendar, self.every_s)
                .start(period)
                .unwrap_or(now),
            None => Timestamp::from_second(period * i64::from(self.every_s.get())).unwrap_or(now),
        };
        match self.last {
            None => self.created.min(now),
            Some(last) if self.period(last) > self.period(now) => start(self.period(now)),
            Some(last) => start(self.period(last) + 1),
        }
    }

    /// When the period after the present one begins.
    pub(super) fn following(&self, now: Timestamp) -> Timestamp {
        let done = Stored {
            last: Some(now),
            ..self.clone()
        };
        done.next(now)
    }

    /// Whether this period's snapshot exists already, because an interrupted attempt has taken it. `snapshots` are the names and
    /// times (in milliseconds) of a volume's snapshots that are not lost, oldest first. Only the schedule's newest snapshot is
    /// checked, because after the clock was set back, an older one can have a time in this period too.
    pub(super) fn is_taken<'a>(
        &self,
        schedule: &str,
        snapshots: impl Iterator<Item = (&'a str, i64)>,
        now: Timestamp,
    ) -> bool {
        let newest = snapshots.filter(|(name, _)| is_own(schedule, name)).last();
        newest
            .and_then(|(_, time_ms)| Timestamp::from_millisecond(time_ms).ok())
            .is_some_and(|time| self.period(time) == self.period(now))
    }

    /// How many whole periods have passed since the last snapshot.
    pub(super) fn missed(&self, now: Timestamp) -> i64 {
        self.last
            .map_or(0, |last| (self.period(now) - self.period(last) - 1).max(0))
    }
}

/// Returns the name for a new snapshot. If the clock was set back, the name for `time` may exist already. The next free second is
/// used then.
pub(super) fn free_name(
    schedule: &str,
    mut time: Timestamp,
    exists: impl Fn(&str) -> bool,
) -> String {
    while exists(&snapshot_name(schedule, time))
        && let Ok(later) = time.checked_add(SignedDuration::from_secs(1))
    {
        time = later;
    }
    snapshot_name(schedule, time)
}

fn snapshot_name(schedule: &str, time: Timestamp) -> String {
    format!(
        "{}{}",
        api::names::tenant::split(schedule).1,
        time.strftime(STAMP)
    )
}

/// Whether a snapshot's name consists of the schedule's name and a timestamp.
pub(super) fn is_own(schedule: &str, snapshot: &str) -> bool {
    snapshot
        .strip_prefix(api::names::tenant::split(schedule).1)
        .is_some_and(|stamp| {
            stamp.len() == STAMP_BYTES && jiff::civil::DateTime::strptime(STAMP, stamp).is_ok()
        })
}

/// Returns the snapshots of a volume that the schedule should delete. `snapshots` are ordered oldest first. Each has a flag that
/// is false if the snapshot is lost, which means that its data can no longer be read. Lost snapshots are counted separately, so
/// that they never cause a good one to be deleted.
pub(super) fn expired<'a>(
    schedule: &str,
    keep: u16,
    snapshots: impl DoubleEndedIterator<Item = (&'a str, bool)>,
) -> Vec<&'a str> {
    let (mut good, mut lost, mut expired) = (0, 0, Vec::new());
    for (name, is_good) in snapshots.rev().filter(|(name, _)| is_own(schedule, name)) {
        match (good < keep, is_good) {
            (true, true) => good += 1,
            (true, false) if lost < keep => lost += 1,
            _ => expired.push(name),
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(time: &str) -> Timestamp {
        format!("2026-03-29T{time}Z").parse().unwrap()
    }

    #[test]
    fn an_hourly_schedule_is_due_on_the_hour_whatever_the_clock_does() {
        let mut hourly = Stored {
            of: Subject::Domain(Uuid::nil()),
            every_s: 3600.try_into().unwrap(),
            calendar: None,
            keep: 1,
            created: at("10:20:00"),
            last: None,
        };
        assert_eq!(hourly.next(at("10:20:05")), at("10:20:00"));
        assert_eq!(hourly.next(at("09:00:05")), at("09:00:05"));
        hourly.last = Some(at("10:20:05"));
        for (now, next, missed) in [
            ("10:00:00", "11:00:00", 0),
            ("10:59:59", "11:00:00", 0),
            ("11:59:59", "11:00:00", 0),
            ("14:00:00", "11:00:00", 3),
            ("08:30:00", "08:00:00", 0),
        ] {
            assert_eq!(
                (hourly.next(at(now)), hourly.missed(at(now))),
                (at(next), missed),
                "{now}"
            );
        }
    }

    #[test]
    fn every_period_has_a_snapshot_after_the_clock_was_set_back() {
        let mut hourly = Stored {
            of: Subject::Domain(Uuid::nil()),
            every_s: 3600.try_into().unwrap(),
            calendar: None,
            keep: 24,
            created: at("10:00:00"),
            last: None,
        };
        let mut taken: Vec<(String, i64)> = Vec::new();
        for hour in [10, 11, 12, 13, 10, 11, 12, 13] {
            let now = at(&format!("{hour}:00:00"));
            let is_taken = |taken: &[(String, i64)]| {
                hourly.is_taken(
                    "db",
                    taken.iter().map(|(name, ms)| (name.as_str(), *ms)),
                    now,
                )
            };
            assert!(hourly.next(now) <= now && !is_taken(&taken), "{hour}");
            let name = free_name("db", now, |name| taken.iter().any(|(old, _)| old == name));
            taken.push((name, now.as_millisecond()));
            assert!(
                is_taken(&taken),
                "a second attempt takes no second snapshot"
            );
            hourly.last = Some(now);
        }
        assert_eq!(taken[5].0, "db-20260329-110001");
    }

    #[test]
    fn only_its_own_oldest_snapshots_expire() {
        let own = ["12:00:00", "09:00:00", "10:00:00"].map(|time| snapshot_name("db", at(time)));
        assert_eq!(own[1], "db-20260329-090000");
        let others = [
            "db",
            "db-monday",
            "db-1h-20260329-080000",
            "db-20260329-080000-x",
            "db-20269999-080000",
            "xdb-20260329-080000",
        ];
        let all = || {
            others
                .into_iter()
                .chain(own.iter().map(String::as_str))
                .map(|name| (name, true))
        };
        assert_eq!(expired("db", 1, all()), [&own[1], &own[0]]);
        assert!(expired("db", 3, all()).is_empty());
    }

    #[test]
    fn lost_snapshots_push_no_good_one_out() {
        let names: Vec<String> = (0..6)
            .map(|hour| snapshot_name("db", at(&format!("0{hour}:00:00"))))
            .collect();
        let states = [false, true, false, false, false, true];
        assert_eq!(
            expired("db", 2, names.iter().map(String::as_str).zip(states)),
            [&names[2], &names[0]]
        );
    }
}
