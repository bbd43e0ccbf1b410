//! Commands that move data wait for a daemon that restarts or fails over, and for a job that is paused.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use api::failure::{Code, Failure, FailureKind};
use api::model::JobStatus;
use api::protocol::{Command, Frame};
use client::connection::Client;

/// How long a daemon may be unreachable. A server needs some minutes to boot.
const UNREACHABLE_LIMIT: Duration = Duration::from_secs(300);
/// How long a daemon may answer that it does not serve the volume.
const NOT_SERVING_LIMIT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(250);

/// Prints each notice once, although several threads see its cause.
#[derive(Default)]
pub(crate) struct Notices {
    is_away: AtomicBool,
    is_paused: AtomicBool,
}

impl Notices {
    /// Repeats `attempt` while the daemon is away or does not serve the pool yet, and the result `is_wanted`.
    pub(crate) fn until_back<T>(
        &self,
        is_wanted: impl Fn() -> bool,
        mut attempt: impl FnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (begun, mut unreachable_at) = (Instant::now(), Instant::now());
        loop {
            let failure = match attempt() {
                Ok(result) => {
                    self.is_away.store(false, Relaxed);
                    return Ok(result);
                }
                Err(failure) => failure,
            };
            let may_return = match (failure.kind, failure.code) {
                (FailureKind::Unreachable, _) => {
                    unreachable_at = Instant::now();
                    begun.elapsed() < UNREACHABLE_LIMIT
                }
                (_, Code::Standby | Code::TryAgain | Code::PoolAbsent) => {
                    unreachable_at.elapsed() < NOT_SERVING_LIMIT
                }
                _ => false,
            };
            if !may_return || !is_wanted() {
                return Err(failure);
            }
            if !self.is_away.swap(true, Relaxed) {
                eprintln!("\nwaiting for the daemon: {}", failure.message);
            }
            std::thread::sleep(RETRY);
        }
    }

    /// Sends a command that belongs to a job, and repeats it while that job is paused or queued.
    pub(crate) fn ask<C: Command + Clone>(
        &self,
        client: &mut Client,
        command: C,
    ) -> Result<C::Reply, Failure> {
        loop {
            match self.ask_once(client, command.clone()) {
                Err(failure) if failure.code == Code::JobWaits => std::thread::sleep(RETRY),
                result => return result,
            }
        }
    }

    fn ask_once<C: Command>(&self, client: &mut Client, command: C) -> Result<C::Reply, Failure> {
        client.ask_watching(command, |frame| {
            if let Frame::Progress(progress) = frame {
                let is_paused = progress.state == JobStatus::Paused;
                if !self.is_paused.swap(is_paused, Relaxed) && is_paused {
                    eprintln!(
                        "\nthe job is paused; '{}' continues it",
                        advice::command!("job resume {}", progress.volume)
                    );
                }
            }
            Ok(())
        })
    }
}
