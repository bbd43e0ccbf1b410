//! Comparing the copies of a volume, and of its keys.

pub use pool_model::Mismatch;
use std::ops::Range;

use uuid::Uuid;

use super::JobError;
use crate::pool::keeper::stale_in;
use crate::pool::{Pool, PoolError, SnapshotError};
use block::BlockDevice;
use job_engine::Settings;
use page_store::Finding;
use pool_config::{Plex, StoreKind};
use volume::Volume;
use volume::regions::compare::Repair;

/// Mismatches that are listed at most; more are counted.
const LISTED: usize = 1000;
/// The checksums of so many bytes are stored at a time.
const SUMMED_TOGETHER_BYTES: u64 = 256 << 20;

/// What a comparison found.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    /// Bytes of the volume that were compared.
    pub checked_bytes: u64,
    /// Bytes that are not complete in all copies yet, and were left out.
    pub skipped_bytes: u64,
    /// The first thousand mismatches.
    pub mismatches: Vec<Mismatch>,
    /// Bytes that differed.
    pub mismatched_bytes: u64,
    /// Bytes that are the same now.
    pub repaired_bytes: u64,
    /// Bytes in which the copies differ and no majority or checksum says which is right.
    pub undecided_bytes: u64,
    /// What was wrong with replicas of the keys.
    pub keys: Vec<Finding>,
    /// Why no checksums were stored, although the volume is to have them.
    pub no_checksums: Option<String>,
    /// It was stopped before the end.
    pub stopped: bool,
}

impl<D: BlockDevice> Pool<D> {
    /// Compares all copies of a volume, region by region, while clients go on, and the replicas of its keys. With
    /// `repair`, what differs is made like the copy that passes the stored checksum, or else like the majority.
    /// Otherwise it is left alone. `progress` is told of the bytes that are done and of all, and says `false` to stop.
    ///
    /// # Errors
    /// [`PoolError`]; what was compared before is not told then.
    pub async fn volume_verify(
        &self,
        name: &str,
        repair: bool,
        progress: impl FnMut(u64, u64) -> bool,
    ) -> Result<Verified, PoolError> {
        self.verify(name, repair, None, progress).await
    }

    /// As [`Pool::volume_verify`] with a repair that makes all copies like the one on `device`. Where that one is not complete
    /// or cannot be read, the majority decides.
    ///
    /// # Errors
    /// As for [`Pool::volume_verify`]; [`JobError::NoSuchPlex`] when no copy that is in use is on the device.
    pub async fn volume_repair_believing(
        &self,
        name: &str,
        device: &str,
        progress: impl FnMut(u64, u64) -> bool,
    ) -> Result<Verified, PoolError> {
        let record = self.volume(name)?.record();
        let uuid = self.device_record(device).await?.uuid;
        if !record
            .plexes
            .iter()
            .any(|plex| plex.is_attached() && plex.is_on(uuid))
        {
            return Err(JobError::NoSuchPlex {
                volume: name.into(),
                which: format!("that is attached on device {device}"),
            }
            .into());
        }
        self.verify(name, true, Some(uuid), progress).await
    }

