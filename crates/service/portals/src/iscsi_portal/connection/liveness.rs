//! Checks whether the initiator still uses a connection. It watches for QEMU's regular pings, and sends the
//! [challenges](crate::registry::challenge) that the initiator's other sessions ask for. A challenge is a ping; the session's
//! commands are held back until the initiator answers it.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use block::BlockDevice;
use iscsi::target::Event;

use super::{Connection, Session};
use crate::iscsi_portal::login;
use crate::registry::challenge::Delays;

/// The operation code of TEST UNIT READY. Guests check their idle paths with this command.
const TEST_UNIT_READY: u8 = 0;

impl<D: BlockDevice> Connection<D> {
    /// Call it after bytes have arrived. It records the time, any answer to a challenge, and whether the initiator's pings have
    /// shown it to be QEMU.
    pub(super) fn note_liveness(&self) {
        self.note_answer();
        if let Some(session) = &*self.session.borrow() {
            *session.entry.heard.lock() = self.received.get();
        }
        if !self.is_qemu.get() && self.machine.borrow().pings_like_qemu() {
            self.is_qemu.set(true);
            if let Some(session) = &*self.session.borrow() {
                session.entry.is_qemu.store(true, Relaxed);
            }
            // A QEMU session has a shorter timeout, so the watcher must recompute its deadline.
            self.watched.call();
        }
    }

    /// Challenges the initiator, if another of its sessions has asked for that: sends a ping, and holds this session's commands
    /// back until the answer.
    pub(super) fn send_challenge(&self, session: &Session<D>) {
        let latest = session.entry.challenges.latest();
        if session.challenged.replace(latest) < latest {
            self.machine.borrow_mut().challenge();
            session.entry.challenges.held.advance(latest);
            self.is_awaited.set(true);
            self.output.call();
            self.note_answer();
        }
    }

    /// Pings the initiator if another thread has asked for that.
    pub(super) fn send_ping(&self, session: &Session<D>) {
        if session.entry.ping.take() {
            self.machine.borrow_mut().ping(Instant::now());
            self.output.call();
        }
    }

    /// If the initiator has answered the challenge on this connection, wakes the other sessions that wait for that answer.
    fn note_answer(&self) {
        if self.is_awaited.get()
            && !self.machine.borrow().is_challenged()
            && let Some(session) = &*self.session.borrow()
        {
            self.is_awaited.set(false);
            session
                .entry
                .challenges
                .answered
                .advance(session.challenged.get());
        }
    }

    /// Holds the next command back until the initiator has answered a ping, if that command is a write that may be out of date.
    /// The guest may have given the write up, and repeated it through another server.
    pub(super) fn hold_late_write(&self) {
        let may_be_late = self
            .session
            .borrow()
            .as_ref()
            .is_some_and(|it| it.entry.turn.may_be_late(self.pinged.get(), Instant::now));
        if may_be_late && self.is_write_next() {
            self.pinged.set(Some(Instant::now()));
            self.machine.borrow_mut().challenge();
            self.output.call();
        }
    }

    fn is_write_next(&self) -> bool {
        match self.machine.borrow().peek_event() {
            Some(Event::CommandData { itt, .. }) => self
                .waiting
                .borrow()
                .get(itt)
                .is_some_and(|task| task.may_write()),
            // WRITE SAME and SANITIZE can change a volume without any data.
            Some(Event::Command(it)) => {
                it.expected_data_length_bytes == 0 && it.cdb.first() != Some(&TEST_UNIT_READY)
            }
            _ => false,
        }
    }

    /// Prepares a write for the case that the guest has changed its path, and may have given up commands on the old one. Returns
    /// the guest's ended tunnels, whose commands the write must wait for. If the guest has logged in or written at another server
    /// since its last write here, its sessions there are challenged and added to `predecessors`.
    pub(super) fn path_change(
        &self,
        task: &logical_unit::Task<D>,
    ) -> Option<crate::paths::PathChange<D>> {
        let session = self.session.borrow();
        let Session {
            nexus: Some(nexus),
            path: Some(path),
            entry,
            ..
        } = &**session.as_ref()?
        else {
            return None;
        };
        if entry.turn.is_contested() && task.may_write() {
            let rivals = self.service.registry.take_turn(entry);
            let challenged = login::challenge(nexus.node(), nexus.nexus(), rivals, Delays::Writes);
            self.predecessors.borrow_mut().extend(challenged);
        }
        path.ended_tunnels(task)
    }

    /// Whether a new command may have to wait for an older session. Forgets the older sessions that can no longer have a command
    /// that lands after a new one.
    pub(super) fn has_predecessors(&self) -> bool {
        let mut predecessors = self.predecessors.borrow_mut();
        predecessors.retain(|predecessor| predecessor.may_overtake());
        !predecessors.is_empty()
    }
}
