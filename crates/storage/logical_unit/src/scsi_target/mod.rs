//! The target: logical units by number, sessions by nexus.
//!
//! A target owns its [sessions](session), a session owns its [tasks](task), and a task runs one of the [commands]. They are one
//! module because they also refer back to their owner: REPORT LUNS, EXTENDED COPY and resets act on the whole target. The logical
//! units ([`crate::unit`]) are below this module and use nothing of it.

pub(crate) mod commands;
pub(crate) mod session;
pub(crate) mod task;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use arc_swap::ArcSwap;
use block::BlockDevice;
use parking_lot::Mutex;
use reservation::{Identity, Nexus};
use scsi::lun::Lun;
use scsi::unit_attention::UnitAttention;
use thiserror::Error;
use volume_manager::pool::LunTable;
use volume_manager::{Volume, VolumeError};

use crate::gate::Grant;
use crate::hosts::HostNotices;
use crate::policy::Policies;
use crate::runtime::{Event, EventKind, EventSink, Runtime};
use crate::scsi_target::session::NexusSession;
use crate::shared::{Shared, TargetConfig};
use crate::unit::identity::IdentifyError;
use crate::unit::outline::{Description, Outline};
use crate::unit::{EndLostError, LogicalUnit, Removal, RemovalError, RemoveError};

/// Why a logical unit cannot be added.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum AddError {
    /// Another logical unit has the number.
    #[error("LUN {0} is in use")]
    InUse(u16),
    /// The number cannot be addressed.
    #[error("LUN {0} is above 16383")]
    TooLarge(u16),
}

/// Why a nexus cannot come up.
#[derive(Error)]
pub enum AttachError<D: BlockDevice> {
    /// It is up already: session reinstatement. The transport drops the session given, waits until it is detached,
    /// and tries again.
    #[error("the nexus is in use")]
    InUse(Arc<NexusSession<D>>),
    /// Its logins are refused ([`Target::refuse`]), with "authorization failure" (RFC 7143 11.13.5), and why.
    #[error("{0}")]
    Refused(String),
}

impl<D: BlockDevice> std::fmt::Debug for AttachError<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            AttachError::InUse(session) => write!(f, "InUse(session {})", session.id()),
            AttachError::Refused(reason) => write!(f, "Refused({reason:?})"),
        }
    }
}

/// The sessions, and who may have none.
pub(crate) struct Sessions<D: BlockDevice> {
    pub(crate) by_nexus: HashMap<Nexus, Arc<NexusSession<D>>>,
    /// Initiators whose logins are refused, and why.
    pub(crate) refused: BTreeMap<String, String>,
}

pub(crate) type Units<D> = LunTable<LogicalUnit<D>>;

/// One SCSI target device.
pub struct Target<D: BlockDevice> {
    pub(crate) shared: Arc<Shared>,
    pub(crate) units: ArcSwap<Units<D>>,
    pub(crate) sessions: Mutex<Sessions<D>>,
    /// What the domains want, by volume.
    pub(crate) policies: Mutex<Policies>,
    /// By LUN. An entry is made before its unit leaves `units`, and is removed after the next one has come.
    withdrawn: Mutex<BTreeMap<u16, Outline>>,
    next_session_id: AtomicU64,
    /// Serialises changes of `units`.
    pub(crate) changing: async_lock::Mutex<()>,
}

