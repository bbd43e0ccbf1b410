//! Fence domains in the daemon. Each domain has one task on the control reactor, which carries out the decisions of the domain's
//! [`Coordinator`](fencing::coordinator::Coordinator).
//!
//! **Durability.** A domain is stored as a document of the pool. Only the domain's task writes that document, and only when the
//! coordinator asks for it. Other code sees only the durable state ([`Running::domain`]).
//!
//! **No volume misses a fence.** The SCSI target keeps a *policy* for each volume: the grants and fences that the domains
//! require. It keeps that policy even while the volume is not served. So a logical unit either exists when a fence is applied, or
//! starts with that fence in force.

pub(crate) mod boots;
mod carry_out;
pub(crate) mod certificates;
mod draining;
mod mailbox;
mod methods;
pub mod policy;
mod preempts;
mod quorum;
mod running;
mod task;
mod tell;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::events::domain::DomainEvent;
use api::events::{Attributed, Event, FencingEvent};
use api::failure::Failure;
use block::join::{boxed, join_all};
use client::agent_port::RemoteClient;
use disks::disk::Disk;
use fencing::Domain;
use logical_unit::{FenceDone, FenceError, FenceOrder, Target, UnitPolicy};
use parking_lot::RwLock;
use portals::Service;
use reactor::Handle;
pub use running::Running;
use uuid::Uuid;
use volume_manager::config::{DocumentKind, DocumentRecord};
use volume_manager::pool::documents;
use volume_manager::{Pool, PoolError, Volume as PoolVolume};

use crate::audit::Audit;

/// The kind of pool document in which a fence domain is stored.
pub const KIND: &str = "domain";
const DOMAINS: DocumentKind<Domain> = DocumentKind::new(KIND);
/// How long to wait for a domain's task to answer a request to stop.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// How long to wait before reading the pool's configuration again, while a majority of its copies cannot be read.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// All domains of the daemon.
pub struct Domains {
    control: Handle,
    pool: Arc<Pool<Disk>>,
    target: Arc<Target<Disk>>,
    audit: Arc<Audit>,
    /// The client for quorum servers. `None` if the daemon has no certificate.
    remote: Option<RemoteClient>,
    /// The portals' service, through which the sessions of fenced members are ended. Set by [`Domains::start`].
    service: OnceLock<Arc<Service<Disk>>>,
    table: RwLock<BTreeMap<Uuid, Arc<Running>>>,
    /// Whether `table` has been loaded from the current pool.
    are_known: AtomicBool,
    /// When this daemon last fenced each member, by domain UUID and member name.
    fenced_at: parking_lot::Mutex<BTreeMap<(Uuid, String), jiff::Timestamp>>,
    /// Held while a record of certificates is changed.
    certifying: parking_lot::Mutex<()>,
}

impl Domains {
    /// Creates an empty set of domains. [`Domains::load`] reads them from the pool.
    pub fn new(
        control: Handle,
        pool: Arc<Pool<Disk>>,
        target: Arc<Target<Disk>>,
        audit: Arc<Audit>,
        remote: Option<RemoteClient>,
    ) -> Arc<Self> {
        let domains = Arc::new(Self {
            control,
            pool,
            target,
            audit,
            remote,
            service: OnceLock::new(),
            table: RwLock::default(),
            are_known: AtomicBool::new(false),
            fenced_at: Default::default(),
            certifying: Default::default(),
        });
        let preempts = preempts::Preempts(Arc::downgrade(&domains));
        domains.target.set_arbiter(Box::new(preempts));
        domains
    }

    /// Marks the domains as unknown, because the pool is being replaced. The new pool's fenced members are not known until
    /// [`Domains::load`] has read its domains.
    pub fn forget(&self) {
        self.are_known.store(false, SeqCst);
    }

    /// Whether the domains are loaded, so that the fenced members are known. Until then, no volume may be served.
    pub fn are_known(&self) -> bool {
        self.are_known.load(SeqCst)
    }

    /// Reads the domains of the pool, before any volume is served.
    ///
    /// # Errors
    /// A domain's document cannot be parsed. Its fenced members are then unknown, so no volume may be served.
    pub async fn load(&self) -> Result<(), Failure> {
        let mut table = BTreeMap::new();
        for document in documents::list(&self.pool, KIND).await {
            let domain = parse(&document)?;
            self.recall_fencers(&domain);
            table.insert(domain.uuid, Running::new(domain, document.extents));
        }
        *self.table.write() = table;
        let refused = self.all().into_iter().flat_map(|domain| domain.refused());
        self.target.refuse_only(refused.collect());
        for volume in self.pool.volumes() {
            let policy = self.policy(&volume);
            if !policy.is_empty() {
                // The result can be ignored. No volume is served yet, so the call only stores the policy, and has no I/O to wait
                // for.
                let _ = self.target.set_policy(volume.uuid(), || policy).await;
            }
        }
        self.are_known.store(true, SeqCst);
        Ok(())
    }

