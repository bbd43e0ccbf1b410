//! A standby remembers the counters of the devices. So it notices at a takeover that all of them went back together,
//! or that some come from a copy of the pool.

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

/// Between two reads of the counters.
const READ_EVERY: Duration = Duration::from_secs(2);

/// The highest recorded values that this server has seen.
pub(super) struct Remembered {
    follower: Follower,
    read: Option<Instant>,
}

impl Remembered {
    /// Begins with what this computer saved when it served the pool or stood by.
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

    /// Reads what the devices have recorded, if that is due.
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
