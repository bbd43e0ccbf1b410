//! Telling the map what is committed. Volumes adopt their records only afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{BranchRecord, Change, Config, VolumeRecord};
use volume::thin::Changed;

use super::groups::group_of;
use crate::pool::Pool;

/// How long a new volume waits for the checksums of its slabs. A slab that moves or lacks room gets them later.
const CHECKSUM_PATIENCE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What one commit changes of thin volumes. Each pair is a record before and after it.
#[derive(Default)]
pub(in crate::pool) struct ThinChanges {
    /// By their numbers.
    branches: BTreeMap<u32, (Option<BranchRecord>, Option<BranchRecord>)>,
    /// The volumes that have or had branches.
    volumes: Vec<(Option<VolumeRecord>, Option<VolumeRecord>)>,
    /// It changes a slab, or whether the pool may erase chunks.
    has_others: bool,
}

fn has_same_data(a: &VolumeRecord, b: &VolumeRecord) -> bool {
    (a.thin, a.size_bytes) == (b.thin, b.size_bytes)
        && (&a.snapshots, &a.resume) == (&b.snapshots, &b.resume)
        && a.checksums.is_some() == b.checksums.is_some()
        && (&a.plexes, &a.job) == (&b.plexes, &b.job)
}

fn borrowed<R>((before, after): &(Option<R>, Option<R>)) -> Changed<'_, R> {
    (before.as_ref(), after.as_ref())
}

impl ThinChanges {
    /// Collects them before `changes` are committed.
    pub(in crate::pool) fn of(config: &Config, changes: &[Change]) -> Self {
        let mut found = ThinChanges::default();
        for change in changes {
            match change {
                Change::Branch(after) => {
                    let before = config.branches.get(&after.number).cloned();
                    found
                        .branches
                        .insert(after.number, (before, Some(after.clone())));
                }
                Change::Remove(uuid) if !config.volumes.contains_key(uuid) => {
                    let gone = config.branches.values().find(|it| it.uuid == *uuid);
                    found
                        .branches
                        .extend(gone.map(|it| (it.number, (Some(it.clone()), None))));
                }
                Change::Pool(pool) => {
                    found.has_others |= pool.reclaim_held != config.pool.reclaim_held
                }
                Change::Remove(_) | Change::Volume(_) | Change::Device(_) | Change::Document(_) => {
                }
            }
        }
        for (before, after) in config.changed_volumes(changes) {
            if before.zip(after).is_some_and(|(a, b)| has_same_data(a, b)) {
                continue;
            }
            let both = || before.into_iter().chain(after);
            found.has_others |= both().any(VolumeRecord::is_slab);
            if both().any(|it| it.branches().next().is_some()) {
                found.volumes.push((before.cloned(), after.cloned()));
            }
        }
        found
    }

    fn is_empty(&self) -> bool {
        self.branches.is_empty() && self.volumes.is_empty() && !self.has_others
    }

    /// Whether it only creates volumes or clones. That leaves nothing to remove.
    fn only_creates(&self) -> bool {
        !self.has_others
            && self.branches.values().all(|(before, _)| before.is_none())
            && self.volumes.iter().all(|(before, _)| before.is_none())
    }
}

/// Hands all branches and their readers to the map. It visits every volume.
pub(in crate::pool) fn follow<D: BlockDevice>(pool: &Pool<D>, config: &Config) {
    if pool.contradictions.load().concern_chunks {
        return;
    }
    let map = super::map(pool);
    map.set_reclaim_held(config.pool.reclaim_held);
    map.follow(config.branches.values(), config.volumes.values());
    note_use(pool, config);
    super::ask_for_survey(pool);
}

/// Hands what one commit has changed to the map. `config` is its result.
pub(in crate::pool) fn follow_commit<D: BlockDevice>(
    pool: &Pool<D>,
    config: &Config,
    changes: &ThinChanges,
) {
    if changes.is_empty() || pool.contradictions.load().concern_chunks {
        return;
    }
    let branches = Vec::from_iter(changes.branches.values().map(borrowed));
    let volumes = Vec::from_iter(changes.volumes.iter().map(borrowed));
    let map = super::map(pool);
    map.set_reclaim_held(config.pool.reclaim_held);
    map.follow_commit(&branches, &volumes);
    note_use(pool, config);
    let mut records = changes
        .volumes
        .iter()
        .filter_map(|(_, after)| after.as_ref());
    if !changes.only_creates() || records.any(|record| has_unprotected_slab(pool, record)) {
        super::ask_for_survey(pool);
    }
}

/// Waits until the keeper has given checksums to the slabs of a new volume, so that its first writes are protected.
pub(in crate::pool) async fn wait_for_checksums<D: BlockDevice>(
    pool: &Pool<D>,
    record: &VolumeRecord,
) {
    let clock = &pool.clock;
    let deadline = clock.now() + CHECKSUM_PATIENCE;
    while record.thin.is_some()
        && has_unprotected_slab(pool, record)
        && pool.keeper.is_running()
        && clock.now() < deadline
    {
        clock.sleep(POLL_INTERVAL).await;
    }
}

/// Whether a volume has checksums, and reads or may write a slab without any.
fn has_unprotected_slab<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> bool {
    if record.checksums.is_none() {
        return false;
    }
    let of_group = super::slabs(pool)
        .into_iter()
        .filter(|slab| Some(slab.group) == group_of(record));
    let mut numbers = of_group
        .map(|slab| slab.number)
        .chain(super::map(pool).slabs_of(record.branches()));
    numbers.any(|number| {
        super::slab(pool, number).is_some_and(|slab| slab.record().checksums.is_none())
    })
}

/// Notes whether the keeper of slabs is needed, and what it may do.
fn note_use<D: BlockDevice>(pool: &Pool<D>, config: &Config) {
    let is_in_use =
        !config.branches.is_empty() || config.volumes.values().any(VolumeRecord::is_slab);
    let was_in_use = {
        let mut memory = super::memory(pool);
        memory.is_reclaim_held = config.pool.reclaim_held;
        std::mem::replace(&mut memory.is_in_use, is_in_use)
    };
    if is_in_use && !was_in_use {
        pool.keeper.wake();
        super::ask_for_survey(pool);
    }
}
