//! The layer that lets a volume change between thick and thin while guests use it.
//!
//! Guests stay on the old side of the volume until one commit switches to the new side. Until then this layer notes where they
//! write, and the job copies those ranges again. A guest's write never touches the new side, so a failure there cannot fail it.
//!
//! The layer below chooses the side when a request enters it. So a change is admitted only if there was no switch since then, and
//! a read is repeated if there was one. The old side can therefore be freed as soon as the switch is made.

mod differences;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use std::time::Duration;

use block::{Allocation, Batched, Written};
use bytes::{Bytes, BytesMut};
use event_listener::Event;
use futures_util::FutureExt;
use futures_util::future::Either;
use parking_lot::Mutex;
use pool_config::VolumeRecord;
use pool_device::error::VolumeError;

use self::differences::Differences;
use crate::layer::{Admission, Condition, Context, Layer, Read, Writer};
use crate::requests::pause;

/// How many bytes guests may change ahead of a job that [throttles](Changes::throttle) them.
pub const BACKLOG_BYTES: u64 = 4 << 20;

/// How long writes wait for the job. After that they continue, and the job has to try again.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// How long a request that is refused during the commit of a switch waits for its end.
const SWITCH_PATIENCE: Duration = Duration::from_secs(1);

/// The bits of [`Changes::mode`]: writes are noted, and the volume is thin.
const IS_ON: u8 = 1;
const IS_THIN: u8 = 2;

/// Passes all requests down. During a conversion it notes the changes.
pub struct Switch<L> {
    pub(crate) below: L,
    /// The thick side and the thin one. A request carries only a reference to one of them.
    sides: [Side; 2],
}

/// Where the new side of a volume may differ from the old one.
pub struct Changes {
    context: Context,
    /// Every request reads it. It changes under the lock of `state`.
    mode: AtomicU8,
    state: Mutex<State>,
    /// Wakes the waiting writes, and the job that waits for a full backlog.
    progress: Event,
}

#[derive(Default)]
struct State {
    differences: Option<Differences>,
    /// What guests have changed since the job last took it. `None` while they are not throttled.
    backlog: Option<Backlog>,
    hold: Hold,
}

#[derive(Default)]
struct Backlog {
    ranges: Vec<Range<u64>>,
    bytes: u64,
    /// When the throttling ends, unless the job takes the ranges before. It is set when the backlog is full.
    expires_at: Option<Duration>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Hold {
    #[default]
    None,
    /// Writes wait until this time. The first one after it ends the hold.
    Until(Duration),
    /// The switch is being committed. Writes wait until its outcome is known.
    Firm,
}

impl State {
    fn is_open(&mut self, now: impl Fn() -> Duration) -> bool {
        if matches!(self.hold, Hold::Until(time) if now() >= time) {
            self.hold = Hold::None;
        }
        self.backlog
            .take_if(|it| it.expires_at.is_some_and(|time| now() >= time));
        self.hold == Hold::None && !self.is_backlog_full()
    }

    fn is_backlog_full(&self) -> bool {
        self.backlog
            .as_ref()
            .is_some_and(|it| it.expires_at.is_some())
    }
}

impl Changes {
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.progress.notify(usize::MAX);
        result
    }

    /// Begins to note writes, in units of at least `chunk_bytes`. The whole volume counts as different. Returns the unit.
    pub fn begin(&self, chunk_bytes: u64) -> u64 {
        let differences = Differences::everywhere(self.context.record().size_bytes, chunk_bytes);
        let unit_bytes = differences.unit_bytes();
        self.change(|state| {
            *state = State {
                differences: Some(differences),
                ..State::default()
            };
            self.mode.fetch_or(IS_ON, SeqCst);
        });
        unit_bytes
    }

    /// Ends [`Changes::begin`] and any hold. The outcome of a switch that was tried must be known.
    pub fn end(&self) {
        self.change(|state| {
            *state = State::default();
            self.mode.fetch_and(!IS_ON, SeqCst);
        });
    }

