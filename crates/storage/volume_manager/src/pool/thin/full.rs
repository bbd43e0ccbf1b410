//! What gives way to a guest's write that finds no slot. [`relieve`] goes through this list, in this order:
//!
//! 1. Empty slabs are deleted.
//! 2. Jobs give their room back.
//! 3. While a device is out of use, a new slab gets fewer copies.
//! 4. The points of the replica groups that this site serves are given up, on thin volumes and then on thick ones. They are kept
//!    to be sent, or are left from the time before a promotion.
//! 5. Other snapshots are given up, if the pool's setting allows that.
//!
//! Snapshots go one at a time, and only if that can save the write. A replica loses none.
//!
//! The commit that records the loss is also what tells the map, so no slot of a snapshot is reused before its loss is durable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use pool_config::{GiveUpSnapshots, SnapshotRecord, SnapshotState, StoreKind, VolumeRecord};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;
use volume::thin::{Demand, FamilyUsage, SlabState};

use super::groups::group_of;
use super::survey::{self, Removal, is_empty};
use super::{supply, vacated};
use crate::pool::moves::{self, Way};
use crate::pool::{Pool, PoolError, replicas, snapshots};

/// How long a write waits for room before the first snapshot is given up, and then before each further one.
const FIRST_PATIENCE: Duration = Duration::from_secs(2);
const NEXT_PATIENCE: Duration = Duration::from_millis(500);
/// How long it waits instead while slots are being freed. A command that needs room waits as long.
const FREEING_PATIENCE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Writes that found no slot count as waiting for this long after the last attempt to find them one.
const STILL_WAITING: Duration = Duration::from_secs(1);
/// How long the room of deleted slabs is left to whatever needed it.
const YIELDING: Duration = Duration::from_secs(5);

const POOL_FULL: &str = "the pool was full, and a write to a thin volume needed its room";

/// The writes of a group that found no slot.
#[derive(Clone, Copy)]
pub struct Waiting {
    since: Duration,
    last_seen: Duration,
    last_loss: Option<Duration>,
    /// When a job last had room that they could use.
    last_job: Option<Duration>,
}

impl Waiting {
    /// How long ago they stopped waiting. `None` while they wait.
    fn ended_ago(&self, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(self.last_seen)).filter(|it| *it > STILL_WAITING)
    }
}

/// The last time that writes to a group's volumes waited because the pool was full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// For how long writes waited without a pause. A write fails after 20 s.
    pub lasted: Duration,
    /// How long ago that ended. `None` while they wait.
    pub ended_ago: Option<Duration>,
}

/// Whether a thin snapshot counts in no quota, and no transfer or rollback needs it now.
pub(super) fn is_free(record: &VolumeRecord, snapshot: &SnapshotRecord) -> bool {
    let is_needed = record.restoring == Some(snapshot.uuid);
    snapshot.is_good() && snapshot.branch.is_some() && !snapshot.is_pinned() && !is_needed
}

/// Whether a full pool may take a snapshot of this volume.
fn is_expendable(record: &VolumeRecord, snapshot: &SnapshotRecord) -> bool {
    is_free(record, snapshot) && !snapshot.last_sent && record.replica.is_none()
}

/// Whether losing a snapshot frees a chunk. If none of its family does so alone, it is enough that they do together.
pub(super) fn is_worth_losing(
    usage: &FamilyUsage,
    snapshot: Uuid,
    expendable: &BTreeSet<Uuid>,
) -> bool {
    let Some(own) = usage.readers.get(&snapshot) else {
        return false;
    };
    let (alone_bytes, together_bytes) = freed_by(usage, expendable);
    own.own_bytes > 0 || alone_bytes == 0 && own.mapped_bytes > 0 && together_bytes > 0
}

/// What the `expendable` snapshots of a family free each alone, in sum, and the least that they free together.
fn freed_by(usage: &FamilyUsage, expendable: &BTreeSet<Uuid>) -> (u64, u64) {
    // A chunk that several of the other readers share counts more than once, so this errs towards keeping the snapshots.
    let (mut needed_bytes, mut alone_bytes) = (usage.unread_bytes, 0);
    for (uuid, reader) in &usage.readers {
        match expendable.contains(uuid) {
            true => alone_bytes += reader.own_bytes,
            false => needed_bytes += reader.mapped_bytes,
        }
    }
    (
        alone_bytes,
        usage
            .stored_bytes
            .saturating_sub(needed_bytes)
            .max(alone_bytes),
    )
}

/// The groups whose writes have waited for room, since the pool was opened.
pub fn shortages<D: BlockDevice>(pool: &Pool<D>) -> BTreeMap<Uuid, Shortage> {
    let now = pool.clock.now();
    let shortage = |waiting: &Waiting| Shortage {
        lasted: waiting.last_seen.saturating_sub(waiting.since),
        ended_ago: waiting.ended_ago(now),
    };
    let memory = super::memory(pool);
    memory
        .shortages
        .iter()
        .map(|(group, it)| (*group, shortage(it)))
        .collect()
}

