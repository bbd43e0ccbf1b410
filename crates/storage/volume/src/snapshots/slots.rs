//! A set of slots, kept as runs.

use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Default)]
pub(super) struct Slots {
    /// The end of each run, by its start. No two runs touch.
    runs: BTreeMap<u32, u32>,
    count: u64,
}

impl Slots {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Adds slots that are not in the set.
    pub(super) fn add(&mut self, slots: Range<u32>) {
        if slots.is_empty() {
            return;
        }
        self.count += slots.len() as u64;
        let end = self.runs.remove(&slots.end).unwrap_or(slots.end);
        let before = self.runs.range(..slots.start).next_back();
        let start = before
            .filter(|(_, end)| **end == slots.start)
            .map_or(slots.start, |(start, _)| *start);
        self.runs.insert(start, end);
    }

    /// Takes a slot out. Returns whether it was there.
    pub(super) fn remove(&mut self, slot: u32) -> bool {
        let Some((&start, &end)) = self
            .runs
            .range(..=slot)
            .next_back()
            .filter(|(_, end)| **end > slot)
        else {
            return false;
        };
        self.runs.remove(&start);
        self.runs.extend(
            [(start, slot), (slot + 1, end)]
                .into_iter()
                .filter(|(start, end)| start < end),
        );
        self.count -= 1;
        true
    }

    pub(super) fn contains(&self, slot: u32) -> bool {
        let before = self.runs.range(..=slot).next_back();
        before.is_some_and(|(_, end)| *end > slot)
    }

    /// Takes out all slots from `end` on.
    pub(super) fn truncate(&mut self, end: u32) {
        for (start, end) in self.runs.split_off(&end) {
            self.count -= u64::from(end - start);
        }
        if let Some(last) = self.runs.values_mut().next_back().filter(|it| **it > end) {
            self.count -= u64::from(*last - end);
            *last = end;
        }
    }

    /// The slot after the `count` lowest ones, if there are that many.
    pub(super) fn end_of_lowest(&self, mut count: u64) -> Option<u32> {
        for (start, end) in &self.runs {
            if count <= u64::from(end - start) {
                return Some(start + count as u32);
            }
            count -= u64::from(end - start);
        }
        None
    }

    /// The runs, lowest first.
    pub(super) fn runs(&self) -> impl Iterator<Item = Range<u32>> {
        self.runs.iter().map(|(start, end)| *start..*end)
    }

    /// The lowest slot that is not below `slot`.
    pub(super) fn first_from(&self, slot: u32) -> Option<u32> {
        match self.contains(slot) {
            true => Some(slot),
            false => self.runs.range(slot..).next().map(|(start, _)| *start),
        }
    }

    /// The highest run.
    pub(super) fn last(&self) -> Option<Range<u32>> {
        self.runs.last_key_value().map(|(start, end)| *start..*end)
    }

    /// Takes out the lowest slot, and those that follow it without a gap, `most` in all.
    pub(super) fn take(&mut self, most: u32) -> Option<Range<u32>> {
        let (start, end) = self.runs.pop_first()?;
        let taken = start..end.min(start.saturating_add(most));
        if taken.end < end {
            self.runs.insert(taken.end, end);
        }
        self.count -= taken.len() as u64;
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_is_a_set_that_gives_its_lowest_run(steps in prop::collection::vec((0..9, 0..40u32), 1..200)) {
            let (mut slots, mut oracle) = (Slots::default(), BTreeSet::new());
            for (step, number) in steps {
                match step {
                    0 => prop_assert_eq!(slots.remove(number), oracle.remove(&number)),
                    1 => {
                        let first = oracle.first().copied().unwrap_or(0);
                        let run: Vec<u32> = (first..=first + number % 4).take_while(|slot| oracle.remove(slot)).collect();
                        prop_assert_eq!(slots.take(number % 4 + 1).into_iter().flatten().collect::<Vec<_>>(), run);
                    }
                    2 => {
                        slots.truncate(number);
                        oracle.retain(|slot| *slot < number);
                    }
                    _ if oracle.insert(number) => slots.add(number..number + 1),
                    _ => {}
                }
                prop_assert_eq!(slots.count(), oracle.len() as u64);
                prop_assert_eq!(slots.contains(number), oracle.contains(&number));
                prop_assert_eq!(slots.last().map(|run| run.end), oracle.last().map(|slot| slot + 1));
                prop_assert_eq!(slots.first_from(number), oracle.range(number..).next().copied());
                let nth = oracle.iter().nth(number as usize % 5);
                prop_assert_eq!(slots.end_of_lowest(u64::from(number % 5) + 1), nth.map(|slot| slot + 1));
            }
        }
    }
}
