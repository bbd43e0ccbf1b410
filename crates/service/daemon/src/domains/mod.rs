//! Fence domains in the daemon: a task a domain on the control reactor, which carries out what the domain's
//! [`Coordinator`](fencing::coordinator::Coordinator) decides.
//!
//! **What is durable.** A domain is a document of the pool. Only the task of a domain writes it, and only when the coordinator
//! says so; what others see of it ([`Running::domain`]) is what is durable.
//!
//! **Never in between.** The target keeps what the domains want of a volume whether the volume is served or not. So a unit that
//! comes up is either there when a fence goes round, or comes up with it.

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
use std::sync::{Arc, OnceLock, mpsc};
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
use running::Item;
pub use running::Running;
use uuid::Uuid;
use volume_manager::config::{DocumentKind, DocumentRecord};
use volume_manager::pool::documents;
use volume_manager::{Pool, PoolError, Volume as PoolVolume};

use crate::audit::Audit;

/// The kind of document that a domain is kept as.
pub const KIND: &str = "domain";
const DOMAINS: DocumentKind<Domain> = DocumentKind::new(KIND);
/// How long a domain may take to say whether something is under way.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// Between two looks at a configuration that has no quorum.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// All domains of the daemon.
pub struct Domains {
    control: Handle,
    pool: Arc<Pool<Disk>>,
    target: Arc<Target<Disk>>,
    audit: Arc<Audit>,
    /// What asks quorum servers, where the daemon has a certificate.
    remote: Option<RemoteClient>,
    /// There from [`Domains::start`] on.
    service: OnceLock<Arc<Service<Disk>>>,
    table: RwLock<BTreeMap<Uuid, Arc<Running>>>,
    /// The table is that of the pool.
    are_known: AtomicBool,
    /// When this daemon has last fenced each member, by its domain and its name.
    fenced_at: parking_lot::Mutex<BTreeMap<(Uuid, String), jiff::Timestamp>>,
    /// Held while a record of certificates is changed.
    certifying: parking_lot::Mutex<()>,
}

impl Domains {
    /// No domains yet.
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

    /// Another pool comes: whom its domains have fenced is not known until [`Domains::load`] has read them.
    pub fn forget(&self) {
        self.are_known.store(false, SeqCst);
    }

    /// Whether it is known who is fenced. As long as it is not, nothing may be served.
    pub fn are_known(&self) -> bool {
        self.are_known.load(SeqCst)
    }

