//! The requests of standbys. They arrive at a portal or [over a link](over_links). Either way they go to the
//! [`Responder`](crate::responder::Responder), which checks the secret and calls the [`Handler`] here.

mod over_links;

use std::sync::Arc;

use api::events::{Event, Operator, ServerEvent};
use api::failure::{Failure, FailureKind};
use portals::{ServerConnection, ServerRequests};
use serde_json::Value;
use volume_manager::pool::servers;

pub use self::over_links::Requests;
use super::known_as;
use crate::active::methods_of;
use crate::members::Members;
use crate::notice::KnownServer;
use crate::request::{Handler, Topic, typed};
use crate::responder::Connection;
use crate::talk;
use crate::talk::{Ask, Now, Reply, Request};

/// A request names the latest heartbeat that its sender has read. That heartbeat may be at most this many heartbeats old, which
/// is half a minute.
const SIGNS: u64 = 60;

impl Members {
    /// Handles another server's request to join, report, leave or switch.
    fn answer_server(&self, request: Request) -> Reply {
        let from = request.from;
        let servers = self.active.known_servers();
        let known = servers.iter().any(|server| server.key == from.key);
        let server = KnownServer {
            methods: methods_of(&servers, from.key),
            ..known_as(&from)
        };

        match request.ask {
            Ask::Join | Ask::Leave if self.links.is_in_pool() => {
                return Err(Failure::refused("the pool is made of the local disks of its servers")
                    .advise("a server joins with 'ringfence server invite', and leaves with 'ringfence server remove'"));
            }
            Ask::Join => return self.admit_through_disks(&from, &server, request.counter),
            _ if !known => {
                return Err(Failure::new(
                    FailureKind::NotFound,
                    format!("the pool knows no server {}", server.name),
                )
                .advise(
                    "have it join again: 'ringfence server leave', then 'ringfence server join' there",
                ));
            }
            Ask::Here => {
                let before = self.active.reports().remove(&server.name);
                self.active.note_report(from.clone(), request.counter);
                // Update the pool's record if the standby has changed, for example its addresses or its version.
                if !self.active.known_servers().contains(&server) {
                    self.active.know(&server)?;
                }
                if before.and_then(|it| it.says.portals) != from.portals {
                    self.active.follow_paths()?;
                }
            }
            Ask::Leave => {
                self.active
                    .change_record(|record| record.forget_server(server.key))?;
                self.active.forget_report(&server.name);
                self.log.record(Event::Server(ServerEvent::ServerLeft {
                    server: server.name.clone(),
                }));
            }
            Ask::Switch(to) => {
                return self.active.switch_to(
                    &to,
                    &Operator::Server {
                        server: server.name,
                    },
                );
            }
        }
        self.active.server_list()
    }

    /// The range of recent heartbeats. A request is accepted only if it names one of them. `None` if there is no pool.
    fn recent_heartbeats(&self) -> Option<Now> {
        let pool = Arc::clone(&self.pool);
        let uuid = self
            .active
            .run(move || async move { pool.uuid().await })
            .ok()??;
        let (opening, counter) = servers::last_sign(&self.pool);
        let devices = self.active.device_states().ok()?.len() as u64;
        Some(Now {
            pool: uuid,
            opening,
            // The counter grows with each write of a serving mark, so one heartbeat raises it by the number of devices.
            signs: counter.saturating_sub(SIGNS * devices)..=counter,
        })
    }
}

impl Handler for Members {
    fn handle(&self, topic: Topic, request: Value) -> Option<serde_json::Result<Value>> {
        Some(match topic {
            Topic::Events => typed(request, |theirs| self.active.exchange_events(&theirs)),
            Topic::Credentials => typed(request, |offer| self.active.answer_credentials(&offer)),
            Topic::Maintenance => typed(request, |request| self.active.maintenance(request)),
            Topic::CaKey => typed(request, |theirs| self.active.exchange_ca_key(theirs)),
            Topic::Servers => {
                let now = self.recent_heartbeats()?;
                typed(request, |request| {
                    talk::respond(request, &now, |request| self.answer_server(request))
                })
            }
        })
    }
}

/// Handles the requests that arrive at a portal. There, the secret of the notice is the only authentication of the sender.
struct AtPortal(Arc<Members>);

impl Handler for AtPortal {
    fn handle(&self, topic: Topic, request: Value) -> Option<serde_json::Result<Value>> {
        // With local disks, never exchange the CA's key at a portal. The witness stores a copy of the notice, so it knows the
        // secret too. Servers ask over their links instead, where a witness is recognized and refused.
        let is_refused = topic == Topic::CaKey && self.0.links.is_in_pool();
        (!is_refused).then(|| self.0.handle(topic, request))?
    }
}

impl ServerRequests for Members {
    fn accept(self: Arc<Self>) -> ServerConnection {
        let (mut connection, handler) = (Connection::default(), AtPortal(self));
        Box::new(move |bytes| connection.receive(bytes, handler.0.active.responder(), &handler))
    }

    fn accept_tunnel(self: Arc<Self>, socket: std::net::TcpStream) {
        if let Err(error) = Arc::clone(&self.active).accept_tunnel(socket) {
            tracing::debug!(%error, "a tunnel was not accepted");
        }
    }
}
