//! Pure functions that compute what the fence domains require of a logical unit and of the portals.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use api::names::{Grantee, mistake};
use fencing::{Domain, FencedMember, Method};
use logical_unit::UnitPolicy;
use uuid::Uuid;
use volume_manager::Access;

/// The grantee that stands for the members of a domain in the grants of a volume.
pub fn grantee_of(domain: &str) -> String {
    Grantee::Domain(domain).to_string()
}

/// Computes the grants, fences and write limits that `domains` require on the volume with the UUID `volume`. `grants` are the
/// grants in that volume's record.
pub fn unit_policy<'a>(
    volume: Uuid,
    grants: &BTreeMap<String, Access>,
    domains: impl IntoIterator<Item = &'a Domain>,
) -> UnitPolicy {
    let mut policy = UnitPolicy::default();
    for domain in domains {
        let granted = grants.get(&grantee_of(&domain.name));
        if let Some(access) = granted {
            grant(&mut policy.grants, domain, *access);
        }
        if domain.mailbox == volume {
            grant(&mut policy.grants, domain, Access::Rw);
            policy.windows = Some(windows(domain));
        } else if !domain.volumes.contains(&volume) && granted.is_some() {
            let mut fences = UnitPolicy::default();
            fence(&mut fences, domain);
            policy.fenced_grantees.extend(fences.fenced);
            policy.heirs_of_grantees.extend(fences.heirs);
        }
        if domain.volumes.contains(&volume) {
            fence(&mut policy, domain);
            if domain.fence_on_preempt {
                policy.preempting_members = members_by_initiator(domain);
            }
        }
    }
    policy
}

fn members_by_initiator(domain: &Domain) -> BTreeMap<String, String> {
    let members = domain.members.iter();
    members
        .flat_map(|(name, member)| {
            member
                .initiators
                .iter()
                .map(|it| (it.clone(), name.clone()))
        })
        .collect()
}

fn grant(grants: &mut BTreeMap<String, Access>, domain: &Domain, access: Access) {
    for member in domain.members.values() {
        for initiator in &member.initiators {
            grants.insert(initiator.clone(), access);
        }
    }
}

/// Where each initiator may write in the mailbox: the slot of its member.
fn windows(domain: &Domain) -> BTreeMap<String, Range<u64>> {
    let members = domain.members.values();
    members
        .flat_map(|member| {
            // Every member has a valid slot. If one did not, the empty byte range would let it write nothing.
            let window = fencing::mailbox::slot_window_bytes(member.slot).unwrap_or(0..0);
            let initiators = member.initiators.iter();
            initiators.map(move |initiator| (initiator.clone(), window.clone()))
        })
        .collect()
}

/// The initiators that lose access when `member` is fenced.
///
/// Older versions accepted several initiator names in one string, and stored that string as one name. The fence covers each
/// initiator in such a string, except one that belongs to another member, because that member may have won the race.
pub fn names_to_fence(domain: &Domain, member: &str) -> BTreeSet<String> {
    let Some(member) = domain.members.get(member) else {
        return BTreeSet::new();
    };
    let mut names = member.initiators.clone();
    for found in member.initiators.iter().filter_map(|name| mistake(name)) {
        let free = found
            .candidates()
            .filter(|name| domain.member_of(name).is_none());
        names.extend(free.map(str::to_owned));
    }
    names
}

/// The initiators that get their access back when `member` is unfenced. An initiator is left out if it also belongs to another
/// member that is still fenced.
pub(super) fn names_to_unfence(domain: &Domain, member: &str) -> BTreeSet<String> {
    let stored = domain
        .members
        .get(member)
        .into_iter()
        .flat_map(|it| &it.initiators);
    let mut names: BTreeSet<String> = stored.cloned().collect();
    let lists: Vec<_> = names.iter().filter_map(|name| mistake(name)).collect();
    if !lists.is_empty() {
        names.extend(
            lists
                .iter()
                .flat_map(|it| it.candidates())
                .map(str::to_owned),
        );
        for other in domain.state.fenced.keys().filter(|other| *other != member) {
            names = &names - &names_to_fence(domain, other);
        }
    }
    names
}

