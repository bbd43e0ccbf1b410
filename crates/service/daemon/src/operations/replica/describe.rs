//! Replica groups as the API and a backup show them.

use api::commands::ReplicaCreate;
use api::failure::Failure;
use api::model::{Lack, LackLevel, PromotedSite, RecoveryPoint, ReplicaGroup, ReplicaRole};
use api::names::Grantee;
use api::protocol::Backup;
use api::time::seconds_text;
use jiff::Timestamp;
use replication::{Group, Services, SiteRole};

use super::ReplicaOps;

/// A smaller difference between two clocks is not reported.
const CLOCK_TOLERANCE_S: i64 = 60;

pub(super) fn time_of(milliseconds: i64) -> Timestamp {
    Timestamp::from_millisecond(milliseconds).unwrap_or_default()
}

fn lack(lack: replication::Lack) -> Lack {
    let level = match lack.level {
        replication::LackLevel::Note => LackLevel::Note,
        replication::LackLevel::Warning => LackLevel::Warning,
        replication::LackLevel::Blocking => LackLevel::Blocking,
    };
    Lack {
        level,
        what: lack.what,
    }
}

/// Returns a warning for each site and replica group in a backup. A restore does not create sites or groups, so each warning has
/// the command that creates one.
pub(in crate::operations) fn left_out(backup: &Backup) -> impl Iterator<Item = String> {
    let sites = backup.sites.iter().map(|site| {
        let add = advice::command!("site add {}", site.name)
            .with_option("--quota {}", site.quota_bytes)
            .with_flag("--invitation ...", true);
        format!(
            "site {} ({}) is not paired: run 'ringfence site invite NAME' there, and '{add}' here",
            site.name,
            site.addresses.join(",")
        )
    });
    let groups = backup.replicas.iter().map(|group| {
        let subject = group.domain.as_ref().map_or_else(|| group.volumes.join(","), |domain| Grantee::Domain(domain).to_string());
        let create = advice::command!("replica create {} --to {}", subject, group.site)
            .with_option("--name {}", &group.name)
            .with_option("--every {}", group.every.as_ref())
            .with_option("--rate {}", group.rate_bytes_per_second)
            .with_flag("--compress off", group.compress == Some(false))
            .with_flag("--thin", group.thin);
        format!(
            "{subject} is not replicated. If site {} has the only data, follow 'When a site is rebuilt' in docs/operators/lost-site.md. Otherwise run: {create}",
            group.site
        )
    });
    sites.chain(groups)
}

