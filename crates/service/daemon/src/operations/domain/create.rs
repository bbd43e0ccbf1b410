//! Creates and deletes fence domains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::events::domain::DomainEvent;
use api::events::{Event, Operator};
use api::failure::{Code, Failure};
use api::model;
use api::names::{host_and_port, object_name};
use api::pasted::pasted_initiator;
use api::protocol::{DomainCreate, NewMember, QuorumLocation, VolumeCreate};
use disks::disk::Disk;
use fencing::domain::{DEFAULT_ATTEMPT_TIMEOUT_MS, DEFAULT_ATTEMPTS, DEFAULT_WINDOW_MS};
use fencing::mailbox::MAILBOX_BYTES;
use fencing::method::MethodError;
use fencing::{Domain, DomainState, Method, Quorum, QuorumPlace, Secret};
use host::random_bytes::random_bytes;
use uuid::Uuid;
use volume_manager::config::Extent;
use volume_manager::pool::{documents, quorum};
use volume_manager::{CreateVolume, Feature, Volume as PoolVolume};

use super::{DomainOps, check_ended, check_methods, wrong};
use crate::domains::{Running, document, policy};
use crate::explain::explain;
use crate::lookup;
use crate::operations::access::names::check_new;
use crate::operations::volume::new_volume;
use crate::operations::{Operations, lock};

/// The name of a domain's mailbox.
pub(super) fn mailbox_name(domain: &str) -> String {
    format!("{domain}-mailbox")
}

/// Returns the highest number of copies among `volumes`. A copy that a job, such as a repair, is removing does not count.
pub(super) fn most_copies(volumes: &[Arc<PoolVolume<Disk>>]) -> usize {
    let copies = volumes.iter().map(|it| it.record().planned_copies());
    copies.max().unwrap_or(1)
}

api::handles! { Operations (self, operator, sink):
    DomainCreate(wanted) => {
        // Refuse malformed initiator names. A restore calls `domain_create` directly and so skips this check, because it must
        // keep malformed names that an older version has stored.
        check_new(wanted.members.values().flat_map(|member| &member.initiators))?;
        self.replicas.check_may_join(&wanted.name, &wanted.volumes)?;
        self.fence_domains.domain_create(wanted, operator)
    },
    DomainDelete { name } => self.replicas.check_not_replicated(&name).and_then(|()| self.fence_domains.domain_delete(&name, operator)),
}

impl DomainOps {
    pub(in crate::operations) fn domain_create(
        &self,
        wanted: DomainCreate,
        operator: &Operator,
    ) -> Result<model::Domain, Failure> {
        api::names::owned_name(&wanted.name).map_err(Failure::usage)?;
        let _shared = self.locks.shared()?;
        let _changing = lock(&self.turn);
        let volumes: Vec<_> = wanted
            .volumes
            .iter()
            .map(|name| self.volume_for_domain(name))
            .collect::<Result<_, _>>()?;
        let uuids = volumes.iter().map(|volume| volume.uuid()).collect();
        let mut domain = self.planned(&wanted, uuids)?;
        let joining = Vec::from_iter(wanted.members.keys().map(String::as_str));
        self.revoke_earlier_certificates(&wanted.name, &joining)?;
        let mailbox = self.make_mailbox(&wanted, &volumes)?;
        domain.mailbox = mailbox.uuid();
        let mut to_prepare = wanted.volumes.iter().filter(|_| domain.fence_on_preempt);
        let made = to_prepare
            .try_for_each(|name| self.prepare_for_preempts(name, operator))
            .and_then(|()| self.make_durable(wanted.quorum.as_ref(), domain));
        let running = match made {
            Ok(running) => running,
            Err(failure) => {
                let (pool, name) = (Arc::clone(&self.pool), mailbox_name(&wanted.name));
                let deleted = self
                    .threads
                    .run(move || async move { pool.volume_delete(&name).await })?;
                return Err(match deleted {
                    Ok(()) => failure,
                    Err(error) => failure.advise(format!(
                        "the mailbox was left behind ({error}): delete it with '{}'",
                        advice::command!("volume delete {}", mailbox_name(&wanted.name))
                    )),
                });
            }
        };
        self.domains.add(Arc::clone(&running));
        self.serving.bring_in_line(&mailbox)?;
        self.audit
            .log()
            .record(Event::Domain(DomainEvent::DomainCreated {
                domain: wanted.name.clone(),
                volumes: wanted.volumes,
                by: operator.clone(),
            }));
        let domain = running.domain();
        for (name, member) in &domain.members {
            let methods = member.methods.iter().map(Method::public_name);
            self.audit
                .log()
                .record(Event::Domain(DomainEvent::MemberAdded {
                    domain: wanted.name.clone(),
                    member: name.clone(),
                    initiators: member.initiators.iter().cloned().collect(),
                    votes: member.votes,
                    methods: methods.collect(),
                    by: operator.clone(),
                }));
        }
        if !domain.members.is_empty() {
            // Volumes may already have a grant to `domain:NAME` from before the domain existed. Update all logical units, so that
            // those grants apply to the new members.
            for volume in self.pool.volumes() {
                self.serving.bring_in_line(&volume)?;
            }
        }
        self.describe_domain(&running)
    }

