//! Compares the regions of a volume, several at a time.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::yield_now;
use futures_util::{FutureExt, StreamExt, stream};
use job_engine::{InFlight, Job, Stopped, run_pieces};
use pool_config::{Findings, Plex, StoreKind, VerificationRecord, VerifyOptions, VolumeRecord};
use pool_model::{DamagedRange, Mismatch};
use uuid::Uuid;
use volume::Volume;
use volume::damage::{absent_copies, mark_text};
use volume::regions::compare::{Compared, Repair};
use volume::thin::SlabContent;

use crate::pool::jobs::error::JobError;
use crate::pool::keeper::{self, stale_in};
use crate::pool::{Pool, PoolError, SnapshotError, filling, integrity, thin};

/// How many mismatches are listed. Further ones are only counted.
const LISTED: usize = 1000;
/// The regions in flight have this many bytes together, or there is only one.
const IN_FLIGHT_BYTES: u64 = 8 << 20;
/// A batch of regions ends after this many bytes or this time.
const BATCH_BYTES: u64 = 256 << 20;
const BATCH_TIME: Duration = Duration::from_secs(2);

/// The comparison of one volume.
pub(super) struct Comparison<'a, D: BlockDevice> {
    pool: &'a Pool<D>,
    volume: &'a Arc<Volume<D>>,
    job: &'a Job,
    options: &'a VerifyOptions,
    /// See [`copies_needed`]. A copy that is lost after the start leaves the comparison incomplete.
    copies: usize,
    /// For a slab: its tables, and the slots that were in use at the start.
    used: Option<Vec<Range<u64>>>,
    /// For a part of a larger job: the bytes before it, and those of the whole job.
    part: Option<(u64, u64)>,
    /// The volume that such a job verifies.
    reader: Option<&'a Volume<D>>,
}

/// How many complete copies a region needs to count as compared. With checksums, one is enough if no other is attached.
pub(super) fn copies_needed(record: &VolumeRecord) -> usize {
    let is_fresh = |plex: &Plex| {
        record
            .job
            .as_ref()
            .is_some_and(|job| job.fresh.contains(&plex.uuid))
    };
    let attached = record
        .plexes
        .iter()
        .filter(|plex| plex.is_attached() && !is_fresh(plex));
    match record.has_checksum_areas() {
        true => attached.count().clamp(1, 2),
        false => 2,
    }
}

impl<'a, D: BlockDevice> Comparison<'a, D> {
    pub(super) fn open(
        pool: &'a Pool<D>,
        volume: &'a Arc<Volume<D>>,
        job: &'a Job,
        options: &'a VerifyOptions,
    ) -> Result<Self, PoolError> {
        let used =
            match volume.key().is_slab() {
                true => Some(thin::map(pool).used_ranges(volume.lun()).ok_or_else(|| {
                    JobError::Copies {
                        volume: volume.record().name.clone(),
                        problem: "not compared, because its table is not read".into(),
                    }
                })?),
                false => None,
            };
        Ok(Self {
            pool,
            volume,
            job,
            options,
            copies: copies_needed(&volume.record()),
            used,
            part: None,
            reader: None,
        })
    }

    /// Makes it a part of the verification of `reader`. `part` has the bytes before it, and those of the whole job.
    pub(super) fn into_part(self, part: (u64, u64), reader: &'a Volume<D>) -> Self {
        Self {
            part: Some(part),
            reader: Some(reader),
            ..self
        }
    }

    /// The bytes of a slab that are in use.
    pub(super) fn used_bytes(&self) -> u64 {
        self.used
            .iter()
            .flatten()
            .map(|range| range.end - range.start)
            .sum()
    }

    fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        let (before_bytes, total_bytes) = self.part.unwrap_or((0, total_bytes));
        self.job
            .set_progress(before_bytes + done_bytes, total_bytes);
    }

    /// Compares from `position` on, and advances it. Returns why it ended early.
    pub(super) async fn run(
        self,
        position: &RefCell<VerificationRecord>,
    ) -> Result<Option<Stopped>, PoolError> {
        let lost_bytes = self
            .volume
            .record()
            .checksums
            .as_ref()
            .map_or(0, |it| it.lost_bytes);
        let start_again = |size_bytes| {
            let mut position = position.borrow_mut();
            (position.size_bytes, position.done_bytes, position.findings) =
                (size_bytes, 0, Findings::default());
        };
        let stopped = loop {
            let record = self.volume.record();
            if position.borrow().size_bytes != record.plex_bytes() {
                start_again(record.plex_bytes());
            }
            let done_bytes = position.borrow().done_bytes;
            self.set_progress(done_bytes, record.plex_bytes());
            if done_bytes >= record.plex_bytes() || !record.has_region_log() {
                break None;
            }
            if let Err(stopped) = self.job.ready().await {
                break Some(stopped);
            }
            let is_whole = self.batch(&record, position).await?;
            match self.job.check() {
                Err(stopped) => break Some(stopped),
                // The region log was replaced, so the regions may have other numbers now.
                Ok(()) if !is_whole => start_again(record.plex_bytes()),
                Ok(()) => {}
            }
        };
        if stopped.is_none()
            && let Err(error) = Box::pin(self.volume.mirror().verify_logs()).await
        {
            // The keeper detaches a copy whose log cannot be written.
            tracing::warn!(volume = self.volume.record().name, %error, "its region logs were not written again");
        }
        if stopped != Some(Stopped::Ended) {
            let is_complete =
                position.borrow().findings.checked_bytes >= self.volume.record().plex_bytes();
            integrity::end_verification(
                self.pool,
                self.volume,
                if is_complete { lost_bytes } else { 0 },
            )
            .await;
        }
        Ok(stopped)
    }

    /// Compares the next regions, and advances `position`. Returns whether none was stopped.
    async fn batch(
        &self,
        record: &VolumeRecord,
        position: &RefCell<VerificationRecord>,
    ) -> Result<bool, PoolError> {
        let clock = &self.pool.clock;
        let (from_bytes, until) = (position.borrow().done_bytes, clock.now() + BATCH_TIME);
        let starts = (from_bytes..record.plex_bytes().min(from_bytes + BATCH_BYTES))
            .step_by(record.region_bytes as usize);
        let starts = starts.take_while(|start| *start == from_bytes || clock.now() < until);
        // A hole needs no I/O, and must not keep the thread from its other work.
        let starts = stream::iter(starts).then(|start| yield_now().map(move |()| start));
        let regions = starts.map(|start| async move {
            let bytes = start..record.plex_bytes().min(start + record.region_bytes);
            let region = (start / record.region_bytes) as u32;
            (bytes.end, self.region(region, &bytes).await)
        });
        let in_flight = InFlight::InOrder((IN_FLIGHT_BYTES / record.region_bytes) as usize);
        let (mut has_ended, mut is_stopped) = (false, false);
        run_pieces(in_flight, regions, |(end, compared)| {
            // The position must not pass a region that was not compared.
            let is_after_gap = has_ended;
            has_ended |= !matches!(compared, Ok(Some(_)));
            match compared {
                _ if is_after_gap => {}
                Ok(Some(findings)) => {
                    let mut position = position.borrow_mut();
                    position.done_bytes = end;
                    merge(&mut position.findings, findings);
                    self.set_progress(end, record.plex_bytes());
                }
                Ok(None) => is_stopped = true,
                // The other copies were removed meanwhile.
                Err(_) if !self.volume.record().has_region_log() => {}
                Err(error) => return Err(error),
            }
            Ok(!has_ended)
        })
        .await?;
        Ok(!is_stopped)
    }

    /// `None` if the job was stopped, or the region log was replaced.
    async fn region(&self, region: u32, bytes: &Range<u64>) -> Result<Option<Findings>, PoolError> {
        let (volume, record) = (self.volume, self.volume.record());
        if region >= volume.mirror().regions() && record.has_region_log() {
            return Ok(None);
        }
        let is_complete =
            |plex: &&Plex| plex.is_attached() && !stale_in(volume, &record, plex.uuid).get(region);
        let complete: Vec<&Plex> = record.plexes.iter().filter(is_complete).collect();
        let mut findings = Findings::default();
        if complete.len() < if record.has_checksum_areas() { 1 } else { 2 } {
            return Ok(Some(findings));
        }
        if complete.len() >= self.copies {
            findings.checked_bytes = bytes.end - bytes.start;
        }
        let used = self.used_in(bytes.clone()).await?;
        if used.is_empty() {
            return Ok(Some(findings));
        }
        let believed = self
            .options
            .believe
            .and_then(|device| complete.iter().find(|plex| plex.is_on(device)));
        let mut repair = match believed {
            _ if !self.options.repair => Repair::ByChecksum,
            Some(plex) => Repair::Believing(plex.uuid),
            None => Repair::ByMajority,
        };
        // The operator accepts no block that a detached copy may have, and no damage of the other thin volumes in a slab.
        let has_detached = absent_copies(&record).next().is_some();
        if matches!(repair, Repair::Believing(_))
            && record.has_checksum_areas()
            && (has_detached || self.reader.is_some())
        {
            let mut keep_repairs = |mut compared: Compared| {
                let corrupt = std::mem::take(&mut compared.corrupt);
                compared.mismatches.retain(|it| it.repaired);
                compared.unreadable.retain(|(.., is_repaired)| *is_repaired);
                self.describe(compared, &record, &complete, &used, &mut findings);
                corrupt
            };
            let Some(first) = self.compare(region, bytes, Repair::ByChecksum).await? else {
                return Ok(None);
            };
            let corrupt = keep_repairs(first);
            let acceptable = match has_detached {
                true => Vec::new(),
                false => self.without_foreign(&corrupt),
            };
            if acceptable != corrupt {
                for range in &acceptable {
                    let Some(accepted) = self.compare(region, range, repair).await? else {
                        return Ok(None);
                    };
                    keep_repairs(accepted);
                }
                repair = Repair::ByMajority;
            }
        }
        let Some(mut compared) = self.compare(region, bytes, repair).await? else {
            return Ok(None);
        };
        // A copy that was lost in the middle of the region was not read to its end.
        let now = volume.record();
        if now.plexes.iter().filter(|plex| plex.is_attached()).count() < self.copies {
            findings.checked_bytes = 0;
        }
        let map = thin::map(self.pool);
        let is_table = |range: &mut Range<u64>| {
            record.is_slab()
                && map.locate(record.lun, range, &|_| false)
                    == Some(vec![SlabContent::Table(range.clone())])
        };
        for range in Vec::from_iter(compared.corrupt.extract_if(.., is_table)) {
            Box::pin(map.rewrite_tables(record.lun, &range)).await?;
            let plexes = complete
                .iter()
                .map(|plex| keeper::position(&record, plex.uuid))
                .collect();
            add(
                &mut findings,
                &range,
                plexes,
                true,
                "this block of its table is unreadable or fails its checksum",
            );
        }
        self.describe(compared, &record, &complete, &used, &mut findings);
        Ok(Some(findings))
    }

    /// Leaves out the blocks of a slab that belong to other thin volumes than the one that is verified.
    fn without_foreign(&self, ranges: &[Range<u64>]) -> Vec<Range<u64>> {
        let Some(reader) = self.reader.filter(|_| self.volume.key().is_slab()) else {
            return ranges.to_vec();
        };
        let reader = reader.record();
        ranges
            .iter()
            .flat_map(|range| integrity::without_foreign(self.pool, self.volume, range, &reader))
            .collect()
    }

    /// Says what guests read where the marks of lost blocks were accepted.
    fn marks_in_words(&self, range: &Range<u64>) -> String {
        let located = integrity::locate(
            self.pool,
            self.volume,
            std::slice::from_ref(range),
            None,
            None,
        );
        format!(
            "the data is lost, so guests now read the text {:?} in {}",
            mark_text(),
            DamagedRange::list(&located)
        )
    }

    /// What is wrong with a range that no attached copy has intact, and what helps.
    fn damage_in_words(&self, record: &VolumeRecord) -> &'static str {
        if absent_copies(record).next().is_some() {
            "every attached copy is unreadable or fails its checksum, and a detached one may be intact; bring it back, or remove it \
             before you accept the damage"
        } else if record.store_kind() == Some(StoreKind::Snapshots) {
            "every copy is unreadable or fails its checksum; delete the snapshots that read it"
        } else {
            "every copy is unreadable or fails its checksum; restore it from a backup, or accept it as it is"
        }
    }

    /// `None` if it was stopped.
    async fn compare(
        &self,
        region: u32,
        bytes: &Range<u64>,
        repair: Repair,
    ) -> Result<Option<Compared>, PoolError> {
        let volume = self.volume;
        let at_rest = integrity::checksums_at_rest(self.pool, volume, region).await;
        match Box::pin(volume.mirror().compare_range(
            region,
            bytes.clone(),
            repair,
            &at_rest,
            self.job,
        ))
        .await
        {
            Ok(compared) => {
                integrity::note_compared(self.pool, volume, &compared);
                Ok((!compared.stopped).then_some(compared))
            }
            Err(error) => {
                let name = volume.record().name.clone();
                // The volume may have been deleted.
                self.pool.volume(&name)?;
                let problem = format!("not compared from byte {} on: {error}", bytes.start);
                Err(JobError::Copies {
                    volume: name,
                    problem,
                }
                .into())
            }
        }
    }

    fn describe(
        &self,
        compared: Compared,
        record: &VolumeRecord,
        complete: &[&Plex],
        used: &[Range<u64>],
        findings: &mut Findings,
    ) {
        let at = |plex: &Uuid| keeper::position(record, *plex);
        let in_use = |range: &Range<u64>| {
            let parts = used
                .iter()
                .map(|it| it.start.max(range.start)..it.end.min(range.end));
            Vec::from_iter(parts.filter(|part| !part.is_empty()))
        };
        for found in compared.mismatches {
            let plexes: Vec<usize> = found.plexes.iter().map(at).collect();
            let of_marks;
            let problem = match (found.is_decided, self.options.believe) {
                _ if found.was_marked => {
                    of_marks = self.marks_in_words(&found.range);
                    &of_marks
                }
                (true, _) if found.by_checksum => {
                    "it fails its checksum, which another copy passes"
                }
                (true, Some(device))
                    if complete
                        .iter()
                        .any(|it| it.is_on(device) && found.plexes.contains(&it.uuid))
                        && record.has_checksum_areas() =>
                {
                    "every copy failed its checksum, and the trusted copy was accepted as it is"
                }
                (true, None) => "it differs from the majority of the copies",
                (true, Some(_)) => "it differs from the trusted copy",
                (false, _) => "it differs from the first complete copy, and there is no majority",
            };
            for range in in_use(&found.range) {
                if !found.is_decided {
                    findings.undecided_bytes += range.end - range.start;
                }
                add(findings, &range, plexes.clone(), found.repaired, problem);
            }
        }
        for range in self
            .without_foreign(&compared.corrupt)
            .iter()
            .flat_map(in_use)
        {
            findings.undecided_bytes += range.end - range.start;
            let plexes = complete.iter().map(|plex| at(&plex.uuid)).collect();
            let problem = self.damage_in_words(record);
            add(findings, &range, plexes, false, problem);
        }
        for (plex, range, repaired) in compared.unreadable {
            add(
                findings,
                &range,
                vec![at(&plex)],
                repaired,
                "it could not be read",
            );
        }
    }

    /// The parts of a range in which the copies must be equal. That leaves out the free slots of a snapshot store or a slab,
    /// and what is not zeroed yet.
    async fn used_in(&self, bytes: Range<u64>) -> Result<Vec<Range<u64>>, PoolError> {
        if let Some(used) = &self.used {
            let from = used.partition_point(|range| range.end <= bytes.start);
            let within = used[from..]
                .iter()
                .take_while(|range| range.start < bytes.end);
            return Ok(within
                .map(|range| range.start.max(bytes.start)..range.end.min(bytes.end))
                .collect());
        }
        if self.volume.record().zeroing().is_some() {
            let loaded = filling::load(self.pool, self.volume).await;
            return self.volume.origin().filled_within(bytes).ok_or_else(|| {
                let problem = format!("not compared: {}", loaded.err().unwrap_or_default().reason);
                JobError::Copies {
                    volume: self.volume.record().name.clone(),
                    problem,
                }
                .into()
            });
        }
        let has_slots = self.volume.key().kind == Some(StoreKind::Snapshots);
        let Some(owner) = self.pool.owner_of(self.volume).filter(|_| has_slots) else {
            return Ok(Vec::from([bytes]));
        };
        let store = owner.loaded_store().await;
        let store = store.map_err(|source| SnapshotError::Unreadable {
            volume: owner.record().name.clone(),
            source,
        })?;
        Ok(store.written_in(bytes))
    }
}

