//! One operation on several plexes at once, and what is done when one of them fails or hangs.
//!
//! **What a client's operation waits for.** Suppose that one plex has completed it, and another has failed or lags for
//! [`HANG_LIMIT`], which its load does not explain. The operation must not be acknowledged while the plex that missed it is still
//! trusted. It reports that plex and waits for one of these:
//!
//! 1. the plex completes it after all;
//! 2. a layout without the plex is published (its stale bits were made durable before that);
//! 3. the plex is durably stale in these regions, so its data there is not trusted;
//! 4. the keeper declares that the plex holds the only copy of some data (`Slot::refuse` after the report). A failure is then
//!    returned to the client, and a hang keeps waiting.
//!
//! **No wakeup is lost.** Each of these events changes the state and then notifies [`RegionTracker::changed`]. The operation
//! listens, then checks the state, and waits only if nothing has changed. It reads the count of refusals before it pushes the
//! report, so it sees every answer to the report.
//!
//! **No deadlock.** While it waits, the operation holds its range and its layout, which therefore cannot drain. The steps that
//! end the wait (`begin_detach`, the commit of the configuration, `publish`, `mark_stale`, `last_copy`) lock no range and wait
//! for no drain.
//!
//! The keeper decides nothing about the plexes of a closed volume. An operation that some plex has not completed by then fails
//! with [`VolumeError::NotServed`], even if other plexes have.
//!
//! If all plexes fail, the client gets the error at once. No plex is reported, because none is better than another. The caller
//! then marks the regions as unsettled. If some fail and the others do not answer, the operation waits for those and reports
//! [`Trouble::Awaited`].
//!
//! **The keeper's operations** do not wait for the keeper. They are abandoned when a plex fails, or has not finished within the
//! limit. A slow plex is reported only if another has finished. All disks may be slow for a while, for example during a large
//! flush, and that is no reason to detach a copy.
//!
//! Only operations that are safe to abandon run this way: flushes, log writes, and writes to regions that stay stale.
//! [`super::regions`] keeps the next log write from overtaking an abandoned one. Writes to valid regions always run like a
//! client's, because an abandoned write could land over a later one.
//!
//! Operations of the data path are dropped only at the end of the process: a dropped one leaves its device operations
//! running and its range unlocked.

use std::future::{Future, poll_fn};
use std::ops::Range;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::TryFutureExt;
use smallvec::SmallVec;
use uuid::Uuid;

use super::regions::RegionTracker;
use super::reports::{Report, Trouble};
use super::{Mirror, Plexes};
use block::{BlockDevice, Written};
use pool_device::device::LONGEST_READ;
use pool_device::error::VolumeError;

/// How long one plex may lag behind another, and how long an operation of the keeper may take. A write's lag is noticed up to
/// two seconds later, because its plexes are not checked separately at first ([`PlexFanOut::starts_untimed`]).
pub const HANG_LIMIT: Duration = Duration::from_secs(5);
/// How often an operation that waits for a plex checks whether it still should.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// What is done on the plexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OperationKind {
    /// Data is written.
    Write,
    /// Data is made durable.
    Flush,
    /// The region log is written.
    Log,
    /// An intent is written or erased. Opening replays the log of every plex that the configuration has, so this waits even for
    /// a plex that is leaving.
    Intent,
    /// Checksums are written.
    Checksums,
}

type Operation<'a> = dyn Future<Output = Result<Written, VolumeError>> + 'a;

/// A device operation that has not ended.
enum Running<'a> {
    Own(Pin<Box<Operation<'a>>>),
    /// The caller owns the future.
    Lent(Pin<&'a mut Operation<'a>>),
}

impl Running<'_> {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Written, VolumeError>> {
        match self {
            Running::Own(operation) => operation.as_mut().poll(context),
            Running::Lent(operation) => operation.as_mut().poll(context),
        }
    }
}

/// One device operation of a fan-out.
pub(super) struct Part<'a> {
    /// The plexes that it is for, by their positions in [`PlexFanOut::names`].
    plexes: Plexes,
    device: Uuid,
    state: State<'a>,
}

enum State<'a> {
    Running(Running<'a>),
    Done(Written),
    Failed(VolumeError),
    /// Its result is no longer needed.
    Gone,
}

/// A plex that failed or hung, and the reason.
pub type Failure = (Uuid, String);

