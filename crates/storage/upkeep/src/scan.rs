//! The keeper's scan, which starts a task for everything that needs doing.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::yield_now;
use job_engine::Tasks;
use pool_config::{Plex, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume_manager::Pool;
use volume_manager::pool::integrity::{self, Due};
use volume_manager::pool::keeper::{self, DeviceView, Timer};
use volume_manager::pool::{
    config_copies, devices, maps, moves, opening, region_logs, repair, thin,
};

use crate::copier::{self, SettlingTurns, Work};
use crate::emptying::{self, SparseSlabs};
use crate::keys::{self, RepairTurns};
use crate::log_format::{self, FormatDelays};
use crate::queue::{self, QueueAttempts};
use crate::task::Key;
use crate::{attach, checksums, conversion, metadata, relocation, slabs, stores, troubled_devices};

/// How long a deleted volume stays in [`Memory`] at most.
const FORGET_EVERY: Duration = Duration::from_secs(60);
/// The interval between two sweeps of a volume's region log. A sweep stores checksums, and marks idle regions as clean.
const SWEEP_EVERY: Duration = Duration::from_secs(2);
/// The interval between two attempts to finish stuck atomic writes.
const INTENTS_EVERY: Duration = Duration::from_secs(1);
/// The interval between two checks of the reads that a plex of a volume has not answered in time.
const LATE_READS_EVERY: Duration = Duration::from_millis(500);
/// The interval between two checks of the replicas of keys and configuration.
const REPLICAS_EVERY: Duration = Duration::from_secs(3);

/// The state that the keeper keeps between two scans. Commands cannot see it. Each task gets only the field that it needs.
#[derive(Default)]
pub(super) struct Memory {
    /// Changes when the pool is exported or replaced.
    generation: Cell<u64>,
    /// When deleted volumes are forgotten next.
    forgetting: RefCell<Timer>,
    timers: RefCell<BTreeMap<Uuid, VolumeTimers>>,
    /// When the labels, the configuration and the keys are verified next.
    metadata_due: Cell<Option<Duration>>,
    queues: QueueAttempts,
    log_formats: FormatDelays,
    key_repairs: RepairTurns,
    settling: SettlingTurns,
    sparse_slabs: RefCell<SparseSlabs>,
}

#[derive(Default)]
struct VolumeTimers {
    /// When the volume's region log is next swept, which marks idle regions as clean.
    sweep: Timer,
    /// The next attempt to finish stuck atomic writes.
    intents: Timer,
    /// When the reads that a plex has not answered in time are checked next.
    late_reads: Timer,
}

impl Memory {
    /// Forgets all timers and retry delays if `generation` has changed, because they belong to an earlier pool.
    pub(super) fn follow(&self, generation: u64) {
        if self.generation.replace(generation) != generation {
            self.metadata_due.take();
            self.retain(&|_| false);
        }
    }

    fn retain(&self, exists: &dyn Fn(Uuid) -> bool) {
        self.timers.borrow_mut().retain(|volume, _| exists(*volume));
        self.queues.retain(exists);
        self.log_formats.retain(exists);
    }

    fn timers(&self, volume: Uuid) -> RefMut<'_, VolumeTimers> {
        RefMut::map(self.timers.borrow_mut(), |all| {
            all.entry(volume).or_default()
        })
    }
}

