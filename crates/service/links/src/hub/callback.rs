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

/// The witness offers connections to a server that has not connected to it directly for this long.
const UNREACHED: Duration = Duration::from_secs(3);

/// The byte with which the witness says that it has left TLS.
const LEFT_TLS: u8 = b'\n';

/// What a witness knows of each server.
#[derive(Default)]
pub(super) struct Callers {
    /// When each server last connected to the witness directly.
    pub(super) reached: Mutex<BTreeMap<Fingerprint, Instant>>,
    /// For each server, counts the threads that keep a connection to it ready. Each such thread holds a clone of the `Arc`.
    offering: Mutex<BTreeMap<Fingerprint, Arc<()>>>,
}

impl Links {
    /// Keeps connections ready at each server that cannot reach this witness. A witness calls it every second.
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

    /// Offers one connection. Returns when the server begins to use it, or when it has been unused for [`UNUSED`].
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