    /// Tells the audit trail who fenced each fenced member of `domain`. This is for a domain that was just read from the pool or
    /// received from another site.
    fn recall_fencers(&self, domain: &Domain) {
        for (member, fenced) in &domain.state.fenced {
            if let Some(member) = domain.members.get(member) {
                let fencer = tell::fencer(domain, fenced.epoch, None);
                self.audit
                    .fencers
                    .note(&policy::full_names(domain, &member.initiators), &fencer);
            }
        }
    }

    /// Starts the domains' tasks, which resume the work that the last daemon left unfinished. From here on, the portals refuse
    /// the logins of members that are fenced with the method `fabric`.
    pub async fn start(self: &Arc<Self>, service: &Arc<Service<Disk>>) {
        // `start` runs a second time after the daemon's pool has been replaced. `set` then fails, which is harmless, because the
        // service is still the same.
        let _ = self.service.set(Arc::clone(service));
        for running in self.all() {
            // End the sessions of fenced members: any initiator may have logged in while there was no pool.
            service.cut(running.refused()).await;
            self.spawn(running);
        }
    }

    /// Whether quorum servers can be asked.
    pub fn can_ask_servers(&self) -> bool {
        self.remote.is_some()
    }

    /// Adds a new domain to the running domains, and starts its task. The pool must have stored the domain's document already.
    pub fn add(self: &Arc<Self>, running: Arc<Running>) {
        self.table
            .write()
            .insert(running.uuid, Arc::clone(&running));
        self.spawn(running);
    }

    fn spawn(self: &Arc<Self>, running: Arc<Running>) {
        let domains = Arc::clone(self);
        // The handle is not needed: the task ends when it is told to stop, or when the reactor stops.
        drop(
            self.control
                .spawn(move || async move { task::run(domains, running).await }),
        );
    }

    /// Ends a domain's task, and removes the domain from the running domains. Returns false and changes nothing if the domain has
    /// work in progress and `force` is not set. Also returns false if the task does not answer in time. Not to be called on a
    /// reactor.
    pub fn stop(&self, running: &Arc<Running>, force: bool) -> bool {
        let stopped = self.rest(running, force);
        if stopped {
            self.table.write().remove(&running.uuid);
        }
        stopped
    }

    /// Like [`Domains::stop`], but only ends the task: the domain stays listed. [`Domains::take_up`] starts its task again.
    pub fn rest(&self, running: &Arc<Running>, force: bool) -> bool {
        running.has_ended() || running.stop(force, STOP_PATIENCE)
    }

    /// Restarts a domain whose task has ended, from its current document. Retries while the configuration cannot be read; the
    /// domain could not decide anything during that time anyway.
    pub async fn take_up(self: &Arc<Self>, ended: &Arc<Running>) -> Result<(), Failure> {
        let documents = loop {
            match documents::list_settled(&self.pool, KIND).await {
                Ok(documents) => break documents,
                Err(error) => {
                    let domain = ended.domain().name.clone();
                    tracing::warn!(domain, %error, "the domain's configuration cannot be read yet");
                    reactor::sleep(LOOK_AGAIN).await;
                }
            }
        };
        let document = documents.into_iter().find(|one| one.uuid == ended.uuid);
        let Some(document) = document else {
            return Ok(());
        };
        let running = Running::new(parse(&document)?, document.extents);
        match self.table.write().get_mut(&ended.uuid) {
            Some(known) if Arc::ptr_eq(known, ended) => *known = Arc::clone(&running),
            // The domain was deleted, or the pool was exported.
            _ => return Ok(()),
        }
        // Drop the requests that reached the old inbox after its task had ended. Their senders get no reply, and must ask again.
        ended.end();
        self.spawn(running);
        Ok(())
    }

    /// All domains, sorted by UUID.
    pub fn all(&self) -> Vec<Arc<Running>> {
        self.table.read().values().cloned().collect()
    }

    /// The domain of this name.
    pub fn named(&self, name: &str) -> Option<Arc<Running>> {
        let table = self.table.read();
        table.values().find(|d| d.domain().name == name).cloned()
    }

