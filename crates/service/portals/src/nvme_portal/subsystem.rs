//! What all NVMe connections share: the controllers, the accounts, and the queues that hosts have given up.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use block::BlockDevice;
use host::chap_file::Accounts;
use logical_unit::{HostNotices, NexusSession, Target};
use nvme::auth::Account;
use parking_lot::Mutex;
use reservation::{Nexus, Notice};

use super::association::Association;
use super::{NvmeConfig, NvmePortal};

/// The controller identifiers of one portal. Linux rejects a controller whose identifier another of its paths still has, also
/// from before a restart, so no two portals have an identifier in common.
const CONTROLLERS_PER_PORTAL: u16 = 0xffef / (2 * api::defaults::NVME_PORTALS_MAX);

pub(crate) struct Subsystem<D: BlockDevice> {
    pub(super) nqn: String,
    pub(super) queues_max: u16,
    pub(super) keep_alive_max_ms: u32,
    pub(super) is_understood: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) portals: Mutex<BTreeMap<u16, NvmePortal>>,
    /// By host NQN; `None` while no authentication is required.
    accounts: Mutex<Option<HashMap<String, Account>>>,
    /// By controller identifier. One is free again when the last queue of its association has gone.
    associations: Mutex<HashMap<u16, Weak<Association<D>>>>,
    /// I/O queues that have ended, and whose commands may still be at a device.
    retired: Mutex<Vec<Arc<NexusSession<D>>>>,
    has_retired: AtomicBool,
}

impl<D: BlockDevice> Subsystem<D> {
    pub(crate) fn new(target: &Target<D>, config: NvmeConfig) -> Arc<Self> {
        let subsystem = Arc::new(Self {
            nqn: iscsi_name::subsystem_nqn(&target.config().name),
            queues_max: config.queues_max,
            keep_alive_max_ms: config.keep_alive_max_ms,
            is_understood: config.is_understood,
            portals: Mutex::new(
                config
                    .portals
                    .into_iter()
                    .map(|portal| (portal.id, portal))
                    .collect(),
            ),
            accounts: Mutex::default(),
            associations: Mutex::default(),
            retired: Mutex::default(),
            has_retired: AtomicBool::new(false),
        });
        target.notify_hosts(subsystem.clone());
        subsystem
    }

    /// With any account, also one for iSCSI, every host must authenticate.
    pub(crate) fn set_accounts(&self, accounts: Option<&Accounts>) {
        *self.accounts.lock() = accounts.map(crate::tenants::hosts_of);
    }

    pub(super) fn requires_authentication(&self) -> bool {
        self.accounts.lock().is_some()
    }

    pub(super) fn account(&self, host: &str) -> Option<Account> {
        self.accounts.lock().as_ref()?.get(host).cloned()
    }

    /// Creates an association with a free controller identifier of this portal. The search begins at `random`.
    pub(super) fn associate(
        &self,
        portal: NvmePortal,
        random: u16,
        new: impl FnOnce(u16) -> Association<D>,
    ) -> Option<Arc<Association<D>>> {
        let mut all = self.associations.lock();
        all.retain(|_, association| association.strong_count() > 0);
        let first = portal
            .id
            .checked_sub(1)?
            .checked_mul(CONTROLLERS_PER_PORTAL)?
            .checked_add(1)?;
        let offsets = (0..CONTROLLERS_PER_PORTAL)
            .map(|step| (random % CONTROLLERS_PER_PORTAL + step) % CONTROLLERS_PER_PORTAL);
        let id = offsets
            .filter_map(|offset| first.checked_add(offset))
            .find(|id| !all.contains_key(id))?;
        let association = Arc::new(new(id));
        all.insert(id, Arc::downgrade(&association));
        Some(association)
    }

    pub(super) fn association(&self, controller: u16) -> Option<Arc<Association<D>>> {
        self.associations.lock().get(&controller)?.upgrade()
    }

    pub(super) fn discoveries(&self) -> usize {
        self.all()
            .iter()
            .filter(|association| association.is_discovery)
            .count()
    }

    fn all(&self) -> Vec<Arc<Association<D>>> {
        self.associations
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Makes later commands of the same host wait for what these queues have begun.
    pub(super) fn retire(&self, queues: impl Iterator<Item = Arc<NexusSession<D>>>) {
        let mut retired = self.retired.lock();
        retired.extend(queues);
        self.has_retired.store(!retired.is_empty(), SeqCst);
    }

    /// A retired queue has no commands any more.
    pub(super) fn forget(&self, queue: &NexusSession<D>) {
        let mut retired = self.retired.lock();
        retired.retain(|other| other.id() != queue.id());
        self.has_retired.store(!retired.is_empty(), SeqCst);
    }

    /// The retired queues of a host that have commands running on a logical unit. The host sends these commands again, and then
    /// newer ones, which the old ones must not overwrite.
    pub(super) fn predecessors(&self, of: &Association<D>, lun: u16) -> Vec<Arc<NexusSession<D>>> {
        if !self.has_retired.load(SeqCst) {
            return Vec::new();
        }
        let retired = self.retired.lock();
        let running = retired.iter().filter(|queue| {
            Arc::ptr_eq(queue.node(), &of.node)
                && of.host.covers(queue.nexus())
                && queue.is_running(Some(lun))
        });
        running.cloned().collect()
    }
}

impl<D: BlockDevice> HostNotices for Subsystem<D> {
    fn reservation_changed(&self, tenant: Option<&str>, host: &Nexus, lun: u16, notice: Notice) {
        for association in self
            .all()
            .iter()
            .filter(|association| association.node.tenant() == tenant && association.host == *host)
        {
            association
                .controller
                .lock()
                .reservation_changed(lun, notice);
            association.changed.notify(usize::MAX);
        }
    }

    fn namespace_changed(&self, tenant: Option<&str>, lun: u16, concerns: &dyn Fn(&Nexus) -> bool) {
        for association in self.all().iter().filter(|association| {
            association.node.tenant() == tenant && concerns(&association.host)
        }) {
            association.controller.lock().namespace_changed(lun);
            association.changed.notify(usize::MAX);
        }
    }
}
