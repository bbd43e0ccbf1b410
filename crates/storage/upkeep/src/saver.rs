//! The saver of a volume copies old chunks to the snapshot store before writes change them. It also resizes the store.
//!
//! It gives a snapshot up only for lack of room, for a dead disk, or when the saved data cannot be trusted. While the store is
//! unreachable or slow, the writes wait. A snapshot is recorded as lost before any write may change data that the snapshot needs.

mod disks;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, Disconnected};
use futures_lite::future::{or, yield_now, zip};
use job_engine::in_background;
use pool_config::{SnapshotState, StoreKind};
use pool_device::error::VolumeError;
use volume::requests::Refusal;
use volume::snapshots::index::Point;
use volume::snapshots::store::{OpenPiece, Outcome, Store, StoreError};
use volume::{HANG_LIMIT, Volume};
use volume_manager::allocator::DATA_UNIT_BYTES;
use volume_manager::pool::moves::{self, Way};
use volume_manager::pool::{SnapshotError, replicas, snapshots};
use volume_manager::{Pool, PoolError};

use disks::{Disks, has_data};

/// The most chunks in one batch.
const BATCH_CHUNKS: usize = 128;
/// How long a write waits in a pool without room, or for a store that fails, before a snapshot is given up.
const PATIENCE: Duration = Duration::from_secs(2);
/// The longer time limit for writes that find the store full. It applies while a job is freeing space that the store can use, and
/// while the store of a volume that is being rolled back is growing. It is below the 30 s after which initiators time a command
/// out.
const LONG_PATIENCE: Duration = Duration::from_secs(20);
/// The pause between two tries: `RETRY` while a write waits, and `IDLE_RETRY` otherwise.
const RETRY: Duration = Duration::from_millis(100);
const IDLE_RETRY: Duration = Duration::from_secs(5);
/// How long compaction (moving saved chunks away from the end of the store) pauses after a move has failed, or after a pass over
/// the whole store has moved nothing.
const MOVE_RETRY: Duration = Duration::from_secs(600);

struct Saver<'a, D> {
    pool: &'a Pool<D>,
    owner: Arc<Volume<D>>,
    /// The time since which the waiting writes have been stalled by a failure or a full store.
    stalled_since: Cell<Option<Duration>>,
    /// A copy of `stalled_since`, made when a job was found to have space that it can free for the store. If the two are equal,
    /// there has been such a job during the current stall.
    awaits_job_since: Cell<Option<Duration>>,
    /// True while the store is being resized, and after resizing has failed for any reason other than a lack of space. The saver
    /// gives up no snapshot for a full store while this is true.
    is_resizing: Cell<bool>,
    /// While the store shrinks: the number of slots that it will keep. No chunk may be saved beyond them. The limit is also kept
    /// here so that it can be applied again if the store's table of saved chunks is reloaded.
    end: Cell<Option<u32>>,
    compaction: Cell<Compaction>,
}

/// Runs until the volume needs no store, or is closed.
pub(super) async fn run<D: BlockDevice>(pool: &Pool<D>, owner: Arc<Volume<D>>) {
    let saver = Saver {
        pool,
        owner,
        stalled_since: Cell::new(None),
        awaits_job_since: Cell::new(None),
        is_resizing: Cell::new(false),
        end: Cell::new(None),
        compaction: Cell::default(),
    };
    let has_ended = Cell::new(false);
    let saving = async {
        saver.save().await;
        has_ended.set(true);
        saver.owner.snapshots().requests().wake_all();
    };
    zip(
        saving,
        zip(
            saver.resize(&has_ended),
            saver.watch_for_dead_disk(&has_ended),
        ),
    )
    .await;
    pool.keeper().drop_earmark(saver.owner.uuid());
    pool.keeper().set_promised_bytes(saver.owner.uuid(), 0);
    // Have the keeper check the volume again. It may need a new saver by now, or may have been reopened.
    saver.owner.mark_changed();
}

