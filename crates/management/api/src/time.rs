//! Points in time, durations and periods as people write them. All of them are read with jiff's parsers.

use std::fmt;

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp};
use thiserror::Error;

const DAY_S: u64 = 86_400;
/// The length of a month and of a year where no calendar applies.
const MONTH_DAYS: u64 = 30;
const YEAR_DAYS: u64 = 365;

/// Why a time could not be understood.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TimeError {
    /// Neither a timestamp nor a duration.
    #[error(
        "'{0}' is neither a time (like 2026-11-23, '2026-11-23 14:30' or 2026-11-23T14:30:00Z) nor how long ago (like 90s, 2h30m, 7d)"
    )]
    Malformed(String),
    /// Before the year -9999 or so.
    #[error("'{0}' is too far in the past")]
    TooFar(String),
}

/// Parses a point in time, or how long before `now` it is. A date or time without an offset is in `zone`.
pub fn parse_since(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, TimeError> {
    let text = text.trim();
    let too_far = |_| TimeError::TooFar(text.to_owned());
    // The command line shows times in this form.
    let (bare, zone) = match text.strip_suffix(" UTC") {
        Some(bare) => (bare, TimeZone::UTC),
        None => (text, zone.clone()),
    };
    if let Ok(timestamp) = bare.parse::<Timestamp>() {
        return Ok(timestamp);
    }
    if let Ok(civil) = bare.parse::<DateTime>() {
        return zone.to_timestamp(civil).map_err(too_far);
    }
    if let Some(civil) = recent_time(&bare.to_lowercase(), zone.to_datetime(now)) {
        return zone.to_timestamp(civil).map_err(too_far);
    }
    let ago = parse_duration(text.strip_suffix(" ago").unwrap_or(text));
    let ago = ago.map_err(|_| TimeError::Malformed(text.to_owned()))?;
    now.checked_sub(ago).map_err(too_far)
}

/// Parses `14:30`, `today`, `yesterday` or `yesterday 2pm`. A day alone means its start, as for journalctl.
fn recent_time(text: &str, now: DateTime) -> Option<DateTime> {
    let (day, time) = match text.split_once(' ').unwrap_or((text, "00:00")) {
        ("today", time) => (now.date(), time),
        ("yesterday", time) => (now.date().yesterday().ok()?, time),
        _ if text.contains(':') => (now.date(), text),
        _ => return None,
    };
    Some(day.to_datetime(parse_time_of_day(time)?))
}

/// Parses `02:00`, `2:00:30`, `2am` or `2:30 pm`.
pub fn parse_time_of_day(text: &str) -> Option<Time> {
    let text = text.replace(' ', "").to_uppercase();
    let mut formats = ["%H:%M", "%H:%M:%S", "%I%p", "%I:%M%p"].into_iter();
    formats.find_map(|format| Time::strptime(format, &text).ok())
}

/// The parts of a duration. There are several only if its units are not in descending order.
fn parse_spans(text: &str) -> Result<Vec<Span>, String> {
    let text = text.trim();
    let wrong = || {
        format!(
            "'{text}' is not a duration: give a number and a unit, like 250ms, 30min, 2h30m or 7d"
        )
    };
    // Other tools write months so.
    if let Some(count) = text.strip_suffix('M').map(str::trim_end)
        && count.parse::<u64>().is_ok()
    {
        return Err(format!(
            "'{text}' can mean minutes or months: write {count}min or {count}mo"
        ));
    }
    let lower = text.to_lowercase();
    let known = match lower.as_str() {
        "minute" => "1m",
        "hourly" | "hour" => "1h",
        "daily" | "nightly" | "day" | "night" => "1d",
        "weekly" | "week" => "1w",
        "monthly" | "month" => "1mo",
        "quarterly" => "3mo",
        "yearly" | "annually" | "year" => "1y",
        other => other,
    };
    // 02:00:00 is more likely a time of day than two hours.
    if known.is_empty() || known.contains(':') {
        return Err(wrong());
    }
    let spans = match known.parse::<Span>() {
        Ok(span) => vec![span],
        // Released versions accepted these units in any order.
        Err(_) => known
            .split_inclusive(['s', 'm', 'h', 'd', 'w'])
            .map(str::parse)
            .collect::<Result<_, _>>()
            .map_err(|_| wrong())?,
    };
    match spans.iter().any(|span| span.is_negative()) {
        true => Err(wrong()),
        false => Ok(spans),
    }
}

/// Parses a duration like `90s`, `30min`, `2h 30m`, `1.5h`, `1 day`, `24H` or `weekly`. A month has 30 days, and a year 365.
pub fn parse_duration(text: &str) -> Result<SignedDuration, String> {
    let add = |sum: SignedDuration, span: Span| {
        let days = i64::from(span.get_years()) * YEAR_DAYS as i64
            + i64::from(span.get_months()) * MONTH_DAYS as i64;
        let rest = span
            .years(0)
            .months(0)
            .to_duration(SpanRelativeTo::days_are_24_hours());
        sum.checked_add(rest.ok()?)?
            .checked_add(SignedDuration::from_hours(24 * days))
    };
    let sum = parse_spans(text)?
        .into_iter()
        .try_fold(SignedDuration::ZERO, add);
    sum.ok_or_else(|| format!("'{text}' is too long"))
}

/// As [`parse_duration`], in whole seconds.
pub fn parse_whole_seconds(text: &str) -> Result<u64, String> {
    let duration = parse_duration(text)?.unsigned_abs();
    match duration.subsec_nanos() {
        0 => Ok(duration.as_secs()),
        _ => Err(format!("'{text}' is not a whole number of seconds")),
    }
}

/// As [`parse_whole_seconds`], for a caller that has its own message.
pub fn parse_seconds(text: &str) -> Option<u64> {
    parse_whole_seconds(text).ok()
}

/// As [`parse_duration`], in milliseconds.
pub fn parse_duration_ms(text: &str) -> Result<u64, String> {
    u64::try_from(parse_duration(text)?.as_millis()).map_err(|_| format!("'{text}' is too long"))
}

/// How often something is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Period {
    /// Always after the same number of seconds.
    Seconds(u64),
    /// After this many months of the calendar.
    Months(u16),
}

