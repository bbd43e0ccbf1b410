//! The active extents: the parts of a volume in which the log allows writes.
//!
//! An extent is stored in the [active list](crate::regions::lists), or it is a whole region and is stored in the page of dirty
//! regions. The page is used if regions are small, if the log has no lists, if the list overflows, and for
//! [wide](super::wide) regions. The rules are the same for both.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use smallvec::SmallVec;

use super::unconfirmed::{Marks, Ticket};
use super::wide::Widening;
use super::{Image, Page, State};
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::regions::budget::{LogWaits, Share};
use crate::regions::lists::{ACTIVE_PAGES, EXTENT_SHIFTS, Listed, page_of, sector_of};
use crate::regions::{Geometry, Ranges, Regions};

/// The default size of an extent in bytes.
pub const EXTENT_BYTES: u64 = 4 << 20;

/// With this many extents in a sector of the list, the sweep makes room.
pub(super) const SECTOR_TIGHT: usize = 88;
/// With this many, writes wait. The rest of the sector is for writes that cannot, and for merging logs.
const SECTOR_FULL: usize = 104;
/// How long a busy volume keeps an extent that is not written.
const GREATEST_AGE: Duration = Duration::from_secs(60);

/// An aligned range within one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::mirror::regions) struct Extent {
    pub(super) start: u64,
    /// The binary logarithm of its length.
    pub(super) shift: u8,
}

impl Extent {
    pub(super) fn around(offset_bytes: u64, shift: u8) -> Extent {
        Extent {
            start: offset_bytes >> shift << shift,
            shift,
        }
    }

    pub(super) fn length_bytes(self) -> u64 {
        1 << self.shift
    }

    pub(in crate::mirror::regions) fn bytes(self) -> Range<u64> {
        self.start..self.start + self.length_bytes()
    }

    /// The keys of the extents that begin in a range.
    pub(super) fn all_in(bytes: &Range<u64>) -> Range<Extent> {
        Extent::around(bytes.start, 0)..Extent::around(bytes.end, 0)
    }

    /// A bit for each 64th of it that a range touches. The range overlaps it.
    pub(super) fn mask_of(self, range: &Range<u64>) -> u64 {
        let part_bytes = self.length_bytes().div_ceil(64);
        let first = range.start.saturating_sub(self.start) / part_bytes;
        let last = ((range.end - 1 - self.start) / part_bytes).min(63);
        (u64::MAX << first) & (u64::MAX >> (63 - last))
    }

    /// The runs of such a mask.
    pub(super) fn ranges_of(self, mut mask: u64) -> impl Iterator<Item = Range<u64>> {
        let offset =
            move |part: u32| self.start + u64::from(part) * self.length_bytes().div_ceil(64);
        std::iter::from_fn(move || {
            let first = mask.trailing_zeros();
            let end = first + mask.checked_shr(first)?.trailing_ones();
            mask &= u64::MAX.checked_shl(end).unwrap_or(0);
            Some(offset(first)..offset(end))
        })
    }
}

/// The state of an active extent.
#[derive(Clone, Default)]
pub(super) struct Entry {
    /// The change that has added it.
    sequence: u64,
    /// That change is durable and its stale bits are visible, so a write need not wait.
    pub(super) is_shown: bool,
    /// The 64ths that were written. They show a sequential writer.
    pub(super) written: u64,
    pub(super) marks: Marks,
    /// Writes in flight.
    pub(super) writers: u32,
    /// [`Active::uses`] when a write last began or ended in it. Zero if none has since it was found in the log.
    pub(super) used: u64,
    /// When a sweep last saw that it was used.
    pub(super) idle_since: Duration,
    /// It is a region that does not count among the ordinary extents of the budget.
    pub(super) is_wide: bool,
}

/// The active extents of a volume.
pub(super) struct Active {
    pub(super) geometry: Geometry,
    /// The binary logarithm of the size of a listed extent. `None` if the log has no lists.
    pub(super) extent_shift: Option<u8>,
    pub(super) entries: BTreeMap<Extent, Entry>,
    /// The extents that are whole regions.
    pub(super) whole: Page,
    /// The other extents.
    pub(super) listed: Listed,
    /// The sequence number of the last change in each page of `listed`.
    pub(super) listed_sequences: [u64; ACTIVE_PAGES],
    /// Counts the beginnings and ends of writes.
    pub(super) uses: u64,
    /// `uses` at the last sweep.
    pub(super) swept_uses: u64,
    /// The most bytes that a write has lacked since then.
    pub(super) wanted_bytes: u64,
    pub(super) share: Share,
    pub(super) widening: Widening,
    pub(super) log_waits: LogWaits,
}

