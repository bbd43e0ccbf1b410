//! Where the plexes may differ within the active extents. This is only in memory.
//!
//! A write is *confirmed* when it is durable on all plexes, and then leaves nothing here. So a plex that goes away misses only
//! the writes that are in flight, those that wait for a flush, and the later ones. After a crash, all of each active extent may
//! differ, unless this server has a complete [list of announced writes](block::Announced).

use std::ops::Range;

use block::Announcement;
use slab::Slab;

use super::active::Extent;
use super::missed::MOST_RUNS;
use super::{Image, State};
use crate::chunks::without;
use crate::mirror::io::whole_blocks;
use crate::regions::Ranges;

/// The 64ths of an extent with writes that have failed, or are not flushed yet.
#[derive(Clone, Copy, Default)]
pub(super) struct Marks {
    pub(super) parts: u64,
    /// The lowest number of those writes.
    oldest: u64,
    /// [`Active::uses`](super::active::Active::uses) when the last one ended.
    ended: u64,
}

impl Marks {
    /// Those of an extent that was found in the log.
    pub(super) const ALL: Marks = Marks {
        parts: u64::MAX,
        oldest: 0,
        ended: 0,
    };

    pub(super) fn add(&mut self, parts: u64, number: u64, ended: u64) {
        let oldest = if self.parts == 0 { number } else { self.oldest };
        *self = Marks {
            parts: self.parts | parts,
            oldest: oldest.min(number),
            ended,
        };
    }
}

#[derive(Clone)]
pub(super) struct Unconfirmed {
    /// The writes in flight, each with its number.
    in_flight: Slab<(u64, Range<u64>)>,
    /// What stale plexes have missed in the active extents, apart from the [`Marks`].
    pub(super) differing: Ranges,
    /// No write with a lower number has [`Marks`] or waits for settling. The maximum means that none does.
    pub(super) oldest_marked: u64,
    /// `None` until the volume announces its writes.
    pub(super) run: Option<u64>,
}

impl Default for Unconfirmed {
    fn default() -> Self {
        Unconfirmed {
            in_flight: Slab::new(),
            differing: Ranges::default(),
            oldest_marked: u64::MAX,
            run: None,
        }
    }
}

/// A write in flight.
pub(in crate::mirror::regions) struct Ticket {
    key: usize,
    pub(super) number: u64,
    /// It must be announced with this run and this oldest number.
    announced: Option<(u64, u64)>,
}

impl Ticket {
    /// The announcement of a part of the write, if it needs one. The caller adds the volume and the complete list.
    pub(in crate::mirror::regions) fn announcement(
        &self,
        range: &Range<u64>,
    ) -> Option<Announcement> {
        self.announced.map(|(run, oldest)| Announcement {
            run,
            range: range.clone(),
            number: self.number,
            oldest,
            ..Announcement::default()
        })
    }
}

impl<D> Image<D> {
    /// Numbers a write, which is in flight until [`Image::return_ticket`].
    pub(in crate::mirror::regions) fn take_ticket(&mut self, range: &Range<u64>) -> Ticket {
        self.active.uses += 1;
        let (number, all) = (self.active.uses, &mut self.unconfirmed);
        let key = all.in_flight.insert((number, range.clone()));
        let oldest = || {
            all.in_flight
                .iter()
                .fold(all.oldest_marked, |min, (_, it)| min.min(it.0))
        };
        Ticket {
            key,
            number,
            announced: all.run.map(|run| (run, oldest())),
        }
    }

    /// Returns the bytes of the write.
    pub(in crate::mirror::regions) fn return_ticket(&mut self, ticket: &Ticket) -> Range<u64> {
        self.active.uses += 1;
        self.unconfirmed.in_flight.remove(ticket.key).1
    }

    /// A number above those of all writes that have begun, and of all that have ended.
    pub(in crate::mirror::regions) fn next_number(&self) -> u64 {
        self.active.uses + 1
    }

    pub(super) fn note_differing(&mut self, bytes: Range<u64>) {
        let differing = &mut self.unconfirmed.differing;
        differing.insert(whole_blocks(bytes.start, bytes.end - bytes.start));
        if differing.len() > MOST_RUNS {
            differing.coarsen(MOST_RUNS / 8 * 7);
        }
    }

    /// Forgets the differences in the bytes of an extent that has left the log, except where another extent still has them.
    pub(super) fn forget_differing(&mut self, bytes: Range<u64>) {
        if self.unconfirmed.differing.is_empty() {
            return;
        }
        let region = self.active.region_at(bytes.start);
        if self.active.entries.is_empty() {
            self.unconfirmed.differing = Ranges::default();
        } else if !self.active.entries.contains_key(&region) {
            let listed = self.active.entries.range(Extent::all_in(&bytes));
            for part in without(bytes.clone(), listed.map(|it| it.0.bytes()).collect()) {
                self.unconfirmed.differing.remove(&part);
            }
        }
    }

    /// The parts of a region in which the plexes may differ because of writes to its active extents. They may overlap.
    pub(super) fn unconfirmed_in(&self, bytes: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let in_flight = self.unconfirmed.in_flight.iter().map(|(_, (_, it))| {
            let blocks = whole_blocks(it.start, it.end - it.start);
            blocks.start.max(bytes.start)..blocks.end.min(bytes.end)
        });
        let entries = self.active.entries.range(Extent::all_in(bytes));
        let marked = entries.flat_map(|(extent, entry)| extent.ranges_of(entry.marks.parts));
        in_flight
            .chain(marked)
            .chain(self.unconfirmed.differing.within(bytes))
    }

    /// Whether a flush may confirm writes.
    pub(in crate::mirror::regions) fn has_marks(&self) -> bool {
        self.unconfirmed.oldest_marked < u64::MAX
    }

    /// Notes a flush of all attached plexes. It has covered the writes that ended before [`Image::next_number`] was `number`.
    pub(in crate::mirror::regions) fn confirm(
        &mut self,
        number: u64,
        is_settled: impl Fn(Range<u64>) -> bool,
    ) {
        if !self.has_marks() {
            return;
        }
        let (mut oldest, mut flushed) = (u64::MAX, Vec::new());
        for (extent, entry) in &mut self.active.entries {
            if !is_settled(extent.bytes()) {
                oldest = 0;
            } else if entry.marks.parts != 0 && entry.marks.ended >= number {
                oldest = oldest.min(entry.marks.oldest);
            } else if entry.marks.parts != 0 {
                flushed.push((*extent, std::mem::take(&mut entry.marks).parts));
            }
        }
        self.unconfirmed.oldest_marked = oldest;
        for (extent, parts) in flushed {
            if self.is_any_stale(self.active.region_of(extent)) {
                extent
                    .ranges_of(parts)
                    .for_each(|it| self.note_differing(it));
            }
        }
    }

    /// Takes a complete list of the writes that the previous server had not confirmed, just after the opening. Where no plex is
    /// stale, the plexes differ nowhere else, whatever their logs say.
    pub(in crate::mirror::regions) fn adopt_announced(&mut self, announced: &Ranges) {
        for extent in Vec::from_iter(self.active.entries.keys().copied()) {
            if !self.is_any_stale(self.active.region_of(extent))
                && let Some(entry) = self.active.entries.get_mut(&extent)
            {
                entry.marks = Marks::default();
                announced
                    .within(&extent.bytes())
                    .for_each(|it| self.note_differing(it));
            }
        }
        // The list says nothing about a plex that was already away.
        for member in self
            .members
            .iter_mut()
            .filter(|it| it.state != State::Detached)
        {
            member.known_from = Some(0);
        }
    }
}
