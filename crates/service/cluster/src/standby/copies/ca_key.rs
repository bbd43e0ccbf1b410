//! A standby copies the pool's HTTPS settings from the notice, and exchanges the private key of the pool's CA with the active
//! server.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::peer_line::VALID;
use links::Links;

use crate::Notice;
use crate::https::{KeyExchange, PoolHttps};
use crate::request::Topic;
use crate::route::Route;

const RETRY: Duration = Duration::from_secs(1);

/// Runs the exchanges on a thread, one after the other.
pub(super) struct KeyCopier {
    pub(super) https: Arc<PoolHttps>,
    server_key: u64,
    last: Option<(JoinHandle<()>, Instant)>,
}

impl KeyCopier {
    pub(super) fn new(https: &Arc<PoolHttps>, server_key: u64) -> Self {
        Self {
            https: Arc::clone(https),
            server_key,
            last: None,
        }
    }

    /// Stores the HTTPS settings of `notice`. If only one of this standby and the active server has the CA's key, it also starts
    /// an exchange of that key. It does not wait for the network.
    pub(super) fn follow(&mut self, notice: &Notice, links: &Arc<Links>) {
        self.https.follow(notice.https.as_ref(), &notice.addresses);
        let is_busy =
            |(it, begun): &(JoinHandle<()>, Instant)| !it.is_finished() || begun.elapsed() < RETRY;
        if notice.https.is_none() || self.last.as_ref().is_some_and(is_busy) {
            return;
        }
        let key = self.https.ca().map(|it| it.key);
        // Never exchange the key with a witness. A witness has a copy of the notice, and could name itself as the active server
        // in it.
        let is_server =
            !links.is_in_pool() || links.peer(&notice.server).is_ok_and(|it| !it.is_witness);
        let is_removed = notice.removed.contains(&self.server_key);
        if key.is_some() != notice.lacks_ca_key || !is_server || is_removed {
            return;
        }
        let (https, route) = (Arc::clone(&self.https), Route::to(notice, links));
        let request = KeyExchange {
            server_key: self.server_key,
            ca_key: key,
        };
        let exchange = move || {
            let answer =
                route.ask::<Result<Option<String>, Failure>>(Topic::CaKey, &request, VALID);
            // A failure needs no warning here, because health reports a server that lacks the key.
            if let Err(failure) = answer.and_then(|key| https.receive_key(key?)) {
                tracing::debug!(%failure, "the key of the pool's CA was not copied");
            }
        };
        let thread = std::thread::Builder::new().name("copy-ca-key".to_owned());
        self.last = thread.spawn(exchange).ok().zip(Some(Instant::now()));
    }
}
