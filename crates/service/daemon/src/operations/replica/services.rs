//! Implements the trait [`Services`], through which the crate `replication` uses the daemon's fence domains, logical units and
//! event log.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::events::Event;
use api::events::replica::ReplicaEvent;
use api::failure::Failure;
use api::names::Grantee;
use cluster::active::ActiveServer;
use credentials::Credentials;
use daemon_process::timer::{Task, Timer};
use disks::disk::Disk;
use fencing::Domain;
use futures_channel::oneshot;
use portals::Service;
use replication::{Group, Happening, Lack, LackLevel, Services, SiteFacts};
use uuid::Uuid;
use volume_manager::pool::servers;
use volume_manager::{Access, CreateVolume, Pool, Writes};

use crate::audit::Audit;
use crate::domains::Domains;
use crate::operations::context::Context;
use crate::operations::domain::DomainOps;
use crate::operations::volume::VolumeOps;
use crate::serving::Serving;

#[derive(Clone)]
pub(super) struct DaemonServices {
    pool: Arc<Pool<Disk>>,
    audit: Arc<Audit>,
    timer: Timer,
    serving: Arc<Serving>,
    service: Arc<Service<Disk>>,
    domains: Arc<Domains>,
    credentials: Arc<Credentials>,
    servers: Arc<ActiveServer>,
    volumes: Arc<VolumeOps>,
    fence_domains: Arc<DomainOps>,
}

impl DaemonServices {
    pub(super) fn new(
        context: &Context,
        volumes: &Arc<VolumeOps>,
        fence_domains: &Arc<DomainOps>,
    ) -> Self {
        Self {
            pool: Arc::clone(&context.pool),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            serving: Arc::clone(&context.serving),
            service: Arc::clone(&context.service),
            domains: Arc::clone(&context.domains),
            credentials: Arc::clone(&context.credentials),
            servers: Arc::clone(&context.servers),
            volumes: Arc::clone(volumes),
            fence_domains: Arc::clone(fence_domains),
        }
    }

    fn record_of_replica(&self, event: ReplicaEvent) {
        self.audit.log().record(Event::Replica(event));
        self.timer.wake(Task::Health);
    }

    /// The initiators of a group's members and grants that no CHAP account of this site would let in.
    fn without_account(&self, group: &Group) -> BTreeSet<String> {
        let Some(accounts) = self.credentials.chap().filter(|_| group.source.has_chap) else {
            return BTreeSet::new();
        };
        let members = group
            .domain
            .iter()
            .flat_map(|it| it.domain.members.values());
        let mut names = BTreeSet::from_iter(members.flat_map(|it| it.initiators.iter().cloned()));
        for record in self.pool.volumes().iter().map(|it| it.record()) {
            if group.volumes.contains(&record.public_uuid()) {
                let grants = record.grants.iter().filter(|(_, it)| **it != Access::None);
                names.extend(grants.map(|(name, _)| name.clone()));
            }
        }
        let has_account = |name: &str| match name.starts_with("nqn.") {
            true => accounts.hosts.iter().any(|it| it.user == name),
            false => accounts.iscsi.initiators.values().any(|it| {
                it.initiator_name
                    .as_ref()
                    .is_none_or(|only| iscsi_name::same(only, name))
            }),
        };
        names.retain(|it| Grantee::parse(it).is_initiator() && !has_account(it));
        names
    }

    /// Runs blocking `work` that waits for the reactors. It gets a new thread, because the reactor's own worker threads may be
    /// needed for the I/O that it waits for.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, String> {
        let ((report, result), this) = (oneshot::channel(), self.clone());
        let thread = std::thread::Builder::new().name("replica-roles".to_owned());
        thread
            .spawn(move || drop(report.send(work(&this))))
            .map_err(|error| format!("a thread cannot be started: {error}"))?;
        result
            .await
            .map_err(|_| "the operation did not finish".to_owned())?
            .map_err(|failure| failure.to_string())
    }
}

impl Services for DaemonServices {
    fn now_ms(&self) -> i64 {
        jiff::Timestamp::now().as_millisecond()
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        reactor::unblock(work)
            .await
            .map_err(|error| error.to_string())
    }

    async fn follow(&self, volumes: Vec<Uuid>) -> Result<(), String> {
        self.blocking(move |this| {
            this.serving.bring_all_in_line(
                volumes
                    .iter()
                    .filter_map(|it| this.pool.volume_with(*it))
                    .collect(),
            )
        })
        .await
    }

