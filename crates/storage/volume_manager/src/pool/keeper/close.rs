//! The clean stop.

use std::time::Duration;

use futures_lite::future::or;

use crate::pool::{Pool, PoolError};
use block::BlockDevice;
use block::join::{boxed, join_all};
use volume::Volume;

/// A volume that has not stopped after this is left as it is: the next start resynchronizes what may differ.
const PATIENCE: Duration = Duration::from_secs(10);
const TOGETHER: usize = 64;
/// Between two words to those who wait in a volume that is deleted.
const REFUSE_EVERY: Duration = Duration::from_millis(100);

impl<D: BlockDevice> Pool<D> {
    /// Stops in order, after the last I/O of clients: the keeper begins nothing more, copies stop after their chunks,
    /// volumes are flushed and their logs say that nothing is in flight. What does not end within a few seconds is left to
    /// the next start.
    ///
    /// The keeper does nothing any more until [`Pool::resume`].
    ///
    /// # Errors
    /// None now; what could not be flushed is found by the next start.
    pub async fn close(&self) -> Result<(), PoolError> {
        {
            let mut state = self.keeper.state.lock();
            state.closing = true;
            state.volumes.values().for_each(|known| known.stop_pass());
        }
        self.engine.set_closed(true);
        // A commit that is under way comes to its end first.
        drop(self.inner.lock().await);
        for batch in self.volumes_and_stores().chunks(TOGETHER) {
            join_all(batch.iter().filter(|v| v.fault().is_none()).map(|volume| {
                boxed(async {
                    let closing = async {
                        // Regions with checksums stay dirty if this fails, which costs only a resync.
                        if self.do_checksums_need_care(volume) {
                            let _ = self.look_after_checksums(volume).await;
                        }
                        volume.close_clean().await
                    };
                    let closed = self.clock.at_most(PATIENCE, closing).await;
                    if !matches!(closed, Some(Ok(_))) {
                        let name = &volume.record().name;
                        tracing::warn!(volume = name, "not stopped cleanly");
                    }
                })
            }))
            .await;
        }
        self.servers().finish_counters().await;
        Ok(())
    }

    /// Ends the I/O of a volume that is deleted. What waits there for a plex that failed gets its error: nobody decides about
    /// plexes of a volume that is no more.
    pub(in crate::pool) async fn drain_deleted(&self, volume: &Volume<D>) {
        let refuse = async {
            loop {
                for plex in &volume.record().plexes {
                    volume.last_copy(plex.uuid);
                }
                self.clock.sleep(REFUSE_EVERY).await;
            }
        };
        or(volume.close(), refuse).await;
    }

    /// Lets the keeper go on after [`Pool::close`]: the pool is not given up after all, or it is another one now.
    pub fn resume(&self) {
        self.life.go_on();
        self.keeper.state.lock().closing = false;
        self.engine.set_closed(false);
        self.keeper.wake();
    }
}
