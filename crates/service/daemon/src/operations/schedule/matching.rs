//! Schedules for all volumes that match a prefix or a label.
//!
//! The volumes are independent of each other, so a volume whose snapshot fails is skipped. The schedule then stays due, even
//! after a failover. The next attempt leaves out the volumes that already have this period's snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use api::failure::Failure;
use api::labels::CLAIM_DELETED;
use api::model::Matching;
use api::names::first_few;
use jiff::Timestamp;
use volume_manager::VolumeRecord;

use super::ScheduleOps;
use super::rules::Stored;

/// How long one run of a schedule waits in total for other commands that are changing its volumes. Most commands are short, but
/// growing a volume may take hours.
const PATIENCE: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(50);

/// Whether a schedule may take snapshots of the volume. Replicas, views and unfinished imports cannot have their own snapshots. A
/// volume whose Kubernetes claim was deleted is skipped too.
fn takes_snapshots(record: &VolumeRecord) -> bool {
    record.replica.is_none()
        && !record.origin.as_ref().is_some_and(|it| it.is_view)
        && !record.incomplete
        && !record.labels.contains_key(CLAIM_DELETED)
}

impl ScheduleOps {
    /// Returns the names of the matching volumes, in groups. The volumes of a fence domain form one group. Each other volume is a
    /// group of its own.
    pub(super) fn matching_groups(&self, matching: &Matching) -> Vec<Vec<String>> {
        let (domains, mut groups) = (self.domains.documents(), BTreeMap::<_, Vec<_>>::new());
        for record in self.pool.volumes().iter().map(|it| it.record()) {
            if matching.matches(&record.name, &record.labels)
                && takes_snapshots(&record)
                && domains.iter().all(|it| it.mailbox != record.uuid)
            {
                let domain = domains.iter().find(|it| it.volumes.contains(&record.uuid));
                let group = groups.entry(domain.map_or(record.uuid, |it| it.uuid));
                group.or_default().push(record.name.clone());
            }
        }
        groups.into_values().collect()
    }

    /// Takes this period's snapshots of all matching volumes, and deletes the expired snapshots. Volumes for which that fails are
    /// added to `skipped`, and the function then returns an error.
    pub(super) fn take_matching(
        &self,
        name: &str,
        stored: &Stored,
        matching: &Matching,
        now: Timestamp,
        skipped: &mut Vec<String>,
    ) -> Result<(), Failure> {
        let (mut reasons, mut patience) = (BTreeMap::new(), PATIENCE);
        for volumes in self.matching_groups(matching) {
            // Check before each group that the schedule still exists unchanged, because this loop takes long with thousands of
            // volumes.
            if self.timer.has_stopped() || !self.is_unchanged(name, stored)? {
                return Ok(());
            }
            if let Err(failure) = self.take_group(name, stored, &volumes, now, &mut patience) {
                reasons.extend(volumes.into_iter().map(|it| (it, failure.message.clone())));
            }
        }
        // Do not report a failure for a volume that was deleted during this run.
        reasons.retain(|volume, _| self.pool.own_volume(volume).is_ok());
        skipped.extend(reasons.keys().cloned());
        match reasons.first_key_value() {
            None => self.note_taken(name, stored, now).map(drop),
            Some((first, reason)) => Err(Failure::failed(format!(
                "it skips {} ({first}: {reason})",
                first_few(skipped.iter().map(String::as_str))
            ))),
        }
    }

    fn take_group(
        &self,
        name: &str,
        stored: &Stored,
        volumes: &[String],
        now: Timestamp,
        patience: &mut Duration,
    ) -> Result<(), Failure> {
        while !self.are_idle(volumes) {
            if self.are_taken(name, stored, volumes, now) {
                return Ok(());
            }
            *patience = patience
                .checked_sub(LOOK)
                .ok_or_else(|| Failure::busy("another command is changing it"))?;
            std::thread::sleep(LOOK);
        }
        // Delete old snapshots first. A volume may be at its limit of snapshots, and `keep` may have been lowered to make room.
        self.expire(name, stored.keep, volumes)?;
        self.take(name, stored, volumes, now)?;
        // Delete the expired snapshots only if the schedule is unchanged. An operator may have raised `keep` while the snapshot
        // was being taken.
        match self.is_unchanged(name, stored)? {
            true => self.expire(name, stored.keep, volumes),
            false => Ok(()),
        }
    }
}
