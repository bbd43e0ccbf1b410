//! The sessions of the daemon: for `session list`, `session drop` and the shutdown.

pub(crate) mod challenge;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use api::model::SessionAuth;
use event_listener::Event;
use iscsi::target::{LoginRequest, is_libiscsi_isid};
use jiff::Timestamp;
use logical_unit::{Ask, Asked};
use nvme::auth::Account;
use parking_lot::Mutex;
use reservation::Nexus;

use super::MAX_SESSIONS;
use crate::registry::challenge::Challenges;

/// The parameters and credentials that a guest presented at its login. `Debug` leaves the secrets out.
#[derive(Debug, PartialEq, Eq)]
pub enum Presented {
    /// The login request of an iSCSI initiator.
    Iscsi(LoginRequest),
    /// The login of an NVMe host.
    Nvme {
        /// The account that it has authenticated with.
        account: Option<Account>,
        /// The keep-alive time of its Connect.
        keep_alive_ms: u32,
    },
}

/// What is known of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// The session's ID. Sessions without a tenant are numbered in order. A tenant's sessions get random IDs, which reveal
    /// nothing about other sessions.
    pub id: u64,
    /// iSCSI name of the initiator, or NQN of the host.
    pub initiator: String,
    /// The tenant whose target it is logged in to.
    pub tenant: Option<String>,
    /// The initiator's part of the session identifier.
    pub isid: [u8; 6],
    /// The target's part of the session identifier.
    pub tsih: u16,
    /// A discovery session.
    pub discovery: bool,
    /// The relative target port identifier under which the session registers its keys. Usually it is that of the session's
    /// portal.
    pub target_port: u16,
    /// The portal's address.
    pub portal: SocketAddr,
    /// The address that the initiator has connected to.
    pub local: SocketAddr,
    /// The standby that forwards the session.
    pub via: Option<String>,
    /// The initiator's address.
    pub peer: SocketAddr,
    /// How the initiator authenticated.
    pub auth: SessionAuth,
    /// When it logged in.
    pub since: Timestamp,
    /// The identifiers of an NVMe association, which has no ISID. `target_port` is then the identifier of the NVMe port.
    pub nvme: Option<NvmeSession>,
    /// What the guest presented at its login, to predict whether it could log in again. `None` for discovery.
    pub presented: Option<Arc<Presented>>,
}

impl SessionInfo {
    /// The nexus of the session; `None` for a discovery session, which has none.
    pub fn nexus(&self) -> Option<Nexus> {
        (!self.discovery).then(|| Nexus {
            initiator: reservation::InitiatorPort {
                name: self.initiator.as_str().into(),
                isid: self.isid,
                host: self.nvme.map(|nvme| nvme.host_id),
            },
            target_port: if self.nvme.is_some() {
                0
            } else {
                self.target_port
            },
        })
    }
}

/// The parties of an NVMe association.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NvmeSession {
    /// The host identifier.
    pub host_id: reservation::HostId,
    /// The controller identifier.
    pub controller: u16,
}

/// One session; shared by the registry and its connection.
pub(super) struct Entry {
    pub(super) info: SessionInfo,
    /// Carries requests to end the session.
    pub(super) asked: Arc<Asked>,
    pub(super) challenges: Challenges,
    pub(super) turn: turns::Turn,
    /// Set once the ISID and the interval of the initiator's pings have shown that the initiator is QEMU.
    pub(super) is_qemu: AtomicBool,
    /// When an iSCSI initiator last sent anything, or an NVMe host a Keep Alive.
    pub(super) heard: Mutex<Instant>,
    pub(super) ping: crate::ping::PingRequest,
}

#[derive(Default)]
struct Sessions {
    last_id: u64,
    last_tsih: u16,
    by_id: BTreeMap<u64, Arc<Entry>>,
    /// The I/O queues of NVMe associations. Each has a connection, and so counts as a session.
    queues: usize,
    /// The number of sessions and NVMe I/O queues of each tenant.
    of_tenants: std::collections::HashMap<String, usize>,
}

