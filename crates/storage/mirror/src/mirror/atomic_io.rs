//! The steps of an atomic write, and their replay at open.
//!
//! With several plexes, the intent goes to the log of every attached plex, and the data to every plex that takes writes. The
//! write is acknowledged when the intent is erased from all logs. If a plex fails a step, the write waits as any other does;
//! the intents left on that plex are erased before it is reattached. The range is locked from before the intent is written
//! until it is erased, so a replay cannot undo a later write.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use uuid::Uuid;

use super::atomic_write::{HEADER_BYTES, INTENT_SLOT_BYTES, INTENT_SLOTS, Intent};
use super::map_sectors::is_bad_block;
use super::plex_fan_out::{Failure, OperationKind};
use super::refusal::{PendingIntent, is_refusal};
use super::regions::RegionTracker;
use super::write::{Change, push_writes};
use super::{HANG_LIMIT, Layout, LayoutGuard, Mirror};
use crate::layer::Admission;
use crate::translate::Area;
use block::join::{boxed, join_all};
use block::{BlockDevice, Written, aligned_buffer};
use page_store::{QUORUM_PATIENCE, READ_PATIENCE};
use pool_device::device::{Device, LONGEST_READ};
use pool_device::error::VolumeError;

/// The least that a request takes on a hard disk. It reads 400 KiB in half of that time.
const SEEK_TIME: Duration = Duration::from_millis(4);

impl<D: BlockDevice> Mirror<D> {
    /// An atomic write on a volume without a region log.
    pub(super) async fn atomic_write_only(
        &self,
        layout: LayoutGuard<D>,
        offset_bytes: u64,
        data: Bytes,
    ) -> Result<(), VolumeError> {
        self.bounds(&layout, offset_bytes, data.len() as u64)?;
        let log = layout.log_of_only();
        let slot = self.slot().await?;
        let intent = Intent {
            offset_bytes,
            data: data.clone(),
        };
        let slot_offset = slot.offset_bytes();
        // From here until the intent is erased, an error or a dropped future leaves a stuck intent.
        let mut pending = PendingIntent::new(self, slot, offset_bytes, data.clone());
        let record = intent.encode(self.uuid);
        let written = async {
            layout.write_durably(log, slot_offset, record).await?;
            pending.durable = true;
            match layout
                .write_only(&self.table, offset_bytes, data, Written::Durable)
                .await?
            {
                Written::Durable => Ok(()),
                Written::Cached => layout.flush(layout.only()).await,
            }
        }
        .await;
        if pending.may_be_torn(&written) {
            return written;
        }
        let zeroes = aligned_buffer(HEADER_BYTES).freeze();
        layout.write_durably(log, slot_offset, zeroes).await?;
        pending.done();
        written
    }

    /// An atomic write on a volume with a region log.
    pub(super) async fn mirror_write_atomic(
        &self,
        mut layout: LayoutGuard<D>,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        loop {
            let range = self.bounds(&layout, offset_bytes, data.len() as u64)?;
            let Some(tracker) = layout.tracker.clone() else {
                return self.atomic_write_only(layout, offset_bytes, data).await;
            };
            let slot = self.slot().await?;
            let locked = self.lock_for(layout.locked(&range), admission).await?;
            // The write that it waited for may be stuck.
            self.writable()?;
            if tracker.is_retired() {
                drop((locked, slot, layout));
                layout = self
                    .admit_change(offset_bytes, data.len() as u64, admission)
                    .await?;
                continue;
            }
            let (_load, intending) = (tracker.load(), tracker.begin_intent(&range));
            if let Some(write) = intending.announcement(&range) {
                let mut fan_out = self.fan_out(&layout, &tracker, OperationKind::Intent, 0..0);
                fan_out.valid = layout.all();
                boxed(self.announce(&layout, fan_out, layout.all(), write)).await?;
            }
            let intent = Intent {
                offset_bytes,
                data: data.clone(),
            };
            let slot_offset = slot.offset_bytes();
            let mut pending = PendingIntent::new(self, slot, offset_bytes, data.clone());
            let zeroes = aligned_buffer(HEADER_BYTES).freeze();
            let written = async {
                let record = intent.encode(self.uuid);
                self.put_in_slot(&layout, &tracker, slot_offset, record)
                    .await?;
                pending.durable = true;
                let change = Change::Durable(data);
                let written = self.write_locked(&layout, &tracker, range, change).await?;
                if written.is_durable() {
                    return Ok(());
                }
                self.flushes(&layout, &tracker, layout.all(), 0..0)
                    .for_client()
                    .await
            }
            .await;
            if pending.may_be_torn(&written) {
                return written;
            }
            self.put_in_slot(&layout, &tracker, slot_offset, zeroes)
                .await?;
            pending.done();
            return written;
        }
    }

