//! A task: one command of one nexus, from its arrival to its end.

mod admitted;
mod full_pool;

use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::BlockDevice;
use bytes::{Bytes, BytesMut};
use figures::Kind;
use futures_lite::future::{or, poll_once};
use scsi::cdb::{Cdb, CommandId};
use scsi::sam::TaskAttribute;
use scsi::sense::AdditionalSense;
use scsi::unit_attention::UnitAttention;
use scsi::{Sense, Status};

use crate::access::{self, Row};
use crate::gate::{GateWord, Grant};
use crate::response::{Failure, Outcome, Response};
use crate::scsi_target::commands::plan::Plan;
use crate::scsi_target::commands::{self, Reply, window};
use crate::scsi_target::session::Attached;
use crate::task_set::{AbortedBy, TaskSlot};
use crate::usage;
pub(crate) use admitted::Admitted;

/// A command as it arrives at a session.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// Names the task within the session (Initiator Task Tag).
    pub tag: u32,
    /// The LUN field.
    pub lun: [u8; 8],
    /// The CDB, possibly padded.
    pub cdb: &'a [u8],
    /// The task attribute.
    pub attribute: TaskAttribute,
    /// Bytes that the initiator has to send (Expected Data Transfer Length of a write; 0 for none).
    pub data_out_bytes: u64,
    /// Bytes that the initiator expects (Expected Data Transfer Length of a read; 0 for none).
    pub data_in_bytes: u64,
}

/// A task in the task set. Dropping it before [`Task::execute`] ends it without a response.
pub struct Task<D: BlockDevice> {
    place: Place<D>,
    pub(crate) cdb: Cdb,
    pub(crate) id: CommandId,
    pub(crate) row: &'static Row,
    pub(crate) tag: u32,
    pub(crate) plan: Plan,
    /// What the initiator expects to be sent.
    pub(crate) data_in_bytes: u64,
    /// See [`Task::with_change`].
    pub(crate) change: Option<Box<reservation::Command>>,
    /// It has waited for the rate limits.
    pub(super) is_charged: bool,
    /// It has arrived before its logical unit was open, and has not been checked against the gate yet.
    pub(crate) is_early: bool,
    /// How often its session had lost the right to write when it arrived.
    write_losses: u64,
    /// See [`Task::set_aside`].
    pub(super) aside: Option<Box<super::limits::Aside<D>>>,
    /// How many bytes an EXTENDED COPY had written when it found no space. `None` during its first try.
    pub(crate) copied_bytes: Cell<Option<u32>>,
}

/// The place in the task set, given back when dropped.
struct Place<D: BlockDevice> {
    attached: Arc<Attached<D>>,
    slot: TaskSlot,
}

impl<D: BlockDevice> Drop for Place<D> {
    fn drop(&mut self) {
        self.attached.nexus.tasks.end(&mut self.slot);
    }
}

impl<D: BlockDevice> Task<D> {
    /// Makes all checks that need no data, in the order of SAM-5 5.3 and SPC-4 4.3, and then adds the task to the task set.
    pub(crate) fn take(
        attached: &Arc<Attached<D>>,
        request: &Request<'_>,
    ) -> Result<Self, Refused> {
        let unit = &attached.unit;
        let nexus = &attached.nexus;
        if request.attribute == TaskAttribute::Aca {
            // SAM-5 8.6.5: there is no ACA condition, ever.
            return Err(Sense::illegal_request(AdditionalSense::INVALID_MESSAGE_ERROR).into());
        }
        // Before the gate is read, so that a fence shows in one of the two.
        let write_losses = nexus.write_losses();
        // Before the gate is read too, because the gate admits nothing until the unit is open.
        let is_early = unit.is_unopened();
        let word = nexus.gate.word();
        if is_early {
            unit.volume.ask_to_open();
        }
        let named = CommandId::of(request.cdb).map(|id| (id, access::row(id, request.cdb)));
        if word.has(GateWord::ATTENTION)
            && !named.is_ok_and(|(id, _)| commands::ignores_unit_attention(id))
            && let Some(first) = nexus.pending_attentions().first()
            // The warning waits for a write. A pool that is filling up must fail no fence, and Windows drops a new path whose
            // REPORT TARGET PORT GROUPS gets it.
            && (first != UnitAttention::ThinProvisioningSoftThreshold
                || named.is_ok_and(|(_, row)| row.writes_medium()))
        {
            // SAM-5 5.3.3: a conflict takes precedence over all unit attentions except resets and nexus loss. The condition
            // stays pending.
            if !first.is_reset()
                && let Ok((id, row)) = named
                && !is_early
                && judge(attached, id, row, word) == Err(Failure::Conflict)
            {
                return Err(Failure::Conflict.into());
            }
            if let Some(attention) = nexus.take_attention() {
                return Err(attention.sense().into());
            }
        }
        let (id, row) = named?;
        if !is_early {
            judge(attached, id, row, word)?;
        }
        let cdb = Cdb::decode_as(id, request.cdb)?;
        window::contains(attached, word, row, Some(&cdb))?;
        let plan = Plan::of(unit, &cdb, request)?;
        let slot = nexus
            .tasks
            .add(unit.lun, request.tag, request.attribute)
            .ok_or(Failure::Status(Status::TaskSetFull))?;
        Ok(Self {
            place: Place {
                attached: attached.clone(),
                slot,
            },
            cdb,
            id,
            row,
            tag: request.tag,
            plan,
            data_in_bytes: request.data_in_bytes,
            change: None,
            is_charged: false,
            is_early,
            write_losses,
            aside: None,
            copied_bytes: Cell::new(None),
        })
    }

