//! Finding the logical units whose users or reservations have changed, without visiting all of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The volumes of those logical units, by their numbers in the pool, for one reader.
#[derive(Clone, Debug, Default)]
pub struct ChangedUnits(Arc<Mutex<BTreeSet<u16>>>);

impl ChangedUnits {
    /// The numbers since the last call. Read their units afterwards: a change is then either seen, or reported again.
    pub fn take(&self) -> BTreeSet<u16> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// All readers.
#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<Vec<ChangedUnits>>);

impl Marks {
    pub(crate) fn watch(&self) -> ChangedUnits {
        let reader = ChangedUnits::default();
        self.0.lock().push(reader.clone());
        reader
    }

    pub(crate) fn mark(&self, number: u16) {
        for reader in self.0.lock().iter() {
            reader.0.lock().insert(number);
        }
    }
}
