//! Schedules, which take and delete snapshots.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::{Time, Weekday};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::labels::{self, Labels};
use crate::names::{object_name, tenant};
use crate::time::{Period, parse_time_of_day};

/// The longest period in seconds: 365 days.
const LONGEST_S: u64 = 365 * 86_400;

/// A schedule takes a snapshot of some volumes in each period, and deletes its oldest ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Schedule {
    /// Its name. Its snapshots are named `NAME-YYYYMMDD-HHMMSS`, in UTC.
    pub name: String,
    /// The volumes. Empty if it is for a fence domain. With `matching`, those that match now.
    pub volumes: Vec<String>,
    /// What chooses its volumes anew for each snapshot. Omitted for a list and for a fence domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matching: Option<Matching>,
    /// With `matching`, the volumes that have no snapshot of this period, because the last attempt failed for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
    /// The fence domain, or null.
    pub domain: Option<String>,
    /// The period in seconds. A month counts as 30 days here.
    pub every_s: u64,
    /// When its periods begin. Without it, they count from 1 January 1970 in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub calendar: Option<Calendar>,
    /// How many of its snapshots each volume keeps.
    pub keep: u16,
    /// When it last took a snapshot of all its volumes. Null if it never has.
    pub last: Option<Timestamp>,
    /// When the next snapshot is due. It is in the past while the schedule is late.
    pub next: Timestamp,
    /// Why its last attempt failed. Null if it did not.
    pub failure: Option<String>,
    /// It takes no snapshots, because its volumes are replicas. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
}

/// The volumes of one owner that have a prefix and a label. It matches all of them if it has neither.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Matching {
    /// What their names begin with. Only a prefix that begins with `TENANT/` gives the provider a tenant's volumes.
    #[serde(default)]
    pub prefix: String,
    /// The label `KEY=VALUE`, or any label with the key `KEY`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
}

impl Matching {
    /// Checks it.
    ///
    /// # Errors
    /// No volume could ever match.
    pub fn check(&self) -> Result<(), String> {
        let short = tenant::split(&self.prefix).1;
        if !short.is_empty() {
            object_name(short).map_err(|why| format!("the prefix begins a name, and {why}"))?;
        }
        self.label.as_deref().map_or(Ok(()), labels::check_selector)
    }

    /// Whether a volume matches.
    pub fn matches(&self, name: &str, labels: &Labels) -> bool {
        tenant::of(name) == tenant::of(&self.prefix)
            && name.starts_with(&self.prefix)
            && (self.label.as_ref()).is_none_or(|it| labels::matches(labels, it))
    }

    /// What the default name of its schedule begins with.
    pub fn name(&self) -> String {
        let (owner, short) = tenant::split(&self.prefix);
        let short = short.trim_end_matches(['-', '_', '.']);
        let label = self.label.iter().flat_map(|it| it.split(['=', '/']));
        let words = [short].into_iter().chain(label);
        let name = Vec::from_iter(words.filter(|it| object_name(it).is_ok())).join("-");
        tenant::join(owner, if name.is_empty() { "all" } else { &name })
    }
}

/// Like `vm-*`, or `* with the label backup`.
impl fmt::Display for Matching {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}*", self.prefix)?;
        (self.label.as_ref()).map_or(Ok(()), |label| write!(f, " with the label {label}"))
    }
}

/// The local time at which the periods of a schedule begin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Calendar {
    /// The period in months. Each period begins on the first day of a month. Null if the period is `every_s`.
    pub months: Option<std::num::NonZeroU16>,
    /// The time of day, after the weekday if the period is whole weeks: `02:00` or `Sun 02:00`.
    #[schemars(with = "String")]
    pub at: At,
    /// The IANA name of the time zone, like `Europe/Berlin`.
    pub time_zone: String,
}

/// A time of day, and perhaps a weekday.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct At {
    /// The weekday.
    pub weekday: Option<Weekday>,
    /// The time of day.
    pub time: Time,
}

