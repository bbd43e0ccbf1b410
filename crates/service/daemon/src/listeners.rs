//! The control socket and the HTTP listeners, where operators reach the daemon. A standby opens them too, and keeps them open
//! when it becomes active.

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

/// The open listeners for operators, and the relay that passes their requests to the current handler.
pub struct Listeners {
    /// The control socket.
    pub control: Server,
    /// The HTTP server, if `--http` was given and the server could be started.
    pub http: Option<web::server::Server>,
    /// Why the HTTP server could not be started, although `--http` was given.
    pub without_http: Option<Failure>,
    /// HTTPS and the agent port under the pool's own CA.
    pub https: Arc<Ports>,
    /// The health socket, at which the other Unix users of this server can query health.
    health: Option<HealthSocket>,
    _presence: Option<std::fs::File>,
    relay: Arc<Relay>,
}

impl Listeners {
    /// Opens the control socket, the health socket, HTTP and HTTPS. `handler` answers their requests.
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
            // The certificate is unusable, so serve only loopback addresses, which need no TLS. Health reports the problem.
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
                // Guests need their disks even if another program has the HTTP port.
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
            // Open the HTTPS listeners last, so that they cannot take a port that the operator has named with `--http`.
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

    /// Passes all further requests to `handler`.
    pub fn hand_to(&self, handler: Arc<dyn Handler>) {
        self.relay.hand_to(handler);
    }

    /// Stops accepting requests. Returns the control server, which may still be sending replies.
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
