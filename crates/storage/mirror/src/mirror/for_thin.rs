//! What the thin layer needs of a mirror beside its data path.
//!
//! A thin volume keeps the intents of its atomic writes in the logs of its own copies. They have another identity than the
//! volume's, so the mirror never replays them itself.

use block::{BlockDevice, aligned_buffer};
use bytes::{Bytes, BytesMut};
use page_store::QUORUM_PATIENCE;
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::atomic_io::read_intent;
use super::atomic_write::{HEADER_BYTES, INTENT_SLOT_BYTES, INTENT_SLOTS, Intent};
use super::refusal::PendingIntent;
use super::write_table::Use;
use super::{Layout, LayoutGuard, Mirror};
use crate::layer::Layer;

impl<D: BlockDevice> Mirror<D> {
    /// The layout that a write which does not wait has to hold. `None` if writes have to wait, or are refused.
    #[inline]
    pub fn writable_now(&self) -> Option<LayoutGuard<D>> {
        self.may_write_now().then(|| self.layout().ok())?
    }

    /// Fails if the volume is not served, or if a stuck atomic write may still change the range.
    pub fn check_read(&self, offset_bytes: u64, length_bytes: u64) -> Result<(), VolumeError> {
        if self.has_unerased_intents() {
            self.check_decided(offset_bytes, length_bytes)?;
        }
        self.check_readable()
    }

    /// Reads a range from each copy that has valid data there.
    pub async fn read_each_copy(
        &self,
        offset_bytes: u64,
        length_bytes: usize,
    ) -> Result<Vec<Result<BytesMut, VolumeError>>, VolumeError> {
        let copies = self.read_each_plex(offset_bytes, length_bytes).await?;
        Ok(copies.into_iter().map(|(_, copy)| copy).collect())
    }

    /// The same, with the position of each plex. The first result has none, because it is that of an ordinary read.
    pub async fn read_each_plex(
        &self,
        offset_bytes: u64,
        length_bytes: usize,
    ) -> Result<Vec<(Option<usize>, Result<BytesMut, VolumeError>)>, VolumeError> {
        // This makes the copies equal where a crash has left them different.
        let (read, data) = self
            .read_range(offset_bytes, aligned_buffer(length_bytes))
            .await;
        // The caller has checks of its own, and can use the intact sectors of a damaged block.
        let reads_plexes = self.layout()?.tracker.is_some() && read.is_ok()
            || matches!(read, Err(VolumeError::Damaged { .. }));
        let mut copies = vec![(None, read.map(|()| data))];
        if reads_plexes {
            let plexes = self.read_unverified(offset_bytes, length_bytes).await?;
            copies.extend(
                plexes
                    .into_iter()
                    .map(|(position, copy)| (Some(position), copy)),
            );
        }
        Ok(copies)
    }

    /// Writes to a slot for intents in every log, durably.
    async fn put_in_logs(
        &self,
        layout: &Layout<D>,
        slot_offset: u64,
        bytes: Bytes,
    ) -> Result<(), VolumeError> {
        match &layout.tracker {
            Some(tracker) => self.put_in_slot(layout, tracker, slot_offset, bytes).await,
            None => {
                layout
                    .write_durably(layout.log_of_only(), slot_offset, bytes)
                    .await
            }
        }
    }

    /// Runs `in_place` while the logs have a durable intent of `owner`. If that fails, or the intent cannot be erased
    /// afterwards, the write is stuck like an atomic write of the mirror itself.
    pub async fn with_intent(
        &self,
        layout: &Layout<D>,
        owner: Uuid,
        intent: Intent,
        in_place: impl Future<Output = Result<(), VolumeError>>,
    ) -> Result<(), VolumeError> {
        let slot = self.slot().await?;
        // A conversion resizes these copies and replaces their tracker. It locks all addresses first, and no data has this one.
        let _resizing_waits = self.table.take(u64::MAX - 1..u64::MAX, Use::Read).await;
        let is_resized = layout.tracker.as_ref().is_some_and(|it| it.is_retired());
        let resized = is_resized.then(|| self.layout().map(LayoutGuard::counted));
        let resized = resized.transpose()?;
        let layout = resized.as_deref().unwrap_or(layout);
        let (slot_offset, record) = (slot.offset_bytes(), intent.encode(owner));
        let mut pending = PendingIntent::new(self, slot, intent.offset_bytes, intent.data);
        pending.is_thin = true;
        let written = async {
            self.put_in_logs(layout, slot_offset, record).await?;
            pending.durable = true;
            in_place.await
        }
        .await;
        if pending.may_be_torn(&written) {
            return written;
        }
        // Nothing is left to repeat.
        pending.durable = false;
        self.put_in_logs(layout, slot_offset, aligned_buffer(HEADER_BYTES).freeze())
            .await?;
        pending.done();
        written
    }

    /// The intact intents of `owner`, each with its slot. A copy whose log cannot be read is marked for detaching.
    pub async fn find_intents(&self, owner: Uuid) -> Result<Vec<(u64, Intent)>, VolumeError> {
        let (layout, mut intents) = (self.layout()?.counted(), Vec::new());
        for slot in 0..INTENT_SLOTS {
            let (slot_offset, in_slot) = (slot * INTENT_SLOT_BYTES, |intent| (slot, intent));
            let Some(tracker) = &layout.tracker else {
                let position = layout.plexes.first().map_or(0, |plex| plex.position);
                let reading = read_intent(&layout, layout.log_of_only(), slot_offset, owner);
                let found = layout.on_log(position, QUORUM_PATIENCE, reading).await?;
                intents.extend(found.map(in_slot));
                continue;
            };
            let found = layout.intents_in(tracker, slot_offset, owner).await;
            intents.extend(found.into_iter().map(in_slot));
        }
        match &layout.tracker {
            Some(tracker) if self.has_no_plex_left(&layout, tracker) => Err(self.no_copy()),
            _ => Ok(intents),
        }
    }

    /// Erases the intents durably, except those in the slots that are `kept`. No atomic write is in flight.
    pub async fn erase_intents(&self, kept: &[u64]) -> Result<(), VolumeError> {
        let slots = (0..INTENT_SLOTS).filter(|slot| !kept.contains(slot));
        for slot_offset in slots.map(|slot| slot * INTENT_SLOT_BYTES) {
            let (layout, zeroes) = (
                self.layout()?.counted(),
                aligned_buffer(HEADER_BYTES).freeze(),
            );
            self.put_in_logs(&layout, slot_offset, zeroes).await?;
        }
        Ok(())
    }
}
