//! What all NVMe connections share: the controllers, the accounts, and the closed queues whose commands still run.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};

use block::BlockDevice;
use futures_lite::future;
use host::chap_file::Accounts;
use logical_unit::{HostNotices, NexusSession, Target, Task};
use nvme::auth::Account;
use parking_lot::Mutex;
use reservation::{Nexus, Notice};

use super::association::Association;
use super::{NvmeConfig, NvmePortal};
use crate::tenants::Tenants;

/// The number of controller identifiers for each portal. No two portals share an identifier. Linux rejects a new controller if
/// another of its paths still has a controller with that identifier, even one from before a restart of the daemon.
const CONTROLLERS_PER_PORTAL: u16 = 0xffef / (2 * api::defaults::NVME_PORTALS_MAX);

pub(crate) struct Subsystem<D: BlockDevice> {
    pub(super) nqn: String,
    pub(super) queues_max: u16,
    pub(super) keep_alive_max_ms: u32,
    pub(super) is_understood: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) portals: Mutex<BTreeMap<u16, NvmePortal>>,
    /// The authentication accounts, by host NQN. `None` while no authentication is required.
    accounts: Mutex<Option<HashMap<String, Account>>>,
    /// By controller identifier. An identifier becomes free when the last queue of its association has gone.
    associations: Mutex<HashMap<u16, Weak<Association<D>>>>,
    /// I/O queues that have ended, and whose commands may still be at a device.
    retired: Mutex<Vec<Arc<NexusSession<D>>>>,
    has_retired: AtomicBool,
    /// The associations that may be in doubt.
    doubtful: Mutex<Vec<Weak<Association<D>>>>,
    has_doubtful: AtomicBool,
    /// The generation of the discovery log.
    generation: AtomicU64,
}

/// A queue whose running commands a later command of the same host must not overtake.
pub(super) struct Predecessor<D: BlockDevice> {
    queue: Arc<NexusSession<D>>,
    /// The queue's association and epoch, if the association is in doubt. `None` for a retired queue.
    doubt: Option<(Arc<Association<D>>, u32)>,
}

impl<D: BlockDevice> Predecessor<D> {
    /// Waits until the queue's running commands have ended, or until the host has shown that it still uses the queue.
    pub(super) async fn out_of_the_way(&self, task: &Task<D>) {
        let finished = self.queue.finished_running(task);
        match &self.doubt {
            Some((association, epoch)) => future::or(finished, association.confirmed(*epoch)).await,
            None => finished.await,
        }
    }
}

