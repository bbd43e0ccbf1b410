//! Distinguishes a store whose disk is temporarily unreachable from one whose disk is dead. Snapshots are given up only for a
//! dead disk.

use block::BlockDevice;
use pool_config::Plex;
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::keeper::DeviceView;

/// The state of the disks that have the current copies of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disks {
    /// The disks that the store needs are in use. They may still hang, or return errors.
    InUse,
    /// A copy is on a disk that is missing, or whose server does not answer.
    Away,
    /// The store needs a disk that has failed, or that an operator has failed.
    Dead,
}

impl Disks {
    pub(super) fn of<D: BlockDevice>(view: &DeviceView<D>, store: &Volume<D>) -> Self {
        let is_dead = |device: Uuid| {
            let (record, opened) = (view.records.get(&device), view.devices.get(&device));
            record.is_some_and(|it| it.failed.is_some())
                || opened.is_some_and(|it| !it.is_online() && !it.is_disconnected())
        };
        let record = store.record();
        let attached = record.plexes.iter().filter(|plex| plex.is_attached());
        let (dead, away): (Vec<&Plex>, Vec<&Plex>) = attached
            .filter(|plex| view.plex_unusable(plex).is_some())
            .partition(|plex| plex.extents().any(|extent| is_dead(extent.device)));
        if !away.is_empty() {
            Disks::Away
        } else if !dead.is_empty() && !has_data(view, store) {
            Disks::Dead
        } else {
            Disks::InUse
        }
    }
}

/// Whether a volume is served, and has all its data on devices that are in use.
pub(super) fn has_data<D: BlockDevice>(view: &DeviceView<D>, volume: &Volume<D>) -> bool {
    let mut in_use = view.devices.clone();
    in_use.retain(|device, _| view.unusable(*device).is_none());
    volume.fault().is_none() && !volume.mirror().lacks_data_with(&in_use)
}
