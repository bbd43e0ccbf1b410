//! How much space each volume takes on its devices. The devices are asked about every run, so the figures are kept, and are
//! measured again only when somebody looks.

use std::collections::HashMap;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{Operations, lock};

/// How long a reply waits for new figures.
const PATIENCE: Duration = Duration::from_millis(500);
/// After a round, the next one waits this many times as long as it took, if that was more than [`CHEAP`].
const REST: u32 = 50;
const CHEAP: Duration = Duration::from_millis(10);
/// A round that takes longer is taken to hang, and another one may begin.
const HANG: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Allocation {
    bytes: Mutex<HashMap<Uuid, u64>>,
    next_round: Mutex<Option<Instant>>,
}

impl Allocation {
    pub(super) fn of(&self, volume: Uuid) -> Option<u64> {
        lock(&self.bytes).get(&volume).copied()
    }
}

impl Operations {
    /// Begins a round if one is due, and waits a moment for it.
    pub(super) fn measure_allocation(&self) {
        let (allocation, begun) = (Arc::clone(&self.noted.allocation), Instant::now());
        {
            let mut next_round = lock(&allocation.next_round);
            if next_round.is_some_and(|next| begun < next) {
                return;
            }
            *next_round = Some(begun + HANG);
        }
        let (volumes, (ended, end)) = (self.pool.volumes(), channel::<()>());
        drop(self.control.spawn(move || async move {
            let mut measured = HashMap::new();
            for volume in volumes {
                // Health reports the device that fails.
                if let Ok(bytes) = volume.allocated_bytes().await {
                    lock(&allocation.bytes).insert(volume.uuid(), bytes);
                    measured.insert(volume.uuid(), bytes);
                }
            }
            *lock(&allocation.bytes) = measured;
            *lock(&allocation.next_round) =
                Some(Instant::now() + begun.elapsed().saturating_sub(CHEAP) * REST);
            drop(ended);
        }));
        let _ = end.recv_timeout(PATIENCE);
    }
}
