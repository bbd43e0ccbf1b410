//! The work that a device has done, and what the data path does about a device that is slow (decision 36).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use block::BlockDevice;
use diagnosis::pace::Sample;
use figures::Kind;
use parking_lot::Mutex;
use uuid::Uuid;

use super::Device;

/// How often a waiting operation checks whether its device hangs.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// What is wrong with a device that is still in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceTrouble {
    /// Its reads fail, including those of its label.
    Unreadable,
    /// It is far slower than it was, or than another device of the pool.
    Slow {
        /// The time that it needs for a request now.
        takes: Duration,
        /// The best time of all data devices.
        best: Duration,
    },
    /// It has held up writes, so its copies are detached.
    LeftOut {
        /// For how much longer at least.
        rest: Duration,
    },
}

/// What the users of a device should know about it now.
#[derive(Clone, Copy, Debug, Default)]
pub struct Diagnosis {
    /// Reads should go to another copy, if there is one.
    pub is_avoided: bool,
    /// Its load explains a long wait, so a request that lags is not stuck.
    pub is_loaded: bool,
    /// It has requests, and has completed none for seconds.
    pub hangs: bool,
    /// What an operator is told.
    pub trouble: Option<DeviceTrouble>,
}

#[derive(Default)]
pub(super) struct Progress {
    zeroing_bytes: AtomicU64,
    /// Each read of a mirror loads this copy of [`Diagnosis::is_avoided`].
    is_avoided: AtomicBool,
    diagnosis: Mutex<Diagnosis>,
}

/// Counts bytes that are being zeroed, until it is dropped.
pub(super) struct Zeroing<'a>(&'a AtomicU64, u64);

impl Progress {
    pub(super) fn zeroing(&self, bytes: u64) -> Zeroing<'_> {
        self.zeroing_bytes.fetch_add(bytes, Relaxed);
        Zeroing(&self.zeroing_bytes, bytes)
    }
}

impl Drop for Zeroing<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

impl<D: BlockDevice> Device<D> {
    /// All that it has done so far, and what it is doing. A flush counts as two requests, because it makes a hard disk seek and
    /// write. `elapsed` is not set.
    pub fn work(&self) -> Sample {
        let (done, opened) = (self.done.totals(), self.opened.load());
        let (probes, probes_took) = opened.probes.lock().done;
        let (checks, checks_took) = opened.probes.lock().checks;
        Sample {
            elapsed: Duration::ZERO,
            requests: done.timed.iter().sum::<u64>()
                + done.timed[Kind::Flush as usize]
                + 2 * probes,
            checks,
            bytes: done.bytes,
            took: done.took + probes_took + checks_took,
            has_requests: opened.inner.in_flight() > 0,
            zeroing_bytes: self.progress.zeroing_bytes.load(Relaxed),
        }
    }

    /// For each set of devices whose queues it [keeps](Device::queues_of), how long the oldest write has waited.
    pub fn write_waits(&self) -> Vec<(BTreeSet<Uuid>, Duration)> {
        let all = self.queues.lock();
        Vec::from_iter(all.iter().map(|(set, it)| (set.clone(), it.write_wait())))
    }

    /// What is wrong with it.
    pub fn trouble(&self) -> Option<DeviceTrouble> {
        let unreadable = self.is_unreadable().then_some(DeviceTrouble::Unreadable);
        unreadable
            .or(self.diagnosis().trouble)
            .filter(|_| self.is_online())
    }

    /// Runs `operation`, but abandons it if the device hangs. This is for work that can be left out or done later.
    pub async fn unless_hung<T>(&self, operation: impl Future<Output = T>) -> Option<T> {
        let hung = async {
            while !self.diagnosis().hangs {
                self.clock.sleep(CHECK_EVERY).await;
            }
            None
        };
        futures_lite::future::or(hung, async { Some(operation.await) }).await
    }
}

impl<D> Device<D> {
    /// The last diagnosis.
    pub fn diagnosis(&self) -> Diagnosis {
        *self.progress.diagnosis.lock()
    }

    /// Replaces the diagnosis.
    pub fn set_diagnosis(&self, diagnosis: Diagnosis) {
        *self.progress.diagnosis.lock() = diagnosis;
        self.progress
            .is_avoided
            .store(diagnosis.is_avoided, Relaxed);
    }

    /// See [`Diagnosis::is_avoided`].
    #[inline]
    pub fn is_avoided(&self) -> bool {
        self.progress.is_avoided.load(Relaxed)
    }
}