impl<D: BlockDevice> Saver<'_, D> {
    fn loaded(&self) -> Option<Arc<Store<D>>> {
        self.owner.snapshots().look(|state| state.store.clone())
    }

    fn has_waiters(&self) -> bool {
        self.owner.snapshots().requests().has_waiters()
    }

    async fn save(&self) {
        let (layer, mut open) = (self.owner.snapshots(), None);
        loop {
            let work = layer.requests().next_work();
            if self.owner.is_closed() || !layer.look(|state| state.needs_store()) {
                return;
            }
            let step = self.step(&mut open);
            let stepped = match self.owner.is_restoring() {
                // During a rollback or a transfer into the volume, the saver works for that job, so count its I/O as background
                // I/O. Otherwise the job engine would mistake it for guests' I/O, and slow the job down.
                true => in_background(step).await,
                false => step.await,
            };
            if let Some(store) = self.loaded().filter(|_| stepped.is_ok()) {
                store.end_step();
            }
            if !self.has_waiters() {
                self.stalled_since.set(None);
            }
            match stepped {
                Ok(None) => work.await,
                Ok(Some(Outcome::Saved)) => yield_now().await,
                Ok(Some(Outcome::Full)) => self.make_room(self.is_resizing.get()).await,
                Err(error) => self.handle_failure(error).await,
            }
        }
    }

    /// Does the saver's next piece of work, such as loading the store's table of saved chunks, or saving a batch of chunks.
    /// Returns `None` if there is no work.
    async fn step(&self, open: &mut Option<OpenPiece>) -> Result<Option<Outcome>, StoreError> {
        let layer = self.owner.snapshots();
        let volume = self.pool.store_of(&self.owner, StoreKind::Snapshots);
        let _sectors = match &volume {
            Some(volume) => Some(volume.lock_map_sectors().await),
            None => None,
        };
        let Some(store) = self
            .loaded()
            .filter(|store| self.pool.is_current(&store.volume))
        else {
            *open = None;
            return self.load().await.map(|()| Some(Outcome::Saved));
        };
        // Loading the store may have found snapshots whose saved data fails its checksum. Record them as lost before saving
        // another batch. After another batch, the next start would no longer find that damage.
        let damaged = layer.look(|state| state.damaged.clone());
        if !damaged.is_empty() {
            self.give_up(
                SnapshotState::Damaged,
                "saved data fails its checksum",
                |generation| damaged.contains(&generation),
            )
            .await;
            return Ok(Some(Outcome::Saved));
        }
        if store.follow(layer).await {
            *open = None;
            self.owner.mark_changed();
            return Ok(Some(Outcome::Saved));
        }
        let (pieces, first_duplicate) = (store.piece_count(), store.first_duplicate());
        let chunks = layer.requests().take_asked(BATCH_CHUNKS);
        if chunks.is_empty() {
            if self.compact(&store).await? {
                *open = None;
                if store.first_duplicate() != first_duplicate {
                    self.owner.mark_changed();
                }
                layer.requests().wake_writers();
                return Ok(Some(Outcome::Saved));
            }
            // Erasing free slots returns their space to the devices. Do not do that while a snapshot is being created, which may
            // be reserving that space. Nor during a rollback or a transfer, which may have been promised that space.
            if !store.has_slots_to_erase()
                || layer.look(|state| state.is_creating)
                || self.owner.needs_its_store()
            {
                return Ok(None);
            }
            store.erase_some().await?;
            layer.requests().wake_writers();
            return Ok(Some(Outcome::Saved));
        }
        let outcome = store.save(layer, chunks, open).await?;
        if store.piece_count() > pieces && store.single_pieces() > 0 {
            self.owner.mark_changed();
        }
        if outcome == Outcome::Saved {
            self.stalled_since.set(None);
        }
        layer.requests().wake_writers();
        Ok(Some(outcome))
    }

    async fn load(&self) -> Result<(), StoreError> {
        let layer = self.owner.snapshots();
        let points = layer.change(|state| {
            state.store = None;
            state.points()
        });
        let volume = self
            .pool
            .store_of(&self.owner, StoreKind::Snapshots)
            .ok_or_else(|| StoreError::Damaged("it does not exist".into()))?;
        let record = volume.record();
        if record.store.as_ref().is_some_and(|it| it.went_back) {
            return Err(StoreError::WentBack);
        }
        if let Some(reason) = volume.fault() {
            return Err(VolumeError::NotServed {
                volume: record.name.clone(),
                reason,
            }
            .into());
        }
        let (store, damaged) = loop {
            let had_checksums = volume.mirror().has_active_checksums();
            match Store::load(layer, volume.clone(), &points).await {
                // Turning the checksums off interrupts the reading and marking of damaged blocks. The store has not failed.
                Err(_) if had_checksums && !volume.mirror().has_active_checksums() => {}
                loaded => break loaded?,
            }
        };
        store.end_at(self.end.get());
        if self.owner.record().restoring.is_some() {
            // The rollback has reserved space in the store that it may not use. Ask for the free slots to be deallocated; `step`
            // does that once the rollback no longer needs them.
            store.erase_free_slots();
        }
        layer.change(|state| {
            (state.store, state.trouble) = (Some(Arc::new(store)), None);
            state.damaged.extend(damaged);
        });
        self.owner.mark_changed();
        Ok(())
    }

    /// If the writes have been stalled for less than `patience`, sleeps for [`RETRY`] and returns true. Otherwise returns false.
    async fn is_patient(&self, patience: Duration) -> bool {
        let (clock, now) = (self.pool.clock(), self.pool.clock().now());
        let since = self.stalled_since.get().unwrap_or(now);
        self.stalled_since.set(Some(since));
        let is_patient = now < since + patience;
        if is_patient {
            clock.sleep(RETRY).await;
        }
        is_patient
    }

    /// Looks for a job or transfer that occupies space which the full store could use, and cancels one if possible. Returns
    /// whether there has been such a job since the waiting writes became stalled.
    async fn awaits_job(&self) -> bool {
        let (record, since) = (self.owner.record(), self.stalled_since.get());
        let way = block::join::boxed(moves::make_way_for_store(self.pool, &record)).await;
        if way.is_ok_and(|way| way != Way::Clear) {
            self.awaits_job_since.set(since);
        }
        self.awaits_job_since.get() == since
    }

    /// Lets the waiting writes continue to wait, without a time limit, for a store that is unreachable or slow. In two cases they
    /// are refused with `reason` after [`PATIENCE`]: if the volume's own data is unavailable, so that they would fail anyway, and
    /// if they belong to a rollback or a transfer.
    async fn wait_for_store(&self, reason: &str) {
        if !self.owner.is_restoring() && has_data(&self.pool.device_view().await, &self.owner) {
            self.stalled_since.set(None);
            self.pool.clock().sleep(RETRY).await;
        } else if !self.is_patient(PATIENCE).await {
            self.refuse(reason);
        }
    }

    async fn store_disks(&self) -> Disks {
        let view = self.pool.device_view().await;
        let store = self.pool.store_of(&self.owner, StoreKind::Snapshots);
        store.map_or(Disks::InUse, |store| Disks::of(&view, &store))
    }

    /// Handles a full store. It gives the store time to grow, and then gives up one snapshot. That is the oldest ordinary
    /// snapshot. If there is none, it is the oldest that a clone is filled from, and last the oldest with reserved space.
    ///
    /// `is_growing` means that the store is still trying to grow, and has not run out of room. No snapshot is given up then.
    async fn make_room(&self, is_growing: bool) {
        if !self.has_waiters() {
            return;
        }
        // Give up no snapshot during a rollback or a transfer. No guest is waiting, and the snapshot that undoes the rollback may
        // be the only copy of its data.
        if self.owner.is_restoring() {
            let patience = if is_growing { LONG_PATIENCE } else { PATIENCE };
            if !self.is_patient(patience).await {
                self.refuse("its snapshots have no room");
            }
            return;
        }
        // Wait if the store is still growing. Also wait if one of its disks is unreachable or has failed: the store cannot grow
        // there now, but that does not mean that the pool is full.
        if is_growing || self.store_disks().await != Disks::InUse {
            return self.wait_for_store("its snapshot store cannot grow").await;
        }
        if self.is_patient(PATIENCE).await
            || self.awaits_job().await && self.is_patient(LONG_PATIENCE).await
        {
            return;
        }
        let points = self.owner.snapshots().look(|state| state.points());
        // The store has room for all data of a snapshot with reserved space. So such a snapshot is chosen here only if the device
        // is a sparse file whose file system has run out of space.
        match points.iter().min_by_key(|point| point.worth) {
            Some(oldest) => {
                let shortage = self.owner.snapshots().look(|state| state.shortage.clone());
                let detail = shortage
                    .unwrap_or_else(|| "the snapshot store could not take more data".into());
                self.give_up(SnapshotState::NoRoom, &detail, |generation| {
                    generation == oldest.generation
                })
                .await;
            }
            None => self.refuse("its snapshots have no room"),
        }
    }

    async fn handle_failure(&self, error: StoreError) {
        let (layer, clock, text) = (self.owner.snapshots(), self.pool.clock(), error.to_string());
        let store = self.loaded();
        if !matches!(error, StoreError::Volume { .. }) {
            let before = layer.change(|state| {
                state.store = None;
                state.trouble.replace(text.clone())
            });
            if before.is_none() {
                self.owner.mark_changed();
            }
        }
        match &error {
            StoreError::Damaged(_) => {
                return self.give_up(SnapshotState::Damaged, &text, |_| true).await;
            }
            StoreError::WentBack => {
                return self.give_up(SnapshotState::WentBack, &text, |_| true).await;
            }
            _ if !self.has_waiters() => {
                let work = layer.requests().next_work();
                clock.sleep(RETRY).await;
                return or(work, clock.sleep(IDLE_RETRY)).await;
            }
            StoreError::Volume { .. } => {}
            _ if self.store_disks().await != Disks::InUse => {
                return self.wait_for_store(&text).await;
            }
            StoreError::Store(error) if error.is_full() => return self.make_room(false).await,
            StoreError::Store(error) if is_absence(error) => {
                return self.wait_for_store(&text).await;
            }
            _ => {}
        }
        if self.is_patient(PATIENCE).await {
            return;
        }
        match (&error, store) {
            (
                StoreError::Store(
                    VolumeError::Device { .. }
                    | VolumeError::Damaged {
                        may_return: false, ..
                    },
                ),
                _,
            ) => self.give_up_for_write(&text).await,
            (
                StoreError::Volume {
                    chunk,
                    error: VolumeError::Device { .. },
                },
                Some(store),
            ) => {
                let reason = format!(
                    "old data cannot be saved for its snapshots: {text}; bring the disk or a detached copy back with \
                     'ringfence device online', or delete the snapshots"
                );
                let start = u64::from(*chunk) * store.chunk_bytes;
                self.stalled_since.set(None);
                layer
                    .requests()
                    .refuse_within(start..start + store.chunk_bytes, Refusal::for_now(reason));
            }
            _ => self.refuse(&text),
        }
    }

    /// Gives up all snapshots, so that the waiting writes can continue. In two cases it refuses those writes and keeps the
    /// snapshots: if the volume's own disks would fail the writes anyway, and if the writes belong to a rollback or a transfer.
    async fn give_up_for_write(&self, detail: &str) {
        if self.owner.is_restoring()
            || self.owner.flush_in_time(HANG_LIMIT).await.is_err()
            || !has_data(&self.pool.device_view().await, &self.owner)
        {
            return self.refuse(detail);
        }
        self.give_up(SnapshotState::Failed, detail, |_| true).await;
    }

    /// Fails the waiting writes with a temporary error, so that their initiators repeat them.
    fn refuse(&self, reason: &str) {
        self.stalled_since.set(None);
        let reason = format!("old data cannot be saved for its snapshots: {reason}");
        self.owner
            .snapshots()
            .requests()
            .refuse_waiters(Refusal::for_now(reason));
    }

    /// Records as lost the snapshots for whose generation `is_lost` is true. If that fails, the waiting writes are refused.
    async fn give_up(&self, state: SnapshotState, detail: &str, is_lost: impl Fn(u32) -> bool) {
        let recorded = snapshots::record_loss(self.pool, &self.owner, state, detail, is_lost).await;
        if let Err(error) = &recorded {
            self.refuse(&format!("{detail}, and that cannot be recorded: {error}"));
        }
        if recorded.is_err() || self.loaded().is_none() {
            // Pause, so that the saver does not spin. Even with all snapshots given up, it keeps trying to load a failing store
            // while a new snapshot waits for that store.
            self.pool.clock().sleep(RETRY).await;
        }
    }

    /// Gives all snapshots up if writes wait for a store whose disk is dead. This runs beside the saving loop, because that
    /// loop's I/O on the dead disk may never end.
    async fn watch_for_dead_disk(&self, has_ended: &Cell<bool>) {
        let (layer, mut due) = (self.owner.snapshots(), None);
        loop {
            // A waiting write repeats its request every few milliseconds, which completes `work`. So this loop needs no timer to
            // notice that `due` has passed.
            let work = layer.requests().next_work();
            if has_ended.get() {
                return;
            }
            let now = self.pool.clock().now();
            if !self.has_waiters() || self.owner.is_restoring() {
                due = None;
            } else if now >= *due.get_or_insert(now + PATIENCE) {
                due = None;
                if self.store_disks().await == Disks::Dead && self.has_waiters() {
                    self.give_up_for_write("a disk of the snapshot store has failed")
                        .await;
                }
            }
            work.await;
        }
    }
}

