//! Sums over all volumes that follow each commit, so that creating a volume need not visit the others.

use std::collections::BTreeMap;

use block::BlockDevice;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use pool_config::{Change, ConfigStore, VolumeRecord};
use uuid::Uuid;

use super::capacity::promised_bytes;
use super::thin::Shape;
use super::{Inner, PoolError};

/// The sums of one version of the configuration.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// What all volumes and reserved snapshots would take if they were full.
    pub(super) promised_bytes: u128,
    pub(super) thin_volumes: usize,
    members: Vec<Members>,
    /// The devices of each slab, by its group and its number.
    slabs: BTreeMap<(Uuid, u16), Vec<Uuid>>,
}

/// The volumes of one shape in one group.
#[derive(Debug)]
struct Members {
    shape: Shape,
    group: Uuid,
    /// The slabs of the group are still getting a copy that the shape has.
    lacks_copy: bool,
    count: usize,
    /// Where the own copies of the first one were.
    devices: Vec<Uuid>,
}

/// The first device of each copy.
fn devices_of(record: &VolumeRecord) -> Vec<Uuid> {
    record.plexes.iter().map(|plex| plex.log.device).collect()
}

/// The key of a slab in [`Totals::slabs`].
fn slab_key(record: &VolumeRecord) -> Option<(Uuid, u16)> {
    let store = record.store.as_ref().filter(|_| record.is_slab())?;
    Some((store.owner, record.lun))
}

impl Totals {
    /// A group that has a volume of this shape, and none of another owner. It must also satisfy `fits`.
    pub(super) fn group_with(&self, shape: &Shape, fits: impl Fn(&Uuid) -> bool) -> Option<Uuid> {
        let alike = self
            .members
            .iter()
            .filter(|it| it.shape == *shape && !it.lacks_copy);
        let is_own = |group: &Uuid| {
            self.members
                .iter()
                .all(|it| it.group != *group || it.shape.tenant == shape.tenant)
        };
        alike.map(|it| it.group).filter(is_own).filter(fits).min()
    }

    /// The devices that the volumes of a group depend on anyway: those of its last slab, or else of its first volume.
    pub(super) fn home_of(&self, group: Uuid) -> &[Uuid] {
        let last = self.slabs.range((group, 0)..=(group, u16::MAX)).next_back();
        let first = || Some(&self.members.iter().find(|it| it.group == group)?.devices);
        last.map(|it| it.1)
            .or_else(first)
            .map_or(&[], Vec::as_slice)
    }

    fn add(&mut self, record: &VolumeRecord) {
        self.promised_bytes += u128::from(promised_bytes(record));
        self.thin_volumes += usize::from(record.thin.is_some());
        if let Some(at) = self.line_of(record) {
            self.members[at].count += 1;
        }
        self.slabs
            .extend(slab_key(record).map(|key| (key, devices_of(record))));
    }

    fn remove(&mut self, record: &VolumeRecord) {
        self.promised_bytes -= u128::from(promised_bytes(record));
        self.thin_volumes -= usize::from(record.thin.is_some());
        if let Some(at) = self.line_of(record) {
            self.members[at].count -= 1;
            self.members.retain(|it| it.count > 0);
        }
        if let Some(key) = slab_key(record) {
            self.slabs.remove(&key);
        }
    }

    /// Where a volume with chunks is counted in `members`. The line is added if it is missing.
    fn line_of(&mut self, record: &VolumeRecord) -> Option<usize> {
        let (shape, group) = (Shape::of_member(record)?, record.written_branch()?.group);
        let (mut lines, lacks_copy) = (self.members.iter(), record.has_unfinished_slabs());
        let found = lines
            .position(|it| it.group == group && it.shape == shape && it.lacks_copy == lacks_copy);
        Some(found.unwrap_or_else(|| {
            self.members.push(Members {
                shape,
                group,
                lacks_copy,
                count: 0,
                devices: devices_of(record),
            });
            self.members.len() - 1
        }))
    }
}

/// The totals, and the configuration that they are of. After a commit that they have not followed, they are counted again.
#[derive(Debug, Default)]
pub(super) struct RunningTotals(Mutex<Counted>);

#[derive(Debug, Default)]
struct Counted {
    /// The pool, and the sequence of its configuration.
    version: Option<(Uuid, u64)>,
    totals: Totals,
    /// How many records have been visited.
    visits: u64,
}

fn version_of<D: BlockDevice>(store: &ConfigStore<D>) -> Option<(Uuid, u64)> {
    Some((store.config().pool.uuid, store.sequence()))
}

impl RunningTotals {
    /// Applies changes that are about to be committed. Returns false if the totals were outdated already.
    pub(super) fn begin<D: BlockDevice>(&self, store: &ConfigStore<D>, changes: &[Change]) -> bool {
        let mut counted = self.0.lock();
        if counted.version.take() != version_of(store) {
            return false;
        }
        for (before, after) in store.config().changed_volumes(changes) {
            before.inspect(|record| counted.totals.remove(record));
            after.inspect(|record| counted.totals.add(record));
            counted.visits += 1;
        }
        true
    }

    /// Notes that the changes of a successful [`RunningTotals::begin`] are committed.
    pub(super) fn end<D: BlockDevice>(&self, store: &ConfigStore<D>) {
        self.0.lock().version = version_of(store);
    }

    /// Forgets the totals, because the configuration was read again.
    pub(super) fn forget(&self) {
        self.0.lock().version = None;
    }

    /// How many records have been visited.
    #[cfg(feature = "simulation")]
    pub(super) fn visits(&self) -> u64 {
        self.0.lock().visits
    }
}

impl<D: BlockDevice> Inner<D> {
    /// The sums over the committed records.
    pub(super) fn totals(&self) -> Result<MappedMutexGuard<'_, Totals>, PoolError> {
        let store = self.config.as_ref().ok_or(PoolError::NoDevice)?;
        let mut counted = self.totals.0.lock();
        if counted.version != version_of(store) {
            (counted.version, counted.totals) = (version_of(store), Totals::default());
            for record in store.config().volumes.values() {
                counted.totals.add(record);
                counted.visits += 1;
            }
        }
        Ok(MutexGuard::map(counted, |it| &mut it.totals))
    }
}
