//! The session of a connection: its login, granted or refused, and its end.

use std::cell::Cell;
use std::rc::Rc;

use block::BlockDevice;
use iscsi::target::CloseReason;
use logical_unit::DetachReason;
use reactor::spawn_local;

use super::{Connection, End, Session};
use crate::RefusedLogin;
use crate::iscsi_portal::login;

impl<D: BlockDevice> Connection<D> {
    /// Records a login that the protocol's state machine refused without asking the service. [`login`](Self::login) records the
    /// refusals of the service.
    pub(super) fn login_refused(&self, reason: &CloseReason) {
        let machine = self.machine.borrow();
        match reason {
            CloseReason::LoginRefused(status) if !self.turned_away.get() => {
                let refused = machine.refused();
                let reason = match refused {
                    Some(refused) => format!("{}: {status}", refused.cause),
                    None => status.to_string(),
                };
                self.service.record_refusal(&RefusedLogin {
                    tenant: None,
                    initiator: refused.and_then(|refused| refused.initiator_name.as_deref()),
                    target: refused.and_then(|refused| refused.target_name.as_deref()),
                    peer: self.stream.peer_addr(),
                    portal: self.portal.address,
                    reason: &reason,
                });
            }
            _ => {}
        }
    }

    pub(super) async fn login(&self, request: &iscsi::target::LoginRequest) {
        match login::admit(
            &self.service,
            &self.logins,
            request,
            self.portal,
            &self.stream,
        )
        .await
        {
            Ok(admitted) => {
                self.session.replace(Some(Rc::new(Session {
                    path: admitted
                        .nexus
                        .as_ref()
                        .map(|nexus| self.service.guests.enter(nexus, self.stream.standby())),
                    nexus: admitted.nexus,
                    entry: admitted.entry,
                    targets: admitted.targets,
                    established: Cell::new(false),
                    challenged: Cell::new(0),
                })));
                self.predecessors.replace(admitted.predecessors);
                self.place.take();
                self.machine.borrow_mut().accept_login(admitted.tsih);
                self.watched.call();
            }
            Err(refused) => self.turn_away(request, refused),
        }
    }

    pub(super) fn made_room(&self) {
        self.service.record_refusal(&RefusedLogin {
            tenant: None,
            initiator: None,
            target: None,
            peer: self.stream.peer_addr(),
            portal: self.portal.address,
            reason: &End::MadeRoom.to_string(),
        });
    }

    pub(super) fn turn_away(&self, request: &iscsi::target::LoginRequest, refused: login::Refused) {
        self.turned_away.set(true);
        self.service.record_refusal(&RefusedLogin {
            tenant: None,
            initiator: Some(&request.initiator_name),
            target: request.target_name.as_deref(),
            peer: self.stream.peer_addr(),
            portal: self.portal.address,
            reason: &refused.reason,
        });
        self.machine.borrow_mut().reject_login(refused.status);
    }

    pub(super) fn established(&self) {
        if let Some(session) = self.session.borrow().as_ref() {
            session.established.set(true);
            self.service.observer.session_started(&session.entry.info);
        }
        self.watched.call();
    }

    /// Detaches the nexus when the I/O of its commands has ended, and forgets the session.
    pub(super) async fn end_session(self: &Rc<Self>, reason: DetachReason, why: &str) {
        let waiting = self.waiting.take();
        drop(waiting);
        self.running.take();
        let Some(session) = self.session.take() else {
            return;
        };
        session.entry.challenges.held.advance(u64::MAX);
        session.path.iter().for_each(crate::paths::Path::end);
        let service = self.service.clone();
        let why = why.to_owned();
        // Run this as a separate task, so that it completes even if the connection's task is cancelled.
        let ended = spawn_local(async move {
            if let Some(nexus) = &session.nexus {
                nexus.detach(reason).await;
            }
            service.registry.leave(session.entry.info.id);
            if session.established.get() {
                service.observer.session_ended(&session.entry.info, &why);
            }
        });
        let _ = ended.await;
    }
}
