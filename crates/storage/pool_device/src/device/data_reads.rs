//! Reads of a volume's data. They tell a bad sector from a failure of the whole disk, also if the error comes late.
//!
//! A disk tries for 7 s or more before it reports a bad sector. A reader that has another copy does not wait that long. Its read
//! then goes on as a [`LateRead`], and only the result shows whether the disk has hung. Such a read changes nothing, so it does
//! not count as [abandoned](Device::abandoned).

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use block::join::boxed;
use block::{BlockDevice, IO_ALIGNMENT_BYTES, SECTOR_BYTES, aligned_buffer};
use bytes::BytesMut;

use super::failed_reads::{Advice, Failure, SLOW, whole_blocks};
use super::{Device, Opened};
use crate::bad_sectors::is_medium_error;
use crate::error::{BadSector, VolumeError};
use crate::label::COPY_OFFSETS_BYTES;

/// A read that takes longer than this hangs. Linux gives a command to a disk six tries of 30 s.
pub const LONGEST_READ: Duration = Duration::from_secs(180);
/// How often a read checks whether an earlier one of the same blocks has ended.
const CHECK_EVERY: Duration = Duration::from_millis(100);

type Read = (Result<(), VolumeError>, BytesMut);

/// A read that goes on although its caller no longer waits.
pub struct LateRead {
    range: Range<u64>,
    began: Duration,
    /// Set when it ends.
    has_met_bad_sector: OnceLock<bool>,
}

/// What has become of a [`LateRead`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LateOutcome {
    /// The disk may still answer.
    Pending,
    /// It has met a bad sector.
    BadSector,
    /// It has ended in another way, or its device is out of use by now.
    Excused,
    /// The disk has not answered within [`LONGEST_READ`].
    Hung,
}

impl<D: BlockDevice> Device<D> {
    /// As [`Device::read`]. The error [is a bad sector](VolumeError::is_bad_sector) if it can come from the medium, and the
    /// disk can still read its label.
    ///
    /// A range with a known bad block fails at once. So does a long range that has just failed slowly. The caller then reads it
    /// block by block.
    pub async fn read_data(&self, offset_bytes: u64, buf: BytesMut) -> Read {
        let range = offset_bytes..offset_bytes + buf.len() as u64;
        let has_failures = self.opened.load().failed_reads.has_any();
        let advice = match has_failures {
            true => boxed(self.advice_for(&range)).await,
            false => Advice::Read,
        };
        let began = self.clock.now();
        let (earlier, (result, buf)) = match advice {
            Advice::Read => (None, self.read(offset_bytes, buf).await),
            Advice::ReadMedium(earlier) => {
                (earlier, boxed(self.read_near_failure(&range, buf)).await)
            }
            Advice::Fail => {
                let problem = BadSector("an earlier read has failed there".into());
                return (Err(self.error("read", io::Error::other(problem))), buf);
            }
        };
        match result {
            Ok(()) => (Ok(()), buf),
            Err(error) => {
                let error = boxed(self.classify(error, range, earlier, began)).await;
                (Err(error), buf)
            }
        }
    }

