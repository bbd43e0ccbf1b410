//! The requests that the daemon carries out for a tenant, and the names in them.

use api::commands::{self, Request, VolumeCreate};
use api::failure::{Code, Failure};
use api::model::AccessRight;
use api::names::{Grantee, object_name, tenant};
use api::protocol::{QuorumLocation, Shape};

use super::View;

/// How many grants a tenant's volume may have before a new `rw` or `ro` grant is refused. The limit exists because grants take
/// room in the pool's configuration.
const GRANTS_MAX: usize = 256;

/// How many grants a volume may have before even a grant that takes access away is refused.
const REVOKES_MAX: usize = 4 * GRANTS_MAX;

/// How many grants of `none` a tenant may add to a volume even when the pool's configuration has no room for tenants. That many
/// fit into one page of the configuration.
const REVOKES_RESERVED: usize = 16;

/// The name by which a tenant refers to its quorum device. The daemon chooses the actual device.
pub(super) const QUORUM_DEVICE: &str = "auto";

pub(super) fn only_provider(what: &str) -> Failure {
    Failure::refused(format!("a tenant cannot {what}")).with_code(Code::NotPermitted)
}

fn too_many_grants() -> Failure {
    Failure::refused(format!("a tenant's volume has at most {GRANTS_MAX} grants"))
        .with_code(Code::OverQuota)
        .advise("remove old grants, or grant a prefix")
}

/// Whether a request makes the pool's configuration larger. Grants are not listed here, because `translate` checks for each grant
/// whether the configuration has room.
pub(super) fn takes_room(request: &Request) -> bool {
    use Request as R;
    match request {
        R::VolumeSet(it) => it.labels.values().any(Option::is_some),
        R::VolumeCreate(_)
        | R::VolumeGrow(_)
        | R::TransferCreate(_)
        | R::TransferIncrement(_)
        | R::SnapshotCreate(_)
        | R::SnapshotClone(_)
        | R::ScheduleSet(_)
        | R::DomainCreate(_)
        | R::DomainVolumeAdd(_)
        | R::MemberAdd(_)
        | R::TokenAdd(_)
        | R::ChapAdd(_) => true,
        _ => false,
    }
}

/// Whether a suspended tenant may send a request. Fencing is allowed, because the tenant's cluster must be able to fence a node
/// that would get its access back when the suspension ends.
pub(super) fn is_for_suspended(request: &Request) -> bool {
    use Request as R;
    match request {
        R::Grant(it) => it.access == AccessRight::None,
        R::GrantRemove(_) | R::Fence(_) | R::TokenRemove(_) | R::ChapRemove(_) => true,
        // The tenant needs these lists to learn the names of the tokens and accounts that it may remove.
        R::TokenList(_) | R::ChapList(_) => true,
        R::Warnings(about) => is_for_suspended(&about.request),
        other => other.definition().role == api::protocol::command::AccessRole::Read,
    }
}

/// Refuses fence methods that would run a program on the provider's server.
fn check_methods(mut methods: impl Iterator<Item = impl ToString>) -> Result<(), Failure> {
    match methods
        .all(|method| ["reservation", "fabric", "reserve-release"].contains(&&*method.to_string()))
    {
        true => Ok(()),
        false => Err(only_provider(
            "use other fence methods than reservation, fabric and reserve-release",
        )),
    }
}

