//! `ringfence snapshot schedule` and `unschedule`.

use api::commands;
use api::failure::Failure;
use api::model::{At, Matching, NewSchedule, Schedule, schedule_period};
use api::names::{Grantee, owned_name};
use api::time::Period;
use clap::{ArgGroup, Args};
use jiff::tz::TimeZone;
use serde_json::json;

use super::name::{self, Subject};
use super::text::time;
use crate::Context;
use crate::output::table;

/// `snapshot schedule`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot schedule --all --every daily --keep 7
  ringfence snapshot schedule 'web-*' --every daily --keep 7
  ringfence snapshot schedule --label backup=yes --every 1h --keep 24
  ringfence snapshot schedule domain:web --every 1h --keep 24
  ringfence snapshot schedule db,log --every daily --at 02:00 --keep 7 --name nightly
  ringfence snapshot schedule db --every weekly --at 'Sun 03:00' --keep 4
  ringfence snapshot schedule                     lists the schedules

The first snapshot is taken at once. The others are taken at the time of --at, or else at the start of each period in UTC. \
They are named NAME-YYYYMMDD-HHMMSS, in UTC. \
The same command with the same name changes a schedule.

A list or a fence domain is captured at one instant, or not at all. With --all, a prefix or a label, later volumes count too. \
Each is then captured on its own or with its fence domain, and one that fails is skipped.")]
#[command(group = ArgGroup::new("subject").multiple(true).requires_all(["every", "keep"]))]
pub struct ScheduleArgs {
    /// VOLUME, VOLUME,VOLUME, domain:DOMAIN or 'PREFIX*' [default: list the schedules]
    #[arg(value_name = "VOLUMES", value_parser = chosen, group = "subject")]
    pub volumes: Option<Chosen>,
    /// All volumes but those of tenants, like '*'. Those of a tenant are 'TENANT/*'
    #[arg(long, group = "subject", conflicts_with = "volumes")]
    pub all: bool,
    /// The volumes with this label, or with any label that has this key
    #[arg(long, value_name = "KEY[=VALUE]", group = "subject")]
    pub label: Option<String>,
    /// The period, like 15m, 1h, daily, weekly or monthly
    #[arg(long, value_name = "TIME", value_parser = schedule_period, requires = "subject")]
    pub every: Option<Period>,
    /// The local time of the snapshots, like 02:00. A weekly schedule takes a weekday too, like 'Sun 02:00' [default: Mon]
    #[arg(long, value_name = "TIME", requires = "subject")]
    pub at: Option<At>,
    /// The time zone of --at, like Europe/Berlin [default: that of this computer]
    #[arg(long, value_name = "ZONE", requires = "at")]
    pub time_zone: Option<String>,
    /// How many of its snapshots each volume keeps, at most 200. Older ones are deleted
    #[arg(long, value_name = "COUNT", requires = "subject")]
    pub keep: Option<u16>,
    /// The name of the schedule [default: what it is for, and the period, like web-1h]
    #[arg(long, value_parser = owned_name, requires = "subject")]
    pub name: Option<String>,
}

/// The volumes of a schedule, as the command line names them.
#[derive(Clone, Debug)]
pub enum Chosen {
    /// A list or a fence domain.
    Named(Subject),
    /// What their names begin with.
    Prefix(String),
}

pub(crate) fn chosen(text: &str) -> Result<Chosen, String> {
    match text.trim().strip_suffix('*') {
        Some(prefix) => Ok(Chosen::Prefix(prefix.to_owned())),
        None => name::subject(text).map(Chosen::Named),
    }
}

/// `snapshot unschedule`.
#[derive(Debug, Args)]
pub struct UnscheduleArgs {
    /// The schedule
    #[arg(value_parser = owned_name)]
    pub name: String,
}

pub(super) fn set_or_list(context: &Context, args: ScheduleArgs) -> Result<(), Failure> {
    let ScheduleArgs {
        volumes,
        all: _,
        label,
        every: Some(every),
        keep: Some(keep),
        at,
        time_zone,
        name,
    } = args
    else {
        return context
            .output
            .show(&context.ask(commands::ScheduleList {})?, |schedules| {
                list(schedules)
            });
    };
    let (volumes, domain, prefix) = match volumes {
        Some(Chosen::Named(_)) if label.is_some() => {
            return Err(Failure::usage(
                "--label stands alone or with a prefix, and not with a list or a fence domain",
            ));
        }
        Some(Chosen::Named(Subject { volumes, domain })) => (volumes, domain, None),
        Some(Chosen::Prefix(prefix)) => (Vec::new(), None, Some(prefix)),
        None => (Vec::new(), None, Some(String::new())),
    };
    let schedule = NewSchedule {
        name,
        volumes,
        domain,
        matching: prefix.map(|prefix| Matching { prefix, label }),
        every: every.to_string(),
        at: at.map(String::from),
        time_zone: time_zone.or_else(|| {
            at.and(TimeZone::try_system().ok()?.iana_name())
                .map(str::to_owned)
        }),
        keep,
    };
    context
        .output
        .show(&context.ask(commands::ScheduleSet { schedule })?, |it| {
            format!(
                "schedule {} takes a snapshot of {} every {}, and keeps {}",
                it.name,
                subject(it),
                it.every(),
                it.keep
            )
        })
}

pub(super) fn remove(
    context: &Context,
    UnscheduleArgs { name }: UnscheduleArgs,
) -> Result<(), Failure> {
    context.ask(commands::ScheduleRemove { name: name.clone() })?;
    context.output.show(&json!({ "removed": name }), |_| {
        format!("schedule {name} removed; its snapshots stay")
    })
}

fn subject(schedule: &Schedule) -> String {
    if let Some(matching) = &schedule.matching {
        return format!("{matching} ({} now)", schedule.volumes.len());
    }
    match &schedule.domain {
        Some(domain) => Grantee::Domain(domain).to_string(),
        None if schedule.volumes.is_empty() => "(deleted)".to_owned(),
        None => schedule.volumes.join(","),
    }
}

fn list(schedules: &[Schedule]) -> String {
    if schedules.is_empty() {
        return "no schedules; set one with: ringfence snapshot schedule --all --every daily --keep 7".to_owned();
    }
    let rows = schedules.iter().map(|it| {
        vec![
            it.name.clone(),
            subject(it),
            it.every(),
            it.keep.to_string(),
            it.last.map_or_else(|| "-".to_owned(), time),
            match &it.failure {
                Some(failure) => format!("FAILS: {failure}"),
                None if it.suspended => "suspended while this site is the replica".to_owned(),
                None => time(it.next),
            },
        ]
    });
    table(
        &["SCHEDULE", "VOLUMES", "EVERY", "KEEP", "LAST", "NEXT"],
        &[2, 3],
        rows,
    )
}