    async fn adapt(&self, mut request: CreateVolume) -> Result<CreateVolume, String> {
        request.mirrors = request
            .mirrors
            .max(servers::default_mirrors(&self.pool, &[]).await);
        if self
            .servers
            .check_writes(Some(request.writes.into()))
            .is_err()
        {
            request.writes = Writes::Durable;
        }
        request.luns_held = self.volumes.luns_held(&request.name);
        request.lun = request.lun.filter(|lun| !request.luns_held.contains(lun));
        Ok(request)
    }

    fn domain(&self, uuid: Uuid) -> Option<Domain> {
        self.domains
            .documents()
            .into_iter()
            .find(|it| it.uuid == uuid)
            .map(Arc::unwrap_or_clone)
    }

    async fn stop_domain(&self, uuid: Uuid) -> Result<Option<Domain>, String> {
        self.blocking(move |this| this.fence_domains.stop_for_other_site(uuid))
            .await
    }

    async fn remove_domain(&self, uuid: Uuid, mailbox: Uuid) -> Result<(), String> {
        self.blocking(move |this| this.fence_domains.remove_for_other_site(uuid, mailbox))
            .await
    }

    fn check_domain(&self, domain: &Domain) -> Result<(), String> {
        self.fence_domains
            .check_from_other_site(domain)
            .map_err(|failure| failure.message)
    }

    async fn create_domain(&self, mut domain: Domain, mailbox: CreateVolume) -> Result<(), String> {
        if !planted::keeps(planted::Rule::FencesFollow) {
            domain.state.fenced.clear();
        }
        self.blocking(move |this| this.fence_domains.create_from_other_site(domain, mailbox))
            .await
    }

    fn facts(&self) -> SiteFacts {
        SiteFacts {
            has_chap: self.credentials.chap().is_some(),
            has_nvme: !self.service.nvme_portals().is_empty(),
        }
    }

    fn lacks(&self, group: &Group) -> Vec<Lack> {
        let (here, mut lacks) = (self.facts(), Vec::new());
        let mut note = |applies: bool, level, what: String| {
            lacks.extend(applies.then_some(Lack { level, what }))
        };
        note(
            group.source.has_nvme && !here.has_nvme,
            LackLevel::Warning,
            "it has no NVMe portal (start its daemon with --nvme)".to_owned(),
        );
        note(
            group.source.has_chap && !here.has_chap,
            LackLevel::Warning,
            "it has no CHAP accounts (add them with 'ringfence chap add')".to_owned(),
        );
        note(
            here.has_chap && !group.source.has_chap,
            LackLevel::Note,
            "it requires CHAP, and the primary does not".to_owned(),
        );
        let refused = self.without_account(group);
        note(
            !refused.is_empty(),
            LackLevel::Warning,
            format!(
                "it has no CHAP account for {} (add one with 'ringfence chap add')",
                api::names::first_few(refused.iter().map(String::as_str))
            ),
        );
        if let Some(shared) = &group.domain {
            let (name, domain) = (&group.name, &shared.domain.name);
            let what = format!(
                "fence domain {domain} has no quorum device (choose one with '{}')",
                advice::command!("replica set {} --quorum-device DEVICE", name)
            );
            note(
                shared.had_quorum && group.local.quorum.is_none(),
                LackLevel::Warning,
                what,
            );
            let members = shared
                .had_methods
                .iter()
                .filter(|it| !group.local.methods.contains_key(*it));
            let members = api::names::first_few(members.map(String::as_str));
            note(
                !members.is_empty(),
                LackLevel::Note,
                format!(
                    "{members} would be fenced by reservations alone, because fence agents and 'fabric' do not follow"
                ),
            );
        }
        lacks
    }

    fn record(&self, group: &Group, happening: Happening) {
        let (group, site) = (group.name.clone(), group.site.clone());
        self.record_of_replica(match happening {
            Happening::Accepted => ReplicaEvent::ReplicaAccepted { group, site },
            Happening::Compared(volume) => ReplicaEvent::ReplicaCompared { group, volume },
            Happening::RivalFound => ReplicaEvent::ReplicaConflict { group, site },
            Happening::Closed => ReplicaEvent::ReplicaClosed { group, site },
            Happening::HandedOver => ReplicaEvent::ReplicaHandedOver { group, site },
            Happening::TakenOver => ReplicaEvent::ReplicaTakenOver { group, site },
        });
    }
}