impl<D: BlockDevice> Target<D> {
    /// A target without logical units.
    pub fn new(
        config: TargetConfig,
        runtime: Arc<dyn Runtime>,
        events: Arc<dyn EventSink>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::new(Shared {
                ports: ArcSwap::from_pointee(config.ports.clone()),
                config,
                runtime,
                events,
                hosts: std::sync::OnceLock::new(),
                failed: Mutex::default(),
            }),
            units: ArcSwap::default(),
            sessions: Mutex::new(Sessions {
                by_nexus: HashMap::new(),
                refused: BTreeMap::new(),
            }),
            policies: Mutex::default(),
            withdrawn: Mutex::default(),
            next_session_id: AtomicU64::new(1),
            changing: async_lock::Mutex::new(()),
        })
    }

    /// Name and ports.
    pub fn config(&self) -> &TargetConfig {
        &self.shared.config
    }

    /// From now on the target has these ports, as in [`TargetConfig::ports`].
    pub fn set_ports(&self, ports: Vec<u16>) {
        self.shared.ports.store(Arc::new(ports));
    }

    /// Says who informs NVMe hosts. The first one stays.
    pub fn notify_hosts(&self, notices: Arc<dyn HostNotices>) {
        let _ = self.shared.hosts.set(notices);
    }

    /// Serves a volume under its LUN, and tells those who may use it (REPORTED LUNS DATA HAS CHANGED).
    ///
    /// # Errors
    /// See [`AddError`].
    pub async fn add_logical_unit(
        &self,
        volume: Arc<Volume<D>>,
    ) -> Result<Arc<LogicalUnit<D>>, AddError> {
        let _changing = self.changing.lock().await;
        let lun = volume.lun();
        if Lun::new(lun).is_none() {
            return Err(AddError::TooLarge(lun));
        }
        if self.units.load().get(lun).is_some() {
            return Err(AddError::InUse(lun));
        }
        let policy = self.policies.lock().cell(volume.record().uuid);
        let unit = Arc::new(LogicalUnit::open(volume, self.shared.clone(), policy).await);
        unit.take_up_sanitizing().await;
        while !self.insert(&unit) {
            unit.refresh().await;
        }
        self.tell_visibility(|nexus| unit.grant(nexus) != Grant::None);
        let before = self.withdrawn.lock().remove(&lun);
        self.tell_hosts(lun, |nexus| {
            unit.grant(nexus) != Grant::None
                || before
                    .as_ref()
                    .is_some_and(|before| before.snapshot.grant(nexus) != Grant::None)
        });
        Ok(unit)
    }

    /// Puts a logical unit among the others: from then on whoever changes the policy of its volume has it follow. False, and
    /// nothing done, when it does not follow the policy that there is now.
    fn insert(&self, unit: &Arc<LogicalUnit<D>>) -> bool {
        let _policies = self.policies.lock();
        if !unit.is_following() {
            return false;
        }
        let mut units = Units::clone(&self.units.load());
        units.insert(unit.lun, unit.clone());
        self.units.store(Arc::new(units));
        true
    }

    /// Stops serving a logical unit. When it returns no I/O of it is in flight. False when there was none.
    ///
    /// # Errors
    /// [`RemoveError`]: it does not come to rest, and nothing has changed.
    pub async fn remove_logical_unit(&self, lun: u16) -> Result<bool, RemoveError> {
        let _changing = self.changing.lock().await;
        let mut units = Units::clone(&self.units.load());
        let Some(unit) = units.get(lun).cloned() else {
            return Ok(false);
        };
        units.remove(lun);
        let change = unit.quiet().await?;
        self.withdrawn.lock().insert(lun, unit.outline());
        self.units.store(Arc::new(units));
        change.close().await;
        self.policies.lock().forget(unit.uuid);
        self.tell_visibility(|nexus| unit.grant(nexus) != Grant::None);
        Ok(true)
    }

    /// Says that the volume of a removed logical unit will not be served again. Until then, NVMe hosts see it as not ready.
    pub fn forget_withdrawn(&self, lun: u16) {
        let gone = self.withdrawn.lock().remove(&lun);
        if let Some(gone) = gone {
            self.tell_hosts(lun, |nexus| gone.snapshot.grant(nexus) != Grant::None);
        }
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

    /// The LUNs that [`Target::describe`] knows for a nexus, in order.
    pub fn described_luns(&self, nexus: &Nexus) -> Vec<u16> {
        let withdrawn = self.withdrawn.lock();
        let mut luns: BTreeSet<u16> = withdrawn.keys().copied().collect();
        luns.extend(self.units.load().values().map(|unit| unit.lun));
        drop(withdrawn);
        luns.into_iter()
            .filter(|lun| self.describe(nexus, *lun).is_some())
            .collect()
    }

    /// Takes over the size of a volume that has grown.
    pub fn capacity_changed(&self, lun: u16) {
        if let Some(unit) = self.logical_unit(lun)
            && unit.refresh_capacity()
        {
            unit.attention_all(UnitAttention::CapacityDataChanged, None);
            self.tell_hosts(lun, |nexus| unit.grant(nexus) != Grant::None);
        }
    }

    /// Takes over when the writes of a volume are answered. Where that is when they are durable, so is everything that was
    /// answered before, and then initiators are told.
    ///
    /// # Errors
    /// [`VolumeError`]: initiators are told nothing, and go on flushing.
    pub async fn writes_changed(&self, lun: u16) -> Result<(), VolumeError> {
        match self.logical_unit(lun) {
            Some(unit) => unit.follow_writes().await,
            None => Ok(()),
        }
    }

    /// Reads the private region of a logical unit that has failed again, as it does by itself when commands come.
    #[cfg(test)]
    pub(crate) async fn retry(&self, lun: u16) {
        if let Some(unit) = self.logical_unit(lun) {
            unit.recover().await;
        }
    }

    /// An operator ends the condition that persistent reservation information was lost (SPC-4 5.13.5.3), for initiators
    /// that do not know REPLACE LOST RESERVATION: all registrations and the reservation go, and who was registered is
    /// told RESERVATIONS PREEMPTED.
    ///
    /// # Errors
    /// [`EndLostError`].
    pub async fn end_lost_information(&self, lun: u16) -> Result<(), EndLostError> {
        let unit = self
            .logical_unit(lun)
            .ok_or(EndLostError::NoSuchUnit(lun))?;
        unit.end_lost_information().await
    }

    /// Removes registrations of a logical unit, and the reservation if nobody is left who holds it. `generation`
    /// (PRGENERATION) is that of the registrations that the operator saw.
    ///
    /// # Errors
    /// [`RemovalError`].
    pub async fn remove_registrations(
        &self,
        lun: u16,
        which: &Removal,
        generation: u32,
    ) -> Result<(), RemovalError> {
        match self.logical_unit(lun) {
            Some(unit) => unit.remove_registrations(which, generation).await,
            None => Err(RemovalError::NotServed("no logical unit has it".into())),
        }
    }

    /// An operator says who is one registrant of a logical unit. False when it was so already.
    ///
    /// # Errors
    /// [`IdentifyError`].
    pub async fn identify(&self, lun: u16, identity: Identity) -> Result<bool, IdentifyError> {
        let unit = self
            .logical_unit(lun)
            .ok_or(IdentifyError::NoSuchUnit(lun))?;
        unit.identify(identity).await
    }

    /// The logical unit with this number.
    pub fn logical_unit(&self, lun: u16) -> Option<Arc<LogicalUnit<D>>> {
        self.units.load().get(lun).cloned()
    }

    /// All logical units in the order of their numbers.
    pub fn logical_units(&self) -> Vec<Arc<LogicalUnit<D>>> {
        self.units.load().values().cloned().collect()
    }

    /// All sessions that are up.
    pub fn sessions(&self) -> Vec<Arc<NexusSession<D>>> {
        let mut sessions: Vec<_> = self.sessions.lock().by_nexus.values().cloned().collect();
        sessions.sort_by_key(|session| session.id());
        sessions
    }

    /// The session of a nexus that is up.
    pub fn session(&self, nexus: &Nexus) -> Option<Arc<NexusSession<D>>> {
        self.sessions.lock().by_nexus.get(nexus).cloned()
    }

    /// A nexus comes up. `peer` is the address of its connection, for the audit trail.
    ///
    /// # Errors
    /// [`AttachError`].
    pub fn attach(
        self: &Arc<Self>,
        nexus: Nexus,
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
                self.next_session_id.fetch_add(1, SeqCst),
                nexus.clone(),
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
            hosts.namespace_changed(lun, &concerns);
        }
    }

    pub(crate) fn record(&self, session: &NexusSession<D>, kind: EventKind) {
        self.shared.events.record(Event {
            volume: None,
            nexus: Some(session.nexus().clone()),
            peer: Some(session.peer().to_string()),
            kind,
        });
    }
}