fn fence(policy: &mut UnitPolicy, domain: &Domain) {
    if !planted::keeps(planted::Rule::FencesAtStart) {
        return;
    }
    let mut fenced: Vec<(&FencedMember, &String)> = domain
        .state
        .fenced
        .iter()
        .filter(|(name, _)| domain.members.contains_key(*name))
        .map(|(name, fenced)| (fenced, name))
        .collect();
    fenced.sort_by_key(|(fenced, _)| Reverse(fenced.epoch));
    for (fenced, member) in fenced {
        policy.fenced.extend(names_to_fence(domain, member));
        for heir in &fenced.heirs {
            if !policy.heirs.contains(heir) {
                policy.heirs.push(heir.clone());
            }
        }
        if fenced.proven == Some(Method::ReserveRelease) {
            policy.scsi2_owners = owners(domain);
        }
    }
}

/// The initiators of the members that are not fenced. They may own the volumes by SCSI-2 RESERVE while another member is fenced
/// with the method `reserve-release`.
pub(super) fn owners(domain: &Domain) -> Vec<String> {
    let members = domain.unfenced();
    members
        .flat_map(|(_, member)| member.initiators.iter().cloned())
        .collect()
}

/// Qualifies initiator names with the domain's tenant, as `TENANT/NAME`, because two tenants may use the same initiator name.
pub(super) fn full_names(domain: &Domain, initiators: &BTreeSet<String>) -> BTreeSet<String> {
    let owner = api::names::tenant::of(&domain.name);
    initiators
        .iter()
        .map(|name| api::names::tenant::join(owner, name))
        .collect()
}

/// The initiators whose logins are refused while `member` is fenced, each with the reason.
pub(super) fn refused(domain: &Domain, member: &str) -> BTreeMap<String, String> {
    let initiators = full_names(domain, &names_to_fence(domain, member)).into_iter();
    let reason = format!("{member} is fenced in domain {}", domain.name);
    initiators
        .map(|initiator| (initiator, reason.clone()))
        .collect()
}

/// The fenced members whose logins must be refused as soon as the daemon starts. Either the method `fabric` completed their
/// fence, or no method has succeeded yet and `fabric` is the first one to try.
pub(super) fn cut_off(domain: &Domain) -> BTreeSet<&str> {
    let cut = |fenced: &FencedMember| match &fenced.proven {
        Some(method) => *method == Method::Fabric,
        None => fenced.methods.first() == Some(&Method::Fabric),
    };
    let fenced = domain.state.fenced.iter();
    fenced
        .filter(|(_, fenced)| cut(fenced))
        .map(|(name, _)| name.as_str())
        .collect()
}

#[cfg(test)]
pub(super) mod tests {
    use fencing::{DomainState, FenceCause, Prefer, Secret};

    use super::*;

    fn fenced(epoch: u64, methods: &[Method], proven: Option<Method>) -> FencedMember {
        FencedMember {
            epoch,
            cause: FenceCause::Race,
            heirs: vec![format!("iqn.x:heir{epoch}"), "iqn.x:heir".into()],
            methods: methods.to_vec(),
            proven,
            incarnation: None,
        }
    }

    pub(in crate::domains) fn domain() -> Domain {
        let mut domain = Domain {
            uuid: Uuid::from_u128(1),
            name: "web".into(),
            volumes: BTreeSet::from([Uuid::from_u128(10)]),
            mailbox: Uuid::from_u128(11),
            members: BTreeMap::new(),
            quorum: None,
            prefer: Prefer::Largest,
            window_ms: 2000,
            fence_on_preempt: false,
            attempt_timeout_ms: 60_000,
            attempts: 2,
            secret: Secret::new([0; 32]),
            state: DomainState::default(),
        };
        for name in ["a", "b", "c"] {
            let initiators = [format!("iqn.x:{name}"), format!("iqn.x:{name}2")];
            domain
                .add_member(name, &initiators, 1, &[Method::Reservation])
                .unwrap();
        }
        domain.state.epoch = 5;
        domain
    }

