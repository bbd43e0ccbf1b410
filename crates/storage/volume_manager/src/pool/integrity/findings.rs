//! Deals with what reads, copies and verifications have found: it repairs copies, records events, and stores the damage in the
//! records, so that the next server knows it.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::boxed;
use job_engine::{Pace, in_background};
use pool_config::{ChecksumsRecord, StoreKind, VolumeRecord};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;
use volume::checksums::{Finding, FindingKind};
use volume::chunks::{merged, without};
use volume::regions::compare::{Compared, Repair};
use volume::regions::copy::CHUNK_BYTES;
use volume::translate::Area;

use super::{Due, RETRY, copies_error, length_of, locate, settled};
use crate::pool::keeper::position;
use crate::pool::{Feature, Pool, PoolError, maps, thin};

/// The most damaged ranges in an event.
pub(super) const EVENT_RANGES: usize = 16;
/// The most MiBs of a volume that wait for a repair. A verification finds the others.
const REPAIRS: usize = 16_384;
/// The most MiBs that are repaired before the events and the record get their turn.
const REPAIRS_AT_ONCE: usize = 64;
/// The least time between two rounds of events of one volume.
const QUIET: Duration = Duration::from_secs(30);
/// How many volumes record events in that time.
const VOLUMES_AT_ONCE: u32 = 20;
/// The least time between two commits for one volume.
const REST: Duration = Duration::from_secs(1);

/// Some ranges for an event.
#[derive(Default)]
struct Batch {
    size_bytes: u64,
    first: Vec<Range<u64>>,
}

impl Batch {
    fn add(&mut self, range: Range<u64>) {
        self.size_bytes += range.end - range.start;
        if self.first.len() < EVENT_RANGES {
            self.first.push(range);
        }
    }
}

/// The findings of one volume that wait for their events.
#[derive(Default)]
pub(super) struct Unreported {
    /// By device.
    repaired: BTreeMap<Uuid, Batch>,
    damaged: Batch,
    lost_bytes: u64,
    quiet_until: Duration,
}

impl Unreported {
    fn is_empty(&self) -> bool {
        self.repaired.is_empty() && self.damaged.size_bytes == 0 && self.lost_bytes == 0
    }
}

/// Limits the events of the whole pool. A dying disk can damage all its volumes at once.
#[derive(Default)]
pub(super) struct EventBudget {
    until: Duration,
    used: u32,
}

impl EventBudget {
    fn take(&mut self, now: Duration) -> bool {
        if now >= self.until {
            (self.until, self.used) = (now + QUIET, 0);
        }
        let is_left = self.used < VOLUMES_AT_ONCE;
        self.used += u32::from(is_left);
        is_left
    }
}

/// The pace of a repair of a few blocks, which is part of no job.
pub(super) struct AtOnce;

impl Pace for AtOnce {
    type Permit = ();

    async fn permit(&self, _: u64) -> Option<()> {
        Some(())
    }
}

pub(super) fn recorded_damage(record: &VolumeRecord) -> Vec<Range<u64>> {
    let ranges = record.checksums.iter().flat_map(|it| it.damage());
    let within = |it: Range<u64>| it.start..it.end.min(record.plex_bytes());
    merged(ranges.map(within))
}

fn is_pinned(record: &VolumeRecord) -> bool {
    record.checksums.as_ref().is_some_and(|it| it.pinned)
}

fn is_carried_over(record: &VolumeRecord) -> bool {
    record.checksums.as_ref().is_some_and(|it| it.carried_over)
}

/// The parts of `ranges` that `others` lack. Both are sorted.
pub(super) fn difference(ranges: &[Range<u64>], others: &[Range<u64>]) -> Vec<Range<u64>> {
    let rest = |range: &Range<u64>| {
        let after = others[others.partition_point(|it| it.end <= range.start)..].iter();
        let within = after
            .take_while(|it| it.start < range.end)
            .map(|it| it.start.max(range.start)..it.end.min(range.end));
        without(range.clone(), within.collect())
    };
    ranges.iter().flat_map(rest).collect()
}