/// One operation on several plexes.
pub(super) struct PlexFanOut<'a, D> {
    pub(super) volume: &'a Mirror<D>,
    pub(super) tracker: &'a RegionTracker<D>,
    pub(super) what: OperationKind,
    /// The plexes.
    pub(super) names: SmallVec<[Uuid; 2]>,
    /// The affected regions; empty if the operation has none.
    pub(super) regions: Range<u32>,
    /// The plexes that count. These had valid data before, or have completed the write and become trusted since.
    /// The operation fails if all of them fail.
    pub(super) valid: Plexes,
    pub(super) parts: SmallVec<[Part<'a>; 2]>,
    /// The time limit begins a second or two late, which saves a timer: see [`PlexFanOut::run_untimed`].
    pub(super) starts_untimed: bool,
    /// An operation of the keeper that blocks nothing else. It has no time limit until some plex has completed it.
    pub(super) is_patient: bool,
}

impl Part<'_> {
    /// Polls the part if it is running. Returns false if it is still running.
    #[inline]
    fn poll(&mut self, context: &mut Context<'_>) -> bool {
        if let State::Running(operation) = &mut self.state {
            match operation.poll(context) {
                Poll::Ready(Ok(written)) => self.state = State::Done(written),
                Poll::Ready(Err(error)) => self.state = State::Failed(error),
                Poll::Pending => return false,
            }
        }
        true
    }
}

/// The progress of the operation on one plex.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlexProgress {
    Done,
    Running,
    Failed,
    Gone,
}

impl<'a, D: BlockDevice> PlexFanOut<'a, D> {
    /// Adds a part for one plex, by its position in the names.
    pub(super) fn push(
        &mut self,
        plex: usize,
        device: Uuid,
        operation: impl Future<Output = Result<(), VolumeError>> + 'a,
    ) {
        self.push_write(plex, device, operation.map_ok(|()| Written::Cached));
    }

    /// As [`PlexFanOut::push`], for a write that may confirm its durability.
    pub(super) fn push_write(
        &mut self,
        plex: usize,
        device: Uuid,
        operation: impl Future<Output = Result<Written, VolumeError>> + 'a,
    ) {
        self.add(plex, device, Running::Own(Box::pin(operation)));
    }

    /// As [`PlexFanOut::push_write`], for an operation that the caller keeps.
    pub(super) fn lend(
        &mut self,
        plex: usize,
        device: Uuid,
        operation: Pin<&'a mut Operation<'a>>,
    ) {
        self.add(plex, device, Running::Lent(operation));
    }

    fn add(&mut self, plex: usize, device: Uuid, operation: Running<'a>) {
        self.parts.push(Part {
            plexes: Plexes::only(plex),
            device,
            state: State::Running(operation),
        });
    }

    /// Makes the part with this number count for `plex` too.
    pub(super) fn share(&mut self, part: usize, plex: usize) {
        self.parts[part].plexes.insert(plex);
    }

    /// Polls the running parts. Returns true when all have ended.
    ///
    /// Every part must be able to wake the task. A part can have several steps, such as the write and the flush of a lent disk,
    /// and its next step must not wait for another plex.
    fn poll(&mut self, context: &mut Context<'_>) -> bool {
        let mut ended = true;
        for part in &mut self.parts {
            ended &= part.poll(context);
        }
        ended
    }

    fn progress(&self, plex: usize) -> PlexProgress {
        let mut progress = PlexProgress::Done;
        for part in &self.parts {
            if !part.plexes.has(plex) {
                continue;
            }
            match part.state {
                State::Failed(_) => return PlexProgress::Failed,
                State::Gone => return PlexProgress::Gone,
                State::Running(_) => progress = PlexProgress::Running,
                State::Done(_) => {}
            }
        }
        progress
    }

    /// A write that has succeeded is durable if every part that is still needed has confirmed that.
    pub(super) fn written(&self) -> Written {
        let is_durable =
            |part: &Part<'_>| matches!(part.state, State::Done(Written::Durable) | State::Gone);
        Written::durable_if(self.parts.iter().all(is_durable))
    }

    /// Those of its plexes that have completed it.
    pub(super) fn completed(&self) -> Plexes {
        let is_done = |plex: &usize| self.progress(*plex) == PlexProgress::Done;
        self.plexes().filter(is_done).collect()
    }