pub(super) fn scan<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    snapshot: &DeviceView<D>,
    tasks: &mut Tasks<'a, Key>,
) {
    if !snapshot.has_pool() {
        return;
    }
    let now = pool.clock().now();
    if memory.forgetting.borrow_mut().fires(now, FORGET_EVERY) {
        memory.retain(&|volume| pool.volume_with(volume).is_some());
    }
    keeper::note_reports(pool, now);
    integrity::take_findings(pool);
    maps::report_repairs(pool);
    if pool.keeper().is_closing() {
        return;
    }
    for retired in pool.keeper().take_retired() {
        tasks.start(Key::Retire(retired.id), pool.give_back(retired));
    }
    scan_devices(pool, memory, snapshot, tasks, now);
    if thin::is_in_use(pool) && !tasks.has(&Key::Thin) {
        tasks.start(Key::Thin, slabs::keep(pool));
    }
    pool.wake_changed(snapshot, now);
    if opening::is_under_way(pool) {
        return scan_for_guests(pool, memory, snapshot, tasks, now);
    }
    if !tasks.has(&Key::Empty)
        && let Some(slab) = emptying::slab_to_empty(pool, &memory.sparse_slabs, now)
    {
        tasks.start(
            Key::Empty,
            emptying::empty(pool, &memory.sparse_slabs, slab),
        );
    }
    let leaving: Vec<(Uuid, Uuid)> = {
        let due = |old: &Uuid| pool.keeper().device(*old).removal.is_over(now);
        let devices = snapshot.records.values();
        let replaced = devices.filter_map(|record| Some((record.uuid, record.replaced_by?)));
        replaced.filter(|(old, _)| due(old)).collect()
    };
    for (old, new) in leaving {
        let used = pool
            .volumes_and_stores()
            .iter()
            .any(|volume| volume.record().extents().any(|extent| extent.device == old));
        if !used {
            tasks.start(
                Key::RemoveReplaced(old),
                devices::remove_replaced_device(pool, old, new),
            );
        }
    }
    let awake = pool.awake_volumes();
    pool.scan_notices(snapshot, &awake);
    if repair::watch(pool, snapshot, &awake, now) {
        tasks.start(Key::Repairs, repair::plan(pool));
    }
    for (volume, order) in repair::pending(pool) {
        tasks.start(Key::Repair(volume), repair::carry_out(pool, volume, order));
    }
    pool.keeper()
        .change_marks()
        .tell_watchers(&thin::changed_with(pool, &awake));
    for volume in awake {
        let moves_rest = scan_moves(pool, tasks, &volume);
        let snapshots_rest = stores::scan(pool, &snapshot.computers, tasks, &volume, now);
        let rests =
            volume.fault().is_some() || scan_volume(pool, memory, snapshot, tasks, &volume, now);
        let checksums_rest = scan_integrity(pool, tasks, &volume, now);
        if rests && snapshots_rest && moves_rest && checksums_rest {
            pool.let_rest(volume.key());
        }
    }
}

/// The reduced scan that runs while the pool is still opening its volumes. It starts only the work that guests' I/O may wait for.
/// It marks no volume as idle, so the next scan visits the same volumes again.
fn scan_for_guests<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    snapshot: &DeviceView<D>,
    tasks: &mut Tasks<'a, Key>,
    now: Duration,
) {
    for volume in pool
        .awake_volumes()
        .iter()
        .filter(|it| it.fault().is_none())
    {
        stores::start_layers(pool, tasks, volume);
        scan_troubles(pool, memory, snapshot, tasks, volume, now);
        if volume.mirror().wants_room() {
            start_sweep(tasks, volume.clone());
        }
    }
}

/// Starts the tasks for a volume's checksums. Returns true when no such work is due, now or later.
fn scan_integrity<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    if volume.fault().is_some() || volume.is_closed() {
        return true;
    }
    let uuid = volume.uuid();
    let conversion = integrity::is_conversion_due(pool, volume, now);
    if conversion == Due::Now {
        tasks.start(
            Key::ChecksumsAtRest(uuid),
            integrity::convert(pool, volume.clone()),
        );
    }
    let findings = integrity::are_findings_due(pool, volume, now);
    if findings == Due::Now {
        let volume = volume.clone();
        tasks.start(Key::Findings(uuid), async move {
            integrity::attend_to_findings(pool, &volume).await
        });
    }
    let lacks_checksums = integrity::lacks_checksums(pool, volume);
    if lacks_checksums {
        tasks.start(
            Key::Checksums(uuid),
            checksums::compute(pool, volume.clone()),
        );
    }
    conversion == Due::No && findings == Due::No && !lacks_checksums
}

/// Starts the task for a volume's conversion or relocation. Returns true if the keeper need not scan this volume again for that
/// job: it has no such job, or another volume of its family leads the shared job.
fn scan_moves<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
) -> bool {
    let Some(job) = volume
        .record()
        .thin_job()
        .map(|job| job.uuid)
        .filter(|_| !volume.is_closed())
    else {
        return true;
    };
    tasks.start(Key::Move(job), run_move(pool, volume.clone(), job));
    moves::leader_of(pool, volume).uuid() != volume.uuid()
}