    /// Makes a PERSISTENT RESERVE OUT carry out `command` instead of a parameter list. This is for transports with reservation
    /// commands of their own.
    #[must_use]
    pub fn with_change(mut self, command: reservation::Command) -> Self {
        self.change = Some(Box::new(command));
        self
    }

    /// Ends a PERSISTENT RESERVE IN with the state itself instead of parameter data.
    ///
    /// # Errors
    /// The outcome of a task that is refused.
    pub async fn into_reservations(self) -> Result<reservation::State, Outcome> {
        let unit = &self.attached().unit;
        let known = self
            .wait_until_open()
            .await
            .and_then(|()| unit.reported_keys());
        known.map_err(|failure| self.conclude(Err(failure), Duration::ZERO))
    }

    /// How many bytes the command needs from the initiator. With 0 it can run at once. If the initiator has announced fewer, the
    /// command uses those.
    pub fn data_out_bytes(&self) -> u64 {
        self.plan.data_out_bytes
    }

    /// Bytes that the initiator expects to be sent.
    pub fn data_in_bytes(&self) -> u64 {
        self.data_in_bytes
    }

    /// The logical unit that it is for.
    pub fn lun(&self) -> u16 {
        self.attached().unit.lun
    }

    /// Whether it is a command on reservations, or one of the inquiries that initiators send before such a command.
    pub fn is_fence_or_inquiry(&self) -> bool {
        matches!(
            self.cdb,
            Cdb::PersistentReserveIn(_)
                | Cdb::PersistentReserveOut(_)
                | Cdb::Reserve(_)
                | Cdb::TestUnitReady
                | Cdb::RequestSense(_)
                | Cdb::Inquiry(_)
                | Cdb::ModeSense(_)
                | Cdb::ReportLuns(_)
                | Cdb::ReportTargetPortGroups(_)
                | Cdb::ReportSupportedOperationCodes(_)
                | Cdb::ReadCapacity10(_)
                | Cdb::ReadCapacity16(_)
        )
    }

    /// Whether it may change the data of its volume.
    pub fn may_write(&self) -> bool {
        self.data_in_bytes == 0
            && !self.is_fence_or_inquiry()
            && !matches!(self.cdb, Cdb::Release(_))
    }

    /// The tag it was given.
    pub fn tag(&self) -> u32 {
        self.tag
    }

    /// Has the task been aborted while it waited for its data? Then [`Task::execute`] ends it at once.
    pub fn is_aborted(&self) -> bool {
        self.aborted_by().is_some()
    }

    fn aborted_by(&self) -> Option<AbortedBy> {
        self.place.attached.nexus.tasks.aborted(&self.place.slot)
    }

    pub(crate) fn attached(&self) -> &Arc<Attached<D>> {
        &self.place.attached
    }

    /// The data of the command, cut to what it asked for; an error when the transport delivered less than was
    /// announced.
    pub(crate) fn data(&self, mut data: Bytes) -> Result<Bytes, Failure> {
        // At most a parameter list or MAXIMUM TRANSFER LENGTH, twice for COMPARE AND WRITE.
        let available = self.plan.data_out_available_bytes as usize;
        if data.len() < available {
            return Err(Sense::aborted_command(AdditionalSense::DATA_PHASE_ERROR).into());
        }
        data.truncate(available);
        Ok(data)
    }

    /// Notes that all its data was here at the time `since`, for [`Target::stuck`](crate::Target::stuck). SANITIZE works
    /// through the whole medium, and is expected to take long.
    /// [`Batch::add`](crate::Batch::add) does this itself.
    pub fn begin(&self, since: Instant) {
        if !matches!(self.cdb, Cdb::Sanitize(_)) {
            let place = &self.place;
            place.attached.nexus.tasks.begin(&place.slot, since);
        }
    }