    async fn verify(
        &self,
        name: &str,
        repair: bool,
        believe: Option<Uuid>,
        mut progress: impl FnMut(u64, u64) -> bool,
    ) -> Result<Verified, PoolError> {
        let volume = self.volume(name)?;
        // The unfilled part of a clone was never zeroed, so its copies differ.
        if volume.record().filling().is_some() {
            return Err(SnapshotError::IsFilling {
                volume: name.into(),
            }
            .into());
        }
        let mut verified = Verified {
            keys: volume.private_region()?.verify(repair).await?,
            ..Verified::default()
        };
        let size_bytes = volume.size_bytes();
        if volume.record().plexes.len() <= 1 || volume.record().is_view() {
            // One copy: nothing to compare it with.
            verified.stopped = !progress(size_bytes, size_bytes);
            return Ok(verified);
        }
        let id = pool_device::fresh_uuid::fresh_uuid();
        let job = self.register_job(
            &volume,
            id,
            super::JobName::Verify,
            Settings::default(),
            &[],
        );
        let _listed = job.leave_on_drop();
        let opened = self.open_checksums(&volume).await;
        verified.no_checksums = opened.as_ref().err().map(ToString::to_string);
        let (store, mut summed) = (opened.ok().flatten(), Vec::new());
        if store.is_some() {
            // Regions that were written a moment ago get checksums too. A plex that fails is reported by the comparison.
            let _ = volume.close_clean().await;
        }
        let mut region = 0;
        while region < volume.regions() {
            let record = volume.record();
            let start = u64::from(region) * record.region_bytes;
            let length_bytes = record
                .region_bytes
                .min(record.size_bytes.saturating_sub(start));
            job.set_progress(start, record.size_bytes);
            if !progress(start, record.size_bytes) {
                verified.stopped = true;
                return Ok(verified);
            }
            let complete: Vec<&Plex> = record
                .plexes
                .iter()
                .filter(|plex| {
                    plex.is_attached() && !stale_in(&volume, &record, plex.uuid).get(region)
                })
                .collect();
            region += 1;
            if complete.len() < 2 {
                continue;
            }
            let used = self.used_in(&volume, start..start + length_bytes).await?;
            if used.is_empty() {
                verified.checked_bytes += length_bytes;
                continue;
            }
            let named = believe.and_then(|device| complete.iter().find(|plex| plex.is_on(device)));
            let how = match named {
                _ if !repair => Repair::No,
                Some(plex) => Repair::Believing(plex.uuid),
                None => Repair::ByMajority,
            };
            let pin = store.map(|_| volume.checksums().pin(region - 1));
            let stored =
                match pin.as_ref().zip(self.fitting_checksums(&volume)) {
                    Some((pin, store)) => volume
                        .stored_checksums(&store, pin)
                        .await
                        .unwrap_or_else(|error| {
                            verified.no_checksums = Some(error.to_string());
                            None
                        }),
                    None => None,
                };
            let compared = match volume
                .compare_region(region - 1, how, stored.as_deref().unwrap_or_default(), &job)
                .await
            {
                Ok(compared) => compared,
                // The other copies were removed meanwhile: nothing is left to compare with.
                Err(_) if volume.record().plexes.len() == 1 => break,
                Err(error) => {
                    // Deleted meanwhile, perhaps.
                    self.volume(&volume.record().name)?;
                    return Err(JobError::Copies {
                        volume: name.into(),
                        problem: format!("not compared from byte {start} on: {error}"),
                    }
                    .into());
                }
            };
            if compared.stopped && job.check().is_err() {
                verified.stopped = true;
                return Ok(verified);
            }
            if compared.stopped {
                // The volume has grown: its regions may have other numbers now.
                region = 0;
                verified = Verified {
                    keys: std::mem::take(&mut verified.keys),
                    ..Verified::default()
                };
                continue;
            }
            verified.checked_bytes += length_bytes;
            let sums: Option<Vec<u32>> = compared.sums.into_iter().collect();
            summed.extend(pin.zip(sums.filter(|sums| Some(sums) != stored.as_ref())));
            if let Some(store) =
                store.filter(|_| summed.len() as u64 * record.region_bytes >= SUMMED_TOGETHER_BYTES)
            {
                self.keep_checksums(&volume, store, &std::mem::take(&mut summed))
                    .await?;
            }
            let at = |plex: &Uuid| crate::pool::keeper::position(&record, *plex);
            for found in compared.mismatches {
                let plexes: Vec<usize> = found.plexes.iter().map(at).collect();
                let what = match (found.is_decided, believe) {
                    (true, _) if found.by_checksum => {
                        "it fails its checksum, which another copy passes"
                    }
                    (true, None) => "it differs from the majority of the copies",
                    (true, Some(_)) => "it differs from the trusted copy",
                    (false, _) => {
                        "it differs from the first complete copy, and there is no majority"
                    }
                };
                for range in within(&found.range, &used) {
                    if !found.is_decided {
                        verified.undecided_bytes += range.end - range.start;
                    }
                    verified.add(&range, plexes.clone(), found.repaired, what);
                }
            }
            for range in compared.corrupt {
                verified.undecided_bytes += range.end - range.start;
                let plexes = complete.iter().map(|plex| at(&plex.uuid)).collect();
                verified.add(&range, plexes, false, "every copy fails its checksum; restore it from a backup, or accept it as it is");
            }
            for (plex, range, repaired) in compared.unreadable {
                verified.add(&range, vec![at(&plex)], repaired, "it could not be read");
            }
        }
        if let Some(store) = store {
            self.keep_checksums(&volume, store, &summed).await?;
        }
        let size_bytes = volume.size_bytes();
        verified.skipped_bytes = size_bytes.saturating_sub(verified.checked_bytes);
        verified.stopped = !progress(size_bytes, size_bytes);
        Ok(verified)
    }

    /// The parts of a range in which the copies must be equal. That leaves out the free slots of a store of snapshots.
    async fn used_in(
        &self,
        volume: &Volume<D>,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>, PoolError> {
        let has_slots = volume.key().kind == Some(StoreKind::Snapshots);
        let Some(owner) = self.owner_of(volume).filter(|_| has_slots) else {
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

/// The parts of `range` that lie in one of `used`.
fn within(range: &Range<u64>, used: &[Range<u64>]) -> impl Iterator<Item = Range<u64>> {
    used.iter()
        .map(move |it| it.start.max(range.start)..it.end.min(range.end))
        .filter(|part| !part.is_empty())
}

impl Verified {
    fn add(&mut self, range: &Range<u64>, plexes: Vec<usize>, repaired: bool, problem: &str) {
        let length_bytes = range.end - range.start;
        self.mismatched_bytes += length_bytes;
        if repaired {
            self.repaired_bytes += length_bytes;
        }
        if self.mismatches.len() < LISTED {
            self.mismatches.push(Mismatch {
                offset_bytes: range.start,
                length_bytes,
                plexes,
                repaired,
                problem: problem.into(),
            });
        }
    }
}
