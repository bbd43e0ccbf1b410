//! Schedules whose periods begin at a local time of day, or on the first day of a month.

use std::num::{NonZeroU16, NonZeroU32};

use api::model::{At, Calendar, NewSchedule};
use api::time::Period;
use jiff::civil::{Date, Weekday, date};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

const DAY_S: u64 = 86_400;
const WEEK_S: u64 = 7 * DAY_S;
/// The shortest period that may begin at a time of day. With a shorter one, two periods would begin at the same instant when
/// daylight saving time starts.
const SHORTEST_S: u64 = 2 * 3600;
const EPOCH: Date = date(1970, 1, 1);

/// Returns the calendar that a request asks for: the time of day, time zone and months that align the schedule's periods. Returns
/// `None` if the periods are simply counted from 1970 in UTC.
pub(super) fn of(new: &NewSchedule, period: Period) -> Result<Option<Calendar>, String> {
    let months = match period {
        Period::Months(months) => NonZeroU16::new(months),
        Period::Seconds(_) => None,
    };
    let Some(at) = &new.at else {
        if new.time_zone.is_some() {
            return Err("a time zone needs a time of day: give --at too".to_owned());
        }
        return Ok(months.map(|_| Calendar {
            months,
            at: At::default(),
            time_zone: "UTC".to_owned(),
        }));
    };
    let (mut at, seconds): (At, _) = (at.parse()?, period.seconds());
    if !seconds.is_multiple_of(DAY_S) && (seconds < SHORTEST_S || !DAY_S.is_multiple_of(seconds)) {
        return Err(format!(
            "a period of {period} cannot begin at a time of day: give whole days, weeks or months, or a part of a day like 2h, 6h or 12h"
        ));
    }
    if months.is_none() && seconds.is_multiple_of(WEEK_S) {
        at.weekday.get_or_insert(Weekday::Monday);
    } else if at.weekday.is_some() {
        return Err("a weekday needs a period of whole weeks, like 'weekly' or 2w".to_owned());
    }
    let zone = match &new.time_zone {
        Some(name) => zone_named(name.trim()).map_err(|_| {
            format!(
                "the server does not know the time zone {name:?}: give a name from 'timedatectl list-timezones', like \
                 Europe/Berlin, or install the package tzdata there"
            )
        })?,
        None => TimeZone::system(),
    };
    let name = zone.iana_name().ok_or(
        "the server's time zone has no name: give one with --time-zone, like Europe/Berlin or UTC",
    )?;
    Ok(Some(Calendar {
        months,
        at,
        time_zone: name.to_owned(),
    }))
}

/// Looks up a time zone. UTC works even on a server without the package tzdata.
fn zone_named(name: &str) -> Result<TimeZone, jiff::Error> {
    match name.eq_ignore_ascii_case("UTC") {
        true => Ok(TimeZone::UTC),
        false => TimeZone::get(name),
    }
}

/// Returns a warning if this server does not know the calendar's time zone. The schedule may have been set on another server.
pub(super) fn trouble(calendar: &Calendar) -> Option<String> {
    let name = &calendar.time_zone;
    zone_named(name).is_err().then(|| {
        format!("this server does not know the time zone {name}, and uses UTC instead; install the package tzdata")
    })
}

/// Converts between times and period numbers, for a schedule with a calendar. Period 0 begins in January 1970.
pub(super) struct Periods<'a> {
    calendar: &'a Calendar,
    every_s: i64,
    zone: TimeZone,
}

impl<'a> Periods<'a> {
    /// A time zone that is not known counts as UTC. [`trouble`] reports that.
    pub(super) fn new(calendar: &'a Calendar, every_s: NonZeroU32) -> Self {
        Self {
            calendar,
            every_s: every_s.get().into(),
            zone: TimeZone::get(&calendar.time_zone).unwrap_or(TimeZone::UTC),
        }
    }

