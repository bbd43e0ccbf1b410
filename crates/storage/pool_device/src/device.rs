//! A device of a pool: a [`BlockDevice`] with its identity, its health, and flushes that many callers share.
//!
//! **Failed devices.** After a failed flush or [`Device::fail`], every operation fails at once, because the kernel reports a
//! lost write only once. [`Device::bring_online`] replaces the block device with a newly opened one, and increments the
//! [`Device::incarnation`]. **A flush makes durable only what was written in the same incarnation.** A caller that flushes some
//! time after its writes must remember their incarnation and use [`Device::flush_since`].
//!
//! **Abandoned operations.** Dropping a future does not stop its operation, so its write may still land. [`Device::abandoned`]
//! counts such operations, including those of earlier incarnations. An abandoned flush delays later flushes until it has ended.
//! If it fails, they fail too, and so does the device.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::{Bytes, BytesMut};
use event_listener::Event;
use figures::{Figures, Kind, PerThread};
use parking_lot::Mutex;
use pin_project_lite::pin_project;
use uuid::Uuid;

use crate::error::{Outage, VolumeError};
use crate::lease::Lease;
use crate::queue::Queues;
use block::{Allocation, Batched, BlockDevice, Clock, GroupFlush};

mod computer;
mod condition;
mod counting;
mod data_reads;
mod durable;
mod failed_reads;
mod flush;
mod health;
mod identity;
mod in_use;
mod labels;
mod probes;
mod progress;
mod repairs;

use counting::Activity;
pub use data_reads::{LONGEST_READ, LateOutcome, LateRead};
use failed_reads::FailedReads;
use health::ErrorCounters;
pub use health::{DeviceErrors, DeviceHealth};
use identity::Expected;
pub use identity::{diverged, rolled_back};
use in_use::InUse;
pub use in_use::in_background;
use labels::LabelTurns;
pub use labels::{erase_label, read_label, repair_label, update_label, write_label};
pub use pool_model::FailureCause;
use probes::Probes;
use progress::Progress;
pub use progress::{DeviceTrouble, Diagnosis};
pub use repairs::Metadata;

/// A device of a pool. The object stays valid when the device fails and returns.
pub struct Device<D> {
    uuid: Uuid,
    name: ArcSwap<String>,
    path: ArcSwap<String>,
    /// Held from reading the label until it is written again.
    label_lock: async_lock::Mutex<()>,
    clock: Clock,
    opened: ArcSwap<Opened<D>>,
    /// Earlier incarnations that may still have operations in flight.
    retired: Mutex<Vec<Arc<D>>>,
    errors: ErrorCounters,
    /// Repairs that the pool has not recorded yet.
    repairs: Mutex<Vec<(Metadata, String)>>,
    last_error: ArcSwapOption<(Duration, String)>,
    /// Notified when it fails.
    failing: Event,
    in_use: InUse,
    done: PerThread,
    progress: Progress,
    /// The label and counter that it must have, once it is in a pool.
    expected: OnceLock<Arc<Expected>>,
    lease: OnceLock<Arc<Lease>>,
    queues: Mutex<BTreeMap<BTreeSet<Uuid>, Arc<Queues>>>,
}

/// One incarnation.
struct Opened<D> {
    incarnation: u64,
    inner: Arc<D>,
    /// Only one of the callers that wait for a flush has an operation on `inner`. The others can stop waiting without
    /// abandoning an operation, which would delay repairs.
    flushes: GroupFlush,
    failed: OnceLock<(FailureCause, String)>,
    is_disconnected: AtomicBool,
    activity: Activity,
    probes: Mutex<Probes>,
    label_turns: LabelTurns,
    failed_reads: FailedReads,
    /// Those that have not ended.
    late_reads: ArcSwap<Vec<Arc<LateRead>>>,
    last_slow_error: Mutex<Option<Duration>>,
}

impl<D> Opened<D> {
    fn new(incarnation: u64, inner: Arc<D>) -> Self {
        Opened {
            incarnation,
            inner,
            flushes: GroupFlush::default(),
            failed: OnceLock::new(),
            is_disconnected: AtomicBool::new(false),
            activity: Activity::default(),
            probes: Mutex::default(),
            label_turns: LabelTurns::default(),
            failed_reads: FailedReads::default(),
            late_reads: ArcSwap::default(),
            last_slow_error: Mutex::default(),
        }
    }

