//! Computes when each volume, snapshot store and slab is due under the pool's verification schedule (`pool set --verify-every`).
//!
//! The first verification of each falls at a point in the period that is derived from its UUID. So the verifications are spread
//! over the period, and a restart does not postpone them.

use std::collections::BTreeMap;
use std::sync::Mutex;

use api::events::Operator;
use api::failure::Failure;
use api::health::Level;
use jiff::{SignedDuration, Timestamp};
use monitoring::health::Finding;
use uuid::Uuid;
use volume_manager::VolumeRecord;

use super::schedule::{OVERDUE, RETRY};
use crate::operations::lock;

/// The longest time until the due times are computed again. It is also the least time from the daemon's start until it verifies a
/// volume that has never been verified. A shorter verification period lowers both times.
const PLAN_EVERY: SignedDuration = SignedDuration::from_mins(10);

/// Returns the operator to whom events attribute the verifications that the pool's schedule starts.
pub(super) fn operator() -> Operator {
    Operator::Schedule {
        schedule: "pool-verify-every".to_owned(),
    }
}

/// Whether a volume has no schedule of its own, and is not exempt from the pool's.
pub(in crate::operations) fn follows_pool(record: &VolumeRecord) -> bool {
    record.verify.is_none() && !record.pool_verify.is_exempt && !record.is_view()
}

/// Whether a volume is ready for scheduled verification. Clones, imports and conversions must finish first.
pub(super) fn is_complete(record: &VolumeRecord) -> bool {
    (record.filling().is_none() || record.zeroing().is_some())
        && !record.incomplete
        && record.resume.conversion.is_none()
}

/// When each volume, snapshot store and slab is due under the pool's schedule.
#[derive(Default)]
pub(super) struct PoolSchedule(Mutex<Turns>);

#[derive(Default)]
struct Turns {
    /// The period of the pool's schedule, and the time at which this daemon first read that value.
    period: Option<(SignedDuration, Timestamp)>,
    planned_at: Option<Timestamp>,
    of: BTreeMap<Uuid, Turn>,
}

struct Turn {
    due: Timestamp,
    /// The time of the next attempt, and why the last attempt failed. The reason is `None` if it was cancelled.
    postponed: Option<(Timestamp, Option<String>)>,
}

/// Returns when to verify a volume, store or slab that has never been verified. `since` is when the daemon learned the period.
fn first_turn(uuid: Uuid, period: SignedDuration, since: Timestamp) -> Timestamp {
    let earliest = since + period.min(PLAN_EVERY);
    let period_s = period.as_secs().max(1);
    let point_s = i64::from(uuid.as_fields().0) % period_s;
    earliest + SignedDuration::from_secs((point_s - earliest.as_second()).rem_euclid(period_s))
}

impl PoolSchedule {
    /// Makes the next call of [`Self::begins_planning`] return true.
    pub(super) fn plan_again(&self) {
        lock(&self.0).planned_at = None;
    }

    /// Returns true if it is time to read the settings and [plan](Self::plan) again. It then records `now` as the time of
    /// planning.
    pub(super) fn begins_planning(&self, now: Timestamp) -> bool {
        let mut turns = lock(&self.0);
        let every = turns
            .period
            .map_or(PLAN_EVERY, |(it, _)| it.min(PLAN_EVERY));
        let is_due = turns
            .planned_at
            .is_none_or(|at| now.duration_since(at).abs() >= every);
        if is_due {
            turns.planned_at = Some(now);
        }
        is_due
    }

    /// Computes when each of `parts` is due, for a period of `every_s` seconds. Each part is the UUID of a volume, store or slab,
    /// and the end of its last verification in milliseconds since 1970.
    pub(in crate::operations) fn plan(
        &self,
        every_s: Option<u64>,
        parts: impl Iterator<Item = (Uuid, Option<i64>)>,
        now: Timestamp,
    ) {
        let mut turns = lock(&self.0);
        let mut before = std::mem::take(&mut turns.of);
        let period = every_s.map(|it| SignedDuration::from_secs(it.min(u32::MAX.into()) as i64));
        if turns.period.map(|(period, _)| period) != period {
            turns.period = period.map(|period| (period, now));
            before.clear();
        }
        let Some((period, since)) = turns.period else {
            return;
        };
        for (uuid, last_ms) in parts {
            let last = last_ms.and_then(|ms| Timestamp::from_millisecond(ms).ok());
            let earlier = before.remove(&uuid);
            // Ignore a last verification that lies in the future. Its time was recorded by a clock that was wrong.
            let due = match (last.filter(|last| *last <= now), &earlier) {
                (Some(last), _) => last + period,
                (None, Some(earlier)) => earlier.due,
                (None, None) => first_turn(uuid, period, since).max(now),
            };
            let postponed = earlier.and_then(|it| it.postponed);
            turns.of.insert(uuid, Turn { due, postponed });
        }
    }

