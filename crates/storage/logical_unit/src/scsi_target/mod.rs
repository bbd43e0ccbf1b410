//! The target: all logical units by their number in the pool, and a [node] for the provider and for each tenant.
//!
//! A node owns its [sessions](session), a session owns its [tasks](task), and a task runs one of the [commands]. They are one
//! module because they also refer back to their owner: REPORT LUNS, EXTENDED COPY and resets act on the whole node. The logical
//! units ([`crate::unit`]) are below this module and use nothing of it.

pub(crate) mod commands;
mod limits;
pub(crate) mod node;
pub(crate) mod session;
pub(crate) mod task;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use arc_swap::ArcSwap;
use block::BlockDevice;
use parking_lot::Mutex;
use reservation::Identity;
use scsi::lun::Lun;
use scsi::unit_attention::UnitAttention;
use thiserror::Error;
use uuid::Uuid;
use volume_manager::pool::LunTable;
use volume_manager::{Volume, VolumeError};

use crate::gate::Grant;
use crate::policy::Policies;
use crate::runtime::{EventSink, HostNotices, Runtime};
use crate::scsi_target::node::TargetNode;
use crate::scsi_target::session::NexusSession;
use crate::shared::{PoolSpace, Shared, TargetConfig};
use crate::unit::identity::IdentifyError;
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

