//! The holes that the rollback of a thick volume fills. Where a guest has unmapped data since the snapshot, the old data needs
//! new space in a sparse file.

use std::collections::BTreeMap;
use std::ops::Range;

use block::BlockDevice;
use uuid::Uuid;
use volume::{SnapshotReadError, Volume};

use super::error::SnapshotError;
use super::room::{self, check_file_system, take_all};
use super::{SnapshotsChange, named};
use crate::pool::{Pool, PoolError};

/// How many ranges are handled at a time.
const RANGES: usize = 1024;

/// What is done about the holes, after checking that the file systems have room for them.
pub(super) enum Holes {
    /// Nothing. So many bytes will be taken on each device before them.
    Count(BTreeMap<Uuid, u64>),
    /// Their space is taken.
    Take,
}

/// Refuses a rollback to the snapshot `name` if the old data does not fit into the file systems below the volumes.
pub(super) async fn room_for_old_data<D: BlockDevice>(
    pool: &Pool<D>,
    change: &SnapshotsChange<D>,
    name: &str,
    mut holes: Holes,
) -> Result<(), PoolError> {
    for volume in change
        .volumes
        .iter()
        .filter(|it| it.record().thin.is_none())
    {
        let record = volume.record();
        let source = named(&record, name)?;
        let refusal = |reason| SnapshotError::NoRoom {
            volume: record.name.clone(),
            what: "the rollback",
            reason,
        };
        let unreadable = |source| SnapshotError::Unreadable {
            volume: record.name.clone(),
            source,
        };
        let mut at = 0;
        while let Some(data) = old_data(volume, source.uuid, &mut at)
            .await
            .map_err(unreadable)?
        {
            for (device, extents) in room::extents_of(pool, &record, &data).await? {
                // A copy on a device that has just failed is about to be detached.
                if !device.is_online() {
                    continue;
                }
                let check = async |before| {
                    check_file_system(&device, &extents, &[], before)
                        .await
                        .map_err(refusal)
                };
                if let Holes::Count(taken) = &mut holes {
                    let before = taken.entry(device.uuid()).or_default();
                    *before += check(*before).await?;
                } else if check(0).await? > 0 {
                    take_all(&device, &extents).await.map_err(refusal)?;
                }
            }
        }
    }
    Ok(())
}

/// The next ranges from `at` on that have changed since `snapshot`, and in which it has data. `None` after the last change.
async fn old_data<D: BlockDevice>(
    volume: &Volume<D>,
    snapshot: Uuid,
    at: &mut u64,
) -> Result<Option<Vec<Range<u64>>>, SnapshotReadError> {
    let changes = volume.snapshot_changes(snapshot, None, *at, RANGES).await?;
    let mut data = Vec::new();
    for changed in &changes {
        let mut next = Some(changed.start);
        while let Some(from) = next.filter(|from| *from < changed.end) {
            let found;
            (found, next) = volume
                .snapshot_allocation_within(snapshot, from..changed.end, RANGES)
                .await?;
            data.extend(found);
        }
        *at = changed.end;
    }
    Ok((!changes.is_empty()).then_some(data))
}