    /// Fails the incarnation. The first reason is kept.
    fn fail(&self, cause: FailureCause, reason: String) {
        self.failed.get_or_init(|| (cause, reason));
    }
}

pin_project! {
    /// See [`Device::timed`]. (Not an async block, which would have room for the operation twice.)
    struct Timed<'a, D, F> {
        #[pin]
        operation: F,
        device: &'a Device<D>,
        kind: Kind,
        bytes: u64,
        began: Option<Duration>,
    }
}

impl<D: BlockDevice, F: Future> Future for Timed<'_, D, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if !figures::COUNTED {
            return this.operation.poll(context);
        }
        let device = *this.device;
        let began = *this.began.get_or_insert_with(|| device.clock.now());
        let polled = this.operation.poll(context);
        if polled.is_ready() {
            let took = device.clock.now().saturating_sub(began);
            device.done.own().done(*this.kind, *this.bytes, took);
        }
        polled
    }
}

impl<D: BlockDevice> Device<D> {
    /// Wraps `inner` under its identity in the pool.
    pub fn new(uuid: Uuid, name: String, path: String, inner: Arc<D>, clock: Clock) -> Self {
        Device {
            uuid,
            name: ArcSwap::from_pointee(name),
            path: ArcSwap::from_pointee(path),
            label_lock: async_lock::Mutex::default(),
            clock,
            opened: ArcSwap::from_pointee(Opened::new(1, inner)),
            retired: Mutex::default(),
            errors: ErrorCounters::default(),
            repairs: Mutex::default(),
            last_error: ArcSwapOption::empty(),
            failing: Event::new(),
            in_use: InUse::default(),
            done: PerThread::default(),
            progress: Progress::default(),
            expected: OnceLock::new(),
            lease: OnceLock::new(),
            queues: Mutex::default(),
        }
    }

    /// Identity of the device.
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The operator's name for it.
    pub fn name(&self) -> String {
        String::clone(&self.name.load())
    }

    /// Gives it the name that the pool's configuration has for it.
    pub fn set_name(&self, name: &str) {
        self.name.store(Arc::new(name.to_owned()));
    }

    /// Where it was opened last, or where it has moved to since.
    pub fn path(&self) -> String {
        String::clone(&self.path.load())
    }

    /// Gives it the path that the pool's configuration has for it.
    pub fn set_path(&self, path: &str) {
        self.path.store(Arc::new(path.to_owned()));
    }

