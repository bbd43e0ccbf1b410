//! Why a volume refuses writes, and how stuck atomic writes are finished.
//!
//! An atomic write is *stuck* when its write in place has failed, or its intent could not be erased. The next opening would
//! replay it over later writes. So until it is finished, the volume takes no writes, its range is not read, and no fence is
//! confirmed.
//!
//! Opening the volume finishes it, and so does `Volume::finish_intents`, which the keeper calls. If the write in place
//! may have begun, both repeat it on all plexes. They then erase the intent everywhere, and the volume takes writes again.
//! Initiators cannot distinguish this from a write that ended before its sender got the error. If the devices refuse the replay
//! at an opening, the volume opens with the write stuck again.
//!
//! A device may work, and still refuse that one range for good. The write is then given up, because it would stop the whole
//! volume.

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use uuid::Uuid;

use super::Mirror;
use super::atomic_write::{HEADER_BYTES, INTENT_SLOT_BYTES, Intent, IntentSlot};
use super::write::Change;
use super::write_table::Use;
use block::{BlockDevice, Written, aligned_buffer};
use pool_device::error::VolumeError;

/// Why writes are refused while an intent is left.
const STUCK: &str = "the intent of an atomic write could not be removed yet";

/// How often working devices may refuse the write in place before it is given up. The keeper tries once a second.
const ATTEMPTS: u32 = 30;

/// Whether a device that answers has failed an operation. Nothing of that operation can land later.
pub fn is_refusal(error: &VolumeError) -> bool {
    matches!(error, VolumeError::Device { .. }) && !error.is_outage() && !error.is_hang()
}

/// Why a volume refuses writes.
#[derive(Default)]
pub(super) struct Refusals {
    /// It was deleted.
    deleted: bool,
    /// The stuck atomic writes.
    stuck: Vec<Stuck>,
    /// A detach that the keeper cannot commit.
    detach: Option<UnrecordedDetach>,
}

/// Plexes that are still attached in the record, because the commit of their detach fails.
struct UnrecordedDetach {
    plexes: Vec<Uuid>,
    reason: String,
}

impl Refusals {
    fn reason(&self) -> Option<&str> {
        match self {
            Refusals { deleted: true, .. } => Some("the volume was deleted"),
            Refusals { stuck, .. } if !stuck.is_empty() => Some(STUCK),
            Refusals { detach, .. } => detach.as_ref().map(|it| it.reason.as_str()),
        }
    }
}

/// A stuck atomic write. Its slot stays reserved.
#[derive(Clone)]
struct Stuck {
    slot: u64,
    range: Range<u64>,
    /// `None` if its intent was not durable yet, so that nothing was written in place.
    data: Option<Bytes>,
    /// The range is one of a thin volume, so only the thin layer can repeat the write.
    is_thin: bool,
    /// How often devices have refused to finish it.
    refusals: u32,
}

/// An atomic write in progress. It becomes stuck if this is dropped before its intent is erased.
pub(super) struct PendingIntent<'a, D: BlockDevice> {
    volume: &'a Mirror<D>,
    /// Dropping it frees the slot.
    slot: Option<IntentSlot<'a>>,
    offset_bytes: u64,
    data: Bytes,
    /// Its intent is durable.
    pub(super) durable: bool,
    /// The offset is one of a thin volume, whose data is in slabs.
    pub(super) is_thin: bool,
}

impl<'a, D: BlockDevice> PendingIntent<'a, D> {
    /// Create it before the intent is written, and keep it until [`PendingIntent::done`].
    pub(super) fn new(
        volume: &'a Mirror<D>,
        slot: IntentSlot<'a>,
        offset_bytes: u64,
        data: Bytes,
    ) -> Self {
        PendingIntent {
            volume,
            slot: Some(slot),
            offset_bytes,
            data,
            durable: false,
            is_thin: false,
        }
    }

    /// Whether a write with this result may have reached only a part of its range. Its intent must stay then.
    ///
    /// A write to a part of a block that is damaged or unreadable does not count. It cannot succeed until a guest overwrites that
    /// block, so it must not stop other writes.
    pub(super) fn may_be_torn(&self, written: &Result<(), VolumeError>) -> bool {
        match written {
            Ok(()) | Err(VolumeError::Damaged { .. }) => false,
            Err(
                error @ VolumeError::Device {
                    operation: "read", ..
                },
            ) if !error.is_outage() => false,
            Err(_) => self.durable,
        }
    }