    /// While a rate limit holds the task back, it is not [stuck](crate::Target::stuck).
    pub(super) fn set_held(&self, is_held: bool) {
        let Place { attached, slot } = &self.place;
        attached
            .nexus
            .tasks
            .set_held(slot, is_held, attached.unit.shared.runtime.now());
    }

    /// Waits until the transport has `room` for the data of a read, or until the task is aborted. An initiator that does not
    /// fetch its data can cause this wait. So meanwhile the task is not stuck, and no later session waits for it.
    pub async fn wait_to_read(&self, room: impl Future<Output = ()>) {
        let mut room = pin!(room);
        if poll_once(room.as_mut()).await.is_some() {
            return;
        }
        let Place { attached, slot } = &self.place;
        if !matches!(self.cdb, Cdb::Read(_)) {
            // Other commands may change something, and must stay visible to later sessions.
            return or(room, self.until_aborted()).await;
        }
        attached.nexus.tasks.postpone(slot);
        or(room, self.until_aborted()).await;
        self.begin(attached.unit.shared.runtime.now());
    }

    /// Waits until its task attribute lets it start, or until it is aborted. From then on it waits for no later task.
    pub async fn turn(&self) {
        let place = &self.place;
        place.attached.nexus.tasks.turn(&place.slot).await;
    }

    /// Waits until the task is aborted.
    pub async fn until_aborted(&self) {
        let place = &self.place;
        place.attached.nexus.tasks.until_aborted(&place.slot).await;
    }

    /// Executes the command with its data, which was all here at the time `since`. Must be driven to its end, see the crate's
    /// contract.
    pub fn execute(self, data: BytesMut, since: Instant) -> impl Future<Output = Outcome> {
        self.execute_with(data, since, || {})
    }

    /// [`Task::execute`] for a transport with flow control. It calls `on_aside` if the task begins to wait for space, and has
    /// been [set aside](Task::set_aside) for that.
    pub async fn execute_with(
        mut self,
        data: BytesMut,
        since: Instant,
        on_aside: impl FnOnce(),
    ) -> Outcome {
        if self.is_early
            && let Err(failure) = Box::pin(self.wait_until_open()).await
        {
            return self.conclude(Err(failure), self.time_since(since));
        }
        if self.is_limited() {
            // The future is boxed, so that it does not enlarge tasks without limits.
            Box::pin(self.wait_for_limits(&data)).await;
        }
        let (memory_bytes, data) = (data.capacity(), data.freeze());
        let kept = self.may_lack_space().then(|| data.clone());
        let mut result = self.run(data).await;
        if let Err(Failure::NoSpace { lun }) = result {
            result = Box::pin(self.repeat_with_space(lun, kept, memory_bytes, on_aside)).await;
        }
        self.conclude(result, self.time_since(since))
    }

    /// Waits outside the gate until the logical unit is open, and makes the checks that the task has skipped at its arrival.
    async fn wait_until_open(&self) -> Result<(), Failure> {
        let opened = self.attached().unit.opening_ended();
        match self.is_fence_or_inquiry() {
            // A later session's change of the keys may overtake a task that is held, and must not overtake this one.
            true => futures_lite::future::or(opened, self.until_aborted()).await,
            false => self.hold_until(opened).await,
        }
        self.allowed()?;
        match self.row.writes_medium() {
            true => self.check_never_fenced(self.attached()),
            false => Ok(()),
        }
    }

    /// The time that figures count for a command that ends now.
    pub(crate) fn time_since(&self, since: Instant) -> Duration {
        if !figures::COUNTED {
            return Duration::ZERO;
        }
        let now = self.attached().unit.shared.runtime.now();
        now.saturating_duration_since(since)
    }

    /// Counts a finished command with its duration, and builds its outcome.
    pub(crate) fn conclude(&self, result: Result<Reply, Failure>, time: Duration) -> Outcome {
        self.count(&result, time);
        let wanted = self.plan.data_out_bytes;
        let by = match (&result, self.aborted_by()) {
            (_, Some(by)) => Some(by),
            (Err(Failure::Aborted), None) => Some(AbortedBy::Own),
            _ => None,
        };
        match by {
            Some(AbortedBy::Own) => return Outcome::Aborted,
            Some(AbortedBy::Other) if self.attached().unit.mode.task_aborted_status() => {
                return Outcome::Response(Response::status(Status::TaskAborted));
            }
            Some(AbortedBy::Other) => return Outcome::Aborted,
            None => {}
        }
        let mut response = match result {
            Ok(Reply {
                data,
                medium_error: Some(sense),
                ..
            }) => Response {
                data_in: data,
                ..self.attached().unit.refusing(Failure::Check(*sense))
            },
            Ok(reply) => {
                if self.row.writes_medium() {
                    self.attached().unit.condition.refusing.end();
                }
                reply.into_response()
            }
            Err(failure) => self.attached().unit.refusing(failure),
        };
        if wanted > 0 {
            response.transfer_length_bytes = Some(wanted);
        }
        Outcome::Response(response)
    }