/// The wall-clock time in milliseconds. It serves as the generation of the discovery log, so that the generation also rises
/// across a restart or a failover.
fn generation_now() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)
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
            doubtful: Mutex::default(),
            has_doubtful: AtomicBool::new(false),
            generation: AtomicU64::new(generation_now()),
        });
        target.notify_hosts(subsystem.clone());
        subsystem
    }

    /// Sets the accounts of the hosts that belong to no tenant. If there is any account, even one for iSCSI, every such host must
    /// authenticate.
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
        // Read the generation while `associations` is locked. A thread that raises it later then finds the new association in the
        // list, and notifies it.
        let generation = self.generation.load(SeqCst);
        association.controller.lock().discovery_changed(generation);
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

    /// Whether the host of an association has another controller, through which it could repeat its commands.
    pub(super) fn has_other_controller(&self, of: &Association<D>) -> bool {
        self.all().iter().any(|other| other.is_sibling_of(of))
    }

    /// Puts an association in doubt, because the host has closed one of its idle queues.
    pub(super) fn doubt(&self, association: &Arc<Association<D>>) {
        association.set_in_doubt(true);
        let mut doubtful = self.doubtful.lock();
        doubtful.retain(|other| other.upgrade().is_some_and(|it| it.id != association.id));
        doubtful.push(Arc::downgrade(association));
        self.has_doubtful.store(true, SeqCst);
    }

    /// Returns the queues that a write through `of` must wait for: those that have commands running on `lun`, and belong to
    /// another controller of the same host that is in doubt.
    fn doubtful_predecessors(&self, of: &Association<D>, lun: u16) -> Vec<Predecessor<D>> {
        let (mut doubtful, mut found) = (self.doubtful.lock(), Vec::new());
        doubtful.retain(|other| {
            let Some(other) = other.upgrade() else {
                return false;
            };
            let Some((epoch, queues)) = other.doubtful_queues() else {
                return false;
            };
            let running = queues
                .into_iter()
                .filter(|queue| other.is_sibling_of(of) && queue.is_running(Some(lun)));
            found.extend(running.map(|queue| Predecessor {
                queue,
                doubt: Some((other.clone(), epoch)),
            }));
            true
        });
        self.has_doubtful.store(!doubtful.is_empty(), SeqCst);
        found
    }

    /// Raises the generation of the discovery log, and reports the change to each discovery controller for which `concerns` is
    /// true.
    pub(super) fn discovery_changed(&self, concerns: impl Fn(&Association<D>) -> bool) {
        self.generation.fetch_add(1, SeqCst);
        self.generation.fetch_max(generation_now(), SeqCst);
        let generation = self.generation.load(SeqCst);
        for association in self.all() {
            if association.is_discovery && concerns(&association) {
                association.controller.lock().discovery_changed(generation);
                association.changed.notify(usize::MAX);
            }
        }
    }

    /// Tells all discovery controllers that the portals have changed.
    pub(crate) fn discovery_changed_for_all(&self) {
        self.discovery_changed(|_| true);
    }

    /// Call it after the tenants have changed. Discovery shows a host the subsystems of the tenants whose networks contain the
    /// host's IP address. Each discovery controller for which that set of tenants has changed is told that its log has changed.
    pub(crate) fn tenants_changed(&self, before: &Tenants, now: &Tenants) {
        if !before.addresses().eq(now.addresses()) {
            self.discovery_changed(|host| !before.at(host.peer).eq(now.at(host.peer)));
        }
    }

    /// Adds ended I/O queues to the list `retired`. Later commands of the same host then wait for the commands that are still
    /// running on those queues.
    pub(super) fn retire(&self, queues: impl Iterator<Item = Arc<NexusSession<D>>>) {
        let mut retired = self.retired.lock();
        retired.extend(queues);
        self.has_retired.store(!retired.is_empty(), SeqCst);
    }

    /// Removes a retired queue whose commands have all ended.
    pub(super) fn forget(&self, queue: &NexusSession<D>) {
        let mut retired = self.retired.lock();
        retired.retain(|other| other.id() != queue.id());
        self.has_retired.store(!retired.is_empty(), SeqCst);
    }

    /// The queues that `task` must wait for: those that its host has given up, or may have given up, and that still have commands
    /// running on the same logical unit. The host repeats such commands and then sends newer writes, which the old commands must
    /// not overwrite.
    pub(super) fn predecessors(&self, of: &Association<D>, task: &Task<D>) -> Vec<Predecessor<D>> {
        let (lun, mut found) = (task.lun(), Vec::new());
        // Check the queues in doubt before the retired ones. A queue can move from the first list to the second meanwhile, and
        // would be missed if the lists were checked in the opposite order.
        if self.has_doubtful.load(SeqCst) && task.data_in_bytes() == 0 {
            found = self.doubtful_predecessors(of, lun);
        }
        if !self.has_retired.load(SeqCst) {
            return found;
        }
        let retired = self.retired.lock();
        let running = retired.iter().filter(|queue| {
            Arc::ptr_eq(queue.node(), &of.node)
                && of.host.covers(queue.nexus())
                && queue.is_running(Some(lun))
        });
        found.extend(
            running
                .cloned()
                .map(|queue| Predecessor { queue, doubt: None }),
        );
        found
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
