//! The branches that begin at a thin snapshot. A rollback continues its volume on such a branch, and a clone begins with one.

use std::collections::BTreeMap;

use block::BlockDevice;
use pool_config::{BranchRecord, Change, Config, PoolRecord, VolumeRecord};
use uuid::Uuid;
use volume::SnapshotReadError;

use super::error::SnapshotError;
use crate::pool::thin::new_branch;
use crate::pool::{Pool, PoolError};

/// The branches that one commit starts. The pool's lock is held from its creation to that commit.
pub(in crate::pool) struct NewBranches {
    pool: PoolRecord,
    started: Vec<BranchRecord>,
}

impl NewBranches {
    pub(in crate::pool) fn new(config: &Config) -> Self {
        NewBranches {
            pool: config.pool.clone(),
            started: Vec::new(),
        }
    }

    /// Does the whole rollback that the record of a thin volume is marked for. It leaves any other record as it is. The caller
    /// has the turn of the volume's snapshots, and no write is in flight.
    pub(in crate::pool) fn end_rollback(
        &mut self,
        record: &mut VolumeRecord,
    ) -> Result<(), PoolError> {
        let source = record.rollback_source().map(|it| (it.point(), it.loss()));
        let (Some(thin), Some((point @ Some(_), loss))) = (&mut record.thin, source) else {
            return Ok(());
        };
        if let Some(why) = loss {
            return Err(SnapshotError::Unreadable {
                volume: record.name.clone(),
                source: SnapshotReadError::Lost(why),
            }
            .into());
        }
        let branch = new_branch(&mut self.pool, point, thin.chunk_bytes)?;
        // The volume's generation stays. It is above those of all its snapshots, so they remain in order.
        thin.branch = branch.number;
        self.started.push(branch);
        record.set_restoring(None);
        Ok(())
    }

    /// What has to be committed together with the records.
    pub(in crate::pool) fn changes(self) -> Vec<Change> {
        let pool = (!self.started.is_empty()).then_some(Change::Pool(self.pool));
        let branches = self.started.into_iter().map(Change::Branch);
        pool.into_iter().chain(branches).collect()
    }
}

/// The names of the clones that share chunks with a snapshot, by the snapshot's UUID. A clone counts for the nearest snapshot
/// of another volume that it descends from.
///
/// # Errors
/// The pool has no configuration.
pub async fn sharing_clones<D: BlockDevice>(
    pool: &Pool<D>,
) -> Result<BTreeMap<Uuid, Vec<String>>, PoolError> {
    let inner = pool.inner.lock().await;
    let config = inner.config()?;
    let snapshots = config.volumes.values().flat_map(|record| {
        let good = record.good_snapshots();
        good.filter_map(|it| Some((it.point()?, (record.uuid, it.uuid))))
    });
    let snapshots = BTreeMap::from_iter(snapshots);
    let parent_of = |branch: u32| config.branches.get(&branch)?.parent;
    let mut clones = BTreeMap::<Uuid, Vec<String>>::new();
    for record in config.volumes.values() {
        let first = record.thin.and_then(|thin| parent_of(thin.branch));
        let source = std::iter::successors(first, |point| parent_of(point.branch))
            .filter_map(|point| snapshots.get(&point))
            .find(|(volume, _)| *volume != record.uuid);
        if let Some((_, snapshot)) = source {
            clones
                .entry(*snapshot)
                .or_default()
                .push(record.name.clone());
        }
    }
    clones.values_mut().for_each(|names| names.sort());
    Ok(clones)
}
