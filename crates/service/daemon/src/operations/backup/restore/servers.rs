//! Adapts a backup to a pool that has a different number of servers than the original pool.

use std::collections::BTreeSet;

use api::failure::Failure;
use api::model::Writes;
use api::protocol::{Backup, QuorumLocation, VolumeCreate};
use disks::disk::lent;
use volume_manager::DeviceInfo;
use volume_manager::config::DeviceRole;

use crate::lookup;
use crate::operations::backup::BackupOps;

impl BackupOps {
    /// Returns the backup adapted to the servers of this pool, and a warning for each change.
    pub(super) fn adapt_to_servers(
        &self,
        backup: &Backup,
    ) -> Result<(Backup, Vec<String>), Failure> {
        let (mut adapted, mut warnings) = (backup.clone(), Vec::new());
        let devices = lookup::device_infos(&self.pool, &self.threads)?;
        let is_of_servers = backup.devices.iter().any(|it| lent(&it.path).is_some());
        if self.links.is_in_pool() {
            warnings.extend(follow_rules_of_servers(&mut adapted));
        }
        let servers = servers_of(devices.iter());
        if servers > 1 {
            let lowered = limit_copies(&mut adapted, |volume| match volume.on.as_slice() {
                [] => servers,
                on => servers_of(devices.iter().filter(|it| on.contains(&it.name))),
            });
            warnings.extend(lowered.map(|which| {
                format!(
                    "fewer copies than in the backup, because each needs its own server: {which}"
                )
            }));
            if adapted
                .all_volumes()
                .any(|it| it.shape.mirrors.unwrap_or(1) == 1)
            {
                warnings.push(
                    "some volumes are on one server only: run 'ringfence pool protect'".to_owned(),
                );
            }
        } else if is_of_servers
            && self
                .check_devices(&adapted)
                .and_then(|()| self.plan_restore(&adapted))
                .is_err()
        {
            warnings.extend(fit_one_server(&mut adapted, &devices));
        }
        Ok((adapted, warnings))
    }
}

fn volumes(backup: &mut Backup) -> impl Iterator<Item = &mut VolumeCreate> {
    let mailboxes = backup
        .domains
        .iter_mut()
        .filter_map(|it| it.mailbox.as_deref_mut());
    backup.volumes.iter_mut().chain(mailboxes)
}

/// Counts the servers that have a data device among `devices`. A server that is down counts too, so that the restore does not
/// lower the number of copies because of an outage.
fn servers_of<'a>(devices: impl Iterator<Item = &'a DeviceInfo>) -> usize {
    let data = devices.filter(|it| it.role == DeviceRole::Data);
    let servers = data.filter_map(|it| Some(lent(it.path.as_ref())?.computer));
    servers.collect::<BTreeSet<_>>().len()
}

/// Adapts the backup to a pool of local disks, which places the keys on its voting devices and allows only durable writes.
/// Returns a warning if a volume had cached writes.
fn follow_rules_of_servers(backup: &mut Backup) -> Option<String> {
    backup.placement.clear();
    // Check only the ordinary volumes. A mailbox causes no warning, because the operator did not choose its write mode.
    let was_cached = backup.volumes.iter().any(|it| it.writes == Writes::Cached);
    for volume in volumes(backup) {
        volume.keys_on.clear();
        volume.writes = Writes::Durable;
    }
    was_cached
        .then(|| "all volumes get durable writes, as a pool of several servers requires".to_owned())
}

/// Limits each volume to the number of copies that `most` returns for it. Returns a phrase that names the volumes that had more
/// copies, if there were any.
fn limit_copies(backup: &mut Backup, most: impl Fn(&VolumeCreate) -> usize) -> Option<String> {
    let mut lowered = Vec::new();
    for volume in volumes(backup) {
        let most = Some(most(volume).max(1));
        if volume.shape.mirrors > most {
            volume.shape.mirrors = most;
            lowered.push(volume.name.clone());
        }
    }
    match lowered.as_slice() {
        [] => None,
        [only] => Some(format!("volume {only}")),
        [first, others @ ..] => Some(format!("volume {first} and {} more", others.len())),
    }
}

/// Adapts the backup of a pool of several servers to a single server that has `devices`. Each volume gets one copy, and a quorum
/// device that does not exist here is replaced by the first data device. Returns warnings about these changes.
fn fit_one_server(backup: &mut Backup, devices: &[DeviceInfo]) -> Vec<String> {
    let Some(first) = devices.iter().find(|it| it.role == DeviceRole::Data) else {
        return Vec::new();
    };
    let is_there = |name: &String| devices.iter().any(|it| it.name == *name);
    backup.placement.clear();
    for volume in volumes(backup) {
        volume.on.retain(is_there);
        volume.keys_on.clear();
    }
    let lowered = limit_copies(backup, |_| 1).map(|which| {
        format!(
            "one copy instead of a copy on each server: {which}. Let the other servers join ('ringfence server invite'), and then run \
             'ringfence pool protect'"
        )
    });
    let mut warnings = Vec::from_iter(lowered);
    for domain in &mut backup.domains {
        if let Some(QuorumLocation::Device(device)) = &mut domain.quorum
            && !is_there(device)
        {
            warnings.push(format!(
                "the quorum device of fence domain {} is {} instead of {device}; 'ringfence domain quorum' moves it",
                domain.name, first.name
            ));
            device.clone_from(&first.name);
        }
    }
    warnings
}