/// Whether writes of a group wait for room now. It does not take the pool's lock.
pub fn is_short<D: BlockDevice>(pool: &Pool<D>, group: Uuid) -> bool {
    let now = pool.clock.now();
    let waiting = super::memory(pool).shortages.get(&group).copied();
    waiting.is_some_and(|it| it.ended_ago(now).is_none())
}

/// Whether slots may soon become free without any help.
fn is_freeing<D: BlockDevice>(pool: &Pool<D>) -> bool {
    let mut slabs = super::slabs(pool).into_iter();
    slabs.any(|it| it.freeing_slots > 0 || matches!(it.state, SlabState::Loading))
        || super::map(pool).is_collecting()
}

/// Deletes all empty slabs, because something else needs their room. It first waits for those that are being emptied.
pub(in crate::pool) async fn release_room<D: BlockDevice>(pool: &Pool<D>) {
    if !super::is_in_use(pool) || super::is_reclaim_held(pool) {
        return;
    }
    let (clock, began) = (&pool.clock, pool.clock.now());
    while is_freeing(pool) && pool.keeper.is_running() && clock.now() < began + FREEING_PATIENCE {
        clock.sleep(POLL_INTERVAL).await;
    }
    if let Err(error) = delete_empty_slabs(pool, None).await {
        tracing::warn!(%error, "the empty slabs could not be deleted");
    }
}

/// Deletes the empty slabs of all groups but one, unless a move keeps them. Returns whether there were any.
pub async fn delete_empty_slabs<D: BlockDevice>(
    pool: &Pool<D>,
    except: Option<Uuid>,
) -> Result<bool, PoolError> {
    let inner = pool.settled().await?;
    let mut slabs = survey::finished_slabs(pool);
    let vacated = vacated::vacated_slabs(pool, &inner)?;
    slabs.retain(|number, slab| {
        is_empty(slab) && Some(slab.group) != except && !vacated.contains(number)
    });
    let (removal, before) = (
        Removal::of_slabs(slabs.into_keys().collect()),
        super::memory(pool).no_spares_until,
    );
    super::memory(pool).no_spares_until = pool.clock.now() + YIELDING;
    let has_deleted = survey::remove_unused(pool, inner, removal).await?;
    if !has_deleted {
        super::memory(pool).no_spares_until = before;
    }
    Ok(has_deleted)
}

/// Makes room for the waiting writes of a group that cannot get another slab.
pub async fn relieve<D: BlockDevice>(pool: &Pool<D>, group: Uuid) -> Result<(), PoolError> {
    if delete_empty_slabs(pool, Some(group)).await? {
        return Ok(());
    }
    let mut demands = super::map(pool).demand();
    demands.retain(|demand| demand.group == group && demand.is_waiting);
    if demands.is_empty() || moves::stop_emptying(pool, group).await? {
        return Ok(());
    }
    // A transfer can wait for an operator.
    demands.retain(|it| {
        pool.volume_with(it.volume)
            .is_some_and(|volume| !volume.is_restoring())
    });
    let lacks_slots = |it: &Demand| it.needed_slots.unwrap_or(1) > it.free_slots;
    // The room of slabs that were just deleted may be enough.
    let may_cancel =
        demands.iter().any(lacks_slots) && pool.clock.now() >= super::memory(pool).no_spares_until;
    let way = moves::make_way(pool, group, may_cancel).await?;
    if way == Way::JustCancelled {
        return Ok(());
    }
    // These steps come before the group counts as full, because most writes of a cluster fail from then on.
    if demands.iter().any(lacks_slots) && supply::supply_degraded(pool, group, &demands).await?
        || way == Way::Clear && free_outgoing_point(pool, group, &demands).await?
    {
        return Ok(());
    }
    let (now, waiting) = (pool.clock.now(), note_waiting(pool, group));
    if way == Way::HeldByJob {
        if let Some(waiting) = super::memory(pool).shortages.get_mut(&group) {
            waiting.last_job = Some(now);
        }
        return Ok(());
    }
    // What a job has given back takes a moment to become free.
    if waiting
        .last_job
        .is_some_and(|at| now < at + FREEING_PATIENCE)
    {
        return Ok(());
    }
    let patience = match waiting.last_loss {
        _ if is_freeing(pool) => FREEING_PATIENCE,
        Some(_) => NEXT_PATIENCE,
        None => FIRST_PATIENCE,
    };
    if now < waiting.last_loss.unwrap_or(waiting.since) + patience || super::is_reclaim_held(pool) {
        return Ok(());
    }
    // The snapshot that matters least may belong to a volume that is not open yet.
    if crate::pool::opening::is_under_way(pool) {
        return Ok(());
    }
    let whose = pool
        .settled()
        .await?
        .config()?
        .pool
        .give_up_snapshots
        .unwrap_or_default();
    if give_up_next(pool, &demands, whose).await?
        && let Some(waiting) = super::memory(pool).shortages.get_mut(&group)
    {
        waiting.last_seen = pool.clock.now();
        waiting.last_loss = Some(waiting.last_seen);
    }
    Ok(())
}

