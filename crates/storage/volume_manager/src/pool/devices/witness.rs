//! The witness: a small device beside two disks, so that losing either of them leaves a majority.
//!
//! It holds a copy of the configuration and replicas of private regions, never data. The daemon makes a file for it in its
//! state directory when [`Devices::witness_needed`] says so, and removes it when [`Devices::witnesses_to_remove`] names it and
//! nothing is on it any more. A witness whose file was lost is replaced: the new one is added first.
//!
//! A pool on shared disks has no witness, because only one head would reach it. In a pool of [machines](crate::pool::machines)
//! the witness is a file in a machine of its own.

use uuid::Uuid;

use super::info;
use crate::pool::parts::Devices;
use crate::pool::{DeviceInfo, DeviceSource, Inner, PoolError};
use block::BlockDevice;
use pool_config::{DeviceRecord, DeviceRole, VolumeRecord};

/// Size for a witness's file in bytes: room for a replica of every possible volume and for as large a configuration as
/// any device has. The file is sparse; it takes what is written.
pub const WITNESS_BYTES: u64 = 32 << 30;

/// Number of data devices that need a witness: of all, for the configuration, or of those that are not closed, for keys.
const DATA_DEVICES: usize = 2;

impl<D: BlockDevice> Inner<D> {
    fn of_role(&self, role: DeviceRole) -> impl Iterator<Item = &DeviceRecord> {
        let config = self.config.as_ref().map(|store| store.config());
        config
            .into_iter()
            .flat_map(|config| config.devices.values())
            .filter(move |record| record.role == role)
    }

    fn witness_wanted(&self) -> bool {
        // Those without a copy of the configuration, which a recovery left behind, have no vote.
        let votes = self
            .config
            .as_ref()
            .map_or_else(Vec::new, |store| store.health());
        let has_vote = |record: &&DeviceRecord| votes.iter().any(|vote| vote.uuid == record.uuid);
        let disks: Vec<_> = self.of_role(DeviceRole::Data).filter(has_vote).collect();
        let open = disks.iter().filter(|disk| !disk.closed).count();
        open == DATA_DEVICES || disks.len() == DATA_DEVICES
    }

    /// The witness that stays: of those that work the one with the most keys, else the first by name. There are several when one
    /// that was away comes back after another took its place.
    pub(in crate::pool) fn witness_to_keep(&self) -> Option<Uuid> {
        if !self.witness_wanted() {
            return None;
        }
        let volumes = &self.config.as_ref()?.config().volumes;
        let keys = |device: Uuid| {
            let has = |volume: &&VolumeRecord| {
                let mut keys = volume.keys.iter();
                keys.any(|keys| keys.extent.device == device)
            };
            let works = self.is_usable(device);
            works.then(|| volumes.values().filter(has).count())
        };
        // The keeper asks all the time: they are counted only where there is a choice.
        let kept = self.of_role(DeviceRole::Witness).min_by(|a, b| {
            let more = keys(b.uuid).cmp(&keys(a.uuid));
            more.then_with(|| a.name.cmp(&b.name))
        });
        kept.map(|record| record.uuid)
    }
}

impl<D: BlockDevice> Devices<'_, D> {
    /// Whether a witness is to be added: there are exactly two data devices, or two that are not closed, and no
    /// witness that works.
    pub async fn witness_needed(self) -> bool {
        let inner = self.pool.inner.lock().await;
        inner.witness_wanted()
            && !self.pool.life.is_head()
            && !inner
                .of_role(DeviceRole::Witness)
                .any(|record| inner.is_usable(record.uuid))
    }

    /// Adds a witness; it is named `witness`, or `witness-2` and so on while there is an old one.
    ///
    /// # Errors
    /// [`PoolError`], as for [`Devices::add`].
    pub async fn witness_add(self, source: DeviceSource<D>) -> Result<DeviceInfo, PoolError> {
        let name = {
            let inner = self.pool.inner.lock().await;
            let config = inner.config()?;
            let taken = |name: &str| {
                inner.joining.contains(name)
                    || config.devices.values().any(|device| device.name == name)
            };
            // There are fewer devices than names.
            (1..=config.devices.len() + inner.joining.len() + 1)
                .map(|number| match number {
                    1 => "witness".to_owned(),
                    number => format!("witness-{number}"),
                })
                .find(|name| !taken(name))
                .unwrap_or_default()
        };
        self.join(&name, source, false, DeviceRole::Witness).await
    }

    /// Witnesses that are not needed: all when there are not exactly two data devices (of all, or not closed), else those that do
    /// not work beside one that does. [`Devices::remove`] removes each as soon as its `volumes` is empty; the keeper moves
    /// the replicas that are on it.
    pub async fn witnesses_to_remove(self) -> Vec<DeviceInfo> {
        let inner = self.pool.inner.lock().await;
        let kept = inner
            .witness_to_keep()
            .filter(|_| !self.pool.life.is_head());
        let is_surplus = |witness: &&DeviceRecord| match &witness.machine {
            None => Some(witness.uuid) != kept,
            // A server's own witness file is of no use once its vote is gone.
            machine => {
                !inner.votes(witness.uuid)
                    && inner
                        .of_role(DeviceRole::Data)
                        .any(|disk| disk.machine == *machine)
            }
        };
        let mut surplus: Vec<&DeviceRecord> = inner
            .of_role(DeviceRole::Witness)
            .filter(is_surplus)
            .collect();
        surplus.sort_by(|a, b| a.name.cmp(&b.name));
        surplus
            .into_iter()
            .filter_map(|record| info(&inner, record.uuid))
            .collect()
    }
}
