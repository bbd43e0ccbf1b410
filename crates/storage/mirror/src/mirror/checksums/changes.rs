//! The checksums of one leaf that have changed since it was stored. A write never has to read the leaf.

use std::ops::Range;

use block::sorted_places;

use super::format::{ENTRIES, Sum};

/// What the bookkeeping of one leaf takes, in bytes.
const OVERHEAD_BYTES: usize = 96;

#[derive(Clone, Default)]
pub(super) struct Changes {
    /// All entries have this value, except those in `some`.
    all: Option<Sum>,
    /// Sorted by entry.
    some: Vec<(u16, Sum)>,
}

impl Changes {
    fn places(&self, entries: &Range<usize>) -> Range<usize> {
        sorted_places(&self.some, ENTRIES, entries, |(at, _)| usize::from(*at))
    }

    /// Gives the entries the values of `sums`, which has one for each.
    pub(super) fn set(&mut self, entries: Range<usize>, sums: impl Iterator<Item = Sum>) {
        let places = self.places(&entries);
        self.some
            .splice(places, entries.map(|at| at as u16).zip(sums));
        if self.some.len() == ENTRIES && self.some.iter().all(|(_, sum)| *sum == self.some[0].1) {
            self.fill(0..ENTRIES, self.some[0].1);
        }
    }

    pub(super) fn fill(&mut self, entries: Range<usize>, sum: Sum) {
        match entries.len() {
            ENTRIES => (self.all, self.some) = (Some(sum), Vec::new()),
            _ => self.set(entries, std::iter::repeat(sum)),
        }
    }

    /// Whether all these entries have changed.
    #[inline]
    pub(super) fn covers(&self, entries: &Range<usize>) -> bool {
        self.all.is_some() || self.places(entries).len() == entries.len()
    }

    /// The value of all entries, if they were set together.
    pub(super) fn all(&self) -> Option<Sum> {
        self.all.filter(|_| self.some.is_empty())
    }

    /// The entries that have changed. `None` if all have.
    pub(super) fn entries(&self) -> Option<impl Iterator<Item = u64>> {
        let is_all = self.covers(&(0..ENTRIES));
        (!is_all).then(|| self.some.iter().map(|(at, _)| u64::from(*at)))
    }

    /// The changes of some entries.
    pub(super) fn part(&self, entries: &Range<usize>) -> Changes {
        Changes {
            all: self.all,
            some: self.some[self.places(entries)].to_vec(),
        }
    }

    /// Changes `sums`, which has the entries from `first` on.
    pub(super) fn apply(&self, first: usize, sums: &mut [Sum]) {
        if let Some(sum) = self.all {
            sums.fill(sum);
        }
        for (at, sum) in &self.some[self.places(&(first..first + sums.len()))] {
            sums[usize::from(*at) - first] = *sum;
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.some.capacity() * size_of::<(u16, Sum)>()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn entries() -> impl Strategy<Value = Range<usize>> {
        let end = || prop_oneof![Just(0), Just(ENTRIES), Just(500), 0..=ENTRIES];
        (end(), end()).prop_map(|(a, b)| a.min(b)..a.max(b))
    }

    proptest! {
        #[test]
        fn changes_are_those_of_an_array(steps in vec((entries(), 2u32..4, any::<bool>()), 0..6), asked in entries()) {
            let (mut changes, mut model) = (Changes::default(), [Sum::MISSING; ENTRIES]);
            for (entries, value, is_alike) in steps {
                let sum = |at: usize| Sum(if is_alike { value } else { value + at as u32 });
                entries.clone().for_each(|at| model[at] = sum(at));
                match is_alike {
                    true => changes.fill(entries, Sum(value)),
                    false => changes.set(entries.clone(), entries.map(sum)),
                }
            }
            let mut sums = vec![Sum::MISSING; asked.len()];
            changes.part(&asked).apply(asked.start, &mut sums);
            prop_assert_eq!(&sums, &model[asked.clone()]);
            prop_assert_eq!(changes.covers(&asked), !sums.contains(&Sum::MISSING));
            prop_assert!(changes.all().is_none_or(|sum| model == [sum; ENTRIES]));
        }
    }
}