/// [`Active::extent_shift`] for the `extent_bytes` of a record.
pub(super) fn shift_of(extent_bytes: Option<u64>) -> Option<u8> {
    let shift = extent_bytes?.checked_ilog2()? as u8;
    Some(shift.clamp(*EXTENT_SHIFTS.start(), *EXTENT_SHIFTS.end()))
}

impl Active {
    pub(super) fn new(geometry: Geometry, extent_shift: Option<u8>, sequence: u64) -> Active {
        Active {
            geometry,
            extent_shift,
            entries: BTreeMap::new(),
            whole: Page {
                set: Regions::new(geometry.count, false),
                sequence,
            },
            listed: Listed::default(),
            listed_sequences: [sequence; ACTIVE_PAGES],
            uses: 0,
            swept_uses: 0,
            wanted_bytes: 0,
            share: Share::default(),
            widening: Widening::default(),
            log_waits: LogWaits::default(),
        }
    }

    pub(super) fn region_of(&self, extent: Extent) -> u32 {
        (extent.start >> self.geometry.region_shift) as u32
    }

    /// Its number in the list. `None` for a whole region.
    pub(super) fn number_of(&self, extent: Extent) -> Option<u32> {
        let number = u32::try_from(extent.start >> extent.shift).ok();
        number.filter(|_| extent.shift < self.geometry.region_shift)
    }

    /// How many extents the sector has that would list it.
    pub(super) fn neighbours(&self, extent: Extent) -> usize {
        self.number_of(extent)
            .map_or(0, |number| self.listed[sector_of(number)].len())
    }

    /// The smallest extent that a byte can be in.
    pub(super) fn smallest_at(&self, offset_bytes: u64) -> Extent {
        let listed = self
            .extent_shift
            .map(|shift| Extent::around(offset_bytes, shift));
        listed
            .filter(|it| self.number_of(*it).is_some())
            .unwrap_or(Extent::around(offset_bytes, self.geometry.region_shift))
    }

    pub(super) fn region_at(&self, offset_bytes: u64) -> Extent {
        Extent::around(offset_bytes, self.geometry.region_shift)
    }

    /// Whether it is too large for an ordinary extent.
    pub(super) fn is_large(&self, extent: Extent) -> bool {
        extent.length_bytes() > EXTENT_BYTES && Some(extent.shift) > self.extent_shift
    }

    /// The extent that a write of this byte should use, and whether it is to be wide if it is new.
    fn wanted_at(&self, offset_bytes: u64) -> (Extent, bool) {
        let (extent, region) = (self.smallest_at(offset_bytes), self.region_at(offset_bytes));
        if extent != region && self.stays_wide(region) {
            return (region, true);
        }
        match self.should_widen(extent) {
            true => (region, true),
            false => (extent, self.is_large(extent)),
        }
    }

    /// The extent itself, or its region if the list has no room for it.
    pub(super) fn fitted(&self, extent: Extent) -> Extent {
        let fits = self.number_of(extent).is_none()
            || self.neighbours(extent) < self.share.sector_extents()
            || self.entries.contains_key(&extent);
        if fits {
            extent
        } else {
            self.region_at(extent.start)
        }
    }

    /// Whether the list and the budget have room for an extent that no write needs yet.
    pub(super) fn has_room_ahead(&self, extent: Extent) -> bool {
        extent.start < self.geometry.end_bytes()
            && !self.is_large(extent)
            && !self.stays_wide(self.region_at(extent.start))
            && self.fitted(extent) == extent
            && self.neighbours(extent) < SECTOR_FULL
            && self.share.allows(extent.length_bytes())
    }