impl ReplicaOps {
    fn describe_group(&self, group: &Group, test_volumes: Option<Vec<String>>) -> ReplicaGroup {
        let (activity, (failure, wire_bytes)) = (
            self.replicator.activity(&group.name),
            self.attempts.of(group),
        );
        let own = group
            .own_domain
            .and_then(|own| self.replicator.services().domain(own.uuid));
        let domain = own.as_ref().or(group.domain.as_ref().map(|it| &it.domain));
        let mut volumes = Vec::from_iter(
            self.replicator
                .volumes(group)
                .iter()
                .map(|it| it.record().name.clone()),
        );
        volumes.sort();
        let last_ms = group.last_point().map(|point| point.taken_ms);
        let age_s = Timestamp::now()
            .duration_since(time_of(last_ms.unwrap_or(group.created_ms)))
            .as_secs();
        let source_went_back = activity.source_went_back(group);
        let (lacks, refusal) = match group.role {
            SiteRole::Replica => (self.replicator.lacks(group), activity.refusal),
            _ => (activity.lacks, None),
        };
        let unpaired = self.sites.site(&group.site).is_err().then(|| {
            format!("site {} is not paired with this one; pair them again with 'ringfence site invite' and 'ringfence site add'", group.site)
        });
        ReplicaGroup {
            name: group.name.clone(),
            site: group.site.clone(),
            role: match group.role {
                SiteRole::Primary => ReplicaRole::Primary,
                SiteRole::Leaving { .. } => ReplicaRole::Leaving,
                SiteRole::Offering => ReplicaRole::HandingOver,
                SiteRole::Replica => ReplicaRole::Replica,
                SiteRole::Superseded => ReplicaRole::Superseded,
            },
            epoch: group.epoch,
            source_went_back,
            unconfirmed: group.role == SiteRole::Primary
                && activity.other_is_replica.is_none()
                && activity.is_unconfirmed,
            both_are_replicas: group.role == SiteRole::Replica
                && activity.other_is_replica == Some(true),
            conflict: group.rival.filter(|_| !source_went_back).map(|_| {
                if group.is_superseded() {
                    PromotedSite::Other
                } else {
                    PromotedSite::This
                }
            }),
            volumes,
            domain: domain.map(|it| it.name.clone()),
            members: domain
                .iter()
                .flat_map(|it| it.members.keys().cloned())
                .collect(),
            every_s: group.settings.every_s,
            rate_bytes_per_second: group.settings.rate_bytes_per_second,
            compress: group.settings.compress,
            keep_s: group.settings.keep_s,
            last_point: last_ms.map(time_of),
            age_s: age_s.try_into().unwrap_or(0),
            dated_in_future: last_ms.is_some() && age_s < -CLOCK_TOLERANCE_S,
            other_clock_ahead_s: activity
                .clock_ahead_ms
                .map(|ms| ms / 1000)
                .filter(|seconds| seconds.abs() > CLOCK_TOLERANCE_S),
            left_bytes: activity.left_bytes,
            paused: self.replicator.is_paused(&group.name),
            corrected_bytes: activity.corrected_bytes,
            disputed: activity.disputed,
            served_twice: activity.served_twice,
            left_out: self.replicator.left_out(group),
            thin: group.settings.thin,
            sent_bytes: activity.sent_bytes,
            wire_bytes,
            received_bytes: activity.received_bytes,
            contact: activity.contact_ms.map(time_of),
            failure: unpaired.or(refusal).or(failure),
            lacks: lacks.into_iter().map(lack).collect(),
            points: Vec::new(),
            warnings: Vec::new(),
            test_volumes: test_volumes.unwrap_or_default(),
        }
    }

    /// Describes all replica groups. It never blocks, and costs nothing in a pool without groups.
    pub(in crate::operations) fn replica_list(&self) -> Vec<ReplicaGroup> {
        let groups = self.replicator.groups();
        let mut drills = if groups.is_empty() {
            Default::default()
        } else {
            self.drills()
        };
        groups
            .iter()
            .map(|group| self.describe_group(group, drills.remove(&group.name)))
            .collect()
    }

    pub(super) fn replica_show(&self, name: &str) -> Result<ReplicaGroup, Failure> {
        let group = self.group(name)?;
        let damaged = self.replicator.damaged_points(&group);
        let points = group.points.iter().map(|point| RecoveryPoint {
            name: point.name.clone(),
            time: time_of(point.taken_ms),
            damaged: damaged.contains(&point.name),
            usable: self.replicator.volumes_at(&group, point).is_some(),
        });
        Ok(ReplicaGroup {
            points: points.collect(),
            ..self.describe_group(&group, self.drills().remove(name))
        })
    }

    /// Returns, for a backup, the requests that create the groups for which this site is the primary.
    pub(in crate::operations) fn to_back_up(&self) -> Vec<ReplicaCreate> {
        let served = self
            .replicator
            .groups()
            .into_iter()
            .filter(|group| group.role == SiteRole::Primary);
        let request = |group: std::sync::Arc<Group>| {
            let it = self.describe_group(&group, None);
            ReplicaCreate {
                name: Some(it.name),
                volumes: if it.domain.is_some() {
                    Vec::new()
                } else {
                    it.volumes
                },
                domain: it.domain,
                site: it.site,
                every: Some(seconds_text(it.every_s)),
                rate_bytes_per_second: it.rate_bytes_per_second,
                compress: Some(it.compress),
                thin: group.settings.thin,
            }
        };
        served.map(request).collect()
    }
}
