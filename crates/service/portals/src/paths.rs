//! Keeps a write that a standby still holds from landing after the guest has repeated it on another path.
//!
//! A tunnel expires before a guest gives up a silent path. But a guest whose connection is reset repeats its writes at once, and
//! a write that has begun may stay at a slow disk for any time. So when a guest starts writing through another server, its first
//! write *challenges* the standby of the old path: the standby is pinged through the tunnel. The write waits until that standby
//! answers, or until the old connection and its commands have ended. Fences and reads never wait.
//!
//! That applies to NVMe hosts. An iSCSI guest is pinged itself, instead of the standby (`registry::turns`). Its writes wait here
//! only for tunnels that have ended.

use std::collections::HashMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};

use block::BlockDevice;
use event_listener::Event;
use futures_lite::future;
use links::tunnel::Challenges;
use logical_unit::{NexusSession, Task};
use parking_lot::Mutex;

/// The server number of the active server, for direct connections. Standbys are numbered from 1.
const DIRECT: usize = 0;

/// A tenant, and the name of an initiator.
type Name = (Option<String>, Arc<str>);

/// The guests that are logged in.
pub(crate) struct Guests<D: BlockDevice> {
    by_name: Mutex<HashMap<Name, Weak<Guest<D>>>>,
    standbys: Mutex<Vec<String>>,
}

struct Guest<D: BlockDevice> {
    forwarded: Mutex<Vec<Arc<Forwarded<D>>>>,
    /// The length of `forwarded`.
    count: AtomicUsize,
    /// How many connections in `forwarded` have ended. They may still have commands running.
    ended: AtomicUsize,
    /// The number of the server through which the guest last wrote.
    last_server: AtomicUsize,
}

/// A connection through a standby.
struct Forwarded<D: BlockDevice> {
    server: usize,
    challenges: Arc<Challenges>,
    session: Arc<NexusSession<D>>,
    has_ended: AtomicBool,
    ended: Event,
}

/// One connection of a guest. Drop it after its session is detached.
pub(crate) struct Path<D: BlockDevice> {
    guest: Arc<Guest<D>>,
    forwarded: Option<Arc<Forwarded<D>>>,
}

/// The forwarded connections that a write must wait for. Each comes with the number of the [challenge](Challenges) that its
/// standby must answer.
pub(crate) struct PathChange<D: BlockDevice> {
    guest: Arc<Guest<D>>,
    server: usize,
    challenged: Vec<(Arc<Forwarded<D>>, u64)>,
}

impl<D: BlockDevice> Default for Guests<D> {
    fn default() -> Self {
        Self {
            by_name: Mutex::default(),
            standbys: Mutex::default(),
        }
    }
}

impl<D: BlockDevice> Guests<D> {
    /// Adds the connection of a session. `standby` is the standby that forwards it, if any.
    pub(crate) fn enter(
        &self,
        session: &Arc<NexusSession<D>>,
        standby: Option<(&str, &Arc<Challenges>)>,
    ) -> Path<D> {
        let name = (
            session.node().tenant().map(str::to_owned),
            Arc::from(&*session.nexus().initiator.name),
        );
        let mut all = self.by_name.lock();
        let guest = all.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let guest = Arc::new(Guest {
                forwarded: Mutex::default(),
                count: AtomicUsize::new(0),
                ended: AtomicUsize::new(0),
                last_server: AtomicUsize::new(DIRECT),
            });
            all.retain(|_, other| other.strong_count() > 0);
            all.insert(name, Arc::downgrade(&guest));
            guest
        });
        let forwarded = standby.map(|(server, challenges)| {
            let forwarded = Arc::new(Forwarded {
                server: self.number_of(server),
                challenges: Arc::clone(challenges),
                session: Arc::clone(session),
                has_ended: AtomicBool::new(false),
                ended: Event::new(),
            });
            guest.forwarded.lock().push(Arc::clone(&forwarded));
            guest.count.fetch_add(1, SeqCst);
            forwarded
        });
        // No server has this number, so the guest's next write pings the standbys of its other paths, and waits for them. The
        // guest may have sent writes through a standby that have not arrived yet.
        guest.last_server.store(usize::MAX, SeqCst);
        Path { guest, forwarded }
    }

    fn number_of(&self, standby: &str) -> usize {
        let mut known = self.standbys.lock();
        let at = known
            .iter()
            .position(|it| it == standby)
            .unwrap_or_else(|| {
                known.push(standby.to_owned());
                known.len() - 1
            });
        DIRECT + 1 + at
    }
}

impl<D: BlockDevice> Path<D> {
    /// For an NVMe host: the connections that `task` must wait for. Usually `None`, because the host has not changed its path.
    pub(crate) fn change(&self, task: &Task<D>) -> Option<PathChange<D>> {
        let (guest, server) = (
            &self.guest,
            self.forwarded.as_ref().map_or(DIRECT, |it| it.server),
        );
        if guest.count.load(SeqCst) == 0
            || guest.last_server.load(SeqCst) == server && guest.ended.load(SeqCst) == 0
            || !task.may_write()
        {
            return None;
        }
        let all = guest.forwarded.lock();
        let others = all
            .iter()
            .filter(|it| it.server != server || it.has_ended.load(SeqCst));
        let challenged = Vec::from_iter(others.map(|it| (Arc::clone(it), it.challenges.ask())));
        if challenged.is_empty() {
            guest.last_server.store(server, SeqCst);
            return None;
        }
        Some(PathChange {
            guest: Arc::clone(guest),
            server,
            challenged,
        })
    }

    /// For an iSCSI guest: the ended tunnels that `task` must wait for. Usually `None`.
    pub(crate) fn ended_tunnels(&self, task: &Task<D>) -> Option<PathChange<D>> {
        if self.guest.ended.load(SeqCst) == 0 || !task.may_write() {
            return None;
        }
        let all = self.guest.forwarded.lock();
        let ended = all.iter().filter(|it| it.has_ended.load(SeqCst));
        Some(PathChange {
            guest: Arc::clone(&self.guest),
            server: self.forwarded.as_ref().map_or(DIRECT, |it| it.server),
            challenged: ended
                .map(|it| (Arc::clone(it), it.challenges.ask()))
                .collect(),
        })
    }

    /// Records that the connection has ended. Call it once the connection can start no more commands.
    pub(crate) fn end(&self) {
        if let Some(forwarded) = &self.forwarded
            && !forwarded.has_ended.swap(true, SeqCst)
        {
            self.guest.ended.fetch_add(1, SeqCst);
            forwarded.ended.notify(usize::MAX);
        }
    }
}

impl<D: BlockDevice> Drop for Path<D> {
    fn drop(&mut self) {
        self.end();
        if let Some(own) = &self.forwarded {
            self.guest
                .forwarded
                .lock()
                .retain(|it| !Arc::ptr_eq(it, own));
            self.guest.count.fetch_sub(1, SeqCst);
            self.guest.ended.fetch_sub(1, SeqCst);
        }
    }
}

impl<D: BlockDevice> PathChange<D> {
    /// Waits until no older write on the guest's other paths can land after `task`. For each path, either its standby has
    /// answered the ping, or the connection and its commands have ended.
    pub(crate) async fn out_of_the_way(self, task: &Task<D>) {
        for (other, challenge) in &self.challenged {
            let drained = async {
                let ended = other.ended.listen();
                if !other.has_ended.load(SeqCst) {
                    ended.await;
                }
                other.session.finished_running(task).await;
            };
            future::or(other.challenges.met(*challenge), drained).await;
        }
        self.guest.last_server.store(self.server, SeqCst);
    }
}
