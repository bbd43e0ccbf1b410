//! What connects the pool to the job engine: how a job is registered, and what each kind stores and shows.

use std::sync::{Arc, Weak};

use block::BlockDevice;
use job_engine::{ClientLoad, Job, Settings, Spec, Subject};
use pool_config::{JobKind, Plex, StoreKind, StoredJob, VolumeRecord};
use pool_model::JobName;
use uuid::Uuid;
use volume::Volume;

use crate::pool::keeper::Handles;
use crate::pool::{Pool, integrity};

/// Where a volume's record keeps the pause and the rate of a job. `None` if they last only until a restart.
pub(super) fn stored_settings(
    record: &mut VolumeRecord,
    kind: JobName,
    id: Uuid,
) -> Option<(&mut bool, &mut Option<u64>)> {
    let is_plex_job = record.job.as_ref().is_some_and(|job| job.uuid == id);
    match kind {
        _ if is_plex_job => {
            let job = record.job.as_mut()?;
            Some((&mut job.paused, &mut job.rate_bytes_per_second))
        }
        JobName::Clone | JobName::Zero => {
            let origin = record.origin.as_mut().filter(|origin| origin.uuid == id)?;
            Some((&mut origin.paused, &mut origin.rate_bytes_per_second))
        }
        JobName::Checksums => {
            let job = record
                .checksums
                .as_mut()?
                .job
                .get_or_insert(StoredJob::new(id));
            Some((&mut job.paused, &mut job.rate_bytes_per_second))
        }
        _ => {
            let job = record.stored_job_mut(id)?;
            Some((&mut job.paused, &mut job.rate_bytes_per_second))
        }
    }
}

/// The settings with which a stored job resumes.
pub(in crate::pool) fn settings_of(stored: &StoredJob) -> Settings {
    Settings {
        paused: stored.paused,
        rate: stored.rate_bytes_per_second,
    }
}

/// A job as a record stores it.
pub(in crate::pool) fn stored_job(job: &Job) -> StoredJob {
    let Settings { paused, rate } = job.settings();
    StoredJob {
        uuid: job.id(),
        paused,
        rate_bytes_per_second: rate,
    }
}

/// Whether the job writes to the volume's devices, which are then listed as its destination.
pub(super) fn writes_volume(kind: JobName) -> bool {
    !matches!(kind, JobName::Verify | JobName::Send | JobName::Checksums)
}

/// The volume of a job. It keeps neither volumes nor devices open.
struct JobVolume<D> {
    /// The name when the job was last registered.
    name: String,
    volume: Weak<Volume<D>>,
    /// Other volumes whose disks the job uses.
    others: Vec<Weak<Volume<D>>>,
    devices: Handles<D>,
    /// The job copies between plexes, so all requests that the volume counts are those of others.
    is_below_mirror: bool,
}

impl<D: BlockDevice> Subject for JobVolume<D> {
    fn name(&self) -> String {
        let volume = self.volume.upgrade();
        volume.map_or_else(|| self.name.clone(), |volume| volume.record().name.clone())
    }

    /// Guests of other volumes on the same devices count too, because the job slows them as much.
    fn load(&self) -> ClientLoad {
        let volume = self.volume.upgrade().filter(|_| self.is_below_mirror);
        let mut load = volume
            .map(|it| it.mirror().client_load())
            .unwrap_or_default();
        let devices = self.devices.load();
        let volumes = self.others.iter().chain([&self.volume]);
        for record in volumes.filter_map(|volume| Some(volume.upgrade()?.record())) {
            let extents = record.plexes.iter().flat_map(Plex::extents);
            for device in extents.filter_map(|extent| devices.get(&extent.device)) {
                load.operations = load.operations.wrapping_add(device.client_uses());
            }
        }
        load
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Registers a job of `volume`, or returns the one that has this ID. `others` are other volumes whose disks it uses.
    pub fn register_job(
        &self,
        volume: &Arc<Volume<D>>,
        id: Uuid,
        kind: JobName,
        settings: Settings,
        others: &[&Arc<Volume<D>>],
    ) -> Job {
        self.engine
            .register(self.job_spec(volume, id, kind, settings, others))
    }

    /// Registers the job that writes a recovery point to replicas. It needs a place and yields to guests. No volume lists it,
    /// because operators control the transfer at the sending site. `None` if there is no replica.
    pub fn register_arrival(&self, id: Uuid, replicas: &[Arc<Volume<D>>]) -> Option<Job> {
        let (first, others) = replicas.split_first()?;
        let others = Vec::from_iter(others);
        let spec = self.job_spec(first, id, JobName::Receive, Settings::default(), &others);
        Some(self.engine.register(Spec { volume: id, ..spec }))
    }

    fn job_spec(
        &self,
        volume: &Arc<Volume<D>>,
        id: Uuid,
        kind: JobName,
        settings: Settings,
        others: &[&Arc<Volume<D>>],
    ) -> Spec {
        let record = volume.record();
        let moving = record.job.as_ref().filter(|job| job.uuid == id);
        let is_lost = |plex: &Plex| {
            !plex.is_attached() && moving.is_some_and(|job| job.retire.contains(&plex.uuid))
        };
        // A map is small, and its volume is no safer than the map. So it does not queue behind the copies of other volumes.
        let is_map = matches!(
            record.store_kind(),
            Some(StoreKind::Zeroing | StoreKind::Clone)
        );
        Spec {
            id,
            kind,
            volume: record.uuid,
            subject: Arc::new(JobVolume {
                name: record.name.clone(),
                volume: Arc::downgrade(volume),
                others: others.iter().copied().map(Arc::downgrade).collect(),
                devices: self.keeper.handles(),
                is_below_mirror: moving.is_some() || kind == JobName::Resync,
            }),
            settings,
            // The rate of an evacuation applies to all its volumes together.
            rate_group: moving.and_then(|job| match job.kind {
                JobKind::Evacuate { device } | JobKind::Replace { old: device, .. } => Some(device),
                _ => None,
            }),
            restores_redundancy: (is_map || record.queued_copies() > 0) && moving.is_some()
                || record.plexes.iter().any(is_lost),
        }
    }
}

/// The volume's resync in the engine. It has the volume's ID.
pub fn resync_job<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Job {
    let settings = pool.keeper.volume(volume.uuid()).copying.resync_settings();
    pool.register_job(volume, volume.uuid(), JobName::Resync, settings, &[])
}

/// The job of the volume's record in the engine, with the record's settings.
pub fn move_job<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Option<Job> {
    let record = volume.record();
    let stored = record.job.as_ref()?;
    let settings = Settings {
        paused: stored.paused || integrity::is_job_held(pool, record.uuid),
        rate: stored.rate_bytes_per_second,
    };
    let job = pool.register_job(volume, stored.uuid, stored.into(), settings, &[]);
    job.configure(|old| *old = settings);
    Some(job)
}