/// Whether an error of a store means only that the store is unreachable or slow for now.
fn is_absence(error: &VolumeError) -> bool {
    match error {
        VolumeError::Device { source, .. } => error.is_hang() || Disconnected::is_cause_of(source),
        _ => matches!(error, VolumeError::NotServed { .. }),
    }
}

/// The free space in the pool that is set aside for the snapshot store to grow into. It keeps a full store from giving up the
/// snapshots that clones are still being filled from.
#[derive(Default)]
struct Earmark {
    /// The volume's snapshots at the time when `size_bytes`, the size that the store may need, was computed.
    points: Vec<Point>,
    slots_per_piece: u64,
    size_bytes: u64,
    store_bytes: u64,
    renew_at: Duration,
    lack: Option<String>,
}

/// The saver's progress in moving saved chunks away from the end of its store, so that the store can shrink.
#[derive(Clone, Copy, Default)]
struct Compaction {
    /// The store's table of saved chunks consists of pieces. This is the index of the piece whose chunks are moved next.
    piece: usize,
    /// Whether any chunk was moved in the current pass over all pieces.
    has_moved: bool,
    not_before: Duration,
}

/// Whether a store cannot grow because there is no room. Any other cause may be temporary.
fn is_lack_of_room(error: &PoolError) -> bool {
    matches!(
        error,
        PoolError::NoSpace { .. }
            | PoolError::OverQuota { .. }
            | PoolError::ConfigFull { .. }
            | PoolError::Snapshot(SnapshotError::NoRoom { .. })
    )
}

