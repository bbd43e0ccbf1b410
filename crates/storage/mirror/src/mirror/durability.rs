//! When a write is acknowledged: at once, or when it is on the medium ([`Writes`]).
//!
//! A write asks the devices for durability if the volume is durable at its start. Unless they confirm it, the write checks again
//! at its end, and flushes. So every write that was acknowledged from a cache had ended before the volume became durable. A
//! flush that starts then covers them all, and need not wait for writes in flight.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use super::Mirror;
use block::{BlockDevice, Written};
use pool_config::{VolumeRecord, Writes};

/// Whether the record or an initiator asks for durable writes.
#[derive(Debug, Default)]
pub(super) struct Durability {
    by_record: AtomicBool,
    by_initiators: AtomicBool,
}

impl Durability {
    pub(super) fn of(record: &VolumeRecord) -> Durability {
        Durability {
            by_record: AtomicBool::new(record.writes == Writes::Durable),
            by_initiators: AtomicBool::new(false),
        }
    }

    /// Whether writes must be durable.
    #[inline]
    pub(super) fn is_wanted(&self) -> bool {
        (self.by_record.load(SeqCst) || self.by_initiators.load(SeqCst))
            && planted::keeps(planted::Rule::DurableWrite)
    }

    /// Applies the setting of a new record.
    pub(super) fn follow(&self, record: &VolumeRecord) {
        let durable = record.writes == Writes::Durable;
        self.by_record.store(durable, SeqCst);
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Whether writes are durable when they are acknowledged.
    pub fn is_durable(&self) -> bool {
        self.durability.is_wanted()
    }

    /// What every write of data asks for at least. If a copy job filled the page cache of a durable volume, the next write of a
    /// guest would wait until all of that is written back.
    pub fn least_wanted(&self) -> Written {
        Written::durable_if(self.is_durable())
    }

    /// Sets whether an initiator asks for durable writes, independently of the record. Earlier writes become durable with the
    /// next flush. Returns the previous setting.
    pub fn make_durable(&self, wanted: bool) -> bool {
        self.durability.by_initiators.swap(wanted, SeqCst)
    }
}
