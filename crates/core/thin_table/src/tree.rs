//! Branches and their parents.

use std::collections::BTreeMap;

use crate::entry::Point;

/// The parent of each branch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree(BTreeMap<u32, Option<Point>>);

impl FromIterator<(u32, Option<Point>)> for Tree {
    fn from_iter<I: IntoIterator<Item = (u32, Option<Point>)>>(branches: I) -> Tree {
        Tree(branches.into_iter().collect())
    }
}

impl Tree {
    /// Adds a branch, or gives it another parent.
    pub fn insert(&mut self, branch: u32, parent: Option<Point>) {
        self.0.insert(branch, parent);
    }

    /// Removes a branch.
    pub fn remove(&mut self, branch: u32) {
        self.0.remove(&branch);
    }

    /// Where a branch has forked. A parent has a lower number than its child, so there are no cycles.
    pub fn parent(&self, branch: u32) -> Option<Point> {
        (*self.0.get(&branch)?).filter(|parent| parent.branch < branch)
    }

    /// The branches that have forked from `branch`.
    pub fn children(&self, branch: u32) -> impl Iterator<Item = u32> {
        let all = self.0.keys().copied();
        all.filter(move |child| self.parent(*child).is_some_and(|it| it.branch == branch))
    }

    /// What a reader at `point` reads.
    pub fn lineage(&self, point: Point) -> Lineage {
        Lineage(std::iter::successors(Some(point), |point| self.parent(point.branch)).collect())
    }
}

/// A reader's own point, and the points at which its branch and that branch's ancestors have forked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lineage(Box<[Point]>);

impl Lineage {
    /// The reader's own point.
    pub fn point(&self) -> Point {
        self.0[0]
    }

    /// The newest point that is read of each branch, from the reader's own to the oldest.
    pub fn points(&self) -> &[Point] {
        &self.0
    }

    /// Whether entries of this point are read, unless a newer one hides them.
    pub fn has(&self, point: Point) -> bool {
        let found = self.0.binary_search_by(|it| point.branch.cmp(&it.branch));
        found.is_ok_and(|index| point.generation <= self.0[index].generation)
    }
}
