//! The commands that set, remove and list grants.

pub(super) mod aliases;
mod certificates;
mod connection;
mod guests;
pub(super) mod names;
mod nvme;
mod session;
mod users;

use std::sync::{Arc, Mutex};

use api::events::{Event, Operator};
use api::failure::{Code, Failure};
use api::model::{AccessRight, Grant, GrantInForce, Grants, KeyLeft, TokenRole};
use api::names::{Grantee, grantee};
use credentials::Credentials;
use disks::disk::Disk;
use event_log::repeats::Repeats;
use logical_unit::{FenceError, Target};
use portals::Service;
use tenants::Tenants;
use volume_manager::{Access, Pool, Volume as PoolVolume};

use super::Operations;
use crate::audit::{Audit, key_text};
use crate::certificates::Certificates;
use crate::domains::Domains;
use crate::domains::policy::names_to_fence;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::serving::Serving;
use crate::threads::Threads;

pub(super) fn right(access: Access) -> AccessRight {
    match access {
        Access::None => AccessRight::None,
        Access::Ro => AccessRight::ReadOnly,
        Access::Rw => AccessRight::ReadWrite,
    }
}

pub(super) fn access(right: AccessRight) -> Access {
    match right {
        AccessRight::None => Access::None,
        AccessRight::ReadOnly => Access::Ro,
        AccessRight::ReadWrite => Access::Rw,
    }
}

/// Returns a warning if a Windows guest could not see this LUN. Windows sees only LUNs 0 to 254. NVMe hosts have no such limit.
fn lun_warning(lun: u16, initiator: &str, access: AccessRight) -> Option<String> {
    (lun >= 255 && access != AccessRight::None && !initiator.starts_with("nqn.")).then(|| {
        format!(
            "the volume has LUN {lun}, and Windows sees only LUNs up to 254; for a Windows guest, create a volume or a clone with a \
             free LUN below 255 (--lun)"
        )
    })
}

api::handles! { Operations (self, operator, sink):
    Grant { volume, initiator, access, only } => self.access.grant(&volume, &initiator, access, only, operator),
    GrantRemove { volume, initiator } => self.access.grant_remove(&volume, &initiator, operator),
    Grants { volume } => self.access.grants(&volume),
    GrantsOfAll { after, limit } => api::page::page(self.access.grants_of_all()?, |of| of.volume.clone(), after.as_deref(), limit),
    GrantsTo { initiator } => self.access.grants_to(&initiator),
}

/// The commands that show and control who may use a volume: grants, sessions and certificates.
pub(crate) struct AccessOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    target_name: String,
    target: Arc<Target<Disk>>,
    serving: Arc<Serving>,
    service: Arc<Service<Disk>>,
    domains: Arc<Domains>,
    tenants: Arc<Tenants>,
    credentials: Arc<Credentials>,
    certificates: Arc<Certificates>,

    /// The target name of a pool that was restored from a backup. The daemon uses it after its next restart.
    restored_name: Mutex<Option<String>>,
    /// For each token that expires, when a warning about that was last written to the event log.
    token_warnings: Mutex<Repeats>,
}

