//! The volumes that health has to look at: those that have changed, and those that had a problem the last time.

use std::collections::BTreeSet;

use api::failure::Failure;
use api::model::Volume;
use monitoring::health::is_well;
use volume_manager::DeviceInfo;
use volume_manager::config::VolumeKey;
use volume_manager::device::DeviceTrouble;
use volume_manager::pool::ChangedVolumes;

use super::HealthOps;

/// The state that one health inspection keeps for the next.
#[derive(Debug)]
pub(super) struct UnwellVolumes {
    changed: ChangedVolumes,
    /// The LUNs whose volumes and stores the next inspection describes even if they have not changed, because they had a problem
    /// or a job.
    luns: BTreeSet<u16>,
    /// The state of each device that affects its volumes: name, whether present, whether usable, and the reason of a failure.
    devices: Vec<(String, bool, bool, Option<String>)>,
}

impl UnwellVolumes {
    pub(in crate::operations) fn new(changed: ChangedVolumes) -> Self {
        Self {
            changed,
            luns: BTreeSet::new(),
            devices: Vec::new(),
        }
    }
}

impl HealthOps {
    /// Describes the volumes that have a problem or a job, by LUN.
    pub(super) fn unwell_volumes(
        &self,
        known: &mut UnwellVolumes,
        devices: &[DeviceInfo],
    ) -> Result<Vec<Volume>, Failure> {
        let state = |info: &DeviceInfo| {
            (
                info.name.clone(),
                info.present,
                info.online && info.trouble != Some(DeviceTrouble::Unreadable),
                info.failed.clone(),
            )
        };
        let devices: Vec<_> = devices.iter().map(state).collect();
        // If the state of a device has changed, examine all volumes. The keeper sets the change mark of all volumes in that case
        // too, but it may not have run yet.
        if devices != known.devices {
            let all = self.pool.volumes_and_stores();
            known.luns.extend(all.iter().map(|volume| volume.lun()));
            known.devices = devices;
        }
        known.luns.extend(known.changed.take());
        known.luns.extend(self.target.take_failed());
        let awake = self.pool.awake_volumes();
        known.luns.extend(awake.iter().map(|volume| volume.lun()));

        // Also examine the views and clones that read from these volumes' snapshots, because their health depends on those.
        let records: Vec<_> = known
            .luns
            .iter()
            .filter_map(|lun| Some(self.pool.volume_at(*lun)?.record()))
            .collect();
        let readers = records
            .iter()
            .flat_map(|record| &record.snapshots)
            .flat_map(|snapshot| snapshot.readers.keys());
        known
            .luns
            .extend(readers.filter_map(|uuid| Some(self.pool.volume_with(*uuid)?.lun())));

        let keys = known.luns.iter().copied().flat_map(VolumeKey::all_of);
        let mut volumes: Vec<_> = keys
            .filter_map(|key| self.pool.volume_by_key(key))
            .collect();
        volumes.sort_by_key(|volume| volume.key());
        let view = self.volumes.view(&volumes)?;
        let described = volumes
            .iter()
            .map(|v| (v.lun(), self.volumes.describe_volume(v, &view)));
        let unwell;
        (known.luns, unwell) = described.filter(|(_, volume)| !is_well(volume)).unzip();
        Ok(unwell)
    }
}