    fn count(&self, result: &Result<Reply, Failure>, time: Duration) {
        if !figures::COUNTED {
            return;
        }
        let attached = self.attached();
        let (counters, kind) = (&attached.nexus.counters, usage::kind(self.id));
        let bytes = match (result, kind) {
            (Ok(reply), _) if reply.medium_error.is_some() => {
                counters.error(kind);
                reply.data.len() as u64
            }
            (Ok(reply), Kind::Read) => reply.data.len() as u64,
            (Ok(_), Kind::Write) => self.plan.data_out_available_bytes,
            (Ok(_), Kind::Flush | Kind::Other) => 0,
            (Err(failure), _) => {
                usage::count_failure(counters, kind, failure);
                // These commands did not run, so their times would distort the latency.
                if matches!(failure, Failure::Conflict | Failure::Aborted) {
                    return;
                }
                0
            }
        };
        counters.done(kind, bytes, time);
    }

    async fn run(&self, data: Bytes) -> Result<Reply, Failure> {
        self.turn().await;
        if self.is_aborted() {
            return Err(Failure::Aborted);
        }
        if self.is_charged && self.row.writes_medium() {
            self.check_never_fenced(self.attached())?;
        }
        commands::dispatch(self, data).await
    }

    /// Fails if the nexus has lost the right to write to `destination` since the task arrived, even if its access is back.
    pub(crate) fn check_never_fenced(&self, destination: &Attached<D>) -> Result<(), Failure> {
        match destination.nexus.has_lost_write_since(self.write_losses) {
            true => self.allowed().and(Err(Failure::Conflict)),
            false => Ok(()),
        }
    }

    /// Enters the gate: from here until the token is dropped the task counts as in flight.
    pub(crate) fn admit(&self) -> Result<Admitted<'_, D>, Failure> {
        Admitted::new(self, self.attached(), self.id, self.row)
    }

    /// Checks the task without entering the gate, for commands that do not touch the medium. A command that waits for the
    /// `change` lock must check again once it has the lock. An abort, a fence or a logout may have been answered meanwhile.
    pub(crate) fn allowed(&self) -> Result<(), Failure> {
        if self.is_aborted() {
            return Err(Failure::Aborted);
        }
        let (attached, word) = (self.attached(), self.attached().nexus.gate.word());
        judge(attached, self.id, self.row, word)?;
        window::contains(attached, word, self.row, Some(&self.cdb))
    }
}

/// Why a command was refused before it became a task, and how many bytes it would have transferred.
pub(crate) struct Refused {
    pub(crate) failure: Failure,
    pub(crate) transfer_length_bytes: Option<u64>,
}

impl<T: Into<Failure>> From<T> for Refused {
    fn from(failure: T) -> Self {
        Self {
            failure: failure.into(),
            transfer_length_bytes: None,
        }
    }
}

/// Checks whether the nexus may send this kind of command now. It does not check a mailbox's window.
fn judge<D: BlockDevice>(
    attached: &Attached<D>,
    id: CommandId,
    row: &Row,
    word: GateWord,
) -> Result<(), Failure> {
    if word.grant() == Grant::None {
        return Err(Sense::logical_unit_not_supported().into());
    }
    if word.has(GateWord::GONE) {
        // The volume may only be reopening. If it was deleted, the retry shows that.
        return Err(Sense::not_ready(AdditionalSense::NOT_READY_OPERATION_IN_PROGRESS).into());
    }
    let unit = &attached.unit;
    if !row.permits(word.column()) {
        let refusal = word.column().refusal().map(Failure::from);
        return Err(refusal.unwrap_or_else(|| unit.not_known()));
    }
    if word.has(GateWord::NOT_READY)
        && let Some(sense) = unit.condition.sense()
        && !commands::runs_while(id, &unit.condition)
    {
        return Err(sense.into());
    }
    if word.has(GateWord::WINDOWED) {
        window::permits(id, row)?;
    }
    if word.grant() == Grant::ReadOnly && (row.writes_medium() || commands::needs_write_grant(id)) {
        return Err(Sense::write_protected().into());
    }
    if word.has(GateWord::WRITE_PROTECTED) && row.writes_medium() {
        return Err(Sense::software_write_protected().into());
    }
    Ok(())
}
