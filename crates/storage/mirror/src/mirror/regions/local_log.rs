//! A mirror on two servers marks a region dirty only in the log of the local plex. That saves a round trip.
//!
//! A dirty bit matters only when both plexes are to be trusted again, and both logs are read before that:
//!
//! - If both are there when the volume is opened, a region is dirty if either log says so (`add_what_one_log_has`).
//! - If one is missing, it is detached. When it joins again, it is stale wherever its own log says dirty
//!   ([`RegionTracker::join`]). A plex that replaces it and keeps some of its extents is stale everywhere.
//!
//! With a third plex this would not hold: two others could differ in a region that only the missing log has. Stale bits always
//! go to all logs, because a plex that is found alone must know what it has missed. So do the dirty bits of a volume with
//! [checksums](crate::checksums), because that plex must also know where its checksums are in doubt.

use std::future::pending;
use std::ops::Range;
use std::pin::pin;

use block::BlockDevice;
use futures_lite::future::or;
use uuid::Uuid;

use super::RegionTracker;
use crate::mirror::checksums::probes::{Rule, keeps};
use crate::mirror::{Layout, Mirror};
use pool_device::error::VolumeError;

impl<D> RegionTracker<D> {
    fn is_local_log_enough(&self, local: Uuid, sequence: u64) -> bool {
        self.image().is_local_log_enough(local, sequence)
    }
}

impl<D> Layout<D> {
    /// The local plex, if there is one local and one remote.
    fn local_of_two(&self) -> Option<Uuid> {
        let local = (self.all() - self.remote).first()?;
        (self.plexes.len() == 2 && self.remote.len() == 1).then_some(self.plexes[local].uuid)
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Whether the servers of the pool lend its devices.
    pub fn is_lent(&self) -> bool {
        self.layout().is_ok_and(|layout| layout.is_lent())
    }

    /// Makes a change of [`RegionTracker::begin_write`] durable in as many logs as it needs.
    pub(crate) async fn log_dirty(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        regions: Range<u32>,
        sequence: u64,
    ) -> Result<(), VolumeError> {
        let local = layout.local_of_two().filter(|_| {
            (layout.checksums.is_none() || !keeps(Rule::DirtyOnBothServers)) && !self.stays_dirty()
        });
        let in_all_logs = async {
            self.logs(layout, tracker, regions, sequence)
                .for_client()
                .await
        };
        let Some(local) = local.filter(|local| tracker.is_local_log_enough(*local, 0)) else {
            return in_all_logs.await;
        };
        self.change_mark.note();
        let mut in_local_log = pin!(tracker.persist(local, sequence));
        let ended = async {
            // After an error the log lacks the change. The retry on both logs reports the plex.
            let _ = in_local_log.as_mut().await;
            true
        };
        let is_slow = async {
            self.clock.pause().await;
            false
        };
        match or(ended, is_slow).await {
            true if tracker.is_local_log_enough(local, sequence) => Ok(()),
            true => in_all_logs.await,
            // A hang is detected only when another plex has finished.
            false => {
                let continued = async {
                    let _ = in_local_log.await;
                    pending().await
                };
                or(continued, in_all_logs).await
            }
        }
    }
}