/// The IDs of tenants' sessions lie between this number and twice this number.
const TENANT_IDS: u64 = 1_000_000_000;

impl Sessions {
    /// Counts one more connection for a tenant. Fails if the tenant already has `most`.
    fn add_for(&mut self, tenant: Option<&str>, most: usize) -> Result<(), String> {
        let Some(tenant) = tenant else { return Ok(()) };
        let count = self.of_tenants.entry(tenant.to_owned()).or_default();
        if *count >= most {
            return Err(format!(
                "the tenant may have at most {most} sessions and NVMe queues"
            ));
        }
        *count += 1;
        Ok(())
    }

    fn remove_for(&mut self, tenant: Option<&str>) {
        if let Some(count) = tenant.and_then(|tenant| self.of_tenants.get_mut(tenant)) {
            *count -= 1;
        }
    }
}

/// All sessions.
pub(super) struct Registry {
    /// The most sessions there may be.
    most: usize,
    sessions: Mutex<Sessions>,
    /// Notified when a session is removed.
    left: Event,
}

impl Default for Registry {
    fn default() -> Self {
        Self::new(MAX_SESSIONS)
    }
}

impl Registry {
    /// For at most `most` sessions.
    pub(super) fn new(most: usize) -> Self {
        Self {
            most,
            sessions: Mutex::default(),
            left: Event::new(),
        }
    }

    /// Why there is no room for another session.
    pub(super) fn why_full(&self) -> String {
        let remedy = match self.most < MAX_SESSIONS {
            true => {
                ", which is all that the limit of open files allows; raise it with LimitNOFILE= or ulimit -n"
            }
            false => "",
        };
        format!("there are already {} sessions{remedy}", self.most)
    }

    /// Adds a session, and assigns its ID and TSIH. Requests to end the session arrive through `asked`. Its tenant may have at
    /// most `tenant_max` connections. The error says why there is no room.
    pub(super) fn enter(
        &self,
        mut info: SessionInfo,
        asked: Arc<Asked>,
        tenant_max: usize,
    ) -> Result<Arc<Entry>, String> {
        let random = info
            .tenant
            .as_ref()
            .map(|_| getrandom::u64())
            .transpose()
            .map_err(|error| error.to_string())?;
        let mut sessions = self.sessions.lock();
        if sessions.by_id.len() + sessions.queues >= self.most {
            return Err(self.why_full());
        }
        let first = random.map_or(sessions.last_tsih, |random| (random >> 48) as u16);
        info.tsih = (1..=u16::MAX)
            .map(|step| first.wrapping_add(step))
            .find(|&tsih| tsih != 0 && sessions.by_id.values().all(|e| e.info.tsih != tsih))
            .ok_or_else(|| self.why_full())?;
        sessions.add_for(info.tenant.as_deref(), tenant_max)?;
        info.id = random.map_or(sessions.last_id + 1, |random| {
            TENANT_IDS + random % TENANT_IDS
        });
        while sessions.by_id.contains_key(&info.id) {
            info.id += 1;
        }
        if random.is_none() {
            (sessions.last_id, sessions.last_tsih) = (info.id, info.tsih);
        }
        let entry = Arc::new(Entry {
            info,
            asked,
            challenges: Challenges::default(),
            turn: Default::default(),
            is_qemu: AtomicBool::new(false),
            heard: Mutex::new(Instant::now()),
            ping: Default::default(),
        });
        sessions.contest_turn(&entry);
        sessions.by_id.insert(entry.info.id, entry.clone());
        Ok(entry)
    }

    /// Counts an NVMe I/O queue. The error says why there is no room.
    pub(super) fn enter_queue(
        &self,
        tenant: Option<&str>,
        tenant_max: usize,
    ) -> Result<(), String> {
        let mut sessions = self.sessions.lock();
        if sessions.by_id.len() + sessions.queues >= self.most {
            return Err(self.why_full());
        }
        sessions.add_for(tenant, tenant_max)?;
        sessions.queues += 1;
        Ok(())
    }

