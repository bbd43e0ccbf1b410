//! Erasing what the free slots of a slab still hold.

use std::ops::Range;

use block::BlockDevice;
use pool_device::error::VolumeError;
use thin_table::Entry;

use super::{BUSY_PAUSE, Slab};
use crate::{Layer, Writer};

/// The slots of this many bytes are erased together, and writes cannot take them meanwhile.
const STEP_BYTES: u64 = 32 << 20;

impl<D: BlockDevice> Slab<D> {
    /// Erases every slot that has no entry now, unless `is_stopped`. A slot that gets an entry is overwritten wholly.
    pub(in crate::thin) async fn scrub(
        &self,
        is_stopped: impl Fn() -> bool,
    ) -> Result<(), VolumeError> {
        let (slots, step) = (
            self.geometry.slots(),
            STEP_BYTES.div_ceil(self.geometry.chunk_bytes()) as u32,
        );
        for first in (0..slots).step_by(step as usize) {
            let mut left = Vec::from_iter(first..slots.min(first + step));
            while !is_stopped() {
                let runs = self.take_unerased(&mut left);
                if !runs.is_empty() {
                    self.zero_taken(&self.volume.load_full(), runs).await?;
                }
                if left.is_empty() {
                    break;
                }
                if !self.free_erased().await? {
                    self.signals.clock.sleep(BUSY_PAUSE).await;
                }
            }
            futures_lite::future::yield_now().await;
        }
        Ok(())
    }

    /// Erases the slots whose entry a full slab has turned into a zero entry of one of these branches. The caller holds the
    /// routes of their family, so none of these slots is reused.
    pub(in crate::thin) async fn scrub_zero_entries(
        &self,
        branches: &[u32],
    ) -> Result<(), VolumeError> {
        let is_own = |entry: Entry| !entry.is_data() && branches.contains(&entry.point.branch);
        let ranges = self.ranges(|state, slot| state.table.get(slot).is_some_and(is_own));
        let volume = self.volume.load_full();
        for bytes in &ranges {
            let zeroed = volume
                .mirror()
                .deallocate(bytes.start, bytes.end - bytes.start, Writer::Patient)
                .await;
            zeroed.inspect_err(|error| self.note_failure(bytes.clone(), error))?;
        }
        match ranges.is_empty() {
            true => Ok(()),
            false => self.flush_writes_to(&volume).await,
        }
    }

    /// Takes those of some slots that are free and not zeroed. The slots that another task still holds stay in the list.
    fn take_unerased(&self, left: &mut Vec<u32>) -> Vec<Range<u32>> {
        let (state, mut runs) = (&mut *self.state.lock(), Vec::<Range<u32>>::new());
        left.retain(|&slot| {
            let slots = &mut state.slots;
            let entry = state.table.get(slot);
            if slots.zeroed.has(slot) || entry.is_some_and(|it| it.is_data()) {
                return false;
            }
            if slots.dirty.has(slot) {
                slots.dirty.remove(slot);
            } else if !slots.withheld.remove(&slot) {
                // Only the family of a zero entry can keep its slot from being reused meanwhile.
                return entry.is_none();
            }
            slots.freeing += 1;
            match runs.last_mut() {
                Some(last) if last.end == slot => last.end += 1,
                _ => runs.push(slot..slot + 1),
            }
            false
        });
        runs
    }
}
