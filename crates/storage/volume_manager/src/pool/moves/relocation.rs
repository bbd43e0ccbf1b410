//! Moves the chunks of a family to the slabs of its new group, and then the own copies of its volumes.
//!
//! | step | a crash after it leaves |
//! | --- | --- |
//! | 1. commit: all volumes get the new group and the job | new chunks go to the new group |
//! | 2. the chunks move, and the branches drop their old slabs | the job, with fewer chunks to move |
//! | 3. an ordinary job moves the own copies and the keys of each volume | those jobs |
//! | 4. commit: no volume has the job | the volumes after the job |
//!
//! A clone gets the job with the commit that creates it. So all volumes of a family always have the same one, and none of them
//! is converted meanwhile. The job can be [cancelled](super::returning) until its last step.

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use job_engine::{Job, Outcome, Stopped};
use pool_config::{
    Config, PlexLayout, RelocationGoal, RelocationRecord, StoreKind, ThinRecord, VolumeRecord,
};
use uuid::Uuid;
use volume::Volume;
use volume::thin::Move;

use super::goal::family_of;
use super::{Chunks, MoveError, reason_of, step_bytes};
use crate::pool::jobs::{
    JobControl, JobError, JobName, Migrate, draft_migration, draft_new_plexes,
};
use crate::pool::parts::Moves;
use crate::pool::thin::{layout_of, slabs_of};
use crate::pool::{Inner, PoolError};

/// How often the job looks whether other work has ended.
pub(super) const POLL: Duration = Duration::from_millis(100);
/// How long it waits for that before it counts as stalled.
const PATIENCE: Duration = Duration::from_secs(60);
/// How many volumes start the jobs of their own copies with one commit.
const VOLUMES_TOGETHER: usize = 32;

/// A relocation as its leader's record has it.
pub(super) struct Relocation {
    pub(super) thin: ThinRecord,
    pub(super) record: RelocationRecord,
}

/// What a round of the job has come to.
enum Round {
    Worked,
    Waits(MoveError),
}

/// Whether the own copies and the keys of a volume are as the goal says.
pub(super) fn has_reached(config: &Config, record: &VolumeRecord, goal: &RelocationGoal) -> bool {
    let is_shaped = |layout: PlexLayout, columns| (layout, columns) == (goal.layout, goal.columns);
    let is_allowed = |device| goal.placement.is_empty() || goal.placement.contains(&device);
    record.plexes.len() == goal.copies
        && record
            .plexes
            .iter()
            .all(|plex| is_shaped(plex.layout, plex.columns.len()))
        && record
            .plexes
            .iter()
            .flat_map(|plex| plex.extents())
            .all(|extent| is_allowed(extent.device))
        && is_same_set(config, &record.placement, &goal.placement)
        && goal
            .keys_placement
            .as_ref()
            .is_none_or(|keys| is_same_set(config, &record.keys_placement, keys))
}

/// Whether two lists have the same devices, apart from those that have left the pool or take nothing new.
fn is_same_set(config: &Config, one: &[Uuid], other: &[Uuid]) -> bool {
    let is_open = |device: &&Uuid| config.devices.get(*device).is_some_and(|it| !it.closed);
    one.iter()
        .chain(other)
        .filter(is_open)
        .all(|device| one.contains(device) && other.contains(device))
}

/// Whether a goal names devices, and none of them takes anything new.
fn is_closed(config: &Config, goal: &RelocationGoal) -> bool {
    let is_closed = |device| config.devices.get(device).is_none_or(|it| it.closed);
    !goal.placement.is_empty() && goal.placement.iter().all(is_closed)
}