    /// Writes into a slot of every plex of the layout, durably.
    pub(super) async fn put_in_slot(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        slot_offset: u64,
        bytes: Bytes,
    ) -> Result<(), VolumeError> {
        let mut fan_out = self.fan_out(layout, tracker, OperationKind::Intent, 0..0);
        for (index, plex) in layout.plexes.iter().enumerate() {
            let area = Area::Log {
                plex: plex.position,
            };
            fan_out.valid.insert(index);
            let device = layout.log_device(plex.position);
            let bytes = bytes.clone();
            fan_out.push(index, device, async move {
                match layout
                    .write_as(area, slot_offset, bytes, Written::Durable)
                    .await?
                {
                    Written::Durable => Ok(()),
                    Written::Cached => layout.flush_log(plex.position).await,
                }
            });
        }
        fan_out.for_client().await
    }

    /// Whether all slots of all logs are known to be empty, as they nearly always are. The slots are read together. A plex that
    /// does not answer is marked for detaching. After an error the answer is false, and the replay deals with the disk.
    pub async fn has_only_empty_slots(&self) -> bool {
        let Ok(layout) = self.layout() else {
            return false;
        };
        let Some(tracker) = &layout.tracker else {
            return false;
        };
        let mut reads = Vec::new();
        for plex in layout.plexes.iter().filter(|it| tracker.is_logged(it.uuid)) {
            let Some((device, log_offset)) = layout.log_place(plex.position) else {
                return false;
            };
            if prefers_one_long_read(device) {
                reads.push(boxed(has_empty_slots_in_one_read(device, log_offset)));
                continue;
            }
            let patience = layout.patience_with_log(tracker, plex.uuid);
            for slot in 0..INTENT_SLOTS {
                let at = log_offset + slot * INTENT_SLOT_BYTES;
                reads.push(boxed(async move {
                    let read = device.read_data_in_time(at, HEADER_BYTES, patience, || false);
                    match read.await {
                        Ok(header) => header.is_ok_and(|it| block::is_zero(&it)),
                        Err(late) => {
                            tracker.change(|it| it.fail_at_open(plex.uuid, late.to_string()));
                            true
                        }
                    }
                }));
            }
        }
        join_all(reads).await.into_iter().all(|is_empty| is_empty)
            && !self.has_no_plex_left(&layout, tracker)
    }

    /// Replays the intents that a crash left behind. It runs before the volume is served. A plex that fails is marked for
    /// detaching. A write that all valid plexes refuse becomes [stuck](super::refusal).
    pub async fn replay_thick_intents(&self) -> Result<u32, VolumeError> {
        let layout = self.layout()?;
        let Some(tracker) = &layout.tracker else {
            return self.replay_only(&layout).await;
        };
        let mut replayed = 0;
        for slot in 0..INTENT_SLOTS {
            let slot_offset = slot * INTENT_SLOT_BYTES;
            let mut is_stuck = false;
            for intent in layout.intents_in(tracker, slot_offset, self.uuid).await {
                if self.replay_everywhere(&layout, tracker, &intent).await? {
                    replayed += 1;
                } else {
                    self.keep_refused_intent(slot, intent, false);
                    is_stuck = true;
                }
            }
            if is_stuck {
                continue;
            }
            // Erase the slot even if it has no intact intent.
            for plex in &layout.plexes {
                let log = Area::Log {
                    plex: plex.position,
                };
                let erasing = erase(&layout, log, slot_offset);
                if tracker.is_logged(plex.uuid)
                    && let Err(error) = layout.on_log(plex.position, HANG_LIMIT, erasing).await
                {
                    tracker.change(|it| it.fail_at_open(plex.uuid, error.to_string()));
                }
            }
        }
        if self.has_no_plex_left(&layout, tracker) {
            return Err(self.no_copy());
        }
        Ok(replayed)
    }

    pub(super) fn has_no_plex_left(&self, layout: &Layout<D>, tracker: &RegionTracker<D>) -> bool {
        layout
            .plexes
            .iter()
            .all(|plex| !tracker.is_logged(plex.uuid))
    }