    /// Adds a member to a domain that is still being planned, and checks the result.
    fn join_from_the_beginning(
        &self,
        domain: &mut Domain,
        name: &str,
        member: &NewMember,
    ) -> Result<(), Failure> {
        object_name(name).map_err(Failure::usage)?;
        let methods = member.methods.iter().map(|method| method.parse());
        let methods: Vec<Method> = methods
            .collect::<Result<_, MethodError>>()
            .map_err(|error| Failure::usage(format!("member {name}: {error}")))?;
        check_methods(&methods)?;
        let initiators = member.initiators.iter();
        let initiators: Vec<String> = initiators
            .map(|name| pasted_initiator(name).to_owned())
            .collect();
        domain
            .add_member(name, &initiators, member.votes, &methods)
            .map_err(|error| wrong(&error))?;
        self.check(domain)
    }

    /// Checks before a restore that all `wanted` domains could be created one after the other. `volumes` are the requests for the
    /// backup's volumes, which do not exist yet.
    pub(in crate::operations) fn domains_fit(
        &self,
        wanted: &[DomainCreate],
        volumes: &[VolumeCreate],
    ) -> Result<(), Failure> {
        let names = volumes.iter().map(|volume| volume.name.as_str());
        let uuids: BTreeMap<&str, Uuid> = names.map(|name| (name, Uuid::new_v4())).collect();
        let mut planned: Vec<Domain> = Vec::new();
        for domain in wanted {
            api::names::owned_name(&domain.name).map_err(Failure::usage)?;
            let of = |failure: Failure| failure.about(&format!("fence domain {}", domain.name));
            let uuid = |name: &String| {
                let missing = || Failure::usage(format!("there is no volume {name}"));
                uuids.get(name.as_str()).copied().ok_or_else(missing)
            };
            let volumes = domain.volumes.iter().map(uuid);
            let volumes = volumes.collect::<Result<_, _>>().map_err(of)?;
            let domain = self.planned(domain, volumes).map_err(of)?;
            domain
                .check_beside(planned.iter().filter(|other| {
                    api::names::tenant::of(&other.name) == api::names::tenant::of(&domain.name)
                }))
                .map_err(|error| of(wrong(&error)))?;
            planned.push(domain);
        }
        Ok(())
    }