pub(super) fn chunks_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / CHUNK_BYTES..bytes.end.div_ceil(CHUNK_BYTES)
}

/// Takes the findings of the data path, and wakes their volumes.
pub fn take_findings<D: BlockDevice>(pool: &Pool<D>) {
    settled::report_settled(pool);
    let (findings, dropped) = pool.keeper.reports().take_findings();
    if dropped > 0 {
        tracing::warn!(
            dropped,
            "checksums have found more damage than the events list"
        );
    }
    for Finding {
        volume,
        range,
        kind,
    } in findings
    {
        let Some(volume) = pool.volume_with(volume) else {
            continue;
        };
        match kind {
            FindingKind::Repaired { device, .. } => note_repaired(pool, &volume, device, range),
            FindingKind::NotRepaired { .. } => {
                let to_repair = &mut super::known(pool, &volume).to_repair;
                let room = REPAIRS.saturating_sub(to_repair.len());
                to_repair.extend(chunks_of(&range).take(room));
            }
            // The device has counted the error, and the data is intact.
            FindingKind::Transient { .. } => {}
            // The volume lists it.
            FindingKind::Damaged => {}
            FindingKind::Unprotected => note_lost(pool, &volume, range.end - range.start),
        }
        volume.mark_changed();
    }
}

/// Whether the recorded damage can be pinned. Servers up to version 0.2.0 write without regard to pins, and they are the ones
/// that lack this feature.
fn may_pin<D: BlockDevice>(pool: &Pool<D>) -> bool {
    pool.may_write(Feature::DuplicateMetadata)
}

fn note_repaired<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    device: Uuid,
    range: Range<u64>,
) {
    pool.keeper.integrity.counters.lock().repaired_bytes += range.end - range.start;
    super::known(pool, volume)
        .unreported
        .repaired
        .entry(device)
        .or_default()
        .add(range);
}

/// Notes that some data was unprotected for a while.
pub fn note_lost<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>, bytes: u64) {
    pool.keeper.integrity.counters.lock().lost_bytes += bytes;
    let mut known = super::known(pool, volume);
    known.unreported.lost_bytes += bytes;
    known.unrecorded_bytes += bytes;
    known.left_bytes = 0;
}

/// Notes the rot and the bad sectors that a comparison has repaired.
pub fn note_compared<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>, compared: &Compared) {
    let mismatches = compared.mismatches.iter();
    let rot = mismatches
        .filter(|it| it.by_checksum && it.repaired)
        .flat_map(|it| it.plexes.iter().map(|plex| (*plex, it.range.clone())));
    for (plex, range) in rot.chain(rewritten_sectors(compared)) {
        let area = Area::Public {
            plex: position(&volume.record(), plex),
        };
        let places = volume.map().translate(area, range.start, 1);
        if let Some(place) = places.iter().flatten().next() {
            note_repaired(pool, volume, place.device, range);
        }
        volume.mark_changed();
    }
}

fn rewritten_sectors(compared: &Compared) -> impl Iterator<Item = (Uuid, Range<u64>)> {
    let repaired = compared
        .unreadable
        .iter()
        .filter(|(.., repaired)| *repaired);
    repaired.map(|(plex, range, _)| (*plex, range.clone()))
}

