//! Detects mistyped initiator names. Revoking access from a name that no guest has stops nobody, so the operator must be told.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::failure::Failure;
use api::health::Level;
use api::model::Domain;
use api::names::{Grantee, comment_in, first_few, mistake, tenant};
use disks::disk::Disk;
use monitoring::health::Finding;
use volume_manager::Volume;
use volume_manager::pool::ChangedVolumes;

use super::AccessOps;
use crate::operations::lock;

/// Remembers which volumes have a grant to a malformed initiator name. Each health inspection then has to read only these volumes
/// and those that have changed.
pub(in crate::operations) struct MistakenGrants {
    changed: ChangedVolumes,
    luns: BTreeSet<u16>,
}

impl MistakenGrants {
    pub(in crate::operations) fn new(changed: ChangedVolumes) -> Self {
        Self {
            changed,
            luns: BTreeSet::new(),
        }
    }
}

/// Refuses the initiator names of a new object if one is malformed, for example several names pasted as one.
pub(in crate::operations) fn check_new<'a>(
    names: impl IntoIterator<Item = &'a String>,
) -> Result<(), Failure> {
    for name in names {
        if let Some(found) = mistake(api::pasted::pasted_initiator(name)) {
            return Err(Failure::usage(format!("{name:?}: {}", found.why)));
        }
    }
    Ok(())
}

impl AccessOps {
    /// The names of the initiators that are logged in to the target of `owner`.
    fn names_logged_in(&self, owner: Option<&str>) -> BTreeSet<String> {
        let sessions = self.service.sessions().into_iter();
        let own = sessions.filter(|session| session.tenant.as_deref() == owner);
        own.map(|session| session.initiator).collect()
    }

    fn registered_on(&self, volume: &Volume<Disk>) -> BTreeSet<String> {
        let unit = self.target.logical_unit(volume.lun());
        unit.and_then(|unit| unit.registered_initiators())
            .unwrap_or_default()
    }

    /// Whether an initiator with this name is logged in, or is registered on the volume. Such a name is accepted even if it looks
    /// malformed: a guest chooses its own name, and it must be possible to lock out any guest.
    fn is_real(&self, volume: &Volume<Disk>, name: &str) -> bool {
        self.names_logged_in(volume.record().tenant())
            .contains(name)
            || self.registered_on(volume).contains(name)
    }

    /// Refuses a grant to a malformed name, such as a list of names, unless an initiator really has that name.
    pub(super) fn check_one_name(&self, volume: &Volume<Disk>, name: &str) -> Result<(), Failure> {
        let record = volume.record();
        let is_wrapped = || {
            let joined = name.replace(' ', "");
            joined != name && (record.grants.contains_key(&joined) || self.is_real(volume, &joined))
        };
        let why = match mistake(name) {
            Some(found) => found.why,
            None if !record.grants.contains_key(name) && is_wrapped() => {
                "the name has a space that the initiator's name does not have; remove the space"
            }
            None => return Ok(()),
        };
        if self.is_real(volume, name) {
            return Ok(());
        }
        let failure = Failure::usage(format!("{name:?}: {why}"));
        Err(match record.grants.contains_key(name) {
            true => failure.advise(format!(
                "then remove the old grant: {}",
                advice::command!("grant {} {} --remove", record.name, name)
            )),
            false => failure,
        })
    }

    /// Whether `name` may be mistyped: it is the name of a single initiator, and that initiator has no session, and no grant or
    /// registration on the volume.
    pub(super) fn is_unknown(&self, volume: &Volume<Disk>, name: &str) -> bool {
        Grantee::parse(name).is_initiator()
            && !volume.record().grants.contains_key(name)
            && !self.target.policy(volume.uuid()).grants.contains_key(name)
            && !self.is_real(volume, name)
    }

    /// Returns those initiator names of `member` that may be mistyped. Such a name has no session, and no registration or grant
    /// of its own on any volume of the domain.
    pub(in crate::operations) fn unknown_initiators(
        &self,
        domain: &fencing::Domain,
        member: &str,
    ) -> Vec<String> {
        // Report nothing for a member that is already fenced. The fence has removed its registrations and perhaps its sessions,
        // so their absence does not show that a name is mistyped.
        if domain.is_fenced(member) {
            return Vec::new();
        }
        let mut unknown = crate::domains::policy::names_to_fence(domain, member);
        let logged_in = self.names_logged_in(tenant::of(&domain.name));
        // Skip malformed names, such as a list of names that was stored as one. `names_to_fence` also returns each name in such a
        // list, and those names are checked.
        unknown.retain(|name| !logged_in.contains(name) && mistake(name).is_none());
        for uuid in &domain.volumes {
            if unknown.is_empty() {
                break;
            }
            if let Some(volume) = self.pool.volume_with(*uuid) {
                let (record, registered) = (volume.record(), self.registered_on(&volume));
                unknown
                    .retain(|name| !record.grants.contains_key(name) && !registered.contains(name));
            }
        }
        unknown.into_iter().collect()
    }

