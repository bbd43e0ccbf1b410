//! The survey compares the records with what is in the slabs. It removes what is no longer needed with one commit, and finds
//! the work for other tasks. It visits all volumes, so it runs only after a change.

use std::collections::{BTreeMap, BTreeSet};

use block::BlockDevice;
use pool_config::{Change, Config};
use uuid::Uuid;
use volume::thin::{SlabState, SlabUsage};

use super::branches::{Readers, slabs_of};
use super::groups::{group_of, groups_with_checksums};
use super::quota::tenants_with_free_snapshots;
use super::supply::{self, capacity_bytes, free_bytes, is_open};
use super::{recovery, vacated};
use crate::pool::change::extents_of;
use crate::pool::keeper::PendingFree;
use crate::pool::lock::PoolGuard;
use crate::pool::{Inner, Pool, PoolError};

pub(super) type Slabs = BTreeMap<u16, SlabUsage>;

/// The work that a survey leaves to other tasks.
#[derive(Default)]
pub struct Found {
    /// Slabs with entries of branches that are gone, or that do not list them.
    pub with_orphans: BTreeSet<u16>,
    /// Slabs that have fewer copies than the volumes of their group.
    pub lacking_copies: BTreeSet<u16>,
    /// Slabs whose checksums are to be turned on or off.
    pub checksums: BTreeMap<u16, bool>,
    /// Branches that their only child can take over.
    pub to_merge: BTreeSet<u32>,
    /// Tenants that have snapshots which their quota does not count.
    pub(super) with_free_snapshots: BTreeSet<String>,
    /// Groups whose chunks may move to new slabs. There are none while volumes move between groups.
    pub(super) to_repack: BTreeSet<Uuid>,
    /// The slabs of those groups that have only one table, and room for their successors.
    pub(super) to_renew: BTreeSet<u16>,
    /// The slabs that have data and only one table, and lack that room.
    without_room_to_renew: BTreeSet<u16>,
}

/// The slabs of version 0.2.0 that the pool cannot replace for lack of room.
pub fn unrenewed_slabs<D: BlockDevice>(pool: &Pool<D>) -> Vec<u16> {
    let numbers = super::memory(pool).found.without_room_to_renew.clone();
    // A missing disk is a problem of its own.
    let has_all_copies = |number: &u16| {
        super::slab(pool, *number)
            .is_some_and(|slab| slab.record().plexes.iter().all(|it| it.is_attached()))
    };
    numbers.into_iter().filter(has_all_copies).collect()
}

/// What one commit removes.
#[derive(Default)]
pub(super) struct Removal {
    branches: BTreeSet<u32>,
    /// A branch, and a slab that it no longer lists.
    listings: BTreeSet<(u32, u16)>,
    slabs: BTreeSet<u16>,
}

impl Removal {
    pub(super) fn of_slabs(slabs: BTreeSet<u16>) -> Self {
        Removal {
            slabs,
            ..Removal::default()
        }
    }

    /// The changes of the branches.
    fn changes(&self, config: &Config) -> Vec<Change> {
        let changes = config.branches.values().filter_map(|branch| {
            let goes = |slab: &u16| {
                self.slabs.contains(slab) || self.listings.contains(&(branch.number, *slab))
            };
            if self.branches.contains(&branch.number) {
                return Some(Change::Remove(branch.uuid));
            }
            let mut branch = branch.slabs.iter().any(goes).then(|| branch.clone())?;
            branch.slabs.retain(|slab| !goes(slab));
            Some(Change::Branch(branch))
        });
        changes.collect()
    }
}

pub(super) fn is_broken(slab: &SlabUsage) -> bool {
    matches!(slab.state, SlabState::Failed(_) | SlabState::Stopped(_))
}

/// Whether the entries of a slab cannot be erased. A slab whose disk has died stays loaded.
fn is_lost<D: BlockDevice>(pool: &Pool<D>, inner: &Inner<D>, slab: &SlabUsage) -> bool {
    is_broken(slab) || super::slab(pool, slab.number).is_some_and(|it| !inner.reaches(&it.record()))
}

