//! Pure functions on the branches of a configuration.

use std::collections::{BTreeMap, BTreeSet};

use pool_config::{BranchRecord, Config, Point, PoolRecord, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;

use super::groups::group_of;
use crate::pool::PoolError;

/// Starts a branch. One commit must store it together with `pool`, and with the record that reads it.
///
/// # Errors
/// All numbers have been used.
pub(in crate::pool) fn new_branch(
    pool: &mut PoolRecord,
    parent: Option<Point>,
    chunk_bytes: u32,
) -> Result<BranchRecord, PoolError> {
    let number = pool.next_branch.max(1);
    pool.next_branch = number.checked_add(1).ok_or_else(|| PoolError::InvalidLayout {
        problem: "the pool has used all its numbers for thin volumes, clones and rollbacks; create a thick volume".into(),
    })?;
    Ok(BranchRecord {
        uuid: fresh_uuid(),
        number,
        parent,
        chunk_bytes,
        slabs: BTreeSet::new(),
    })
}

/// The slabs that these branches read: those that they list, and those that their ancestors list.
pub(in crate::pool) fn slabs_of(
    config: &Config,
    branches: impl IntoIterator<Item = u32>,
) -> BTreeSet<u16> {
    let (mut seen, mut slabs) = (BTreeSet::new(), BTreeSet::new());
    for first in branches {
        let mut next = Some(first);
        while let Some(branch) = next
            .filter(|number| seen.insert(*number))
            .and_then(|number| config.branches.get(&number))
        {
            slabs.extend(&branch.slabs);
            next = branch.parent.map(|parent| parent.branch);
        }
    }
    slabs
}

/// The branches that read any of these slabs.
pub(in crate::pool) fn reading(config: &Config, slabs: &BTreeSet<u16>) -> BTreeSet<u32> {
    let mut found = BTreeSet::new();
    // A parent has a lower number than its children.
    for branch in config.branches.values() {
        let inherits = branch.parent.is_some_and(|it| found.contains(&it.branch));
        if inherits || !branch.slabs.is_disjoint(slabs) {
            found.insert(branch.number);
        }
    }
    found
}

/// Who reads each branch of a configuration.
pub(super) struct Readers {
    /// The branches that a volume or a snapshot names.
    named: BTreeSet<u32>,
    children: BTreeMap<u32, Vec<u32>>,
    /// For each branch that is read: the groups of the volumes that read it, or whose snapshots do.
    groups: BTreeMap<u32, BTreeSet<Uuid>>,
}

impl Readers {
    pub(super) fn of(config: &Config) -> Self {
        let mut groups: BTreeMap<u32, BTreeSet<Uuid>> = BTreeMap::new();
        for record in config.volumes.values() {
            for branch in record.branches() {
                groups.entry(branch).or_default().extend(group_of(record));
            }
        }
        let named = groups.keys().copied().collect();
        let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for branch in config.branches.values().rev() {
            let Some(parent) = branch.parent else {
                continue;
            };
            children
                .entry(parent.branch)
                .or_default()
                .push(branch.number);
            if let Some(own) = groups.get(&branch.number).cloned() {
                groups.entry(parent.branch).or_default().extend(own);
            }
        }
        Readers {
            named,
            children,
            groups,
        }
    }

    /// Whether a volume or a snapshot reads the branch, directly or through its descendants.
    pub(super) fn is_read(&self, branch: u32) -> bool {
        self.groups.contains_key(&branch)
    }

    /// Whether a volume of this group reads the branch.
    pub(super) fn is_read_by(&self, branch: u32, group: Uuid) -> bool {
        let groups = self.groups.get(&branch);
        groups.is_some_and(|groups| groups.contains(&group))
    }

    pub(super) fn children(&self, branch: u32) -> &[u32] {
        self.children.get(&branch).map_or(&[], Vec::as_slice)
    }

    /// The child that can take over the entries of a branch, because nothing else reads them.
    pub(super) fn heir(&self, branch: u32) -> Option<u32> {
        match self.children(branch) {
            [child] if !self.named.contains(&branch) && self.is_read(*child) => Some(*child),
            _ => None,
        }
    }
}

/// Refuses branches, slabs and thin volumes that contradict each other. The error says what is wrong.
pub(in crate::pool) fn check(config: &Config) -> Result<(), String> {
    let chunk_of = |slab: &VolumeRecord| Some((slab.lun, slab.store.as_ref()?.chunk_bytes));
    let slabs = config.volumes.values().filter(|it| it.is_slab());
    let slabs: BTreeMap<u16, u32> = slabs.filter_map(chunk_of).collect();
    for (number, branch) in &config.branches {
        let is_parent = |parent: Point| {
            let record = config.branches.get(&parent.branch);
            record.is_some_and(|it| it.number < *number && it.chunk_bytes == branch.chunk_bytes)
        };
        let is_slab = |slab| slabs.get(slab) == Some(&branch.chunk_bytes);
        let problem = if !(1..config.pool.next_branch).contains(number) {
            "has a number that was not given out"
        } else if !branch.chunk_bytes.is_power_of_two() || branch.chunk_bytes < 4096 {
            "has an impossible size of chunks"
        } else if !branch.parent.is_none_or(is_parent) {
            "has no valid parent"
        } else if !branch.slabs.iter().all(is_slab) {
            "lists a slab that is not there, or has other chunks"
        } else {
            continue;
        };
        return Err(format!("branch {number} {problem}"));
    }
    let mut written = BTreeSet::new();
    for record in config.volumes.values() {
        let is_sound = record.written_branch().is_none_or(|thin| {
            let branch = config.branches.get(&thin.branch);
            written.insert(thin.branch)
                && branch.is_some_and(|branch| {
                    branch.chunk_bytes == thin.chunk_bytes
                        && branch
                            .parent
                            .is_none_or(|it| it.generation < thin.generation)
                })
        });
        if !is_sound
            || !record
                .branches()
                .all(|it| config.branches.contains_key(&it))
        {
            return Err(format!("volume {} has no valid branch", record.name));
        }
    }
    Ok(())
}