    /// As [`Domains::named`], with an error for the operator.
    pub fn find(&self, name: &str) -> Result<Arc<Running>, Failure> {
        self.named(name).ok_or_else(|| {
            let names: Vec<String> = self
                .documents()
                .iter()
                .map(|domain| domain.name.clone())
                .filter(|other| api::names::tenant::of(other) == api::names::tenant::of(name))
                .collect();
            let failure = Failure::not_found(format!("there is no fence domain {name}"));
            match names.as_slice() {
                [] => failure
                    .advise("make one with: ringfence domain create NAME --volumes VOLUME,..."),
                names => failure.advise(format!("there are: {}", names.join(", "))),
            }
        })
    }

    /// Whether a domain is in the middle of a move to or from another site. That is the case while one of its volumes is a
    /// replica.
    pub fn is_changing_sites(&self, domain: &Domain) -> bool {
        let mut volumes = domain
            .volumes
            .iter()
            .filter_map(|uuid| self.pool.volume_with(*uuid));
        volumes.any(|volume| volume.record().replica.is_some())
    }

    /// Whether `volume` is the mailbox of a domain.
    pub fn is_mailbox(&self, volume: &PoolVolume<Disk>) -> bool {
        let domain = self.of_volume(volume.uuid());
        domain.is_some_and(|domain| domain.mailbox == volume.uuid())
    }

    /// The durable state of all domains, sorted by name.
    pub fn documents(&self) -> Vec<Arc<Domain>> {
        let mut domains: Vec<_> = self.all().iter().map(|running| running.domain()).collect();
        domains.sort_by(|a, b| a.name.cmp(&b.name));
        domains
    }

    /// The domain that has `volume` as one of its volumes or as its mailbox.
    pub fn of_volume(&self, volume: Uuid) -> Option<Arc<Domain>> {
        let mut domains = self.documents().into_iter();
        domains.find(|domain| domain.mailbox == volume || domain.volumes.contains(&volume))
    }

    fn policy(&self, volume: &PoolVolume<Disk>) -> UnitPolicy {
        let record = volume.record();
        let domains = self.documents();
        let domains = domains.iter().map(AsRef::as_ref);
        policy::unit_policy(record.uuid, &record.grants, domains)
    }

    /// Whether the grants and fences that the SCSI target enforces for `volume` are up to date with the fence domains.
    pub fn are_followed(&self, volume: &PoolVolume<Disk>) -> bool {
        let (now, wanted) = (self.target.policy(volume.uuid()), self.policy(volume));
        now.grants == wanted.grants
            && now.fenced_grantees == wanted.fenced_grantees
            && now.windows == wanted.windows
            && now.preempting_members == wanted.preempting_members
    }

    /// Updates a logical unit to match its grants, the members of the domains and the grants to those domains. Returns when no
    /// initiator that lost access by the update has I/O in flight. On a domain's own volumes, the update does not apply the
    /// domain's fences; the fence itself does that.
    pub async fn refresh(&self, volume: &PoolVolume<Disk>) {
        // Ignore the error, which can only be that a member's fence could not be applied. The domain's task applies that fence
        // too, and reports the failure.
        let _ = self.apply_policy(volume).await;
    }

    async fn apply_policy(&self, volume: &PoolVolume<Disk>) -> Result<FenceDone, FenceError> {
        let before = self.target.policy(volume.uuid());
        let policy = || {
            let mut policy = self.policy(volume);
            // Add no new fences here; the domain's task applies those. The exception is a volume that was only granted to the
            // domain and now joins it: the members that were fenced on it through the grant stay fenced.
            policy
                .fenced
                .retain(|it| before.fenced_grantees.contains(it));
            policy.heirs.clear();
            policy
        };
        self.target.set_policy(volume.uuid(), policy).await
    }

    /// Publishes the new durable state of a domain, and updates the logical units to match.
    ///
    /// The update normally runs in the background, because waiting for it here would delay every fence of the domain.
    /// [`Running::is_followed_within`] tells when the initiators that lost access have no more I/O in flight. If a volume joins
    /// the domain, this function does wait, so that the volume is closed to the fenced members when it returns.
    async fn adopt(self: &Arc<Self>, running: &Arc<Running>, domain: Domain) {
        let before = running.domain();
        running.adopt(domain);
        let after = running.domain();
        let fenced = after.state.fenced.keys().filter(|it| !before.is_fenced(it));
        let now = jiff::Timestamp::now();
        self.fenced_at
            .lock()
            .extend(fenced.map(|it| ((after.uuid, it.clone()), now)));
        if before.volumes == after.volumes
            && before.members == after.members
            && before.fence_on_preempt == after.fence_on_preempt
        {
            return;
        }
        let joins = !after.volumes.is_subset(&before.volumes);
        running.following.begin();
        let (domains, running) = (Arc::clone(self), Arc::clone(running));
        let work = async move {
            let gone = before.members.keys();
            let gone: Vec<String> = gone
                .filter(|member| !after.members.contains_key(*member))
                .cloned()
                .collect();
            let follow = domains.follow(&before, &after);
            let ((), was_told) = draining::watched(&domains, &running, &gone, follow).await;
            running.following.end();
            for member in gone.into_iter().filter(|_| was_told) {
                let domain = after.name.clone();
                domains.record(Event::Domain(DomainEvent::MemberIoEnded { domain, member }));
            }
        };
        if joins {
            work.await;
        } else {
            reactor::spawn_detached(work);
        }
    }

