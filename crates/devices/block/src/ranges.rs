//! A set of bytes, whose memory depends on the number of its runs.

use std::ops::Range;

use rangemap::RangeSet;

/// A set of bytes of a volume or a disk. No two of its runs touch. Unlike a [`RangeSet`], it accepts empty ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    runs: RangeSet<u64>,
}

impl Ranges {
    /// Adds a range, and returns whether any of it was missing.
    pub fn insert(&mut self, range: Range<u64>) -> bool {
        let is_new = !range.is_empty() && !self.covers(&range);
        if is_new {
            self.runs.insert(range);
        }
        is_new
    }

    /// Removes a range, and returns whether any of it was there.
    pub fn remove(&mut self, range: &Range<u64>) -> bool {
        let is_there = !range.is_empty() && self.runs.overlaps(range);
        if is_there {
            self.runs.remove(range.clone());
        }
        is_there
    }

    /// Whether one run has all of a range.
    pub fn covers(&self, range: &Range<u64>) -> bool {
        let run = self.runs.get(&range.start);
        run.is_some_and(|run| range.end <= run.end)
    }

    /// The parts of the runs that lie in a range, in order.
    pub fn within<'a>(&'a self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<'a> {
        let (from, to) = (range.start, range.end.max(range.start));
        let runs = self.runs.overlapping(from..to);
        runs.map(move |run| from.max(run.start)..to.min(run.end))
            .filter(|run| !run.is_empty())
    }

    /// The runs, in order.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.runs.iter().cloned()
    }

    /// The number of runs.
    pub fn len(&self) -> usize {
        self.runs.len()
    }

    /// Whether it has no byte.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Closes the smallest gaps, until at most `most` runs are left, or one.
    pub fn coarsen(&mut self, most: usize) {
        let excess = self.len().saturating_sub(most.max(1));
        if excess == 0 {
            return;
        }
        let pairs = self.iter().zip(self.iter().skip(1));
        let mut gaps = Vec::from_iter(pairs.map(|(one, next)| one.end..next.start));
        gaps.select_nth_unstable_by_key(excess - 1, |gap| (gap.end - gap.start, gap.start));
        self.extend(gaps.into_iter().take(excess));
    }
}

impl Extend<Range<u64>> for Ranges {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        for range in ranges {
            self.insert(range);
        }
    }
}

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Ranges {
        let mut set = Ranges::default();
        set.extend(ranges);
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_is_a_set(steps in prop::collection::vec((any::<bool>(), 0..60u64, 0..9u64), 0..30), most in 1..5usize) {
            let (mut set, mut model) = (Ranges::default(), BTreeSet::<u64>::new());
            for (adds, start, length) in steps {
                let (range, before) = (start..start + length, model.len());
                prop_assert!(set.within(&range).flatten().eq(model.range(range.clone()).copied()));
                let has_changed = if adds {
                    model.extend(range.clone());
                    set.insert(range)
                } else {
                    model.retain(|byte| !range.contains(byte));
                    set.remove(&range)
                };
                prop_assert_eq!(has_changed, model.len() != before);
                prop_assert!(set.iter().flatten().eq(model.iter().copied()));
            }
            let runs = set.len();
            set.coarsen(most);
            prop_assert_eq!(set.len(), runs.min(most));
            prop_assert!(model.is_subset(&set.iter().flatten().collect()));
        }
    }
}