/// Whether [`attend_to_findings`] has something to do.
pub fn are_findings_due<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> Due {
    let Some(status) = volume.mirror().checksum_status() else {
        // It has no checksums, or it is not served. Rewritten sectors still get their event.
        if let Some(due) = repairs_due(pool, volume) {
            return Due::at(due, now);
        }
        if volume.record().checksums.is_none() && !volume.mirror().stays_dirty() {
            pool.keeper.integrity.forget(volume.uuid());
        }
        return Due::No;
    };
    let (recorded, mut known) = (
        recorded_damage(&volume.record()),
        super::known(pool, volume),
    );
    if recorded.is_empty() {
        known.rechecked = Arc::downgrade(volume);
    }
    let record = volume.record();
    let attached = record.plexes.iter().filter(|plex| plex.is_attached());
    let copies = attached.map(|it| {
        (
            it.checksums.as_ref().map(|area| area.attachment),
            volume.mirror().stale_count(it.uuid) == 0,
        )
    });
    let copies = Vec::from_iter(copies);
    let before = std::mem::replace(&mut known.copies, copies);
    if !before.is_empty() && known.copies.iter().any(|copy| !before.contains(copy)) {
        // A copy that has returned may have the blocks intact.
        known
            .to_repair
            .extend(status.damaged.iter().flat_map(chunks_of));
    }
    let is_unlocated = volume.key().kind == Some(StoreKind::Snapshots)
        && known.saved.is_none()
        && !known.damaged.is_empty();
    let has_work = known.rechecked.as_ptr() != Arc::as_ptr(volume)
        || !known.to_repair.is_empty()
        || known.damaged != status.damaged
        || status.damaged != recorded
        || is_pinned(&record) != (may_pin(pool) && !recorded.is_empty())
        || is_carried_over(&record)
        || known.unrecorded_bytes > 0
        || is_unlocated;
    match (has_work, known.unreported.is_empty()) {
        (true, _) => Due::at(known.findings_due, now),
        (false, false) => Due::at(known.findings_due.max(known.unreported.quiet_until), now),
        (false, true) => Due::No,
    }
}

/// When the event is due for the repairs in a volume.
fn repairs_due<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Option<Duration> {
    let all = pool.keeper.integrity.volumes.lock();
    let known = all.get(&volume.uuid())?;
    let due = known.findings_due.max(known.unreported.quiet_until);
    (!known.unreported.repaired.is_empty()).then_some(due)
}

/// Repairs what is due, records the events, and stores the damage. A failure is tried again later.
pub async fn attend_to_findings<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) {
    let turn = super::known(pool, volume).turn.clone();
    let _turn = turn.lock_arc().await;
    if !volume.record().has_checksum_areas() {
        record_events(pool, volume).await;
        super::known(pool, volume).findings_due = pool.clock.now() + REST;
        return;
    }
    let repaired = in_background(boxed(repair(pool, volume))).await;
    note_damage(pool, volume).await;
    record_events(pool, volume).await;
    let done = repaired.and(boxed(store_findings(pool, volume)).await);
    if let Err(error) = &done {
        tracing::warn!(volume = volume.record().name, %error, "the findings of its checksums are dealt with later");
    }
    let mut known = super::known(pool, volume);
    let rest = match &done {
        Ok(()) if known.to_repair.is_empty() => REST,
        Ok(()) => Duration::ZERO,
        Err(_) => RETRY,
    };
    known.findings_due = pool.clock.now() + rest;
}

async fn repair<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) -> Result<(), PoolError> {
    let damaged = || {
        volume
            .mirror()
            .checksum_status()
            .map(|it| it.damaged)
            .unwrap_or_default()
    };
    if super::known(pool, volume).rechecked.as_ptr() != Arc::as_ptr(volume) {
        let recorded = recorded_damage(&volume.record());
        let mut explained = Vec::new();
        for chunk in std::collections::BTreeSet::from_iter(recorded.iter().flat_map(chunks_of)) {
            explained.extend(verify_chunk(pool, volume, chunk).await?);
        }
        explained.extend(damaged());
        // A guest has overwritten the rest, or was about to when the server crashed. Nothing tells which.
        let gone_bytes = length_of(&difference(&recorded, &merged(explained)));
        if gone_bytes > 0 && !volume.record().is_computing_checksums() {
            note_lost(pool, volume, gone_bytes);
        }
        let mut known = super::known(pool, volume);
        (known.rechecked, known.damaged, known.saved) = (Arc::downgrade(volume), recorded, None);
    }
    for _ in 0..REPAIRS_AT_ONCE {
        let Some(chunk) = super::known(pool, volume).to_repair.pop_first() else {
            break;
        };
        let verified = verify_chunk(pool, volume, chunk).await;
        verified.inspect_err(|_| _ = super::known(pool, volume).to_repair.insert(chunk))?;
    }
    if volume.key().is_slab() {
        let news = difference(&damaged(), &super::known(pool, volume).damaged);
        for range in news {
            thin::map(pool).rewrite_tables(volume.lun(), &range).await?;
        }
    } else if volume.is_store() {
        let news = difference(&damaged(), &super::known(pool, volume).damaged);
        boxed(maps::verify(pool, volume, &news, &AtOnce)).await?;
    }
    Ok(())
}

