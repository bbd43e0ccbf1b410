//! What the configuration says about a family, and what one commit changes in that.

use std::collections::{BTreeMap, BTreeSet};

use pool_config::ThinRecord;
use thin_table::{Point, Tree};
use uuid::Uuid;

#[derive(Clone, Default, PartialEq)]
pub(in crate::thin) struct Committed {
    pub(in crate::thin) tree: Tree,
    /// The slabs of each branch.
    pub(in crate::thin) listed: BTreeMap<u32, BTreeSet<u16>>,
    /// The branches that volumes write.
    pub(in crate::thin) written: BTreeMap<u32, (Uuid, ThinRecord)>,
    pub(in crate::thin) snapshots: BTreeMap<Uuid, Point>,
}

/// The parent and the slabs of a branch.
type Branch = (Option<Point>, BTreeSet<u16>);

/// New values for some parts of a [`Committed`]. `None` removes a part.
#[derive(Default)]
pub(in crate::thin) struct Edit {
    pub(in crate::thin) branches: BTreeMap<u32, Option<Branch>>,
    pub(in crate::thin) written: BTreeMap<u32, Option<(Uuid, ThinRecord)>>,
    pub(in crate::thin) snapshots: BTreeMap<Uuid, Option<Point>>,
}

fn set_all<K: Ord, V>(map: &mut BTreeMap<K, V>, values: BTreeMap<K, Option<V>>) {
    for (key, value) in values {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

impl Committed {
    pub(in crate::thin) fn apply(&mut self, edit: Edit) {
        set_all(&mut self.written, edit.written);
        set_all(&mut self.snapshots, edit.snapshots);
        for (number, branch) in edit.branches {
            if let Some((parent, slabs)) = branch {
                self.tree.insert(number, parent);
                self.listed.insert(number, slabs);
            } else {
                self.tree.remove(number);
                self.listed.remove(&number);
                self.written.remove(&number);
                self.snapshots.retain(|_, it| it.branch != number);
            }
        }
    }

    /// Whether an edit changes nothing that exists, and adds only branches without slabs and their volumes.
    pub(super) fn only_grows_by(&self, edit: &Edit) -> bool {
        let is_new = |number: &u32| !self.listed.contains_key(number);
        let mut branches = edit.branches.iter();
        let (mut written, mut snapshots) = (edit.written.iter(), edit.snapshots.iter());
        branches.all(|(number, it)| {
            is_new(number) && it.as_ref().is_some_and(|(_, slabs)| slabs.is_empty())
        }) && written.all(|(number, it)| is_new(number) || self.written.get(number) == it.as_ref())
            && snapshots.all(|(uuid, it)| self.snapshots.get(uuid) == it.as_ref())
    }
}
