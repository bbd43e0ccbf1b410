//! Plans the promotion of a replica ahead of time, so that both sites know what would stop it.

use block::BlockDevice;
use volume_manager::HumanSize;
use volume_manager::pool::{capacity, devices, replicas, snapshots};

use super::Promotion;
use super::plan::to_roll_back;
use crate::group::{Group, Point, SiteRole};
use crate::protocol::Lack;
use crate::replicator::Replicator;
use crate::roles::changed_bytes;
use crate::services::Services;

/// A transfer counts as running for so long after its last request.
const TRANSFER_MS: u64 = 30_000;

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Plans a forced promotion of a group that this site does not serve. [`Replicator::lacks`] shows the result.
    pub async fn forecast(&self, name: &str) {
        let slot = self.slot(name);
        // No role changes meanwhile, and a transfer continues.
        let _round = slot.share_round().await;
        let Ok(group) = self.group(name) else { return };
        // The end of a transfer is planned again.
        if group
            .points
            .last()
            .is_some_and(|last| self.is_receiving(&group, last))
        {
            return;
        }
        let wanted = Promotion {
            force: true,
            ..Promotion::default()
        };
        // A domain that is still here has its room, and a promotion removes it before it plans.
        let obstacle = if group.role == SiteRole::Primary || group.own_domain.is_some() {
            None
        } else if group.points.is_empty() {
            Box::pin(self.plan_domain(&group, &self.volumes(&group)))
                .await
                .err()
        } else {
            Box::pin(self.plan_promotion(&group, &wanted)).await.err()
        };
        slot.activity.lock().obstacle = obstacle.map(|error| error.in_full());
    }

    /// Estimates the room that thick replicas lack to return to their oldest point. The plan of that promotion would hold up
    /// transfers, and would take room from guests for a moment.
    pub async fn forecast_rollback(&self, name: &str) {
        let Some(group) = self
            .group(name)
            .ok()
            .filter(|it| it.role == SiteRole::Replica)
        else {
            return;
        };
        let mut needed_bytes = 0;
        for volume in self.volumes(&group) {
            let record = volume.record();
            if let (None, [oldest, .., last]) = (record.thin, &group.points[..])
                && let Some(bytes) = changed_bytes(&volume, Some(oldest.uuid), last.uuid).await
            {
                let in_store = snapshots::status(&self.pool, &volume).free_bytes;
                needed_bytes +=
                    bytes.saturating_sub(in_store.unwrap_or(0)) * record.plexes.len() as u64;
            }
        }
        let devices = devices::list_without_volumes(&self.pool).await;
        let usable = devices
            .iter()
            .filter(|it| it.present && it.failed.is_none());
        let free_bytes: u64 = usable.map(|it| it.free_bytes).sum();
        self.slot(name).activity.lock().rollback_obstacle = (needed_bytes > free_bytes).then(|| {
            format!(
                "a promotion of its oldest point needs up to {}, and {} are free (add a device, or shorten --keep)",
                HumanSize(needed_bytes),
                HumanSize(free_bytes)
            )
        });
    }

    /// Warns if points have room that the guests of a promoted group may need.
    pub(super) async fn room_warning(&self, name: &str) -> Option<String> {
        // A warning must not keep a site from being promoted.
        let measured = self.pool.clock().at_most(
            std::time::Duration::from_secs(10),
            capacity::taken_by_points(&self.pool),
        );
        let Some(Ok(taken_bytes)) = measured.await else {
            return Some("the room that the recovery points take could not be measured; see 'ringfence pool space'".to_owned());
        };
        (taken_bytes > 0).then(|| {
            format!(
                "recovery points take {} that is promised to thin volumes, so writes can fail. After the promotion, points that are not held give way as far as --give-up-snapshots of 'pool set' allows. Add a device, or delete older points with '{}'",
                HumanSize(taken_bytes),
                advice::command!("replica set {} --keep none", name))})
    }

    /// Whether a transfer is running. Planning its rollback would delay it.
    fn is_receiving(&self, group: &Group, last: &Point) -> bool {
        self.was_heard_within(&group.name, TRANSFER_MS)
            && !to_roll_back(&self.volumes(group), last).is_empty()
    }

    /// The lacks for an answer to the other site.
    pub(crate) async fn present_lacks(&self, name: &str) -> Vec<Lack> {
        let Some(group) = self
            .group(name)
            .ok()
            .filter(|it| it.role == SiteRole::Replica)
        else {
            return Vec::new();
        };
        self.forecast(name).await;
        self.lacks(&group)
    }

    /// Sets the room of all groups aside, before the snapshot stores of their replicas can take it.
    pub(crate) async fn set_all_aside(&self) {
        for group in self.groups() {
            if let (Some(shared), None) = (&group.domain, group.own_domain) {
                // The forecast reports a failure.
                let _ = self.set_aside(&group, shared, &self.volumes(&group)).await;
            }
        }
        replicas::end_setting_aside(&self.pool).await;
    }
}
