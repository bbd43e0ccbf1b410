//! The silent faults of a life, and what they excuse. The crate `damage` has their oracle.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;

use block::SECTOR_BYTES;
use block::simulation::SimDevice;
use damage::{Ledger, Scene, Served};
use uuid::Uuid;
use volume_manager::{Pool, VolumeRecord};

use super::shadow::value_of;
use super::shared::History;
use crate::volumes::content::{self, EARLIER, Sector};
use crate::volumes::register::Value;
use crate::volumes::violation::{trace, violation};

/// A life, as the oracle of silent faults sees it.
pub struct Stage {
    pub history: Rc<History>,
    pub pool: OnceCell<Arc<Pool<SimDevice>>>,
    /// The disk that is failing, or has failed last.
    pub failed_disk: Cell<Option<usize>>,
    /// Faults have stopped for good.
    pub is_calm: Cell<bool>,
}

impl Scene for Stage {
    fn volumes(&self) -> Vec<Arc<dyn Served>> {
        let volumes = self
            .pool
            .get()
            .into_iter()
            .flat_map(|pool| pool.volumes_and_stores());
        volumes.map(|volume| volume as Arc<dyn Served>).collect()
    }

    fn disk_of(&self, device: Uuid) -> Option<usize> {
        self.history
            .devices
            .borrow()
            .iter()
            .position(|it| *it == device)
    }

    /// Stores and slabs have tables too. Their loss is another subject.
    fn is_guest_data(&self, record: &VolumeRecord, offset_bytes: u64, block: &[u8]) -> bool {
        let is_of_guest = |sector: &[u8]| {
            content::is_tagged(sector)
                && matches!(content::decode(sector), Sector::Written { volume, .. } if volume != EARLIER)
        };
        match record.store {
            None => offset_bytes >= self.history.plan.first_sector * SECTOR_BYTES as u64,
            Some(_) => block.chunks(SECTOR_BYTES).any(is_of_guest),
        }
    }

    fn may_be_unreadable(&self, disk: usize) -> bool {
        self.failed_disk.get() == Some(disk)
    }

    fn allows_faults(&self) -> bool {
        !self.is_calm.get()
    }

    fn count(&self, kind: &'static str, times: u64) {
        *self
            .history
            .summary
            .borrow_mut()
            .done
            .entry(kind)
            .or_default() += times;
    }

    fn trace(&self, line: std::fmt::Arguments<'_>) {
        trace!("  {line}");
    }

    fn violation(&self, problem: &str) -> ! {
        violation(problem)
    }
}

/// The writes that a sector which was read at this address may stand for, because exposed damage has replaced them.
pub fn excuses(ledger: &Ledger, sector: &[u8], address: u64) -> Vec<Value> {
    let belongs =
        |sector: &[u8]| content::may_be_at(sector, address) && value_of(sector, address).is_ok();
    let others = ledger
        .replacements()
        .alternatives(sector, belongs)
        .into_iter();
    others
        .filter_map(|sector| value_of(sector, address).ok())
        .collect()
}

/// Whether exposed damage has put this sector in place of the text of a lost block at this address. That text names no address,
/// so a guest's write to another sector of the block must show it.
pub fn replaces_mark(ledger: &Ledger, sector: &[u8], address: u64) -> bool {
    ledger.replaced_marks(sector).any(|(number, block)| {
        let addresses = address
            .checked_sub(number as u64)
            .into_iter()
            .flat_map(|first| first..);
        addresses
            .zip(block.chunks(SECTOR_BYTES))
            .any(|(at, other)| value_of(other, at).is_ok_and(|write| write != 0))
    })
}
