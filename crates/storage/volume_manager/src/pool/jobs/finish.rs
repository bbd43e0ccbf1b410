//! The end of a job: steps 4 to 6 of the table in [`super`].

use std::collections::BTreeSet;
use std::sync::Arc;

use uuid::Uuid;

use super::{JobError, JobInfo, JobState};
use crate::pool::PoolError;
use crate::pool::change::KeysChange;
use crate::pool::keeper::stale_in;
use crate::pool::parts::Jobs;
use crate::pool::placement::keys_wanted_after;
use block::BlockDevice;
use job_engine::Outcome;
use pool_config::{Job, VolumeRecord};
use volume::Volume;

impl<D: BlockDevice> Jobs<'_, D> {
    /// Whether every fresh plex is attached and complete.
    fn is_filled(self, volume: &Volume<D>, record: &VolumeRecord, job: &Job) -> bool {
        job.fresh.iter().all(|fresh| {
            let plex = record.plexes.iter().find(|plex| plex.uuid == *fresh);
            plex.is_some_and(|plex| plex.is_attached())
                && stale_in(volume, record, *fresh).is_empty()
        })
    }

    /// Ends the job of a volume if everything is copied. Whether it has ended.
    ///
    /// # Errors
    /// [`PoolError`]; the job is as before.
    pub(in crate::pool) async fn finish_job(
        self,
        volume: &Arc<Volume<D>>,
    ) -> Result<bool, PoolError> {
        // Before the look at the job: whoever holds this may be cancelling it, and the keys of a job that is not in the
        // record any more must not become members, because no opening would look for them.
        let keys = self.pool.change_keys(volume).await;
        let record = volume.record();
        let (Some(job), Some(registered)) = (&record.job, self.move_job(volume)) else {
            return Ok(false);
        };
        // An atomic write that is stuck is in the logs of plexes that would go.
        if job.paused || volume.has_stuck_intents() || !self.is_filled(volume, &record, job) {
            return Ok(false);
        }
        keys.move_members(&record, &job.keys_fresh, &job.keys_retire)
            .await?;
        // Everything that was copied is durable; this is for writes of clients that only the fresh plexes will have.
        volume.flush().await?;
        let plexes = self.pool.change_plexes(volume).await;
        let now = volume.record();
        let Some(job) = now.job.clone().filter(|now| now.uuid == job.uuid) else {
            return Ok(false);
        };
        let info = self.job_info(&self.pool.device_view().await.records, volume, &now);
        // What goes may be what answers: the fresh ones have been idle since they were filled, perhaps.
        let troubled = plexes.plexes_in_trouble().await;
        let in_trouble = job.fresh.iter().any(|plex| troubled.contains(plex));
        let stuck = volume.has_stuck_intents();
        if job.paused || in_trouble || stuck || !self.is_filled(volume, &now, &job) {
            return Ok(false);
        }
        let ended = plexes
            .commit(|record| {
                if record.job.as_ref().map(|job| job.uuid) != Some(job.uuid) {
                    let volume = record.name.clone();
                    return Err(JobError::NoJob { volume }.into());
                }
                conclude(record, &job);
                Ok(())
            })
            .await;
        if let Err(error) = ended {
            let known = plexes.known_record().await;
            if known.job.is_some() {
                return Err(error);
            }
            if !is_concluded(&known, &job) {
                // It was cancelled; what it was to retire is in use.
                return Ok(false);
            }
        }
        if let Some(info) = info {
            let state = JobState::Running;
            self.pool
                .list_until_free(now.uuid, JobInfo { state, ..info });
        }
        registered.end(Outcome::Done);
        Ok(true)
    }
}

impl<D: BlockDevice> KeysChange<'_, D> {
    /// Makes the members of the private region what they are to be: `come` are members and `go` are not, one change at a
    /// time, alternately, so that there are never many fewer than before. What the keeper gave up since the job began, and
    /// replaced, does not come; nor does what cannot be written, as long as a majority of what is planned is there. `record` was
    /// read since the right to change the keys is held.
    pub(super) async fn move_members(
        &self,
        record: &VolumeRecord,
        come: &[Uuid],
        go: &[Uuid],
    ) -> Result<(), PoolError> {
        if come.is_empty() && go.is_empty() {
            return Ok(());
        }
        let region = self.private_region()?;
        let health = region.health_now().await?;
        let members: BTreeSet<Uuid> = health.iter().map(|info| info.uuid).collect();
        let mut going = go.iter().filter(|uuid| members.contains(*uuid));
        let given_up = |uuid: &&Uuid| record.keys.iter().all(|keys| keys.uuid != **uuid);
        let is_candidate = |uuid: &&Uuid| !given_up(uuid) && !members.contains(*uuid);
        let staying = members.iter().filter(|uuid| !go.contains(uuid)).count();
        let planned = staying + come.iter().filter(is_candidate).count();
        let mut missing = 0;
        for uuid in come.iter().filter(|uuid| !given_up(uuid)) {
            if !members.contains(uuid)
                && let Err(error) = self.add_member(record, *uuid).await
            {
                missing += 1;
                // A device that nothing else was put on may have died since. The keeper makes up for it, elsewhere if need be.
                if 2 * (planned - missing.min(planned)) <= planned {
                    return Err(error);
                }
                tracing::warn!(volume = record.name, %error, "a copy of the keys could not be added");
            }
            if let Some(uuid) = going.next() {
                region.remove_replica(*uuid).await?;
            }
        }
        // What does not count may have been half added, or half removed before a crash: it is outvoted and forgotten as well.
        for uuid in going.chain(go.iter().filter(is_candidate)) {
            region.remove_replica(*uuid).await?;
        }
        Ok(())
    }
}

/// Whether the record is one after the job, and not one after the job was cancelled.
fn is_concluded(record: &VolumeRecord, job: &Job) -> bool {
    let has = |uuid: &Uuid| record.plexes.iter().any(|plex| plex.uuid == *uuid);
    let keys = |uuid: &Uuid| record.keys.iter().any(|keys| keys.uuid == *uuid);
    job.fresh.iter().all(has) && !job.retire.iter().any(has) && !job.keys_retire.iter().any(keys)
}

/// The record after the job.
fn conclude(record: &mut VolumeRecord, job: &Job) {
    record.plexes.retain(|p| !job.retire.contains(&p.uuid));
    record.keys.retain(|k| !job.keys_retire.contains(&k.uuid));
    for plex in &mut record.plexes {
        if plex.replaces.is_some_and(|old| job.retire.contains(&old)) {
            plex.replaces = None;
        }
    }
    record.placement.clone_from(&job.placement);
    record.keys_wanted = keys_wanted_after(record, job);
    record.keys_placement.clone_from(&job.keys_placement);
    record.job = None;
}