fn scan_devices<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    snapshot: &DeviceView<D>,
    tasks: &mut Tasks<'a, Key>,
    now: Duration,
) {
    for (uuid, device) in &snapshot.devices {
        let failed = snapshot
            .records
            .get(uuid)
            .is_some_and(|record| record.failed.is_some());
        let has_new_failure = !device.is_online() && !failed;
        let needs_care = pool
            .keeper()
            .device(*uuid)
            .trouble
            .needs_care(has_new_failure, now);
        if needs_care || device.needs_label_repair() {
            tasks.start(
                Key::Device(*uuid),
                troubled_devices::look_after(pool, device.clone()),
            );
        }
    }
    metadata::record_repairs(pool, snapshot);
    if !opening::is_under_way(pool) && metadata::is_verification_due(&memory.metadata_due, now) {
        tasks.start(Key::Metadata, config_copies::verify_everything(pool));
    }
    if pool.keeper().begin_config_check(now, REPLICAS_EVERY) {
        tasks.start(Key::Config, async {
            config_copies::repair(pool).await;
            config_copies::spread(pool).await;
        });
    }
}

/// Starts the tasks for a volume's keys, queued jobs, copies and log. Returns true when no such work is due, now or later.
fn scan_volume<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    snapshot: &DeviceView<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    let (uuid, record) = (volume.uuid(), volume.record());
    let keys_rest = scan_keys(pool, memory, tasks, volume, now);
    let queue_rests = queue::scan(pool, &memory.queues, snapshot, tasks, volume, now);
    let troubles_rest = scan_troubles(pool, memory, snapshot, tasks, volume, now);
    copier::follow_copy_jobs(pool, &snapshot.records, volume);
    let takes_part = |plex: &Plex| {
        plex.is_attached()
            && snapshot.plex_unusable(plex).is_none()
            && !volume.mirror().is_leaving(plex.uuid)
    };
    let plexes_rest = if !record.has_region_log() && record.job.is_none() {
        if volume.mirror().needs_no_log() && snapshot.plex_unusable(&record.plexes[0]).is_none() {
            tasks.start(
                Key::Drain(uuid),
                region_logs::drop_region_log(pool, volume.clone()),
            );
        }
        volume.mirror().regions() == 0
    } else {
        scan_mirror(pool, memory, snapshot, tasks, volume.clone(), &record, now)
    };
    let format_rests = log_format::scan(pool, &memory.log_formats, tasks, volume, now);
    keys_rest
        && format_rests
        && plexes_rest
        && queue_rests
        && troubles_rest
        && record.plexes.iter().all(takes_part)
}

/// Starts the tasks for a volume's failing copies, its stuck atomic writes, and the reads that a copy has not answered in time.
/// Returns true when it has none of them.
fn scan_troubles<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    snapshot: &DeviceView<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    let (uuid, record) = (volume.uuid(), volume.record());
    let troubled = keeper::troubled(pool, snapshot, volume, &record, now, false);
    if !troubled.is_empty() {
        let volume = volume.clone();
        tasks.start(Key::Detach(uuid), async move {
            keeper::detach_troubled(pool, &volume).await;
        });
    }
    let is_stuck = volume.has_stuck_intents();
    if is_stuck {
        scan_intents(pool, memory, tasks, volume, now);
    }
    let has_late_reads = volume.mirror().has_late_reads();
    if has_late_reads && memory.timers(uuid).late_reads.fires(now, LATE_READS_EVERY) {
        let volume = volume.clone();
        tasks.start(Key::LateReads(uuid), async move {
            volume.mirror().follow_late_reads().await;
        });
    }
    troubled.is_empty() && !is_stuck && !has_late_reads
}

/// Starts a check of a volume's keys, if one is due. Returns true when the last check found them healthy, and the volume has not
/// been marked as changed since.
fn scan_keys<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    let uuid = volume.uuid();
    let mut known = pool.keeper().volume(uuid);
    let change_marks = known.keys.change_marks();
    if known.keys.are_well() {
        return true;
    }
    if known.keys.begin_check(now, REPLICAS_EVERY) {
        let volume = volume.clone();
        tasks.start(Key::Keys(uuid), async move {
            let are_well = keys::look_after(pool, &memory.key_repairs, volume).await;
            pool.keeper()
                .volume(uuid)
                .keys
                .end_check(change_marks, are_well);
        });
    }
    false
}

fn scan_intents<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) {
    let uuid = volume.uuid();
    if memory.timers(uuid).intents.fires(now, INTENTS_EVERY) {
        let volume = volume.clone();
        tasks.start(Key::Intents(uuid), async move {
            let name = volume.record().name.clone();
            match volume.finish_intents().await {
                Ok(()) => tracing::info!(volume = name, "an atomic write was resolved"),
                Err(error) => {
                    tracing::debug!(volume = name, %error, "an atomic write is stuck");
                }
            }
            pool.keeper().wake();
        });
    }
}

