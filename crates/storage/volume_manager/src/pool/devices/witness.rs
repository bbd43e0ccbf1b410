//! The tiebreaker: a small device beside two disks, so that losing either disk leaves a majority. The code calls it a witness.
//!
//! It holds a copy of the configuration and replicas of private regions, never data. The daemon creates a file for it in its
//! state directory when [`witness_needed`] says so. It removes the file when [`witnesses_to_remove`] names it
//! and it is empty. If the file is lost, a new tiebreaker is added before the old one is removed.
//!
//! A pool on shared disks has no such file, because only one server would reach it. In a pool of [local
//! disks](crate::pool::servers), the file is on the witness, which is a separate computer. While all votes are on one server,
//! that server has a tiebreaker like a single one.

use block::BlockDevice;
use pool_config::{DeviceRecord, DeviceRole, VolumeRecord};
use uuid::Uuid;

use super::info;
use crate::pool::{DeviceInfo, DeviceSource, Inner, Pool, PoolError};

/// Size of a tiebreaker's file in bytes. It has room for a replica of every possible volume, and for the largest configuration.
/// The file is sparse.
pub const WITNESS_BYTES: u64 = 32 << 30;

/// The number of data devices that needs a tiebreaker. All devices count for the configuration, and those that are not closed
/// for keys.
const DATA_DEVICES: usize = 2;

impl<D: BlockDevice> Inner<D> {
    fn of_role(&self, role: DeviceRole) -> impl Iterator<Item = &DeviceRecord> {
        let config = self.config.as_ref().map(|store| store.config());
        config
            .into_iter()
            .flat_map(|config| config.devices.values())
            .filter(move |record| record.role == role)
    }

    /// The active server, if it has all votes of a pool of local disks.
    fn only_voter(&self) -> Option<String> {
        let store = self.config.as_ref()?;
        let mut computers = self.devices.values().filter_map(|it| it.computer());
        let own = computers.find(|it| it.is_local)?.name;
        let mut voters = store
            .members()
            .iter()
            .map(|it| store.config().devices.get(it));
        let is_own = |it: &DeviceRecord| it.computer.as_ref() == Some(&own);
        voters.all(|it| it.is_some_and(is_own)).then_some(own)
    }

    /// Whether a tiebreaker works on `server`, which is `None` in a pool without local disks.
    fn has_witness_on(&self, server: Option<&String>) -> bool {
        let mut all = self.of_role(DeviceRole::Witness);
        all.any(|it| {
            self.is_usable(it.uuid) && (server.is_none() || it.computer.as_ref() == server)
        })
    }

    fn witness_wanted(&self) -> bool {
        // Devices that a recovery left behind have no copy of the configuration, and so no vote.
        let votes = self
            .config
            .as_ref()
            .map_or_else(Vec::new, |store| store.health());
        let has_vote = |record: &&DeviceRecord| votes.iter().any(|vote| vote.uuid == record.uuid);
        let disks: Vec<_> = self.of_role(DeviceRole::Data).filter(has_vote).collect();
        let open = disks.iter().filter(|disk| !disk.closed).count();
        open == DATA_DEVICES || disks.len() == DATA_DEVICES
    }

    /// The tiebreaker to keep: the working one with the most keys, or else the first by name. There are several when a missing
    /// one returns after it was replaced.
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
        // The keeper calls this often, so keys are counted only when there is a choice.
        let kept = self.of_role(DeviceRole::Witness).min_by(|a, b| {
            let more = keys(b.uuid).cmp(&keys(a.uuid));
            more.then_with(|| a.name.cmp(&b.name))
        });
        kept.map(|record| record.uuid)
    }
}

/// Whether a tiebreaker must be added: there are exactly two data devices, or two that are not closed, and no tiebreaker
/// works.
pub async fn witness_needed<D: BlockDevice>(pool: &Pool<D>) -> bool {
    let inner = pool.inner.lock().await;
    let server = inner.only_voter();
    inner.witness_wanted()
        && (!pool.life.is_server() || server.is_some())
        && !inner.has_witness_on(server.as_ref())
}

/// Adds a tiebreaker. It is named `witness`, or `witness-2` and so on while an old one exists.
///
/// # Errors
/// [`PoolError`], as for `add`.
pub async fn witness_add<D: BlockDevice>(
    pool: &Pool<D>,
    source: DeviceSource<D>,
) -> Result<DeviceInfo, PoolError> {
    let name = {
        let inner = pool.inner.lock().await;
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
    super::join(pool, &name, source, false, DeviceRole::Witness).await
}

/// The tiebreakers that are not needed. With exactly two data devices (in all, or not closed) one is kept, and otherwise
/// none. The keeper moves their replicas, and `remove` removes each once its `volumes` is empty.
pub async fn witnesses_to_remove<D: BlockDevice>(pool: &Pool<D>) -> Vec<DeviceInfo> {
    let inner = pool.inner.lock().await;
    let kept = inner.witness_to_keep().filter(|_| !pool.life.is_server());
    let home = inner.only_voter().filter(|_| inner.witness_wanted());
    let is_surplus = |witness: &&DeviceRecord| match &witness.computer {
        None => Some(witness.uuid) != kept,
        // A new one is about to get its vote, and replaces one that was lost.
        computer if *computer == home => {
            !inner.is_usable(witness.uuid) && inner.has_witness_on(home.as_ref())
        }
        // A server's own witness file is of no use once its vote is gone.
        computer => {
            !inner.votes(witness.uuid)
                && inner
                    .of_role(DeviceRole::Data)
                    .any(|disk| disk.computer == *computer)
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
