//! This computer's end of all links.

mod callback;
mod disk_route;
mod large_packets;
mod lend;
mod moved;
mod stalled;
mod traffic;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::defaults::DEFAULT_LINK_PORT;
use api::failure::Failure;
use block::BlockDevice;
use host::listen::IfAbsent;
use parking_lot::{Mutex, RwLock};
use reactor::{FileDevice, Reactors};

use self::moved::Moved;
pub use self::traffic::LinkUse;
use crate::address::Address;
use crate::channel::{Channel, Hello, unreachable};
use crate::disk::{LentDisk, Local, Way};
use crate::fence::{self, Ballot, FenceFile};
use crate::identity::{Fingerprint, Identity};
use crate::lane_budget::LaneBudget;
use crate::lender::{Lender, WITNESS_PATH, Writer};
use crate::listener::{self, Caller, Handle, Service};
use crate::remote::{Remote, Session};
use crate::roster::{self, Peer, Roster};
use crate::serve::Ending;
use crate::tunnel::{Entrance, Opened, Opening};

/// How long a link may take to accept a connection for a request.
const CONNECT: Duration = Duration::from_millis(1500);
/// How long a shutdown waits for the other servers to close their disk connections after the goodbye frame.
const GOODBYE: Duration = Duration::from_millis(300);
/// The witness's file in the state directory.
const WITNESS_FILE: &str = "pool-witness.disk";

/// What [`Links`] needs from its daemon.
pub struct Setup {
    /// The state directory.
    pub state: PathBuf,
    /// The addresses to listen at. Empty means all addresses.
    pub listen: Vec<SocketAddr>,
    /// The reactors that run the connections of disks.
    pub reactors: Reactors,
    /// Opens a file or block device of this computer.
    pub open_file: fn(&Path) -> Result<FileDevice, Failure>,
    /// Called when another server has fenced this computer's server, before the fencing server gets its answer.
    pub on_fenced: fn(),
}

/// The state that [`Links::start`] creates.
struct Started {
    identity: Arc<Identity>,
    lender: Arc<Lender>,
    addresses: Vec<SocketAddr>,
    /// Only a witness uses this. It answers the requests of a server on a [connection that the witness opened](crate::callbacks).
    admit_callback: listener::Admit,
}

/// The links of this computer. It listens only after [`Links::start`].
pub struct Links {
    setup: Setup,
    started: OnceLock<Started>,
    /// Held during [`Links::start`], and while the roster is written.
    changing: Mutex<()>,
    roster: Arc<RwLock<Option<Roster>>>,
    service: OnceLock<Arc<dyn Service>>,
    tunnels: OnceLock<Arc<dyn Entrance>>,
    /// The highest epoch that any lender has reported.
    seen_epoch: AtomicU64,
    pub(crate) ending: Arc<Ending>,
    lanes: LaneBudget,
    /// Held while a lane is opened. Many handshakes at once would crowd out other connections at the lender.
    dialling_lane: Mutex<()>,
    /// The new addresses of computers that no longer answer at their links in the roster.
    moved: Moved,
    stalled: stalled::Stalled,
    /// The links on which a request has timed out. The other end may only have been busy, so disk connections still use them.
    unanswered: stalled::Stalled,
    traffic: traffic::Traffic,
    callbacks: Arc<crate::callbacks::Callbacks>,
    callers: callback::Callers,
    /// Whether another server has said that this computer was removed; `None` before the others were asked.
    is_disowned: Mutex<Option<bool>>,
}

impl Links {
    /// Reads the roster, if the computer has one.
    pub fn new(setup: Setup) -> Result<Arc<Self>, Failure> {
        Ok(Arc::new(Self {
            roster: Arc::new(RwLock::new(roster::FILE.load(&setup.state)?)),
            moved: Moved::load(&setup.state),
            stalled: Default::default(),
            unanswered: Default::default(),
            traffic: Default::default(),
            is_disowned: Mutex::default(),
            callbacks: Arc::default(),
            callers: Default::default(),
            setup,
            started: OnceLock::new(),
            changing: Mutex::default(),
            service: OnceLock::new(),
            tunnels: OnceLock::new(),
            seen_epoch: AtomicU64::new(0),
            ending: Arc::default(),
            lanes: LaneBudget::default(),
            dialling_lane: Mutex::default(),
        }))
    }

