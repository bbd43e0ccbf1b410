//! Measures how much space each volume takes on its devices. A measurement queries every extent, so the results are cached. A
//! measurement is repeated only when a command needs the figures. The longer a measurement took, the longer its result is reused.

use std::collections::{HashMap, HashSet};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disks::disk::Disk;
use uuid::Uuid;
use volume_manager::Volume;

use super::VolumeOps;
use crate::operations::lock;

/// How long a reply waits for new figures.
const PATIENCE: Duration = Duration::from_millis(500);
/// The pause after a measurement is `REST` times the amount by which its duration exceeded [`CHEAP`]. So a quick measurement
/// causes no pause.
const REST: u32 = 50;
const CHEAP: Duration = Duration::from_millis(20);
/// A measurement that takes longer is taken to hang, and another one may begin.
const HANG: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Allocation {
    bytes: Mutex<HashMap<Uuid, u64>>,
    /// The earliest time for the next measurement of each volume. The key `None` stands for measuring all volumes.
    resting: Mutex<HashMap<Option<Uuid>, Instant>>,
}

impl Allocation {
    pub(in crate::operations) fn of(&self, volume: Uuid) -> Option<u64> {
        lock(&self.bytes).get(&volume).copied()
    }
}

impl VolumeOps {
    /// Measures the allocated space of the volume `one`, or of all volumes if it is `None`. Does nothing if the last such
    /// measurement is still running or was too recent. It waits at most [`PATIENCE`], and the measurement then continues in the
    /// background.
    pub(in crate::operations) fn measure_allocation(&self, one: Option<&Arc<Volume<Disk>>>) {
        let (allocation, begun, key) = (
            Arc::clone(&self.allocation),
            Instant::now(),
            one.map(|volume| volume.uuid()),
        );
        {
            let mut resting = lock(&allocation.resting);
            resting.retain(|_, until| begun < *until);
            if resting.contains_key(&key) {
                return;
            }
            resting.insert(key, begun + HANG);
        }
        let volumes = one.map_or_else(|| self.pool.volumes(), |volume| vec![Arc::clone(volume)]);
        if one.is_none() {
            let present: HashSet<Uuid> = volumes.iter().map(|volume| volume.uuid()).collect();
            lock(&allocation.bytes).retain(|uuid, _| present.contains(uuid));
        }
        let (pool, (ended, end)) = (Arc::clone(&self.pool), channel::<()>());
        drop(self.threads.background.spawn(move || async move {
            for volume in volumes {
                // If no copy can be measured, drop the figure. Health reports the failing device.
                match pool.allocated_bytes(&volume).await {
                    Some(bytes) => lock(&allocation.bytes).insert(volume.uuid(), bytes),
                    None => lock(&allocation.bytes).remove(&volume.uuid()),
                };
            }
            lock(&allocation.resting).insert(
                key,
                Instant::now() + begun.elapsed().saturating_sub(CHEAP) * REST,
            );
            drop(ended);
        }));
        let _ = end.recv_timeout(PATIENCE);
    }
}
