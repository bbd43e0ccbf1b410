//! Health warnings about guests that could not be fenced if their cluster split now, or that could not fence other guests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::health::Level;
use api::model::{Domain, DomainMember};
use api::names::first_few;
use cluster::active::with_reasons;
use disks::disk::Disk;
use logical_unit::Target;
use monitoring::health::Finding;
use reservation::{Identity, State};
use volume_manager::Pool;

use super::lost_fences::fenced_on_preempt;
use crate::audit::key_text;

/// How long the warning of [`outside`] is delayed, so that an operator has time to put the volumes of a new cluster into a fence
/// domain.
const SETUP: Duration = Duration::from_secs(60);

fn few<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    first_few(Vec::from_iter(names).into_iter().map(String::as_str))
}

/// Who writes to a domain's volumes and who has keys on them. This shows the gaps in the domain's fencing.
#[derive(Default)]
struct Gaps {
    /// The initiators that write to a volume or have a key on it, but belong to no member.
    outsiders: BTreeSet<String>,
    /// For each member that is not fenced, the volumes that it writes to.
    written: BTreeMap<String, BTreeSet<String>>,
    /// The members that are registered on at least one of the domain's volumes that has a reservation. One such registration is
    /// enough, because a preempt of it fences the member on all volumes of the domain.
    registered: BTreeSet<String>,
    /// For each reservation key, the members that have registered with it.
    owners: BTreeMap<String, BTreeSet<String>>,
}

impl Gaps {
    fn note(&mut self, domain: &Domain, volume: &str, writers: &BTreeSet<String>, keys: &State) {
        let member_of = |name: &str| -> Option<&DomainMember> {
            let mut members = domain.members.iter();
            members.find(|it| it.initiators.iter().any(|it| it == name))
        };
        let outsiders = writers.iter().filter(|it| member_of(it).is_none());
        self.outsiders.extend(outsiders.cloned());
        if !domain.fence_on_preempt {
            return;
        }
        for (nexus, registrant) in &keys.registrants {
            let name = &*nexus.initiator.name;
            let Some(DomainMember { member, .. }) = member_of(name) else {
                self.outsiders.insert(name.to_owned());
                continue;
            };
            self.registered
                .extend(keys.reservation.as_ref().map(|_| member.clone()));
            let owners = self.owners.entry(key_text(registrant.key)).or_default();
            owners.insert(member.clone());
        }
        for writer in writers.iter().filter_map(|it| member_of(it)) {
            if writer.fence.is_none() {
                let volumes = self.written.entry(writer.member.clone()).or_default();
                volumes.insert(volume.to_owned());
            }
        }
    }

    fn findings(self, domain: &str) -> Vec<Finding> {
        let mut found = Vec::new();
        if let Some(first) = self.outsiders.first() {
            let what = format!(
                "domain {domain} cannot fence {}: such an initiator writes to its volumes or has a key there, but is no member",
                few(&self.outsiders)
            );
            found.push(Finding::new("member-missing", domain, Level::Warning, what).advise(format!(
                "if a node no longer has that name, remove its key with 'ringfence keys remove'; if it is a node's new name, remove \
                 that member, and add it again with '{}'; add a new node in the same way",
                advice::command!("domain member add {} MEMBER --initiator {}", domain, first)
            )));
        }
        let mut unregistered = self.written;
        unregistered.retain(|member, _| !self.registered.contains(member));
        if !unregistered.is_empty() {
            let what = format!(
                "fence_scsi and fence_mpath would report success without fencing {}: such a member of domain {domain} writes to {}, \
                 and has no key on a reserved volume",
                few(unregistered.keys()),
                few(BTreeSet::from_iter(unregistered.values().flatten()))
            );
            found.push(Finding::new("member-unregistered", domain, Level::Critical, what).advise(
                "let each running node register again ('stonith_admin --unfence NODE' under Pacemaker)",
            ));
        }
        if let Some((key, members)) = self.owners.iter().find(|(_, it)| it.len() > 1) {
            let what = format!(
                "the members {} of domain {domain} have the same key {key}, so a preempt can fence none of them",
                few(members)
            );
            found.push(Finding::new("key-shared", domain, Level::Critical, what).advise(
                "give each node a key of its own (reservation_key in multipath.conf), and let it register again",
            ));
        }
        found
    }
}

