//! Changes a group. All parts of a change are checked before any is made.

use block::BlockDevice;
use fencing::Quorum;
use volume_manager::Feature;

use crate::error::{ReplicaError, Result};
use crate::group::{Group, SiteRole};
use crate::replicator::{Replicator, snapshot_of};
use crate::services::Services;

/// A primary whose transfer fails calls at least twice in this time.
const HEARD_MS: u64 = 150_000;

/// What an operator changes at one site. `None` keeps a setting.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// The volumes that join at the next point.
    pub added: Vec<String>,
    /// The volumes that leave then.
    pub removed: Vec<String>,
    /// The period, in seconds.
    pub every_s: Option<u64>,
    /// For how many seconds points are kept.
    pub keep_s: Option<u64>,
    /// The limit of the rate.
    pub rate_bytes_per_second: Option<Option<u64>>,
    /// Whether the data is compressed.
    pub compress: Option<bool>,
    /// Whether new replicas are thin.
    pub thin: Option<bool>,
    /// The quorum device of the domain that this site would take over.
    pub quorum: Option<Option<Quorum>>,
    /// Stops or continues the scheduled points. A transfer that is running ends, and continues later.
    pub pause: Option<bool>,
    /// Deletes all points of a replica, so that the next one needs no room for old data.
    pub drop_points: bool,
}

fn in_use(what: &str) -> ReplicaError {
    ReplicaError::refused(
        format!("{what} is held or in use"),
        "release it with 'ringfence snapshot release', delete its views, and let its clones and rollbacks end",
    )
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Changes a group at this site.
    ///
    /// # Errors
    /// [`ReplicaError`]. A refusal changes nothing.
    pub async fn set(&self, name: &str, change: &Change) -> Result<()> {
        let slot = self.slot(name);
        let _turn = match change.pause {
            Some(_) => Some(slot.interrupt().await),
            None => None,
        };
        let mut locked = self.lock(&slot, name).await?;
        let _joining = self.joining.lock().await;
        let mut group = self.plan_change(&locked.group, change)?;
        if change.drop_points {
            *locked.round = None;
            let volumes = self.find(&(&group.volumes | &group.others));
            for point in &group.points {
                if !self.delete_point(&group, &volumes, point).await? {
                    return Err(in_use(&format!("point {}", point.name)));
                }
            }
            (group.points, group.base) = (Vec::new(), None);
        }
        if change.pause.is_some() {
            // The pause of its job has ended with the transfer.
            *slot.job.lock() = None;
        }
        self.prune(&mut group).await?;
        self.store(&group).await
    }

    /// The group with the settings and the volumes of a change. It waits for nothing.
    ///
    /// # Errors
    /// Why [`Replicator::set`] would refuse the change.
    pub fn plan_change(&self, before: &Group, change: &Change) -> Result<Group> {
        let mut group = before.clone();
        if change.every_s.is_some() || change.pause.is_some() {
            group.check_primary()?;
        }
        if change.pause == Some(true) {
            self.pool.require(Feature::ReplicaRules, "--pause")?;
        }
        if let Some(quorum) = &change.quorum {
            if group.role == SiteRole::Primary || group.domain.is_none() {
                return Err(ReplicaError::refused(
                    format!(
                        "group {} has no fence domain that this site would take over",
                        group.name
                    ),
                    "'ringfence domain quorum' changes a domain that is served here",
                ));
            }
            group.local.quorum.clone_from(quorum);
        }
        if !change.added.is_empty() || !change.removed.is_empty() {
            self.change_volumes(&mut group, change)?;
        }
        if change.drop_points {
            self.check_may_drop_points(&group)?;
        }
        group.is_paused = change.pause.unwrap_or(group.is_paused);
        let settings = &mut group.settings;
        settings.every_s = change.every_s.unwrap_or(settings.every_s);
        settings.keep_s = change.keep_s.unwrap_or(settings.keep_s);
        settings.rate_bytes_per_second = change
            .rate_bytes_per_second
            .unwrap_or(settings.rate_bytes_per_second);
        settings.compress = change.compress.unwrap_or(settings.compress);
        settings.thin = change.thin.unwrap_or(settings.thin);
        Ok(group)
    }

    fn change_volumes(&self, group: &mut Group, change: &Change) -> Result<()> {
        let (name, Change { added, removed, .. }) = (&group.name, change);
        group.check_primary()?;
        if group.own_domain.is_some() {
            return Err(ReplicaError::refused(
                format!("group {name} has the volumes of its fence domain"),
                "change those with 'ringfence domain volume add' and 'remove'",
            ));
        }
        let uuids = &(&group.volumes | &self.public_uuids(added)?) - &self.public_uuids(removed)?;
        let volumes = self.find(&uuids);
        if volumes.is_empty() {
            return Err(ReplicaError::refused(
                "a group needs a volume",
                format!(
                    "add another with --add, or end the group with '{}'",
                    advice::command!("replica remove {}", name)
                ),
            ));
        }
        self.check_may_join(name, &volumes)?;
        group.set_volumes(uuids);
        group
            .deleted
            .retain(|it| !added.contains(it) && !removed.contains(it));
        Ok(())
    }

    /// Refuses to give up the data of a replica, unless its primary has just been heard.
    ///
    /// # Errors
    /// This site may have the only copy.
    pub fn check_source_is_heard(&self, group: &Group) -> Result<()> {
        let (name, site, activity) = (&group.name, &group.site, self.activity(&group.name));
        if self.was_heard_within(name, HEARD_MS)
            && activity.other_is_replica == Some(false)
            && !activity.source_went_back(group)
        {
            return Ok(());
        }
        Err(ReplicaError::refused(
            format!("this site may have the only copy of group {name}"),
            format!(
                "if site {site} serves the group, run '{}' there, and then try again",
                advice::command!("replica sync {}", name)
            ),
        ))
    }

    fn check_may_drop_points(&self, group: &Group) -> Result<()> {
        if group.role != SiteRole::Replica {
            return Err(ReplicaError::refused(
                format!("this site does not receive group {}", group.name),
                format!("run the command at site {}", group.site),
            ));
        }
        self.check_source_is_heard(group)?;
        for volume in self.find(&(&group.volumes | &group.others)) {
            let record = volume.record();
            let mut snapshots = group
                .points
                .iter()
                .filter_map(|it| snapshot_of(&record, it.uuid));
            if let Some(it) = snapshots
                .find(|it| it.held || !it.readers.is_empty() || record.restoring == Some(it.uuid))
            {
                return Err(in_use(&format!("snapshot {}@{}", record.name, it.name)));
            }
        }
        Ok(())
    }
}
