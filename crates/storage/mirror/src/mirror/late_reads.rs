//! Reads that a plex has not answered in time.
//!
//! Such a read goes on, and its plex stays attached. Guests read from the other plexes meanwhile. The keeper acts on the outcome:
//! it rewrites the range of a guest's read that has met a bad sector, and reports a plex that has hung. A write finds a hang much
//! sooner.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use block::{BlockDevice, aligned_buffer};
use bytes::BytesMut;
use parking_lot::Mutex;
use pool_device::device::{Device, LateOutcome, LateRead};
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::reports::{Report, Trouble};
use super::{HANG_LIMIT, Layout, Mirror, Plexes};
use crate::layer::Read;
use crate::translate::Area;

/// How long a rewrite waits for a plex that a write has detached while its disk was trying to read.
const REWRITE_WITHIN: Duration = Duration::from_secs(600);
/// The most late reads of a volume that are followed.
const MOST: usize = 1024;

/// Who reads, and so how long a plex gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    /// A guest that has another plex to ask. The range is rewritten if the read fails later.
    Guest,
    /// Anybody else who has another plex to ask.
    Brief,
    /// Somebody who looks for the bad blocks of each plex. It waits for a disk that has just reported a late error.
    Searching,
    /// No other plex has the data, so this waits for a late error too.
    Patient,
}

struct Late<D> {
    plex: Uuid,
    device: Arc<Device<D>>,
    read: Arc<LateRead>,
    /// The bytes of the volume to rewrite after a failure.
    range: Option<Range<u64>>,
    since: Duration,
}

/// The late reads of a volume that the keeper has not dealt with.
pub(super) struct LateReads<D> {
    /// Every read of a mirror loads this.
    has_any: AtomicBool,
    all: Mutex<Vec<Arc<Late<D>>>>,
}

impl<D> Default for LateReads<D> {
    fn default() -> Self {
        LateReads {
            has_any: AtomicBool::new(false),
            all: Mutex::default(),
        }
    }
}

impl<D> LateReads<D> {
    fn change(&self, change: impl FnOnce(&mut Vec<Arc<Late<D>>>)) {
        let mut all = self.all.lock();
        change(&mut all);
        self.has_any.store(!all.is_empty(), SeqCst);
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Reads an area of the plex at `index` of the layout. `None` if the plex is late.
    pub(super) async fn read_in_time(
        &self,
        layout: &Layout<D>,
        (index, area): (usize, Area),
        offset_bytes: u64,
        buf: BytesMut,
        reader: Reader,
    ) -> Option<Read> {
        let (range, is_late) = (
            offset_bytes..offset_bytes + buf.len() as u64,
            Cell::new(false),
        );
        let lately = self.clock.now().saturating_sub(2 * HANG_LIMIT);
        let read = async |device: &Arc<Device<D>>, at: u64, buf: BytesMut| {
            let length = buf.len();
            let keeps_waiting = || {
                let is_searching =
                    reader == Reader::Searching && device.has_slow_error_since(lately);
                (reader == Reader::Patient || is_searching) && !self.is_closed()
            };
            let reading = device.read_data_while(at, buf, HANG_LIMIT, keeps_waiting);
            reading.await.unwrap_or_else(|read| {
                is_late.set(true);
                self.note_late(Late {
                    plex: layout.plexes[index].uuid,
                    device: device.clone(),
                    read,
                    range: (reader == Reader::Guest).then(|| range.clone()),
                    since: self.clock.now(),
                });
                // The device still owns the old buffer.
                (Err(self.late_error()), aligned_buffer(length))
            })
        };
        let read = layout.read_with(area, offset_bytes, buf, &read).await;
        (!is_late.get()).then_some(read)
    }

    /// [`Mirror::read_in_time`] into a new buffer. A plex that is late gives an error for which [`VolumeError::is_hang`] holds.
    pub(super) async fn read_area(
        &self,
        layout: &Layout<D>,
        place: (usize, Area),
        range: Range<u64>,
        is_last: bool,
    ) -> Result<BytesMut, VolumeError> {
        let reader = match is_last {
            true => Reader::Patient,
            false => Reader::Brief,
        };
        self.read_area_as(layout, place, range, reader).await
    }

    /// [`Mirror::read_area`] for any reader.
    pub(super) async fn read_area_as(
        &self,
        layout: &Layout<D>,
        place: (usize, Area),
        range: Range<u64>,
        reader: Reader,
    ) -> Result<BytesMut, VolumeError> {
        // Huge pages that are used again: a fresh buffer costs a page fault and a disk segment for each 4 KiB.
        let buf = buffers::to_fill((range.end - range.start) as usize);
        let read = self.read_in_time(layout, place, range.start, buf, reader);
        let (result, buf) = read.await.ok_or_else(|| self.late_error())?;
        result.map(|()| buf)
    }

    fn late_error(&self) -> VolumeError {
        let device = format!("of volume {}", self.record().name);
        VolumeError::hang(device, "read", HANG_LIMIT)
    }

    fn note_late(&self, late: Late<D>) {
        self.late_reads.change(|all| {
            let is_same =
                |it: &Arc<Late<D>>| Arc::ptr_eq(&it.read, &late.read) && it.range == late.range;
            if all.len() < MOST && !all.iter().any(is_same) {
                all.push(Arc::new(late));
            }
        });
        self.mark_changed();
    }

    /// The plexes that readers should ask last.
    pub(super) fn late_plexes(&self, layout: &Layout<D>) -> Plexes {
        if !self.has_late_reads() {
            return layout.avoided();
        }
        let all = self.late_reads.all.lock();
        layout.avoided() | layout.select(|plex| all.iter().any(|it| it.plex == plex.uuid))
    }

    /// Whether an attached plex may still answer a late read.
    pub(super) fn awaits_late_read(&self) -> bool {
        let is_awaited = |it: &Arc<Late<D>>| {
            it.device.outcome_of(&it.read) == LateOutcome::Pending && self.takes_part(it.plex)
        };
        self.late_reads.all.lock().iter().any(is_awaited)
    }

    /// Whether [`Mirror::follow_late_reads`] has work, now or later.
    pub fn has_late_reads(&self) -> bool {
        self.late_reads.has_any.load(SeqCst)
    }

    /// Acts on the late reads whose outcome is known. Its writes wait for the keeper, like those of a guest.
    pub async fn follow_late_reads(&self) {
        let all = self.late_reads.all.lock().clone();
        for late in all {
            let is_done = match (late.device.outcome_of(&late.read), &late.range) {
                (LateOutcome::Pending, _) => false,
                (LateOutcome::Excused, _) | (LateOutcome::BadSector, None) => true,
                (LateOutcome::BadSector, Some(range)) => {
                    self.rewrite(late.plex, range, true).await
                        || self.clock.now() > late.since + REWRITE_WITHIN
                }
                (LateOutcome::Hung, _) => {
                    late.device.count_hang();
                    self.report(Report {
                        volume: self.uuid,
                        plex: late.plex,
                        device: Some(late.device.uuid()),
                        regions: 0..0,
                        what: Trouble::Hung {
                            seconds: HANG_LIMIT.as_secs(),
                        },
                    });
                    true
                }
            };
            if is_done {
                self.late_reads
                    .change(|all| all.retain(|it| !Arc::ptr_eq(it, &late)));
            }
        }
    }
}
