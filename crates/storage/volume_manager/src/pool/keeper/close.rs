//! The clean stop.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use event_listener::Event;
use futures_lite::future::{or, zip};
use pool_config::{Change, Plex};
use pool_device::device::Device;
use uuid::Uuid;
use volume::Volume;

use super::TICK;
use super::sick_parts::leave_hung_disks_out;
use crate::pool::{Pool, PoolError, integrity, servers};

/// A volume that has not stopped after this time is left as it is. The next start resynchronizes its dirty regions.
const PATIENCE: Duration = Duration::from_secs(10);
const TOGETHER: usize = 64;
/// A device that hangs is known after this time. One that still has no heartbeat refuses it, and holds nobody up.
const DECIDED_AFTER: Duration = Duration::from_secs(5);
/// How often the preparation checks whether all devices have answered.
const LOOK_AGAIN: Duration = Duration::from_millis(20);
/// How long the last requests may take to end before detaches are undone.
const LAST_REQUESTS: Duration = Duration::from_secs(1);
/// How often the waiting operations of a deleted volume are refused.
const REFUSE_EVERY: Duration = Duration::from_millis(100);

impl<D: BlockDevice> Pool<D> {
    /// Stops cleanly, after the last I/O of clients. The keeper starts nothing new, and copying stops after the chunks in
    /// flight. Volumes are flushed, and their logs are marked clean. Anything that does not end within a few seconds is left to
    /// the next start.
    ///
    /// The keeper stays idle until [`Pool::resume`].
    ///
    /// # Errors
    /// None at present. The next start finds what could not be flushed.
    pub async fn close(&self) -> Result<(), PoolError> {
        self.keeper.state.set_closing(true);
        self.keeper
            .state
            .for_each_volume(|known| known.copying.stop_pass());
        self.engine.set_closed(true);
        self.without_hung_disks(self.close_volumes()).await;
        integrity::report_settled(self);
        servers::finish_counters(self).await;
        Ok(())
    }

    /// Does the slow part of [`Pool::close`] while guests are still served. Afterwards each device has either just answered, or
    /// is known to hang and has no copy that another one can replace. It waits for as long as a needed disk does.
    pub async fn prepare_to_close(&self) {
        let (since, lease) = (self.clock.now(), servers::lease(self));
        let is_decided = |device: &Arc<Device<D>>| {
            let is_out = !device.is_online() || device.diagnosis().hangs;
            is_out || lease.is_signed_since(device.uuid(), since)
        };
        let preparing = async {
            let budget = &self.keeper.reports().active_budget;
            // A region that was written since the previous sweep stays. So a round counts only after the first one.
            for round in 0.. {
                let (wide_bytes, mut written) = (budget.wide_bytes(), self.volumes_and_stores());
                written.retain(|it| it.fault().is_none() && !it.mirror().dirty().is_empty());
                for batch in written.chunks(TOGETHER) {
                    budget.narrow(self.clock.now());
                    // A copy that fails is reported to the keeper, and the close sweeps again.
                    join_all(batch.iter().map(|it| boxed(it.mirror().sweep()))).await;
                }
                if budget.wide_bytes() == 0 || round > 0 && budget.wide_bytes() >= wide_bytes {
                    break;
                }
            }
            let until = self.clock.now() + DECIDED_AFTER;
            while !self.inner.published().devices.values().all(is_decided)
                && self.clock.now() < until
            {
                self.clock.sleep(LOOK_AGAIN).await;
            }
        };
        self.without_hung_disks(preparing).await;
        leave_hung_disks_out(self).await;
    }

    /// Does `work`, and meanwhile detaches the copies on disks that hang.
    async fn without_hung_disks(&self, work: impl Future<Output = ()>) {
        let (is_done, done) = (Cell::new(false), Event::new());
        let working = async {
            work.await;
            is_done.set(true);
            done.notify(1);
        };
        let detaching = async {
            while !is_done.get() {
                let listener = done.listen();
                let detaching = leave_hung_disks_out(self);
                match self.keeper.is_closing() {
                    // Without a majority, a detach never ends.
                    true => drop(self.clock.at_most(PATIENCE, detaching).await),
                    false => detaching.await,
                }
                or(listener, self.clock.sleep(TICK)).await;
            }
        };
        zip(boxed(detaching), boxed(working)).await;
    }

