//! Copies, layouts and devices of a volume.

use std::sync::Arc;

use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{Job, Volume};
use api::names::owned_name;
use api::protocol::{LayoutName, Shape, Sink};
use disks::disk::Disk;
use volume_manager::pool::jobs::{
    self, Command, CommandKind, CopyRemoval, JobInfo, Migrate, WhichPlex,
};
use volume_manager::pool::{Convert, LayoutRequest, moves};
use volume_manager::{Pool, PoolError};

use super::VolumeOps;
use crate::explain::explain;
use crate::lookup;
use crate::operations::Operations;
use crate::operations::checksums::warn_of_no_checksums;
use crate::operations::jobs::describe;

/// Returns the layout that `shape` asks for, or `None` if it specifies none.
pub(super) fn layout_of(shape: &Shape) -> Result<Option<LayoutRequest>, Failure> {
    let striped = shape.columns.is_some() || shape.stripe_unit_bytes.is_some();
    match shape.layout {
        Some(LayoutName::Linear) if striped => Err(Failure::usage(
            "a linear volume has neither columns nor a stripe unit",
        )
        .advise("omit --layout linear, or use --layout striped")),
        Some(LayoutName::Linear) => Ok(Some(LayoutRequest::Linear)),
        None if !striped => Ok(None),
        Some(LayoutName::Striped) | None => Ok(Some(LayoutRequest::Striped {
            columns: shape.columns,
            stripe_unit_bytes: shape.stripe_unit_bytes,
        })),
    }
}

/// Returns whether a migration converts the volume to thin or to thick, or `None` for neither. `moves` is true if the request
/// names devices.
fn conversion(
    thin: Option<bool>,
    chunk_bytes: Option<u32>,
    moves: bool,
    shape: &Shape,
) -> Result<Option<Convert>, Failure> {
    match thin {
        Some(_) if *shape != Shape::default() => Err(Failure::usage(
            "a conversion keeps the layout and the number of copies",
        )
        .advise("change them with a second migration")),
        Some(false) if moves => Err(Failure::usage(
            "a volume cannot become thick and move in one job",
        )
        .advise("move it first, and make it thick afterwards")),
        Some(true) => Ok(Some(Convert::Thin { chunk_bytes })),
        _ if chunk_bytes.is_some() => Err(Failure::usage(
            "only a volume that becomes thin gets a chunk size",
        )),
        other => Ok(other.map(|_| Convert::Thick)),
    }
}

api::handles! { Operations (self, operator, sink):
    VolumeRename { name, new_name } => self.volumes.volume_rename(&name, &new_name, operator),
    VolumeAddMirror { name, on, rate_bytes_per_second } => {
        self.volumes.submit(&name, CommandKind::AddCopy, Migrate::onto(&on, rate_bytes_per_second), true, operator)
    },
    VolumeRemoveMirror { name, plex, on, with_related } => self.volumes.volume_remove_mirror(&name, plex, on, with_related, operator, sink),
    VolumeMigrate { name, to, thin, chunk_bytes, keys_to, shape, with_related, rate_bytes_per_second: rate } => {
        let conversion = conversion(thin, chunk_bytes, !to.is_empty() || !keys_to.is_empty(), &shape)?;
        let request = Migrate { to, keys_to, layout: layout_of(&shape)?, mirrors: shape.mirrors, with_related, rate };
        match conversion {
            Some(conversion) => self.volumes.volume_convert(&name, conversion, request, operator),
            None => self.volumes.submit(&name, CommandKind::Migrate, request, true, operator),
        }
    },
}