/// Returns what it has repaired.
pub(super) async fn verify_chunk<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    chunk: u64,
) -> Result<Vec<Range<u64>>, PoolError> {
    let (record, start) = (volume.record(), chunk * CHUNK_BYTES);
    if start >= record.plex_bytes() || !record.has_checksum_areas() {
        return Ok(Vec::new());
    }
    let region = (start / record.region_bytes) as u32;
    let comparing =
        volume
            .mirror()
            .compare_range(region, start..start + 1, Repair::ByChecksum, &[], &AtOnce);
    let compared = boxed(comparing).await.map_err(copies_error(volume))?;
    note_compared(pool, volume, &compared);
    match compared.stopped {
        true => Err(crate::pool::jobs::JobError::Changed {
            volume: record.name.clone(),
        }
        .into()),
        false => {
            let rot = compared.mismatches.iter().filter(|it| it.repaired);
            let sectors = rewritten_sectors(&compared).map(|(_, range)| range);
            Ok(rot.map(|it| it.range.clone()).chain(sectors).collect())
        }
    }
}

/// Takes over the damage that the volume lists now.
async fn note_damage<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) {
    let damaged = super::damaged_in(pool, volume);
    let is_known = {
        let known = super::known(pool, volume);
        known.damaged == damaged && known.saved.is_some()
    };
    if is_known {
        return;
    }
    let saved = locate::saved_in(pool, volume, &damaged).await;
    let recorded = recorded_damage(&volume.record());
    let mut known = super::known(pool, volume);
    let news = difference(&difference(&damaged, &known.damaged), &recorded);
    pool.keeper.integrity.counters.lock().damaged_bytes += length_of(&news);
    news.into_iter()
        .for_each(|range| known.unreported.damaged.add(range));
    (known.damaged, known.saved) = (damaged, saved);
    drop(known);
    if volume.key().is_slab() {
        // Health describes only the volumes that are marked.
        let readers = thin::readers_of(pool, &[volume.lun()].into());
        readers.iter().for_each(|reader| reader.mark_changed());
    }
}

async fn record_events<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) {
    let now = pool.clock.now();
    let found = {
        let unreported = &mut super::known(pool, volume).unreported;
        if unreported.is_empty()
            || now < unreported.quiet_until
            || !pool.keeper.integrity.budget.lock().take(now)
        {
            return;
        }
        let found = take(unreported);
        unreported.quiet_until = now + QUIET;
        found
    };
    let locate = async |ranges: Vec<Range<u64>>| {
        let ranges = merged(ranges);
        let saved = locate::saved_in(pool, volume, &ranges).await;
        let mut located = locate::locate(pool, volume, &ranges, saved.as_deref(), None);
        located.truncate(EVENT_RANGES);
        located
    };
    let (keeper, name) = (&pool.keeper, || volume.record().name.clone());
    for (device, Batch { size_bytes, first }) in found.repaired {
        let known = pool
            .inner
            .published()
            .records
            .get(&device)
            .map(|it| it.name.clone());
        let (device, ranges) = (
            known.unwrap_or_else(|| device.to_string()),
            locate(first).await,
        );
        keeper.record_event(PoolEvent::BlocksRepaired {
            volume: name(),
            device,
            size_bytes,
            ranges,
        });
    }
    if let Batch {
        size_bytes: size_bytes @ 1..,
        first,
    } = found.damaged
    {
        let ranges = locate(first).await;
        keeper.record_event(PoolEvent::BlocksDamaged {
            volume: name(),
            size_bytes,
            ranges,
        });
    }
    if found.lost_bytes > 0 {
        keeper.record_event(PoolEvent::ChecksumsLost {
            volume: name(),
            size_bytes: found.lost_bytes,
        });
    }
}

