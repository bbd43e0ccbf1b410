//! Lets a resync or a move end without the blocks that no plex can read.
//!
//! Such a block is not written, so the filled plex keeps its old bytes, which the operator can accept. Nothing else may ever
//! serve them. So the first attempt only lists the block as damaged. The next one goes on, once the record has
//! [pinned](super::pinned) it. A disk with more bad blocks than the record lists stalls the resync.

use std::ops::Range;

use block::BlockDevice;

use super::format::{BLOCK_BYTES, Sum, leaves_in};
use super::pinned::pinned_by;
use super::table::Table;
use crate::chunks::push_range;
use crate::damage::LISTED_BY_RESYNC_BYTES;
use crate::mirror::Mirror;
use crate::mirror::examine::offsets;
use crate::mirror::regions::copy::SyncError;
use crate::mirror::regions::found::Found;

impl<D: BlockDevice> Mirror<D> {
    /// Gives up the unreadable blocks of a locked chunk, if that is safe. Returns those that still keep its region stale.
    pub(in crate::mirror) async fn give_up_unreadable(
        &self,
        table: &Table,
        found: &Found,
    ) -> Result<Vec<Range<u64>>, SyncError> {
        let record = self.record();
        if found.is_unanswered {
            return Ok(found.unreadable.clone());
        }
        let pinned = pinned_by(&record);
        let (mut lost, mut waiting) = (Vec::new(), Vec::new());
        for (at, sum) in offsets(&found.range).zip(self.sums(table, &found.range).await?) {
            let block = at..at + BLOCK_BYTES;
            if found.block(at).is_some() || sum == Sum::UNUSED {
                continue;
            }
            push_range(&mut lost, block.clone());
            if !pinned.covers(&block) {
                push_range(&mut waiting, block);
            } else if sum == Sum::MISSING {
                table.replace(at, &[Sum::DAMAGED]);
            }
        }
        self.note_damaged_up_to(table, &lost, LISTED_BY_RESYNC_BYTES);
        // The filled plex must have these checksums before it is valid.
        for leaf in leaves_in(&found.range) {
            table.rewrite(&mut table.lock(), leaf);
        }
        self.write_back_within(table, leaves_in(&found.range))
            .await?;
        Ok(if table.is_active() {
            waiting
        } else {
            found.unreadable.clone()
        })
    }
}
