//! One disk: what it holds, what of that is durable, and what happens to an operation.

use std::io;
use std::ops::Range;
use std::time::Duration;

use super::bad_sectors::Unreadable;
use super::fault::{Effect, Fault, Operations};
use super::image::{Change, Image};
use random::Random;

/// What was written and is not durable yet.
#[derive(Clone)]
pub(super) struct Cached {
    pub(super) operation: u64,
    pub(super) change: Change,
    /// When it completed, in numbers of [`Disk::tick`]; `None` while it has not.
    pub(super) completed: Option<u64>,
}

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) size_bytes: u64,
    pub(super) alignment_bytes: usize,
    /// What a read finds.
    pub(super) image: Image,
    /// What is left for certain after a power cut.
    pub(super) durable: Image,
    /// The difference, in the order in which it landed.
    pub(super) cached: Vec<Cached>,
    /// Counts completions, so that a flush knows which came before it.
    pub(super) tick: u64,
    pub(super) fail_reads: bool,
    pub(super) fail_writes: bool,
    pub(super) fail_flushes: bool,
    /// Writes that still succeed before they all fail.
    pub(super) fuse: Option<u64>,
    pub(super) faults: Vec<Fault>,
    pub(super) unreadable: Unreadable,
    pub(super) dead: bool,
    /// Counts its power cycles: what had it open before finds nobody there.
    pub(super) connection: u64,
    /// Counts how often its handles reconnected without losing the disk.
    pub(super) reconnects: u64,
    /// Handles do not tell of operations that were given up: a defect, for tests that must notice it.
    pub(super) hides_abandoned: bool,
    /// Latencies are so many times the usual ones.
    pub(super) slowness: u32,
    /// The rate of a hard disk, in bytes per second. Other disks take the same time for any length.
    pub(super) bytes_per_second: Option<u64>,
    /// What each request to a hard disk takes in addition.
    pub(super) seek: Duration,
    /// When a hard disk has transferred all that it was given.
    pub(super) busy_until: Duration,
    /// One change in so many takes very long; 0 for none.
    pub(super) stragglers: u64,
    /// It knows reservations: else it cannot be taken.
    pub(super) can_be_taken: bool,
    /// The key that it is taken with: nobody else changes it.
    pub(super) taken_with: Option<u64>,
}

/// Through what an operation comes.
#[derive(Clone, Copy)]
pub(super) struct Door {
    /// The disk's connection when the handle was made.
    pub(super) connection: u64,
    /// The key that its owner takes disks with; 0 for none.
    pub(super) key: u64,
    /// Its owner's computer is off.
    pub(super) is_off: bool,
}

/// What an operation is to do.
#[derive(Clone)]
pub(super) enum Task {
    Read { offset_bytes: u64 },
    Change(Change),
    Flush,
}

/// What becomes of an operation, decided when it is given to the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Done,
    Met(Effect),
    /// Somebody else has taken the disk.
    Refused,
    /// A read meets an unreadable sector, and fails after this long.
    Unreadable(Duration),
}

impl Fate {
    /// Whether the operation ends with an error.
    pub(super) fn fails(&self) -> bool {
        self.does_nothing() && *self != Fate::Met(Effect::Lose)
            || *self == Fate::Met(Effect::ErrorInPart)
    }

    /// Whether nothing of a change is done.
    pub(super) fn does_nothing(&self) -> bool {
        matches!(
            self,
            Fate::Refused
                | Fate::Unreadable(_)
                | Fate::Met(
                    Effect::Error | Effect::ErrorAndLoss | Effect::HangAndLoss(_) | Effect::Lose
                )
        )
    }

    /// What whoever waits for an operation that fails is told.
    pub(super) fn error(&self) -> io::Error {
        match self {
            Fate::Refused => crate::Taken.into(),
            _ => failure(),
        }
    }

    /// Whether a flush loses some of what it was to make durable.
    fn loses(&self) -> bool {
        matches!(
            self,
            Fate::Met(Effect::ErrorAndLoss | Effect::HangAndLoss(_))
        )
    }

    /// Whether the operation hangs; for how long, if not for ever.
    pub(super) fn hangs(&self) -> Option<Option<Duration>> {
        match self {
            Fate::Met(Effect::Hang(duration)) => Some(*duration),
            Fate::Met(Effect::HangAndLoss(duration)) => Some(Some(*duration)),
            _ => None,
        }
    }
}