impl AccessOps {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            target_name: context.target_name.clone(),
            target: Arc::clone(&context.target),
            serving: Arc::clone(&context.serving),
            service: Arc::clone(&context.service),
            domains: Arc::clone(&context.domains),
            tenants: Arc::clone(&context.tenants),
            credentials: Arc::clone(&context.credentials),
            certificates: Arc::clone(&context.certificates),
            restored_name: Default::default(),
            token_warnings: Mutex::new(Repeats::new(crate::certificates::REST)),
        })
    }

    /// Sets the access of `initiator` to the volume `name`. The grant is committed to the pool first, and then applied to the
    /// logical unit. After a successful return, no initiator that lost access has I/O in flight.
    pub(super) fn grant(
        &self,
        name: &str,
        initiator: &str,
        access: AccessRight,
        is_exclusive: bool,
        operator: &Operator,
    ) -> Result<Grant, Failure> {
        let initiator = grantee(initiator).map_err(Failure::usage)?;
        let _shared = self.locks.shared()?;
        let held = self.serving.hold_named(name)?;
        self.check_mailbox(held.volume(), operator)?;
        super::replica::check_not_replica(held.volume(), "change its grants")?;
        if let Grantee::Domain(domain) = Grantee::parse(&initiator) {
            self.domains.find(domain)?;
            super::tenant::check_same_owner(name, domain)?;
        }
        self.check_one_name(held.volume(), &initiator)?;
        let unknown = self.is_unknown(held.volume(), &initiator);
        let record = held.volume().record();
        if let Some(host) = self
            .host_in_other_case(name, &initiator)
            .filter(|_| !record.grants.contains_key(&initiator))
        {
            return Err(Failure::wrong_state(format!(
                "the connected host is {host}, not {initiator}"
            ))
            .advise("NQNs are case-sensitive: use the name that 'ringfence session list' shows"));
        }
        if record.is_view() && access == AccessRight::ReadWrite {
            return Err(Failure::wrong_state(format!(
                "volume {name} is a read-only view of a snapshot"
            ))
            .advise("grant 'ro', or create a clone without --view"));
        }
        if record.incomplete && access != AccessRight::None {
            return Err(explain(
                &volume_manager::pool::SnapshotError::Receiving {
                    volume: name.to_owned(),
                }
                .into(),
            ));
        }
        if is_exclusive {
            check_alone(held.volume(), &initiator, access)?;
            // An earlier command may have taken another initiator's access away, and failed before that initiator's I/O had
            // ended. Wait for such I/O now, so that it cannot overlap the exclusive access.
            held.bring_in_line()?;
            if let Some(reason) = lookup::volume(&self.pool, name)?.writes_refused() {
                return Err(
                    Failure::refused(FenceError::WriteMayLand(reason).to_string())
                        .with_code(Code::TryAgain)
                        .advise("fix the devices of the volume, then run the same command again"),
                );
            }
        }
        let _acting = self.audit.acting(name, operator);
        let wanted = self::access(access);
        let pool = Arc::clone(&self.pool);
        let (owned, to) = (name.to_owned(), initiator.clone());
        self.threads
            .on_control(move || async move { pool.grant(&owned, &to, wanted).await })?
            .map_err(|error| explain(&error))?;
        let adopted = held.bring_in_line();
        self.audit.log().record(Event::GrantChanged {
            volume: name.to_owned(),
            initiator: initiator.clone(),
            access: access.to_string(),
            by: operator.clone(),
        });
        adopted?;
        let volume = lookup::volume(&self.pool, name)?;
        // If the grant may have taken access away, check that no earlier write can still reach the disk. A grant of `rw` takes
        // nothing away.
        if access != AccessRight::ReadWrite {
            check_no_write_is_left(&volume)?;
        }
        let narrower = Grantee::parse(&initiator)
            .prefix()
            .map(|prefix| self.narrower(&volume, prefix));
        let narrower = narrower.into_iter().flatten();
        let exceptions = narrower.filter(|(_, granted, _)| *granted > wanted);
        let exceptions = exceptions.map(|(initiator, ..)| initiator).collect();
        let keys_left = match access {
            AccessRight::None => self.keys_left(&volume),
            AccessRight::ReadOnly | AccessRight::ReadWrite => Vec::new(),
        };
        let literal = volume
            .record()
            .literal_patterns()
            .any(|(name, _)| name == initiator);
        let warnings = lun_warning(record.public_lun(), &initiator, access);
        Ok(Grant {
            warnings: warnings.into_iter().collect(),
            volume: name.to_owned(),
            initiator,
            access,
            literal,
            exceptions,
            keys_left,
            unknown,
        })
    }

    /// Removes a grant. A more general grant, such as one to a prefix or to `*`, then applies, and it may allow less. So this
    /// function waits for the I/O in flight of initiators that lose access, as [`AccessOps::grant`] does.
    pub(super) fn grant_remove(
        &self,
        name: &str,
        initiator: &str,
        operator: &Operator,
    ) -> Result<Grants, Failure> {
        let initiator = grantee(initiator).map_err(Failure::usage)?;
        let _shared = self.locks.shared()?;
        let held = self.serving.hold_named(name)?;
        self.check_mailbox(held.volume(), operator)?;
        self.check_fence_stays(held.volume(), &initiator)?;
        let _acting = self.audit.acting(name, operator);
        let before = grants_of(held.volume()).grants;
        let exists = before.iter().any(|grant| grant.initiator == initiator);
        let pool = Arc::clone(&self.pool);
        let (owned, to) = (name.to_owned(), initiator.clone());
        self.threads
            .on_control(move || async move { pool.forget_grant(&owned, &to).await })?
            .map_err(|error| explain(&error))?;
        let adopted = held.bring_in_line();
        if exists {
            self.audit.log().record(Event::GrantRemoved {
                volume: name.to_owned(),
                initiator: initiator.clone(),
                by: operator.clone(),
            });
        }
        adopted?;
        let volume = lookup::volume(&self.pool, name)?;
        check_no_write_is_left(&volume)?;
        if !exists {
            return Err(
                Failure::not_found(format!("volume {name} has no grant to {initiator}")).advise(
                    format!("'{}' lists its grants", advice::command!("grants {}", name)),
                ),
            );
        }
        Ok(grants_of(&volume))
    }

    /// Refuses to remove the grant to a domain if a fenced member has another grant. A fence covers a volume outside the domain
    /// only through the domain's grant.
    fn check_fence_stays(&self, volume: &PoolVolume<Disk>, grantee: &str) -> Result<(), Failure> {
        let record = volume.record();
        let running = match Grantee::parse(grantee) {
            Grantee::Domain(name) if record.grants.contains_key(grantee) => self.domains.find(name),
            _ => return Ok(()),
        };
        let domain = running.ok().map(|it| it.domain());
        let Some(domain) = domain.filter(|it| !it.volumes.contains(&record.uuid)) else {
            return Ok(());
        };
        let has_grant = |member: &&String| {
            let initiators = names_to_fence(&domain, member);
            (initiators.iter()).any(|it| record.access_of(it) != Access::None)
        };
        let Some(member) = domain.state.fenced.keys().find(has_grant) else {
            return Ok(());
        };
        Err(Failure::wrong_state(format!(
            "{member} is fenced in domain {}, and its other grant would let it access {} again",
            domain.name, record.name
        ))
        .advise(format!(
            "to end the domain's access and keep the fence, run: {}",
            advice::command!("grant {} {} none", record.name, grantee)
        )))
    }

    /// Refuses a token with the role `volumes` if `volume` is the mailbox of a fence domain. That role must not change the grants
    /// of a mailbox.
    fn check_mailbox(&self, volume: &PoolVolume<Disk>, operator: &Operator) -> Result<(), Failure> {
        let Operator::Token { token, .. } = operator else {
            return Ok(());
        };
        if self.domains.is_mailbox(volume)
            && self
                .credentials
                .tokens
                .has(token, |role| role == TokenRole::Volumes)
        {
            return Err(
                Failure::refused("the grants of a mailbox require the role operate")
                    .with_code(Code::NotPermitted),
            );
        }
        Ok(())
    }

    /// Returns the grants that override the grant to `prefix` for some of its initiators. Each tuple has the initiator or the
    /// longer prefix, its access, and the name of the grant that gives this access.
    fn narrower(&self, volume: &PoolVolume<Disk>, prefix: &str) -> Vec<(String, Access, String)> {
        let (record, policy) = (volume.record(), self.target.policy(volume.uuid()));
        let named = record.grants.iter();
        let named = named.map(|(name, access)| (name.clone(), *access, name.clone()));
        let members = policy.grants.iter();
        let members = members.filter(|(name, _)| !record.grants.contains_key(*name));
        let members =
            members.map(|(name, access)| (name.clone(), *access, self.domain_grant(volume, name)));
        let longer = record
            .prefix_grants
            .iter()
            .filter(|(other, _)| *other != prefix);
        let longer =
            longer.map(|(other, access)| (format!("{other}*"), *access, format!("{other}*")));
        let all = named.chain(members).chain(longer);
        all.filter(|(name, ..)| name.starts_with(prefix)).collect()
    }

    /// Returns, for each volume, the grants that apply to initiators with this prefix. The general grant comes first, followed by
    /// the more specific ones.
    fn grants_to_prefix(&self, prefix: &str) -> Vec<GrantInForce> {
        let mut grants = Vec::new();
        for volume in self.pool.volumes() {
            let (record, policy) = (volume.record(), self.target.policy(volume.uuid()));
            let general = match record.prefix_grant(prefix) {
                Some((shorter, access)) => Some((access, Grantee::Prefix(shorter).to_string())),
                None => record
                    .grants
                    .get("*")
                    .map(|access| (*access, "*".to_owned())),
            };
            let general = general
                .map(|(access, through)| (Grantee::Prefix(prefix).to_string(), access, through));
            let all = general.into_iter().chain(self.narrower(&volume, prefix));
            grants.extend(all.map(|(initiator, access, through)| GrantInForce {
                volume: record.name.clone(),
                access: right(access),
                through,
                fenced: policy.is_fenced(&initiator),
                initiator,
            }));
        }
        grants
    }

    /// Returns the registrations of initiators that have no access to the volume. Such an initiator keeps any reservation that it
    /// holds, and so can still lock other initiators out.
    fn keys_left(&self, volume: &PoolVolume<Disk>) -> Vec<KeyLeft> {
        let unit = self.target.logical_unit(volume.lun());
        let Some(reservations) = unit.and_then(|unit| unit.reservations()) else {
            return Vec::new();
        };
        let state = &reservations.persistent;
        let registrants = state.registrants.iter();
        let left = registrants.filter(|(nexus, _)| {
            lookup::access_of(&self.target, volume, &nexus.initiator.name) == Access::None
        });
        left.map(|(nexus, registrant)| KeyLeft {
            key: key_text(registrant.key),
            initiator: nexus.initiator.name.to_string(),
            holder: state.is_holder(nexus),
        })
        .collect()
    }

    pub(super) fn grants_of_all(&self) -> Result<Vec<Grants>, Failure> {
        let volumes = self.pool.volumes();
        let grants = volumes.iter().map(|volume| grants_of(volume));
        Ok(grants.collect())
    }

    /// Returns the grant that applies to `initiator` on each volume, including grants of `none`. For a fence domain or `*`, it
    /// returns only the grants to exactly that grantee.
    pub(super) fn grants_to(&self, initiator: &str) -> Result<Vec<GrantInForce>, Failure> {
        let initiator = grantee(initiator).map_err(Failure::usage)?;
        let grants = match Grantee::parse(&initiator).prefix() {
            Some(prefix) => self.grants_to_prefix(prefix),
            None => self.grants_to_name(&initiator),
        };
        // Refuse a malformed name, such as several names pasted as one, unless a grant or a session has exactly that name. The
        // operator would otherwise think that the result applies to each of the pasted names.
        if grants.iter().all(|grant| grant.through != initiator)
            && api::names::mistake(&initiator).is_some()
            && self
                .service
                .sessions()
                .iter()
                .all(|it| it.initiator != initiator)
        {
            names::check_new([&initiator])?;
        }
        Ok(grants)
    }

    /// Returns the grant that applies to `initiator` on each volume. The grants are read from the pool's records and not from the
    /// logical units, because a volume has no logical unit while it is being reopened. A client that lists the grants in order to
    /// revoke them must not miss such a volume.
    fn grants_to_name(&self, initiator: &str) -> Vec<GrantInForce> {
        let is_one = !matches!(
            Grantee::parse(initiator),
            Grantee::Everyone | Grantee::Domain(_)
        );
        let mut grants = Vec::new();
        for volume in self.pool.volumes() {
            let (record, policy) = (volume.record(), self.target.policy(volume.uuid()));
            let own = record
                .grants
                .get(initiator)
                .map(|access| (*access, initiator.to_owned()));
            let of_domain = || {
                Some((
                    *policy.grants.get(initiator)?,
                    self.domain_grant(&volume, initiator),
                ))
            };
            let of_prefix = || {
                record
                    .prefix_grant(initiator)
                    .map(|(prefix, access)| (access, Grantee::Prefix(prefix).to_string()))
            };
            let of_everyone = || {
                record
                    .grants
                    .get("*")
                    .map(|access| (*access, "*".to_owned()))
            };
            let found = match is_one {
                true => own
                    .or_else(of_domain)
                    .or_else(of_prefix)
                    .or_else(of_everyone),
                false => own,
            };
            grants.extend(found.map(|(access, through)| GrantInForce {
                volume: record.name.clone(),
                access: right(match record.is_view() {
                    true => access.min(Access::Ro),
                    false => access,
                }),
                through,
                fenced: policy.is_fenced(initiator),
                initiator: initiator.to_owned(),
            }));
        }
        grants
    }

    /// Returns the grantee `domain:NAME` of the fence domain that `initiator` is a member of.
    fn domain_grant(&self, volume: &PoolVolume<Disk>, initiator: &str) -> String {
        let member = self.domains.member_of(volume.record().tenant(), initiator);
        let domain = member
            .as_ref()
            .and_then(|(member, _)| Some(member.rsplit_once('/')?.0));
        Grantee::Domain(domain.unwrap_or_default()).to_string()
    }

    pub(super) fn grants(&self, name: &str) -> Result<Grants, Failure> {
        let volume = lookup::volume(&self.pool, name)?;
        Ok(grants_of(&volume))
    }
}