    fn policy_of(volume: u128, grants: &[(&str, Access)], domain: &Domain) -> UnitPolicy {
        let grants = grants
            .iter()
            .map(|(name, access)| ((*name).to_owned(), *access));
        unit_policy(Uuid::from_u128(volume), &grants.collect(), [domain])
    }

    #[test]
    fn a_fence_is_for_the_volumes_of_the_domain_and_the_newest_heirs_come_first() {
        let mut domain = domain();
        let once = [Method::Reservation];
        let state = &mut domain.state.fenced;
        state.insert("a".into(), fenced(3, &once, None));
        state.insert("b".into(), fenced(4, &once, Some(Method::Reservation)));
        let policy = policy_of(10, &[], &domain);
        let names = ["iqn.x:a", "iqn.x:a2", "iqn.x:b", "iqn.x:b2"].map(String::from);
        assert_eq!(policy.fenced, BTreeSet::from(names));
        assert_eq!(policy.heirs, ["iqn.x:heir4", "iqn.x:heir", "iqn.x:heir3"]);
        assert!(policy.scsi2_owners.is_empty());
        for other in [11, 12] {
            let policy = policy_of(other, &[], &domain);
            assert!(policy.fenced.is_empty(), "{other}");
        }
    }

    #[test]
    fn a_fence_also_covers_each_volume_that_is_granted_to_the_domain_except_the_mailbox() {
        let mut domain = domain();
        let fence = fenced(3, &[Method::Reservation], None);
        domain.state.fenced.insert("a".into(), fence);
        for (volume, access, names) in [
            (12, Access::Rw, 2),
            (12, Access::Ro, 2),
            (12, Access::None, 2),
            (11, Access::Rw, 0),
        ] {
            let policy = policy_of(volume, &[("domain:web", access)], &domain);
            assert_eq!(policy.fenced_grantees.len(), names, "{volume} {access:?}");
            assert_eq!(policy.heirs_of_grantees.len(), names);
        }
    }

    #[test]
    fn grants_to_a_domain_are_those_of_its_members() {
        let domain = domain();
        let grants = [("domain:web", Access::Ro), ("domain:other", Access::Rw)];
        let policy = policy_of(12, &grants, &domain);
        assert_eq!(policy.grants.len(), 6);
        assert!(policy.grants.values().all(|access| *access == Access::Ro));
        assert!(policy.windows.is_none());
    }

    #[test]
    fn the_mailbox_is_for_the_members_and_each_writes_its_own_slot() {
        let domain = domain();
        let policy = policy_of(11, &[], &domain);
        assert_eq!(policy.grants.get("iqn.x:b2"), Some(&Access::Rw));
        let windows = policy.windows.unwrap();
        assert_eq!(windows["iqn.x:a"], windows["iqn.x:a2"]);
        assert!(windows["iqn.x:a"].end <= windows["iqn.x:b"].start);
    }

    #[test]
    fn the_others_own_the_volumes_while_reserve_release_stands() {
        let mut domain = domain();
        let methods = [Method::ReserveRelease];
        let proven = fenced(3, &methods, Some(Method::ReserveRelease));
        domain.state.fenced.insert("a".into(), proven);
        let policy = policy_of(10, &[], &domain);
        assert_eq!(
            policy.scsi2_owners,
            ["iqn.x:b", "iqn.x:b2", "iqn.x:c", "iqn.x:c2"]
        );
    }

    #[test]
    fn logins_are_refused_where_fabric_stands_or_was_under_way() {
        let mut domain = domain();
        let both = [Method::Fabric, Method::Reservation];
        let last = [Method::Reservation, Method::Fabric];
        let state = &mut domain.state.fenced;
        state.insert("a".into(), fenced(1, &both, None));
        state.insert("b".into(), fenced(2, &last, Some(Method::Fabric)));
        state.insert("c".into(), fenced(3, &last, None));
        assert_eq!(cut_off(&domain), BTreeSet::from(["a", "b"]));
        let done = fenced(1, &both, Some(Method::Reservation));
        domain.state.fenced.insert("a".into(), done);
        assert_eq!(cut_off(&domain), BTreeSet::from(["b"]));
    }
}