impl Period {
    /// Reads a duration. One that has only months and years follows the calendar.
    ///
    /// # Errors
    /// What is wrong with it, and what to give.
    pub fn parse(text: &str) -> Result<Self, String> {
        if let [span] = parse_spans(text)?.as_slice()
            && span.years(0).months(0).is_zero()
            && let Ok(months @ 1..) =
                u16::try_from(i32::from(span.get_years()) * 12 + span.get_months())
        {
            return Ok(Self::Months(months));
        }
        parse_whole_seconds(text).map(Self::Seconds)
    }

    /// Its length in seconds, with 30 days for a month.
    pub fn seconds(self) -> u64 {
        match self {
            Self::Seconds(seconds) => seconds,
            Self::Months(months) => u64::from(months) * MONTH_DAYS * DAY_S,
        }
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seconds(seconds) => f.write_str(&seconds_text(*seconds)),
            Self::Months(months) => write!(f, "{months}mo"),
        }
    }
}

/// Seconds as [`parse_seconds`] reads them, like `2h30m`.
pub fn seconds_text(seconds: u64) -> String {
    let parts = [
        (seconds / 86_400, "d"),
        (seconds / 3600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
    ];
    let parts = parts
        .iter()
        .filter(|(count, unit)| *count > 0 || seconds == 0 && *unit == "s");
    let parts: Vec<String> = parts
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    parts.concat()
}

/// An estimated time, rounded down to one unit, like `3 days`.
pub fn rough_seconds_text(seconds: u64) -> String {
    match seconds {
        0..60 => "less than a minute".to_owned(),
        60..120 => "a minute".to_owned(),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn absolute_and_relative_times() {
        let now = at("2026-11-23T14:30:00Z");
        let table = [
            ("2026-11-01T00:00:00Z", "2026-11-01T00:00:00Z"),
            ("2026-11-01T02:00:00+02:00", "2026-11-01T00:00:00Z"),
            ("0s", "2026-11-23T14:30:00Z"),
            ("90s", "2026-11-23T14:28:30Z"),
            ("10m", "2026-11-23T14:20:00Z"),
            ("2h30m", "2026-11-23T12:00:00Z"),
            ("1d", "2026-11-22T14:30:00Z"),
            ("1w", "2026-11-16T14:30:00Z"),
            ("2 hours ago", "2026-11-23T12:30:00Z"),
            ("2026-11-01", "2026-10-31T23:00:00Z"),
            ("2026-07-01 14:30", "2026-07-01T12:30:00Z"),
            ("2026-07-01 14:30 UTC", "2026-07-01T14:30:00Z"),
            ("9:15", "2026-11-23T08:15:00Z"),
            ("14:30:00", "2026-11-23T13:30:00Z"),
        ];
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        for (text, want) in table {
            assert_eq!(parse_since(text, now, &berlin), Ok(at(want)), "{text}");
        }
    }

    #[test]
    fn durations() {
        for (text, want) in [
            ("250ms", 250),
            ("0s", 0),
            ("2s", 2000),
            ("5m", 300_000),
            ("1h", 3_600_000),
            ("1.5s", 1500),
            ("30min", 1_800_000),
            ("2h 30m", 9_000_000),
            ("2H30M", 9_000_000),
            ("30m2h", 9_000_000),
            ("PT2H30M", 9_000_000),
            ("daily", 86_400_000),
            ("1 day", 86_400_000),
            (" 24H ", 86_400_000),
            ("Monthly", 30 * 86_400_000),
            ("1y", 365 * 86_400_000),
        ] {
            assert_eq!(parse_duration_ms(text), Ok(want), "{text}");
        }
        for text in [
            "",
            "2",
            "s",
            "-1s",
            "1h ago",
            "02:00:00",
            "1M",
            "99999999999999999999s",
            "18446744073709551615h",
        ] {
            assert!(parse_duration_ms(text).is_err(), "{text}");
        }
    }

    #[test]
    fn today_and_yesterday_are_local_days() {
        let (now, zone) = (
            at("2026-11-23T23:30:00Z"),
            TimeZone::fixed(jiff::tz::offset(2)),
        );
        for (text, wanted) in [
            ("today", "2026-11-23T22:00:00Z"),
            ("Yesterday", "2026-11-22T22:00:00Z"),
            ("yesterday 2pm", "2026-11-23T12:00:00Z"),
        ] {
            assert_eq!(parse_since(text, now, &zone).unwrap(), at(wanted), "{text}");
        }
    }

    #[test]
    fn what_is_no_time_is_refused() {
        let now = at("2026-11-23T14:30:00Z");
        for text in ["", "10", "m", "tomorrow", "-5m", "5m3", "5é", "2026-13-01"] {
            assert!(
                matches!(
                    parse_since(text, now, &TimeZone::UTC),
                    Err(TimeError::Malformed(_))
                ),
                "{text}"
            );
        }
        assert!(matches!(
            parse_since("999999w", now, &TimeZone::UTC),
            Err(TimeError::TooFar(_))
        ));
        assert!(parse_since("99999999999999999999w", now, &TimeZone::UTC).is_err());
    }

    #[test]
    fn only_whole_months_follow_the_calendar() {
        for (text, want, shown) in [
            ("monthly", Period::Months(1), "1mo"),
            ("1 year", Period::Months(12), "12mo"),
            ("30d", Period::Seconds(30 * DAY_S), "30d"),
            ("1mo 1d", Period::Seconds(31 * DAY_S), "31d"),
        ] {
            assert_eq!(
                (Period::parse(text), want.to_string()),
                (Ok(want), shown.to_owned())
            );
            assert_eq!(Period::parse(shown), Ok(want));
        }
    }
}