    async fn close_volumes(&self) {
        // Wait for a commit in progress.
        drop(self.inner.lock().await);
        for batch in self.volumes_and_stores().chunks(TOGETHER) {
            join_all(batch.iter().filter(|v| v.fault().is_none()).map(|volume| {
                boxed(async {
                    let closed = self
                        .clock
                        .at_most(PATIENCE, volume.mirror().close_clean())
                        .await;
                    if !matches!(closed, Some(Ok(_))) {
                        let name = &volume.record().name;
                        tracing::warn!(volume = name, "not stopped cleanly");
                    }
                })
            }))
            .await;
        }
    }

    /// After [`Pool::close`], attaches the plexes of absent servers again that have missed nothing. Such a server can then serve
    /// them without this one. Their logs and checksums are as after a crash just before the commit of their detach.
    ///
    /// A volume and its stores are attached together or not at all, because a write to the volume needs its stores.
    /// They are shut for good, because no write may follow.
    pub(in crate::pool) async fn undo_needless_detaches(&self) -> Result<(), PoolError> {
        let view = self.device_view().await;
        if !self.keeper.is_closing() || !view.computers.exist() {
            return Ok(());
        }
        let is_absent = |device| {
            view.records
                .get(&device)
                .is_some_and(|it| it.failed.is_none())
                && view
                    .devices
                    .get(&device)
                    .is_none_or(|it| it.is_disconnected())
        };
        let can_undo = |volume: &Arc<Volume<D>>| {
            let record = volume.record();
            let detached = record.plexes.iter().filter(|it| !it.is_attached());
            volume.mirror().record_without_detach().is_some()
                && detached
                    .flat_map(|it| it.extents())
                    .all(|it| is_absent(it.device))
        };
        let mut groups: BTreeMap<Uuid, Vec<Arc<Volume<D>>>> = BTreeMap::new();
        for volume in self.volumes_and_stores() {
            if !volume.record().plexes.iter().all(Plex::is_attached) {
                let owner = self.owner_of(&volume).map_or(volume.uuid(), |it| it.uuid());
                groups.entry(owner).or_default().push(volume);
            }
        }
        groups.retain(|_, group| group.iter().all(can_undo));
        if groups.is_empty() {
            return Ok(());
        }
        let ending = join_all(groups.values().map(|group| {
            group.iter().for_each(|volume| volume.mirror().shut());
            boxed(self.clock.at_most(LAST_REQUESTS, async move {
                for volume in group {
                    volume.mirror().all_ended().await;
                }
            }))
        }));
        let ended = ending.await;
        let mut inner = self.settled().await?;
        let undone = |volume: &Arc<Volume<D>>| {
            let record = volume.mirror().record_without_detach();
            record.filter(|_| self.is_current(volume))
        };
        let idle = groups.values().zip(ended).filter(|(_, it)| it.is_some());
        let records = idle
            .filter_map(|(group, _)| group.iter().map(undone).collect::<Option<Vec<_>>>())
            .flatten();
        inner
            .commit(records.map(|it| Change::Volume(Box::new(it))).collect())
            .await
    }

    /// Ends the I/O of a deleted volume. Operations that wait for a failed plex get its error, because the keeper no longer
    /// detaches plexes of this volume.
    pub(in crate::pool) async fn drain_deleted(&self, volume: &Volume<D>) {
        let refuse = async {
            loop {
                for plex in &volume.record().plexes {
                    volume.mirror().last_copy(plex.uuid);
                }
                self.clock.sleep(REFUSE_EVERY).await;
            }
        };
        or(volume.close(), refuse).await;
    }

    /// Restarts the keeper after [`Pool::close`], when the pool stays in use after all or another one was opened.
    pub fn resume(&self) {
        self.life.resume();
        self.keeper.state.set_closing(false);
        self.engine.set_closed(false);
        self.keeper.wake();
    }
}