    /// Notes that the intent is erased.
    pub(super) fn done(mut self) {
        self.slot = None;
    }
}

impl<D: BlockDevice> Drop for PendingIntent<'_, D> {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else {
            return;
        };
        let data = std::mem::take(&mut self.data);
        // The range was checked to be within the volume.
        let end = self.offset_bytes.saturating_add(data.len() as u64);
        self.volume.change_refusals(|refusals| {
            refusals.stuck.push(Stuck {
                slot: slot.keep(),
                range: self.offset_bytes..end,
                data: self.durable.then_some(data),
                is_thin: self.is_thin,
                refusals: 0,
            });
        });
        // Writes that wait for a slot must see the refusal.
        self.volume.intent_slots.notify();
    }
}

impl<D: BlockDevice> Mirror<D> {
    fn change_refusals(&self, change: impl FnOnce(&mut Refusals)) {
        let mut refusals = self.refusals.lock();
        change(&mut refusals);
        let refused = refusals.reason().is_some();
        self.refuses_writes.store(refused, Ordering::SeqCst);
        let undecided = !refusals.stuck.is_empty();
        self.is_undecided.store(undecided, Ordering::Release);
        self.change_mark.note();
    }

    /// Makes an atomic write stuck whose replay the devices have refused. Its intent is in `slot`, and must stay there.
    pub fn keep_refused_intent(&self, slot: u64, intent: Intent, is_thin: bool) {
        if !self.intent_slots.reserve(slot) {
            return;
        }
        let Intent { offset_bytes, data } = intent;
        let range = offset_bytes..offset_bytes.saturating_add(data.len() as u64);
        tracing::warn!(
            volume = self.record().name,
            ?range,
            "an interrupted atomic write is refused, and is repeated later"
        );
        self.change_refusals(|refusals| {
            refusals.stuck.push(Stuck {
                slot,
                range,
                data: Some(data),
                is_thin,
                refusals: 0,
            });
        });
    }

    /// Why every write is refused now, if it is. A stuck atomic write may still be replayed, so its sender must not be reported
    /// as fenced meanwhile.
    pub fn writes_refused(&self) -> Option<String> {
        if !self.refuses_writes.load(Ordering::SeqCst) {
            return None;
        }
        self.refusals.lock().reason().map(str::to_owned)
    }

    /// Refuses a read of a range that a stuck atomic write may still change.
    ///
    /// # Errors
    /// [`VolumeError::Undecided`].
    pub(super) fn check_decided(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<(), VolumeError> {
        let end = offset_bytes.saturating_add(length_bytes);
        let refusals = self.refusals.lock();
        let mut stuck = refusals.stuck.iter().map(|stuck| &stuck.range);
        match stuck.find(|range| range.start < end && offset_bytes < range.end) {
            None => Ok(()),
            Some(range) => Err(VolumeError::Undecided {
                volume: self.record.load().name.clone(),
                offset_bytes: range.start,
            }),
        }
    }

    /// Refuses writes while the record has one of these plexes attached. Any commit may end that, not only the caller's next one.
    pub fn refuse_writes_until_detached(&self, plexes: &[Uuid], reason: String) {
        let detach = UnrecordedDetach {
            plexes: plexes.to_vec(),
            reason,
        };
        self.change_refusals(|refusals| {
            refusals.detach = Some(detach).filter(|it| !self.is_recorded(it));
        });
    }

    /// Ends the refusal of [`Mirror::refuse_writes_until_detached`] if the record has the detach.
    pub(super) fn allow_writes_if_detached(&self) {
        if self.refusals.lock().detach.is_some() {
            self.change_refusals(|refusals| {
                refusals.detach.take_if(|it| self.is_recorded(it));
            });
        }
    }

    fn is_recorded(&self, detach: &UnrecordedDetach) -> bool {
        let record = self.record();
        let mut attached = record.plexes.iter().filter(|plex| plex.is_attached());
        !attached.any(|plex| detach.plexes.contains(&plex.uuid))
    }

    /// Refuses all writes for good.
    pub(super) fn refuse_as_deleted(&self) {
        self.change_refusals(|refusals| refusals.deleted = true);
        self.intent_slots.notify();
    }

    /// Whether an atomic write is stuck.
    pub fn has_unerased_intents(&self) -> bool {
        self.is_undecided.load(Ordering::Acquire)
    }

    /// Waits for a free slot.
    ///
    /// # Errors
    /// [`VolumeError::WritesRefused`], also if the refusal begins during the wait.
    pub(super) async fn slot(&self) -> Result<IntentSlot<'_>, VolumeError> {
        loop {
            let released = self.intent_slots.listen();
            drop(self.writable()?);
            if let Some(slot) = self.intent_slots.take() {
                return Ok(slot);
            }
            released.await;
        }
    }

