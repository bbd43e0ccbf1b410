//! The commands of a connection, from their arrival to their answer, and task management.

use std::rc::Rc;
use std::time::Instant;

use block::BlockDevice;
use bytes::{Bytes, BytesMut};
use iscsi::target::{Command, ScsiResponse, TaskManagement};
use logical_unit::{Outcome, Request, Task, Tried};
use reactor::{begin_detached, spawn_detached};
use scsi::sam::TaskManagementResponse;

use super::Connection;
use crate::iscsi_portal::convert;
use crate::paths::PathChange;
use crate::withheld;

impl<D: BlockDevice> Connection<D> {
    /// Starts a command, or asks for its data.
    pub(super) fn command(self: &Rc<Self>, command: Command) {
        let session = self.session.borrow().clone();
        let nexus = session.as_ref().and_then(|session| session.nexus.as_ref());
        let itt = command.itt;
        let (Some(nexus), Some(attribute)) = (nexus, command.attribute) else {
            // A discovery session has no commands (the state machine rejects them), and task attributes 5 to 7 are reserved.
            let sense =
                scsi::Sense::illegal_request(scsi::sense::AdditionalSense::INVALID_MESSAGE_ERROR);
            let sense = sense.encode(scsi::sense::SenseFormat::Fixed);
            self.respond(itt, ScsiResponse::check_condition(Bytes::from(sense)));
            return;
        };
        let expected = u64::from(command.expected_data_length_bytes);
        let submitted = nexus.submit(Request {
            tag: itt,
            lun: command.lun,
            cdb: &command.cdb,
            attribute,
            data_out_bytes: if command.write { expected } else { 0 },
            data_in_bytes: if command.read { expected } else { 0 },
        });
        match submitted {
            Err(response) => {
                self.look_for_withheld(nexus.node(), &command, &response);
                self.respond(itt, convert::response(response));
            }
            Ok(task) if task.data_out_bytes() == 0 => self.run(task, BytesMut::new()),
            Ok(task) => {
                let wanted = task.data_out_bytes();
                self.waiting.borrow_mut().insert(itt, task);
                let accepted = self.machine.borrow_mut().accept_write(itt, wanted);
                if accepted.is_err() {
                    let task = self.waiting.borrow_mut().remove(&itt);
                    drop(task);
                }
            }
        }
    }

    /// Logs an event if the command was refused for lack of a grant. The initiator itself is only told that nothing is there.
    fn look_for_withheld(
        &self,
        node: &logical_unit::TargetNode<D>,
        command: &Command,
        response: &logical_unit::Response,
    ) {
        const KEPT_MAX: usize = 100;
        let Some(found) = withheld::withheld(node, command, response) else {
            return;
        };
        let mut told = self.withheld.borrow_mut();
        if told.len() < KEPT_MAX
            && told.insert(found.clone())
            && let Some(session) = self.session.borrow().as_ref()
        {
            let observer = &self.service.observer;
            observer.not_granted(&session.entry.info, &found);
        }
    }

    /// Starts a command now, or adds it to the batch that [`Connection::run_batch`] runs.
    pub(super) fn run(self: &Rc<Self>, task: Task<D>, data: BytesMut) {
        let change = self.path_change(&task);
        if self.has_predecessors() || change.is_some() || !self.budgets.allows_batch(&task) {
            task.begin(self.received.get());
            return self.start(task, data, change);
        }
        let mut batch = self.batch.borrow_mut();
        batch.add(task, data, self.received.get(), |tried| self.tried(tried));
    }

    /// Runs the batch: the commands that have arrived together, and were collected by [`Connection::run`].
    pub(super) fn run_batch(self: &Rc<Self>) {
        let mut batch = self.batch.borrow_mut();
        batch.execute(self.received.get(), |tried| self.tried(tried));
    }

    fn tried(self: &Rc<Self>, tried: Tried<D>) {
        match tried {
            Tried::Ended(itt, outcome) => self.finish(itt, outcome),
            Tried::Waits(task, data) => self.start(task, data, None),
        }
    }