pub(super) fn is_empty(slab: &SlabUsage) -> bool {
    matches!(slab.state, SlabState::Loaded) && slab.branches.is_empty()
}

/// For each group that has a volume: the most copies that one of them has in use. A volume whose own copies are
/// changing does not count.
fn copies_of_groups(config: &Config) -> BTreeMap<Uuid, usize> {
    let mut groups = BTreeMap::new();
    for record in config.volumes.values() {
        if let Some(group) = group_of(record) {
            let attached = record.plexes.iter().filter(|plex| plex.is_attached());
            let copies = match record.relocation_goal() {
                // That job copies the slabs itself, at its own rate.
                Some(_) if record.is_copied_in_place() => 0,
                Some(goal) => goal.copies,
                None => attached.filter(|_| record.job.is_none()).count(),
            };
            let most: &mut usize = groups.entry(group).or_default();
            *most = copies.max(*most);
        }
    }
    groups
}

/// The empty slabs that their groups can do without. One stays unless the others have half its size free.
fn surplus(slabs: &Slabs, groups: &BTreeMap<Uuid, usize>) -> BTreeSet<u16> {
    let mut free: BTreeMap<Uuid, u64> = BTreeMap::new();
    for slab in slabs.values().filter(|slab| is_open(slab)) {
        *free.entry(slab.group).or_default() += free_bytes(slab);
    }
    let surplus = slabs.values().rev().filter(|slab| {
        if !is_empty(slab) {
            return false;
        }
        if slab.is_sealed || !groups.contains_key(&slab.group) {
            return true;
        }
        let free = free.entry(slab.group).or_default();
        let rest = free.saturating_sub(free_bytes(slab));
        let is_surplus = rest >= capacity_bytes(slab) / 2;
        if is_surplus {
            *free = rest;
        }
        is_surplus
    });
    surplus.map(|slab| slab.number).collect()
}

/// The slabs that branches list in vain: they have no entry there, and no volume that reads them writes to that group.
fn idle_listings(config: &Config, readers: &Readers, slabs: &Slabs) -> BTreeSet<(u32, u16)> {
    let mut idle = BTreeSet::new();
    for (&number, branch) in &config.branches {
        // An heir lists the slabs of its parent before it has entries in them.
        let is_heir = branch
            .parent
            .is_some_and(|it| readers.heir(it.branch).is_some());
        // The entries that a branch has handed to its heir may still have its number on the disk.
        if is_heir || readers.heir(number).is_some() || !readers.is_read(number) {
            continue;
        }
        let listed = branch.slabs.iter().filter_map(|slab| slabs.get(slab));
        let foreign = listed.filter(|slab| !readers.is_read_by(number, slab.group));
        idle.extend(
            foreign
                .filter(|it| lacks(it, number))
                .map(|it| (number, it.number)),
        );
    }
    idle
}

/// The slabs that conversions and relocations put chunks into.
fn slabs_being_filled(config: &Config, slabs: &Slabs) -> BTreeSet<u16> {
    let mut filled = BTreeSet::new();
    for record in config.volumes.values() {
        let moving = record
            .thin
            .as_ref()
            .filter(|_| record.resume.relocation.is_some());
        if let Some(target) = moving.or(record.conversion_target()) {
            let is_target = |number: &u16| {
                slabs
                    .get(number)
                    .is_some_and(|it| it.group == target.group && is_open(it))
            };
            filled.extend(
                slabs_of(config, record.branches())
                    .into_iter()
                    .filter(is_target),
            );
        }
    }
    filled
}

/// Whether a slab is known to have no entry of a branch.
fn lacks(slab: &SlabUsage, branch: u32) -> bool {
    matches!(slab.state, SlabState::Loaded) && !slab.branches.contains(&branch)
}

/// The slabs that have a table, or never will, by their numbers.
pub(super) fn finished_slabs<D: BlockDevice>(pool: &Pool<D>) -> Slabs {
    let mut slabs: Slabs = super::slabs(pool)
        .into_iter()
        .map(|it| (it.number, it))
        .collect();
    let memory = super::memory(pool);
    slabs.retain(|number, _| !memory.making.contains(number));
    slabs
}

