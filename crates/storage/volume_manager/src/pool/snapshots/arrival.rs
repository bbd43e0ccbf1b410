//! The part of a recovery point that a thin replica has received. It is undone when a guest's write needs its room.
//!
//! A first commit names a point that no site has as the arriving one, so that no further write is admitted. A second one rolls
//! the replica back to the point that it had, or deletes it if it had none. After a crash between the two, the next round rolls
//! it back or compares it.

use std::ops::Range;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use pool_config::{Arriving, Basis, VolumeRecord};
use pool_device::error::VolumeError;
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;
use volume::layer::Admission;

use super::rollback;
use super::subject::Subject;
use crate::pool::{Pool, PoolError, thin};

/// The sender of a point's writes. They fail with [`VolumeError::Withdrawn`] when the point no longer arrives.
pub struct Arrival<'a, D> {
    /// The replica.
    pub volume: &'a Volume<D>,
    /// The point.
    pub point: Uuid,
}

impl<D: BlockDevice> Admission for &Arrival<'_, D> {
    fn check(self) -> Result<(), VolumeError> {
        match self.volume.record().arriving_point() == Some(self.point) {
            true => Ok(()),
            false => Err(VolumeError::Withdrawn),
        }
    }

    fn admits(self, _: u64, _: u64) -> bool {
        self.check().is_ok()
    }

    async fn wait(self, _: Range<u64>) -> Result<(), VolumeError> {
        self.check()
    }

    fn can_be_withdrawn(self) -> bool {
        true
    }

    fn waits_for_space(self) -> bool {
        true
    }
}

/// How an arrival is undone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Undo {
    RollBack(Uuid),
    Delete,
}

/// `None` if nothing arrives, or if no snapshot has the data from before.
fn undo_of(record: &VolumeRecord) -> Option<Undo> {
    record.thin.and(record.arriving_point())?;
    match record.replica.as_ref()?.basis {
        Basis::Point(point) => record
            .good_snapshots()
            .find(|it| it.group == Some(point))
            .map(|it| Undo::RollBack(it.uuid)),
        Basis::Zeroes if record.snapshots.is_empty() => Some(Undo::Delete),
        Basis::Zeroes | Basis::Unknown => None,
    }
}

/// Returns whether one of these replicas has room to give back. If it `may_undo`, the one with the most does so.
pub(in crate::pool) async fn free_arrival<D: BlockDevice>(
    pool: &Pool<D>,
    replicas: &[Arc<Volume<D>>],
    may_undo: bool,
) -> bool {
    let mut found = Vec::new();
    for volume in replicas {
        let record = volume.record();
        if let Some(thin) = record.thin.filter(|_| undo_of(&record).is_some())
            && let Ok(usage) = thin::map(pool).usage(thin.branch).await
            && let Some(own) = usage
                .readers
                .get(&record.uuid)
                .filter(|it| it.own_bytes > 0)
        {
            found.push((own.own_bytes, record.name.clone()));
        }
    }
    if !may_undo {
        return !found.is_empty();
    }
    found.sort();
    for (_, volume) in found.iter().rev() {
        match boxed(undo_arrival(pool, volume)).await {
            Ok(()) => {
                tracing::warn!(%volume, "the arriving point is undone, because guests need its room");
                return true;
            }
            Err(error) => {
                tracing::warn!(%volume, %error, "the arriving point cannot give its room back")
            }
        }
    }
    false
}

async fn undo_arrival<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<(), PoolError> {
    // The end of the point needs this turn too, and so does the rollback without which the replica is not served.
    let change = super::change_snapshots(pool, &[name.to_owned()]).await?;
    let volume = &change.volumes[0];
    let changed = || PoolError::UnderWay {
        what: format!("replica {name} has changed meanwhile"),
    };
    let undo = undo_of(&volume.record()).ok_or_else(changed)?;
    let stopping = pool.change_settings(volume, |record| {
        let is_same = undo_of(record) == Some(undo);
        let replica = record
            .replica
            .as_mut()
            .filter(|_| is_same)
            .ok_or_else(changed)?;
        replica.arriving = Some(Arriving {
            point: fresh_uuid(),
            done_bytes: 0,
        });
        Ok(())
    });
    stopping.await?;
    if let Undo::RollBack(snapshot) = undo {
        let mut subject = Subject::of(volume);
        subject.rollback_to = Some(snapshot);
        return boxed(rollback::mark_for_rollback(
            pool,
            std::slice::from_ref(&subject),
        ))
        .await;
    }
    boxed(pool.delete(volume.uuid(), name)).await?;
    pool.keeper.record_event(PoolEvent::ImportUndone {
        volume: name.to_owned(),
    });
    Ok(())
}