    /// The bytes that are left to copy, without those that the job has taken.
    pub fn left_bytes(&self) -> u64 {
        self.state
            .lock()
            .differences
            .as_ref()
            .map_or(0, Differences::bytes)
    }

    /// Takes the next ranges from `from_bytes` on, about `most_bytes` in all. They may be read once the earlier writes have
    /// [ended](crate::Volume::earlier_writes_ended). A later write marks its range again.
    pub fn take(&self, from_bytes: u64, most_bytes: u64) -> Vec<Range<u64>> {
        let mut state = self.state.lock();
        let differences = state.differences.as_mut();
        differences.map_or_else(Vec::new, |it| it.take(from_bytes..u64::MAX, most_bytes))
    }

    /// [`Changes::take`] for the backlog. The ranges are sorted.
    pub fn take_backlog(&self) -> Vec<Range<u64>> {
        self.change(|state| {
            let (Some(backlog), Some(differences)) = (&mut state.backlog, &mut state.differences)
            else {
                return Vec::new();
            };
            let mut ranges = std::mem::take(backlog).ranges;
            ranges.sort_by_key(|range| range.start);
            ranges
                .into_iter()
                .flat_map(|range| differences.take(range, u64::MAX))
                .collect()
        })
    }

    /// Returns ranges that were taken and not copied.
    pub fn put_back(&self, ranges: impl IntoIterator<Item = Range<u64>>) {
        if let Some(differences) = &mut self.state.lock().differences {
            ranges
                .into_iter()
                .for_each(|range| differences.add(range, drop));
        }
    }

    /// While guests are throttled, their writes wait when [`BACKLOG_BYTES`] of new differences have not been taken.
    pub fn throttle(&self, is_throttled: bool) {
        self.change(|state| {
            state.backlog = is_throttled.then(|| state.backlog.take().unwrap_or_default())
        });
    }

    /// Waits until the writes of throttled guests have to wait.
    pub async fn backlog_is_full(&self) {
        loop {
            let progress = self.progress.listen();
            if self.state.lock().is_backlog_full() {
                return;
            }
            progress.await;
        }
    }

    /// Makes new writes wait for a few seconds.
    pub fn hold(&self) {
        self.state.lock().hold = Hold::Until(self.context.clock.now() + PATIENCE);
    }

    /// Removes the time limit of the hold, before the switch is committed. Returns false if a write has passed meanwhile, or
    /// something is left to copy.
    pub fn hold_firmly(&self) -> bool {
        let mut state = self.state.lock();
        let is_copied = state.differences.as_ref().is_some_and(|it| it.bytes() == 0);
        let is_ready = is_copied && state.hold != Hold::None;
        if is_ready {
            state.hold = Hold::Firm;
        }
        is_ready
    }

    /// Ends the hold. The outcome of a switch that was tried must be known.
    pub fn release(&self) {
        self.change(|state| state.hold = Hold::None);
    }
}

/// The side that a volume had when a request entered the layer.
struct Side {
    changes: Arc<Changes>,
    /// [`Changes::mode`] while the volume has this side, and no write is noted.
    mode: u8,
}

impl Side {
    /// Whether the volume still has this side.
    #[inline]
    fn is_current(&self) -> bool {
        self.changes.mode.load(SeqCst) & IS_THIN == self.mode
    }

    /// Waits while a switch is being committed. The map gives a branch up a moment before its volume switches away from it, and
    /// refuses the requests in between.
    async fn await_switch(&self) {
        let clock = &self.changes.context.clock;
        let until = clock.now() + SWITCH_PATIENCE;
        while clock.now() < until {
            let progress = self.changes.progress.listen();
            if self.changes.state.lock().hold != Hold::Firm {
                break;
            }
            pause(clock, progress).await;
        }
    }