/// Compares the records with the slabs. It removes what is no longer needed, and notes the remaining work in [`Found`].
pub async fn survey<D: BlockDevice>(pool: &Pool<D>) -> Result<(), PoolError> {
    let mut inner = pool.settled().await?;
    #[cfg(feature = "simulation")]
    {
        super::memory(pool).surveys += 1;
    }
    let (map, slabs) = (super::map(pool), finished_slabs(pool));
    let orphans: BTreeMap<u16, u32> = slabs
        .keys()
        .filter_map(|slab| Some((*slab, map.orphans(*slab).into_iter().max()?)))
        .collect();
    if let Some(newest) = orphans.values().max() {
        recovery::check_is_known(pool, &mut inner, *newest).await?;
    }
    let config = inner.config()?;
    let (readers, groups) = (Readers::of(config), copies_of_groups(config));
    let lacks_copies = |slab: &&SlabUsage| {
        let record = super::slab(pool, slab.number).map(|it| it.record());
        let wanted = groups.get(&slab.group).copied().unwrap_or(0);
        is_open(slab) && record.is_some_and(|it| it.job.is_none() && it.plexes.len() < wanted)
    };
    let mut found = Found {
        lacking_copies: slabs
            .values()
            .filter(lacks_copies)
            .map(|it| it.number)
            .collect(),
        checksums: checksums_to_set(pool, config, &slabs),
        with_free_snapshots: tenants_with_free_snapshots(config),
        ..Found::default()
    };
    let mut removal = Removal::default();
    if !config.pool.reclaim_held {
        let branches = config.branches.keys().copied();
        found.to_merge = branches.filter(|it| readers.heir(*it).is_some()).collect();
        if !config
            .volumes
            .values()
            .any(|it| it.resume.relocation.is_some())
        {
            found.to_repack = groups.keys().copied().collect();
            let old = slabs
                .values()
                .filter(|it| it.has_one_table && supply::has_room_to_renew(pool, &inner, it));
            found.to_renew = old.map(|it| it.number).collect();
            let waits = |it: &&SlabUsage| {
                it.has_one_table
                    && !is_empty(it)
                    && groups.contains_key(&it.group)
                    && !found.to_renew.contains(&it.number)
            };
            found.without_room_to_renew =
                slabs.values().filter(waits).map(|it| it.number).collect();
        }
        found.with_orphans = orphans.into_keys().collect();
        removal.branches = unread_branches(pool, &inner, config, &readers, &slabs);
        removal.listings = idle_listings(config, &readers, &slabs);
        removal.slabs = surplus(&slabs, &groups);
        let all = super::slabs(pool);
        let oversized = slabs
            .values()
            .filter(|it| is_empty(it) && supply::is_oversized(pool, it, &all));
        removal.slabs.extend(oversized.map(|it| it.number));
        removal.slabs = &removal.slabs - &vacated::vacated_slabs(pool, &inner)?;
    }
    {
        let mut memory = super::memory(pool);
        memory.found = found;
        memory.turns.retain(|group, _| groups.contains_key(group));
        memory
            .shortages
            .retain(|group, _| groups.contains_key(group));
    }
    remove_unused(pool, inner, removal).await.map(drop)
}

/// The slabs whose checksums have to change. A slab has them if a volume with checksums reads it, or may write to it.
fn checksums_to_set<D: BlockDevice>(
    pool: &Pool<D>,
    config: &Config,
    slabs: &Slabs,
) -> BTreeMap<u16, bool> {
    let wanting = config.volumes.values().filter(|it| it.checksums.is_some());
    let (read, groups) = (
        super::map(pool).slabs_of(wanting.flat_map(|it| it.branches())),
        groups_with_checksums(config),
    );
    let differs = |slab: &SlabUsage| {
        let is_wanted = read.contains(&slab.number) || groups.contains(&slab.group);
        (super::slab(pool, slab.number)?.record().checksums.is_some() != is_wanted)
            .then_some((slab.number, is_wanted))
    };
    slabs
        .values()
        .filter(|slab| !is_broken(slab))
        .filter_map(differs)
        .collect()
}