impl VolumeOps {
    pub(super) fn volume_rename(
        &self,
        name: &str,
        new_name: &str,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        owned_name(new_name).map_err(Failure::usage)?;
        let _changing = self.locks.change_volumes([name, new_name])?;
        let held = self.serving.hold_named(name)?;
        if self.domains.is_mailbox(held.volume()) {
            return Err(Failure::wrong_state(format!(
                "volume {name} is the mailbox of a fence domain and is named after it"
            )));
        }
        let pool = Arc::clone(&self.pool);
        let (old, new) = (name.to_owned(), new_name.to_owned());
        self.threads
            .run(move || async move { pool.volume_rename(&old, &new).await })?
            .map_err(|error| explain(&error))?;
        self.endings.renamed(name, new_name);
        self.audit.log().record(Event::VolumeRenamed {
            volume: name.to_owned(),
            name: new_name.to_owned(),
            by: operator.clone(),
        });
        self.volume_show(new_name)
    }

    /// Starts a job that migrates the volume or adds a copy. If the volume already has a job and `may_wait` is set, the new job
    /// is queued.
    pub(in crate::operations) fn submit(
        &self,
        name: &str,
        kind: CommandKind,
        request: Migrate,
        may_wait: bool,
        operator: &Operator,
    ) -> Result<Vec<Job>, Failure> {
        let _changing = self.locks.change_volumes([name])?;
        let _acting = self.audit.acting(name, operator);
        let confined = kind == CommandKind::AddCopy
            && request.to.is_empty()
            && !lookup::volume(&self.pool, name)?
                .record()
                .placement
                .is_empty();
        let may_mirror = kind != CommandKind::Migrate || request.mirrors > Some(1);
        let checksums = may_mirror && self.checksums.are_due_with_mirror(name)?;
        let command = Command {
            kind,
            request,
            checksums,
            may_wait,
        };
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let begun = self
            .threads
            .run(move || async move { jobs::submit(&pool, &owned, command).await })?;
        if checksums
            && lookup::volume(&self.pool, name).is_ok_and(|it| it.record().checksums.is_some())
        {
            self.checksums.record_switch(name, true, operator);
        }
        let no_room = matches!(
            begun,
            Err(PoolError::NoSpace { .. } | PoolError::TooFewDevices { .. })
        );
        let lacks_server =
            kind == CommandKind::AddCopy && matches!(begun, Err(PoolError::Computers { .. }));
        let skipped = begun.as_ref().ok().and_then(|it| it.why_no_checksums);
        let mut jobs = self.begun(begun.map(|it| vec![it.job])).map_err(|failure| {
            if confined && no_room {
                failure.advise(
                    "the volume is restricted to the devices that 'ringfence volume show' lists; name others with --on",
                )
            } else if lacks_server {
                failure.advise(format!(
                    "to move a copy to another disk, name a device for each copy in: {}",
                    advice::command!("volume migrate {} --to DEV,DEV", name)
                ))
            } else {
                failure
            }
        })?;
        if let Some(reason) = skipped {
            warn_of_no_checksums(name, reason, &mut jobs);
        }
        let is_exposed = kind == CommandKind::Migrate
            && lookup::volume(&self.pool, name)
                .is_ok_and(|it| moves::lacks_old_copy(&self.pool, &it.record()));
        if let Some(job) = jobs.first_mut().filter(|_| is_exposed) {
            job.warnings.push(format!(
                "there is no room to keep all data of volume {name} on its old devices, so the chunks that have moved are lost \
                 if a new device dies; to avoid that, run '{}', make room on the old devices, and start again",
                advice::command!("job cancel {}", name)
            ));
        }
        Ok(jobs)
    }