    /// Whether a write needs extents for which there is no room. If so, it notes that for the sweep.
    pub(super) fn lacks_room(&mut self, range: &Range<u64>) -> bool {
        let (mut at, mut bytes, mut is_full) = (range.start, 0, false);
        while at < range.end {
            let (extent, is_wide) = self.wanted_at(at);
            if !is_wide && !self.entries.contains_key(&extent) {
                bytes += extent.length_bytes();
                is_full |= self.neighbours(extent) >= SECTOR_FULL;
            }
            at = extent.bytes().end;
        }
        let lacks_room = is_full || bytes > 0 && !self.share.allows(bytes);
        if lacks_room {
            self.wanted_bytes = self.wanted_bytes.max(bytes);
            // A volume whose writes wait is not idle.
            self.uses += 1;
        }
        lacks_room
    }

    /// Whether the sweep should make room.
    pub(super) fn is_tight(&self) -> bool {
        self.share.is_tight(self.wanted_bytes)
            || self.listed.iter().any(|it| it.len() >= SECTOR_TIGHT)
    }
}

impl<D> Image<D> {
    /// Adds an extent that is not active, as a part of the change `entry.sequence`.
    fn add_extent(&mut self, extent: Extent, mut entry: Entry) {
        let (region, active) = (self.active.region_of(extent), &mut self.active);
        if let Some(number) = active.number_of(extent) {
            active.listed[sector_of(number)].push(number);
            active.listed_sequences[page_of(number)] = entry.sequence;
        } else {
            active.whole.set.set(region);
            active.whole.sequence = entry.sequence;
        }
        self.dirty.set.set(region);
        self.dirty.sequence = entry.sequence;
        entry.is_wide |= active.is_large(extent);
        active.share.take(extent.length_bytes(), entry.is_wide);
        active.entries.insert(extent, entry);
    }

    /// Removes extents whose data is durable on every attached plex, and notes what stale plexes have missed in them.
    fn remove_extents(&mut self, extents: &[Extent]) {
        let (sequence, mut missed) = (self.step(), Vec::new());
        for extent in extents {
            let (region, active) = (self.active.region_of(*extent), &mut self.active);
            let Some(entry) = active.entries.remove(extent) else {
                continue;
            };
            active.share.give_back(extent.length_bytes(), entry.is_wide);
            if let Some(number) = active.number_of(*extent) {
                active.listed[sector_of(number)].retain(|it| *it != number);
                active.listed_sequences[page_of(number)] = sequence;
            } else {
                active.whole.set.clear(region);
                active.whole.sequence = sequence;
            }
            let others = Extent::all_in(&active.geometry.bytes_of(region));
            if active.entries.range(others).next().is_none() {
                self.dirty.set.clear(region);
            }
            if self.is_any_stale(region) {
                missed.extend(self.unconfirmed.differing.within(&extent.bytes()));
                missed.extend(extent.ranges_of(entry.marks.parts));
            }
        }
        // Only now, because a region and one of its listed extents may leave at different times.
        for bytes in extents.iter().map(|it| it.bytes()) {
            self.forget_differing(bytes);
        }
        if self.active.entries.is_empty() {
            self.active.log_waits = LogWaits::default();
        }
        self.dirty.sequence = sequence;
        let stored = self.missed.sequence;
        if self.add_missed(missed) && !keeps(Rule::MissedBeforeClean) {
            self.missed.sequence = stored;
        }
    }

    /// Makes the bytes of an extent active that was found in a log. A listed one stays listed if it can. Returns false if the
    /// log has to be written again, because the extent is stored in another way now.
    pub(super) fn adopt(&mut self, bytes: Range<u64>, is_listed: bool) -> bool {
        let (geometry, mut at, mut is_same) = (self.active.geometry, bytes.start, false);
        while at < bytes.end.min(geometry.end_bytes()) {
            let extent = Some(self.active.fitted(self.active.smallest_at(at)));
            let extent = extent.filter(|it| is_listed && it.bytes() == bytes);
            let extent = extent.unwrap_or(self.active.region_at(at));
            if let Some(entry) = self.active.entries.get_mut(&extent) {
                entry.marks = Marks::ALL;
            } else {
                let entry = Entry {
                    sequence: self.dirty.sequence,
                    is_shown: true,
                    marks: match keeps(Rule::WrittenAfterCrash) {
                        true => Marks::ALL,
                        false => Marks::default(),
                    },
                    ..Entry::default()
                };
                self.add_extent(extent, entry);
            }
            self.unconfirmed.oldest_marked = 0;
            is_same =
                extent.bytes() == bytes && self.active.number_of(extent).is_some() == is_listed;
            at = extent.bytes().end;
        }
        is_same
    }

