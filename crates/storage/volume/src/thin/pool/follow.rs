//! How the families of a pool follow its configuration. None of this does any I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use block::BlockDevice;
use pool_config::{BranchRecord, VolumeRecord};
use thin_table::Point;

use super::{State, ThinPool};
use crate::thin::family::Family;
use crate::thin::family::committed::{Committed, Edit};

/// A record before and after a commit. It is `None` while it does not exist.
pub type Changed<'a, R> = (Option<&'a R>, Option<&'a R>);

fn point_of(point: pool_config::Point) -> Point {
    Point {
        branch: point.branch,
        generation: point.generation,
    }
}

/// The changes of some families.
struct Edits<D> {
    /// In the order in which they were met, which does not depend on addresses.
    all: Vec<(Arc<Family<D>>, Edit)>,
    positions: BTreeMap<*const Family<D>, usize>,
}

impl<D> Edits<D> {
    fn new() -> Self {
        Edits {
            all: Vec::new(),
            positions: BTreeMap::new(),
        }
    }

    fn of(&mut self, family: &Arc<Family<D>>) -> &mut Edit {
        let at = *self
            .positions
            .entry(Arc::as_ptr(family))
            .or_insert_with(|| {
                self.all.push((family.clone(), Edit::default()));
                self.all.len() - 1
            });
        &mut self.all[at].1
    }

    /// Adds a volume and its snapshots as readers, or removes them.
    fn set_volume(&mut self, state: &State<D>, volume: &VolumeRecord, exists: bool) {
        if let Some(thin) = volume.written_branch()
            && let Some(family) = state.families.get(&thin.branch)
        {
            let written = exists.then_some((volume.uuid, *thin));
            self.of(family).written.insert(thin.branch, written);
        }
        for snapshot in volume.good_snapshots() {
            if let Some(point) = snapshot.point()
                && let Some(family) = state.families.get(&point.branch)
            {
                let point = exists.then_some(point_of(point));
                self.of(family).snapshots.insert(snapshot.uuid, point);
            }
        }
    }
}

impl<D: BlockDevice> ThinPool<D> {
    /// Adds or changes a branch. A new one joins the family of its parent, which has been added before.
    fn set_branch(&self, state: &mut State<D>, edits: &mut Edits<D>, branch: &BranchRecord) {
        let inherited = || state.families.get(&branch.parent?.branch);
        let known = state
            .families
            .get(&branch.number)
            .or_else(inherited)
            .cloned();
        let family = known
            .unwrap_or_else(|| Arc::new(Family::new(branch.chunk_bytes, self.signals.clone())));
        let value = (branch.parent.map(point_of), branch.slabs.clone());
        edits
            .of(&family)
            .branches
            .insert(branch.number, Some(value));
        state.families.insert(branch.number, family);
    }

    /// Takes over the whole configuration, when it is known to be durable, and before the volumes get their new records. It
    /// visits no volume in a pool without branches.
    pub fn follow<'a>(
        &self,
        branches: impl Iterator<Item = &'a BranchRecord>,
        volumes: impl Iterator<Item = &'a VolumeRecord>,
    ) {
        let branches = BTreeMap::from_iter(branches.map(|it| (it.number, it)));
        let (mut state, mut edits) = (self.state.lock(), Edits::new());
        if branches.is_empty() && state.families.is_empty() {
            return;
        }
        // A family that has lost all its branches has to follow too.
        for family in state.families.values() {
            edits.of(family);
        }
        state
            .families
            .retain(|number, _| branches.contains_key(number));
        // A parent has a lower number than its children.
        for branch in branches.values() {
            self.set_branch(&mut state, &mut edits, branch);
        }
        self.signals.count_visits(branches.len());
        for volume in volumes {
            self.signals.count_visits(1);
            edits.set_volume(&state, volume, true);
        }
        for (family, edit) in edits.all {
            let mut committed = Committed::default();
            committed.apply(edit);
            let grace = family.follow(Some(committed), |number| state.supply(number));
            state.departed.join(grace);
        }
    }

    /// [`ThinPool::follow`] for one commit, when it has followed all earlier ones. The branches are sorted by their numbers.
    /// It visits only the families of these records. For a new volume or clone it visits only the records themselves.
    pub fn follow_commit(
        &self,
        branches: &[Changed<'_, BranchRecord>],
        volumes: &[Changed<'_, VolumeRecord>],
    ) {
        let (mut state, mut edits) = (self.state.lock(), Edits::new());
        self.signals.count_visits(branches.len() + volumes.len());
        for before in volumes.iter().filter_map(|it| it.0) {
            edits.set_volume(&state, before, false);
        }
        for (before, after) in branches {
            if let Some(after) = after {
                self.set_branch(&mut state, &mut edits, after);
            } else if let Some(before) = before
                && let Some(family) = state.families.remove(&before.number)
            {
                edits.of(&family).branches.insert(before.number, None);
            }
        }
        for after in volumes.iter().filter_map(|it| it.1) {
            edits.set_volume(&state, after, true);
        }
        for (family, edit) in edits.all {
            let grace = family.follow_edit(edit, |number| state.supply(number));
            state.departed.join(grace);
        }
    }

    /// How many records of branches and volumes it has visited so far to follow the configuration.
    pub fn visited_records(&self) -> u64 {
        self.signals.visited_records.load(SeqCst)
    }
}