    fn all_done(&self) -> bool {
        self.parts
            .iter()
            .all(|part| matches!(part.state, State::Done(_)))
    }

    fn involved(&self) -> Plexes {
        self.parts
            .iter()
            .fold(Plexes::NONE, |all, part| all | part.plexes)
    }

    fn plexes(&self) -> impl Iterator<Item = usize> + use<D> {
        self.involved().iter()
    }

    fn running(&self) -> Plexes {
        self.plexes()
            .filter(|plex| self.progress(*plex) == PlexProgress::Running)
            .collect()
    }

    fn any_ended(&self) -> bool {
        let running = |part: &Part<'_>| matches!(part.state, State::Running(_));
        if self.parts.iter().all(running) {
            return false;
        }
        self.plexes()
            .any(|plex| self.progress(plex) != PlexProgress::Running)
    }

    /// Whether to stop waiting for the parts that have lagged behind another plex for this long.
    fn has_lagged_enough(&self, lag: Duration) -> bool {
        let is_excused = |part: &Part<'_>| {
            let is_loaded = || {
                self.volume
                    .layout()
                    .is_ok_and(|it| it.is_loaded(part.device))
            };
            !matches!(part.state, State::Running(_)) || lag < LONGEST_READ && is_loaded()
        };
        self.running().iter().all(|plex| self.is_left_out(plex))
            || lag >= HANG_LIMIT && !self.parts.iter().all(is_excused)
    }

    /// Runs all parts until they have ended, or until one plex has ended and the others have lagged for too long.
    async fn run(&mut self) {
        if self.starts_untimed && self.run_untimed().await {
            return;
        }
        let clock = &self.volume.clock;
        let (mut timer, mut lag) = (pin!(None), Duration::ZERO);
        poll_fn(|context| {
            if self.poll(context) {
                return Poll::Ready(());
            }
            loop {
                if let Some(timer) = timer.as_mut().as_pin_mut() {
                    ready!(Future::poll(timer, context));
                    lag += CHECK_EVERY;
                    if self.has_lagged_enough(lag) {
                        return Poll::Ready(());
                    }
                } else if !self.any_ended() {
                    return Poll::Pending;
                }
                timer.set(Some(clock.sleep(CHECK_EVERY)));
            }
        })
        .await;
    }

    /// Runs all parts for a second or two without tracking which ends first. Returns true when all have ended. A healthy
    /// operation needs no timer of its own, and a hang is noticed that much later.
    async fn run_untimed(&mut self) -> bool {
        let clock = &self.volume.clock;
        let mut timer = pin!(None);
        poll_fn(|context| {
            if self.poll(context) {
                return Poll::Ready(true);
            }
            if timer.is_none() {
                timer.set(Some(clock.pause()));
            }
            match timer.as_mut().as_pin_mut() {
                Some(timer) => timer.poll(context).map(|()| false),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Whether the operation no longer needs `plex`, because the data that it missed is not trusted.
    fn is_gone(&self, plex: usize) -> bool {
        let uuid = self.names[plex];
        if self.volume.is_closed() {
            // The plexes of a closed volume are never detached. A hung write may still land, but a device with abandoned
            // operations gets no new extents, and no volume is reopened on it.
            return true;
        }
        match self.what {
            OperationKind::Write => {
                !self.volume.takes_part(uuid)
                    || self.tracker.give_up_if_stale(uuid, self.regions.clone())
            }
            OperationKind::Flush | OperationKind::Intent | OperationKind::Checksums => {
                !self.volume.takes_part(uuid)
            }
            OperationKind::Log => !self.tracker.is_logged(uuid),
        }
    }

    /// For an operation of the keeper: whether the plex no longer takes part. Being stale is not enough, because the operation
    /// may be filling it.
    fn is_left_out(&self, plex: usize) -> bool {
        match self.what {
            OperationKind::Write => !self.volume.takes_part(self.names[plex]),
            OperationKind::Flush
            | OperationKind::Log
            | OperationKind::Intent
            | OperationKind::Checksums => self.is_gone(plex),
        }
    }

    fn report(&self, plex: usize, what: Trouble) {
        let device = self
            .parts
            .iter()
            .find(|part| {
                part.plexes.has(plex) && matches!(part.state, State::Failed(_) | State::Running(_))
            })
            .map(|part| part.device);
        self.volume.report(Report {
            volume: self.volume.uuid,
            plex: self.names[plex],
            device,
            regions: self.regions.clone(),
            what,
        });
    }

    fn error_of(&self, plex: usize) -> Option<String> {
        self.parts.iter().find_map(|part| match &part.state {
            State::Failed(error) if part.plexes.has(plex) => Some(error.to_string()),
            _ => None,
        })
    }

    fn take_error(&mut self, plexes: Plexes) -> VolumeError {
        for part in &mut self.parts {
            if part.plexes.overlaps(plexes)
                && let State::Failed(_) = &part.state
                && let State::Failed(error) = std::mem::replace(&mut part.state, State::Gone)
            {
                return error;
            }
        }
        self.volume.no_copy()
    }

    fn failed(&self, detail: String) -> Trouble {
        match self.what {
            OperationKind::Write => Trouble::WriteFailed(detail),
            OperationKind::Flush => Trouble::FlushFailed(detail),
            OperationKind::Log | OperationKind::Intent | OperationKind::Checksums => {
                Trouble::LogFailed(detail)
            }
        }
    }

    /// Runs the operation for a client. See the [module](self).
    ///
    /// # Errors
    /// The error of a plex when no plex that counts has completed it, or when the keeper has declared a failed plex the last
    /// copy.
    pub(super) async fn for_client(&mut self) -> Result<(), VolumeError> {
        self.volume.note_operation(self.what);
        self.run().await;
        if self.all_done() {
            return Ok(());
        }
        // By plex: the count of refusals when it was reported.
        let mut reported: [Option<u64>; 8] = [None; 8];
        let volume = self.volume;
        let mut awaited = None;
        let (first_tracker, mut newer_tracker) = (self.tracker, None);
        loop {
            let tracker = newer_tracker.as_deref().unwrap_or(first_tracker);
            let listener = tracker.changed().listen();
            // A flush locks no range, so it can outlast a grow. The keeper answers only through the new tracker.
            if tracker.is_retired()
                && let Some(present) = volume.layout().ok().and_then(|it| it.tracker.clone())
            {
                (newer_tracker, reported) = (Some(present), [None; 8]);
                continue;
            }
            let mut done = Plexes::NONE;
            let mut bad = Plexes::NONE;
            for plex in self.plexes() {
                match self.progress(plex) {
                    PlexProgress::Done => done.insert(plex),
                    PlexProgress::Gone => {}
                    PlexProgress::Running | PlexProgress::Failed => {
                        if self.is_gone(plex) || !planted::keeps(planted::Rule::DetachBeforeAnswer)
                        {
                            self.forget(plex);
                        } else {
                            bad.insert(plex);
                        }
                    }
                }
            }
            volume.note_operation(self.what);
            self.count_filled(done);
            if bad.is_empty() {
                if self.volume.is_closed() {
                    // A plex may have been dropped only because the volume is closed. The next opening may trust that plex.
                    return Err(self.volume.not_served());
                }
                return if done.overlaps(self.valid) || self.valid.is_empty() {
                    Ok(())
                } else {
                    Err(self.take_error(self.involved()))
                };
            }
            let running = self.running();
            if !done.overlaps(self.valid) && running.is_empty() {
                // Every plex that counts has failed. This waits even for a plex that is just becoming valid, where the write
                // could also land after a later one.
                return Err(self.take_error(self.valid));
            }
            if !done.overlaps(self.valid) && awaited.is_none() {
                let failed = self.plexes().find_map(|plex| self.error_of(plex));
                let hangs = running.first();
                if let (Some(error), Some(plex)) = (failed, hangs) {
                    awaited = Some(volume.awaited.begin(self.names[plex], error.clone()));
                    self.report(plex, Trouble::Awaited(error));
                }
            }
            let mut refused = Plexes::NONE;
            if done.overlaps(self.valid) {
                for (plex, reported) in reported.iter_mut().enumerate() {
                    if !bad.has(plex) {
                        continue;
                    }
                    let slot = tracker.slot(self.names[plex]);
                    let refusals = slot.map_or(0, |slot| slot.refusals());
                    match *reported {
                        None => {
                            *reported = Some(refusals);
                            let what = match self.error_of(plex) {
                                Some(detail) => self.failed(detail),
                                None => Trouble::Hung {
                                    seconds: HANG_LIMIT.as_secs(),
                                },
                            };
                            self.report(plex, what);
                        }
                        // The keeper does not answer once the volume has dropped its region log.
                        Some(before) if refusals > before || tracker.is_retired() => {
                            if self.progress(plex) == PlexProgress::Failed {
                                refused.insert(plex);
                            }
                        }
                        Some(_) => {}
                    }
                }
            }
            if !refused.is_empty() && !running.overlaps(bad) {
                // Not while the write is running on a trusted plex, where it could land after a later write.
                return Err(self.take_error(refused));
            }
            let was_running = running;
            let mut listener = listener;
            poll_fn(|context| {
                self.poll(context);
                let running = self.running();
                if running != was_running {
                    // A hang that became a failure is reported again.
                    for (plex, reported) in reported.iter_mut().enumerate() {
                        if (was_running - running).has(plex) {
                            *reported = None;
                        }
                    }
                    return Poll::Ready(());
                }
                Pin::new(&mut listener).poll(context)
            })
            .await;
        }
    }

    /// Counts plexes that have become valid since the write began. One of them may be the only plex left.
    fn count_filled(&mut self, done: Plexes) {
        if self.what != OperationKind::Write || done.overlaps(self.valid) {
            return;
        }
        let is_trusted = |plex: &usize| {
            let regions = self.regions.clone();
            done.has(*plex) && self.tracker.is_trusted(self.names[*plex], regions)
        };
        let filled = self.plexes().filter(is_trusted);
        self.valid = self.valid | filled.collect();
    }

    /// Runs the operation for the keeper, which must never be blocked.
    ///
    /// # Errors
    /// The plexes that failed or did not answer. They are reported, unless none has answered.
    pub(super) async fn for_keeper(mut self) -> Result<(), Vec<Failure>> {
        {
            let clock = &self.volume.clock;
            let mut timer = pin!(None);
            // Some plex had finished when the timer was set, so the others are lagging.
            let (mut lagging, mut lag) = (false, Duration::ZERO);
            poll_fn(|context| {
                loop {
                    if self.poll(context) {
                        return Poll::Ready(());
                    }
                    let ended = self.any_ended();
                    if timer.is_none() || ended && !lagging {
                        lagging = ended;
                        let step = if lagging { CHECK_EVERY } else { HANG_LIMIT };
                        timer.set(Some(clock.sleep(step)));
                    }
                    match timer.as_mut().as_pin_mut() {
                        Some(timer) => ready!(timer.poll(context)),
                        None => return Poll::Pending,
                    }
                    lag += CHECK_EVERY * u32::from(lagging);
                    let is_over = match lagging {
                        true => self.has_lagged_enough(lag),
                        false => !self.is_patient || self.volume.is_closed(),
                    };
                    if is_over {
                        return Poll::Ready(());
                    }
                    timer.set(None);
                }
            })
            .await;
        }
        let any_done = self
            .plexes()
            .any(|plex| self.progress(plex) == PlexProgress::Done);
        let mut troubles = Vec::new();
        for plex in self.plexes() {
            let what = match self.progress(plex) {
                PlexProgress::Done | PlexProgress::Gone => continue,
                PlexProgress::Running | PlexProgress::Failed if self.is_left_out(plex) => continue,
                PlexProgress::Failed => self.failed(self.error_of(plex).unwrap_or_default()),
                PlexProgress::Running => Trouble::Hung {
                    seconds: HANG_LIMIT.as_secs(),
                },
            };
            let detail = match &what {
                Trouble::Hung { seconds } => format!("no answer in {seconds} s"),
                Trouble::WriteFailed(detail)
                | Trouble::FlushFailed(detail)
                | Trouble::Awaited(detail)
                | Trouble::LogFailed(detail) => detail.clone(),
            };
            if any_done || !matches!(what, Trouble::Hung { .. }) {
                self.report(plex, what);
            }
            troubles.push((self.names[plex], detail));
        }
        if troubles.is_empty() {
            Ok(())
        } else {
            Err(troubles)
        }
    }

    /// Drops a plex from the operation, and abandons the parts that only it needs.
    fn forget(&mut self, plex: usize) {
        for part in &mut self.parts {
            part.plexes.remove(plex);
            if part.plexes.is_empty() && !matches!(part.state, State::Done(_)) {
                part.state = State::Gone;
            }
        }
    }
}