async fn store_findings<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), PoolError> {
    let mut damaged = super::known(pool, volume).damaged.clone();
    if damaged.len() > volume::damage::LISTED_RANGES {
        // Guests have split the recorded ranges. Those stay as they are, so that no damaged block loses its pin.
        damaged = recorded_damage(&volume.record());
    }
    let stored = boxed(store_damage(pool, volume, &damaged)).await;
    if matches!(stored, Err(PoolError::ConfigFull { .. })) {
        // What is recorded stays. The others are stored when there is room again.
        let recorded = recorded_damage(&volume.record());
        let news = difference(&damaged, &recorded);
        let (left, most) = (
            difference(&damaged, &news),
            recorded.len().max(ChecksumsRecord::FIRST_RANGES),
        );
        let mut kept = [if left.len() > most { recorded } else { left }, news].concat();
        kept.truncate(most);
        boxed(store_damage(pool, volume, &merged(kept))).await?;
    }
    stored
}

async fn store_damage<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    damaged: &[Range<u64>],
) -> Result<(), PoolError> {
    let lost_bytes = super::known(pool, volume).unrecorded_bytes;
    if volume.mirror().checksum_status().is_none() && is_carried_over(&volume.record()) {
        // It is not served, so its checksums cannot take the damage over.
        return Ok(());
    }
    // Checksums that a crash has left in doubt are pinned only after they were verified again.
    let was_pinned = is_pinned(&volume.record());
    let is_rechecked = super::known(pool, volume).rechecked.as_ptr() == Arc::as_ptr(volume);
    let (recorded, was_carried_over) = (
        recorded_damage(&volume.record()),
        is_carried_over(&volume.record()),
    );
    let pinned =
        may_pin(pool) && !damaged.is_empty() && (was_pinned || was_carried_over || is_rechecked);
    if lost_bytes == 0 && pinned == was_pinned && damaged == recorded && !was_carried_over {
        return Ok(());
    }
    let news = match (pinned, was_pinned) {
        _ if was_carried_over => damaged.to_vec(),
        (false, _) => Vec::new(),
        (true, false) => damaged.to_vec(),
        (true, true) => difference(damaged, &recorded),
    };
    boxed(volume.mirror().pin_damage(&news)).await?;
    let stored = pool.change_settings(volume, |record| {
        let size_bytes = record.plex_bytes();
        if let Some(checksums) = &mut record.checksums {
            (checksums.pinned, checksums.carried_over) = (pinned, false);
            checksums.set_damage(damaged);
            checksums.lost_bytes = size_bytes.min(checksums.lost_bytes.saturating_add(lost_bytes));
        }
        Ok(())
    });
    stored.await?;
    volume.mirror().release_pins();
    let mut known = super::known(pool, volume);
    known.unrecorded_bytes = known.unrecorded_bytes.saturating_sub(lost_bytes);
    Ok(())
}

/// Ends a verification. If it has covered everything, the `lost_bytes` that the record had at its start no longer count.
pub(in crate::pool) async fn end_verification<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    lost_bytes: u64,
) {
    if !volume.record().has_checksum_areas() {
        return;
    }
    let ended = async {
        volume
            .mirror()
            .store_checksums()
            .await
            .map_err(copies_error(volume))?;
        if lost_bytes == 0 {
            return Ok(());
        }
        let forget = |record: &mut VolumeRecord| {
            record
                .checksums
                .iter_mut()
                .for_each(|it| it.lost_bytes = it.lost_bytes.saturating_sub(lost_bytes));
            Ok(())
        };
        pool.change_settings(volume, forget).await
    };
    if let Err(error) = boxed(ended).await {
        tracing::warn!(volume = volume.record().name, %error, "the end of its verification is not stored");
    }
    take_findings(pool);
    boxed(attend_to_findings(pool, volume)).await;
}