    /// Takes over the extents that the volume had at another size. No write is in flight.
    pub(super) fn adopt_all(&mut self, old: &Active) {
        (self.active.uses, self.active.widening) = (old.uses, old.widening);
        self.active.swept_uses = old.swept_uses;
        let has_same_regions = old.geometry.region_shift == self.active.geometry.region_shift;
        for (extent, entry) in &old.entries {
            if self.adopt(extent.bytes(), old.number_of(*extent).is_some())
                && has_same_regions
                && let Some(new) = self.active.entries.get_mut(extent)
            {
                (new.written, new.marks) = (entry.written, entry.marks);
                if entry.is_wide {
                    (new.used, new.idle_since) = (entry.used, entry.idle_since);
                    self.active.make_wide(*extent);
                }
            }
        }
    }

    /// Makes an extent active, and its region stale in the plexes that miss writes. Returns the change that must be durable
    /// before it is written.
    pub(super) fn activate(&mut self, extent: Extent, is_wide: bool) -> u64 {
        let (region, next) = (self.active.region_of(extent), self.sequence + 1);
        let known = self.active.entries.get(&extent).map(|entry| entry.sequence);
        if known.is_none() {
            let entry = Entry {
                sequence: next,
                used: self.active.uses,
                is_wide,
                ..Entry::default()
            };
            self.add_extent(extent, entry);
        }
        let mut needed = known.unwrap_or(next);
        for member in &mut self.members {
            if member.misses_writes() && member.stale.set.set(region) {
                member.stale.sequence = next;
            }
            if member.stale.set.get(region) {
                needed = needed.max(member.stale.sequence);
            }
        }
        self.sequence = self.sequence.max(needed);
        needed
    }
}

/// The extents of a write under way.
pub(in crate::mirror::regions) struct Begun {
    extents: SmallVec<[Extent; 2]>,
    pub(in crate::mirror::regions) ticket: Ticket,
    /// The change that must be durable before any data is written.
    pub(in crate::mirror::regions) needed: Option<u64>,
    /// The sweep should make room for later writes.
    pub(in crate::mirror::regions) wants_room: bool,
}

/// Extents that are to leave the log, each after the number of its last use.
pub(in crate::mirror::regions) type Chosen = Vec<(u64, Extent)>;

impl<D> Image<D> {
    /// Makes the extents of a write active. They stay so at least until [`Image::end_write`].
    pub(in crate::mirror::regions) fn begin_write(&mut self, range: &Range<u64>) -> Begun {
        let mut begun = Begun {
            extents: SmallVec::new(),
            ticket: self.take_ticket(range),
            needed: None,
            wants_room: false,
        };
        let (uses, mut at, mut last_new) = (self.active.uses, range.start, None);
        while at < range.end {
            let (wanted, is_wide) = self.active.wanted_at(at);
            let extent = self.active.fitted(wanted);
            let mut entry = self.active.entries.get_mut(&extent);
            if !entry.as_ref().is_some_and(|it| it.is_shown) {
                let is_new = entry.is_none();
                begun.needed = begun.needed.max(Some(self.activate(extent, is_wide)));
                if is_new && is_wide {
                    self.widen_run(extent);
                }
                last_new = last_new.filter(|_| !is_new).or(is_new.then_some(extent));
                entry = self.active.entries.get_mut(&extent);
            }
            if let Some(entry) = entry {
                entry.written |= extent.mask_of(range);
                entry.writers += 1;
                entry.used = uses;
            }
            begun.extents.push(extent);
            at = extent.bytes().end;
        }
        // A log has the change already if the extent was logged ahead of the write.
        let mut logs = self.members.iter().flat_map(|it| &it.log);
        let waits = (begun.needed).is_some_and(|needed| logs.all(|it| it.durable < needed));
        self.active.log_waits.note(waits);
        if let Some(extent) = last_new {
            self.mark_ahead(extent);
            begun.wants_room = self.active.is_tight();
        }
        begun
    }

    /// Makes the needed change visible to operations, after it is durable.
    pub(in crate::mirror::regions) fn show(&mut self, begun: &Begun) {
        for extent in &begun.extents {
            for member in &self.members {
                // A leaving plex takes part until the layout without it is published.
                if member.misses_writes() && member.state != State::Leaving {
                    member.slot.stale.set(self.active.region_of(*extent));
                }
            }
            if let Some(entry) = self.active.entries.get_mut(extent) {
                entry.is_shown = true;
            }
        }
    }

