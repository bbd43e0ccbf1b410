//! `ringfence cluster`: creates the volumes, the fence domain, its members and the grants of a guest cluster in one request.
//!
//! It sends the same commands as an operator would, so each passes its usual checks. The pool stores only the cluster's fence
//! domain and two labels on its volumes.

use std::collections::{BTreeMap, BTreeSet};

use api::commands::{self, ClusterAdd};
use api::events::Operator;
use api::failure::Failure;
use api::model::{AccessRight, Cluster, ClusterSoftware, DeviceRole, Domain, Volume, Writes};
use api::names::{Grantee, initiator_name, object_name};
use api::protocol::{Command, Handler, NoFrames, QuorumLocation, Reply, Shape};

use super::Operations;
use super::volume::OR_ALLOW_DEGRADED;

/// The keys of the two volume labels. They hold the name of the cluster, and the cluster software.
const CLUSTER: &str = "ringfence/cluster";
const SOFTWARE: &str = "ringfence/software";

api::handles! { Operations (self, operator, sink):
    ClusterAdd(wanted) => Setup { operations: self, operator }.add(wanted),
}

/// The access of each grantee.
type Grants = BTreeMap<String, AccessRight>;

struct Setup<'a> {
    operations: &'a Operations,
    operator: &'a Operator,
}

/// Checks all names, and brings those of initiators into normal form.
fn check_names(wanted: &mut ClusterAdd) -> Result<(), Failure> {
    let names = wanted.disks.keys().chain(wanted.guests.keys());
    for name in names.chain([&wanted.name]) {
        object_name(name).map_err(|why| Failure::usage(format!("{name:?}: {why}")))?;
    }
    let mut seen = BTreeSet::new();
    for (guest, initiators) in &mut wanted.guests {
        if initiators.is_empty() {
            return Err(Failure::usage(format!("guest {guest} has no initiator")));
        }
        for initiator in initiators {
            *initiator = initiator_name(initiator)
                .map_err(|why| Failure::usage(format!("guest {guest}: {why}")))?;
            if !seen.insert(initiator.clone()) {
                return Err(Failure::usage(format!("{initiator} is named twice"))
                    .advise("guests with the same initiator name cannot fence each other; give each its own"));
            }
        }
    }
    Ok(())
}

/// Determines the cluster software from the request and from the cluster's existing `disks` and `domain`. The domain may have
/// been created without this command, so the disks may have no labels.
fn software_of(
    wanted: &ClusterAdd,
    disks: &[&Volume],
    domain: Option<&Domain>,
) -> Result<ClusterSoftware, Failure> {
    let name = &wanted.name;
    let labelled = disks
        .iter()
        .find_map(|it| serde_json::from_value(it.labels.get(SOFTWARE)?.as_str().into()).ok());
    let present = match domain {
        Some(domain) if domain.fence_on_preempt => Some(ClusterSoftware::Pacemaker),
        // The kinds of software `Node` and `FenceRingfence` use the same kind of fence domain. So only the request or the
        // volume's label can tell them apart.
        Some(_) if wanted.software.or(labelled) == Some(ClusterSoftware::Node) => {
            Some(ClusterSoftware::Node)
        }
        Some(_) => Some(ClusterSoftware::FenceRingfence),
        None => labelled,
    };
    match (present, wanted.software) {
        (Some(present), Some(other)) if present != other => Err(Failure::wrong_state(format!(
            "cluster {name} is set up for {present}, and not for {other}"
        ))
        .advise("omit --for to add to it, or choose another name")),
        (Some(software), _) => Ok(software),
        (None, Some(software)) if !wanted.disks.is_empty() => Ok(software),
        (None, _) => Err(Failure::usage(format!("there is no cluster {name} yet"))
            .advise("for a new one, give its software with --for, and at least one --disk")),
    }
}