    /// Builds the requested domain in memory, and checks it. The caller still has to create its mailbox, and to reserve space on
    /// its quorum device.
    fn planned(&self, wanted: &DomainCreate, volumes: BTreeSet<Uuid>) -> Result<Domain, Failure> {
        let secret = random_bytes()?;
        let window_ms = match wanted.window_ms {
            None => DEFAULT_WINDOW_MS,
            // A value that overflows `u32` is far above the limit, so `check` below refuses it.
            Some(window_ms) => u32::try_from(window_ms).unwrap_or(u32::MAX),
        };
        let place = self.quorum_place(wanted.quorum.as_ref())?;
        if place.is_none() && wanted.quorum_votes.is_some() {
            return Err(Failure::usage(
                "quorum votes were given, but no quorum device",
            ));
        }
        let mut domain = Domain {
            uuid: Uuid::new_v4(),
            name: wanted.name.clone(),
            volumes,
            mailbox: Uuid::nil(),
            members: BTreeMap::new(),
            quorum: place.map(|place| Quorum {
                place,
                votes: wanted.quorum_votes,
            }),
            prefer: wanted.prefer,
            window_ms,
            attempt_timeout_ms: DEFAULT_ATTEMPT_TIMEOUT_MS,
            attempts: DEFAULT_ATTEMPTS,
            fence_on_preempt: wanted.fence_on_preempt,
            secret: Secret::new(secret),
            state: DomainState::default(),
        };
        self.check(&domain)?;
        for (name, member) in &wanted.members {
            self.join_from_the_beginning(&mut domain, name, member)?;
        }
        Ok(domain)
    }

    /// Resolves the requested quorum device or quorum server. No region is reserved on the device yet.
    pub(in crate::operations) fn quorum_place(
        &self,
        wish: Option<&QuorumLocation>,
    ) -> Result<Option<QuorumPlace>, Failure> {
        Ok(match wish {
            None => None,
            Some(QuorumLocation::Device(name)) => Some(QuorumPlace::Device {
                device: self.device_uuid(name)?,
                offset_bytes: 0,
                length_bytes: 0,
            }),
            Some(QuorumLocation::Server { address, name }) => {
                if !self.domains.can_ask_servers() {
                    return Err(Failure::refused(
                        "the daemon has no certificate for connecting to a quorum server",
                    )
                    .advise("restart it with --tls-cert, --tls-key and --tls-ca; 'ringfence certificate' makes the files"));
                }
                host_and_port(address).map_err(Failure::usage)?;
                Some(QuorumPlace::Server {
                    address: address.clone(),
                    name: name.clone(),
                })
            }
        })
    }

    /// Checks that a domain is valid, and does not conflict with the other domains.
    pub(super) fn check(&self, domain: &Domain) -> Result<(), Failure> {
        domain.check().map_err(|error| wrong(&error))?;
        if domain.fence_on_preempt {
            self.check_servers_fence_on_preempt()?;
        }
        for volume in domain
            .volumes
            .iter()
            .filter_map(|uuid| self.pool.volume_with(*uuid))
        {
            crate::operations::tenant::check_same_owner(&domain.name, &volume.record().name)?;
        }
        let mut others = self.domains.documents();
        others.retain(|other| {
            api::names::tenant::of(&other.name) == api::names::tenant::of(&domain.name)
        });
        for other in &others {
            // `check_beside` finds this conflict too, but knows only UUIDs. Checking here lets the error name the volume.
            for volume in domain.volumes.iter() {
                let theirs = other.uuid != domain.uuid
                    && (other.volumes.contains(volume) || other.mailbox == *volume);
                if theirs {
                    let name = lookup::volume_name(&self.pool, *volume);
                    return Err(Failure::wrong_state(format!(
                        "volume {name} belongs to fence domain {}",
                        other.name
                    ))
                    .with_code(Code::InUse)
                    .advise("a volume can be in only one domain"));
                }
            }
        }
        let others = others.iter().map(AsRef::as_ref);
        domain.check_beside(others).map_err(|error| wrong(&error))?;
        self.domains.check_mailbox(domain).map_err(|reason| {
            Failure::wrong_state(format!("the mailbox has no room for it: {reason}"))
        })
    }

    fn device_uuid(&self, name: &str) -> Result<Uuid, Failure> {
        let mut devices = lookup::device_infos(&self.pool, &self.threads)?.into_iter();
        let device = devices.find(|device| device.name == name);
        device.map(|device| device.uuid).ok_or_else(|| {
            Failure::not_found(format!("there is no device {name}"))
                .advise("'ringfence device list' shows them")
        })
    }

