//! The slabs that a move has emptied. They stay while it has chunks to move, so that it can always be undone.
//!
//! New volumes and other jobs do not get their room. A guest's write gets it if no job has any to give back.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{RelocationGoal, VolumeRecord};
use uuid::Uuid;
use volume::thin::Move;

use super::supply::is_open;
use super::survey::{self, Removal, is_empty};
use crate::pool::jobs::devices_of;
use crate::pool::lock::PoolGuard;
use crate::pool::{Inner, Pool, PoolError};

/// The group that the chunks of a volume are leaving, and would return to.
pub fn group_being_left<D: BlockDevice>(pool: &Pool<D>, record: &VolumeRecord) -> Option<Uuid> {
    let (thin, previous) = (
        record.thin?,
        record.resume.relocation.as_ref()?.previous_group?,
    );
    let left_bytes = super::map(pool).bytes_to_move(thin.branch, Move::ToGroup(thin.group));
    (previous != thin.group && left_bytes > 0).then_some(previous)
}

/// The empty slabs that are kept for the return of a move.
pub(super) fn vacated_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
) -> Result<BTreeSet<u16>, PoolError> {
    let volumes = inner.config()?.volumes.values();
    let moves = Vec::from_iter(
        volumes.filter_map(|it| group_being_left(pool, it).zip(it.relocation_goal())),
    );
    if moves.is_empty() {
        return Ok(BTreeSet::new());
    }
    let usable = BTreeSet::from_iter(inner.data_devices(&[])?);
    let is_kept = |slab: &VolumeRecord, goal: &RelocationGoal| {
        let devices = devices_of(&slab.plexes);
        let stays =
            goal.placement.is_empty() || devices.iter().any(|it| goal.placement.contains(it));
        // A move to fewer copies on the same devices only makes room.
        devices.is_subset(&usable) && !(stays && goal.copies < slab.plexes.len())
    };
    let mut slabs = survey::finished_slabs(pool);
    slabs.retain(|_, slab| is_empty(slab) && is_open(slab));
    slabs.retain(|number, slab| {
        let mut leaving = moves.iter().filter(|(group, _)| *group == slab.group);
        super::slab(pool, *number)
            .is_some_and(|it| leaving.any(|&(_, goal)| is_kept(&it.record(), goal)))
    });
    Ok(slabs.into_keys().collect())
}

/// Looks for a vacated slab whose room on the `full` devices the writes of `group` could use, and deletes it if it
/// `may_delete`. Returns whether they can expect that room.
pub(in crate::pool) async fn free_vacated_slab<D: BlockDevice>(
    pool: &Pool<D>,
    inner: PoolGuard<'_, D>,
    group: Uuid,
    full: &BTreeSet<Uuid>,
    may_delete: bool,
) -> Result<bool, PoolError> {
    let helps = |slab: &VolumeRecord| {
        slab.store.as_ref().is_some_and(|it| it.owner != group)
            && !devices_of(&slab.plexes).is_disjoint(full)
    };
    let mut vacated = vacated_slabs(pool, &inner)?.into_iter();
    match vacated.find(|number| super::slab(pool, *number).is_some_and(|it| helps(&it.record()))) {
        Some(number) if may_delete => {
            survey::remove_unused(pool, inner, Removal::of_slabs([number].into())).await
        }
        found => Ok(found.is_some()),
    }
}