impl Setup<'_> {
    fn ask<C: Command>(&self, command: C) -> Result<C::Reply, Failure> {
        Reply::from_answer(
            self.operations
                .handle(command.into(), self.operator, &mut NoFrames)?,
        )
    }

    fn grants(&self, volume: &str) -> Result<Grants, Failure> {
        let all = self
            .ask(commands::Grants {
                volume: volume.to_owned(),
            })?
            .grants;
        Ok(all
            .into_iter()
            .map(|it| (it.initiator, it.access))
            .collect())
    }

    /// Grants `rw` to each of `grantees` that has no grant yet. Existing grants are kept, because an operator may have restricted
    /// them on purpose.
    fn admit<'a>(
        &self,
        volume: &str,
        grantees: impl IntoIterator<Item = &'a String>,
    ) -> Result<(), Failure> {
        let present = self.grants(volume)?;
        for grantee in grantees.into_iter().filter(|it| !present.contains_key(*it)) {
            self.ask(commands::Grant {
                volume: volume.to_owned(),
                initiator: grantee.clone(),
                access: AccessRight::ReadWrite,
                only: false,
            })?;
        }
        Ok(())
    }

    fn add(&self, mut wanted: ClusterAdd) -> Result<Cluster, Failure> {
        check_names(&mut wanted)?;
        let name = &wanted.name;
        let domain = self
            .ask(commands::DomainList {})?
            .into_iter()
            .find(|it| it.name == *name);
        let is_own = |it: &&Volume| {
            !it.mailbox
                && (it.labels.get(CLUSTER) == Some(name) || it.domain.as_ref() == Some(name))
        };
        let all = self.ask(commands::VolumeList::default())?;
        let own = Vec::from_iter(all.iter().filter(is_own));
        let software = software_of(&wanted, &own, domain.as_ref())?;
        for volume in &all {
            let (disk, size_bytes) = (&volume.name, wanted.disks.get(&volume.name));
            if size_bytes.is_some() && !is_own(&volume) {
                return Err(Failure::exists(format!(
                    "volume {disk} exists, and is no disk of cluster {name}"
                ))
                .advise("choose another name for the disk"));
            }
            if let Some(size_bytes) = size_bytes.filter(|it| **it > volume.size_bytes) {
                return Err(
                    Failure::exists(format!("disk {disk} exists, and is smaller")).advise(format!(
                        "grow it with: {}",
                        advice::command!("volume grow {} {}", disk, size_bytes)
                    )),
                );
            }
        }
        for member in domain.iter().flat_map(|it| &it.members) {
            let named = wanted.guests.get(&member.member);
            if named.is_some_and(|all| all.iter().any(|it| !member.initiators.contains(it))) {
                return Err(Failure::exists(format!(
                    "guest {} is in cluster {name} with other initiators",
                    member.member
                ))
                .advise(format!(
                    "to change them, first run: {}",
                    advice::command!("domain member remove {} {}", name, member.member)
                )));
            }
        }
        let volumes = BTreeSet::from_iter(
            own.iter()
                .map(|it| &it.name)
                .chain(wanted.disks.keys())
                .cloned(),
        );
        let initiators = match software.needs_domain() {
            true => self.with_domain(&wanted, software, &own, domain),
            false => self.without_domain(&wanted, software, &own),
        };
        let initiators = initiators.map_err(|failure| Failure {
            message: format!(
                "{}. What was made so far stays: remove the cause, and repeat the command",
                failure.message
            ),
            ..failure
        })?;
        Ok(Cluster {
            domain: software.needs_domain().then(|| name.clone()),
            name: wanted.name,
            software,
            volumes: volumes.into_iter().collect(),
            initiators,
        })
    }

    /// Creates the requested disks that do not exist yet, with `grants`. `own` lists the disks that the cluster already has.
    fn create_disks(
        &self,
        wanted: &ClusterAdd,
        software: ClusterSoftware,
        own: &[&Volume],
        grants: &Grants,
    ) -> Result<(), Failure> {
        let labels = [(CLUSTER, &*wanted.name), (SOFTWARE, software.as_str())];
        for (name, size_bytes) in wanted
            .disks
            .iter()
            .filter(|(name, _)| own.iter().all(|it| it.name != **name))
        {
            let created = self.ask(commands::VolumeCreate {
                name: name.clone(),
                size_bytes: *size_bytes,
                block_size_bytes: 512,
                persist_always: true,
                writes: Writes::Durable,
                shape: Shape {
                    mirrors: wanted.copies,
                    ..Shape::default()
                },
                thin: wanted.thin.then_some(true),
                grants: grants.clone(),
                labels: labels
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                on: Vec::new(),
                keys_on: Vec::new(),
                allow_degraded: false,
                chunk_bytes: None,
                lun: None,
                identity: None,
                registrants: None,
                prefix_grants: BTreeMap::new(),
                checksums: None,
                verify_every: None,
                iops: None,
                rate_bytes_per_second: None,
                provider_limits: None,
                uuid: None,
            });
            created.map_err(|failure| Failure {
                // This command has no such option.
                advice: (failure.advice.as_ref()).map(|it| it.replace(OR_ALLOW_DEGRADED, "")),
                ..failure.about(&format!("disk {name}"))
            })?;
        }
        Ok(())
    }

    /// Sets up a cluster with a fence domain, and returns the initiators of its members. Write access is granted last, so that no
    /// guest can write to a disk on which it cannot be fenced.
    fn with_domain(
        &self,
        wanted: &ClusterAdd,
        software: ClusterSoftware,
        own: &[&Volume],
        domain: Option<Domain>,
    ) -> Result<Vec<String>, Failure> {
        let name = &wanted.name;
        // If a member has only `none` or `ro` on an existing disk, give it the same limit on the new disks. The grant to the
        // domain would otherwise let it write to them.
        let members = BTreeSet::from_iter(
            domain
                .iter()
                .flat_map(|it| &it.members)
                .flat_map(|it| &it.initiators),
        );
        let (mut limited, mut without_grant, grantee) =
            (Grants::new(), Vec::new(), Grantee::Domain(name).to_string());
        for volume in own {
            let grants = self.grants(&volume.name)?;
            if volume.domain.is_some()
                && !grants.contains_key(&grantee)
                && !wanted.disks.contains_key(&volume.name)
            {
                without_grant.push(&volume.name);
            }
            for (initiator, access) in grants
                .into_iter()
                .filter(|it| members.contains(&it.0) && it.1 != AccessRight::ReadWrite)
            {
                limited
                    .entry(initiator)
                    .and_modify(|it| *it = access.min(*it))
                    .or_insert(access);
            }
        }
        self.create_disks(wanted, software, own, &limited)?;
        let mut domain = match domain {
            Some(domain) => domain,
            None => self.ask(commands::DomainCreate {
                name: name.clone(),
                volumes: wanted.disks.keys().cloned().collect(),
                quorum: (software == ClusterSoftware::Node)
                    .then(|| self.quorum_device())
                    .transpose()?
                    .flatten(),
                quorum_votes: None,
                prefer: Default::default(),
                window_ms: None,
                fence_on_preempt: software == ClusterSoftware::Pacemaker,
                mailbox_on: Vec::new(),
                members: BTreeMap::new(),
                mailbox: None,
            })?,
        };
        for volume in wanted.disks.keys() {
            if domain.volumes.iter().all(|it| it.volume != *volume) {
                domain = self.ask(commands::DomainVolumeAdd {
                    domain: name.clone(),
                    volume: volume.clone(),
                })?;
            }
        }
        for (member, initiators) in &wanted.guests {
            if domain.members.iter().all(|it| it.member != *member) {
                domain = self.ask(commands::MemberAdd {
                    domain: name.clone(),
                    member: member.clone(),
                    initiators: initiators.clone(),
                    votes: 1,
                    methods: Vec::new(),
                })?;
            }
        }
        for volume in wanted.disks.keys() {
            self.admit(volume, [&grantee])?;
        }
        // A domain that was not created by this command may have volumes with a grant for each initiator, and none for the
        // domain. Grant those volumes to the requested guests one by one.
        for volume in without_grant {
            self.admit(volume, wanted.guests.values().flatten())?;
        }
        Ok(domain
            .members
            .into_iter()
            .flat_map(|it| it.initiators)
            .collect())
    }

    /// Chooses the quorum device of a new domain. It prefers the witness, because a server's disk would fail together with the
    /// guests on that server.
    fn quorum_device(&self) -> Result<Option<QuorumLocation>, Failure> {
        let devices = self.ask(commands::DeviceList {})?.into_iter();
        let best = devices.min_by_key(|it| (it.role != DeviceRole::Witness, !it.is_well()));
        Ok(best.map(|it| QuorumLocation::Device(it.name)))
    }

    /// Sets up a cluster without a fence domain, and returns the initiators that may write to all its disks. An initiator that
    /// has lost write access to an existing disk gets no grant on the new disks.
    fn without_domain(
        &self,
        wanted: &ClusterAdd,
        software: ClusterSoftware,
        own: &[&Volume],
    ) -> Result<Vec<String>, Failure> {
        let mut common: Option<BTreeSet<String>> = None;
        for volume in own {
            self.admit(&volume.name, wanted.guests.values().flatten())?;
            let mut writers = self.grants(&volume.name)?;
            writers.retain(|name, access| {
                *access == AccessRight::ReadWrite
                    && matches!(Grantee::parse(name), Grantee::Initiator(_))
            });
            let writers = BTreeSet::from_iter(writers.into_keys());
            common = Some(common.map_or_else(|| writers.clone(), |it| &it & &writers));
        }
        let initiators: Vec<String> = match common {
            Some(common) => common.into_iter().collect(),
            None => wanted.guests.values().flatten().cloned().collect(),
        };
        let grants = initiators
            .iter()
            .map(|it| (it.clone(), AccessRight::ReadWrite));
        self.create_disks(wanted, software, own, &grants.collect())?;
        Ok(initiators)
    }
}
