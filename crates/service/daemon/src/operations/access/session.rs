//! iSCSI sessions and NVMe associations.

use std::time::{Duration, Instant};

use api::events::{Event, Operator, SessionEvent};
use api::failure::Failure;
use api::model::{Session, SessionKind};

use super::AccessOps;
use crate::audit::{isid_text, party_of};
use crate::operations::Operations;

/// How long `session drop` waits for the end of the session: its I/O in flight is drained first.
const DROP_PATIENCE: Duration = Duration::from_secs(30);

api::handles! { Operations (self, operator, sink):
    SessionList {} => Ok(self.access.sessions()),
    SessionDrop { id } => self.access.session_drop(id, operator),
}

impl AccessOps {
    pub(in crate::operations) fn sessions(&self) -> Vec<Session> {
        let mut sessions: Vec<Session> = self
            .service
            .sessions()
            .into_iter()
            .map(|session| {
                (
                    self.domains
                        .member_of(session.tenant.as_deref(), &session.initiator),
                    session,
                )
            })
            .map(|(member, session)| Session {
                fenced: member.as_ref().is_some_and(|(_, fenced)| *fenced),
                member: member.map(|(member, _)| member),
                id: session.id,
                tenant: session.tenant,
                isid: isid_text(session.isid),
                host_id: session
                    .nvme
                    .map(|nvme| crate::audit::host_id_text(nvme.host_id)),
                controller: session.nvme.map(|nvme| nvme.controller),
                tsih: if session.nvme.is_some() {
                    0
                } else {
                    session.tsih
                },
                kind: if session.discovery {
                    SessionKind::Discovery
                } else {
                    SessionKind::Normal
                },
                target_port: session.target_port,
                portal: session.portal.to_string(),
                via: session.via,
                address: session.peer.to_string(),
                auth: session.auth,
                since: session.since,
                initiator: session.initiator,
            })
            .collect();
        sessions.sort_by_key(|session| session.id);
        sessions
    }

    pub(super) fn session_drop(&self, id: u64, operator: &Operator) -> Result<(), Failure> {
        let missing = || {
            Failure::not_found(format!("there is no session {id}"))
                .advise("'ringfence session list' shows them")
        };
        let session = self
            .service
            .sessions()
            .into_iter()
            .find(|session| session.id == id)
            .ok_or_else(missing)?;
        if !self.service.drop_session(id) {
            return Err(missing());
        }
        self.audit
            .log()
            .record(Event::Session(SessionEvent::SessionDropped {
                tenant: session.tenant.clone(),
                session: id,
                party: party_of(&session),
                by: operator.clone(),
            }));
        let deadline = Instant::now() + DROP_PATIENCE;
        while self
            .service
            .sessions()
            .iter()
            .any(|session| session.id == id)
        {
            if Instant::now() > deadline {
                return Err(Failure::failed(format!(
                    "session {id} is being closed, but its I/O has not completed after {} s",
                    DROP_PATIENCE.as_secs()
                ))
                .advise("a device may be hung: see the daemon's log and 'ringfence device list'"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}
