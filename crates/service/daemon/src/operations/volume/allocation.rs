//! Measures how much space each volume takes on its devices. A measurement queries every extent, so the results are cached. It is
//! repeated only on demand, and the longer it took, the longer its result is kept.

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
/// After a measurement, the next one waits for `REST` × (duration − [`CHEAP`]).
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
    /// Measures one volume, or else all, if that is due. It waits only a moment for the result.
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
