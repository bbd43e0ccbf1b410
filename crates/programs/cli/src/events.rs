//! `ringfence events`.

use api::names::owned_name;
use std::collections::VecDeque;

use api::commands;
use api::events::LogEntry;
use api::events::filter::{Filter, Selection};
use api::failure::{Failure, FailureKind};
use api::protocol::Frame;
use api::time::parse_since;
use clap::Args;
use event_log::reader::Reader;
use event_log::{Limits, Query};
use host::output::Output;
use jiff::Timestamp;

use super::Context;

/// `events`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence events --since 10m
  ringfence events --volume shared --kind fenced,preempted,registered
  ringfence events --initiator iqn.2026-11.com.example:vm1 -n 20 --follow
  ringfence events --since 2026-11-23T14:30:00Z --json | jq 'select(.event == \"fenced\")'

With --json, each event is one line. The log is STATE/events.jsonl and is kept when the daemon stops. Without --follow, \
this command also works when no daemon is running.")]
pub struct EventsArgs {
    /// Keep printing new events until Ctrl-C
    #[arg(long, short)]
    pub follow: bool,
    /// Show only events since this time: a local date or time (2026-11-23, '2026-11-23 14:30', 14:30, yesterday), RFC 3339, or
    /// how long ago (90s, 10m, 2h30m, 7d)
    #[arg(long, value_name = "TIME", value_parser = since)]
    pub since: Option<Timestamp>,
    /// Show only the last N past events that match the other options
    #[arg(short = 'n', long = "last", value_name = "N")]
    pub last: Option<usize>,
    /// Show only events about these volumes, also under their earlier names
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = owned_name)]
    pub volume: Vec<String>,
    /// Show only events that these initiators caused or were affected by. The part of the name after the last ':' is enough
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub initiator: Vec<String>,
    /// Show only these kinds of event, as named in the 'event' field of --json. 'session' matches session-started and so on
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    pub kind: Vec<String>,
}

fn since(text: &str) -> Result<Timestamp, String> {
    parse_since(text, Timestamp::now(), &jiff::tz::TimeZone::system())
        .map_err(|error| error.to_string())
}

/// Carries `events` out.
pub fn run(context: &Context, args: EventsArgs) -> Result<(), Failure> {
    let filter = Filter {
        volumes: args.volume,
        initiators: args.initiator,
        kinds: args.kind,
    };
    if let Some(warning) = filter.unknown_kind() {
        eprintln!("{warning}");
    }
    let query = Query {
        since: args.since,
        selection: Selection {
            after: None,
            last: args.last,
            filter,
        },
    };
    let each = |entry: LogEntry| show(context.output, &entry);
    if let Err(failure) = context.connect() {
        return match args.follow || failure.kind != FailureKind::Unreachable {
            true => Err(failure),
            false => offline(context, query, failure, each),
        };
    }
    match stream(context, query.clone(), args.follow, each) {
        Err(failure) if client::older_daemon::unknown_word(&failure) == Some("selection") => {
            select_here(context, &query, args.follow)
        }
        shown => shown,
    }
}

/// Gives the events that the daemon sends to `each`.
fn stream(
    context: &Context,
    query: Query,
    follow: bool,
    mut each: impl FnMut(LogEntry) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut ask = |all_jobs, revision| {
        let request = commands::Events {
            since: query.since,
            follow,
            selection: query.selection.clone(),
            all_jobs,
            revision,
        };
        let connection = context.connect();
        connection?.ask_watching(request, |frame| match frame {
            Frame::Event(entry) => each(entry),
            _ => Ok(()),
        })
    };
    ask(true, Some(api::events::Event::REVISION)).or_else(|failure| {
        // An older daemon has no such events.
        match client::older_daemon::unknown_word(&failure) {
            Some("all_jobs") => ask(false, None),
            Some("revision") => ask(true, None),
            _ => Err(failure),
        }
    })
}

/// An older daemon cannot select events. It sends all of them, and the result is the same.
fn select_here(context: &Context, query: &Query, follow: bool) -> Result<(), Failure> {
    let Selection { last, filter, .. } = &query.selection;
    let all = Query {
        since: query.since,
        selection: Selection::default(),
    };
    let (mut past, mut newest) = (VecDeque::new(), 0);
    stream(context, all.clone(), false, |entry| {
        newest = entry.sequence;
        if filter.wants(&entry) {
            past.push_back(entry);
        }
        if last.is_some_and(|last| past.len() > last) {
            past.pop_front();
        }
        Ok(())
    })?;
    for entry in &past {
        show(context.output, entry)?;
    }
    if !follow {
        return Ok(());
    }
    stream(context, all, true, |entry| {
        match entry.sequence > newest && filter.wants(&entry) {
            true => show(context.output, &entry),
            false => Ok(()),
        }
    })
}

fn offline(
    context: &Context,
    query: Query,
    no_daemon: Failure,
    mut each: impl FnMut(LogEntry) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut reader = Reader::of(&context.state, Limits::default().rotated_files, query);
    if !reader.has_log() {
        return Err(no_daemon);
    }
    reader
        .poll(|entry| each(entry).map_err(OfflineError::Shown))
        .map_err(|error| match error {
            OfflineError::Shown(failure) => failure,
            OfflineError::Io(error) => Failure::failed(format!(
                "the event log in {} cannot be read: {error}",
                context.state.display()
            )),
        })
}

enum OfflineError {
    Shown(Failure),
    Io(std::io::Error),
}

impl From<std::io::Error> for OfflineError {
    fn from(error: std::io::Error) -> Self {
        Self::Io(error)
    }
}

fn show(output: Output, entry: &LogEntry) -> Result<(), Failure> {
    output.line(entry, || entry.to_string())
}