    /// Finishes the stuck atomic writes: see the [module](self). Only one call may run at a time. It waits like a client's
    /// write. `write_thin` durably repeats a write of a thin volume, with its offset and its data.
    ///
    /// # Errors
    /// [`VolumeError`]. Writes stay refused while any atomic write is stuck.
    pub async fn finish_unerased_intents(
        &self,
        write_thin: impl AsyncFn(u64, Bytes) -> Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        loop {
            let Some(stuck) = self.refusals.lock().stuck.first().cloned() else {
                return Ok(());
            };
            let only_intent = Stuck {
                data: None,
                ..stuck.clone()
            };
            let finishing = async {
                match stuck.data.clone().filter(|_| stuck.is_thin) {
                    Some(data) => write_thin(stuck.range.start, data).await?,
                    None => return self.finish_intent(&stuck).await,
                }
                self.finish_intent(&only_intent).await
            };
            if let Err(error) = finishing.await {
                if !self.is_refused_for_good(stuck.slot, &error) {
                    return Err(error);
                }
                // This succeeds only if the devices take other writes.
                self.finish_intent(&only_intent).await?;
                tracing::error!(volume = self.record().name, range = ?stuck.range, %error, "an atomic write is given up, and may be torn");
            }
            self.change_refusals(|refusals| refusals.stuck.retain(|one| one.slot != stuck.slot));
            self.intent_slots.release(stuck.slot);
        }
    }

    /// Counts a failed attempt to finish the write in a slot, and returns whether there were too many. An outage does not count.
    fn is_refused_for_good(&self, slot: u64, error: &VolumeError) -> bool {
        if !matches!(error, VolumeError::Device { .. }) || error.is_outage() {
            return false;
        }
        let mut refusals = self.refusals.lock();
        let stuck = refusals.stuck.iter_mut().find(|it| it.slot == slot);
        stuck.is_some_and(|it| {
            it.refusals = it.refusals.saturating_add(1);
            it.refusals >= ATTEMPTS
        })
    }

    async fn finish_intent(&self, stuck: &Stuck) -> Result<(), VolumeError> {
        let slot_offset = stuck.slot * INTENT_SLOT_BYTES;
        let zeroes = aligned_buffer(HEADER_BYTES).freeze();
        loop {
            let layout = self.layout()?;
            let Some(tracker) = layout.tracker.clone() else {
                let log = layout.log_of_only();
                if let Some(data) = &stuck.data {
                    layout
                        .write_only(
                            &self.table,
                            stuck.range.start,
                            data.clone(),
                            Written::Cached,
                        )
                        .await?;
                    layout.flush(layout.only()).await?;
                }
                layout.write(log, slot_offset, zeroes).await?;
                return layout.flush(log).await;
            };
            let locked = layout.locked(&stuck.range);
            let _locked = self.table.take(locked, Use::Write).await;
            if tracker.is_retired() {
                continue;
            }
            let _load = tracker.load();
            if let Some(data) = &stuck.data {
                let change = Change::Data(data.clone());
                let range = stuck.range.clone();
                match self.write_locked(&layout, &tracker, range, change).await {
                    // Nothing was written, and only a write of the whole block can change that.
                    Err(VolumeError::Damaged { .. }) => {}
                    written => _ = written?,
                }
                self.flushes(&layout, &tracker, layout.all(), 0..0)
                    .for_client()
                    .await?;
            }
            return self
                .put_in_slot(&layout, &tracker, slot_offset, zeroes)
                .await;
        }
    }
}