    /// Size in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.opened.load().inner.size_bytes()
    }

    /// Alignment in bytes of offsets, lengths and buffer addresses.
    pub fn alignment_bytes(&self) -> usize {
        self.opened.load().inner.alignment_bytes()
    }

    /// Whether it is online or failed.
    pub fn health(&self) -> DeviceHealth {
        match self.opened.load().failed.get() {
            None => DeviceHealth::Online,
            Some((_, reason)) => DeviceHealth::Failed {
                reason: reason.clone(),
            },
        }
    }

    /// The cause of its failure, or `None` while it is online.
    pub fn failure_cause(&self) -> Option<FailureCause> {
        self.opened.load().failed.get().map(|(cause, _)| *cause)
    }

    /// Whether operations are tried at all.
    pub fn is_online(&self) -> bool {
        self.opened.load().failed.get().is_none()
    }

    /// The errors since the daemon started. They survive [`Device::bring_online`].
    pub fn errors(&self) -> DeviceErrors {
        self.errors.read()
    }

    /// The statistics since the daemon started, errors included. They survive [`Device::bring_online`].
    pub fn figures(&self) -> Figures {
        let mut figures = self.done.read();
        let errors = self.errors();
        figures.of_mut(Kind::Read).errors = errors.reads;
        figures.of_mut(Kind::Write).errors = errors.writes;
        figures.of_mut(Kind::Flush).errors = errors.flushes;
        figures.of_mut(Kind::Other).errors = errors.hangs;
        figures
    }

    /// Operations that have not ended, including those of earlier incarnations.
    pub fn in_flight(&self) -> u64 {
        Self::unfinished(&self.retired.lock()) + self.opened.load().inner.in_flight()
    }

    /// Counts an operation of `bytes` with the time that it takes.
    fn timed<F: Future>(&self, kind: Kind, bytes: usize, operation: F) -> Timed<'_, D, F> {
        Timed {
            operation,
            device: self,
            kind,
            bytes: bytes as u64,
            began: None,
        }
    }

    /// The text and the age of the last error.
    pub fn last_error(&self) -> Option<(String, Duration)> {
        let last = self.last_error.load_full()?;
        Some((last.1.clone(), self.clock.now().saturating_sub(last.0)))
    }

    fn note(&self, counter: &AtomicU64, what: String) {
        ErrorCounters::count(counter);
        self.last_error
            .store(Some(Arc::new((self.clock.now(), what))));
    }

    /// Takes the device out of use. Later operations fail at once, with `reason` unless it had already failed. Operations in
    /// flight continue.
    pub fn fail(&self, reason: impl Into<String>) {
        self.fail_for(FailureCause::Other, reason);
    }

    /// As [`Device::fail`], with a cause that decides how the device may come back.
    pub fn fail_for(&self, cause: FailureCause, reason: impl Into<String>) {
        self.opened.load().fail(cause, reason.into());
        self.failing.notify(usize::MAX);
    }

    /// Fails and closes a device that leaves its pool. Remaining references start no new operation. Other programs can open the
    /// disk once the operations in flight have ended.
    pub fn leave(&self, reason: &str) {
        self.fail(reason);
        self.opened.load().inner.close();
    }

    /// Closes the block device below a failed device, so that it can be reopened ([`Device::bring_online`]).
    ///
    /// # Errors
    /// The number of operations that have not ended, abandoned ones included; at least 1 when the device has not failed.
    pub fn release(&self) -> Result<(), u64> {
        let retired = self.retired.lock();
        let opened = self.opened.load();
        let unfinished = Self::unfinished(&retired) + opened.inner.in_flight();
        if opened.failed.get().is_none() || unfinished > 0 {
            return Err(unfinished.max(1));
        }
        opened.inner.close();
        Ok(())
    }

    /// Replaces the failed block device with a newly opened one. The caller has checked the label, so it is the same medium.
    /// Earlier writes that were not flushed must be treated as lost.
    pub fn bring_online(&self, inner: Arc<D>, path: String) {
        if let Some(expected) = self.expected.get() {
            inner.check_after_reconnect(expected.clone());
        }
        let mut retired = self.retired.lock();
        let old = self.opened.load_full();
        retired.retain(|inner| inner.in_flight() > 0);
        retired.push(old.inner.clone());
        self.opened
            .store(Arc::new(Opened::new(old.incarnation + 1, inner)));
        self.path.store(Arc::new(path));
    }

    fn unfinished(retired: &[Arc<D>]) -> u64 {
        retired.iter().map(|inner| inner.in_flight()).sum()
    }

    /// See [`BlockDevice::never_block`]. It applies to the current incarnation.
    pub fn never_block(&self) {
        self.opened.load().inner.never_block();
    }

    /// The number of the incarnation, from 1. See the [module](self).
    pub fn incarnation(&self) -> u64 {
        self.opened.load().incarnation
    }

    /// The number of operations whose futures were dropped, plus all in flight in earlier incarnations. While it is not zero, a
    /// write that nobody waits for may land. It is never too low.
    pub fn abandoned(&self) -> u64 {
        if !planted::keeps(planted::Rule::AbandonedWrites) {
            return 0;
        }
        let mut retired = self.retired.lock();
        retired.retain(|inner| inner.in_flight() > 0);
        Self::unfinished(&retired) + self.opened.load().inner.abandoned()
    }

    /// Notes that a client uses the device.
    pub fn note_client(&self) {
        self.in_use.note();
    }

    /// A number that changes when a client has used the device since the last call, by any caller.
    pub fn client_uses(&self) -> u64 {
        self.in_use.ask()
    }

    /// The queues of the volumes that are on exactly these devices. The device with the lowest identity keeps them.
    pub fn queues_of(devices: &[&Self]) -> Option<Arc<Queues>> {
        let first = devices.iter().min_by_key(|it| it.uuid)?;
        let mut all = first.queues.lock();
        all.retain(|_, it| Arc::strong_count(it) > 1);
        let queues = all.entry(devices.iter().map(|it| it.uuid).collect());
        let are_cached = devices.iter().all(|it| it.answers_now());
        let new = || Arc::new(Queues::new(first.clock.clone(), are_cached));
        Some(queues.or_insert_with(new).clone())
    }

    /// The clock of its pool.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Runs `operation` for at most `limit`. On a timeout it returns `None`, counts a hang and abandons the operation: see
    /// [`Device::abandoned`].
    pub async fn within<T>(
        &self,
        limit: Duration,
        operation: impl Future<Output = T>,
    ) -> Option<T> {
        let result = self.clock.at_most(limit, operation).await;
        if result.is_none() {
            self.count_hang();
        }
        result
    }

    /// As [`Device::within`], with an error that names the operation.
    ///
    /// # Errors
    /// [`VolumeError::Device`] of the kind `TimedOut`: see [`VolumeError::is_hang`].
    pub async fn in_time<T>(
        &self,
        limit: Duration,
        name: &'static str,
        operation: impl Future<Output = T>,
    ) -> Result<T, VolumeError> {
        let result = self.within(limit, operation).await;
        result.ok_or_else(|| VolumeError::hang(self.name(), name, limit))
    }

    /// Runs `operation`, but stops waiting for it when the device is failed ([`Device::fail`]).
    ///
    /// # Errors
    /// [`VolumeError::Device`] as for [`Device::in_time`]: the operation is abandoned.
    pub async fn while_online<T>(
        &self,
        name: &'static str,
        operation: impl Future<Output = T>,
    ) -> Result<T, VolumeError> {
        let done = async { Ok(operation.await) };
        let failed = async {
            let incarnation = self.incarnation();
            loop {
                let listener = self.failing.listen();
                if !self.is_online() || self.incarnation() != incarnation {
                    self.count_hang();
                    let problem = "the device was failed before it answered";
                    return Err(self.error(name, io::Error::new(io::ErrorKind::TimedOut, problem)));
                }
                listener.await;
            }
        };
        futures_lite::future::or(done, failed).await
    }

    /// Counts an operation that its caller abandons.
    pub fn count_hang(&self) {
        self.note(&self.errors.hangs, "no answer in time".into());
    }

    /// The current incarnation, unless it has failed. This returns an `Arc` and not an `ArcSwap` guard: a thread has only a few
    /// cheap guards, and a waiting operation would hold one.
    fn opened(&self, operation: &'static str) -> Result<Arc<Opened<D>>, VolumeError> {
        let opened = self.opened.load_full();
        match opened.failed.get() {
            None => {}
            Some((_, reason)) => {
                let source = io::Error::other(Outage(format!("the device has failed: {reason}")));
                return Err(self.error(operation, source));
            }
        }
        Ok(opened)
    }

    /// Reads `buf`'s length from `offset_bytes`.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
    ) -> (Result<(), VolumeError>, BytesMut) {
        let opened = match self.opened("read") {
            Ok(opened) => opened,
            Err(error) => return (Err(error), buf),
        };
        let length_bytes = buf.len();
        let reading = opened.inner.read(offset_bytes, buf);
        let (result, buf) = self.timed(Kind::Read, length_bytes, reading).await;
        let result = result.map_err(|source| {
            self.note(&self.errors.reads, format!("read: {source}"));
            if source.kind() == io::ErrorKind::UnexpectedEof {
                // The lost part would read as zeroes as soon as a write extended the file again.
                self.fail("it has become shorter than it was");
            }
            self.transfer_failure(&opened, "read", source)
        });
        (result, buf)
    }

    /// Writes `data` at `offset_bytes`.
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn write(&self, offset_bytes: u64, data: Bytes) -> Result<(), VolumeError> {
        let opened = self.opened("write")?;
        let length_bytes = data.len();
        let writing = opened.inner.write(offset_bytes, data);
        let result = self.timed(Kind::Write, length_bytes, writing).await;
        opened
            .failed_reads
            .note_write(offset_bytes, length_bytes as u64);
        self.written(&opened, result)
    }

    fn written<T>(&self, opened: &Opened<D>, result: io::Result<T>) -> Result<T, VolumeError> {
        opened.activity.note_write();
        result.map_err(|source| {
            self.note(&self.errors.writes, format!("write: {source}"));
            self.transfer_failure(opened, "write", source)
        })
    }

    /// The underlying block device, for I/O that is not the pool's. Its errors go only to the caller and are not counted.
    /// `None` when the device has failed.
    pub fn bare(&self) -> Option<Arc<D>> {
        let opened = self.opened.load();
        let is_online = opened.failed.get().is_none();
        is_online.then(|| opened.inner.clone())
    }

    /// See [`BlockDevice::answers_now`]. The answer never changes, because the I/O mode of a device is chosen once.
    pub fn answers_now(&self) -> bool {
        self.opened.load().inner.answers_now()
    }

    /// See [`BlockDevice::read_now`]: `false` also when the device has failed.
    pub fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        let opened = self.opened.load();
        let done = opened.failed.get().is_none() && opened.inner.read_now(offset_bytes, buf);
        if done {
            self.done.own().cached(Kind::Read, buf.len() as u64);
        }
        done
    }

    /// See [`BlockDevice::write_now`]: `false` also when the device has failed.
    pub fn write_now(&self, offset_bytes: u64, data: &[u8]) -> bool {
        let opened = self.opened.load();
        let done = opened.failed.get().is_none() && opened.inner.write_now(offset_bytes, data);
        if done {
            opened.activity.note_write();
            opened
                .failed_reads
                .note_write(offset_bytes, data.len() as u64);
            self.done.own().cached(Kind::Write, data.len() as u64);
        }
        done
    }

    /// See [`BlockDevice::batch_now`]: nothing is done when the device has failed.
    pub fn batch_now(&self, batch: &mut [Batched<'_>]) {
        let opened = self.opened.load();
        if opened.failed.get().is_some() {
            return;
        }
        opened.inner.batch_now(batch);
        let counters = self.done.own();
        for one in batch.iter().filter(|one| *one.is_done) {
            let kind = if one.writes() {
                opened.activity.note_write();
                opened
                    .failed_reads
                    .note_write(one.offset_bytes, one.length_bytes() as u64);
                Kind::Write
            } else {
                Kind::Read
            };
            counters.cached(kind, one.length_bytes() as u64);
        }
    }

    /// Makes the range read as zeroes (see [`BlockDevice::write_zeroes`]).
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> Result<(), VolumeError> {
        let opened = self.opened("write zeroes")?;
        let (inner, _counted) = (&opened.inner, self.progress.zeroing(length_bytes));
        let zeroing = inner.write_zeroes(offset_bytes, length_bytes, deallocate);
        let result = self.timed(Kind::Other, 0, zeroing).await;
        opened.failed_reads.note_write(offset_bytes, length_bytes);
        opened.activity.note_write();
        result.map_err(|source| {
            self.note(&self.errors.writes, format!("write zeroes: {source}"));
            self.failure(&opened, "write zeroes", source)
        })
    }

    /// Releases unused space (see [`BlockDevice::discard`]).
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn discard(&self, offset_bytes: u64, length_bytes: u64) -> Result<(), VolumeError> {
        let opened = self.opened("discard")?;
        let _counted = self.progress.zeroing(length_bytes);
        let discarding = opened.inner.discard(offset_bytes, length_bytes);
        let result = self.timed(Kind::Other, 0, discarding).await;
        opened.failed_reads.note_write(offset_bytes, length_bytes);
        result.map_err(|source| self.failure(&opened, "discard", source))
    }

    /// See [`BlockDevice::allocation`].
    ///
    /// # Errors
    /// [`VolumeError::Device`].
    pub async fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
        let opened = self.opened("allocation")?;
        opened
            .inner
            .allocation(offset_bytes, length_bytes)
            .await
            .map_err(|source| self.failure(&opened, "allocation", source))
    }

    fn error(&self, operation: &'static str, source: io::Error) -> VolumeError {
        VolumeError::Device {
            device: self.name(),
            operation,
            source,
        }
    }
}

#[cfg(test)]
mod tests;
