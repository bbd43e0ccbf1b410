//! What the keeper remembers about the stores of a volume.

use super::timers::Backoff;
use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::space::Reserved;

/// When the stores of a volume may be changed again.
#[derive(Default)]
pub struct StoreDelays {
    step: Backoff,
    moving: Backoff,
}

impl StoreDelays {
    /// The delay of the next step of a store. A move towards its volume has its own, so that a lack of room delays no other step.
    pub fn of_step(&mut self, is_move: bool) -> &mut Backoff {
        match is_move {
            true => &mut self.moving,
            false => &mut self.step,
        }
    }

    /// Makes all steps due at once.
    pub(in crate::pool) fn retry_steps(&mut self) {
        self.step.worked();
        self.moving.worked();
    }
}

/// The room that a snapshot store needs because clones depend on its snapshots.
#[derive(Default)]
pub(in crate::pool) struct KeptRoom {
    /// Free space that is kept for the store, and its bytes for each copy.
    earmark: Option<(Reserved, u64)>,
    promised_bytes: u64,
}

impl KeptRoom {
    /// Returns the space that was kept before.
    pub fn replace_earmark(&mut self, earmark: Option<(Reserved, u64)>) -> Option<Reserved> {
        std::mem::replace(&mut self.earmark, earmark).map(|(before, _)| before)
    }

    pub fn earmarked_bytes(&self) -> Option<u64> {
        self.earmark.as_ref().map(|(_, bytes)| *bytes)
    }

    /// The size to which the store may have to grow. No quota refuses it.
    pub fn promised_bytes(&self) -> u64 {
        self.promised_bytes
    }

    pub fn promise(&mut self, bytes: u64) {
        self.promised_bytes = bytes.next_multiple_of(DATA_UNIT_BYTES);
    }
}