impl<D: BlockDevice> Saver<'_, D> {
    /// If the store is larger than needed, moves some saved chunks from its end to free slots nearer its start. Returns whether
    /// it has attempted such a move.
    async fn compact(&self, store: &Store<D>) -> Result<bool, StoreError> {
        let (mut pass, now) = (self.compaction.take(), self.pool.clock().now());
        if now < pass.not_before || store.awaits_record() {
            self.compaction.set(pass);
            return Ok(false);
        }
        let end = snapshots::wanted_end(self.pool, &self.owner, store);
        let Some(end) = end.filter(|end| !store.is_free_from(*end)) else {
            return Ok(false);
        };
        self.compaction.set(Compaction {
            not_before: now + MOVE_RETRY,
            ..Compaction::default()
        });
        match store.move_down(pass.piece, end).await? {
            true => pass.has_moved = true,
            false => pass.piece += 1,
        }
        if pass.piece < store.piece_count() {
            self.compaction.set(pass);
        } else if pass.has_moved {
            self.compaction.set(Compaction::default());
        }
        Ok(true)
    }

    /// Gives the end of a store back to the pool, if the store is too large and that end is free. Returns whether to try again.
    async fn shrink(&self, store: &Store<D>) -> bool {
        let end = snapshots::wanted_end(self.pool, &self.owner, store);
        let Some(end) = end.filter(|end| store.is_free_from(*end)) else {
            return false;
        };
        self.end_at(Some(end));
        self.is_resizing.set(true);
        let size_bytes = u64::from(end) * store.chunk_bytes;
        let shrunk = snapshots::shrink_store(self.pool, &store.volume, size_bytes).await;
        self.end_at(None);
        self.owner.mark_changed();
        if let Err(error) = &shrunk {
            tracing::debug!(store = store.volume.record().name, %error, "a snapshot store cannot shrink yet");
        }
        shrunk.is_err()
    }

    fn end_at(&self, end: Option<u32>) {
        self.end.set(end);
        if let Some(store) = self.loaded() {
            store.end_at(end);
        }
    }

    /// Grows and shrinks the store as needed, until the saver ends. While a snapshot has reserved space, it also keeps the
    /// store's space allocated on the devices.
    async fn resize(&self, has_ended: &Cell<bool>) {
        let (pool, layer) = (self.pool, self.owner.snapshots());
        let (mut earmark, mut shrink_at) = (Earmark::default(), Duration::ZERO);
        let mut may_resize = false;
        loop {
            let progress = layer.requests().next_progress();
            if has_ended.get() {
                return;
            }
            let Some(store) = self.loaded().filter(|_| !pool.keeper().is_closing()) else {
                self.is_resizing.set(false);
                progress.await;
                continue;
            };
            // If the volume is a replica of another site's volume, do not resize its store until the pool has set aside the space
            // that a promotion needs. A growing store might take that space.
            may_resize = may_resize
                || self.owner.record().replica.is_none()
                || replicas::has_room_aside(pool).await;
            if !may_resize {
                self.is_resizing.set(true);
                pool.clock().sleep(RETRY).await;
                continue;
            }
            self.follow_clones(&store, &mut earmark).await;
            // `store` may have been replaced by a reloaded one during the wait above. Shrink only the current one, because an
            // outdated one does not know which slots are free.
            let is_present = self.loaded().is_some_and(|it| Arc::ptr_eq(&it, &store));
            if is_present && pool.clock().now() >= shrink_at && self.shrink(&store).await {
                shrink_at = pool.clock().now() + IDLE_RETRY;
            }
            let (wanted_bytes, must_allocate) = (
                snapshots::wanted_growth(pool, &self.owner, &store),
                store.must_allocate(),
            );
            self.is_resizing.set(wanted_bytes > 0);
            let done = match (must_allocate, wanted_bytes) {
                (true, _) => snapshots::allocate_store(pool, &store).await,
                (false, 0) => Ok(()),
                (false, _) => {
                    snapshots::grow_store(pool, &store, wanted_bytes, DATA_UNIT_BYTES).await
                }
            };
            match &done {
                Ok(()) if !must_allocate && wanted_bytes > 0 => self.stalled_since.set(None),
                Err(error) if is_lack_of_room(error) => self.is_resizing.set(false),
                _ => {}
            }
            let lack = self.keep_earmark(&store, &mut earmark).await;
            let shortage = done.as_ref().err().map(ToString::to_string).or(lack);
            if layer.look(|state| state.shortage != shortage) {
                layer.change(|state| state.shortage = shortage);
                self.owner.mark_changed();
            }
            if done.is_err() {
                let progress = layer.requests().next_progress();
                pool.clock().sleep(RETRY).await;
                or(progress, pool.clock().sleep(IDLE_RETRY)).await;
            } else if !must_allocate && wanted_bytes == 0 {
                match earmark.size_bytes > 0 || pool.clock().now() < shrink_at {
                    false => progress.await,
                    true => or(progress, pool.clock().sleep(IDLE_RETRY)).await,
                }
            }
        }
    }

    /// Computes the size to which the store may have to grow for the snapshots that clones depend on.
    async fn follow_clones(&self, store: &Store<D>, earmark: &mut Earmark) {
        let points = self.owner.snapshots().look(|state| state.points());
        if points != earmark.points || store.slots_per_piece() != earmark.slots_per_piece {
            earmark.slots_per_piece = store.slots_per_piece();
            let size_bytes = store.size_for_clones(&points).await;
            if size_bytes != earmark.size_bytes {
                earmark.renew_at = Duration::ZERO;
            }
            (earmark.size_bytes, earmark.points) = (size_bytes, points);
            self.pool
                .keeper()
                .set_promised_bytes(self.owner.uuid(), size_bytes);
        }
    }

    /// Sets room aside in the pool for the snapshots that clones depend on. Returns the reason if it cannot.
    async fn keep_earmark(&self, store: &Store<D>, earmark: &mut Earmark) -> Option<String> {
        self.follow_clones(store, earmark).await;
        let (before, now) = (earmark.store_bytes, self.pool.clock().now());
        earmark.store_bytes = store.volume.size_bytes();
        // Set the space aside again when the store's size has changed, and also periodically, because the store may have moved to
        // other devices.
        let is_due =
            earmark.size_bytes > 0 && (before != earmark.store_bytes || now >= earmark.renew_at);
        if is_due {
            earmark.renew_at = now + IDLE_RETRY;
            let kept = snapshots::earmark(
                self.pool,
                self.owner.uuid(),
                &store.volume,
                earmark.size_bytes,
            )
            .await;
            earmark.lack = kept.err().map(|error| {
                format!(
                    "not enough room is kept for the snapshots that clones are filled from: {error}"
                )
            });
        } else if earmark.size_bytes == 0 {
            self.pool.keeper().drop_earmark(self.owner.uuid());
            earmark.lack = None;
        }
        earmark.lack.clone()
    }
}
