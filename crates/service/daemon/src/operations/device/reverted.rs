//! Handles reverted disks, which went back to an older state. This file has the command `volume accept-older-data`, and the
//! daemon's periodic work that detects such disks and rebuilds their copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::Operator;
use api::failure::Failure;
use api::model::{Volume, ZeroAgain};
use cluster::standby::counters;
use uuid::Uuid;
use volume_manager::counter::Counters;
use volume_manager::device::FailureCause;
use volume_manager::pool::{devices, filling, servers, thin};

use super::DeviceOps;
use crate::explain::explain;
use crate::lookup;
use crate::operations::{Operations, lock};

/// The time until the next attempt to bring a reverted device online, after an attempt has failed.
const REST: Duration = Duration::from_secs(60);

/// How long a single server waits at startup for [`DeviceOps::begin_counters`] to write the device counters. After this time it
/// serves guests anyway.
const START_PATIENCE: Duration = Duration::from_secs(10);
/// How long a server of a pool of several servers waits for the device counters to be written. This is short, because guests may
/// be waiting for a failover.
const FAILOVER_PATIENCE: Duration = Duration::from_millis(500);

/// The state that the chores keep to detect and rebuild reverted disks.
#[derive(Debug, Default)]
pub(super) struct RevertedDisks {
    /// The device counters that were last saved in the state directory.
    saved: Counters,
    /// When the last attempt to bring each device online failed.
    refused: BTreeMap<Uuid, Instant>,
}

api::handles! { Operations (self, operator, sink):
    VolumeAcceptRollback { name, believe, zero, without_lost_slabs } => {
        self.devices.volume_accept_rollback(&name, believe, zero, without_lost_slabs, operator)
    },
}

fn zero_again(zero: ZeroAgain) -> volume_manager::pool::ZeroAgain {
    match zero {
        ZeroAgain::Unmarked => volume_manager::pool::ZeroAgain::Unmarked,
        ZeroAgain::All => volume_manager::pool::ZeroAgain::All,
        ZeroAgain::None => volume_manager::pool::ZeroAgain::Nothing,
    }
}

impl DeviceOps {
    /// Accepts the older data of a volume on a reverted disk, and serves the volume again. `believe` names the device whose copy
    /// is used. `zero` is for a volume that has lost the map of which chunks of its new space are zeroed. It says which of those
    /// chunks are zeroed again.
    pub(super) fn volume_accept_rollback(
        &self,
        name: &str,
        believe: Option<String>,
        zero: Option<ZeroAgain>,
        without_lost_slabs: bool,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        let _changing = self.locks.change_volumes([name])?;
        let held = self.serving.hold_named(name)?;
        let _acting = self.audit.acting(name, operator);
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        let accepting = move || async move {
            if without_lost_slabs {
                thin::give_up_lost_slabs(&pool, &owned).await?;
            }
            let mut volume = pool.volume(&owned)?;
            if zero.is_none() && !without_lost_slabs || volume.record().rolled_back.is_some() {
                volume = pool
                    .volume_accept_rollback(&owned, believe.as_deref())
                    .await?;
            }
            if let Some(zero) = zero {
                filling::zero_again(&pool, &owned, zero_again(zero)).await?;
            }
            Ok(volume)
        };
        let accepted = self
            .threads
            .run(accepting)?
            .map_err(|error| explain(&error));
        // Update the logical unit even after an error. The older data may have been accepted before the zeroing step failed, and
        // the volume can then be served.
        let served = held.bring_in_line();
        self.serving.tell(&accepted?, served?);
        self.volumes.volume_show(name)
    }

    /// Refuses a device that was left out when the pool was recovered, because it may have newer data than the pool. With
    /// `force`, the operator agrees to overwrite that data.
    pub(super) fn check_overwrite(&self, name: &str, force: bool) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let cause = lookup::device_info(&self.pool, &self.threads, name)?.failure_cause;
        if !force && cause == Some(FailureCause::LeftBehind) {
            return Err(Failure::refused(format!(
                "device {name} was left behind when the pool was recovered, and may have newer data than the pool"
            ))
            .advise("docs/operators/copied-pools.md says how to rescue that data; to overwrite it, repeat the command with --force"));
        }
        Ok(())
    }

    /// Advances the counter of each device and records it on the other devices, before guests can write. A reverted disk is
    /// detected by a counter that is lower than recorded. Without this step, a disk that was reverted to its state at the last
    /// shutdown would look current after a crash soon after the start. Its old data could then overwrite the other copy.
    pub(crate) fn begin_counters(&self, is_shared: bool) {
        let (pool, (report, done)) = (Arc::clone(&self.pool), std::sync::mpsc::channel());
        // The task continues after the timeout below, because abandoning a write would take a slow device out of use.
        drop(self.threads.background.spawn(move || async move {
            Box::pin(servers::begin_counters(&pool)).await;
            let _ = report.send(());
        }));
        let patience = if is_shared {
            FAILOVER_PATIENCE
        } else {
            START_PATIENCE
        };
        if done.recv_timeout(patience).is_err() {
            tracing::info!("a device is slow, so guests are served before its counter is recorded");
        }
        self.save_counters();
    }

    /// Saves a copy of the device counters in the state directory, if they have changed. With this copy, a later start can detect
    /// reverted disks even if all disks were reverted together.
    pub(crate) fn save_counters(&self) {
        let mut rollbacks = lock(&self.reverted);
        counters::save(
            &self.state,
            servers::counters(&self.pool),
            &mut rollbacks.saved,
        );
    }

    /// Brings reverted devices online, so that their copies are rebuilt from the other copies. This does not apply if a different
    /// disk was found at the path of a device. An operator has to handle that case.
    pub(in crate::operations) fn rebuild_reverted(&self) -> Result<(), Failure> {
        let pool = Arc::clone(&self.pool);
        for device in self
            .threads
            .run(move || async move { devices::states(&pool).await })?
        {
            let is_older = device.failure_cause == Some(FailureCause::Reverted);
            let refused = lock(&self.reverted).refused.get(&device.uuid).copied();
            if !is_older || refused.is_some_and(|when| when.elapsed() < REST) {
                continue;
            }
            if let Err(failure) = self.bring_online(&device.name, None, None) {
                tracing::warn!(device = device.name, %failure, "it cannot be rebuilt yet");
                lock(&self.reverted)
                    .refused
                    .insert(device.uuid, Instant::now());
            }
        }
        Ok(())
    }
}