/// The branches that nobody reads, and whose entries are erased or cannot be.
fn unread_branches<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    config: &Config,
    readers: &Readers,
    slabs: &Slabs,
) -> BTreeSet<u32> {
    let (map, mut unread) = (super::map(pool), BTreeSet::new());
    for (&number, branch) in config.branches.iter().rev() {
        let mut listed = branch.slabs.iter().filter_map(|slab| slabs.get(slab));
        if !readers.is_read(number)
            && readers
                .children(number)
                .iter()
                .all(|it| unread.contains(it))
            && (listed.any(|it| is_lost(pool, inner, it)) || map.is_branch_empty(number))
        {
            unread.insert(number);
        }
    }
    unread
}

/// Commits the part of `removal` that no entry needs, and deletes the lost slabs that no branch lists. The slabs concerned
/// are sealed meanwhile, so that they get no entry. Returns whether a slab was deleted.
pub(super) async fn remove_unused<D: BlockDevice>(
    pool: &Pool<D>,
    mut inner: PoolGuard<'_, D>,
    mut removal: Removal,
) -> Result<bool, PoolError> {
    if inner.config()?.pool.reclaim_held {
        return Ok(false);
    }
    let (map, before) = (super::map(pool), finished_slabs(pool));
    let mut sealed: BTreeSet<u16> = removal.listings.iter().map(|it| it.1).collect();
    sealed.iter().for_each(|slab| map.seal_slab(*slab, true));
    if !removal.slabs.is_empty() {
        // The job would add such a slab again at once.
        let kept = slabs_being_filled(inner.config()?, &before);
        removal.slabs.retain(|slab| !kept.contains(slab));
    }
    removal.slabs.retain(|slab| map.seal_if_empty(*slab));
    sealed.extend(&removal.slabs);
    sealed.retain(|slab| before.get(slab).is_some_and(|it| !it.is_sealed));
    if !removal.listings.is_empty() {
        let now = finished_slabs(pool);
        let is_idle = |it: &(u32, u16)| now.get(&it.1).is_some_and(|slab| lacks(slab, it.0));
        removal.listings.retain(is_idle);
    }
    let branches = &inner.config()?.branches;
    let is_listed = |slab: &u16| branches.values().any(|it| it.slabs.contains(slab));
    let lost = before.values().filter(|slab| is_lost(pool, &inner, slab));
    removal
        .slabs
        .extend(lost.map(|it| it.number).filter(|it| !is_listed(it)));

    let sealed: Vec<_> = sealed
        .into_iter()
        .filter_map(|it| super::slab(pool, it))
        .collect();
    let removed = remove(pool, &mut inner, &removal).await;
    if let (Err(_), Some(slab)) = (&removed, sealed.first()) {
        // The commit may have succeeded after all, and an entry that was written now would be lost.
        drop(inner);
        pool.known_record(slab).await;
    }
    for slab in sealed.iter().filter_map(|it| pool.volume_with(it.uuid())) {
        map.seal_slab(slab.lun(), false);
    }
    removed.map(|()| !removal.slabs.is_empty())
}

/// Commits a removal. The keeper frees the extents of its slabs.
pub(super) async fn remove<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &mut Inner<D>,
    removal: &Removal,
) -> Result<(), PoolError> {
    if removal.branches.is_empty() && removal.listings.is_empty() && removal.slabs.is_empty() {
        return Ok(());
    }
    let mut changes = removal.changes(inner.config()?);
    let mut doomed = Vec::new();
    for slab in removal
        .slabs
        .iter()
        .filter_map(|number| super::slab(pool, *number))
    {
        changes.push(Change::Remove(slab.uuid()));
        doomed.push((inner.space.hold(extents_of(&slab.record())), slab));
    }
    pool.commit(inner, Vec::new(), changes).await?;
    pool.update_volumes(|volumes| {
        doomed
            .iter()
            .for_each(|(_, slab)| volumes.remove(slab.key()));
    });
    for (reserved, slab) in doomed {
        slab.shut();
        pool.retire(PendingFree::of(slab, reserved));
    }
    Ok(())
}