impl<D: BlockDevice> Moves<'_, D> {
    pub(super) async fn run_relocation(self, id: Uuid) {
        let (clock, mut listed) = (&self.pool.clock, None);
        let mut worked_at = clock.now();
        while !self.pool.keeper.is_closing() {
            let job = self
                .moving_with(id)
                .first()
                .and_then(|volume| self.job(volume));
            let Some(job) = job.filter(|job| job.id() == id) else {
                return;
            };
            // The job leaves the engine with its leader, and is then registered for another volume.
            if listed
                .as_ref()
                .is_none_or(|(known, _): &(Job, _)| known.volume() != job.volume())
            {
                listed = Some((job.clone(), job.leave_on_drop()));
            }
            match boxed(self.round(&job)).await {
                Ok(Round::Worked) => {
                    job.unstall();
                    worked_at = clock.now();
                }
                Ok(Round::Waits(reason)) if clock.now() >= worked_at + PATIENCE => {
                    self.stall_relocation(&job, &reason.into()).await
                }
                Ok(Round::Waits(_)) => {
                    job.unstall();
                    clock.sleep(POLL).await;
                }
                Err(error) => self.stall_relocation(&job, &error).await,
            }
        }
    }

    /// Stalls the job with a reason that names the way out.
    async fn stall_relocation(self, job: &Job, error: &PoolError) {
        let Some(leader) = self.pool.volume_with(job.volume()).map(|it| it.record()) else {
            return self.stall(job, reason_of(error)).await;
        };
        let (name, relocation) = (&leader.name, leader.resume.relocation.as_ref());
        let way_out = match relocation.is_some_and(RelocationRecord::is_returning) {
            true => format!(
                "`{}` replaces this job",
                advice::command!("volume migrate {} --to DEVICE", name)
            ),
            false => format!(
                "`{}` undoes this job",
                advice::command!("job cancel {}", name)
            ),
        };
        self.stall(job, format!("{}; {way_out}", reason_of(error)))
            .await;
    }

    /// Reads the job from its leader's record. Another volume takes the place of a leader that was deleted.
    pub(super) async fn relocation(
        self,
        inner: &mut Inner<D>,
        id: Uuid,
    ) -> Result<Option<Relocation>, PoolError> {
        let Some(leader) = self
            .moving_with(id)
            .first()
            .map(|it| self.leader_of(it).record())
        else {
            return Ok(None);
        };
        let (Some(thin), Some(mut record)) = (leader.thin, leader.resume.relocation.clone()) else {
            return Ok(None);
        };
        if std::mem::replace(&mut record.named, leader.uuid) != leader.uuid {
            self.commit_relocation(inner, thin.branch, thin.group, Some(record.clone()))
                .await?;
        }
        Ok(Some(Relocation { thin, record }))
    }

    /// Stores a pause or a rate in all volumes of a relocation, so that it outlives any of them.
    pub(in crate::pool) async fn store_control(
        self,
        volume: &str,
        id: Uuid,
        control: JobControl,
    ) -> Result<(), PoolError> {
        let mut inner = self.pool.settled().await?;
        let relocation = self.relocation(&mut inner, id).await?;
        let Relocation { thin, mut record } = relocation.ok_or_else(|| JobError::NoJob {
            volume: volume.into(),
        })?;
        control.apply(
            &mut record.job.paused,
            &mut record.job.rate_bytes_per_second,
        );
        self.commit_relocation(&mut inner, thin.branch, thin.group, Some(record))
            .await
    }

    async fn round(self, job: &Job) -> Result<Round, PoolError> {
        let mut inner = self.pool.settled().await?;
        let Some(Relocation { thin, record }) = self.relocation(&mut inner, job.id()).await? else {
            return Ok(Round::Worked);
        };
        drop(inner);
        match (job.check(), record.previous_group) {
            (Err(Stopped::Cancelled), Some(group)) => {
                return boxed(self.turn_back(job, group))
                    .await
                    .map(|()| Round::Worked);
            }
            (Err(Stopped::Ended), _) => {
                self.pool.clock.sleep(POLL).await;
                return Ok(Round::Worked);
            }
            _ => {}
        }
        if let Some(goal) = record.goal.as_ref().filter(|goal| goal.adds_copy) {
            let has_worked = match record.previous_group {
                Some(group) => {
                    group == thin.group && boxed(self.copy_slabs(job, group, goal)).await?
                }
                None => boxed(self.drop_slab_copies(record.named, goal)).await?,
            };
            if has_worked {
                return Ok(Round::Worked);
            }
        }
        let next_slab = record
            .is_returning()
            .then(|| self.slab_to_leave(thin))
            .flatten();
        let chunks = Chunks {
            branch: thin.branch,
            what: next_slab.map_or(Move::ToGroup(thin.group), Move::OutOf),
            group: thin.group,
            leaves_spare: true,
        };
        // A job that only waits asks for no place, because the jobs of the own copies need those.
        if job.settings().paused && job.ready().await.is_err()
            || self.move_pass(job, chunks, thin.chunk_bytes.into()).await?
        {
            return Ok(Round::Worked);
        }
        boxed(self.end_relocation(job)).await
    }

    /// The slab of another group that has the fewest chunks of a family. A job that returns was not admitted with any room, so it
    /// frees one slab after another.
    fn slab_to_leave(self, thin: ThinRecord) -> Option<u16> {
        let map = self.pool.thin().map();
        let foreign = map
            .slabs()
            .into_iter()
            .filter(|slab| slab.group != thin.group);
        let sizes = foreign.map(|slab| {
            (
                map.bytes_to_move(thin.branch, Move::OutOf(slab.number)),
                slab.number,
            )
        });
        sizes
            .filter(|(bytes, _)| *bytes > 0)
            .min()
            .map(|(_, number)| number)
    }

    /// Moves the chunks that lie elsewhere. Returns whether there were any.
    async fn move_pass(
        self,
        job: &Job,
        chunks: Chunks,
        chunk_bytes: u64,
    ) -> Result<bool, PoolError> {
        let left_bytes = self
            .pool
            .thin()
            .map()
            .bytes_to_move(chunks.branch, Move::ToGroup(chunks.group));
        let done_bytes = job.status().map_or(0, |status| status.done_bytes);
        job.set_progress(done_bytes, done_bytes + left_bytes);
        if self.pool.thin().is_reclaim_held() {
            return Err(MoveError::ReclaimHeld.into());
        }
        let (mut next, mut has_moved) = (Some(0).filter(|_| left_bytes > 0), false);
        while let Some(from) = next {
            let bytes = step_bytes(job, chunk_bytes);
            let Ok(permit) = job.permit(bytes).await else {
                return Ok(true);
            };
            let moved = self.move_chunks(job, chunks, from, bytes).await?;
            drop(permit);
            if moved.bytes > 0 {
                job.unstall();
            }
            if let Some(branch) = moved.lacks_slot {
                self.pool.thin().provide_now(branch, chunks.group).await?;
            }
            (next, has_moved) = (moved.next, has_moved || moved.bytes > 0);
        }
        Ok(has_moved)
    }

    /// The next step after the chunks have moved. It decides under the pool's lock, because clones and slabs come and go.
    async fn end_relocation(self, job: &Job) -> Result<Round, PoolError> {
        let mut inner = self.pool.settled().await?;
        let relocation = self.relocation(&mut inner, job.id()).await?;
        let Some(Relocation { thin, record }) =
            relocation.filter(|it| it.record.is_returning() || job.check().is_ok())
        else {
            return Ok(Round::Worked);
        };
        let config = inner.config()?;
        let family = family_of(config, thin.branch);
        // A job that returns promises no copy that was missing before.
        let copies = record
            .goal
            .as_ref()
            .filter(|_| !record.is_returning())
            .map_or(0, |goal| goal.copies);
        if let Some(reason) = self.unfinished_slab(config, &family, thin.group, copies) {
            return Ok(Round::Waits(reason));
        }
        if let Some(goal) = &record.goal {
            let behind = family
                .iter()
                .filter(|it| it.job.is_none() && !has_reached(config, it, goal));
            let behind = Vec::from_iter(
                behind
                    .take(VOLUMES_TOGETHER)
                    .filter_map(|it| self.pool.volume_with(it.uuid)),
            );
            if !behind.is_empty() {
                if is_closed(config, goal) {
                    return Err(MoveError::GoalClosed.into());
                }
                drop(inner);
                return self
                    .move_own_copies(behind, goal)
                    .await
                    .map(|()| Round::Worked);
            }
            if let Some((volume, own)) = family
                .iter()
                .find_map(|it| Some((it.name.clone(), it.job.as_ref()?)))
            {
                return Ok(Round::Waits(MoveError::Waits {
                    volume,
                    job: JobName::from(own).to_string(),
                }));
            }
        }
        self.conclude(&mut inner, job, thin)
            .await
            .map(|()| Round::Worked)
    }

    /// Takes the job from all its volumes, and ends it.
    pub(super) async fn conclude(
        self,
        inner: &mut Inner<D>,
        job: &Job,
        thin: ThinRecord,
    ) -> Result<(), PoolError> {
        let committed = self
            .commit_relocation(inner, thin.branch, thin.group, None)
            .await;
        if committed.is_err() {
            self.pool.settle(inner).await?;
        }
        if self.moving_with(job.id()).is_empty() {
            job.end(Outcome::Done);
            return Ok(());
        }
        committed
    }

    /// A slab that the family reads, and that is of another group or has fewer complete copies than `copies`.
    pub(super) fn unfinished_slab(
        self,
        config: &Config,
        family: &[&VolumeRecord],
        group: Uuid,
        copies: usize,
    ) -> Option<MoveError> {
        slabs_of(config, family.iter().flat_map(|it| it.branches()))
            .into_iter()
            .find_map(|number| {
                let slab = self.pool.thin().slab(number)?;
                let record = slab.record();
                let is_whole = |at: &usize| {
                    record.plexes[*at].is_attached() && slab.mirror().stale_bytes(*at) == 0
                };
                let problem = if record
                    .store
                    .as_ref()
                    .is_none_or(|store| store.owner != group)
                {
                    "still has chunks of the volume"
                } else if (0..record.plexes.len()).filter(is_whole).count() < copies {
                    "does not have all its copies yet"
                } else {
                    return None;
                };
                Some(MoveError::Slab {
                    slab: StoreKind::slab_name(number),
                    problem,
                })
            })
    }

    async fn move_own_copies(
        self,
        volumes: Vec<Arc<Volume<D>>>,
        goal: &RelocationGoal,
    ) -> Result<(), PoolError> {
        let jobs = self.pool.jobs();
        let start = async || {
            jobs.start_jobs(volumes.clone(), None, |inner, placing, _, record| {
                let Some(keys) = &goal.keys_placement else {
                    let on = inner.data_devices(&goal.placement)?;
                    return draft_new_plexes(
                        placing,
                        record,
                        layout_of(goal),
                        goal.copies,
                        &on,
                        goal.placement.clone(),
                    );
                };
                let devices = &inner.config()?.devices;
                let names = |list: &[Uuid]| {
                    let open = list
                        .iter()
                        .filter_map(|it| devices.get(it))
                        .filter(|it| !it.closed);
                    open.map(|device| device.name.clone()).collect()
                };
                let request = Migrate {
                    to: names(&goal.placement),
                    keys_to: names(keys),
                    layout: Some(layout_of(goal)),
                    mirrors: Some(goal.copies),
                    ..Migrate::default()
                };
                draft_migration(inner, placing, record, &request)
            })
            .await
        };
        boxed(jobs.retry_when_changed(start)).await.map(drop)
    }
}