/// Returns the problems that would prevent a domain from fencing a guest that uses its volumes.
pub(super) fn in_domain(domain: &Domain, pool: &Pool<Disk>, target: &Target<Disk>) -> Vec<Finding> {
    let (mut found, mut gaps) = (Vec::new(), Gaps::default());
    for name in domain.volumes.iter().map(|it| &it.volume) {
        let volume = pool.volume(name).ok();
        let Some(unit) = volume.and_then(|it| target.logical_unit(it.lun())) else {
            continue;
        };
        let Some(keys) = unit.reservations().map(|it| it.persistent) else {
            continue;
        };
        gaps.note(domain, name, &unit.writers(), &keys);
        // A domain with `--fence-on-preempt` sets `--registrants initiator` on its volumes. That setting is stored with the keys,
        // so it can be lost when `keys recover` restores an older copy of the keys.
        if domain.fence_on_preempt && keys.identity == Identity::Session {
            let what = format!(
                "volume {name} has lost the setting --registrants initiator, which its fence domain needs"
            );
            found.push(
                Finding::new("volume-registrants", name, Level::Warning, what).advise(format!(
                    "when the guests have registered again, run '{}'",
                    advice::command!("volume set {} --registrants initiator", name)
                )),
            );
        }
    }
    found.extend(gaps.findings(&domain.name));
    found
}

/// Whether several initiators share a reservation in the way that `fence_scsi` and `fence_mpath` set it up. The keys of
/// `fence_scsi` have 32 bits, and those of `fence_mpath` are usually small too. Windows initiators are excluded, because a
/// Windows cluster resolves a split itself.
fn is_of_stock_agents(keys: &State) -> bool {
    let kind = keys.reservation.as_ref().map(|it| it.kind);
    let names = BTreeSet::from_iter(keys.registrants.keys().map(|it| &*it.initiator.name));
    kind.is_some_and(|it| it.is_registrants_only() || it.is_all_registrants())
        && names.len() > 1
        && names
            .iter()
            .all(|it| !it.starts_with("iqn.1991-05.com.microsoft:"))
        && keys.registrants.values().all(|it| it.key.0 >> 32 == 0)
}

/// Warns about volumes that `fence_scsi` or `fence_mpath` use outside any domain with `--fence-on-preempt`. In a split, both
/// sides could then win.
pub(super) fn outside(domains: &[Domain], target: &Target<Disk>) -> Option<Finding> {
    let sessions = target.sessions();
    let units = sessions.iter().flat_map(|it| it.logical_units());
    let units = BTreeMap::from_iter(units.map(|it| (it.volume().lun(), it)));
    let shared = units.values().filter(|unit| {
        let keys = unit.reservations();
        keys.is_some_and(|it| is_of_stock_agents(&it.persistent))
    });
    let mut volumes = BTreeSet::from_iter(shared.map(|it| it.volume().record().name.clone()));
    for decided in fenced_on_preempt(domains) {
        volumes.remove(decided);
    }
    let what = format!(
        "several initiators share the reservation of {}, and no domain decides their preempts: in a split, the fenced node can \
         register again and fence the winner",
        few(&volumes)
    );
    let finding = Finding::new("split-undecided", "", Level::Warning, what).advise(
        "put the cluster's volumes into a fence domain with --fence-on-preempt ('ringfence domain create' or 'ringfence domain set'; \
         docs/operators/pacemaker.md)",
    );
    (!volumes.is_empty()).then(|| finding.after(SETUP))
}

/// Warns about the domain members whose fence agent `fence_ringfence` could not make a request to the pool. `unable` has the
/// reason for each such member.
pub(super) fn agents(unable: BTreeMap<String, String>) -> Option<Finding> {
    let what = format!("these members cannot fence: {}", with_reasons(unable)?);
    Some(Finding::new("members-cannot-fence", "", Level::Warning, what).advise(
        "give each a certificate with 'ringfence client pacemaker' (after 'ringfence certificate accept', if it is refused); one from \
         version 0.4.0 is known once its node has used it; for the option ip, use a pool address and let the agent run once, or list \
         all servers there and with 'ringfence client pacemaker --address'; if the cluster no longer uses fence_ringfence, run \
         'ringfence certificate revoke' for each member",
    ))
}
