//! When a change of the data is answered: at once, or when it is on the medium ([`Writes`]).
//!
//! Whoever changes data looks at the end of it, not at its beginning, whether it has to be durable. So everything that was
//! answered without that had ended before the volume became durable, and a flush that begins then covers it: nobody has to be
//! waited for.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use super::Mirror;
use block::BlockDevice;
use pool_config::{VolumeRecord, Writes};

/// Who wants it.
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

    /// Whether anybody wants it.
    pub(super) fn is_wanted(&self) -> bool {
        self.by_record.load(SeqCst) || self.by_initiators.load(SeqCst)
    }

    /// Takes over what a new record says.
    pub(super) fn follow(&self, record: &VolumeRecord) {
        let durable = record.writes == Writes::Durable;
        self.by_record.store(durable, SeqCst);
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Whether changes of the data are durable when they are answered.
    pub fn is_durable(&self) -> bool {
        self.durability.is_wanted()
    }

    /// An initiator wants durable changes although the record does not ask for them, or none does any more. A flush makes it
    /// true of what was answered before. Returns what was so before.
    pub fn make_durable(&self, wanted: bool) -> bool {
        self.durability.by_initiators.swap(wanted, SeqCst)
    }
}