/// Like EIO, it does not say whether the medium or the whole disk has failed.
pub(super) fn failure() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "simulated failure")
}

impl Disk {
    pub(super) fn new(size_bytes: u64, alignment_bytes: usize, image: Image) -> Disk {
        Disk {
            size_bytes,
            alignment_bytes,
            durable: image.clone(),
            image,
            cached: Vec::new(),
            tick: 0,
            fail_reads: false,
            fail_writes: false,
            fail_flushes: false,
            fuse: None,
            faults: Vec::new(),
            unreadable: Unreadable::default(),
            dead: false,
            connection: 0,
            reconnects: 0,
            hides_abandoned: false,
            slowness: 1,
            bytes_per_second: None,
            seek: Duration::ZERO,
            busy_until: Duration::ZERO,
            stragglers: 0,
            can_be_taken: true,
            taken_with: None,
        }
    }

    /// Whether nothing can go wrong with an operation that comes through `door`.
    pub(super) fn is_well(&self, door: Door) -> bool {
        let fails = self.fail_reads || self.fail_writes || self.fail_flushes || self.dead;
        !fails
            && !self.refuses(door)
            && self.fuse.is_none()
            && self.faults.is_empty()
            && self.connection == door.connection
            && !door.is_off
    }

    /// When `bytes` that are given to the disk at `now` have been transferred. A hard disk transfers one request at a time.
    pub(super) fn transferred_at(&mut self, now: Duration, bytes: u64) -> Duration {
        let Some(rate) = self.bytes_per_second else {
            return now;
        };
        let takes = self.seek + Duration::from_secs_f64(bytes as f64 / rate as f64);
        self.busy_until = self.busy_until.max(now) + takes;
        self.busy_until
    }

    /// Whether what comes through a door may not change the disk.
    fn refuses(&self, door: Door) -> bool {
        self.taken_with.is_some_and(|key| key != door.key)
    }

    /// Decides what becomes of `task`, which comes through `door`.
    pub(super) fn fate(&mut self, task: &Task, door: Door, touched: Option<&Range<u64>>) -> Fate {
        let mut kind = Operations {
            reads: false,
            writes: false,
            zeroes: false,
            flushes: false,
        };
        let fails = match task {
            Task::Read { .. } => {
                kind.reads = true;
                self.fail_reads
            }
            Task::Change(change) => {
                kind.writes = matches!(change, Change::Write { .. });
                kind.zeroes = !kind.writes;
                self.fail_writes || self.burns()
            }
            Task::Flush => {
                kind.flushes = true;
                self.fail_flushes
            }
        };
        if fails || self.dead || self.connection != door.connection || door.is_off {
            return Fate::Met(Effect::Error);
        }
        if self.refuses(door) && matches!(task, Task::Change(_)) {
            return Fate::Refused;
        }
        match super::fault::met(&mut self.faults, kind, touched) {
            Some(effect) => Fate::Met(effect),
            None => match touched.and_then(|it| self.unreadable.delay(it)) {
                Some(delay) if kind.reads => {
                    self.unreadable.failed_reads += 1;
                    Fate::Unreadable(delay)
                }
                _ => Fate::Done,
            },
        }
    }

    /// Counts a write on the fuse; true when it has burnt down.
    fn burns(&mut self) -> bool {
        match &mut self.fuse {
            Some(0) => true,
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        }
    }

    /// A change reaches the disk (its cache).
    pub(super) fn land(&mut self, operation: u64, change: Change) {
        change.apply(&mut self.image);
        self.unreadable.heal(&change.range());
        self.cached.push(Cached {
            operation,
            change,
            completed: None,
        });
    }

    /// An operation ended well.
    pub(super) fn complete(&mut self, operation: u64) {
        self.tick += 1;
        let tick = self.tick;
        // A durable write may have split it in two. The parts are neighbours.
        let landed = self
            .cached
            .iter_mut()
            .rev()
            .skip_while(|it| it.operation != operation);
        for cached in landed.take_while(|it| it.operation == operation) {
            cached.completed = Some(tick);
        }
    }