    #[cold]
    fn note(&self, bytes: Range<u64>) -> bool {
        let (mut state, clock) = (self.changes.state.lock(), &self.changes.context.clock);
        if !self.is_current() {
            return false;
        }
        if !state.is_open(|| clock.now()) {
            // A range that has to be copied anyway adds nothing to the backlog.
            return state.hold == Hold::None
                && state
                    .differences
                    .as_ref()
                    .is_some_and(|it| it.has_all(bytes));
        }
        let State {
            differences,
            backlog,
            ..
        } = &mut *state;
        let Some(differences) = differences else {
            return true;
        };
        differences.add(bytes, |new| {
            if let Some(backlog) = backlog {
                backlog.bytes += new.end - new.start;
                backlog.ranges.push(new);
            }
        });
        if let Some(backlog) = backlog.as_mut().filter(|it| it.bytes >= BACKLOG_BYTES) {
            backlog.expires_at = Some(clock.now() + PATIENCE);
            self.changes.progress.notify(usize::MAX);
        }
        true
    }
}

impl Condition for Side {
    /// It notes the range, because the write holds the volume's layout now and is therefore found by a drain.
    #[inline]
    fn is_met(&self, offset_bytes: u64, length_bytes: u64) -> bool {
        self.changes.mode.load(SeqCst) == self.mode
            || self.note(offset_bytes..offset_bytes.saturating_add(length_bytes))
    }

    #[inline]
    fn check(&self) -> Result<(), VolumeError> {
        match self.is_current() {
            true => Ok(()),
            false => Err(VolumeError::NotServed {
                volume: self.changes.context.name(),
                reason: "it was converted during the request".into(),
            }),
        }
    }

    async fn wait(&self, _: Range<u64>, above: impl Admission) -> Result<(), VolumeError> {
        let clock = &self.changes.context.clock;
        loop {
            let progress = self.changes.progress.listen();
            self.check()?;
            if self.changes.state.lock().is_open(|| clock.now()) {
                return Ok(());
            }
            above.check()?;
            pause(clock, progress).await;
        }
    }
}

impl<L> Switch<L> {
    /// The layer over `below`.
    pub fn new(below: L, context: Context) -> Self {
        let changes = Arc::new(Changes {
            mode: AtomicU8::new(mode_of(&context.record())),
            context,
            state: Mutex::default(),
            progress: Event::new(),
        });
        let sides = [0, IS_THIN].map(|mode| Side {
            changes: changes.clone(),
            mode,
        });
        Switch { below, sides }
    }

    /// What the job of a conversion controls.
    pub fn changes(&self) -> &Changes {
        &self.sides[0].changes
    }

    /// The present side, and whether a request may have to be repeated. That is so during a conversion, and always on a thin
    /// volume: its requests hold nothing while they wait, so a whole conversion can pass them.
    #[inline]
    fn enter(&self) -> (&Side, bool) {
        let mode = self.changes().mode.load(SeqCst);
        (&self.sides[usize::from(mode & IS_THIN != 0)], mode != 0)
    }

    /// Takes over a committed record, after the layer below has. A switch ends the noting and the hold.
    pub(crate) fn follow(&self, record: &VolumeRecord) {
        if self.enter().0.mode != mode_of(record) {
            self.changes().change(|state| {
                *state = State::default();
                self.changes().mode.store(mode_of(record), SeqCst);
            });
        }
    }
}

fn mode_of(record: &VolumeRecord) -> u8 {
    if record.thin.is_some() { IS_THIN } else { 0 }
}

impl<L> Switch<L> {
    /// Runs a request, and repeats it on the new side if there was a switch meanwhile. Each attempt hands `buf` to the next one.
    ///
    /// Only a change has a `writer`. A change that has succeeded is not repeated, because the job has copied it.
    async fn repeat<'a, T, B, F: Future<Output = (Result<T, VolumeError>, B)>>(
        &'a self,
        writer: Option<impl Admission>,
        mut buf: B,
        attempt: impl Fn(&'a Side, B) -> F,
    ) -> (Result<T, VolumeError>, B) {
        loop {
            let (side, _) = self.enter();
            let result;
            (result, buf) = attempt(side, buf).await;
            if matches!(result, Err(VolumeError::NotServed { .. })) {
                side.await_switch().await;
            }
            if side.is_current() || (writer.is_some() && result.is_ok()) {
                return (result, buf);
            }
            if let Some(Err(error)) = writer.map(|it| it.check()) {
                return (Err(error), buf);
            }
        }
    }