    pub(super) fn leave_queue(&self, tenant: Option<&str>) {
        let mut sessions = self.sessions.lock();
        sessions.queues -= 1;
        sessions.remove_for(tenant);
    }

    pub(super) fn connections_of(&self, tenant: &str) -> usize {
        self.sessions
            .lock()
            .of_tenants
            .get(tenant)
            .copied()
            .unwrap_or(0)
    }

    /// Takes a session out.
    pub(super) fn leave(&self, id: u64) {
        let mut sessions = self.sessions.lock();
        if let Some(entry) = sessions.by_id.remove(&id) {
            entry.challenges.held.advance(u64::MAX);
            sessions.remove_for(entry.info.tenant.as_deref());
        }
        self.left.notify(usize::MAX);
    }

    pub(super) fn sessions(&self) -> Vec<SessionInfo> {
        let sessions = self.sessions.lock();
        sessions.by_id.values().map(|e| e.info.clone()).collect()
    }

    /// Whether `is` holds for any session.
    pub(super) fn any(&self, is: impl Fn(&Entry) -> bool) -> bool {
        self.sessions.lock().by_id.values().any(|entry| is(entry))
    }

    pub(super) fn entries(&self, is: impl Fn(&Entry) -> bool) -> Vec<Arc<Entry>> {
        let sessions = self.sessions.lock();
        sessions
            .by_id
            .values()
            .filter(|it| is(it))
            .cloned()
            .collect()
    }

    pub(super) fn sessions_of_qemu(&self) -> Vec<SessionInfo> {
        let sessions = self.sessions.lock();
        let recognized = sessions.by_id.values().filter(|e| e.is_qemu.load(Relaxed));
        recognized.map(|e| e.info.clone()).collect()
    }

    /// The target port and the local address of each session of an iSCSI initiator port.
    pub(super) fn ports_in_use(
        &self,
        tenant: Option<&str>,
        initiator: &str,
        isid: [u8; 6],
    ) -> Vec<(u16, SocketAddr)> {
        let sessions = self.sessions.lock();
        let all = sessions.by_id.values().map(|entry| &entry.info);
        let its = all.filter(|it| {
            !it.discovery
                && it.isid == isid
                && it.initiator == initiator
                && it.tenant.as_deref() == tenant
        });
        its.map(|it| (it.target_port, it.local)).collect()
    }

    /// The older sessions that a new libiscsi login may be meant to replace: those of the same initiator name that libiscsi has
    /// opened at the same or a corresponding target port. The ISID cannot identify them, because libiscsi uses a new one for each
    /// login.
    pub(super) fn possibly_replaced(
        &self,
        tenant: Option<&str>,
        initiator: &str,
        isid: [u8; 6],
        target_port: u16,
    ) -> Vec<Arc<Entry>> {
        if !is_libiscsi_isid(isid) {
            return Vec::new();
        }
        let sessions = self.sessions.lock();
        let older = sessions.by_id.values().filter(|entry| {
            let info = &entry.info;
            !info.discovery
                && info.tenant.as_deref() == tenant
                && info.initiator == initiator
                && crate::inherit::correspond(info.target_port, target_port)
                && info.isid != isid
                && is_libiscsi_isid(info.isid)
        });
        older.cloned().collect()
    }

    pub(super) fn ask(&self, id: u64, ask: Ask) -> bool {
        let entry = self.sessions.lock().by_id.get(&id).cloned();
        entry.map(|entry| entry.asked.ask(ask)).is_some()
    }