    /// Starts a reactor task for a command that cannot complete at once. The task continues even if the connection closes.
    fn start(self: &Rc<Self>, mut task: Task<D>, data: BytesMut, change: Option<PathChange<D>>) {
        let (itt, received) = (task.tag(), self.received.get());
        let serial = self.next_serial.get();
        self.next_serial.set(serial + 1);
        self.running.borrow_mut().insert(itt, serial);
        let is_limited = task.is_limited();
        if is_limited && self.machine.borrow().may_set_aside(itt) && task.set_aside(&data) {
            self.machine.borrow_mut().set_aside(itt);
        }
        let predecessors = self.predecessors.borrow().clone();
        let this = self.clone();
        self.starting.set(true);
        begin_detached(async move {
            if let Some(change) = change {
                Box::pin(task.wait_behind(&data, change.out_of_the_way(&task))).await;
            }
            for predecessor in predecessors {
                Box::pin(task.wait_behind(&data, predecessor.out_of_the_way(&task))).await;
            }
            let output_bytes = || this.machine.borrow().transmit_pending_bytes();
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
            let set_aside = || {
                drop(share.take());
                this.set_aside(itt, serial);
            };
            let outcome = task.execute_with(data, received, set_aside).await;
            let current = {
                let mut running = this.running.borrow_mut();
                let current = running.get(&itt) == Some(&serial);
                if current {
                    running.remove(&itt);
                }
                current
            };
            if current {
                this.finish(itt, outcome);
            }
            if !this.starting.get() {
                this.output.call();
            }
        });
        self.starting.set(false);
    }

    /// Takes a running command that waits for pool space out of the command window, so that it does not block later commands.
    /// Does nothing if the initiator has reused the tag `itt` for a new command.
    fn set_aside(&self, itt: u32, serial: u64) {
        let is_current = self.running.borrow().get(&itt) == Some(&serial);
        if is_current && self.machine.borrow().may_set_aside(itt) {
            self.machine.borrow_mut().set_aside(itt);
            self.output.call();
        }
    }

    fn finish(&self, itt: u32, outcome: Outcome) {
        match outcome {
            Outcome::Response(response) => self.respond(itt, convert::response(response)),
            Outcome::Aborted => {
                self.machine.borrow_mut().abort_task(itt);
            }
        }
    }

    fn respond(&self, itt: u32, response: ScsiResponse) {
        // If the task is gone, the state machine has already ended it and sent a response.
        let _ = self.machine.borrow_mut().respond(itt, response);
    }

    /// Ends the commands that were aborted from outside while they waited for their data.
    pub(super) fn end_aborted(self: &Rc<Self>) {
        let aborted: Vec<(u32, Task<D>)> = {
            let mut waiting = self.waiting.borrow_mut();
            let itts: Vec<u32> = waiting
                .iter()
                .filter(|(_, task)| task.is_aborted())
                .map(|(&itt, _)| itt)
                .collect();
            itts.into_iter()
                .filter_map(|itt| waiting.remove(&itt).map(|task| (itt, task)))
                .collect()
        };
        for (itt, task) in aborted {
            let this = self.clone();
            spawn_detached(async move {
                let outcome = task.execute(BytesMut::new(), Instant::now()).await;
                this.finish(itt, outcome);
                this.output.call();
            });
        }
    }

    pub(super) fn task_management(self: &Rc<Self>, request: TaskManagement) {
        let nexus = self.session.borrow().as_ref().and_then(|s| s.nexus.clone());
        let Some(nexus) = nexus else {
            let _ = self
                .machine
                .borrow_mut()
                .respond_task_management(request.itt, TaskManagementResponse::FunctionNotSupported);
            return;
        };
        let this = self.clone();
        spawn_detached(async move {
            let response = nexus
                .task_management(request.function, request.lun, request.referenced_itt)
                .await;
            // The connection may be over by now; then nobody waits for the answer.
            let _ = this
                .machine
                .borrow_mut()
                .respond_task_management(request.itt, response);
            this.output.call();
        });
    }
}
