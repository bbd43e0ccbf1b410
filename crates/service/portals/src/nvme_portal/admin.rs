//! The commands of an admin queue. No command waits for another, so Keep Alive is answered even if a device hangs. Only a
//! shutdown and the Reservation Persistence feature wait for a device.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use block::BlockDevice;
use bytes::BytesMut;
use logical_unit::NexusSession;
use nvme::command::opcode;
use nvme::controller::{Action, Subsystem as _};
use nvme::io::{Payload, Translation};
use nvme::{Command, Completion, Status};

use super::association::Association;
use super::connection::{Connection, End};
use super::io::{Ahead, submit};
use super::view::View;
use crate::Withheld;
use crate::discovery::Arrival;
use crate::registry::Entry;

impl<D: BlockDevice> Connection<D> {
    pub(super) fn admin_command(
        self: &Rc<Self>,
        association: &Association<D>,
        entry: &Entry,
        session: Option<&NexusSession<D>>,
        command: &Command,
        data: &[u8],
    ) -> Result<(), End> {
        if association.epoch().is_none() && command.fabrics_type().is_none() {
            return Err(End::WithOthers);
        }
        let view = View {
            service: &self.service,
            nqn: iscsi_name::tenant::target(self.service.nqn(), association.node.tenant()),
            peer: self.stream.peer_addr().ip(),
            session,
            arrival: Arrival {
                is_of_pool: self.portal.is_of_pool(),
                via: self.stream.via(),
                local: self.stream.local_addr().ip(),
            },
        };
        let id = command.id();
        let mut controller = association.controller.lock();
        let action = controller.command(command, data, &view);
        association
            .takes_delays
            .store(controller.takes_delays(), Relaxed);
        let granted = controller.granted_queues();
        drop(controller);
        association.grant_queues(granted);
        match (action, session) {
            (Action::Complete(completion), _) => self.respond(id, completion),
            (Action::KeepAlive(completion), _) => {
                association.keep_alive();
                association.lessen_doubt();
                *entry.heard.lock() = std::time::Instant::now();
                self.watched.call();
                self.respond(id, completion);
            }
            (Action::EndQueues { is_shutdown }, _) => {
                association.end_queues(&self.service.subsystem);
                association.keep_alive();
                match session.filter(|_| is_shutdown) {
                    Some(session) => self.flush_caches(session, id),
                    None => self.respond(id, Status::SUCCESS),
                }
            }
            (Action::Wait, _) => self.queue.borrow_mut().set_aside(id),
            (Action::GetPersistence(lun), Some(session)) => {
                let report = nvme::io::report();
                match submit(session, id.into(), lun, &report.cdb, &report) {
                    Ok(task) => self.report_keys(id, task, |state| Completion::result(state.aptpl)),
                    Err(refused) => self.respond(id, refused),
                }
            }
            (Action::SetPersistence(lun, aptpl), Some(session)) => {
                let change = reservation::Command::Persist(aptpl);
                let translation =
                    Translation::new(nvme::reservations::cdb_of(&change), Payload::Keys);
                match submit(session, id.into(), lun, &translation.cdb, &translation) {
                    Ok(task) => self.start(
                        task.with_change(change),
                        BytesMut::new(),
                        Vec::new(),
                        Ahead::nothing(),
                    ),
                    Err(status) => self.respond(id, status),
                }
            }
            (Action::GetPersistence(_) | Action::SetPersistence(..), None) => {
                self.respond(id, Status::INVALID_FIELD)
            }
        }
        let lists_namespaces =
            command.opcode() == opcode::IDENTIFY && command.dword(10) & 0xff == 2;
        if lists_namespaces
            && session.is_some()
            && view.luns().is_empty()
            && !association.node.logical_units().is_empty()
        {
            self.service
                .observer
                .not_granted(&entry.info, &Withheld::All);
        }
        self.send_events(association);
        Ok(())
    }

    /// Flushes the volumes that the host uses and that have a write cache, and then completes the controller's shutdown. A volume
    /// that refuses this host's flush is skipped.
    fn flush_caches(self: &Rc<Self>, session: &NexusSession<D>, id: u16) {
        let (flush, units) = (nvme::io::flush(), session.logical_units());
        let cached = units.iter().filter(|unit| !unit.volume().is_durable());
        let mut tasks = cached
            .filter_map(|unit| submit(session, id.into(), unit.lun(), &flush.cdb, &flush).ok());
        match tasks.next() {
            Some(first) => self.start(first, BytesMut::new(), tasks.collect(), Ahead::nothing()),
            None => self.respond(id, Status::SUCCESS),
        }
    }

    /// Completes the Asynchronous Event Requests for which there are events.
    pub(super) fn send_events(&self, association: &Association<D>) {
        while let Some((id, completion)) = association.controller.lock().poll_event() {
            self.queue.borrow_mut().report_event(id, completion);
            self.output.call();
        }
    }
}
