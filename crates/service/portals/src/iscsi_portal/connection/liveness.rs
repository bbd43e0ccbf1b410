//! Whether the initiator still uses a connection: QEMU's pings, and the [challenges](crate::registry::challenge) of its other
//! sessions.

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
    /// Updates the initiator's liveness after bytes have arrived: the time, any answer to a challenge, and whether it pings like
    /// QEMU.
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

    /// Challenges the initiator if a newer login has asked for that.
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

    /// Tells the newer sessions once the initiator has answered.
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

    /// Challenges the initiator if the next event is a write that it may have given up, and repeated through another server.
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

    /// Returns the ended tunnels that a write must wait for, if the guest has used another path before. It also challenges the
    /// guest's sessions at other servers and adds them to the predecessors, because the guest may have given up their commands.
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

    /// Whether a command may have to wait for an older session. Drops the predecessors whose commands can no longer overtake it.
    pub(super) fn has_predecessors(&self) -> bool {
        let mut predecessors = self.predecessors.borrow_mut();
        predecessors.retain(|predecessor| predecessor.may_overtake());
        !predecessors.is_empty()
    }
}
