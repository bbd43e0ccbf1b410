//! A target node: the logical units and the sessions of the provider, or of one tenant.
//!
//! A session reaches logical units and other sessions only through its node. So REPORT LUNS, EXTENDED COPY, resets, reinstatement
//! and refused logins all end there, even if two tenants use the same initiator name.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use arc_swap::ArcSwap;
use block::BlockDevice;
use parking_lot::Mutex;
use reservation::Nexus;
use scsi::unit_attention::UnitAttention;

use super::session::NexusSession;
use super::{AttachError, Units};
use crate::gate::Grant;
use crate::limiter::Limiter;
use crate::runtime::{Event, EventKind};
use crate::shared::Shared;
use crate::unit::LogicalUnit;
use crate::unit::outline::{Description, Outline};

/// The sessions, and the initiators that may not log in.
pub(crate) struct Sessions<D: BlockDevice> {
    pub(crate) by_nexus: HashMap<Nexus, Arc<NexusSession<D>>>,
    /// Initiators whose logins are refused, and why.
    pub(crate) refused: BTreeMap<String, String>,
}

/// What initiators log in to. Its LUNs are those that they see.
pub struct TargetNode<D: BlockDevice> {
    tenant: Option<String>,
    pub(crate) shared: Arc<Shared>,
    pub(super) units: ArcSwap<Units<D>>,
    pub(crate) sessions: Mutex<Sessions<D>>,
    /// An entry is made before its unit leaves `units`, and is removed after the next one has come.
    pub(super) withdrawn: Mutex<BTreeMap<u16, Outline>>,
    /// The limits of all its volumes together.
    pub limiter: Limiter,
}