    /// Ends a write. `is_durable` says that every plex which has got it has confirmed that.
    pub(in crate::mirror::regions) fn end_write(&mut self, begun: &Begun, is_durable: bool) {
        let range = self.return_ticket(&begun.ticket);
        let uses = self.active.uses;
        for extent in &begun.extents {
            let Some(entry) = self.active.entries.get_mut(extent) else {
                continue;
            };
            entry.writers -= 1;
            entry.used = uses;
            if !is_durable {
                let number = begun.ticket.number;
                entry.marks.add(extent.mask_of(&range), number, uses);
                self.unconfirmed.oldest_marked = self.unconfirmed.oldest_marked.min(number);
            } else if self.is_any_stale(self.active.region_of(*extent)) {
                self.note_differing(
                    range.start.max(extent.start)..range.end.min(extent.bytes().end),
                );
            }
        }
    }

    /// The bytes of the active extents, in order. They may reach beyond the end of the volume.
    pub(in crate::mirror::regions) fn active(&self) -> Vec<Range<u64>> {
        let all = Ranges::from_iter(self.active.entries.keys().map(|it| it.bytes()));
        all.iter().collect()
    }

    pub(in crate::mirror::regions) fn log_waits(&self) -> LogWaits {
        self.active.log_waits
    }

    /// See [`Active::lacks_room`].
    pub(in crate::mirror::regions) fn lacks_room(&mut self, range: &Range<u64>) -> bool {
        self.active.lacks_room(range)
    }

    /// Gives its share of the budget back to the pool.
    pub(in crate::mirror::regions) fn leave_budget(&mut self) {
        self.active.share.move_to(&Default::default());
    }

    /// Chooses all ordinary extents of an idle volume, and the old ones of a busy volume. If room is needed, it chooses at least
    /// the quarter that was used least recently. Also returns whether waiting writes depend on this choice, and not on the end
    /// of other writes. It adds [some wide regions](Active::choose_wide).
    pub(in crate::mirror::regions) fn choose_idle(
        &mut self,
        now: Duration,
        has_queued_writes: bool,
        is_settled: impl Fn(Range<u64>) -> bool,
    ) -> (Chosen, bool) {
        let active = &mut self.active;
        let is_tight = active.is_tight();
        active.wanted_bytes = 0;
        let swept_uses = std::mem::replace(&mut active.swept_uses, active.uses);
        for entry in active
            .entries
            .values_mut()
            .filter(|it| it.used > swept_uses)
        {
            entry.idle_since = now;
        }
        let (mut chosen, mut kept, mut count) = (Chosen::new(), Chosen::new(), 0usize);
        for (extent, entry) in active.entries.iter().filter(|it| !it.1.is_wide) {
            count += 1;
            if entry.writers > 0 || !is_settled(extent.bytes()) {
                continue;
            }
            let may_stay = (has_queued_writes || active.uses > swept_uses)
                && entry.used > 0
                && now < entry.idle_since + GREATEST_AGE;
            match entry.used > swept_uses || may_stay {
                true => kept.push((entry.used, *extent)),
                false => chosen.push((entry.used, *extent)),
            }
        }
        if is_tight {
            kept.sort_unstable();
            kept.truncate(count.div_ceil(4).saturating_sub(chosen.len()));
            chosen.append(&mut kept);
        }
        chosen.extend(active.choose_wide(now, swept_uses, is_settled));
        let awaits_writes = chosen.is_empty() && active.entries.values().any(|it| it.writers > 0);
        (chosen, is_tight && !awaits_writes)
    }

    /// Removes the extents that were not used since they were chosen, after a flush of all plexes. Returns the change, if any.
    pub(in crate::mirror::regions) fn remove_unused(
        &mut self,
        chosen: &Chosen,
        is_settled: impl Fn(Range<u64>) -> bool,
    ) -> Option<u64> {
        let unused = chosen.iter().filter(|(used, extent)| {
            self.active
                .entries
                .get(extent)
                .is_some_and(|entry| entry.used == *used)
                && is_settled(extent.bytes())
        });
        let unused = Vec::from_iter(unused.map(|(_, extent)| *extent));
        if unused.is_empty() {
            return None;
        }
        self.remove_extents(&unused);
        Some(self.sequence)
    }
}
