//! The gate decides whether a nexus may run a command now, and lets a fence wait for the commands that it has admitted.
//!
//! Each pair of a nexus and a logical unit has a [`Gate`]. Its [`GateWord`] holds the grant, some flags, and the column of the
//! access table that applies. There are also columns for another nexus's SCSI-2 reservation, for a fenced initiator, and for a
//! logical unit that is not ready.
//!
//! # Admission and drain
//!
//! A command is admitted without a lock. It is counted as in flight, loads the word, and looks up its row in that column. A
//! fence stores the word, and then *drains*: it waits for the commands that are counted. All four operations are sequentially
//! consistent. So either the drain sees the command, or the command sees the new word. `unit/changing.rs` has the steps of a
//! fence.
//!
//! Commands that are still allowed keep arriving, so a single counter might never reach zero. There are two, and `epoch` names
//! the one for new commands. A drain first waits for the other counter, which may have commands that read the epoch long ago. It
//! then flips the epoch, and waits for the counter that was in use. Only one drain of a gate runs at a time.
//!
//! # Rules that keep a drain short
//!
//! - A write is checked when its CDB arrives, so that an initiator without access learns of the conflict early. It is admitted
//!   only when all its data has arrived, so no drain waits for a fenced initiator.
//! - A long command checks the gate again between its parts.
//! - A command waits for a rate limit, or for space in a full pool, outside the gate and without a lock.
//! - A session ends when its own commands have ended. It does not wait for a drain that waits for other sessions.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};

use reservation::access::Column;

use crate::ends::Ends;

/// What an initiator may do with a logical unit, whatever is reserved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Grant {
    /// The logical unit does not exist for this initiator.
    #[default]
    None = 0,
    /// The medium and the private region are write protected.
    ReadOnly = 1,
    /// Everything, within what reservations allow.
    ReadWrite = 2,
}

impl From<volume_manager::Access> for Grant {
    fn from(access: volume_manager::Access) -> Self {
        match access {
            volume_manager::Access::None => Grant::None,
            volume_manager::Access::Ro => Grant::ReadOnly,
            volume_manager::Access::Rw => Grant::ReadWrite,
        }
    }
}

/// The word that admission loads: the grant, the column of the access table, and flags.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct GateWord(u32);

impl GateWord {
    const GRANT: u32 = 0b11;
    const COLUMN_SHIFT: u32 = 2;
    const COLUMN: u32 = 0x3f << Self::COLUMN_SHIFT;
    /// The logical unit is a mailbox: the nexus writes in its window only.
    pub const WINDOWED: u32 = 1 << 8;
    /// A unit attention condition is pending for this nexus.
    pub const ATTENTION: u32 = 1 << 9;
    /// The logical unit is not ready (sanitizing, or that has failed).
    pub const NOT_READY: u32 = 1 << 10;
    /// Software write protect is set in the Control mode page.
    pub const WRITE_PROTECTED: u32 = 1 << 11;
    /// The nexus has been detached, or the logical unit removed.
    pub const GONE: u32 = 1 << 12;
    /// Some nexus is registered with the logical unit.
    pub const REGISTRATIONS: u32 = 1 << 13;

    /// A word with this grant and column, and no flags.
    pub fn new(grant: Grant, column: Column) -> Self {
        Self(grant as u32 | u32::from(column.code()) << Self::COLUMN_SHIFT)
    }

    /// Would a nexus that goes from this word to `after` lose access to something?
    pub fn narrows_to(self, after: Self) -> bool {
        after.grant() < self.grant()
            || self.column().narrows_to(after.column())
            || after.has(Self::WINDOWED) && !self.has(Self::WINDOWED)
    }

    /// The same word with `bits` set or cleared.
    pub fn with(self, bits: u32, set: bool) -> Self {
        Self(if set { self.0 | bits } else { self.0 & !bits })
    }

    /// Are all of `bits` set?
    pub fn has(self, bits: u32) -> bool {
        self.0 & bits == bits
    }

    /// Whether the nexus is fenced, or confined to a window. Its resets must then affect no other nexus.
    pub fn is_restricted(self) -> bool {
        self.has(Self::WINDOWED) || self.column() == Column::Fenced
    }

    /// The grant.
    pub fn grant(self) -> Grant {
        match self.0 & Self::GRANT {
            0 => Grant::None,
            1 => Grant::ReadOnly,
            _ => Grant::ReadWrite,
        }
    }

    /// The column of the access table that applies.
    pub fn column(self) -> Column {
        // The code was put there by `new`; anything else would fail closed.
        Column::from_code(((self.0 & Self::COLUMN) >> Self::COLUMN_SHIFT) as u8)
            .unwrap_or(Column::NotReady)
    }
}

impl std::fmt::Debug for GateWord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:?}/{:?}/bits {:#x}",
            self.grant(),
            self.column(),
            self.0 & !(Self::GRANT | Self::COLUMN)
        )
    }
}

/// Gate word and in-flight counters of one nexus and logical unit, on cache lines of their own.
#[repr(align(128))]
pub struct Gate {
    word: AtomicU32,
    epoch: AtomicU32,
    in_flight: [AtomicU64; 2],
    drained: Ends,
    /// Held by the drain that flips the epoch.
    draining: async_lock::Mutex<()>,
}