impl FromStr for At {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (day, time) = text.split_at(
            text.find(|c: char| c.is_ascii_digit())
                .unwrap_or(text.len()),
        );
        let day = day.trim_matches([' ', ',']).to_lowercase();
        let is_meant =
            |it: &Weekday| day.len() >= 3 && format!("{it:?}s").to_lowercase().starts_with(&day);
        let weekday = Weekday::Monday.cycle_forward().take(7).find(is_meant);
        match parse_time_of_day(time) {
            Some(time) if weekday.is_some() || day.is_empty() => Ok(Self { weekday, time }),
            _ => Err(format!(
                "'{text}' is not a time of day: give one like 02:00, or like 'Sun 02:00' for a weekly schedule"
            )),
        }
    }
}

impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(weekday) = self.weekday {
            write!(f, "{:.3} ", format!("{weekday:?}"))?;
        }
        let format = if self.time.second() == 0 {
            "%H:%M"
        } else {
            "%H:%M:%S"
        };
        write!(f, "{}", self.time.strftime(format))
    }
}

impl TryFrom<String> for At {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<At> for String {
    fn from(at: At) -> Self {
        at.to_string()
    }
}

impl Schedule {
    /// How often it takes a snapshot.
    pub fn period(&self) -> Period {
        let months = self.calendar.as_ref().and_then(|calendar| calendar.months);
        months.map_or(Period::Seconds(self.every_s), |months| {
            Period::Months(months.get())
        })
    }

    /// The period and the time of day, like `1d at 02:00 Europe/Berlin`.
    pub fn every(&self) -> String {
        match &self.calendar {
            Some(Calendar { at, time_zone, .. }) => {
                format!("{} at {at} {time_zone}", self.period())
            }
            None => self.period().to_string(),
        }
    }
}

/// The settings of a schedule, in a request or in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSchedule {
    /// Its name, of at most 47 characters. The default is the first volume or the domain, and the period, like `web-1h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The volumes. Leave it out if `domain` or `matching` is given.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// A fence domain, for all the volumes that it has at the time of each snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// All volumes that match at the time of each snapshot. Each is taken on its own, or with the others of its fence domain. One
    /// that fails is skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matching: Option<Matching>,
    /// The period, from `1s` to `365d`, like `30min`, `daily` or `monthly`.
    pub every: String,
    /// The local time of the snapshots, like `02:00`, or like `Sun 02:00` if the period is whole weeks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// The time zone of `at`, like `Europe/Berlin`. The default is that of the active server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// How many of its snapshots each volume keeps, from 1 to 200.
    pub keep: u16,
}

/// Reads the value of `--every`.
///
/// # Errors
/// What is wrong with it, and what to give.
pub fn schedule_period(text: &str) -> Result<Period, String> {
    let period = Period::parse(text)?;
    match period.seconds() {
        1..=LONGEST_S => Ok(period),
        _ => Err("the period must be 1s to 365d, like 15m, 1h, daily or monthly".to_owned()),
    }
}

/// Reads how often a volume is verified, in seconds. `never` is `None`.
///
/// # Errors
/// What is expected.
pub fn verify_period(text: &str) -> Result<Option<u64>, String> {
    match text.trim().eq_ignore_ascii_case("never") {
        true => Ok(None),
        false => schedule_period(text)
            .map(|period| Some(period.seconds()))
            .map_err(|_| "the period must be 1s to 365d, like 30d, or 'never'".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_matches_only_the_volumes_of_its_owner() {
        let labels = Labels::from([("backup".to_owned(), "yes".to_owned())]);
        for (prefix, label, matched, name) in [
            ("", None, "acme vm-1", "all"),
            ("a", None, "acme", "a"),
            ("vm-", Some("backup"), "vm-1", "vm-backup"),
            ("", Some("backup=no"), "", "backup-no"),
            ("acme/", None, "acme/vm-1", "acme/all"),
        ] {
            let matching = Matching {
                prefix: prefix.into(),
                label: label.map(Into::into),
            };
            let all = ["acme", "vm-1", "acme/vm-1", "acme2/vm-1"].into_iter();
            let found = Vec::from_iter(all.filter(|it| matching.matches(it, &labels)));
            assert_eq!((&*found.join(" "), &*matching.name()), (matched, name));
            assert_eq!(matching.check(), Ok(()));
        }
    }
}