pub(super) fn add(
    findings: &mut Findings,
    range: &Range<u64>,
    plexes: Vec<usize>,
    repaired: bool,
    problem: &str,
) {
    let length_bytes = range.end - range.start;
    findings.mismatched_bytes += length_bytes;
    findings.repaired_bytes += if repaired { length_bytes } else { 0 };
    if findings.mismatches.len() < LISTED {
        findings.mismatches.push(Mismatch {
            offset_bytes: range.start,
            length_bytes,
            plexes,
            repaired,
            problem: problem.into(),
        });
    }
}

/// Adds the findings of a slab or a store, whose offsets are not those of the volume.
pub(super) fn merge_part<D: BlockDevice>(all: &mut Findings, part: &Volume<D>, mut next: Findings) {
    for mismatch in &mut next.mismatches {
        mismatch.problem = format!("in {}: {}", part.record().name, mismatch.problem);
    }
    merge(all, next);
}

pub(super) fn merge(all: &mut Findings, next: Findings) {
    all.checked_bytes += next.checked_bytes;
    all.mismatched_bytes += next.mismatched_bytes;
    all.repaired_bytes += next.repaired_bytes;
    all.undecided_bytes += next.undecided_bytes;
    all.mismatches.extend(next.mismatches);
    all.mismatches.truncate(LISTED);
}