    /// Updates all affected logical units after a change of a domain's members or volumes.
    pub async fn follow(&self, before: &Domain, after: &Domain) {
        let grantee = policy::grantee_of(&after.name);
        // Fence the already fenced members on each volume that joins the domain, before the change is acknowledged.
        let new: Vec<Uuid> = after.volumes.difference(&before.volumes).copied().collect();
        for (name, fenced) in &after.state.fenced {
            if after.members.contains_key(name) {
                let order = FenceOrder {
                    initiators: policy::names_to_fence(after, name),
                    heirs: fenced.heirs.clone(),
                    scsi2_owners: Vec::new(),
                };
                for (volume, result) in self.target.fence_all(&new, &order).await {
                    if let Err(error) = result {
                        tracing::warn!(%volume, member = name, %error, "a fenced member could not be fenced on a volume that joins the \
                             domain");
                    }
                }
            }
        }
        let gone: Vec<Uuid> = before.volumes.difference(&after.volumes).copied().collect();
        let members = before.members.keys();
        let everyone = members.flat_map(|member| policy::names_to_fence(before, member));
        self.target.unfence(&gone, &everyone.collect()).await;
        let concerned = self.pool.volumes().into_iter().filter(|volume| {
            let record = volume.record();
            before.volumes.contains(&record.uuid)
                || after.volumes.contains(&record.uuid)
                || after.mailbox == record.uuid
                || record.grants.contains_key(&grantee)
        });
        let concerned: Vec<_> = concerned.collect();
        let refreshes = concerned.iter().map(|volume| boxed(self.refresh(volume)));
        join_all(refreshes).await;
    }

    /// Makes the keeper open the volumes of a domain before other volumes, and waits until their reservation keys are loaded.
    pub async fn open_first(&self, domain: &Domain) {
        let volumes = volumes::volumes(self, domain);
        let units = Vec::from_iter(
            volumes
                .iter()
                .filter_map(|it| self.target.logical_unit(it.lun())),
        );
        join_all(units.iter().map(|it| boxed(it.open_first()))).await;
    }

    /// The members that have a key on a volume of the domain. The set is empty while none of the volumes is served.
    pub fn registered(&self, domain: &Domain) -> BTreeSet<String> {
        carry_out::registered(self, domain)
    }

    /// Checks that the domain's directory of members and volumes fits into its mailbox.
    pub fn check_mailbox(&self, domain: &Domain) -> Result<(), String> {
        mailbox::check(domain, &volumes::volumes(self, domain))
    }

    /// Stores which boot of a member has access. `None` means that the boot is no longer known. The change is durable when this
    /// returns `Ok`.
    pub async fn remember_boot(
        &self,
        running: &Running,
        member: &str,
        incarnation: Option<Uuid>,
    ) -> Result<(), PoolError> {
        boots::remember(self, running, member, incarnation).await
    }

    /// Removes the stored boots of the members of a deleted domain.
    pub async fn forget_boots(&self, domain: Uuid) -> Result<(), PoolError> {
        boots::forget(self, domain).await
    }

    /// Whether a fenced member still answers a ping on an iSCSI session from before its fence, and so has not rebooted. QEMU's
    /// sessions (recognized by libiscsi's ISID) are ignored, because they outlast a reboot of the guest. Blocks for a second at
    /// most.
    pub fn still_runs(&self, domain: &Domain, member: &str) -> bool {
        let fenced_at = self
            .fenced_at
            .lock()
            .get(&(domain.uuid, member.to_owned()))
            .copied();
        let Some((fenced_at, service)) = fenced_at.zip(self.service.get()) else {
            return false;
        };
        let old = service.sessions().into_iter().filter(|it| {
            it.since < fenced_at
                && it.nvme.is_none()
                && !iscsi::target::is_libiscsi_isid(it.isid)
                && it.tenant.as_deref() == api::names::tenant::of(&domain.name)
                && domain.member_of(&it.initiator) == Some(member)
        });
        let old = BTreeSet::from_iter(old.map(|it| it.id));
        domain.is_fenced(member) && service.answers_on_any(&old)
    }