/// Why a nexus cannot be attached.
#[derive(Error)]
pub enum AttachError<D: BlockDevice> {
    /// The nexus already has this session. To reinstate it, the transport drops that session, waits until it is detached, and
    /// tries again.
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

/// A node, and a LUN in it.
type Place<D> = (Arc<TargetNode<D>>, u16);

pub(crate) type Units<D> = LunTable<LogicalUnit<D>>;

/// The logical units of a pool. Its functions take the number that a volume has in the pool, which for the provider is the LUN.
pub struct Target<D: BlockDevice> {
    pub(crate) shared: Arc<Shared>,
    pub(crate) units: ArcSwap<Units<D>>,
    nodes: Mutex<BTreeMap<Option<String>, Arc<TargetNode<D>>>>,
    /// The policies of fence domains, by volume.
    pub(crate) policies: Mutex<Policies>,
    /// By number: the node and the LUN of each logical unit that is withdrawn.
    withdrawn: Mutex<BTreeMap<u16, Place<D>>>,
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
                forwarded_ports: ArcSwap::default(),
                config,
                runtime,
                events,
                hosts: std::sync::OnceLock::new(),
                failed: Mutex::default(),
                marks: Arc::default(),
                pool_space: Mutex::default(),
                caches: Default::default(),
                is_full: std::sync::OnceLock::new(),
                arbiter: std::sync::OnceLock::new(),
                next_session_id: AtomicU64::new(1),
            }),
            units: ArcSwap::default(),
            nodes: Mutex::default(),
            policies: Mutex::default(),
            withdrawn: Mutex::default(),
            changing: async_lock::Mutex::new(()),
        })
    }

    /// Name and ports.
    pub fn config(&self) -> &TargetConfig {
        &self.shared.config
    }

    /// From now on the target has these ports, as in [`TargetConfig::ports`]. The `forwarded` ones are those of standbys, and are
    /// reported as active/non-optimized.
    pub fn set_ports(&self, mut ports: Vec<u16>, forwarded: std::collections::BTreeSet<u16>) {
        ports.extend(&forwarded);
        self.shared.forwarded_ports.store(Arc::new(forwarded));
        self.shared.ports.store(Arc::new(ports));
    }

    /// Sets the receiver of notices for NVMe hosts. Later calls are ignored.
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
        let (node, public_lun) = (
            self.node(volume.record().tenant()),
            volume.record().public_lun(),
        );
        if self.units.load().get(lun).is_some() || node.logical_unit(public_lun).is_some() {
            return Err(AddError::InUse(public_lun));
        }
        let policy = self.policies.lock().cell(volume.record().uuid);
        let unit = Arc::new(LogicalUnit::open(volume, self.shared.clone(), policy).await);
        if !unit.is_unopened() {
            unit.resume_sanitizing().await;
        }
        while !self.insert(&node, &unit) {
            unit.refresh().await;
        }
        if unit.is_unopened() {
            self.shared
                .runtime
                .spawn(Box::pin(unit.clone().finish_opening()));
        }
        node.tell_visibility(|nexus| unit.grant(nexus) != Grant::None);
        let before = node.withdrawn.lock().remove(&public_lun);
        self.withdrawn
            .lock()
            .retain(|_, (its, lun)| !(Arc::ptr_eq(its, &node) && *lun == public_lun));
        // The number may have been that of a volume in another node.
        self.forget_withdrawn(lun);
        node.tell_hosts(public_lun, |nexus| {
            unit.grant(nexus) != Grant::None
                || before
                    .as_ref()
                    .is_some_and(|before| before.snapshot.grant(nexus) != Grant::None)
        });
        Ok(unit)
    }

    /// Makes a logical unit visible, so that later changes of its policy reach it. Returns false, and does nothing, if the
    /// policy has changed since the unit applied it.
    fn insert(&self, node: &TargetNode<D>, unit: &Arc<LogicalUnit<D>>) -> bool {
        let _policies = self.policies.lock();
        if !unit.is_following() {
            return false;
        }
        for (table, lun) in [(&self.units, unit.volume.lun()), (&node.units, unit.lun)] {
            let mut units = Units::clone(&table.load());
            units.insert(lun, unit.clone());
            table.store(Arc::new(units));
        }
        true
    }

    /// Stops serving a logical unit, and waits for its I/O to end. Returns false if there is no such unit.
    ///
    /// # Errors
    /// [`RemoveError`] if its work does not end in time. Nothing has changed then.
    pub async fn remove_logical_unit(&self, lun: u16) -> Result<bool, RemoveError> {
        let _changing = self.changing.lock().await;
        let mut units = Units::clone(&self.units.load());
        let Some(unit) = units.get(lun).cloned() else {
            return Ok(false);
        };
        units.remove(lun);
        let change = unit.quiet().await?;
        let node = self.node_of(&unit);
        node.withdrawn.lock().insert(unit.lun, unit.outline());
        self.withdrawn.lock().insert(lun, (node.clone(), unit.lun));
        let mut of_node = Units::clone(&node.units.load());
        of_node.remove(unit.lun);
        node.units.store(Arc::new(of_node));
        self.units.store(Arc::new(units));
        change.close().await;
        self.policies.lock().forget(unit.uuid);
        node.tell_visibility(|nexus| unit.grant(nexus) != Grant::None);
        Ok(true)
    }

    /// Says that the volume of a removed logical unit will not be served again. Until then, initiators see it as not ready.
    pub fn forget_withdrawn(&self, lun: u16) {
        let Some((node, lun)) = self.withdrawn.lock().remove(&lun) else {
            return;
        };
        let gone = node.withdrawn.lock().remove(&lun);
        if let Some(gone) = gone {
            node.tell_hosts(lun, |nexus| gone.snapshot.grant(nexus) != Grant::None);
        }
    }

    /// Applies the size of a volume that has grown, and whether it is thin.
    pub fn capacity_changed(&self, lun: u16) {
        let Some(unit) = self.logical_unit(lun) else {
            return;
        };
        let (is_resized, is_converted) = (unit.refresh_capacity(), unit.refresh_provisioning());
        if is_resized {
            unit.attention_all(UnitAttention::CapacityDataChanged, None);
        }
        if is_converted {
            unit.attention_all(UnitAttention::InquiryDataChanged, None);
        }
        if is_resized || is_converted {
            self.node_of(&unit)
                .tell_hosts(unit.lun, |nexus| unit.grant(nexus) != Grant::None);
        }
    }

    /// Applies the space of each group of thin volumes. When it becomes low, each nexus of these volumes gets THIN
    /// PROVISIONING SOFT THRESHOLD REACHED once. So does each nexus that comes up while it is low. Only such a change visits the
    /// logical units.
    pub fn set_pool_space(&self, groups: BTreeMap<Uuid, PoolSpace>) {
        let low = |groups: &BTreeMap<Uuid, PoolSpace>| -> Vec<Uuid> {
            let low = groups.iter().filter(|(_, space)| space.is_low);
            low.map(|(group, _)| *group).collect()
        };
        let low_now = low(&groups);
        let before = std::mem::replace(&mut *self.shared.pool_space.lock(), groups);
        if low(&before) != low_now {
            for unit in self.logical_units() {
                unit.refresh_threshold();
            }
        }
    }

    /// Sets the test of whether the pool fails to find room for a group of thin volumes at this moment. It must be false while
    /// writes only wait for the next slab. Reactors call it, so it must not block. The first one stays.
    pub fn watch_shortages(&self, is_full: impl Fn(Uuid) -> bool + Send + Sync + 'static) {
        let _ = self.shared.is_full.set(Box::new(is_full));
    }

    /// Applies the rate limits of a volume.
    pub fn limits_changed(&self, lun: u16) {
        if let Some(unit) = self.logical_unit(lun) {
            unit.limiter.set(unit.volume.record().limits);
        }
    }

    /// Applies the volume's write mode. If the volume has become durable, it is flushed before initiators are told.
    ///
    /// # Errors
    /// [`VolumeError`]. Initiators are not told then, so they keep flushing.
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

    /// Sets what counts as one registrant of a logical unit. Returns false if nothing changed.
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

    /// The node of a tenant, or of the provider. One for a tenant that does not exist has no logical units.
    pub fn node(&self, tenant: Option<&str>) -> Arc<TargetNode<D>> {
        let mut nodes = self.nodes.lock();
        let node = nodes.entry(tenant.map(str::to_owned));
        node.or_insert_with(|| TargetNode::new(tenant, self.shared.clone()))
            .clone()
    }

    pub(crate) fn nodes(&self) -> Vec<Arc<TargetNode<D>>> {
        self.nodes.lock().values().cloned().collect()
    }

    pub(crate) fn node_of(&self, unit: &LogicalUnit<D>) -> Arc<TargetNode<D>> {
        let has_it = |node: &Arc<TargetNode<D>>| {
            node.logical_unit(unit.lun)
                .is_some_and(|it| std::ptr::eq(&raw const *it, unit))
        };
        let of_owner = self.node(unit.volume.record().tenant());
        // A change of the owner may turn out to be durable after the volume is served again.
        match has_it(&of_owner) {
            true => of_owner,
            false => self.nodes().into_iter().find(has_it).unwrap_or(of_owner),
        }
    }

    /// Whether a logical unit is in the target of the owner that its volume has now.
    pub fn is_with_owner(&self, unit: &LogicalUnit<D>) -> bool {
        self.node_of(unit).tenant() == unit.volume.record().tenant()
    }

    /// Reports each logical unit that gains or loses a user, or whose access changes, from now on.
    pub fn watch_units(&self) -> crate::ChangedUnits {
        self.shared.marks.watch()
    }

    /// The sessions of all nodes.
    pub fn sessions(&self) -> Vec<Arc<NexusSession<D>>> {
        self.nodes()
            .iter()
            .flat_map(|node| node.sessions())
            .collect()
    }
}
