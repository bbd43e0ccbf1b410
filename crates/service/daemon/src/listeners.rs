//! Where operators reach the daemon: its control socket and HTTP. Both are there while a server stands by, and go on when it
//! serves.

use std::path::Path;
use std::sync::Arc;

use api::failure::{Failure, FailureKind};
use api::protocol::Handler;
use api::serve::ServeArgs;
use host::listen::IfAbsent;
use host::state_file::room;
use host::token::Tokens;
use server::control::{Relay, Server};
use server::health_socket::{HealthSocket, show_presence};
use server::web;
use tls::Identity;

use crate::https::{Ports, Web};
use crate::support::WithSupport;

/// What is open, and who answers there.
pub struct Listeners {
    /// The control socket.
    pub control: Server,
    /// HTTP, if it was asked for and can be served.
    pub http: Option<web::server::Server>,
    /// Why it cannot.
    pub without_http: Option<Failure>,
    /// HTTPS and the agent port under the pool's own CA.
    pub https: Arc<Ports>,
    /// Health for other users of this server.
    health: Option<HealthSocket>,
    _presence: Option<std::fs::File>,
    relay: Arc<Relay>,
}

impl Listeners {
    /// Opens both; `handler` answers.
    pub fn open(
        state: &Path,
        args: &ServeArgs,
        if_absent: IfAbsent,
        identity: Option<&Identity>,
        tokens: &Arc<Tokens>,
        handler: Arc<dyn Handler>,
        open_https: impl FnOnce(Web) -> Arc<Ports>,
    ) -> Result<Self, Failure> {
        let relay = Arc::new(Relay::new(handler));
        let handler = Arc::new(WithSupport::new(Arc::clone(&relay) as Arc<_>, args));
        let start = || Server::start(state, Arc::clone(&handler) as Arc<_>);
        let control = room::with_reserve(start).map_err(|error| {
            Failure::failed(format!(
                "the control socket in {} cannot be made: {error}",
                state.display()
            ))
        })?;
        let health = (!args.private_health).then(|| {
            HealthSocket::start(state, Arc::clone(&relay) as Arc<_>).inspect_err(|error| {
                tracing::error!(%error, "the health socket cannot be opened: for other users, 'ringfence health' reports UNKNOWN");
            })
        });
        let presence = show_presence(state);
        let mut http = args.http.clone();
        if identity.is_none() && Identity::of(args).is_some() {
            // Health reports the certificate.
            http.retain(|address| address.ip().is_loopback());
        }
        let (mut server, mut without_http) = (None, None);
        if !http.is_empty() {
            let tls = identity.map(Identity::web).transpose()?;
            let routes = web::routes(
                web::Daemon::new(Arc::clone(&handler) as Arc<_>, Arc::clone(tokens)),
                args.public_url.clone(),
            );
            match web::server::Server::start(&http, if_absent, tls, routes) {
                // Guests need their disks, whoever has the port.
                Err(failure) if failure.kind == FailureKind::Failed => {
                    tracing::error!(%failure, "continuing without the HTTP server");
                    without_http = Some(failure);
                }
                started => server = Some(started?),
            }
        }
        Ok(Self {
            control,
            _presence: presence,
            health: health.and_then(Result::ok),
            http: server,
            without_http,
            // After the addresses that the operator has named, so that those get their ports.
            https: open_https(Web {
                handler,
                tokens: Arc::clone(tokens),
                public_url: args.public_url.clone(),
            }),
            relay,
        })
    }

    /// Where a browser finds the web UI.
    pub fn web_urls(&self, args: &ServeArgs) -> Vec<String> {
        let Some(http) = &self.http else {
            return Vec::new();
        };
        if let Some(public) = &args.public_url {
            return vec![format!("{}{}/", public.origin(), public.prefix)];
        }
        let urls = http
            .addresses()
            .iter()
            .map(|address| match address.ip().is_loopback() {
                true => format!("http://{address}/"),
                false => format!("https://{address}/"),
            });
        urls.collect()
    }

    /// Has `handler` answer from now on.
    pub fn hand_to(&self, handler: Arc<dyn Handler>) {
        self.relay.hand_to(handler);
    }

    /// Takes no more requests; gives the control socket, which may have answers under way.
    pub fn close(self) -> Server {
        self.control.close();
        drop(self.health);
        self.https.close();
        if let Some(http) = self.http {
            http.close();
        }
        self.control
    }
}