    /// Returns when a period begins. If daylight saving time skips that local time, the start moves forward by the length of the
    /// gap. If the local time occurs twice, the first occurrence is used.
    pub(super) fn start(&self, period: i64) -> Option<Timestamp> {
        let At { weekday, time } = self.calendar.at;
        let civil = match self.calendar.months {
            Some(months) => {
                let month = period.checked_mul(months.get().into())?;
                let year = i16::try_from(1970 + month.div_euclid(12)).ok()?;
                let month = i8::try_from(month.rem_euclid(12) + 1).ok()?;
                Date::new(year, month, 1).ok()?.to_datetime(time)
            }
            None => {
                let days = weekday.map_or(0, |weekday| weekday.since(EPOCH.weekday()));
                let seconds = period.checked_mul(self.every_s)? + i64::from(days) * DAY_S as i64;
                EPOCH
                    .to_datetime(time)
                    .checked_add(SignedDuration::from_secs(seconds))
                    .ok()?
            }
        };
        self.zone.to_timestamp(civil).ok()
    }

    /// The number of the period that `time` is in.
    pub(super) fn containing(&self, time: Timestamp) -> i64 {
        // Start with an estimate that ignores the calendar's details. It is off by a few periods at most, and the loops below
        // correct it.
        let mut period = match self.calendar.months {
            Some(months) => {
                (i64::from(self.zone.to_datetime(time).year()) - 1970) * 12
                    / i64::from(months.get())
            }
            None => time.as_second().div_euclid(self.every_s),
        };
        while self.start(period).is_some_and(|start| start > time) {
            period -= 1;
        }
        while self.start(period + 1).is_some_and(|start| start <= time) {
            period += 1;
        }
        period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calendar(every: &str, at: &str) -> Result<Option<Calendar>, String> {
        let new = NewSchedule {
            at: Some(at.to_owned()),
            time_zone: Some("UTC".to_owned()),
            ..NewSchedule::default()
        };
        of(&new, Period::parse(every).unwrap())
    }

    /// The beginnings of the three periods after `now`, in UTC, for a schedule in Berlin.
    fn next_three(every: &str, at: &str, now: &str) -> Vec<String> {
        let periods = Periods {
            calendar: &calendar(every, at).unwrap().unwrap(),
            every_s: Period::parse(every).unwrap().seconds() as i64,
            zone: TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap(),
        };
        let first = periods.containing(format!("{now}T12:00Z").parse().unwrap());
        let start = |period| {
            let start = periods.start(period).unwrap();
            assert_eq!(periods.containing(start), period);
            assert_eq!(
                periods.containing(start - SignedDuration::from_secs(1)),
                period - 1
            );
            start.strftime("%m-%d %H:%M").to_string()
        };
        (first + 1..first + 4).map(start).collect()
    }

    #[test]
    fn each_night_has_one_snapshot_when_the_clocks_change() {
        assert_eq!(
            next_three("daily", "02:30", "2026-03-27"),
            ["03-28 01:30", "03-29 01:30", "03-30 00:30"]
        );
        assert_eq!(
            next_three("daily", "2:30am", "2026-10-23"),
            ["10-24 00:30", "10-25 00:30", "10-26 01:30"]
        );
    }

    #[test]
    fn weeks_begin_on_their_weekday_and_months_on_their_first_day() {
        assert_eq!(
            next_three("weekly", "sunday 4am", "2026-03-18"),
            ["03-22 03:00", "03-29 02:00", "04-05 02:00"]
        );
        assert_eq!(
            next_three("1w", "4:00", "2026-01-01"),
            ["01-05 03:00", "01-12 03:00", "01-19 03:00"]
        );
        assert_eq!(
            next_three("monthly", "00:30", "2026-12-15"),
            ["12-31 23:30", "01-31 23:30", "02-28 23:30"]
        );
        assert_eq!(
            next_three("12h", "02:00", "2026-01-01"),
            ["01-01 13:00", "01-02 01:00", "01-02 13:00"]
        );
    }

    #[test]
    fn a_time_that_does_not_fit_the_period_is_refused() {
        for (every, at) in [
            ("1h", "02:00"),
            ("36h", "02:00"),
            ("1d", "Sun 02:00"),
            ("7mo", "Sun 02:00"),
            ("1d", "25:00"),
            ("1w", "s 02:00"),
        ] {
            assert!(calendar(every, at).is_err(), "{every} {at}");
        }
    }
}