    fn volume_convert(
        &self,
        name: &str,
        kind: Convert,
        request: Migrate,
        operator: &Operator,
    ) -> Result<Vec<Job>, Failure> {
        let _changing = self.locks.change_volumes([name])?;
        let volume = lookup::volume(&self.pool, name)?;
        if self.domains.is_mailbox(&volume) {
            return Err(Failure::wrong_state(format!(
                "volume {name} is the mailbox of a fence domain, which must stay thick"
            )));
        }
        if let (
            Convert::Thin {
                chunk_bytes: Some(wanted),
            },
            Some(thin),
        ) = (&kind, &volume.record().thin)
            && u64::from(*wanted) != u64::from(thin.chunk_bytes)
        {
            return Err(Failure::wrong_state(format!(
                "volume {name} is thin already, and keeps the size of its chunks"
            ))
            .advise(format!(
                "first make it thick: {}",
                advice::command!("volume migrate {} --thick", name)
            )));
        }
        self.begin_job(name, operator, move |pool, name| async move {
            let Migrate {
                to, keys_to, rate, ..
            } = request;
            match kind {
                Convert::Thin { chunk_bytes } if !to.is_empty() || !keys_to.is_empty() => {
                    moves::move_as_thin(&pool, &name, chunk_bytes, to, keys_to, rate).await
                }
                _ => moves::convert(&pool, &name, kind, rate).await,
            }
        })
    }

    /// Starts the job that gives a volume or a slab a copy on another server, for `pool protect`. This moves no chunks of a thin
    /// volume: they get their second copy when their slabs do.
    pub(super) fn protect(
        &self,
        name: &str,
        on: Vec<String>,
        rate: Option<u64>,
        operator: &Operator,
    ) -> Result<Vec<Job>, Failure> {
        let request = Migrate {
            to: on,
            rate,
            ..Migrate::default()
        };
        self.submit(name, CommandKind::AddPlex, request, false, operator)
    }

    /// Starts a job on a volume, and attributes its events to `operator`. The caller must hold the volume's change lock.
    fn begin_job<F: Future<Output = Result<JobInfo, PoolError>> + 'static>(
        &self,
        name: &str,
        operator: &Operator,
        begin: impl FnOnce(Arc<Pool<Disk>>, String) -> F + Send + 'static,
    ) -> Result<Vec<Job>, Failure> {
        let _acting = self.audit.acting(name, operator);
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let begun = self.threads.run(move || begin(pool, owned))?;
        self.begun(begun.map(|job| vec![job]))
    }

    /// The jobs that have begun, as the command line shows them.
    pub(in crate::operations) fn begun(
        &self,
        begun: Result<Vec<JobInfo>, PoolError>,
    ) -> Result<Vec<Job>, Failure> {
        let begun = begun.map_err(|error| explain(&error))?;
        let jobs = begun.into_iter().map(|info| describe(info, None));
        Ok(jobs.collect())
    }

    pub(super) fn volume_remove_mirror(
        &self,
        name: &str,
        plex: Option<usize>,
        on: Option<String>,
        with_related: bool,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Volume, Failure> {
        let which = match (plex, on) {
            (Some(_), Some(_)) => {
                return Err(Failure::usage(
                    "name the copy by its number or by its device",
                ));
            }
            (Some(position), None) => WhichPlex::Position(position),
            (None, Some(device)) => WhichPlex::On(device),
            (None, None) => WhichPlex::Any,
        };
        let _changing = self.locks.change_volumes([name])?;
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let _acting = self.audit.acting(name, operator);
        let (volume, (report, result)) = (
            lookup::volume_or_store(&self.pool, name)?,
            std::sync::mpsc::channel(),
        );
        drop(self.threads.background.spawn(move || async move {
            drop(report.send(jobs::remove_mirror_with(&pool, &owned, which, with_related).await));
        }));
        // If the client leaves, keep waiting. The removal continues, and its event must still be logged.
        let removal = crate::operations::progress::wait_for_job(&result, sink, name, || {
            jobs::verification_of(&self.pool, &volume)
        })
        .unwrap_or_else(|_| result.recv().ok())
        .ok_or_else(|| Failure::failed("the request did not finish"))?;
        if let CopyRemoval::Done(removed) = removal.map_err(|error| explain(&error))? {
            for (volume, devices) in removed {
                let by = operator.clone();
                self.audit.log().record(Event::MirrorRemoved {
                    volume,
                    devices,
                    by,
                });
            }
        }
        self.volume_show(name)
    }
}
