//! The daemon: brings the pool up, serves its volumes, answers the control socket, and shuts down cleanly.
//!
//! Startup has three stages. [`wait_for_pool`] opens the pool, or stands by for it. [`assemble`] builds the parts that serve the
//! pool. [`running`] admits initiators and operators until the daemon is told to stop.
// The compiler's default recursion limit is barely enough for the pool's deeply nested futures.
#![recursion_limit = "256"]

mod assemble;
mod audit;
mod certificates;
mod credentials;
mod displaced;
mod domains;
mod https;
mod identity;
mod listeners;
mod locked_disks;
mod locks;
mod lookup;
mod open_pool;
mod operations;
pub mod recovery;
mod reload;
mod running;
mod runtime;
mod serving;
mod standby_handler;
mod support;
mod target_name;
mod this_server;
mod threads;
mod tiebreaker;
mod units;
mod wait_for_pool;
mod wait_for_unlock;
mod witness_handler;

use std::path::Path;
use std::time::Duration;

use ::credentials::Credentials;
use api::events::Event;
use api::failure::Failure;
use api::serve::ServeArgs;
pub use audit::{isid_text, key_text};
use daemon_process::{logging, restart, signals, state_dir};
use disks::explain;
use event_log::Limits;
use event_log::writer::EventLog;
use host::output::Output;
use host::state_file::worker;
use portals::open_files;
use running::Running;
use server::control::Server;
use this_server::ThisServer;

use crate::wait_for_pool::Waited;

/// Serves the pool of the state directory `state` until a signal ends it.
pub fn run(state: &Path, args: ServeArgs, output: Output) -> Result<(), Failure> {
    logging::start();
    if api::version::IS_UNOPTIMIZED {
        tracing::warn!("{}", api::version::UNOPTIMIZED);
    }
    open_files::raise();
    if args.exit_with_parent {
        exit_with_parent()?;
    }
    let mut signals = signals::Inbox::open()
        .map_err(|error| Failure::failed(format!("signals cannot be handled: {error}")))?;
    if !wait_for_unlock::wait_for_state(state, &mut signals) {
        return Ok(());
    }
    state_dir::prepare(state)?;
    let _lock = state_dir::StateLock::take(state)?;
    worker::start(state).map_err(|error| {
        Failure::failed(format!(
            "cannot start a thread for the state directory: {error}"
        ))
    })?;
    if let Some(fault) = worker::condition(state).fault(state) {
        tracing::warn!("the {fault}");
    }
    restart::keep_mark_in(state);
    let (log, log_thread) = EventLog::start(state, Limits::default()).map_err(|error| {
        Failure::failed(format!(
            "the event log in {} cannot be opened: {error}",
            state.display()
        ))
    })?;
    let result = serve(state, &args, output, &log, &mut signals);
    if let Err(failure) = &result {
        let event = Event::DaemonStopped {
            reason: failure.to_string(),
        };
        // Do not record the same failure twice in a row. If the start is retried until the disks appear, the repeated failures
        // would otherwise push older events out of the log.
        if event_log::last(state).as_ref() != Some(&event) {
            log.record(event);
        }
    }
    log_thread.stop();
    worker::drain(state);
    if !result.as_ref().is_ok_and(|ended| ended.again.is_some()) {
        restart::end_wait();
    }
    let ended = result?;
    // Wait briefly for the requests in progress, so that a client of `events --follow` receives the last event.
    ended.server.settle(Duration::from_secs(1));
    match ended.again {
        Some(reason) => restart::start_again(&reason),
        None => Ok(()),
    }
}

/// How serving ended.
struct Ended {
    /// The control server. It accepts no more requests, but may still be sending replies.
    server: Server,
    /// Why the daemon has to restart, if it has to.
    again: Option<String>,
}

/// Serves the pool or stands by for it, until the daemon is told to stop or restart.
fn serve(
    state: &Path,
    args: &ServeArgs,
    output: Output,
    log: &EventLog,
    signals: &mut signals::Inbox,
) -> Result<Ended, Failure> {
    let credentials = Credentials::start(state)?;
    let alert = |failure: &Failure| credentials.alerts.not_started(failure);
    let (this_server, mut files) =
        ThisServer::start(state, args, output, log, &credentials, signals.sender())
            .inspect_err(alert)?;
    let ended = match this_server
        .wait_for_pool(&mut files, signals)
        .inspect_err(alert)?
    {
        Waited::Ended(ended) => ended,
        Waited::Serves {
            pool,
            before,
            portals,
            is_takeover,
            listeners,
        } => {
            let assembled = assemble::all(
                &this_server,
                files,
                pool,
                (before, portals),
                signals.sender(),
            );
            let running = assembled.and_then(|assembled| {
                Running::open(&this_server, assembled, listeners, is_takeover)
            });
            running.inspect_err(alert)?.until_ordered(signals)?
        }
    };
    if ended.again.is_none() {
        this_server.links.say_goodbye();
    }
    this_server.stop();
    Ok(ended)
}

/// Asks the kernel for SIGKILL when the parent ends: a daemon of a test or demo that hangs must not stay behind.
fn exit_with_parent() -> Result<(), Failure> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| Failure::failed(format!("the parent process cannot be watched: {error}")))
}