    pub(super) fn ask_all(&self, ask: Ask) {
        let entries: Vec<_> = self.sessions.lock().by_id.values().cloned().collect();
        for entry in entries {
            entry.asked.ask(ask);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sessions.lock().by_id.is_empty()
    }

    /// Waits until there is no session.
    pub(super) async fn empty(&self) {
        loop {
            let left = self.left.listen();
            if self.is_empty() {
                return;
            }
            left.await;
        }
    }

    /// Ends the sessions of these initiators, discovery included, and waits until their I/O has ended and they are gone. Returns
    /// how many there were. The caller must refuse new logins of these initiators first.
    pub(super) async fn cut(&self, initiators: &BTreeSet<String>) -> usize {
        let mut cut = BTreeSet::new();
        loop {
            let left = self.left.listen();
            let entries: Vec<_> = {
                let sessions = self.sessions.lock();
                let theirs = sessions.by_id.values();
                theirs
                    .filter(|entry| {
                        initiators.contains(&iscsi_name::tenant::join(
                            entry.info.tenant.as_deref(),
                            &entry.info.initiator,
                        ))
                    })
                    .cloned()
                    .collect()
            };
            if entries.is_empty() {
                return cut.len();
            }
            for entry in entries {
                if cut.insert(entry.info.id) {
                    entry.asked.ask(Ask::Stop);
                }
            }
            left.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn info() -> SessionInfo {
        let address = SocketAddr::from(([127, 0, 0, 1], 3260));
        SessionInfo {
            id: 0,
            initiator: "iqn.2026-11.com.example:a".to_owned(),
            isid: [0; 6],
            tsih: 0,
            discovery: false,
            target_port: 1,
            portal: address,
            local: address,
            via: None,
            peer: address,
            auth: SessionAuth::None,
            since: Timestamp::UNIX_EPOCH,
            nvme: None,
            presented: None,
            tenant: None,
        }
    }

    #[test]
    fn handles_are_unique_and_never_zero() {
        let registry = Registry::default();
        let first = registry.enter(info(), Arc::default(), 0).unwrap();
        registry.sessions.lock().last_tsih = u16::MAX;
        let second = registry.enter(info(), Arc::default(), 0).unwrap();
        assert_eq!((first.info.tsih, second.info.tsih), (1, 2));
        assert_eq!((first.info.id, second.info.id), (1, 2));
        registry.leave(1);
        let left: Vec<u16> = registry.sessions().iter().map(|info| info.tsih).collect();
        assert_eq!(left, [2]);
    }

    #[test]
    fn a_cut_waits_until_all_sessions_of_the_initiators_are_gone() {
        use futures_lite::future::{block_on, poll_once};
        let registry = Registry::default();
        let named = |name: &str| SessionInfo {
            initiator: name.to_owned(),
            ..info()
        };
        let first = registry.enter(named("iqn.x:a"), Arc::default(), 0).unwrap();
        let other = registry.enter(named("iqn.x:b"), Arc::default(), 0).unwrap();
        let second = registry.enter(named("iqn.x:a"), Arc::default(), 0).unwrap();
        let names = BTreeSet::from(["iqn.x:a".to_owned()]);
        block_on(async {
            let mut cut = std::pin::pin!(registry.cut(&names));
            assert!(poll_once(&mut cut).await.is_none());
            assert_eq!(first.asked.take(), Some(Ask::Stop));
            assert_eq!(second.asked.take(), Some(Ask::Stop));
            assert_eq!(other.asked.take(), None);
            registry.leave(first.info.id);
            assert!(poll_once(&mut cut).await.is_none());
            // This session was admitted just before its initiator was refused.
            let third = registry.enter(named("iqn.x:a"), Arc::default(), 0).unwrap();
            registry.leave(second.info.id);
            assert!(poll_once(&mut cut).await.is_none());
            assert_eq!(third.asked.take(), Some(Ask::Stop));
            registry.leave(third.info.id);
            assert_eq!(poll_once(&mut cut).await, Some(3));
        });
    }

    #[test]
    fn a_drop_is_not_taken_back_by_a_milder_request() {
        let registry = Registry::default();
        let entry = registry.enter(info(), Arc::default(), 0).unwrap();
        assert!(registry.ask(1, Ask::Drop));
        assert!(registry.ask(1, Ask::Logout { seconds: 1 }));
        assert!(!registry.ask(2, Ask::Drop));
        assert_eq!(entry.asked.take(), Some(Ask::Drop));
        assert_eq!(entry.asked.take(), None);
    }
}