/// Refuses an exclusive grant to `initiator` while any other grant gives access to the volume. If `initiator` is a prefix, a
/// grant to a name that starts with this prefix counts as another grant too.
fn check_alone(
    volume: &PoolVolume<Disk>,
    initiator: &str,
    access: AccessRight,
) -> Result<(), Failure> {
    if access == AccessRight::None || Grantee::parse(initiator) == Grantee::Everyone {
        return Err(Failure::usage(
            "an exclusive grant gives 'rw' or 'ro' to an initiator, a prefix or a fence domain",
        ));
    }
    let Grants { volume, mut grants } = grants_of(volume);
    grants.retain(|grant| {
        grant.access != AccessRight::None && (grant.initiator != initiator || grant.literal)
    });
    if grants.is_empty() {
        return Ok(());
    }
    let others = api::names::first_few(grants.iter().map(|grant| grant.initiator.as_str()));
    Err(
        Failure::refused(format!("volume {volume} is also granted to {others}"))
            .with_code(Code::InUse)
            .advise(format!(
                "remove those grants first: {}",
                advice::command!("grant {} INITIATOR --remove", volume)
            )),
    )
}

/// Fails if a write of an initiator that has lost access could still reach the disk.
fn check_no_write_is_left(volume: &PoolVolume<Disk>) -> Result<(), Failure> {
    let Some(reason) = volume.writes_refused() else {
        return Ok(());
    };
    let error = FenceError::WriteMayLand(reason);
    Err(Failure::failed(format!(
        "the grant has changed and applies to new commands, but {error}"
    ))
    .advise("fix the devices of the volume, then run the same command again"))
}

fn grants_of(volume: &PoolVolume<Disk>) -> Grants {
    let record = volume.record();
    let grant = |initiator: &str, access| Grant {
        volume: record.name.clone(),
        initiator: initiator.to_owned(),
        access,
        literal: Grantee::parse(initiator).is_pattern(),
        exceptions: Vec::new(),
        keys_left: Vec::new(),
        unknown: false,
        warnings: Vec::new(),
    };
    let named = record.grants.iter();
    let mut grants: Vec<Grant> = named
        .map(|(initiator, access)| grant(initiator, right(*access)))
        .collect();
    grants.extend(record.prefix_grants.iter().map(|(prefix, access)| Grant {
        literal: false,
        ..grant(&Grantee::Prefix(prefix).to_string(), right(*access))
    }));
    // Always list the default (no access for `*`), so that nobody thinks that unlisted initiators have access.
    if !record.grants.contains_key("*") {
        grants.push(grant("*", AccessRight::None));
    }
    grants.sort_by_key(|grant| (grant.initiator != "*", grant.initiator.clone()));
    Grants {
        volume: record.name.clone(),
        grants,
    }
}