/// Gives up a snapshot of an outgoing point, unless other room is about to become free. Returns whether it did.
async fn free_outgoing_point<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    demands: &[Demand],
) -> Result<bool, PoolError> {
    let (clock, last_job) = (
        &pool.clock,
        super::memory(pool)
            .shortages
            .get(&group)
            .and_then(|it| it.last_job),
    );
    if is_freeing(pool)
        || last_job.is_some_and(|at| clock.now() < at + FREEING_PATIENCE)
        || clock.now() < super::memory(pool).no_spares_until
        || super::is_reclaim_held(pool)
    {
        return Ok(false);
    }
    if !give_up_next(pool, demands, GiveUpSnapshots::None).await? {
        return block::join::boxed(free_thick_points(pool, group, demands)).await;
    }
    let until = clock.now() + FIRST_PATIENCE;
    while is_freeing(pool) && clock.now() < until {
        clock.sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}

/// Gives up the points of the thick volume with the largest snapshot store on the group's devices, and waits for that room.
/// Returns whether there was such a volume. It must have no other snapshot, because only an empty store is sure to shrink.
async fn free_thick_points<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    demands: &[Demand],
) -> Result<bool, PoolError> {
    let is_helped = |it: &Demand| {
        let writer = pool.volume_with(it.volume).map(|it| it.record());
        // Only the provider's volumes are replicated. The filling of a clone can wait for an operator.
        it.needed_slots > Some(it.free_slots)
            && writer.is_some_and(|it| it.tenant().is_none() && it.origin.is_none())
    };
    let inner = pool.settled().await?;
    let outgoing = replicas::outgoing_points(pool, inner.config()?);
    let usable = inner.data_devices(&super::placement_of(inner.config()?, group))?;
    drop(inner);
    let has_only_points = |record: &VolumeRecord| {
        let is_point = |it: &SnapshotRecord| it.group.is_some_and(|it| outgoing.contains(&it));
        let is_needed = |it: &SnapshotRecord| it.is_pinned() || it.last_sent || it.branch.is_some();
        record.replica.is_none()
            && record.good_snapshots().next().is_some()
            && record
                .good_snapshots()
                .all(|it| is_point(it) && !is_needed(it))
    };
    let candidates = pool.volumes().into_iter().filter_map(|volume| {
        let store = pool.store_of(&volume, StoreKind::Snapshots)?;
        let is_in_the_way = store
            .record()
            .extents()
            .any(|it| usable.contains(&it.device));
        let is_free = has_only_points(&volume.record())
            && !volume.needs_its_store()
            && snapshots::can_shrink(&store);
        (is_in_the_way && is_free).then(|| (store.size_bytes(), volume))
    });
    let largest = candidates.max_by_key(|(size_bytes, _)| *size_bytes);
    let Some((size_bytes, volume)) = largest.filter(|_| demands.iter().any(is_helped)) else {
        return Ok(false);
    };
    // An operator may have held or taken a snapshot since.
    let is_lost = |_| has_only_points(&volume.record());
    snapshots::record_loss(pool, &volume, SnapshotState::NoRoom, POOL_FULL, is_lost).await?;
    let until = pool.clock.now() + FIRST_PATIENCE;
    let store = || pool.store_of(&volume, StoreKind::Snapshots);
    while store().is_some_and(|it| it.size_bytes() >= size_bytes) && pool.clock.now() < until {
        pool.clock.sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}

/// Notes that writes of a group wait now, and that it is full.
pub fn note_waiting<D: BlockDevice>(pool: &Pool<D>, group: Uuid) -> Waiting {
    super::map(pool).set_full(group, STILL_WAITING);
    let now = pool.clock.now();
    let fresh = Waiting {
        since: now,
        last_seen: now,
        last_loss: None,
        last_job: None,
    };
    let mut memory = super::memory(pool);
    let waiting = memory.shortages.entry(group).or_insert(fresh);
    if now > waiting.last_seen + STILL_WAITING {
        *waiting = fresh;
    }
    waiting.last_seen = now;
    *waiting
}

/// Notes that the waiting writes of a group got a slab, so that the next ones begin to wait from the start.
pub fn end_shortage<D: BlockDevice>(pool: &Pool<D>, group: Uuid) {
    super::memory(pool).shortages.remove(&group);
    super::map(pool).set_full(group, Duration::ZERO);
}

/// Gives up one snapshot for one of the waiting volumes. Returns whether it found any.
async fn give_up_next<D: BlockDevice>(
    pool: &Pool<D>,
    demands: &[Demand],
    whose: GiveUpSnapshots,
) -> Result<bool, PoolError> {
    let waiting = Vec::from_iter(demands.iter().map(|it| it.volume));
    let outgoing = replicas::outgoing_points(pool, pool.settled().await?.config()?);
    for demand in demands {
        if let Some((volume, snapshot)) =
            snapshot_for(pool, demand, &waiting, whose, &outgoing).await
        {
            give_up(pool, &volume, snapshot, is_expendable, POOL_FULL).await?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// The oldest snapshot whose loss frees a slot, if all that may go free enough for a write. Those of `outgoing` points come
/// first, and then those of the `waiting` volumes. Nobody loses a snapshot for the writes of another owner.
async fn snapshot_for<D: BlockDevice>(
    pool: &Pool<D>,
    demand: &Demand,
    waiting: &[Uuid],
    whose: GiveUpSnapshots,
    outgoing: &BTreeSet<Uuid>,
) -> Option<(Arc<Volume<D>>, Uuid)> {
    let writer = pool.volume_with(demand.volume)?;
    let (written, lacking_slots) = (
        writer.record(),
        demand.needed_slots?.saturating_sub(demand.free_slots),
    );
    let volumes = match whose {
        // The filling of a clone can wait for an operator.
        _ if written.origin.is_some() || lacking_slots == 0 => return None,
        GiveUpSnapshots::None | GiveUpSnapshots::Own if outgoing.is_empty() => vec![writer],
        _ => pool.volumes(),
    };
    let is_outgoing = |it: &SnapshotRecord| it.group.is_some_and(|point| outgoing.contains(&point));
    let mut candidates = Vec::new();
    for volume in volumes {
        let record = volume.record();
        if group_of(&record) != Some(demand.group)
            || volume.is_restoring()
            || record.tenant() != written.tenant()
        {
            continue;
        }
        let is_allowed = match whose {
            GiveUpSnapshots::None => false,
            GiveUpSnapshots::Own => record.uuid == written.uuid,
            GiveUpSnapshots::Any => true,
        };
        for snapshot in record
            .snapshots
            .iter()
            .filter(|it| is_expendable(&record, it) && (is_allowed || is_outgoing(it)))
        {
            let order = (
                !is_outgoing(snapshot),
                !waiting.contains(&record.uuid),
                snapshot.time_ms,
                snapshot.generation,
            );
            candidates.extend(
                snapshot
                    .branch
                    .map(|it| (order, it, snapshot.uuid, volume.clone())),
            );
        }
    }
    candidates.sort_by_key(|(order, ..)| *order);
    let expendable: BTreeSet<Uuid> = candidates
        .iter()
        .map(|(_, _, snapshot, _)| *snapshot)
        .collect();
    let (mut chosen, mut counted, mut freed_bytes) = (None, BTreeSet::<Uuid>::new(), 0);
    for (_, branch, snapshot, volume) in candidates {
        // A family whose tables cannot be read frees nothing.
        let Ok(usage) = super::map(pool).usage(branch).await else {
            continue;
        };
        if !counted.contains(&snapshot) {
            counted.extend(usage.readers.keys());
            freed_bytes += freed_by(&usage, &expendable).1;
        }
        if chosen.is_none() && is_worth_losing(&usage, snapshot, &expendable) {
            chosen = Some((volume, snapshot));
        }
        if chosen.is_some() && freed_bytes >= lacking_slots * demand.chunk_bytes {
            return chosen;
        }
    }
    None
}

/// Records a snapshot as lost, unless it was deleted meanwhile, or `may_go` no longer allows it.
pub(super) async fn give_up<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    snapshot: Uuid,
    may_go: fn(&VolumeRecord, &SnapshotRecord) -> bool,
    reason: &str,
) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    let mut lost = None;
    let edit = pool.edit(&inner, volume, |record| {
        let is_it = |it: &SnapshotRecord| it.uuid == snapshot && may_go(record, it);
        if let Some(at) = record.snapshots.iter().position(is_it) {
            record.snapshots[at].state = SnapshotState::NoRoom;
            lost = Some(PoolEvent::SnapshotLost {
                volume: record.name.clone(),
                snapshot: record.snapshots[at].name.clone(),
                reason: reason.into(),
            });
        }
        Ok(())
    })?;
    pool.commit(&mut inner, vec![edit], Vec::new()).await?;
    lost.into_iter()
        .for_each(|event| pool.keeper.record_event(event));
    Ok(())
}
