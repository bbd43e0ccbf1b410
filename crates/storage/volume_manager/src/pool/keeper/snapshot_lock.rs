//! The lock under which the snapshots and the stores of a volume change. It is taken before all other locks.

use std::sync::Arc;

use async_lock::{Mutex, MutexGuardArc};
use block::BlockDevice;
use uuid::Uuid;

use super::Keeper;

impl<D: BlockDevice> Keeper<D> {
    /// Takes the lock of one volume.
    pub async fn lock_snapshots(&self, volume: Uuid) -> MutexGuardArc<()> {
        let turn = self.volume(volume).locks.snapshots();
        turn.lock_arc().await
    }

    /// Takes the locks of several volumes without a deadlock.
    pub(in crate::pool) async fn lock_all_snapshots(
        &self,
        volumes: impl Iterator<Item = Uuid>,
    ) -> Vec<MutexGuardArc<()>> {
        let turns = Vec::from_iter(volumes.map(|it| self.volume(it).locks.snapshots()));
        lock_all(&turns).await
    }
}

/// Locks all of `turns`, and holds none while it waits. A fixed order is not enough, because the creation of a clone holds the
/// turn of its source while it takes that of the clone.
async fn lock_all(turns: &[Arc<Mutex<()>>]) -> Vec<MutexGuardArc<()>> {
    let mut busy = turns.first();
    while let Some(awaited) = busy.take() {
        let mut held = vec![awaited.lock_arc().await];
        for turn in turns.iter().filter(|turn| !Arc::ptr_eq(turn, awaited)) {
            let Some(guard) = turn.try_lock_arc() else {
                busy = Some(turn);
                break;
            };
            held.push(guard);
        }
        if busy.is_none() {
            return held;
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn no_turn_is_held_while_another_is_waited_for() {
        let turns: [Arc<Mutex<()>>; 2] = Default::default();
        let source = turns[1].try_lock().unwrap();
        let mut all = Box::pin(lock_all(&turns));
        assert!(block_on(poll_once(&mut all)).is_none());
        assert!(turns[0].try_lock().is_some());
        drop(source);
        let _held = block_on(all);
        assert!(turns.iter().all(|turn| turn.try_lock().is_none()));
    }
}
