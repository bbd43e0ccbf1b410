//! `ringfence support`.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use api::commands;
use api::failure::{Failure, FailureKind};
use api::model::SupportFile;
use clap::Args;
use event_log::reader::Reader;
use event_log::{Limits, Query};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::Context;

/// `support`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence support
  ringfence support /tmp/server-a.json

The file has this server's versions, health, configuration, latest events, and log since the daemon started. It contains names \
and addresses, but no secrets and no data of volumes. Collect one on each server. If the daemon has crashed or restarted, also \
send the output of 'journalctl -u ringfence'.")]
pub struct SupportArgs {
    /// The file to create, or - for standard output [default: ringfence-support-TIME.json]
    pub file: Option<PathBuf>,
}

/// Carries `support` out.
pub fn run(context: &Context, args: SupportArgs) -> Result<(), Failure> {
    let is_local = context.host.is_none() && context.tenant.is_none();
    let file = match context.ask(commands::Support {}) {
        Err(failure) if is_local && failure.kind == FailureKind::Unreachable => {
            without_daemon(&context.state, failure)?
        }
        asked => asked?,
    };
    let text = serde_json::to_string_pretty(&file)
        .map_err(|error| Failure::failed(format!("the support file cannot be written: {error}")))?;
    let name = format!(
        "ringfence-support-{}.json",
        file.time.strftime("%Y%m%d-%H%M%S")
    );
    let path = args.file.unwrap_or_else(|| name.into());
    if path == Path::new("-") {
        return context.output.show(&file, |_| text);
    }
    let written = path.display().to_string();
    create(&path, &text).map_err(|error| {
        Failure::failed(format!("{written} cannot be created: {error}"))
            .advise("name a new file in a folder that you can write to")
    })?;
    let missing = Vec::from_iter(file.missing.keys().map(String::as_str));
    context
        .output
        .show(&json!({ "written": written, "missing": missing }), |_| {
            let done = format!(
                "support file written to {written}\nit contains names and addresses, but no secrets"
            );
            match missing.is_empty() {
                true => done,
                false => format!(
                    "{done}\nnot included (the file says why): {}",
                    missing.join(", ")
                ),
            }
        })
}

/// What can be collected while the daemon is down. Without an event log, `state` is probably the wrong directory.
fn without_daemon(state: &Path, no_daemon: Failure) -> Result<SupportFile, Failure> {
    let mut query = Query::default();
    query.selection.last = Some(SupportFile::EVENTS);
    let mut reader = Reader::of(state, Limits::default().rotated_files, query);
    if !reader.has_log() {
        return Err(no_daemon);
    }
    let mut events = Vec::new();
    let read = reader.poll(|entry| {
        events.push(serde_json::to_value(entry)?);
        Ok::<(), io::Error>(())
    });
    let read =
        read.map_err(|error| Failure::failed(format!("the event log cannot be read: {error}")));
    let mut file = SupportFile::new(Timestamp::now());
    file.add("daemon", Err(no_daemon));
    file.add("system", Ok(host::system::describe()));
    file.add("events", read.map(|()| Value::Array(events)));
    Ok(file)
}

/// Never replaces a file, because a mistyped path could be a device of the pool.
fn create(path: &Path, text: &str) -> io::Result<()> {
    let mut file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    writeln!(file, "{text}")
}