    /// Whether a flush that comes through `door` would meet no fault.
    pub(super) fn flushes_well(&self, door: Door) -> bool {
        let fails =
            self.fail_flushes || self.dead || self.connection != door.connection || door.is_off;
        !fails && !self.faults.iter().any(Fault::is_for_flushes)
    }

    /// Makes the bytes of one write durable, and no others. Returns false if the cache does not have the write.
    pub(super) fn persist(&mut self, operation: u64) -> bool {
        let mut is_found = false;
        while let Some(at) = self.cached.iter().rposition(|it| it.operation == operation) {
            let change = self.cached.remove(at).change;
            change.apply(&mut self.durable);
            let range = change.range();
            // The cache no longer has the older data of these bytes.
            for index in (0..at).rev() {
                let other = self.cached[index].change.range();
                if other.start < range.end && range.start < other.end {
                    let older = self.cached[index].clone();
                    let rest = older
                        .change
                        .around(&range)
                        .map(|change| Cached { change, ..older });
                    self.cached.splice(index..=index, rest);
                }
            }
            is_found = true;
        }
        is_found
    }

    /// Makes durable what had completed at `since` (a value of [`Disk::tick`]), and what that was written over: a cache
    /// that holds the newer data has nothing older to write later.
    pub(super) fn flushed(&mut self, since: u64) {
        let mut covered: Vec<bool> = self
            .cached
            .iter()
            .map(|cached| cached.completed.is_some_and(|tick| tick <= since))
            .collect();
        for index in (0..covered.len()).rev() {
            if !covered[index] {
                let range = self.cached[index].change.range();
                covered[index] = (index + 1..covered.len()).any(|later| {
                    let newer = self.cached[later].change.range();
                    covered[later] && newer.start < range.end && range.start < newer.end
                });
            }
        }
        let durable = &mut self.durable;
        let mut covered = covered.into_iter();
        self.cached.retain(|cached| {
            let covered = covered.next().unwrap_or(false);
            if covered {
                cached.change.apply(durable);
            }
            !covered
        });
    }

    /// A flush begins. If it is to fail so, some of what it was to make durable never will be, before anybody is told.
    pub(super) fn begin_flush(&mut self, fate: &Fate, random: &mut Random) {
        if fate.loses() {
            self.cached
                .retain(|cached| cached.completed.is_none() || random.one_in(2));
        }
    }

    /// What was lost is not to be seen any more.
    pub(super) fn forget(&mut self) {
        self.image = self.durable.clone();
        for cached in &self.cached {
            cached.change.apply(&mut self.image);
        }
    }

    /// The disk alone loses power and gets it again.
    pub(super) fn power_cycle(&mut self, random: &mut Random) {
        self.image = self.after_power_cut(&[], random);
        self.durable = self.image.clone();
        self.cached.clear();
        self.dead = false;
        self.connection += 1;
    }

    /// What a power cut leaves: everything durable, and of the rest, and of what had not landed yet (`under_way`), any
    /// part in any order.
    pub(super) fn after_power_cut(&self, under_way: &[Change], random: &mut Random) -> Image {
        let mut image = self.durable.clone();
        let mut changes: Vec<&Change> = self.cached.iter().map(|cached| &cached.change).collect();
        changes.extend(under_way);
        // One cut in eight loses all of it and one keeps all that had landed: extremes that chance would seldom hit.
        match random.below(8) {
            0 => {}
            1 => self
                .cached
                .iter()
                .for_each(|cached| cached.change.apply(&mut image)),
            _ => {
                random.shuffle(&mut changes);
                for change in changes {
                    change.tear(&mut image, random);
                }
            }
        }
        image
    }

    /// The same disk with power again.
    pub(super) fn restarted(&self, image: Image) -> Disk {
        Disk {
            faults: self.faults.clone(),
            unreadable: self.unreadable.clone(),
            dead: self.dead,
            connection: self.connection,
            slowness: self.slowness,
            bytes_per_second: self.bytes_per_second,
            seek: self.seek,
            stragglers: self.stragglers,
            can_be_taken: self.can_be_taken,
            taken_with: self.taken_with,
            ..Disk::new(self.size_bytes, self.alignment_bytes, image)
        }
    }
}
