//! How a standby learns where the copies of a volume may differ, so that a failover copies only that.
//!
//! The active server *announces* each write to the standby, and writes its own copy only after the answer. Each announcement
//! names the oldest write that is not durable on all copies yet. The standby keeps the later ones in a *list*.
//!
//! A list proves something only if it has got all those writes. So each answer names the list, and the active server calls it
//! *complete* once the writes from before its first answer are durable. `docs/decisions/0038-wide-regions.md` has the reasons.

#[cfg(test)]
mod model;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;

use parking_lot::Mutex;

use crate::ranges::Ranges;

/// The most writes of a list. They take 6 MiB. A list that needs more begins again.
const WRITES: usize = 1 << 18;

/// The name of a list. No two lists have the same one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ListName(pub u64);

impl ListName {
    /// No list has this name.
    pub const NONE: ListName = ListName(0);
}

/// A write that is about to begin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Announcement {
    /// The identity of the volume.
    pub volume: u128,
    /// Changes when the numbers begin again, because the volume was opened again.
    pub run: u64,
    /// The bytes of the volume.
    pub range: Range<u64>,
    /// Later writes have higher numbers.
    pub number: u64,
    /// All writes with a lower number are durable on the copies that the region log calls valid.
    pub oldest: u64,
    /// This list has got or will get all writes from `oldest` on.
    pub complete: ListName,
}

/// An announcement that travels with the data of its write.
pub struct Announcing {
    /// What is sent.
    pub announcement: Announcement,
    /// The device sets this as soon as the answer arrives, while the write goes on.
    pub answer: Cell<Option<io::Result<ListName>>>,
}

/// What the active server knows about the list of one standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct KnownList {
    name: ListName,
    /// The list existed before the write with this number began.
    since: u64,
}

impl KnownList {
    /// Notes an answer. `next_number` gives a number above those of all writes that have begun.
    pub fn note_answer(&mut self, name: ListName, next_number: impl FnOnce() -> u64) {
        if name != self.name {
            (self.name, self.since) = (name, next_number());
        }
    }

    /// See [`Announcement::complete`].
    pub fn complete_from(self, oldest: u64) -> ListName {
        match oldest >= self.since {
            true => self.name,
            false => ListName::NONE,
        }
    }
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct List {
    name: ListName,
    run: u64,
    is_complete: bool,
    oldest: u64,
    /// The numbers and the bytes of the writes, in the order of their arrival.
    writes: VecDeque<(u64, Range<u64>)>,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Lists {
    by_volume: BTreeMap<u128, List>,
    last_name: u64,
}

impl Lists {
    fn announce(&mut self, write: &Announcement) -> ListName {
        let list = self.by_volume.entry(write.volume).or_default();
        if list.name == ListName::NONE || list.run != write.run || list.writes.len() == WRITES {
            self.last_name = self.last_name.wrapping_add(1).max(1);
            *list = List {
                name: ListName(self.last_name),
                run: write.run,
                ..List::default()
            };
        }
        list.is_complete |= write.complete == list.name;
        list.oldest = list.oldest.max(write.oldest);
        while list.writes.front().is_some_and(|it| it.0 < list.oldest) {
            list.writes.pop_front();
        }
        list.writes.push_back((write.number, write.range.clone()));
        list.name
    }

    fn take(&mut self, volume: u128) -> Option<Ranges> {
        let list = self.by_volume.remove(&volume).filter(|it| it.is_complete)?;
        let open = list.writes.into_iter().filter(|it| it.0 >= list.oldest);
        Some(open.map(|(_, range)| range).collect())
    }
}

/// The lists of one server.
pub struct Announced(Mutex<Lists>);

impl Announced {
    /// It has no list yet. `random` keeps the names apart from those of an earlier process.
    pub fn new(random: u64) -> Self {
        Self(Mutex::new(Lists {
            last_name: random,
            ..Lists::default()
        }))
    }

    /// Adds a write, and returns the name of the volume's list.
    ///
    /// # Errors
    /// Those of `admit`, which checks that the server may still write. No [`Announced::clear`] can come between it and the
    /// addition.
    pub fn announce(
        &self,
        write: &Announcement,
        admit: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<ListName> {
        let mut lists = self.0.lock();
        admit().map(|()| lists.announce(write))
    }

    /// Drops all lists, because another term begins. The server of that term may write without announcements.
    pub fn clear(&self) {
        self.0.lock().by_volume.clear();
    }

    /// Removes the list of a volume. Returns the bytes in which the copies may differ, if the list is complete.
    pub fn take(&self, volume: u128) -> Option<Ranges> {
        self.0.lock().take(volume)
    }
}