    /// Returns false if all valid plexes have refused the write.
    async fn replay_everywhere(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        intent: &Intent,
    ) -> Result<bool, VolumeError> {
        // A write outside the volume was never acknowledged.
        let range = self.bounds(layout, intent.offset_bytes, intent.data.len() as u64)?;
        let change = Change::Data(intent.data.clone());
        // If the crash came before the write in place, its regions may not be dirty yet. They must be, because a detached plex
        // misses the replay.
        let regions = tracker.regions_of(&range);
        let writing = tracker.begin_write(&range);
        let sequence = writing.needed().unwrap_or(0);
        for plex in &layout.plexes {
            if tracker.is_logged(plex.uuid)
                && let Err(error) = tracker.persist_in_time(plex.uuid, sequence).await
            {
                tracker.change(|it| it.fail_at_open(plex.uuid, format!("its region log: {error}")));
            }
        }
        writing.show();
        if let Some(table) = &layout.checksums {
            tracker.mark_unsettled(&range, true);
            table.doubt.note_replay(&range);
            if table.remove_pinned_sums(&range)
                && let Err(error) = boxed(self.write_back(table)).await
            {
                tracing::warn!(%error, "the checksums of a replayed write are stored later");
            }
        }
        let logged = || layout.select(|plex| tracker.is_logged(plex.uuid));
        // Write to all plexes at once, so that a hang on a shared extent detaches both plexes that share it.
        let mut fan_out = self.fan_out(layout, tracker, OperationKind::Write, regions);
        // Writing to stale regions does no harm, because their data is not trusted.
        push_writes(&mut fan_out, layout, logged(), &range, &change)?;
        let fail = |failed: Vec<Failure>| {
            for (plex, why) in failed {
                tracker.change(|it| it.fail_at_open(plex, why));
            }
        };
        let valid = layout.readable_in(&range) & logged();
        if let Err(failed) = fan_out.for_keeper().await {
            let has_failed =
                layout.select(|plex| failed.iter().any(|(uuid, _)| *uuid == plex.uuid));
            // A write that hangs could land after the stuck one was finished.
            let hangs = |index: usize| layout.abandoned(layout.plexes[index].position) > 0;
            if !valid.is_empty() && (valid - has_failed).is_empty() && !has_failed.iter().any(hangs)
            {
                tracker.unsettle(&range);
                return Ok(false);
            }
            fail(failed);
        }
        let flushes = self.flushes(layout, tracker, logged(), 0..0);
        flushes.for_keeper().await.unwrap_or_else(fail);
        Ok(true)
    }

    async fn replay_only(&self, layout: &Layout<D>) -> Result<u32, VolumeError> {
        let position = layout.plexes.first().map_or(0, |plex| plex.position);
        let mut replayed = 0;
        for slot in 0..INTENT_SLOTS {
            // There is no other copy to fall back on, so it gets the same time limit as the keys.
            let replaying = self.replay_slot(layout, slot);
            let found = layout.on_log(position, QUORUM_PATIENCE, replaying).await?;
            replayed += u32::from(found);
        }
        Ok(replayed)
    }

    /// Returns whether it has replayed an intent.
    async fn replay_slot(&self, layout: &Layout<D>, slot: u64) -> Result<bool, VolumeError> {
        let (log, slot_offset) = (layout.log_of_only(), slot * INTENT_SLOT_BYTES);
        let header = boxed(read_header(layout, log, slot_offset)).await?;
        if Intent::decode_header(&header, self.uuid).is_none() {
            return Ok(false);
        }
        let intent = read_intent(layout, log, slot_offset, self.uuid).await?;
        let found = intent.is_some();
        if let Some(intent) = intent {
            // A write outside the volume was never acknowledged, and translation refuses it.
            let (at, data) = (intent.offset_bytes, intent.data.clone());
            match layout
                .write_only(&self.table, at, data, Written::Cached)
                .await
            {
                Err(error) if is_refusal(&error) => {
                    self.keep_refused_intent(slot, intent, false);
                    return Ok(false);
                }
                written => _ = written?,
            }
            layout.flush(layout.only()).await?;
        }
        erase(layout, log, slot_offset).await?;
        Ok(found)
    }
}

impl<D: BlockDevice> Layout<D> {
    /// How long a read of a plex's log may take. The last complete plex is awaited, because its disk may report a bad sector
    /// late.
    fn patience_with_log(&self, tracker: &RegionTracker<D>, plex: Uuid) -> Duration {
        let is_complete =
            |uuid| tracker.is_logged(uuid) && tracker.stale(uuid).is_some_and(|it| it.is_empty());
        let mut others = self.plexes.iter().filter(|it| it.uuid != plex);
        match others.any(|it| is_complete(it.uuid)) {
            true => READ_PATIENCE,
            false => LONGEST_READ,
        }
    }