    /// Reports malformed names of grantees, members and the target, which an older version or a restore may have stored. Also
    /// reports a restored target name that is not in use yet.
    pub(in crate::operations) fn name_findings(
        &self,
        known: &mut MistakenGrants,
        domains: &[Domain],
    ) -> Vec<Finding> {
        let mut found = Vec::from_iter(self.mistaken_grants(known));
        found.extend(domains.iter().flat_map(mistaken_members));
        found.extend(
            self.restored_target()
                .or_else(|| commented_target(&self.target_name)),
        );
        found
    }

    /// Remembers the target name of a restored pool. Health reports a problem until the daemon is restarted with that name.
    pub(in crate::operations) fn note_restored_name(&self, name: &str) {
        *lock(&self.restored_name) = Some(name.to_owned());
    }

    fn restored_target(&self) -> Option<Finding> {
        let known = lock(&self.restored_name).clone()?;
        let what = format!(
            "guests know the restored pool as the target {known}, but it is served as {}",
            self.target_name
        );
        Some(
            Finding::new("target-name", "", Level::Warning, what)
                .advise("restart the daemon, so that it uses the pool's name"),
        )
    }

    /// Returns one finding for all grants to malformed names. Its advice has the command that removes the first such grant.
    fn mistaken_grants(&self, known: &mut MistakenGrants) -> Option<Finding> {
        known.luns.extend(known.changed.take());
        let mut grants: Vec<(Arc<Volume<Disk>>, String)> = Vec::new();
        for volume in known
            .luns
            .iter()
            .filter_map(|lun| self.pool.volume_at(*lun))
        {
            let record = volume.record();
            let prefixes = record
                .prefix_grants
                .keys()
                .map(|prefix| format!("{prefix}*"));
            let names = record.grants.keys().cloned().chain(prefixes);
            let mistaken = names.filter(|name| mistake(name).is_some());
            grants.extend(mistaken.map(|name| (Arc::clone(&volume), name)));
        }
        known.luns = grants.iter().map(|(volume, _)| volume.lun()).collect();
        grants.retain(|(volume, name)| !self.is_real(volume, name));
        let ((volume, name), others) = grants.split_first()?;
        let (volume, meant) = (
            volume.record().name.clone(),
            mistake(name)?.meant.join(" or "),
        );
        let mut what = format!(
            "volume {volume} has a grant to the single name {name:?}, which does not apply to {meant}"
        );
        if !others.is_empty() {
            let volumes: BTreeSet<String> = others
                .iter()
                .map(|(it, _)| it.record().name.clone())
                .collect();
            let volumes = first_few(volumes.iter().map(String::as_str));
            what = format!("{what}; there are more such grants on {volumes}");
        }
        Some(
            Finding::new("grant-name", "", Level::Warning, what).advise(format!(
                "set the access of each initiator separately, then run: {}",
                advice::command!("grant {} {} --remove", volume, name)
            )),
        )
    }
}

fn mistaken_members(domain: &Domain) -> impl Iterator<Item = Finding> + '_ {
    domain.members.iter().filter_map(|it| {
        let (domain, member) = (&it.domain, &it.member);
        let name = it.initiators.iter().find(|name| mistake(name).is_some())?;
        let meant = it.initiators.iter().flat_map(|name| match mistake(name) {
            Some(found) => found.meant,
            None => vec![name.clone()],
        });
        let add = advice::command!("domain member add {} {}", domain, member)
            .with_option("--initiator {}", meant.map(|name| name.replace(',', ",,")));
        let what = format!(
            "member {member} of domain {domain} has the single initiator name {name:?}, so its guest has no vote and gets none of the \
             domain's grants"
        );
        let finding = Finding::new("member-name", &format!("{domain}/{member}"), Level::Warning, what);
        Some(finding.advise(format!(
            "add it again, with its votes and methods: {}; {add}",
            advice::command!("domain member remove {} {}", domain, member)
        )))
    })
}

fn commented_target(name: &str) -> Option<Finding> {
    let comment = comment_in(name)?;
    let what = format!("the target's name, {name:?}, ends with the comment {comment:?}");
    Some(Finding::new("target-name", "", Level::Warning, what).advise(
        "guests know the target by this name, so it is kept; to change it, log the guests out, remove the comment from \
         RINGFENCE_TARGET_NAME in /etc/ringfence/ringfence.env on every server, restart the daemon, and let the guests discover the target again",
    ))
}
