//! The witness's end of the [connections that it offers](crate::callbacks).

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{CONNECT, Links};
use crate::callbacks::{SPARES, UNUSED};
use crate::channel::Hello;
use crate::identity::Fingerprint;
use crate::roster::Peer;

/// A server that has not connected by itself for this long needs them.
const UNREACHED: Duration = Duration::from_secs(3);

/// The byte with which the witness says that it has left TLS.
const LEFT_TLS: u8 = b'\n';

/// What a witness knows of each server.
#[derive(Default)]
pub(super) struct Callers {
    /// When it has last connected by itself.
    pub(super) reached: Mutex<BTreeMap<Fingerprint, Instant>>,
    /// Each thread that keeps a connection ready holds a clone.
    offering: Mutex<BTreeMap<Fingerprint, Arc<()>>>,
}

impl Links {
    /// A witness calls this every second. It keeps connections ready at each server that does not reach it.
    pub fn offer_callbacks(self: &Arc<Self>) {
        let computers = self
            .roster()
            .into_iter()
            .flat_map(|roster| roster.computers);
        for server in computers.filter(|peer| self.needs_callbacks(peer)) {
            let mut offering = self.callers.offering.lock();
            let threads = offering.entry(server.fingerprint.clone()).or_default();
            for _ in Arc::strong_count(threads)..=SPARES {
                let (this, name, counted) =
                    (Arc::clone(self), server.name.clone(), Arc::clone(threads));
                let started = std::thread::Builder::new().name("link-callback".to_owned()).spawn(move || {
                    let _counted = counted;
                    while let Some(server) = this.peer(&name).ok().filter(|it| this.needs_callbacks(it)) {
                        if let Err(error) = this.offer_one(&server) {
                            return tracing::debug!(server = name, %error, "a connection could not be offered");
                        }
                    }
                });
                if let Err(error) = started {
                    tracing::warn!(%error, "a thread for the connections to a server cannot be started");
                }
            }
        }
    }

    fn needs_callbacks(&self, peer: &Peer) -> bool {
        let is_reached = self
            .callers
            .reached
            .lock()
            .get(&peer.fingerprint)
            .is_some_and(|at| at.elapsed() < UNREACHED);
        !is_reached && !peer.is_witness && self.me().is_some_and(|me| me.is_witness)
    }

    /// Offers a connection, and returns when the server has begun to use it, or when it is too old.
    fn offer_one(&self, server: &Peer) -> io::Result<()> {
        let mut channel = self
            .dial(server, &server.links, CONNECT)
            .map_err(io::Error::other)?;
        channel
            .ask::<()>(&server.name, &Hello::Callback)
            .map_err(io::Error::other)?;
        let (mut socket, _) = channel.into_parts()?;
        socket.write_all(&[LEFT_TLS])?;
        socket.set_read_timeout(Some(UNUSED))?;
        match socket.peek(&mut [0]) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => (self.started().map_err(io::Error::other)?.admit_callback)(socket),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error),
        }
    }
}
