//! Erasing the data of a volume that shares no chunks. An UNMAP would leave it in the slots.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use block::BlockDevice;
use pool_device::error::VolumeError;

use super::{Mapped, Patience};
use crate::layer::{Admission, Layer};
use crate::thin::view::View;

/// The most that is zeroed before the admission is checked again.
const PIECE_BYTES: u64 = 32 << 20;

impl<D: BlockDevice> Mapped<'_, D> {
    /// Waits until the volume's tables are read. Fails if its chunks cannot be overwritten in place.
    async fn check_erasable(&self, admission: impl Admission) -> Result<(), VolumeError> {
        let (View { family, head }, mut patience) = (&*self.view, Patience::default());
        loop {
            let obstacle = family.writing(&family.state.lock(), head).err();
            let Some(obstacle) = obstacle else { break };
            self.overcome(obstacle, &mut patience, admission).await?;
        }
        match family.signals.may_reclaim() && family.state.lock().reader_count() == 1 {
            true => Ok(()),
            false => Err(VolumeError::WritesRefused {
                volume: self.context.name(),
                reason: "it cannot be erased while it may share chunks".into(),
            }),
        }
    }

    /// Erases the earlier data of the volume: the entries that it no longer reads, and all free slots of its slabs.
    pub(in crate::thin) async fn erase_unread(
        &self,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        self.check_erasable(admission).await?;
        let (family, is_stopped) = (self.view.family.clone(), Rc::new(Cell::new(false)));
        let (slabs, stop) = (family.state.lock().slabs(), is_stopped.clone());
        let erasing = async move {
            while !stop.get() && family.collect().await? {
                futures_lite::future::yield_now().await;
            }
            for slab in slabs {
                let (routes, branches) = (
                    family.routes.load_full(),
                    family.state.lock().branches_in(slab.number),
                );
                slab.scrub_zero_entries(&branches).await?;
                drop(routes);
                slab.scrub(|| stop.get()).await?;
            }
            Ok(())
        };
        let erased = self.unless_withdrawn(erasing, admission).await;
        is_stopped.set(true);
        erased?
    }

    /// Overwrites the slots of a range with zeroes, durably. Its holes stay holes.
    pub(in crate::thin) async fn erase_in_place(
        &self,
        bytes: Range<u64>,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        self.check_erasable(admission).await?;
        let mut at = bytes.start;
        while at < bytes.end {
            admission.check()?;
            let run = self.allocation(at, bytes.end - at).await?;
            let length_bytes = match run.allocated {
                true => run.length_bytes.min(PIECE_BYTES),
                false => run.length_bytes,
            };
            if run.allocated {
                self.zero(at, length_bytes, admission).await?;
            }
            at += length_bytes;
        }
        self.flush().await
    }
}