    /// Returns the member that an initiator belongs to, as `DOMAIN/MEMBER`, and whether that member is fenced.
    pub fn member_of(&self, tenant: Option<&str>, initiator: &str) -> Option<(String, bool)> {
        self.documents()
            .iter()
            .filter(|domain| api::names::tenant::of(&domain.name) == tenant)
            .find_map(|domain| {
                let member = domain.member_of(initiator)?;
                let fenced = domain.is_fenced(member);
                Some((format!("{}/{member}", domain.name), fenced))
            })
    }

    /// Remembers who fenced a member, so that the fence events of the volumes can name that actor. An unfence clears the entry.
    fn note_fencer(&self, domain: &Domain, event: &Event) {
        let Event::Fencing(Attributed { event, by }) = event else {
            return;
        };
        let initiators = |member| {
            domain
                .members
                .get(member)
                .map(|member| policy::full_names(domain, &member.initiators))
        };
        match (event, by) {
            (FencingEvent::MemberFenced { member, .. }, Some(Some(by))) => {
                if let Some(initiators) = initiators(member) {
                    self.audit.fencers.note(&initiators, by);
                }
            }
            (FencingEvent::MemberUnfenced { member, .. }, _) => {
                if let Some(initiators) = initiators(member) {
                    self.audit.fencers.forget(&initiators);
                }
            }
            _ => {}
        }
    }

    fn record(&self, event: Event) {
        self.audit.log().record(event);
    }
}

/// Parses and validates the domain that is stored in `document`.
pub fn parse(document: &DocumentRecord) -> Result<Domain, Failure> {
    let wrong = |why: String| {
        Failure::failed(format!(
            "fence domain {} in the pool's configuration cannot be understood: {why}",
            document.name
        ))
        .advise("no volume is served, because it is unknown which members are fenced: use the version of ringfence that wrote the \
             configuration")
    };
    let domain = DOMAINS
        .decode(document)
        .map_err(|error| wrong(error.to_string()))?;
    domain.check().map_err(|error| wrong(error.to_string()))?;
    if domain.uuid != document.uuid || domain.name != document.name {
        return Err(wrong("the record belongs to another domain".to_owned()));
    }
    Ok(domain)
}

/// Encodes a domain as a document of the pool.
///
/// # Errors
/// A message, if the encoding fails. This is not expected, because every field of a domain can be written as JSON.
pub fn document(
    domain: &Domain,
    extents: Vec<volume_manager::config::Extent>,
) -> Result<DocumentRecord, String> {
    let record = DOMAINS
        .encode(domain.uuid, &domain.name, domain)
        .map_err(|error| error.to_string())?;
    Ok(DocumentRecord { extents, ..record })
}

/// Adding a domain that arrives from another site, and removing one that leaves for another site. The domain's volumes have no
/// logical units during either step.
impl Domains {
    /// Adds a domain that has arrived from another site, and starts it. Its fenced members stay fenced when its volumes are
    /// served here.
    pub async fn take_in(self: &Arc<Self>, running: Arc<Running>) {
        let domain = running.domain();
        self.recall_fencers(&domain);
        self.table
            .write()
            .insert(running.uuid, Arc::clone(&running));
        self.target.refuse(running.refused());
        for volume in volumes::volumes(self, &domain) {
            // The result can be ignored. A volume of an arriving domain has no logical unit yet, so the call only stores its
            // policy.
            let _ = self
                .target
                .set_policy(volume.uuid(), || self.policy(&volume))
                .await;
        }
        // Give the members access to the volumes outside the domain that are granted to the domain.
        self.follow(&domain, &domain).await;
        if let Some(service) = self.service.get() {
            service.cut(running.refused()).await;
        }
        self.spawn(running);
    }

    /// Removes the fences and grants of a domain that has left for another site. The domain must have been stopped and removed.
    pub async fn let_go(&self, domain: &Domain) {
        let nobody = Domain {
            volumes: BTreeSet::new(),
            members: BTreeMap::new(),
            ..domain.clone()
        };
        self.follow(domain, &nobody).await;
        for volume in volumes::volumes(self, domain) {
            // The result can be ignored. The volumes of a leaving domain have no logical units any more, so there is no fence to
            // lift on a logical unit, and no guest I/O to wait for.
            let _ = self.target.forget_policy(volume.uuid()).await;
        }
        for name in domain.members.keys() {
            let initiators = policy::full_names(domain, &policy::names_to_fence(domain, name));
            self.target.restore(&initiators);
            self.audit.fencers.forget(&initiators);
        }
    }
}
