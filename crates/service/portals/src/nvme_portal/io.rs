//! The commands of an I/O queue, from their arrival to their completion.
//!
//! A command becomes a task when its capsule arrives, so that Preempt and Abort can abort it. It passes the gate only when all
//! its data has arrived, so that a fence never waits for data from the host that it fences.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{Ordering::SeqCst, fence};

use block::BlockDevice;
use bytes::BytesMut;
use logical_unit::{NexusSession, Outcome, Request, Response, Task, Tried};
use nvme::fused::Paired;
use nvme::io::{Payload, Translation};
use nvme::queue::Capsule;
use nvme::{Command, Completion, Status};
use scsi::cdb::Cdb;
use scsi::lun::Lun;
use scsi::sam::TaskAttribute;

use super::connection::{Connection, IoQueue, Member, Waiting};
use super::subsystem::Predecessor;
use crate::paths::PathChange;

/// A task that waits for data from the host.
pub(super) enum Pending<D: BlockDevice> {
    Single(Command, Payload, Task<D>),
    /// The first (0) or second (1) half of a fused pair.
    Half(usize, Rc<RefCell<Pair<D>>>),
}

pub(super) struct Pair<D: BlockDevice> {
    task: Task<D>,
    data: [Result<BytesMut, Status>; 2],
}

/// The other connections of the same host whose running commands a new command must wait for.
pub(super) struct Ahead<D: BlockDevice> {
    predecessors: Vec<Predecessor<D>>,
    change: Option<PathChange<D>>,
}

impl<D: BlockDevice> Ahead<D> {
    pub(super) fn nothing() -> Self {
        Self {
            predecessors: Vec::new(),
            change: None,
        }
    }
}

/// Packs the command identifiers of both halves of a fused pair into a task's tag. An ordinary command passes its identifier
/// twice.
fn tag_of(first: u16, second: u16) -> u32 {
    u32::from(first) | u32::from(first ^ second) << 16
}

fn ids_of(tag: u32) -> (u16, u16) {
    // The casts split the tag into its low and high 16 bits.
    let (first, difference) = (tag as u16, (tag >> 16) as u16);
    (first, first ^ difference)
}

fn status_of(response: &Response) -> Status {
    Status::of_scsi(response.status, &response.sense)
}

/// Converts a task's outcome to an NVMe completion. Unlike in SCSI, a command that was aborted gets a response.
pub(super) fn completion_of(outcome: Outcome) -> Completion {
    match outcome {
        Outcome::Aborted => Status::PREEMPTED.into(),
        Outcome::Response(response) => match status_of(&response) {
            Status::SUCCESS => Completion::data(response.data_in),
            status => status.into(),
        },
    }
}

/// Submits one CDB of a translated NVMe command as a task.
pub(super) fn submit<D: BlockDevice>(
    session: &NexusSession<D>,
    tag: u32,
    lun: u16,
    cdb: &Cdb,
    of: &Translation,
) -> Result<Task<D>, Status> {
    let request = Request {
        tag,
        lun: Lun::new(lun).ok_or(Status::INVALID_NAMESPACE)?.encode(),
        cdb: &cdb.encode(),
        attribute: TaskAttribute::Simple,
        data_out_bytes: of.data_out_bytes as u64,
        data_in_bytes: of.data_in_bytes as u64,
    };
    session
        .submit(request)
        .map_err(|response| status_of(&response))
}

impl<D: BlockDevice> Connection<D> {
    pub(super) fn io_command(self: &Rc<Self>, queue: &IoQueue<D>, capsule: Capsule) {
        let (alone, paired) = self.fuser.borrow_mut().push(capsule);
        self.fused_until
            .set(matches!(paired, Paired::Held).then(|| self.fused_deadline()));
        if let Some(id) = alone {
            self.respond(id, Status::MISSING_FUSED);
        }
        let (tag, submitted) = match paired {
            Paired::Held => return,
            Paired::Failed(id, status) => (id.into(), Err(status)),
            Paired::Single(capsule) => (capsule.command.id().into(), self.single(queue, capsule)),
            Paired::Pair(compare, write) => {
                let tag = tag_of(compare.command.id(), write.command.id());
                (tag, self.pair(queue, tag, [compare, write]))
            }
        };
        if let Err(status) = submitted {
            self.complete(tag, status.into());
        }
    }

    /// The LUN and the block size of the namespace that a command names.
    fn namespace_of(
        &self,
        session: &NexusSession<D>,
        command: &Command,
    ) -> Result<(u16, usize), Status> {
        let lun = nvme::lun_of(command.namespace()).ok_or(Status::INVALID_NAMESPACE)?;
        match session.block_bytes(lun) {
            Some(bytes) => Ok((lun, bytes as usize)),
            None if session.node().describe(session.nexus(), lun).is_some() => {
                Err(Status::NOT_READY)
            }
            None => Err(Status::INVALID_NAMESPACE),
        }
    }