    /// The different intents that the logs have in a slot. A plex whose log cannot be read is marked for detaching.
    pub(super) async fn intents_in(
        &self,
        tracker: &RegionTracker<D>,
        slot_offset: u64,
        owner: Uuid,
    ) -> Vec<Intent> {
        let mut intents: Vec<Intent> = Vec::new();
        for plex in &self.plexes {
            if !tracker.is_logged(plex.uuid) {
                continue;
            }
            let log = Area::Log {
                plex: plex.position,
            };
            let patience = self.patience_with_log(tracker, plex.uuid);
            let reading = read_intent(self, log, slot_offset, owner);
            match self.on_log(plex.position, patience, reading).await {
                Ok(Some(intent)) if !intents.contains(&intent) => intents.push(intent),
                Ok(_) => {}
                Err(error) => tracker.change(|it| it.fail_at_open(plex.uuid, error.to_string())),
            }
        }
        intents
    }
}

/// Whether a request takes so long on a disk of this server that the space between the headers is better read too. On other
/// disks and over a link, 400 KiB for each volume would cost more than three requests.
fn prefers_one_long_read<D: BlockDevice>(device: &Device<D>) -> bool {
    device.computer().is_some_and(|it| it.is_local) && device.best_probe() >= Some(SEEK_TIME)
}

/// False also after an error or a delay, because a bad sector between the headers says nothing about them.
async fn has_empty_slots_in_one_read<D: BlockDevice>(
    device: &Arc<Device<D>>,
    log_offset: u64,
) -> bool {
    let length_bytes = ((INTENT_SLOTS - 1) * INTENT_SLOT_BYTES) as usize + HEADER_BYTES;
    let read = device.read_data_in_time(log_offset, length_bytes, READ_PATIENCE, || false);
    let is_empty = |slot: &[u8]| block::is_zero(&slot[..HEADER_BYTES]);
    matches!(read.await, Ok(Ok(area)) if area.chunks(INTENT_SLOT_BYTES as usize).all(is_empty))
}

/// The header of a slot. One that lies on a bad sector is erased, because it is as useless as one that fails its checksum. That
/// loses no acknowledged write: a write is acknowledged only after its intent is erased.
async fn read_header<D: BlockDevice>(
    layout: &Layout<D>,
    log: Area,
    slot_offset: u64,
) -> Result<BytesMut, VolumeError> {
    let read = async |at: u64| {
        let (result, page) = layout.read(log, at, aligned_buffer(HEADER_BYTES)).await;
        result.map(|()| page)
    };
    let mut header = read(slot_offset).await;
    if header.as_ref().is_err_and(is_bad_block) {
        // The sector is bad only if it fails again while the device can read the next page.
        read(slot_offset + HEADER_BYTES as u64).await?;
        header = read(slot_offset).await;
    }
    match header {
        Err(error) if is_bad_block(&error) => {
            tracing::warn!(%error, "an unreadable slot for atomic writes is erased");
            let zeroes = aligned_buffer(HEADER_BYTES).freeze();
            layout.write(log, slot_offset, zeroes).await?;
            layout.flush(log).await?;
            read(slot_offset).await
        }
        header => header,
    }
}

/// The intent in a slot, if it is intact.
pub(super) async fn read_intent<D: BlockDevice>(
    layout: &Layout<D>,
    log: Area,
    slot_offset: u64,
    volume: Uuid,
) -> Result<Option<Intent>, VolumeError> {
    let header = boxed(read_header(layout, log, slot_offset)).await?;
    if Intent::decode_header(&header, volume).is_none() {
        return Ok(None);
    }
    let whole = aligned_buffer(INTENT_SLOT_BYTES as usize);
    let (result, whole) = layout.read(log, slot_offset, whole).await;
    result?;
    Ok(Intent::decode(&whole, volume))
}

/// Durably erases a slot. An empty slot costs only a read.
async fn erase<D: BlockDevice>(
    layout: &Layout<D>,
    log: Area,
    slot_offset: u64,
) -> Result<(), VolumeError> {
    let header = aligned_buffer(HEADER_BYTES);
    let (result, header) = layout.read(log, slot_offset, header).await;
    result?;
    if block::is_zero(&header) {
        return Ok(());
    }
    let zeroes = aligned_buffer(HEADER_BYTES).freeze();
    layout.write(log, slot_offset, zeroes).await?;
    layout.flush(log).await
}
