//! A standby remembers the counters of the devices. At a takeover, it can then detect that all devices were reverted together, or
//! that some come from a clone of the pool.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::Failure;
use block::BlockDevice;
use block::join::{boxed, join_all};
use disks::on_reactor::on_reactor;
use volume_manager::counter::{self, Counters, Follower, Learned};
use volume_manager::standby::{self, PROMPT};

use super::Devices;
use crate::standby::counters;

/// The interval between two reads of the counters.
const READ_EVERY: Duration = Duration::from_secs(2);

/// The highest device counters that this server has seen.
pub(super) struct Remembered {
    follower: Follower,
    read: Option<Instant>,
}

impl Remembered {
    /// Begins with the counters that this server has saved as an active server or a standby.
    pub(super) fn new(state: &Path) -> Self {
        Self {
            follower: Follower::new(counters::load(state)),
            read: None,
        }
    }
}

impl Devices {
    /// The highest counters that this server has seen.
    pub(in crate::standby) fn counters(&self) -> Counters {
        self.remembered.follower.counters().clone()
    }

    /// Reads the counters that the devices have recorded, at most once in [`READ_EVERY`].
    pub(in crate::standby) fn remember_counters(&mut self) -> Result<(), Failure> {
        if self
            .remembered
            .read
            .is_some_and(|read| read.elapsed() < READ_EVERY)
        {
            return Ok(());
        }
        self.remembered.read = Some(Instant::now());
        let answering = self.open.iter().filter(|open| open.disk.abandoned() == 0);
        let disks: Vec<_> = answering
            .map(|open| (open.uuid, Arc::clone(&open.disk)))
            .collect();
        let pool = self.opener.pool;
        let read = on_reactor(&self.opener.control, move || async move {
            let reads = disks.iter().map(|(device, disk)| {
                boxed(async move {
                    let reading = async {
                        let slots = counter::read(&**disk, pool, *device).await.ok()?;
                        Some((slots, standby::mark(&**disk).await.ok()??))
                    };
                    reactor::timeout(PROMPT, reading).await.unwrap_or_default()
                })
            });
            join_all(reads).await
        })?;
        let follower = &mut self.remembered.follower;
        let learned = follower.observe(read.into_iter().flatten().collect());
        if learned == Learned::History {
            tracing::warn!(
                "the active server has another history of the pool; this server follows it"
            );
        }
        if learned != Learned::Values {
            counters::save(&self.state, self.counters(), &mut Counters::new());
        }
        Ok(())
    }
}
