//! One connection that reads a snapshot. A read changes nothing, so it is simply repeated after a restart or a failover.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use api::commands;
use api::failure::{Code, Failure, FailureKind};
use api::model::{SendProgress, Snapshot};
use bytes::Bytes;
use client::connection::Client;
use pool_model::DamagedRange;

use crate::Context;
use crate::reconnect::Notices;
use crate::snapshot::replaced;

/// A daemon that is stopping fails reads in many ways. After this time, it has gone or the failure is real.
const SECOND_TRY: Duration = Duration::from_secs(1);

/// A range of the snapshot.
#[derive(Clone, Copy)]
pub(super) struct Part {
    pub(super) offset_bytes: u64,
    pub(super) length_bytes: u64,
    /// The length of all parts before it.
    pub(super) done_bytes: u64,
}

impl Part {
    /// A read of no bytes, which only reports progress.
    pub(super) fn empty(done_bytes: u64) -> Self {
        Self {
            offset_bytes: 0,
            length_bytes: 0,
            done_bytes,
        }
    }
}

/// What the readers of one `snapshot send` share.
pub(super) struct Sending<'a> {
    context: &'a Context,
    snapshot: &'a Snapshot,
    id: String,
    total_bytes: u64,
    skip_damaged: bool,
    notices: Notices,
    is_over: AtomicBool,
}

/// A connection, and whether its daemon lists a send as a job. An older one does not.
pub(super) struct Connection(Client, bool);

impl<'a> Sending<'a> {
    pub(super) fn new(
        context: &'a Context,
        snapshot: &'a Snapshot,
        total_bytes: u64,
        skip_damaged: bool,
    ) -> Self {
        Self {
            context,
            snapshot,
            id: uuid::Uuid::new_v4().to_string(),
            total_bytes,
            skip_damaged,
            notices: Notices::default(),
            is_over: AtomicBool::new(false),
        }
    }

    /// No reader waits for the daemon any longer.
    pub(super) fn stop(&self) {
        self.is_over.store(true, Relaxed);
    }

    /// Ends the job. If that fails, the daemon ends it when it hears nothing more.
    pub(super) fn finish(&self) {
        if self.total_bytes > 0 {
            let _ = self
                .context
                .ask(self.command(Part::empty(self.total_bytes), true));
        }
    }

    fn command(&self, part: Part, is_job: bool) -> commands::SnapshotRead {
        commands::SnapshotRead {
            volume: self.snapshot.volume.clone(),
            name: self.snapshot.name.clone(),
            offset_bytes: part.offset_bytes,
            length_bytes: part.length_bytes,
            skip_damaged: self.skip_damaged,
            job: is_job.then(|| SendProgress {
                id: self.id.clone(),
                done_bytes: part.done_bytes,
                total_bytes: self.total_bytes,
            }),
        }
    }

    fn connect(&self, done_bytes: u64) -> Result<Connection, Failure> {
        let mut client = self.context.connect()?;
        match client.ask(self.command(Part::empty(done_bytes), true)) {
            Ok(_) => Ok(Connection(client, true)),
            // A standby that forwards the request reports an older active server as a refusal. That of 0.2.0 has no code.
            Err(failure)
                if matches!(
                    (failure.kind, failure.code),
                    (FailureKind::Usage, _)
                        | (FailureKind::Refused, Code::ServerTooOld | Code::Other)
                ) =>
            {
                Ok(Connection(client, false))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Reads a part, and returns its data and the damaged ranges that were skipped. `connection` is opened when it is needed.
    pub(super) fn read(
        &self,
        connection: &mut Option<Connection>,
        part: Part,
    ) -> Result<(Bytes, Vec<DamagedRange>), Failure> {
        let mut attempt = || {
            let Connection(mut client, is_job) = connection
                .take()
                .map_or_else(|| self.connect(part.done_bytes), Ok)?;
            let reply = self.notices.ask(&mut client, self.command(part, is_job))?;
            *connection = Some(Connection(client, is_job));
            Ok(reply)
        };
        let reply = attempt().or_else(|_: Failure| {
            std::thread::sleep(SECOND_TRY);
            self.notices
                .until_back(|| !self.is_over.load(Relaxed), &mut attempt)
        })?;
        if reply.uuid != self.snapshot.uuid {
            return Err(replaced());
        }
        let damaged = reply.damaged.clone();
        let data = reply.into_bytes(part.length_bytes as usize);
        data.zip(Some(damaged)).ok_or_else(|| {
            Failure::failed("the daemon's reply does not have the data that was asked for")
        })
    }
}