/// Starts the tasks that attach, sweep and copy a volume's plexes, and that end its job. Returns true when the volume has no job,
/// its plexes are equal, its region log is clean, and its checksums are stored.
fn scan_mirror<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    memory: &'a Memory,
    snapshot: &DeviceView<D>,
    tasks: &mut Tasks<'a, Key>,
    volume: Arc<Volume<D>>,
    record: &VolumeRecord,
    now: Duration,
) -> bool {
    let uuid = volume.uuid();
    let (attach_due, sweep_due, copy_due, finish_due, is_drained) = {
        let known = pool.keeper().volume(uuid);
        let sweep_due = memory.timers(uuid).sweep.fires(now, SWEEP_EVERY);
        let attach_due: Vec<Uuid> = record
            .plexes
            .iter()
            .filter(|plex| !plex.is_attached())
            .map(|plex| plex.uuid)
            .filter(|plex| known.plexes.is_attach_due(*plex, now))
            .collect();
        (
            attach_due,
            sweep_due,
            known.copying.is_pass_due(now),
            known.copying.is_finish_due(now),
            known.copying.is_drained(record),
        )
    };
    if !is_drained {
        let volume = volume.clone();
        tasks.start(Key::Drain(uuid), async move {
            let record = volume.record();
            volume.drained().await;
            pool.keeper().volume(uuid).copying.set_drained(Some(record));
        });
    }
    let attach = record
        .plexes
        .iter()
        .any(|plex| attach_due.contains(&plex.uuid) && attach::is_ready(pool, snapshot, plex));
    if attach {
        let volume = volume.clone();
        tasks.start(Key::Attach(uuid), async move {
            attach::attach_ready(pool, &volume).await;
            if volume.record().has_checksum_areas() {
                // Make the next sweep due now. A sweep writes the directory of checksums, and the attached copy has no valid one
                // until then.
                memory.timers(uuid).sweep.advance_to(now);
                pool.keeper().wake();
            }
        });
    }
    if sweep_due || volume.mirror().wants_room() {
        start_sweep(tasks, volume.clone());
    }
    let work = Work::of(&volume, record);
    let (job_paused, resync_paused) = copier::paused(pool, record);
    if work.is_open(job_paused, resync_paused) {
        let awaits_stores = work.has_resync()
            && !work.has_unsettled()
            && stores::are_resyncing(pool, snapshot, &volume, now);
        if copy_due && !awaits_stores {
            let volume = volume.clone();
            tasks.start(Key::Copy(uuid), async move {
                copier::copy(pool, &memory.settling, &volume).await
            });
        }
    } else if record.job.is_some() && !job_paused && finish_due && !tasks.has(&Key::Copy(uuid)) {
        let volume = volume.clone();
        tasks.start(Key::Finish(uuid), async move {
            copier::end_job(pool, &volume).await;
        });
    }
    is_drained
        && record.job.is_none()
        && !work.is_open(false, false)
        && volume.mirror().dirty().is_empty()
        && !volume.mirror().has_checksum_work()
}

fn start_sweep<'a, D: BlockDevice>(tasks: &mut Tasks<'a, Key>, volume: Arc<Volume<D>>) {
    tasks.start(Key::Sweep(volume.uuid()), async move {
        let mut swept = volume.mirror().sweep().await;
        // Sweep again without waiting for the next scan, which a commit may delay. Writes may be waiting for room in the log.
        while swept.is_ok() && volume.mirror().wants_room() {
            yield_now().await;
            swept = volume.mirror().sweep().await;
        }
        if let Err(error) = swept {
            tracing::debug!(%error, "a sweep ended early");
        }
    });
}

/// Runs the conversion or relocation `id` of `volume`. It returns when the job has ended, or cannot run for now.
async fn run_move<D: BlockDevice>(pool: &Pool<D>, volume: Arc<Volume<D>>, id: Uuid) {
    if volume.record().resume.conversion.is_some() {
        Box::pin(conversion::run(pool, volume, id)).await;
    } else {
        // The relocation outlives any one of its volumes, and must not keep a deleted one open.
        drop(volume);
        Box::pin(relocation::run(pool, id)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_are_forgotten_only_with_their_pool() {
        let memory = Memory::default();
        let sweeps_in = |generation| {
            memory.follow(generation);
            memory
                .timers(Uuid::nil())
                .sweep
                .fires(Duration::ZERO, SWEEP_EVERY)
        };
        assert_eq!([0, 0, 1, 1].map(sweeps_in), [true, false, true, false]);
    }
}
