//! What a tenant sees of the daemon's answers and failures.

use api::events::tenant::WITHHELD;
use api::failure::{Code, Failure, FailureKind};
use api::model::{
    Domain, DomainMember, Grant, Grants, Job, JobKind, Snapshot, SnapshotState, Volume,
};
use api::names::{Grantee, tenant};
use api::protocol::Answer;

use super::View;
use super::requests::QUORUM_DEVICE;

/// Removes the tenant's prefix.
pub(super) fn shorten(name: &mut String) {
    *name = tenant::split(name).1.to_owned();
}

fn shorten_grantee(grantee: &mut String) {
    if let Grantee::Domain(domain) = Grantee::parse(grantee) {
        *grantee = Grantee::Domain(tenant::split(domain).1).to_string();
    }
}

fn withhold(reason: &mut Option<String>) {
    *reason = reason.take().map(|_| WITHHELD.to_owned());
}

fn job(job: &mut Job) {
    shorten(&mut job.volume);
    (job.device, job.to) = (None, Vec::new());
    withhold(&mut job.reason);
    job.waits_for = job
        .waits_for
        .take()
        .map(|_| "other jobs of the pool".to_owned());
}

fn volume(volume: &mut Volume) {
    let full_name = volume.name.clone();
    shorten(&mut volume.name);
    volume.domain.iter_mut().for_each(shorten);
    (
        volume.devices,
        volume.on,
        volume.keys_on,
        volume.plexes,
        volume.warnings,
    ) = Default::default();
    withhold(&mut volume.reason);
    volume.job.take_if(|job| job.job != JobKind::Clone);
    volume.job.iter_mut().for_each(job);
    if let Some(origin) = &mut volume.origin {
        origin.snapshot.iter_mut().for_each(shorten);
        withhold(&mut origin.trouble);
    }
    // Keep only the damaged ranges of the volume itself. The other ranges belong to hidden volumes (stores and slabs), which a
    // tenant must not see.
    volume.damaged.retain(|range| range.volume == full_name);
    for range in &mut volume.damaged {
        shorten(&mut range.volume);
    }
    if let Some(zeroing) = &mut volume.zeroing {
        withhold(&mut zeroing.trouble);
    }
    if let Some(snapshots) = &mut volume.snapshots {
        withhold(&mut snapshots.trouble);
        snapshots.shortage = snapshots
            .shortage
            .take()
            .map(|_| "the tenant's quota is used up, or the pool is full".to_owned());
        snapshots
            .rollback
            .iter_mut()
            .for_each(|rollback| withhold(&mut rollback.stalled));
    }
}

fn snapshot(snapshot: &mut Snapshot) {
    snapshot
        .used_by
        .iter_mut()
        .chain(&mut snapshot.clones)
        .chain([&mut snapshot.volume])
        .for_each(shorten);
    if snapshot.state != SnapshotState::Lost {
        withhold(&mut snapshot.reason);
    }
}

fn grant(grant: &mut Grant) {
    shorten(&mut grant.volume);
    shorten_grantee(&mut grant.initiator);
}

fn grants(grants: &mut Grants) {
    shorten(&mut grants.volume);
    grants.grants.iter_mut().for_each(grant);
}

fn member(member: &mut DomainMember) {
    shorten(&mut member.domain);
}

fn domain(domain: &mut Domain) {
    shorten(&mut domain.name);
    domain
        .volumes
        .iter_mut()
        .chain([&mut domain.mailbox])
        .for_each(|it| shorten(&mut it.volume));
    domain.members.iter_mut().for_each(member);
    if let Some(quorum) = &mut domain.quorum {
        (quorum.device, quorum.server) = (Some(QUORUM_DEVICE.to_owned()), None);
    }
}