    /// Reads the domains of the pool, before anything of it is served.
    ///
    /// # Errors
    /// When one cannot be understood: who is fenced in it is not known then, and nothing may be served.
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
                // Nothing is served yet: there is nothing to fence, and nobody to wait for.
                let _ = self.target.set_policy(volume.uuid(), || policy).await;
            }
        }
        self.are_known.store(true, SeqCst);
        Ok(())
    }

    /// Notes who has fenced the members of a domain that was read or received.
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

    /// Takes up what the domains were doing when the daemon ended. Logins that must be refused are from here on.
    pub async fn start(self: &Arc<Self>, service: &Arc<Service<Disk>>) {
        // The daemon has one service; a second start is after a change of the pool.
        let _ = self.service.set(Arc::clone(service));
        for running in self.all() {
            // While there is no pool, anybody may have logged in.
            service.cut(running.refused()).await;
            self.spawn(running);
        }
    }

    /// Whether quorum servers can be asked.
    pub fn can_ask_servers(&self) -> bool {
        self.remote.is_some()
    }

    /// Adds a domain, whose document is durable, and starts it.
    pub fn add(self: &Arc<Self>, running: Arc<Running>) {
        self.table
            .write()
            .insert(running.uuid, Arc::clone(&running));
        self.spawn(running);
    }

    fn spawn(self: &Arc<Self>, running: Arc<Running>) {
        let domains = Arc::clone(self);
        // It ends when it is told to, or with the reactor.
        drop(
            self.control
                .spawn(move || async move { task::run(domains, running).await }),
        );
    }

    /// Lets go of a domain: its task has ended, and nobody finds it any more. False when something is under way and not
    /// `force`: then nothing has happened. Not to be called on a reactor.
    pub fn stop(&self, running: &Arc<Running>, force: bool) -> bool {
        let stopped = self.rest(running, force);
        if stopped {
            self.table.write().remove(&running.uuid);
        }
        stopped
    }

    /// As [`Domains::stop`], but the domain is still there for all who look, until [`Domains::take_up`].
    pub fn rest(&self, running: &Arc<Running>, force: bool) -> bool {
        if running.has_ended() {
            return true;
        }
        let (answer, stopped) = mpsc::channel();
        running.give(Item::Stop { force, answer });
        stopped.recv_timeout(STOP_PATIENCE).unwrap_or(false)
    }

    /// Takes up a domain whose task has ended, as its document is now. While that cannot be known it is tried again: nothing
    /// could be decided meanwhile.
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
            // It was deleted, or the pool was exported.
            _ => return Ok(()),
        }
        // Requests that arrived meanwhile have to be sent again.
        ended.end();
        self.spawn(running);
        Ok(())
    }

    /// All domains, by identity.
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

    /// Whether a domain is about to leave for another site, or has not yet arrived.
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

    /// All domains as they are durable, by name.
    pub fn documents(&self) -> Vec<Arc<Domain>> {
        let mut domains: Vec<_> = self.all().iter().map(|running| running.domain()).collect();
        domains.sort_by(|a, b| a.name.cmp(&b.name));
        domains
    }

    /// The domain that a volume is in or the mailbox of.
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

    /// Whether a logical unit has what the domains and the grants to them say now.
    pub fn are_followed(&self, volume: &PoolVolume<Disk>) -> bool {
        let (now, wanted) = (self.target.policy(volume.uuid()), self.policy(volume));
        now.grants == wanted.grants
            && now.fenced_grantees == wanted.fenced_grantees
            && now.windows == wanted.windows
            && now.preempting_members == wanted.preempting_members
    }

    /// Brings a logical unit in line with its grants, the members of the domains and the grants to them. Returns when nobody
    /// who lost access by that has I/O in flight. On the volumes of a domain, its fenced members are left to the fence.
    pub async fn refresh(&self, volume: &PoolVolume<Disk>) {
        // What stands in the way of a fence is the business of the one who fences.
        let _ = self.apply_policy(volume).await;
    }

    async fn apply_policy(&self, volume: &PoolVolume<Disk>) -> Result<FenceDone, FenceError> {
        let before = self.target.policy(volume.uuid());
        let policy = || {
            let mut policy = self.policy(volume);
            // A volume that joins its domain keeps the fences that it had through its grant.
            policy
                .fenced
                .retain(|it| before.fenced_grantees.contains(it));
            policy.heirs.clear();
            policy
        };
        self.target.set_policy(volume.uuid(), policy).await
    }

    /// Makes the domain what it is to be for others. The volumes follow: [`Running::is_followed_within`] says when nobody who
    /// lost access by that has I/O in flight. That is not waited for here, where every fence of the domain would wait, too; but a
    /// volume that joins is closed to those who are fenced when this returns.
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

    /// Brings all logical units in line after a change of a domain's members or volumes.
    pub async fn follow(&self, before: &Domain, after: &Domain) {
        let grantee = policy::grantee_of(&after.name);
        // A volume that joins is closed to those who are fenced before anybody hears that it has joined.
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

    /// Has the volumes of a domain opened before others, and waits until their keys are known.
    pub async fn open_first(&self, domain: &Domain) {
        let volumes = volumes::volumes(self, domain);
        let units = Vec::from_iter(
            volumes
                .iter()
                .filter_map(|it| self.target.logical_unit(it.lun())),
        );
        join_all(units.iter().map(|it| boxed(it.open_first()))).await;
    }

    /// Members with a key on a volume of the domain; nobody while that cannot be seen.
    pub fn registered(&self, domain: &Domain) -> BTreeSet<String> {
        carry_out::registered(self, domain)
    }

    /// Whether the domain's mailbox has room for what its directory says.
    pub fn check_mailbox(&self, domain: &Domain) -> Result<(), String> {
        mailbox::check(domain, &volumes::volumes(self, domain))
    }

    /// Remembers which boot of a member has access; `None`: that is not known any more. Durable at `Ok`.
    pub async fn remember_boot(
        &self,
        running: &Running,
        member: &str,
        incarnation: Option<Uuid>,
    ) -> Result<(), PoolError> {
        boots::remember(self, running, member, incarnation).await
    }

    /// Forgets which boots of the members of a domain had access: it is deleted.
    pub async fn forget_boots(&self, domain: Uuid) -> Result<(), PoolError> {
        boots::forget(self, domain).await
    }

    /// Whether a fenced member still answers on an iSCSI session from before its fence, and so has not rebooted. QEMU's sessions
    /// prove nothing, because they outlast a reboot. It blocks for a second at most.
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

    /// The member that an initiator is, and whether that is fenced.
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

    /// Keeps in mind who fenced a member, for what its volumes will tell of it.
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

/// The domain of a document.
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

/// The document of a domain.
///
/// # Errors
/// In words; nothing of it can fail to be written as JSON.
pub fn document(
    domain: &Domain,
    extents: Vec<volume_manager::config::Extent>,
) -> Result<DocumentRecord, String> {
    let record = DOMAINS
        .encode(domain.uuid, &domain.name, domain)
        .map_err(|error| error.to_string())?;
    Ok(DocumentRecord { extents, ..record })
}

/// A domain arrives from another site, or leaves for it. Its volumes have no logical units meanwhile.
impl Domains {
    /// Adds a domain that may have fenced members, and starts it. Its volumes come up with those fences.
    pub async fn take_in(self: &Arc<Self>, running: Arc<Running>) {
        let domain = running.domain();
        self.recall_fencers(&domain);
        self.table
            .write()
            .insert(running.uuid, Arc::clone(&running));
        self.target.refuse(running.refused());
        for volume in volumes::volumes(self, &domain) {
            // The volume is not served, so there is nothing to fence.
            let _ = self
                .target
                .set_policy(volume.uuid(), || self.policy(&volume))
                .await;
        }
        // The members get what is granted to the domain on other volumes.
        self.follow(&domain, &domain).await;
        if let Some(service) = self.service.get() {
            service.cut(running.refused()).await;
        }
        self.spawn(running);
    }

    /// Forgets the fences and the access of a domain that was stopped and removed.
    pub async fn let_go(&self, domain: &Domain) {
        let nobody = Domain {
            volumes: BTreeSet::new(),
            members: BTreeMap::new(),
            ..domain.clone()
        };
        self.follow(domain, &nobody).await;
        for volume in volumes::volumes(self, domain) {
            // The volume is not served, so nobody has to be waited for.
            let _ = self.target.forget_policy(volume.uuid()).await;
        }
        for name in domain.members.keys() {
            let initiators = policy::full_names(domain, &policy::names_to_fence(domain, name));
            self.target.restore(&initiators);
            self.audit.fencers.forget(&initiators);
        }
    }
}