    /// Sets the service that answers requests. Later calls have no effect.
    pub fn set_service(&self, service: Arc<dyn Service>) {
        self.service.get_or_init(|| service);
    }

    /// Sets the handler for guest connections that standbys forward. Later calls have no effect.
    pub fn accept_tunnels(&self, entrance: Arc<dyn Entrance>) {
        self.tunnels.get_or_init(|| entrance);
    }

    /// Opens a tunnel to the active server.
    pub fn tunnel(&self, server: &str, opening: Opening) -> Result<Opened, Failure> {
        let peer = self.peer(server)?;
        Opened::ask(
            self.dial(&peer, &peer.links, CONNECT)?,
            server,
            &Hello::Tunnel(opening),
        )
    }

    /// Starts listening, unless that was done already. If the computer has no roster yet, this also resets the ballot in
    /// `STATE/fence` to zero, and creates the TLS key if that is missing.
    pub fn start(self: &Arc<Self>) -> Result<(), Failure> {
        let _changing = self.changing.lock();
        if self.started.get().is_some() {
            return Ok(());
        }
        let (
            Setup {
                state,
                listen,
                open_file,
                on_fenced,
                ..
            },
            is_new,
        ) = (&self.setup, !self.is_in_pool());
        let identity = Arc::new(Identity::load(state, is_new)?);
        let fence = FenceFile::open(state, is_new).map_err(|error| {
            Failure::failed(format!("{} cannot be used: {error}", state.join(fence::NAME).display())).advise(
                "it records which server may write to this server's disks, and must not be restored from a backup; move the \
                 state directory away, and join again as a reinstalled server does (docs/operators/two-servers.md)",
            )
        })?;
        let lender = Arc::new(Lender::new(
            fence,
            Box::new(*open_file),
            Box::new(*on_fenced),
        ));
        let admit = |is_direct: bool| {
            let this = Arc::downgrade(self);
            let handle: Handle = Arc::new(move |channel, who, hello, keep| match this.upgrade() {
                Some(this) => this.handle(channel, (who, is_direct), hello, keep),
                None => Ok(()),
            });
            listener::admitting(Arc::clone(&identity), handle)
        };
        let if_absent = if is_new {
            IfAbsent::Fail
        } else {
            IfAbsent::Wait
        };
        let (addresses, admit_callback) = (
            listener::listen(listen, DEFAULT_LINK_PORT, if_absent, &admit(true))?,
            admit(false),
        );
        self.started.get_or_init(|| Started {
            identity,
            lender,
            addresses,
            admit_callback,
        });
        Ok(())
    }

    fn started(&self) -> Result<&Started, Failure> {
        self.started.get().ok_or_else(|| {
            Failure::refused("this daemon is not in a pool of several servers")
                .advise("'ringfence server invite' lets another server join")
        })
    }

    /// The addresses that this computer listens at, and whether the operator has named them.
    pub fn addresses(&self) -> Result<(&[SocketAddr], bool), Failure> {
        Ok((&self.started()?.addresses, !self.setup.listen.is_empty()))
    }

    /// The fingerprint of this computer.
    pub fn fingerprint(&self) -> Result<Fingerprint, Failure> {
        Ok(self.started()?.identity.fingerprint.clone())
    }

    /// Whether this computer has a roster.
    pub fn is_in_pool(&self) -> bool {
        self.roster.read().is_some()
    }

    /// The computers of the pool.
    pub fn roster(&self) -> Option<Roster> {
        self.roster.read().clone()
    }

    /// This computer's entry in the roster. `None` if it has no roster, or was removed from the pool.
    pub fn me(&self) -> Option<Peer> {
        let own = &self.started.get()?.identity.fingerprint;
        self.roster.read().as_ref()?.with(own).cloned()
    }

