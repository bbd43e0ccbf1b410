//! The rules of the region log as one check. Test builds and simulations run it after each change of the image.
//!
//! A write to an extent that is active already changes nothing that a rule depends on. Any other write is checked when its
//! extents are shown, which is before its data is written.

use std::ops::Range;

use super::active::{Entry, Extent};
use super::{Image, Member, Page, State};
use crate::regions::lists::SECTOR_EXTENTS;
use crate::regions::log_page::PAGES;
use crate::regions::{Ranges, Regions};

/// What the rules need to know of the image before a change.
struct Before {
    sequence: u64,
    missed_sequence: u64,
    /// The stale regions of each plex whose log is written.
    stale: Vec<(uuid::Uuid, Page)>,
    entries: Vec<(Extent, Entry)>,
    differing: Ranges,
}

/// `Err` has the rule that is broken.
type Checked = Result<(), &'static str>;

fn rule(holds: bool, text: &'static str) -> Checked {
    holds.then_some(()).ok_or(text)
}

fn is_within(some: &Regions, all: &Regions) -> bool {
    !all.clone().union(some)
}

impl<D> Image<D> {
    /// Makes a change, and panics if that breaks a rule.
    pub(in crate::mirror::regions) fn checked<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let before = self.before();
        let result = change(self);
        if let Err(rule) = self.check(&before) {
            panic!("the region log breaks a rule: {rule}");
        }
        result
    }

    fn before(&self) -> Before {
        let logged = self.members.iter().filter(|it| it.is_logged());
        let entries = self.active.entries.iter();
        Before {
            sequence: self.sequence,
            differing: self.unconfirmed.differing.clone(),
            missed_sequence: self.missed.sequence,
            stale: logged.map(|it| (it.slot.uuid, it.stale.clone())).collect(),
            entries: entries
                .map(|(extent, entry)| (*extent, entry.clone()))
                .collect(),
        }
    }

    fn check(&self, before: &Before) -> Checked {
        rule(
            self.sequence >= before.sequence,
            "the sequence number never falls",
        )?;
        let shown = self.check_extents()?;
        for member in &self.members {
            self.check_member(member, &shown, before)?;
        }
        self.check_missed(before)
    }

    /// Returns the regions in which writes need not wait for the log.
    fn check_extents(&self) -> Result<Regions, &'static str> {
        let (active, none) = (&self.active, Regions::new(self.geometry.count, false));
        let (mut dirty, mut whole, mut shown, mut listed) = (none.clone(), none.clone(), none, 0);
        for (extent, entry) in &active.entries {
            let region = active.region_of(*extent);
            dirty.set(region);
            match active.number_of(*extent) {
                Some(_) => listed += 1,
                None => _ = whole.set(region),
            }
            if entry.is_shown {
                shown.set(region);
            }
        }
        rule(
            dirty == self.dirty.set,
            "the dirty regions are those with an active extent",
        )?;
        let lengths = active.listed.iter().map(Vec::len);
        rule(
            whole == active.whole.set && lengths.clone().sum::<usize>() == listed,
            "each active extent is stored once",
        )?;
        rule(
            lengths.max() <= Some(SECTOR_EXTENTS),
            "the active list fits into its sectors",
        )?;
        Ok(shown)
    }

    fn check_member(&self, member: &Member<D>, shown: &Regions, before: &Before) -> Checked {
        let (slot, stale, count) = (&member.slot, &member.stale, self.geometry.count);
        let on_page = self.members.iter().filter(|it| it.page == member.page);
        rule(
            on_page.count() == 1 && (1..PAGES).contains(&member.page),
            "each plex has its own page",
        )?;
        let durable = member.log.as_ref().map_or(0, |log| log.durable);
        rule(
            stale.sequence.max(durable) <= self.sequence,
            "no page or log is newer than the image",
        )?;
        rule(
            slot.is_leaving() == (member.state == State::Leaving),
            "operations see which plexes are leaving",
        )?;
        rule(
            slot.is_leaving() || member.log.is_some() == member.is_logged(),
            "exactly the plexes that take part have a log",
        )?;
        // A plex that has failed at the opening may have the only copy. Nothing is served until that is decided.
        rule(
            !member.misses_writes()
                || member.trouble.is_some()
                || is_within(&self.dirty.set, &stale.set),
            "a plex that misses writes is stale in all dirty regions",
        )?;
        let mut visible = slot.stale.load(count);
        match member.state {
            State::Leaving => Ok(()),
            State::Attached => {
                visible.subtract(&slot.maybe_valid.load(count));
                // A plex that a job removes skips the dirty regions just before its layout ends.
                visible.subtract(&self.dirty.set);
                rule(
                    is_within(&visible, &stale.set),
                    "writes skip a plex only where its log calls it stale",
                )?;
                let mut earlier = before.stale.iter().filter(|(uuid, _)| *uuid == slot.uuid);
                rule(
                    earlier.all(|(_, it)| it.set == stale.set || stale.sequence > before.sequence),
                    "a page that changes is written again",
                )
            }
            State::Joining(_) | State::Detached | State::Gone(_) => rule(
                is_within(shown, &visible),
                "a plex that misses writes is not read where they may land",
            ),
        }
    }

    fn check_missed(&self, before: &Before) -> Checked {
        let missed = &self.missed;
        let mut present = self.active.entries.keys().peekable();
        for (extent, entry) in &before.entries {
            while present.next_if(|it| *it < extent).is_some() {}
            if present.peek() == Some(&extent) {
                continue;
            }
            rule(
                entry.writers == 0,
                "an extent stays active while it is being written",
            )?;
            let is_missed = |it: Range<u64>| missed.exact.covers(&it) && missed.stored.covers(&it);
            rule(
                !self.is_any_stale(self.active.region_of(*extent))
                    || (before.differing.within(&extent.bytes()))
                        .chain(extent.ranges_of(entry.marks.parts))
                        .all(is_missed),
                "what was written in a stale region is missed when its extent leaves",
            )?;
        }
        if missed.sequence == before.missed_sequence {
            return Ok(());
        }
        let mut at = 0;
        for run in missed
            .stored
            .iter()
            .chain(std::iter::once(u64::MAX..u64::MAX))
        {
            rule(
                missed.exact.within(&(at..run.start)).next().is_none(),
                "the missed list has all missed ranges",
            )?;
            at = run.end;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::new_member;
    use super::*;
    use crate::regions::Geometry;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_change_that_breaks_a_rule_is_named() {
        type Break = fn(&mut Image<()>);
        let breaks: [(Break, &str); 8] = [
            (|it| it.sequence = 0, "never falls"),
            (|it| _ = it.dirty.set.clear(0), "the dirty regions"),
            (|it| it.active.listed = Default::default(), "stored once"),
            (|it| it.members[0].state = State::Leaving, "are leaving"),
            (|it| _ = it.members[0].stale.set.clear(0), "is stale in all"),
            (|it| _ = it.members[0].slot.stale.clear(0), "is not read"),
            (
                |it| {
                    it.missed.exact.insert(0..MIB);
                    it.store_missed();
                },
                "all missed ranges",
            ),
            (
                |it| {
                    let empty = Image::<()>::new(it.geometry, Some(20), 1);
                    (it.active, it.dirty) = (empty.active, empty.dirty);
                },
                "its extent leaves",
            ),
        ];
        for (change, rule) in breaks {
            let mut image = Image::new(Geometry::new(64 * MIB, 8 * MIB).unwrap(), Some(20), 1);
            image.members.push(new_member(
                uuid::Uuid::nil(),
                1,
                State::Detached,
                Regions::new(8, false),
                1,
            ));
            let begun = image.begin_write(&(0..4096));
            image.checked(|it| it.show(&begun));
            image.checked(|it| it.end_write(&begun, true));
            let before = image.before();
            change(&mut image);
            let broken = image.check(&before).unwrap_err();
            assert!(broken.contains(rule), "{broken}");
        }
    }
}