impl View<'_> {
    /// Keeps only the tenant's own items, and applies `show` to each to turn it into the tenant's view.
    fn keep<T>(&self, items: &mut Vec<T>, name: fn(&T) -> &String, show: fn(&mut T)) {
        items.retain(|item| tenant::of(name(item)) == Some(self.name));
        items.iter_mut().for_each(show);
    }

    /// Reduces an answer of the daemon to what the tenant may see. A kind of answer that is not listed here is refused.
    pub(super) fn answer(&self, mut answer: Answer) -> Result<Answer, Failure> {
        match &mut answer {
            Answer::Done | Answer::Fencing(_) => {}
            Answer::Volume(it) => volume(it),
            Answer::Volumes(all) => self.keep(all, |it| &it.name, volume),
            Answer::Snapshot(it) => snapshot(it),
            Answer::Snapshots(all) => self.keep(all, |it| &it.volume, snapshot),
            Answer::SnapshotChanges(it) => shorten(&mut it.volume),
            Answer::SnapshotData(it) => it
                .damaged
                .iter_mut()
                .for_each(|range| shorten(&mut range.volume)),
            Answer::Transfer(it) => shorten(&mut it.volume),
            Answer::Connection(it) => shorten(&mut it.volume),
            Answer::Schedule(it) => schedule(it),
            Answer::Schedules(all) => self.keep(all, |it| &it.name, schedule),
            Answer::Grant(it) => grant(it),
            Answer::Grants(it) => grants(it),
            Answer::AllGrants(all) => self.keep(all, |it| &it.volume, grants),
            Answer::Uses(all) => self.keep(
                all,
                |it| &it.volume,
                |it| {
                    shorten(&mut it.volume);
                    [&mut it.initiator, &mut it.through]
                        .into_iter()
                        .for_each(shorten_grantee);
                },
            ),
            Answer::Keys(it) => {
                shorten(&mut it.volume);
                it.replicas.clear();
                withhold(&mut it.reason);
            }
            Answer::Sessions(all) => {
                all.retain_mut(|it| it.tenant.take().as_deref() == Some(self.name));
                all.iter_mut()
                    .flat_map(|it| &mut it.member)
                    .for_each(shorten);
                all.sort_by_key(|it| it.since);
            }
            Answer::Jobs(all) => {
                all.retain(|it| it.job.is_for_tenants());
                self.keep(all, |it| &it.volume, job);
                all.sort_by_key(|it| (it.ended.map(std::cmp::Reverse), it.volume.clone()));
            }
            Answer::JobEnds(all) => self.keep(
                all,
                |it| &it.volume,
                |it| {
                    shorten(&mut it.volume);
                    withhold(&mut it.reason);
                },
            ),
            Answer::Domain(it) => domain(it),
            Answer::Domains(all) => self.keep(all, |it| &it.name, domain),
            Answer::Members(all) => self.keep(all, |it| &it.domain, member),
            Answer::Race(it) => shorten(&mut it.domain),
            Answer::Fence(it) => it
                .not_served
                .iter_mut()
                .chain([&mut it.domain])
                .for_each(shorten),
            Answer::Token(it) => shorten(&mut it.name),
            Answer::Tokens(all) => self.keep(all, |it| &it.name, |it| shorten(&mut it.name)),
            _ => return Err(Failure::failed("this answer is not for a tenant")),
        }
        // Sort by name. The daemon's order follows the pool's LUN numbers, which depend on other tenants.
        match &mut answer {
            Answer::AllGrants(all) => all.sort_by(|a, b| a.volume.cmp(&b.volume)),
            Answer::Uses(all) => all.sort_by(|a, b| a.volume.cmp(&b.volume)),
            _ => {}
        }
        Ok(answer)
    }
}

fn schedule(schedule: &mut api::model::Schedule) {
    schedule
        .volumes
        .iter_mut()
        .chain(&mut schedule.domain)
        .chain(&mut schedule.skipped)
        .chain(schedule.matching.as_mut().map(|it| &mut it.prefix))
        .chain([&mut schedule.name])
        .for_each(shorten);
    schedule.failure = schedule
        .failure
        .take()
        .map(|_| "no snapshot could be taken; take one by hand to see why".to_owned());
}

/// The failure codes whose messages a tenant may see, because they concern only its request or its own objects.
const SHOWN_CODES: &[Code] = &[
    Code::Exists,
    Code::NotFound,
    Code::Invalid,
    Code::OverQuota,
    Code::NotLarger,
    Code::InUse,
    Code::WrongState,
    Code::NotPermitted,
    Code::Interrupted,
    Code::AlreadyDone,
    Code::KeyReused,
    Code::PoolAbsent,
    Code::JobWaits,
];

/// Converts a failure into what the tenant `name` may see. The message is kept only if the cause lies in the request or in the
/// tenant's own objects. The failure's kind and code decide that. Filtering the message would not be safe, because any word in it
/// could be a disk's path or a server's name.
pub(super) fn failure(name: &str, mut failure: Failure) -> Failure {
    let instead = match (failure.kind, failure.code) {
        (_, Code::NoSpace) => {
            Some("there is no room for it in the pool, or the volume has too many snapshots")
        }
        (_, Code::TooFewDevices) => Some("the pool cannot keep so many copies"),
        (_, Code::ServerTooOld) => Some("the storage is being upgraded"),
        (FailureKind::Failed | FailureKind::Busy | FailureKind::Unreachable, _) => Some(
            "the storage has failed to finish the request, which may have taken effect in part",
        ),
        (_, Code::TryAgain) => Some("the storage cannot do this now; try again later"),
        (FailureKind::Lost, _) => None,
        (_, code) if SHOWN_CODES.contains(&code) => None,
        _ => Some("the storage cannot do this now"),
    };
    if let Some(message) = instead {
        tracing::warn!(tenant = name, %failure, "a request of a tenant has failed");
        return Failure::new(failure.kind, message)
            .with_code(failure.code)
            .advise("your provider finds the cause in the daemon's log");
    }
    let prefix = format!("{name}/");
    failure.message = failure.message.replace(&prefix, "");
    failure.advice = failure.advice.map(|advice| advice.replace(&prefix, ""));
    failure.would_lose.clear();
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_that_names_a_part_of_the_storage_is_hidden() {
        let shown = |message: &str| failure("acme", Failure::refused(message)).message;
        for message in [
            "this computer is busy",
            "c is a witness",
            "the tiebreaker is missing",
            "/dev/disk/by-id/wwn-0x5000 is full",
        ] {
            assert_eq!(shown(message), "the storage cannot do this now");
        }
        for code in [Code::TryAgain, Code::Standby, Code::NoSpace] {
            let hidden = failure(
                "acme",
                Failure::refused("/dev/sdb hangs")
                    .with_code(code)
                    .advise("check /dev/sdb"),
            );
            assert!(hidden.code == code && !format!("{hidden:?}").contains("sdb"));
        }
        let own = failure("acme", Failure::wrong_state("acme/db is in domain servers"));
        assert_eq!(own.message, "db is in domain servers");
    }
}
