//! Deleting a volume. Snapshots that were taken automatically go with it, and any other keeps it.

use api::commands::{Grants, ScheduleList, VolumeDelete, VolumeSet};
use api::labels::CLAIM_DELETED;
use api::model::AccessRight;
use tonic::{Code, Status};

use super::Controller;
use super::volumes::FOR_CLONE;
use crate::grpc::Result;
use crate::messages::{ById, Empty};

/// What follows `PREFIX-YYYYMMDD-HHMMSS` in a name that begins so.
fn after_stamp<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (stamp, rest) = name.strip_prefix(prefix)?.split_at_checked(16)?;
    jiff::civil::DateTime::strptime("-%Y%m%d-%H%M%S", stamp)
        .is_ok()
        .then_some(rest)
}

/// Whether a snapshot was taken for a clone, for replication, for `backup create`, or by one of the volume's `schedules`.
fn is_automatic(name: &str, schedules: &[String]) -> bool {
    let is_counter = |rest: &str| rest.bytes().all(|it| it == b'-' || it.is_ascii_digit());
    name.starts_with(FOR_CLONE)
        || after_stamp(name, "replica").is_some_and(is_counter)
        || after_stamp(name, "backup").is_some_and(|id| id.len() == 7 && id.starts_with('.'))
        || schedules.iter().any(|it| after_stamp(name, it) == Some(""))
}

impl Controller {
    pub(super) fn delete_volume(&self, request: ById) -> Result<Empty> {
        let _claim = self.busy.claim(&request.id)?;
        match self.check_and_delete(&request.id) {
            // A snapshot was taken after the check.
            Err(status) if status.code() == Code::Aborted => self.check_and_delete(&request.id),
            result => result,
        }
    }

    fn check_and_delete(&self, id: &str) -> Result<Empty> {
        let Some(volume) = self.find(id)? else {
            return Ok(Empty {});
        };
        if let Some(site) = &volume.replica_of {
            return Err(Status::failed_precondition(format!(
                "volume {} is a replica of site {site}, and the driver deletes no recovery points",
                volume.name
            )));
        }
        if volume.protected {
            return Err(Status::failed_precondition(format!(
                "volume {} stays until its protection from deletion is turned off",
                volume.name
            )));
        }
        let grants = self
            .ask(Grants {
                volume: volume.name.clone(),
            })?
            .grants;
        if let Some(grant) = grants
            .iter()
            .find(|grant| grant.access != AccessRight::None)
        {
            return Err(Status::failed_precondition(format!(
                "volume {} is still granted to {}",
                volume.name, grant.initiator
            )));
        }
        let snapshots = self.snapshots_of(Some(&volume.name))?;
        let schedules = match snapshots.is_empty() {
            true => Vec::new(),
            false => self.ask(ScheduleList {})?,
        };
        let schedules = Vec::from_iter(
            schedules
                .into_iter()
                // A volume stops matching when its claim is deleted.
                .filter(|it| it.matching.is_some() || it.volumes.contains(&volume.name))
                .map(|it| it.name),
        );
        let kept = snapshots.iter().find(|it| {
            let is_read = !it.used_by.is_empty() && !it.name.starts_with(FOR_CLONE);
            it.held || is_read || !is_automatic(&it.name, &schedules)
        });
        if let Some(kept) = kept {
            if !volume.labels.contains_key(CLAIM_DELETED) {
                self.mark_deleted(volume.name.clone())?;
            }
            return Err(Status::failed_precondition(format!(
                "volume {} stays until its snapshot {} is deleted",
                volume.name, kept.name
            )));
        }
        // It is one call, so a refusal deletes nothing. Nobody has access, so `force` overrides only the keys that guests have
        // left behind.
        let delete = |newest_snapshot: Option<String>| {
            self.ask(VolumeDelete {
                name: volume.name.clone(),
                force: true,
                snapshots: newest_snapshot.is_some(),
                newest_snapshot,
            })
        };
        match delete(snapshots.last().map(|it| it.uuid.clone())) {
            // An older daemon lacks that condition, so only the driver's own snapshots go with the claim there.
            Err(status) if super::pool::is_of_older_daemon(&status) => {
                for snapshot in snapshots.iter().filter(|it| it.name.starts_with(FOR_CLONE)) {
                    self.remove_snapshot(snapshot)?;
                }
                delete(None)?;
            }
            result => result?,
        }
        Ok(Empty {})
    }

    /// Makes the daemon's health name the volume.
    fn mark_deleted(&self, name: String) -> Result<()> {
        self.ask(VolumeSet {
            name,
            writes: None,
            registrants: None,
            checksums: None,
            verify_every: None,
            iops: None,
            rate_bytes_per_second: None,
            labels: [(CLAIM_DELETED.to_owned(), Some("true".to_owned()))].into(),
            protected: None,
            on: None,
            persist_always: false,
            by_tenant: false,
        })
        .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_automatic_snapshots_go_with_a_claim() {
        for (name, goes) in [
            ("hourly-20261231-100000", true),
            ("replica-20261231-100000", true),
            ("replica-20261231-100000-2", true),
            ("csi-clone-1a", true),
            ("backup-20261231-100000.3f2a1c", true),
            ("backup-20261231-100000", false),
            ("hourly-20261231-100000-keep", false),
            ("replica-20261231-100000-keep", false),
            ("replica-before-the-upgrade", false),
            ("diverged-20261231-100000", false),
            ("daily-20261231-100000", false),
        ] {
            assert_eq!(is_automatic(name, &["hourly".to_owned()]), goes, "{name}");
        }
    }
}