    /// Says how to read a range. It first reads the [suspects](super::failed_reads) there sector by sector. It stops at the first
    /// sector that fails, because each of them stalls the disk.
    async fn advice_for(&self, range: &Range<u64>) -> Advice {
        let opened = self.opened.load_full();
        'search: for block in opened.failed_reads.suspects(range) {
            for sector in block.clone().step_by(SECTOR_BYTES) {
                let Some(earlier) = opened.failed_reads.begin_sector(sector) else {
                    break;
                };
                let began = self.clock.now();
                if let Err(error) = self.read(sector, aligned_buffer(SECTOR_BYTES)).await.0 {
                    self.classify(error, block, Some(earlier), began).await;
                    break 'search;
                }
            }
        }
        let failed_reads = &self.opened.load().failed_reads;
        match self.is_online() && !self.is_unreadable() {
            true => failed_reads.advise(range, self.clock.now()),
            false => Advice::Read,
        }
    }

    /// Reads past the page cache, which fails all blocks of a folio for one bad sector.
    async fn read_near_failure(&self, range: &Range<u64>, mut buf: BytesMut) -> Read {
        let whole = whole_blocks(range);
        let reading = self.read_medium(whole.start, (whole.end - whole.start) as usize);
        let result = reading.await.map(|blocks| {
            self.opened.load().failed_reads.note_success(&whole);
            let within = (range.start - whole.start) as usize..(range.end - whole.start) as usize;
            buf.copy_from_slice(&blocks[within]);
        });
        (result, buf)
    }

    async fn classify(
        &self,
        mut error: VolumeError,
        range: Range<u64>,
        earlier: Option<Failure>,
        began: Duration,
    ) -> VolumeError {
        let is_outage = error.is_outage();
        if let VolumeError::Device { source, .. } = &mut error
            && let Ok(opened) = self.opened("read")
            && !is_outage
            && is_medium_error(source)
        {
            let now = self.clock.now();
            let took = now.saturating_sub(began);
            // It is set first, because the requests that have waited behind this one end now.
            let before = (took >= SLOW).then(|| opened.last_slow_error.lock().replace(now));
            if !opened.reads_label().await {
                if let Some(before) = before {
                    *opened.last_slow_error.lock() = before;
                }
            } else {
                opened.failed_reads.note_failure(&range, earlier, took, now);
                *source = io::Error::new(source.kind(), BadSector(source.to_string()));
            }
        }
        error
    }

    /// As [`Device::read_data`]. After each `step` it asks `keeps_waiting`, up to [`LONGEST_READ`].
    ///
    /// # Errors
    /// The read, which goes on. It may be an earlier one of the same blocks, which is not repeated while it runs.
    pub async fn read_data_while(
        self: &Arc<Self>,
        offset_bytes: u64,
        buf: BytesMut,
        step: Duration,
        keeps_waiting: impl Fn() -> bool,
    ) -> Result<Read, Arc<LateRead>> {
        let range = whole_blocks(&(offset_bytes..offset_bytes + buf.len() as u64));
        let began = self.clock.now();
        let waited = || self.clock.now().saturating_sub(began);
        let is_patient = || keeps_waiting() && self.is_online() && waited() < LONGEST_READ;
        while let Some(late) = self.late_read_in(&range) {
            if waited() >= step && !is_patient() {
                return Err(late);
            }
            self.clock.sleep(CHECK_EVERY).await;
        }
        let device = self.clone();
        let mut reading = Box::pin(async move { device.read_data(offset_bytes, buf).await });
        loop {
            match self.clock.at_most(step, &mut reading).await {
                Some(read) => return Ok(read),
                None if is_patient() => {}
                None => break,
            }
        }
        Err(self.continue_late(range, began, async move { reading.await.0 }))
    }

    /// See [`BlockDevice::digests`]. `None` if they cannot be had within `patience`, or if a read near the range has failed.
    ///
    /// The lender reads the range, so a bad sector is remembered as after [`Device::read_data_while`]. Otherwise each new attempt
    /// would stop the disk again. No error is counted against the device, because the caller reads or overwrites the range then.
    pub async fn digests(
        self: &Arc<Self>,
        bytes: Range<u64>,
        patience: Duration,
    ) -> Option<Vec<u64>> {
        let (opened, range, began) = (
            self.opened.load_full(),
            whole_blocks(&bytes),
            self.clock.now(),
        );
        let failed_reads = &opened.failed_reads;
        if failed_reads.has_any() && failed_reads.advise(&range, began) != Advice::Read
            || self.late_read_in(&range).is_some()
        {
            return None;
        }
        let (device, blocks) = (self.clone(), range.clone());
        let mut asking = Box::pin(async move {
            match opened.inner.digests(bytes).await {
                Ok(digests) => Ok(digests),
                Err(error) => Err(device
                    .classify(device.error("read", error), blocks, None, began)
                    .await),
            }
        });
        let answer = self.clock.at_most(patience, &mut asking).await;
        if answer.is_none() {
            self.continue_late(range, began, async move { asking.await.map(drop) });
        }
        answer?.ok()
    }

    /// Lets a read go on without its caller.
    fn continue_late(
        &self,
        range: Range<u64>,
        began: Duration,
        reading: impl Future<Output = Result<(), VolumeError>> + 'static,
    ) -> Arc<LateRead> {
        let late = Arc::new(LateRead {
            range,
            began,
            has_met_bad_sector: OnceLock::new(),
        });
        let (opened, ours) = (self.opened.load_full(), late.clone());
        opened
            .late_reads
            .rcu(|all| [&all[..], std::slice::from_ref(&late)].concat());
        self.clock.detach(Box::pin(async move {
            let is_bad_sector = reading.await.is_err_and(|it| it.is_bad_sector());
            ours.has_met_bad_sector.get_or_init(|| is_bad_sector);
            let others = |it: &&Arc<LateRead>| !Arc::ptr_eq(it, &ours);
            opened
                .late_reads
                .rcu(|all| Vec::from_iter(all.iter().filter(others).cloned()));
        }));
        late
    }

    /// [`Device::read_data_while`] into a new buffer, for a caller that does not follow a late read.
    ///
    /// # Errors
    /// The outer error says that the device has not answered in time.
    pub async fn read_data_in_time(
        self: &Arc<Self>,
        offset_bytes: u64,
        length_bytes: usize,
        step: Duration,
        keeps_waiting: impl Fn() -> bool,
    ) -> Result<Result<BytesMut, VolumeError>, VolumeError> {
        let buf = aligned_buffer(length_bytes);
        let reading = self.read_data_while(offset_bytes, buf, step, keeps_waiting);
        match reading.await {
            Ok((result, buf)) => Ok(result.map(|()| buf)),
            Err(_) => Err(VolumeError::hang(self.name(), "read", step)),
        }
    }

    fn late_read_in(&self, range: &Range<u64>) -> Option<Arc<LateRead>> {
        let all = self.opened.load().late_reads.load();
        let is_inside =
            |it: &&Arc<LateRead>| range.start <= it.range.start && it.range.end <= range.end;
        all.iter().find(is_inside).cloned()
    }

    /// What has become of one of its reads.
    pub fn outcome_of(&self, read: &LateRead) -> LateOutcome {
        match read.has_met_bad_sector.get() {
            _ if !self.is_online() => LateOutcome::Excused,
            Some(true) => LateOutcome::BadSector,
            Some(false) => LateOutcome::Excused,
            None if self.clock.now() < read.began + LONGEST_READ => LateOutcome::Pending,
            None => LateOutcome::Hung,
        }
    }

    /// Whether a slow read has met a bad sector since that time. Most disks do nothing else while they try to read a bad sector.
    pub fn has_slow_error_since(&self, time: Duration) -> bool {
        let last = *self.opened.load().last_slow_error.lock();
        last.is_some_and(|last| time <= last)
    }
}

impl<D: BlockDevice> Opened<D> {
    /// Whether the disk itself returns either copy of the label.
    async fn reads_label(&self) -> bool {
        for offset_bytes in COPY_OFFSETS_BYTES {
            let buf = aligned_buffer(IO_ALIGNMENT_BYTES);
            if self
                .inner
                .read_past_cache(offset_bytes, buf)
                .await
                .0
                .is_ok()
            {
                return true;
            }
        }
        false
    }
}
