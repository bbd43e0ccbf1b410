//! Blocks that are marked as damaged, because they are the copy of a damaged block. See [`crate::damage`].

use std::ops::Range;

use block::{BlockDevice, aligned_buffer};
use pool_device::error::VolumeError;

use super::format::{Sum, leaves_in};
use super::table::Store;
use crate::damage::{MarksDamage, damage_error, fill_with_marks};
use crate::layer::{Layer, Writer};
use crate::mirror::Mirror;
use crate::mirror::regions::copy::SyncError;
use crate::mirror::write::Change;
use crate::mirror::write_table::Use;

impl<D: BlockDevice> Mirror<D> {
    /// Whether its writes get checksums now, so that it can mark blocks as damaged.
    pub fn has_active_checksums(&self) -> bool {
        self.layout()
            .is_ok_and(|layout| layout.active_checksums().is_some())
    }
}

impl<D: BlockDevice> MarksDamage for Mirror<D> {
    async fn mark_damaged(&self, bytes: Range<u64>) -> Result<(), VolumeError> {
        let length_bytes = bytes.end - bytes.start;
        let table = loop {
            let layout = self
                .admit_change(bytes.start, length_bytes, Writer::Patient)
                .await?
                .counted();
            self.bounds(&layout, bytes.start, length_bytes)?;
            let _locked = self.table.take(bytes.clone(), Use::Write).await;
            let tracker = layout.tracker.as_ref();
            if tracker.is_some_and(|it| it.is_retired()) {
                // The volume has changed its size meanwhile, and has a new layout.
                continue;
            }
            let table = layout.checksums.clone().filter(|it| it.is_active());
            let Some((tracker, table)) = tracker.zip(table) else {
                return Err(damage_error(self.record().name.clone(), bytes));
            };
            // After a crash, this content tells the block from one that a guest has overwritten since.
            let mut marks = aligned_buffer(length_bytes as usize);
            fill_with_marks(&mut marks);
            self.write_blocks(
                &layout,
                tracker,
                Some(&*table),
                bytes.clone(),
                Change::Data(marks.freeze()),
            )
            .await?;
            table.fill(&bytes, Sum::DAMAGED, Store::Soon);
            self.note_damaged(&table, std::slice::from_ref(&bytes));
            break table;
        };
        Layer::flush(self).await?;
        self.write_back_within(&table, leaves_in(&bytes))
            .await
            .map_err(|error| match error {
                SyncError::Volume(error) => error,
                other => VolumeError::NotServed {
                    volume: self.record().name.clone(),
                    reason: other.to_string(),
                },
            })
    }
}