    /// [`Switch::repeat`] without a buffer. It is boxed, so that the requests of other volumes need no room for it.
    fn repeat_boxed<'a, T, F: Future<Output = Result<T, VolumeError>>>(
        &'a self,
        writer: Option<impl Admission>,
        attempt: impl Fn(&'a Side) -> F,
    ) -> impl Future<Output = Result<T, VolumeError>> {
        let attempt = move |side: &'a Side, (): ()| attempt(side).map(|result| (result, ()));
        Box::pin(self.repeat(writer, (), attempt)).map(|(result, ())| result)
    }
}

/// What a read, a flush and a question give to [`Switch::repeat`].
const NO_WRITER: Option<Writer<'static>> = None;

impl<L: Layer> Layer for Switch<L> {
    fn size_bytes(&self) -> u64 {
        self.below.size_bytes()
    }

    fn check_readable(&self) -> Result<(), VolumeError> {
        self.below.check_readable()
    }

    fn check_writable(&self) -> Result<(), VolumeError> {
        self.below.check_writable()
    }

    fn read_now(&self, offset_bytes: u64, buf: &mut [u8]) -> bool {
        let (side, _) = self.enter();
        self.below.read_now(offset_bytes, buf) && side.is_current()
    }

    fn write_now(&self, offset_bytes: u64, data: &[u8], admission: impl Admission) -> bool {
        let (side, _) = self.enter();
        self.below
            .write_now(offset_bytes, data, admission.and(side))
    }

    fn batch_now(&self, batch: &mut [Batched<'_>], admission: impl Admission) {
        let (side, _) = self.enter();
        self.below.batch_now(batch, admission.and(side));
        if !side.is_current() {
            batch
                .iter_mut()
                .filter(|one| !one.writes())
                .for_each(|one| *one.is_done = false);
        }
    }

    fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        admission: impl Admission,
    ) -> impl Future<Output = Read> {
        match self.enter() {
            (side, false) => {
                let read = self.below.read(offset_bytes, buf, admission);
                Either::Left(read.map(|(result, buf)| (result.and_then(|()| side.check()), buf)))
            }
            // Boxed, so that the requests of other volumes need no room for it.
            (_, true) => Either::Right(Box::pin(self.repeat(NO_WRITER, buf, move |_, buf| {
                self.below.read_unboxed(offset_bytes, buf, admission)
            }))),
        }
    }

    /// A snapshot that is read after a switch was also taken after it, so this needs no repetition.
    fn write(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<Written, VolumeError>> {
        match self.enter() {
            (side, false) => {
                Either::Left(self.below.write(offset_bytes, data, admission.and(side)))
            }
            (_, true) => Either::Right(self.repeat_boxed(Some(admission), move |side| {
                self.below
                    .write_unboxed(offset_bytes, data.clone(), admission.and(side))
            })),
        }
    }

    fn write_atomic(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.repeat_boxed(Some(admission), move |side| {
            self.below
                .write_atomic(offset_bytes, data.clone(), admission.and(side))
        })
    }

    fn zero(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.repeat_boxed(Some(admission), move |side| {
            self.below
                .zero(offset_bytes, length_bytes, admission.and(side))
        })
    }

    fn deallocate(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        admission: impl Admission,
    ) -> impl Future<Output = Result<(), VolumeError>> {
        self.repeat_boxed(Some(admission), move |side| {
            self.below
                .deallocate(offset_bytes, length_bytes, admission.and(side))
        })
    }

    fn flush(&self) -> impl Future<Output = Result<(), VolumeError>> {
        match self.enter() {
            (_, false) => Either::Left(self.below.flush()),
            (_, true) => Either::Right(self.repeat_boxed(NO_WRITER, move |_| self.below.flush())),
        }
    }

    fn allocation(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
    ) -> impl Future<Output = Result<Allocation, VolumeError>> {
        self.repeat_boxed(NO_WRITER, move |_| {
            self.below.allocation(offset_bytes, length_bytes)
        })
    }
}