    /// Returns the UUIDs that are due for verification, the most overdue first.
    pub(in crate::operations) fn due(&self, now: Timestamp) -> Vec<Uuid> {
        let turns = lock(&self.0);
        let time = |turn: &Turn| turn.postponed.as_ref().map_or(turn.due, |(time, _)| *time);
        let due = turns.of.iter().map(|(uuid, turn)| (time(turn), *uuid));
        let mut due = Vec::from_iter(due.filter(|(time, _)| *time <= now));
        due.sort();
        due.into_iter().map(|(_, uuid)| uuid).collect()
    }

    /// Sets when the volume, store or slab `uuid` is verified next, after a scheduled verification has ended. After a success or
    /// a cancellation, that is one period from now. After a failure, it is at most [`RETRY`] from now.
    pub(super) fn note_end(
        &self,
        uuid: Uuid,
        failure: Option<Failure>,
        is_cancelled: bool,
        now: Timestamp,
    ) {
        let turns = &mut *lock(&self.0);
        let (Some((period, _)), Some(turn)) = (turns.period, turns.of.get_mut(&uuid)) else {
            return;
        };
        match failure {
            None => (turn.due, turn.postponed) = (now + period, None),
            Some(_) if is_cancelled => turn.postponed = Some((now + period, None)),
            Some(failure) => {
                turn.postponed = Some((now + period.min(RETRY), Some(failure.message)))
            }
        }
    }

    /// Returns one health warning that covers all of the pool's scheduled verifications that fail or are overdue.
    pub(super) fn finding(
        &self,
        now: Timestamp,
        name_of: impl Fn(Uuid) -> Option<String>,
    ) -> Option<Finding> {
        let turns = lock(&self.0);
        let (period, _) = turns.period?;
        let mut troubles = turns.of.iter().filter_map(|(uuid, turn)| {
            let trouble = match &turn.postponed {
                Some((_, Some(reason))) => format!("fails: {reason}"),
                _ if now > turn.due + period.max(OVERDUE) => {
                    format!("was due at {:.0}, and has not ended", turn.due)
                }
                _ => return None,
            };
            Some((name_of(*uuid)?, trouble))
        });
        let (name, trouble) = troubles.next()?;
        let more = match troubles.count() {
            0 => String::new(),
            more => format!("; {more} more fail or are late"),
        };
        let what = format!("the pool's scheduled verification of {name} {trouble}{more}");
        Some(Finding::new("verify-schedule", "", Level::Warning, what).advise(
            "remove the cause, and the daemon tries again within 10 minutes; if the disks are too slow for the period, choose a \
             longer one with 'ringfence pool set --verify-every'",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 86_400;
    const MONTH: Option<u64> = Some(30 * DAY_S as u64);

    fn day(number: i64) -> Timestamp {
        Timestamp::from_second((20_000 + number) * DAY_S).unwrap()
    }

    fn uuid(number: u32) -> Uuid {
        Uuid::from_fields(number.wrapping_mul(0x9e37_79b9), 0, 0, &[0; 8])
    }

    #[test]
    fn first_turns_are_spread_over_the_period_and_survive_restarts() {
        let mut verified = BTreeMap::new();
        // The daemon is restarted every day.
        for today in 0..30 {
            let schedule = PoolSchedule::default();
            let parts = (0..2000).map(|it| (uuid(it), verified.get(&uuid(it)).copied()));
            schedule.plan(MONTH, parts, day(today));
            assert!(schedule.due(day(today)).is_empty());
            let due = schedule.due(day(today + 1) + PLAN_EVERY);
            assert!(
                (40..100).contains(&due.len()),
                "{} on day {today}",
                due.len()
            );
            verified.extend(due.iter().map(|it| (*it, day(today + 1).as_millisecond())));
        }
        assert_eq!(verified.len(), 2000);
    }

    #[test]
    fn a_failed_run_is_reported_and_repeated_and_a_cancelled_one_waits_a_period() {
        let schedule = PoolSchedule::default();
        let parts = || (1..=2).map(|it| (uuid(it), Some(day(0).as_millisecond())));
        let problem = |now| schedule.finding(now, |_| Some("db".to_owned()));
        schedule.plan(MONTH, parts(), day(29));
        assert!(schedule.due(day(29)).is_empty());
        assert_eq!((schedule.due(day(30)).len(), problem(day(30))), (2, None));
        schedule.note_end(uuid(1), Some(Failure::failed("no disk")), false, day(30));
        schedule.note_end(uuid(2), Some(Failure::failed("cancelled")), true, day(30));
        schedule.plan(MONTH, parts(), day(30));
        assert!(schedule.due(day(30)).is_empty());
        assert!(
            problem(day(30))
                .unwrap()
                .what
                .ends_with("db fails: no disk")
        );
        assert_eq!(schedule.due(day(31)), [uuid(1)]);
        schedule.note_end(uuid(1), None, false, day(31));
        assert_eq!(
            (schedule.due(day(60)), problem(day(60))),
            (vec![uuid(2)], None)
        );
        assert!(problem(day(61)).unwrap().what.contains("has not ended"));
        schedule.plan(None, parts(), day(61));
        assert_eq!((schedule.due(day(99)), problem(day(99))), (vec![], None));
    }
}