impl<D: BlockDevice> TargetNode<D> {
    pub(super) fn new(tenant: Option<&str>, shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            tenant: tenant.map(str::to_owned),
            shared,
            units: ArcSwap::default(),
            sessions: Mutex::new(Sessions {
                by_nexus: HashMap::new(),
                refused: BTreeMap::new(),
            }),
            withdrawn: Mutex::default(),
            limiter: Limiter::default(),
        })
    }

    /// Its tenant. `None` stands for the provider.
    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Its iSCSI name.
    pub fn name(&self) -> String {
        iscsi_name::tenant::target(&self.shared.config.name, self.tenant())
    }

    /// The logical unit with this LUN.
    pub fn logical_unit(&self, lun: u16) -> Option<Arc<LogicalUnit<D>>> {
        self.units.load().get(lun).cloned()
    }

    /// Its logical units, by LUN.
    pub fn logical_units(&self) -> Vec<Arc<LogicalUnit<D>>> {
        self.units.load().values().cloned().collect()
    }

    /// Why the logins of an initiator are refused; `None` when they are not.
    pub fn refusal(&self, initiator: &str) -> Option<String> {
        self.sessions.lock().refused.get(initiator).cloned()
    }

    /// The volume that a nexus may see under a LUN, whether it is served or withdrawn.
    pub fn describe(&self, nexus: &Nexus, lun: u16) -> Option<Description> {
        let withdrawn = self.withdrawn.lock();
        let found = match self.logical_unit(lun) {
            Some(unit) => unit.outline().describe(unit.grant(nexus)),
            None => withdrawn
                .get(&lun)
                .map(|outline| outline.describe(outline.snapshot.grant(nexus)))?,
        };
        (found.grant != Grant::None).then_some(found)
    }

    /// The LUNs that [`TargetNode::describe`] knows for a nexus, in order.
    pub fn described_luns(&self, nexus: &Nexus) -> Vec<u16> {
        let withdrawn = self.withdrawn.lock();
        let mut luns: BTreeSet<u16> = withdrawn.keys().copied().collect();
        luns.extend(self.units.load().values().map(|unit| unit.lun));
        drop(withdrawn);
        luns.into_iter()
            .filter(|lun| self.describe(nexus, *lun).is_some())
            .collect()
    }

    /// All sessions that are attached.
    pub fn sessions(&self) -> Vec<Arc<NexusSession<D>>> {
        let mut sessions: Vec<_> = self.sessions.lock().by_nexus.values().cloned().collect();
        sessions.sort_by_key(|session| session.id());
        sessions
    }

    /// The session of a nexus that is attached.
    pub fn session(&self, nexus: &Nexus) -> Option<Arc<NexusSession<D>>> {
        self.sessions.lock().by_nexus.get(nexus).cloned()
    }

    /// Attaches a nexus. `peer` is the address of its connection, for the event log.
    ///
    /// # Errors
    /// [`AttachError`].
    pub fn attach(
        self: &Arc<Self>,
        nexus: Nexus,
        peer: impl Into<Arc<str>>,
    ) -> Result<Arc<NexusSession<D>>, AttachError<D>> {
        let port = nexus.target_port;
        self.attach_at(nexus, port, peer)
    }

    /// The target ports through which an initiator port is registered with any logical unit. It waits until the units that are
    /// granted to the initiator are open.
    pub async fn registered_ports(&self, initiator: &reservation::InitiatorPort) -> BTreeSet<u16> {
        let mut unopened = self.logical_units();
        unopened.retain(|it| it.is_unopened() && it.granted(&initiator.name).is_some());
        block::join::join_all(
            unopened
                .iter()
                .map(|it| block::join::boxed(it.open_first())),
        )
        .await;
        let mut ports = BTreeSet::new();
        for unit in self.units.load().values() {
            let current = unit.access.lock().current.clone();
            let registrants = current.reservations.persistent.registrants.keys();
            ports.extend(
                registrants
                    .filter(|it| it.initiator == *initiator)
                    .map(|it| it.target_port),
            );
        }
        ports
    }

    /// [`TargetNode::attach`] for a session that continues the nexus of another target port. INQUIRY reports `portal_port`, so
    /// the initiator learns the state of the path that it really uses.
    ///
    /// # Errors
    /// [`AttachError`].
    pub fn attach_at(
        self: &Arc<Self>,
        nexus: Nexus,
        portal_port: u16,
        peer: impl Into<Arc<str>>,
    ) -> Result<Arc<NexusSession<D>>, AttachError<D>> {
        let session = {
            let mut sessions = self.sessions.lock();
            if let Some(reason) = sessions.refused.get(&*nexus.initiator.name) {
                return Err(AttachError::Refused(reason.clone()));
            }
            if let Some(session) = sessions.by_nexus.get(&nexus) {
                return Err(AttachError::InUse(session.clone()));
            }
            let session = Arc::new(NexusSession::new(
                self.clone(),
                self.shared.next_session_id.fetch_add(1, SeqCst),
                nexus.clone(),
                portal_port,
                peer.into(),
            ));
            sessions.by_nexus.insert(nexus, session.clone());
            session
        };
        self.record(&session, EventKind::Attached);
        Ok(session)
    }

    /// A session has been detached.
    pub(crate) fn forget(&self, session: &NexusSession<D>) {
        self.sessions.lock().by_nexus.remove(session.nexus());
    }

    /// Hard reset of the target as this initiator sees it: every logical unit that it may write. A cold reset ends all
    /// sessions as well (RFC 7143 11.5.1), and takes the right to write every logical unit. False when the initiator
    /// lacks the right: then nothing is done.
    pub(crate) async fn reset(&self, by: &NexusSession<D>, cold: bool) -> bool {
        let all = self.logical_units();
        let may_write = |unit: &Arc<LogicalUnit<D>>| unit.grant(by.nexus()) == Grant::ReadWrite;
        let units: Vec<_> = all.iter().filter(|unit| may_write(unit)).collect();
        if units.len() < all.len() && (cold || units.is_empty()) {
            return false;
        }
        let is_restricted = |unit: &LogicalUnit<D>| {
            let access = unit.access.lock();
            access.word(by.nexus()).is_restricted()
        };
        if cold && units.iter().any(|unit| is_restricted(unit)) {
            return false;
        }
        for unit in units {
            let sender = unit.access.lock().nexuses.get(by.nexus()).cloned();
            if is_restricted(unit) {
                if let Some(sender) = sender {
                    unit.abort_task_set(&sender).await;
                }
                continue;
            }
            unit.reset(UnitAttention::ScsiBusReset, sender.as_deref())
                .await;
        }
        self.record(by, EventKind::TargetReset);
        if cold {
            for session in self.sessions() {
                session.request_drop();
            }
        }
        true
    }

    /// Tells the sessions of the nexuses for which a logical unit came or went that the list of LUNs has changed.
    pub(crate) fn tell_visibility(&self, changed: impl Fn(&Nexus) -> bool) {
        for session in self.sessions() {
            if changed(session.nexus()) {
                session.attention(UnitAttention::ReportedLunsDataChanged);
            }
        }
    }

    /// Tells the NVMe hosts that `concerns` selects that a namespace has changed.
    pub(crate) fn tell_hosts(&self, lun: u16, concerns: impl Fn(&Nexus) -> bool) {
        if let Some(hosts) = self.shared.hosts.get() {
            hosts.namespace_changed(self.tenant(), lun, &concerns);
        }
    }

    pub(crate) fn record(&self, session: &NexusSession<D>, kind: EventKind) {
        self.shared.events.record(Event {
            volume: None,
            tenant: self.tenant.clone(),
            nexus: Some(session.nexus().clone()),
            peer: Some(session.peer().to_string()),
            kind,
        });
    }
}