    /// Fails the first half of a fused pair whose second half has not arrived.
    pub(super) fn give_up_fused(&self) {
        self.fused_until.set(None);
        if let Some(id) = self.fuser.borrow_mut().give_up() {
            self.respond(id, Status::MISSING_FUSED);
        }
    }

    fn single(self: &Rc<Self>, queue: &IoQueue<D>, capsule: Capsule) -> Result<(), Status> {
        let command = capsule.command;
        let (lun, block_bytes) = self.namespace_of(&queue.session, &command)?;
        let translation = nvme::io::translate(&command, block_bytes)?;
        let submit = |cdb| submit(&queue.session, command.id().into(), lun, cdb, &translation);
        let task = submit(&translation.cdb)?;
        match translation.payload {
            Payload::None => {
                let then = translation
                    .then
                    .iter()
                    .map(submit)
                    .collect::<Result<_, _>>()?;
                self.run(queue, task, BytesMut::new(), then);
            }
            Payload::Report => {
                let bytes = command.data_bytes();
                let report =
                    move |state| Completion::data(nvme::reservations::report(&state, bytes));
                self.report_keys(command.id(), task, report);
            }
            Payload::Blocks => {
                let pending = Pending::Single(command, Payload::Blocks, task);
                self.fetch_blocks(queue, lun, [(capsule, pending)]);
            }
            // Keys and range lists are short, and bypass the memory budget. A fence must not wait for memory.
            payload => self.fetch_for(queue, capsule, Pending::Single(command, payload, task)),
        }
        Ok(())
    }

    fn pair(
        self: &Rc<Self>,
        queue: &IoQueue<D>,
        tag: u32,
        halves: [Capsule; 2],
    ) -> Result<(), Status> {
        let [compare, write] = halves.each_ref().map(|half| &half.command);
        let (lun, block_bytes) = self.namespace_of(&queue.session, compare)?;
        let translation = nvme::io::translate_fused(compare, write, block_bytes)?;
        let pair = Rc::new(RefCell::new(Pair {
            task: submit(&queue.session, tag, lun, &translation.cdb, &translation)?,
            data: [const { Err(Status::MISSING_FUSED) }; 2],
        }));
        let [compare, write] = halves;
        let parts = [
            (compare, Pending::Half(0, pair.clone())),
            (write, Pending::Half(1, pair)),
        ];
        self.fetch_blocks(queue, lun, parts);
        Ok(())
    }

    pub(super) fn fetch_for(
        self: &Rc<Self>,
        queue: &IoQueue<D>,
        capsule: Capsule,
        pending: Pending<D>,
    ) {
        let id = capsule.command.id();
        let here = self.queue.borrow_mut().fetch(capsule);
        match here {
            Some(data) => self.io_data(queue, pending, data),
            None => drop(self.waiting.borrow_mut().insert(id, Waiting::Io(pending))),
        }
    }

    /// Continues with a command whose data is all here.
    pub(super) fn io_data(
        self: &Rc<Self>,
        queue: &IoQueue<D>,
        pending: Pending<D>,
        data: Result<BytesMut, Status>,
    ) {
        let (task, data) = match pending {
            Pending::Single(command, Payload::Ranges, task) => {
                (task, data.map(|data| nvme::io::unmap_list(&command, &data)))
            }
            Pending::Single(command, Payload::Keys, task) => {
                return match data.and_then(|keys| nvme::reservations::change(&command, &keys)) {
                    Ok(change) => {
                        self.run(queue, task.with_change(change), BytesMut::new(), Vec::new())
                    }
                    Err(status) => self.respond(command.id(), status),
                };
            }
            Pending::Single(_, _, task) => (task, data),
            Pending::Half(half, pair) => {
                pair.borrow_mut().data[half] = data;
                // The other half still waits for its data.
                let Some(pair) = Rc::into_inner(pair) else {
                    return;
                };
                let Pair {
                    task,
                    data: [compare, write],
                } = pair.into_inner();
                (
                    task,
                    compare.and_then(|compare| Ok(joined(&compare, &write?))),
                )
            }
        };
        match data {
            Ok(data) => self.run(queue, task, data, Vec::new()),
            Err(status) => self.complete(task.tag(), status.into()),
        }
    }