impl Gate {
    /// A gate that starts with `word`.
    pub fn new(word: GateWord) -> Self {
        Self {
            word: AtomicU32::new(word.0),
            epoch: AtomicU32::new(0),
            in_flight: [AtomicU64::new(0), AtomicU64::new(0)],
            drained: Ends::default(),
            draining: async_lock::Mutex::new(()),
        }
    }

    /// Counts the caller as in flight, and returns the epoch and the word. The caller checks the word. It calls [`Gate::leave`]
    /// at once if it is refused, and otherwise when its last I/O has ended.
    #[inline]
    pub fn enter(&self) -> (u8, GateWord) {
        let epoch = (self.epoch.load(SeqCst) & 1) as u8;
        self.in_flight[usize::from(epoch)].fetch_add(1, SeqCst);
        (epoch, GateWord(self.word.load(SeqCst)))
    }

    /// Leaves the gate that was entered in `epoch`.
    #[inline]
    pub fn leave(&self, epoch: u8) {
        if self.in_flight[usize::from(epoch & 1)].fetch_sub(1, SeqCst) == 1 {
            self.drained.notify();
        }
    }

    /// The current word.
    #[inline]
    pub fn word(&self) -> GateWord {
        GateWord(self.word.load(SeqCst))
    }

    /// Sets or clears bits that are neither grant nor column.
    pub fn set(&self, bits: u32, set: bool) {
        if set {
            self.word.fetch_or(bits, SeqCst);
        } else {
            self.word.fetch_and(!bits, SeqCst);
        }
    }

    /// Publishes grant, column, [`GateWord::WINDOWED`] and [`GateWord::REGISTRATIONS`] of `word`, leaving the other bits as they
    /// are.
    pub fn publish(&self, word: GateWord) {
        const PUBLISHED: u32 =
            GateWord::GRANT | GateWord::COLUMN | GateWord::WINDOWED | GateWord::REGISTRATIONS;
        let mut current = self.word.load(SeqCst);
        while let Err(actual) = self.word.compare_exchange(
            current,
            current & !PUBLISHED | word.0 & PUBLISHED,
            SeqCst,
            SeqCst,
        ) {
            current = actual;
        }
    }

    /// Number of tasks in flight.
    pub fn in_flight(&self) -> u64 {
        self.in_flight[0].load(SeqCst) + self.in_flight[1].load(SeqCst)
    }

    /// Waits until every task that entered before the call has left.
    pub async fn drain(&self) {
        if !planted::keeps(planted::Rule::DrainBeforeAnswer) {
            return;
        }
        let _draining = self.draining.lock().await;
        let epoch = (self.epoch.load(SeqCst) & 1) as usize;
        self.idle(1 - epoch).await;
        self.epoch.store(1 - epoch as u32, SeqCst);
        self.idle(epoch).await;
    }

    async fn idle(&self, epoch: usize) {
        let in_flight = &self.in_flight[epoch];
        self.drained.until(|| in_flight.load(SeqCst) == 0).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};
    use std::pin::pin;

    #[test]
    fn word_round_trips() {
        for grant in [Grant::None, Grant::ReadOnly, Grant::ReadWrite] {
            for column in Column::ALL {
                let word = GateWord::new(grant, column).with(GateWord::ATTENTION, true);
                assert_eq!((word.grant(), word.column()), (grant, column));
                assert!(word.has(GateWord::ATTENTION));
                let without = word.with(GateWord::ATTENTION, false);
                assert_eq!(without, GateWord::new(grant, column));
            }
        }
    }

    #[test]
    fn publish_keeps_the_bits_it_does_not_own() {
        let gate = Gate::new(GateWord::new(Grant::ReadWrite, Column::Holder));
        gate.set(GateWord::ATTENTION | GateWord::NOT_READY, true);
        gate.publish(GateWord::new(Grant::ReadOnly, Column::WriteExclusive));
        let word = gate.word();
        assert_eq!(
            (word.grant(), word.column()),
            (Grant::ReadOnly, Column::WriteExclusive)
        );
        assert!(word.has(GateWord::ATTENTION | GateWord::NOT_READY));
    }

    #[test]
    fn drain_waits_for_what_was_admitted_and_not_for_what_came_later() {
        block_on(async {
            let gate = Gate::new(GateWord::new(Grant::ReadWrite, Column::Open));
            let (first, _) = gate.enter();
            let mut drain = pin!(gate.drain());
            assert!(poll_once(&mut drain).await.is_none());
            let (second, _) = gate.enter();
            assert_ne!(first, second, "the epoch was flipped");
            assert!(poll_once(&mut drain).await.is_none());
            gate.leave(first);
            assert!(poll_once(&mut drain).await.is_some());
            assert_eq!(gate.in_flight(), 1);
            gate.leave(second);
        });
    }

    #[test]
    fn drain_waits_for_a_straggler_of_the_idle_epoch() {
        block_on(async {
            let gate = Gate::new(GateWord::new(Grant::ReadWrite, Column::Open));
            let (epoch, _) = gate.enter();
            // As if this task had read the epoch before an earlier drain flipped it.
            gate.epoch.store(1 - u32::from(epoch), SeqCst);
            let mut drain = pin!(gate.drain());
            assert!(poll_once(&mut drain).await.is_none());
            gate.leave(epoch);
            assert!(poll_once(&mut drain).await.is_some());
        });
    }
}