impl View<'_> {
    /// Returns `TENANT/NAME` for the name of a volume, domain or schedule of this tenant. Fails for an invalid name.
    pub(super) fn full(&self, name: &str) -> Result<String, Failure> {
        match object_name(name) {
            Ok(_) => Ok(tenant::join(Some(self.name), name)),
            Err(_) if name.contains(['/', ':']) => {
                Err(Failure::not_found("nothing of this tenant has such a name"))
            }
            Err(why) => Err(Failure::usage(why)),
        }
    }

    fn own<'a>(&self, names: impl IntoIterator<Item = &'a mut String>) -> Result<(), Failure> {
        names
            .into_iter()
            .try_for_each(|name| self.full(name).map(|full| *name = full))
    }

    fn grantee(&self, grantee: &mut String) -> Result<(), Failure> {
        if let Grantee::Domain(domain) = Grantee::parse(grantee) {
            *grantee = Grantee::Domain(&self.full(domain)?).to_string();
        }
        Ok(())
    }

    fn new_volume(&self, new: &mut VolumeCreate) -> Result<(), Failure> {
        let shape = Shape {
            mirrors: new.shape.mirrors,
            ..Shape::default()
        };
        if !new.on.is_empty()
            || !new.keys_on.is_empty()
            || new.shape != shape
            || new.identity.is_some()
            || new.verify_every.is_some()
        {
            return Err(only_provider(
                "choose the devices, the layout, the identity or the verification of a volume",
            ));
        }
        if new.provider_limits.is_some() {
            return Err(only_provider("set the provider's limits"));
        }
        // A volume has rate limits of its tenant and of the provider. If `provider_limits` is absent, the limits in the request
        // count as the provider's. So set it to an empty value, which makes them the tenant's own.
        new.provider_limits = new
            .iops
            .or(new.rate_bytes_per_second)
            .map(|_| Default::default());
        if new.grants.len() + new.prefix_grants.len() > GRANTS_MAX {
            return Err(too_many_grants());
        }
        for (mut grantee, access) in std::mem::take(&mut new.grants) {
            self.grantee(&mut grantee)?;
            new.grants.insert(grantee, access);
        }
        self.own([&mut new.name])
    }

    /// Replaces the quorum device `auto` with a device that holds `volume`, the domain's first volume. Refuses any other choice.
    fn quorum(
        &self,
        quorum: &mut Option<QuorumLocation>,
        volume: Option<&String>,
    ) -> Result<(), Failure> {
        match (quorum, volume) {
            (None, _) => Ok(()),
            (Some(QuorumLocation::Device(device)), Some(name)) if device == QUORUM_DEVICE => {
                *device = self
                    .ask(commands::VolumeShow { name: name.clone() })?
                    .devices
                    .pop()
                    .unwrap_or_default();
                Ok(())
            }
            _ => Err(only_provider("name a device or a quorum server")
                .advise("give 'auto' as the quorum device")),
        }
    }

    /// Gives each name the tenant's prefix, or refuses the request.
    pub(super) fn translate(&self, request: &mut Request) -> Result<(), Failure> {
        use Request as R;
        let paged = |after: &mut Option<String>| {
            *after = after
                .take()
                .map(|name| tenant::join(Some(self.name), &name))
        };
        match request {
            R::SessionList(_)
            | R::DomainList(_)
            | R::ScheduleList(_)
            | R::JobList(_)
            | R::JobListCombined(_) => Ok(()),
            R::VolumeList(it) => {
                paged(&mut it.after);
                it.tenant = Some(self.name.to_owned());
                Ok(())
            }
            R::SnapshotList(it) => {
                paged(&mut it.after);
                it.tenant = Some(self.name.to_owned());
                self.own(&mut it.volume)
            }
            R::VolumeCreate(new) => self.new_volume(new),
            R::TransferCreate(it) => self.new_volume(&mut it.new),
            R::SnapshotClone(it) => self.own([&mut it.volume]).and(self.new_volume(&mut it.new)),
            R::VolumeSet(it) if it.verify_every.is_some() => {
                Err(only_provider("schedule a verification"))
            }
            R::VolumeSet(it) if it.on.is_some() => Err(only_provider("choose devices")),
            R::VolumeSet(it) if it.checksums.is_some() => Err(only_provider(
                "turn the checksums of an existing volume on or off",
            )),
            R::VolumeSet(it) => {
                it.by_tenant = true;
                self.own([&mut it.name])
            }
            R::VolumeShow(commands::VolumeShow { name })
            | R::VolumeFencing(commands::VolumeFencing { name })
            | R::VolumeCancelSanitize(commands::VolumeCancelSanitize { name })
            | R::VolumeConnection(commands::VolumeConnection { name })
            | R::VolumeDelete(commands::VolumeDelete { name, .. })
            | R::VolumeGrow(commands::VolumeGrow { name, .. })
            | R::Grants(commands::Grants { volume: name })
            | R::Keys(commands::Keys { volume: name })
            | R::KeysRemove(commands::KeysRemove { volume: name, .. })
            | R::KeysClearLost(commands::KeysClearLost { volume: name })
            | R::SnapshotShow(commands::SnapshotShow { volume: name, .. })
            | R::SnapshotChanges(commands::SnapshotChanges { volume: name, .. })
            | R::SnapshotRead(commands::SnapshotRead { volume: name, .. })
            | R::TransferIncrement(commands::TransferIncrement { volume: name, .. })
            | R::TransferWrite(commands::TransferWrite { volume: name, .. })
            | R::TransferResume(commands::TransferResume { volume: name, .. })
            | R::TransferFlush(commands::TransferFlush { volume: name, .. })
            | R::TransferFinish(commands::TransferFinish { volume: name, .. })
            | R::TransferAbort(commands::TransferAbort { volume: name, .. })
            | R::ScheduleRemove(commands::ScheduleRemove { name })
            | R::DomainShow(commands::DomainShow { name })
            | R::DomainDelete(commands::DomainDelete { name })
            | R::DomainRace(commands::DomainRace { domain: name, .. })
            | R::MemberList(commands::MemberList { domain: name })
            | R::MemberRemove(commands::MemberRemove { domain: name, .. })
            | R::Unfence(commands::Unfence { domain: name, .. }) => self.own([name]),
            R::VolumeRename(it) => self.own([&mut it.name, &mut it.new_name]),
            R::SnapshotCreate(commands::SnapshotCreate {
                volumes, domain, ..
            })
            | R::SnapshotRename(commands::SnapshotRename {
                volumes, domain, ..
            })
            | R::SnapshotKeep(commands::SnapshotKeep {
                volumes, domain, ..
            })
            | R::SnapshotDelete(commands::SnapshotDelete {
                volumes, domain, ..
            })
            | R::SnapshotRollback(commands::SnapshotRollback {
                volumes, domain, ..
            }) => self.own(volumes.iter_mut().chain(domain)),
            R::ScheduleSet(commands::ScheduleSet { schedule }) => {
                if let Some(matching) = &mut schedule.matching {
                    matching.prefix = tenant::join(Some(self.name), &matching.prefix);
                }
                self.own(
                    schedule
                        .volumes
                        .iter_mut()
                        .chain(&mut schedule.domain)
                        .chain(&mut schedule.name),
                )
            }
            R::Grant(it) => {
                self.own([&mut it.volume])
                    .and(self.grantee(&mut it.initiator))?;
                let most = if it.access == AccessRight::None {
                    REVOKES_MAX
                } else {
                    GRANTS_MAX
                };
                let grants = self
                    .ask(commands::Grants {
                        volume: it.volume.clone(),
                    })
                    .map(|all| all.grants)
                    .unwrap_or_default();
                let grantee = api::names::grantee(&it.initiator).unwrap_or_default();
                let old = grants
                    .iter()
                    .find(|old| old.initiator == grantee)
                    .map(|old| old.access);
                let revokes = grants
                    .iter()
                    .filter(|old| old.initiator != "*" && old.access == AccessRight::None);
                match (old, it.access) {
                    // Changing a `none` grant to `ro` or `rw` requires room in the configuration. Otherwise a tenant could add
                    // grants without end: add a `none` grant from the reserved ones, change it, and repeat.
                    (Some(AccessRight::None), AccessRight::ReadOnly | AccessRight::ReadWrite) => {
                        self.tenants.check_room()
                    }
                    (Some(_), _) => Ok(()),
                    (None, _) if grants.len() > most => Err(too_many_grants()),
                    (None, AccessRight::None) if revokes.count() < REVOKES_RESERVED => Ok(()),
                    (None, _) => self.tenants.check_room(),
                }
            }
            R::GrantRemove(it) => self
                .own([&mut it.volume])
                .and(self.grantee(&mut it.initiator)),
            R::GrantsTo(it) => self.grantee(&mut it.initiator),
            R::SessionDrop(it) => match self
                .seen(commands::SessionList {})?
                .iter()
                .any(|session| session.id == it.id)
            {
                true => Ok(()),
                false => Err(Failure::not_found(format!("there is no session {}", it.id))),
            },
            R::DomainCreate(it) if it.mailbox.is_some() || !it.mailbox_on.is_empty() => {
                Err(only_provider("describe or place a mailbox"))
            }
            R::DomainCreate(it) => {
                // Limit the number of domains, because each has a mailbox that the quota does not count.
                let others = self
                    .seen(commands::DomainList {})?
                    .into_iter()
                    .filter(|other| other.name != it.name)
                    .count();
                if others >= self.tenants.get(self.name)?.record.volumes_max as usize {
                    return Err(Failure::refused(
                        "a tenant has at most as many fence domains as it may have volumes",
                    )
                    .with_code(Code::OverQuota));
                }
                check_methods(it.members.values().flat_map(|member| &member.methods))?;
                self.own(it.volumes.iter_mut().chain([&mut it.name]))?;
                self.quorum(&mut it.quorum, it.volumes.first())
            }
            R::DomainSet(it) => self.own([&mut it.name]),
            R::DomainQuorum(it) => {
                self.own([&mut it.domain])?;
                let volumes = self
                    .ask(commands::DomainShow {
                        name: it.domain.clone(),
                    })?
                    .volumes;
                self.quorum(&mut it.quorum, volumes.first().map(|first| &first.volume))
            }
            R::DomainVolumeAdd(commands::DomainVolumeAdd { domain, volume })
            | R::DomainVolumeRemove(commands::DomainVolumeRemove { domain, volume }) => {
                self.own([domain, volume])
            }
            R::MemberAdd(commands::MemberAdd {
                domain, methods, ..
            })
            | R::Fence(commands::Fence {
                domain, methods, ..
            }) => check_methods(methods.iter()).and(self.own([domain])),
            other => Err(only_provider("do this").advise(format!(
                "only the provider can use the operation '{}'",
                other.definition().op()
            ))),
        }
    }
}