    /// The computer with this name.
    pub fn peer(&self, name: &str) -> Result<Peer, Failure> {
        self.started()?;
        let peer = self
            .roster
            .read()
            .as_ref()
            .and_then(|roster| roster.named(name).cloned());
        peer.ok_or_else(|| {
            Failure::not_found(format!("the pool has no server or witness named {name}"))
                .advise("'ringfence server list' shows them")
        })
    }

    /// Stores `roster` durably and uses it from now on. Does nothing if the current roster is as new, or belongs to another pool.
    pub fn adopt(&self, roster: Roster) -> Result<(), Failure> {
        let _changing = self.changing.lock();
        let is_known = |own: &Roster| own.pool != roster.pool || own.revision >= roster.revision;
        if !self.roster.read().as_ref().is_some_and(is_known) {
            roster::FILE.store(&self.setup.state, &roster)?;
            self.moved.follow(&roster);
            *self.roster.write() = Some(roster);
        }
        Ok(())
    }

    /// Leaves the pool: deletes the roster, the new addresses of other computers, and the witness's file.
    pub fn forget(&self) -> Result<(), Failure> {
        let _changing = self.changing.lock();
        for name in [WITNESS_FILE, moved::NAME, roster::FILE.name] {
            let path = self.setup.state.join(name);
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(Failure::failed(format!(
                        "{} cannot be removed: {error}",
                        path.display()
                    )));
                }
                _ => {}
            }
        }
        *self.roster.write() = None;
        Ok(())
    }

    /// The state directory of this server or witness.
    pub fn state(&self) -> &Path {
        &self.setup.state
    }

    /// The file that this computer lends if it is a witness.
    pub fn witness_file(&self) -> PathBuf {
        self.setup.state.join(WITNESS_FILE)
    }

    /// Begins a takeover by the local server, whose key is `key`. It chooses a new ballot, and fences this computer's disks with
    /// it.
    pub fn begin_term(&self, key: u64) -> Result<(), Failure> {
        let begun = self
            .started()?
            .lender
            .begin_term(self.seen_epoch.load(SeqCst), key);
        begun.map_err(|error| {
            Failure::failed(format!(
                "the fence of this server cannot be written: {error}"
            ))
        })
    }

    /// The ballot of this computer's server, while it serves or takes over.
    pub fn term(&self) -> Option<Ballot> {
        self.started.get()?.lender.term()
    }

    /// Durably fences all servers whose ballot is below `ballot`. A joining computer may have lost its fence file, and the pool
    /// may rely on the ballot that was in it. So the computer calls this before it stores its roster, and therefore before it
    /// lends a disk.
    pub fn raise_fence(&self, ballot: Ballot) -> Result<(), Failure> {
        self.started()?.lender.raise(ballot).map_err(|error| {
            Failure::failed(format!(
                "the fence of this server cannot be written: {error}"
            ))
        })
    }

    /// Whether another server has said that this computer was removed from the pool; `None` before the others were asked.
    pub fn is_disowned(&self) -> Option<bool> {
        *self.is_disowned.lock()
    }

    /// Records whether the other servers have said that this computer was removed from the pool.
    pub fn set_disowned(&self, is_disowned: bool) {
        *self.is_disowned.lock() = Some(is_disowned);
    }

    /// Drops the local server's ballot after a failed takeover.
    pub fn end_term(&self) {
        self.started
            .get()
            .iter()
            .for_each(|started| started.lender.end_term());
    }

    /// Stops answering requests to take a disk, because the daemon is about to restart or stop. A server that begins a takeover
    /// now has to wait until this process has ended.
    pub fn hold_takes(&self) {
        self.ending.holds_takes.store(true, SeqCst);
    }

    /// Tells the other computers that this one shuts down, so that they do not wait for it.
    pub fn say_goodbye(&self) {
        let (ending, deadline) = (&self.ending, Instant::now() + GOODBYE);
        ending.says_goodbye.store(true, SeqCst);
        ending.changed.notify(usize::MAX);
        while ending.connections.load(SeqCst) > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// `links` and the new addresses of a computer, in the order in which they are tried.
    pub(crate) fn in_order(&self, links: &[SocketAddr], computer: &Fingerprint) -> Vec<SocketAddr> {
        self.stalled
            .last(computer, self.moved.after(links, computer))
    }

    fn dial(
        &self,
        peer: &Peer,
        links: &[SocketAddr],
        patience: Duration,
    ) -> Result<Channel, Failure> {
        let dialled = Channel::dial(
            &self.started()?.identity,
            &self
                .unanswered
                .last(&peer.fingerprint, self.in_order(links, &peer.fingerprint)),
            &self.callbacks,
            &peer.fingerprint,
            patience,
        );
        dialled.map_err(|error| unreachable(&peer.name, &error))
    }

    /// Sends one request to the [`Service`] of a computer. If `patience` runs out, later requests and tunnels try that link last.
    pub fn ask<T: serde::de::DeserializeOwned>(
        &self,
        peer: &Peer,
        request: &impl serde::Serialize,
        patience: Duration,
    ) -> Result<T, Failure> {
        let mut channel = self.call(peer)?;
        let link = channel
            .set_patience(Some(patience))
            .and_then(|()| channel.link());
        let link = link.map_err(|error| unreachable(&peer.name, &error))?;
        let begun = Instant::now();
        let answer = channel.ask(&peer.name, request);
        // Count the failure as a timeout if it came after half of `patience`, because a socket's timeout may expire slightly
        // early.
        if answer.is_err() && begun.elapsed() > patience / 2 {
            self.unanswered.note(&peer.fingerprint, link);
        }
        answer
    }

    /// Connects to the [`Service`] of a computer.
    pub fn call(&self, peer: &Peer) -> Result<Channel, Failure> {
        let mut channel = self.dial(peer, &peer.links, CONNECT)?;
        channel.ask::<()>(&peer.name, &Hello::Service)?;
        Ok(channel)
    }

    /// Sends the roster to `peer` over one of `links`. The failure "not found" means that the local computer was removed from the
    /// pool.
    pub fn send_roster(
        &self,
        peer: &Peer,
        links: &[SocketAddr],
        roster: &Roster,
    ) -> Result<(), Failure> {
        let mut channel = self.dial(peer, links, CONNECT)?;
        let answer = channel.ask(&peer.name, &Hello::Roster(roster.clone()));
        // Record the connection's TCP statistics, so that a link that no disk uses is measured too.
        if let Ok((link, sample)) = channel.measure() {
            self.traffic.note(&peer.name, link, sample);
        }
        answer
    }

    /// Opens a disk of this computer or of another. Blocks.
    pub fn open(self: &Arc<Self>, address: &Address) -> Result<LentDisk, Failure> {
        let (peer, lender) = (
            self.peer(&address.computer)?,
            Arc::clone(&self.started()?.lender),
        );
        if peer.fingerprint == self.fingerprint()? {
            let disk = lender.open(&address.path, lender.term())?;
            let (size_bytes, alignment_bytes) =
                (disk.file.size_bytes(), disk.file.alignment_bytes());
            let way = Way::Local(Local::new(disk));
            return Ok(LentDisk::new(
                address.clone(),
                size_bytes,
                alignment_bytes,
                lender,
                way,
            ));
        }
        let route = Arc::new(disk_route::DiskRoute {
            links: Arc::clone(self),
            address: address.clone(),
        });
        let opened = route
            .open(lender.term(), None)
            .map_err(|error| unreachable(&peer.name, &error));
        let (socket, facts) = opened??;
        // A witness stores no guest data, so its disk needs no lanes.
        let reactors = if peer.is_witness {
            &[]
        } else {
            self.setup.reactors.handles()
        };
        let remote = Arc::new(Remote::new(reactors));
        self.traffic.add(&peer.name, &remote);
        let session = Session::new(Arc::clone(&remote), route, peer.name, facts.opening);
        drop(
            self.setup
                .reactors
                .pick()
                .spawn(move || session.run(socket)),
        );
        Ok(LentDisk::new(
            address.clone(),
            facts.size_bytes,
            facts.alignment_bytes,
            lender,
            Way::Remote(remote),
        ))
    }

    fn handle(
        &self,
        mut channel: Channel,
        (fingerprint, is_direct): (Fingerprint, bool),
        hello: Hello,
        keep: &dyn Fn(),
    ) -> io::Result<()> {
        let Some(started) = self
            .started
            .get()
            .filter(|_| !self.ending.says_goodbye.load(SeqCst))
        else {
            return Ok(());
        };
        let peer = self
            .roster
            .read()
            .as_ref()
            .and_then(|roster| roster.with(&fingerprint).cloned());
        let caller = Caller { fingerprint, peer };
        if caller.peer.is_some() {
            keep();
            if is_direct {
                self.callers
                    .reached
                    .lock()
                    .insert(caller.fingerprint.clone(), Instant::now());
            }
        }
        match hello {
            Hello::Callback if caller.peer.as_ref().is_some_and(|peer| peer.is_witness) => {
                channel.send(&Ok::<(), Failure>(()))?;
                self.callbacks
                    .keep(&caller.fingerprint, channel.into_parts()?.0)
            }
            Hello::Callback => channel.send(&Err::<(), _>(Failure::refused(
                "only a witness of the pool may offer a connection",
            ))),
            Hello::Service => {
                channel.send(&Ok::<(), Failure>(()))?;
                self.service
                    .get()
                    .map_or(Ok(()), |service| service.answer(&caller, &mut channel))
            }
            Hello::Tunnel(opening) => {
                let inactive = || Failure::refused("that server is not active");
                match caller
                    .server()
                    .and_then(|_| self.tunnels.get().ok_or_else(inactive))
                {
                    Ok(entrance) => entrance.enter(channel, opening),
                    Err(failure) => channel.send(&Err::<(), _>(failure)),
                }
            }
            Hello::Roster(roster) => {
                let is_newer =
                    |own: Roster| own.pool == roster.pool && own.revision > roster.revision;
                channel.send(&match caller.member() {
                    // Only a newer roster proves that the caller was removed. If the local roster is older or missing, this
                    // computer may be the one that has missed a change.
                    Err(_) if self.roster().is_some_and(is_newer) => Err(Failure::not_found(
                        "this computer was removed from the pool",
                    )),
                    Err(failure) => Err(failure),
                    Ok(peer) if peer.is_witness => Ok(()),
                    Ok(_) => self.adopt(roster),
                })
            }
            Hello::Disk { path, reopen } => {
                let opened = caller
                    .server()
                    .and_then(|_| started.lender.open(&self.lent_path(path)?, reopen));
                let opened = opened.map(|disk| ((disk, Writer::default()), None));
                self.lend(channel, caller.fingerprint, &started.lender, opened)
            }
            Hello::Lane(ticket) => {
                let joined = caller
                    .server()
                    .and_then(|_| Ok((started.lender.join(ticket)?, Some(self.lanes.permit()?))));
                self.lend(channel, caller.fingerprint, &started.lender, joined)
            }
        }
    }

    /// The file or block device that this server or witness lends under `path`.
    pub fn lent_path(&self, path: PathBuf) -> Result<PathBuf, Failure> {
        match self.me() {
            Some(me) if !me.is_witness && path.is_absolute() => Ok(path),
            Some(me) if me.is_witness && path == Path::new(WITNESS_PATH) => Ok(self.witness_file()),
            _ => Err(Failure::refused(format!(
                "that server does not lend {}",
                path.display()
            ))),
        }
    }
}

impl std::fmt::Debug for Links {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Links")
            .field("roster", &self.roster)
            .finish_non_exhaustive()
    }
}