    /// Runs `task`, and then the tasks in `then`. `task` either starts now, or joins the batch that [`Connection::run_batch`]
    /// runs.
    fn run(self: &Rc<Self>, queue: &IoQueue<D>, task: Task<D>, data: BytesMut, then: Vec<Task<D>>) {
        let since = self.received.get();
        task.begin(since);
        then.iter().for_each(|later| later.begin(since));
        // The memory fence orders `begin` before the check of the epoch: see `Association::retire`. If the epoch has changed, the
        // controller was reset or has ended. The connection is then about to be closed, so the command is dropped.
        fence(SeqCst);
        if queue.association.epoch() != Some(queue.epoch) {
            return;
        }
        let predecessors = self
            .service
            .subsystem
            .predecessors(&queue.association, &task);
        let change = queue.path.change(&task);
        match change.is_none()
            && predecessors.is_empty()
            && then.is_empty()
            && self.budgets.allows_batch(&task)
            && !self.may_be_late(queue, &task)
        {
            true => self
                .batch
                .borrow_mut()
                .add(task, data, since, |tried| self.tried(tried)),
            false => self.start(
                task,
                data,
                then,
                Ahead {
                    predecessors,
                    change,
                },
            ),
        }
    }

    /// Whether `task` returns no data, as a write does, and the host may have given it up and repeated it through another
    /// controller. Such a command waits until the association is no longer in doubt.
    fn may_be_late(&self, queue: &IoQueue<D>, task: &Task<D>) -> bool {
        queue.association.is_in_doubt()
            && task.data_in_bytes() == 0
            && self
                .service
                .subsystem
                .has_other_controller(&queue.association)
    }

    /// Runs the batch: the commands that have arrived together, and were collected by [`Connection::run`].
    pub(super) fn run_batch(self: &Rc<Self>) {
        self.batch
            .borrow_mut()
            .execute(self.received.get(), |tried| self.tried(tried));
    }

    fn tried(self: &Rc<Self>, tried: Tried<D>) {
        match tried {
            Tried::Ended(tag, outcome) => self.complete(tag, completion_of(outcome)),
            Tried::Waits(task, data) => self.start(task, data, Vec::new(), Ahead::nothing()),
        }
    }

    /// Starts a reactor task for a command that cannot complete at once. The task continues even if the connection closes.
    pub(super) fn start(
        self: &Rc<Self>,
        mut task: Task<D>,
        data: BytesMut,
        then: Vec<Task<D>>,
        Ahead {
            predecessors,
            change,
        }: Ahead<D>,
    ) {
        let (this, tag, since) = (self.clone(), task.tag(), self.received.get());
        let is_limited = task.is_limited();
        self.starting.set(true);
        reactor::begin_detached(async move {
            if let Some(Member::Io(queue)) = this.member.get()
                && this.may_be_late(queue, &task)
            {
                Box::pin(task.wait_behind(&data, queue.association.confirmed(queue.epoch))).await;
            }
            if let Some(change) = change {
                Box::pin(task.wait_behind(&data, change.out_of_the_way(&task))).await;
            }
            for predecessor in predecessors {
                Box::pin(task.wait_behind(&data, predecessor.out_of_the_way(&task))).await;
            }
            let output_bytes = || this.output_bytes();
            let mut share = match is_limited || this.budgets.counts(&task) {
                true => {
                    Box::pin(
                        this.budgets
                            .wait(&mut task, &data, is_limited, output_bytes),
                    )
                    .await
                }
                false => None,
            };
            // Called if a write has to wait for pool space. The logical unit counts the write's memory from then on, so its share
            // of this connection's memory budget is released for other commands.
            let set_aside = || {
                drop(share.take());
                let (first, _) = ids_of(tag);
                this.shares.borrow_mut().retain(|(id, _)| *id != first);
            };
            let mut completion = completion_of(task.execute_with(data, since, set_aside).await);
            for later in then {
                if completion.status == Status::SUCCESS {
                    completion =
                        completion_of(Box::pin(later.execute(BytesMut::new(), since)).await);
                }
            }
            this.complete(tag, completion);
            if !this.starting.get() {
                this.output.call();
            }
        });
        self.starting.set(false);
    }

    /// Answers a command with a report of the volume's reservation keys, which may have to be read from disk first.
    pub(super) fn report_keys(
        self: &Rc<Self>,
        id: u16,
        task: Task<D>,
        report: impl FnOnce(reservation::State) -> Completion + 'static,
    ) {
        let this = self.clone();
        self.starting.set(true);
        reactor::begin_detached(async move {
            this.respond(
                id,
                task.into_reservations()
                    .await
                    .map_or_else(completion_of, report),
            );
            if !this.starting.get() {
                this.output.call();
            }
        });
        self.starting.set(false);
    }

    fn complete(&self, tag: u32, completion: Completion) {
        let ((first, second), status) = (ids_of(tag), completion.status);
        self.respond(first, completion);
        if second != first {
            self.respond(second, nvme::io::second_half(status));
        }
    }
}

/// Concatenates both halves of a fused pair, as SCSI's COMPARE AND WRITE expects its data.
fn joined(compare: &[u8], write: &[u8]) -> BytesMut {
    let mut both = buffers::with_capacity(compare.len() + write.len());
    both.extend_from_slice(compare);
    both.extend_from_slice(write);
    both
}