    /// Returns the request that creates the mailbox of a new domain. Unless `wanted` describes the mailbox, it gets `copies`
    /// copies. Callers pass the highest number of copies among the domain's volumes.
    pub(in crate::operations) fn mailbox_request(
        &self,
        wanted: &DomainCreate,
        copies: usize,
    ) -> Result<CreateVolume, Failure> {
        let name = mailbox_name(&wanted.name);
        if let Some(mailbox) = wanted.mailbox.as_deref() {
            let mailbox = VolumeCreate {
                name,
                size_bytes: MAILBOX_BYTES,
                ..mailbox.clone()
            };
            return Ok(CreateVolume {
                is_mailbox: true,
                ..new_volume(mailbox, self.volumes.luns_held(&wanted.name))?
            });
        }
        Ok(CreateVolume {
            name,
            size_bytes: MAILBOX_BYTES,
            on: wanted.mailbox_on.clone(),
            is_mailbox: true,
            mirrors: match wanted.mailbox_on.len() {
                0 => copies,
                devices => copies.min(devices),
            },
            luns_held: self.volumes.luns_held(&wanted.name),
            ..CreateVolume::default()
        })
    }

    fn make_mailbox(
        &self,
        wanted: &DomainCreate,
        volumes: &[Arc<PoolVolume<Disk>>],
    ) -> Result<Arc<PoolVolume<Disk>>, Failure> {
        let name = mailbox_name(&wanted.name);
        let request = CreateVolume {
            // Create the mailbox even if it cannot get all its copies now, because guests need fencing also while a disk or a
            // server is down. The missing copies are added by a queued job, so the pool must support those.
            allow_degraded: self.pool.may_write(Feature::QueuedJobs),
            ..self.mailbox_request(wanted, most_copies(volumes))?
        };
        let _changing = self.locks.change_volumes([&*name])?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { pool.volume_create(request).await })?
            .map_err(|error| {
                let Failure {
                    kind,
                    code,
                    message,
                    ..
                } = explain(&error);
                let failure = Failure::new(kind, format!("the mailbox cannot be made: {message}"))
                    .with_code(code);
                match (code, api::names::tenant::of(&name)) {
                    (api::failure::Code::Exists, _) => failure.advise(format!(
                        "if a volume {name} is left over from an earlier domain, you can delete it"
                    )),
                    (_, None) => failure.advise("choose its devices with --mailbox-on"),
                    // A tenant cannot choose devices.
                    (_, Some(_)) => failure,
                }
            })
    }

    /// Stores the domain as a document in the pool. If it has a quorum device, this first reserves the space for the votes on
    /// that device. Returns the domain's runtime state.
    pub(super) fn make_durable(
        &self,
        quorum: Option<&QuorumLocation>,
        mut domain: Domain,
    ) -> Result<Arc<Running>, Failure> {
        let mut extents: Vec<Extent> = Vec::new();
        if let Some(QuorumLocation::Device(device)) = quorum {
            let (pool, device, uuid) = (Arc::clone(&self.pool), device.clone(), domain.uuid);
            let extent = self
                .threads
                .run(move || async move { quorum::reserve(&pool, &device, uuid).await })?
                .map_err(|error| explain(&error))?;
            if let Some(quorum) = &mut domain.quorum {
                quorum.place = QuorumPlace::Device {
                    device: extent.device,
                    offset_bytes: extent.offset_bytes,
                    length_bytes: extent.length_bytes,
                };
            }
            extents.push(extent);
        }
        let record = document(&domain, extents.clone()).map_err(Failure::failed)?;
        let (pool, is_needed) = (Arc::clone(&self.pool), domain.fence_on_preempt);
        let store = move || async move {
            if is_needed {
                pool.set_needed(Feature::FenceOnPreempt, true).await?;
            }
            documents::put(&pool, record).await
        };
        if let Err(error) = self.threads.run(store)? {
            let (pool, uuid) = (Arc::clone(&self.pool), domain.uuid);
            self.threads
                .run(move || async move { quorum::release(&pool, uuid).await })?;
            self.drop_unused_need();
            return Err(explain(&error));
        }
        Ok(Running::new(domain, extents))
    }

    pub(in crate::operations) fn domain_delete(
        &self,
        name: &str,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let _changing = lock(&self.turn);
        let running = self.domains.find(name)?;
        let fenced =
            |domain: &Domain| -> BTreeSet<String> { domain.state.fenced.keys().cloned().collect() };
        let standing = fenced(&running.domain());
        let busy = || {
            Failure::wrong_state(format!("an operation is in progress in domain {name}")).advise(
                format!(
                    "'{}' shows it; wait until it finishes",
                    advice::command!("domain show {}", name)
                ),
            )
        };
        if let Some(first) = standing.first() {
            let names: Vec<&str> = standing.iter().map(String::as_str).collect();
            return Err(Failure::wrong_state(format!(
                "{} fenced in domain {name}: deleting the domain would lift the fence",
                match names.as_slice() {
                    [one] => format!("{one} is"),
                    many => format!("{} are", many.join(", ")),
                }
            ))
            .advise(format!(
                "stop the fenced guest, then run: {}",
                advice::command!("unfence {} {}", name, first)
            )));
        }
        if !self.domains.stop(&running, false) {
            return Err(busy());
        }
        let domain = running.domain();
        let again = |failure: Failure| {
            self.domains.add(Running::new(
                domain.as_ref().clone(),
                running.extents().to_vec(),
            ));
            failure
        };
        // Check again, because a member may have been fenced between the first check and the stop.
        if !fenced(&domain).is_empty() {
            return Err(again(busy()));
        }
        let (pool, uuid) = (Arc::clone(&self.pool), domain.uuid);
        if let Err(error) = self
            .threads
            .run(move || async move { documents::remove(&pool, uuid).await })?
        {
            return Err(again(explain(&error)));
        }
        let domains = Arc::clone(&self.domains);
        if let Err(error) = self
            .threads
            .on_control(move || async move { domains.forget_boots(uuid).await })?
        {
            tracing::warn!(domain = name, %error, "the record of the members' boots could not be removed; it stays in the pool, unused");
        }
        if let Err(failure) = self.domains.forget_certificates(name) {
            tracing::warn!(domain = name, %failure, "the record of the members' certificates could not be removed; it stays in the pool, unused");
        }
        self.drop_unused_need();
        let volumes = self.volumes_of(&domain);
        self.give_up_grants(&domain)?;
        let mailbox = lookup::volume_name(&self.pool, domain.mailbox);
        self.delete_mailbox(&mailbox).map_err(|failure| {
            Failure::failed(format!(
                "domain {name} is deleted, but not its mailbox: {}",
                failure.message
            ))
            .advise(format!(
                "delete it with: {}",
                advice::command!("volume delete {}", mailbox)
            ))
        })?;
        self.audit
            .log()
            .record(Event::Domain(DomainEvent::DomainDeleted {
                domain: name.to_owned(),
                by: operator.clone(),
            }));
        check_ended(&volumes, &format!("domain {name} is deleted"))
    }

    /// Removes all grants to a deleted domain, and revokes the access that its members had through them.
    fn give_up_grants(&self, domain: &Arc<Domain>) -> Result<(), Failure> {
        let grantee = policy::grantee_of(&domain.name);
        let (pool, domains) = (Arc::clone(&self.pool), Arc::clone(&self.domains));
        let before = Arc::clone(domain);
        let nobody = Domain {
            volumes: BTreeSet::new(),
            members: BTreeMap::new(),
            ..domain.as_ref().clone()
        };
        self.threads
            .run(move || async move {
                for volume in pool.volumes() {
                    if volume.record().grants.contains_key(&grantee) {
                        let name = volume.record().name.clone();
                        pool.forget_grant(&name, &grantee).await?;
                    }
                }
                domains.follow(&before, &nobody).await;
                Ok(())
            })?
            .map_err(|error| explain(&error))
    }

    pub(super) fn delete_mailbox(&self, name: &str) -> Result<(), Failure> {
        let _changing = self.locks.change_volumes([name])?;
        let held = self.serving.hold_named(name)?;
        held.withdraw()?;
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let deleted = self
            .threads
            .run(move || async move { pool.volume_delete(&owned).await })?;
        held.bring_in_line()?;
        deleted.map_err(|error| explain(&error))
    }
}
