//! What the guests, the operators and the checks of one life share.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use block::SECTOR_BYTES;
use block::simulation::{SimDevice, SimWorld};
use damage::{Auditor, Ledger};
use volume_manager::config::SnapshotState;
use volume_manager::page_store::ReplicaHealth;
use volume_manager::pool::{devices, thin};
use volume_manager::{DeviceSource, Pool, Volume, VolumeError};

use super::plan::{Hardship, Plan};
use super::shadow::{REFUSED, Shadow, value_of, values_of};
use super::shared::History;
use super::silent::{Stage, excuses, replaces_mark};
use crate::volumes::content::{self, Sector};
use crate::volumes::health::describe;
use crate::volumes::register::{Moment, Value};
use crate::volumes::violation::{trace, violation};

pub const SECTOR: u64 = SECTOR_BYTES as u64;
/// In simulated time, nothing takes this long unless it hangs.
const HANG: Duration = Duration::from_secs(900);
/// A rollback that takes longer, after the pool has met a damaged block, is stuck at that block.
const ROLLBACK_PATIENCE: Duration = Duration::from_secs(20);

/// What outlives a crash.
#[derive(Clone, Default)]
pub struct Model {
    /// The volumes by their numbers.
    pub volumes: BTreeMap<u32, Shadow>,
    /// The disk that has failed, until all copies are current again.
    pub failed_disk: Option<usize>,
    /// The disk that has failed last. The pool may record that after the disk works again.
    pub last_failed_disk: Option<usize>,
    /// The free space of the pool before its first volume.
    pub empty_free_bytes: u64,
    /// A device was closed to new data for some time. A snapshot store may have lacked room then.
    pub has_evacuated: bool,
    /// The volumes that are no longer checked, because damage has stopped their rollback.
    pub given_up: BTreeSet<u32>,
}

/// A guest's request that is in flight.
pub struct Request {
    pub volume: u32,
    pub sectors: Range<u64>,
    pub is_atomic: bool,
}

/// A pool from its opening to a crash.
pub struct Life {
    pub history: Rc<History>,
    pub plan: Plan,
    pub world: SimWorld,
    pub pool: Arc<Pool<SimDevice>>,
    pub model: RefCell<Model>,
    pub requests: RefCell<BTreeMap<u64, Request>>,
    /// The volumes that an operator is working on.
    pub taken: RefCell<BTreeSet<u32>>,
    /// The kinds of the requests and commands that are under way.
    pub active: RefCell<BTreeMap<u64, &'static str>>,
    /// Guests and operators begin nothing new.
    pub is_resting: Cell<bool>,
    /// Guests and operators have stopped for good.
    pub is_ending: Cell<bool>,
    /// A write to a slab with one copy has failed or hung. Requests may fail until the pool is opened again.
    pub has_failed_write: Cell<bool>,
    pub stage: Rc<Stage>,
    pub auditor: Rc<Auditor>,
    /// One bit for each region of each volume that guests only read, so that it becomes clean.
    pub cold: Cell<u64>,
}

pub fn name_of(volume: u32) -> String {
    format!("v{volume}")
}

pub fn source(world: &SimWorld, disk: usize) -> DeviceSource<SimDevice> {
    DeviceSource {
        path: format!("/disk{disk}"),
        device: world.device(disk),
    }
}

pub fn sources(world: &SimWorld) -> Vec<DeviceSource<SimDevice>> {
    (0..world.disks()).map(|disk| source(world, disk)).collect()
}

pub fn must<T, E: std::fmt::Display>(what: &str, result: Result<T, E>) -> T {
    result.unwrap_or_else(|error| violation(&format!("{what} fails: {error}")))
}

impl Life {
    pub fn new(
        (stage, auditor): (Rc<Stage>, Rc<Auditor>),
        world: &SimWorld,
        pool: Arc<Pool<SimDevice>>,
        model: Model,
    ) -> Rc<Life> {
        let history = stage.history.clone();
        Rc::new(Life {
            plan: history.plan,
            history,
            stage,
            auditor,
            cold: Cell::new(0),
            world: world.clone(),
            pool,
            model: RefCell::new(model),
            requests: RefCell::default(),
            taken: RefCell::default(),
            active: RefCell::default(),
            is_resting: Cell::new(false),
            is_ending: Cell::new(false),
            has_failed_write: Cell::new(false),
        })
    }

    pub fn now(&self) -> Moment {
        self.history.counters.tick()
    }

    pub fn id(&self) -> u64 {
        self.history.counters.id()
    }

    pub fn chance(&self, range: Range<u64>) -> u64 {
        self.world.chance(range)
    }

    /// True in one of so many calls.
    pub fn rarely(&self, calls: u64) -> bool {
        self.chance(0..calls) == 0
    }

    pub fn any_of<T>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut items: Vec<T> = items.into_iter().collect();
        let at = self.chance(0..items.len() as u64) as usize;
        (at < items.len()).then(|| items.swap_remove(at))
    }

    /// Sleeps for a random time.
    pub async fn doze(&self, most_us: u64) {
        let time = Duration::from_micros(self.chance(0..most_us));
        self.world.clock().sleep(time).await;
    }

    /// Waits before the next request or command. Returns false when there is to be none.
    pub async fn next_turn(&self, most_us: u64) -> bool {
        self.doze(most_us).await;
        while self.is_resting.get() && !self.is_ending.get() {
            self.doze(300_000).await;
        }
        !self.is_ending.get()
    }

    /// The shadow of a volume, unless that was deleted.
    pub fn shadow(&self, volume: u32) -> Option<RefMut<'_, Shadow>> {
        RefMut::filter_map(self.model.borrow_mut(), |model| {
            model.volumes.get_mut(&volume)
        })
        .ok()
    }

    /// Changes the shadow of a volume at a new moment.
    pub fn note<T>(&self, volume: u32, change: impl FnOnce(&mut Shadow, Moment) -> T) -> Option<T> {
        self.shadow(volume)
            .map(|mut shadow| change(&mut shadow, self.now()))
    }

    pub fn numbers(&self) -> Vec<u32> {
        self.model.borrow().volumes.keys().copied().collect()
    }

    pub fn volume(&self, volume: u32) -> Option<Arc<Volume<SimDevice>>> {
        self.pool.volume(&name_of(volume)).ok()
    }

    /// The address of a used sector. For their number, it is the size of the volume.
    pub fn bytes_at(&self, sector: u64) -> u64 {
        (self.plan.first_sector + sector) * SECTOR
    }

    /// The chunks that a range of used sectors touches.
    pub fn chunks_of(&self, sectors: &Range<u64>) -> Range<u64> {
        sectors.start / self.plan.chunk_sectors..sectors.end.div_ceil(self.plan.chunk_sectors)
    }

    pub fn may_be_full(&self) -> bool {
        self.plan.hardship == Hardship::FullPool
    }

    pub fn has_trouble(&self) -> bool {
        self.may_fail_writes() || self.model.borrow().failed_disk.is_some()
    }

    /// Whether a write to some table may have failed. Requests may fail until the pool is opened again.
    pub fn may_fail_writes(&self) -> bool {
        self.has_failed_write.get() || self.auditor.was_crowded()
    }

    /// Whether the pool has ever met a block without a good copy. That can stop a job.
    pub fn has_met_damage(&self) -> bool {
        self.auditor.ledger().has_refused() || self.may_lose_snapshots()
    }

    /// Whether a request may fail, because one copy of a block is damaged and the other one does not answer.
    pub fn may_lack_an_answer(&self) -> bool {
        self.plan.faults.is_some() && self.model.borrow().failed_disk.is_some()
    }

    /// Whether a disk of the volume or of its stores is busy with a bad sector. A thin volume or a clone may use any disk.
    pub fn uses_busy_disk(&self, volume: &Volume<SimDevice>) -> bool {
        let record = volume.record();
        if record.thin.is_some() || record.origin.is_some() || record.resume.conversion.is_some() {
            return self.auditor.has_busy_disk();
        }
        let stores = self.pool.stores_of(volume);
        let mut records = stores.iter().map(|it| it.record()).chain([record]);
        records.any(|it| {
            it.extents()
                .any(|it| self.auditor.is_busy_device(it.device))
        })
    }

    /// Whether each majority of the current copies of a volume's keys needs a disk that is busy with a bad sector.
    pub async fn has_busy_keys(&self, volume: &Volume<SimDevice>) -> bool {
        let Ok(region) = volume.private_region() else {
            return false;
        };
        let copies = region.health().await;
        let current = copies
            .iter()
            .filter(|it| it.health == ReplicaHealth::Current);
        let (busy, free): (Vec<_>, Vec<_>) = current
            .filter_map(|it| it.device)
            .partition(|device| self.auditor.is_busy_device(*device));
        !busy.is_empty() && 2 * free.len() <= copies.len()
    }

    /// Whether a bad sector explains this NOT READY. A busy disk also holds up what requests wait for, such as a slab's table.
    /// A disk with 4 KiB sectors refuses the replay of an atomic write into a part of a bad sector. That write is then stuck
    /// until the keeper gives it up.
    pub fn may_be_not_ready(&self, volume: &Volume<SimDevice>, error: &VolumeError) -> bool {
        let is_not_served = matches!(error, VolumeError::NotServed { .. });
        (error.is_outage() || is_not_served) && self.uses_busy_disk(volume)
            || error.is_outage() && self.auditor.has_just_raced()
            || matches!(error, VolumeError::Undecided { .. })
                && self.plan.alignment_bytes > SECTOR_BYTES
                && self.auditor.has_unreadable_block(volume)
    }

    /// Whether a snapshot store may have damage that only its own checksums notice. It then gives a snapshot up.
    ///
    /// The same follows if a crash has torn a saved chunk, and damage has changed that chunk in the volume.
    pub fn may_lose_snapshots(&self) -> bool {
        let ledger = self.auditor.ledger();
        let has_torn_chunk = |volume: &Arc<Volume<SimDevice>>| {
            let is_recorded = volume
                .record()
                .snapshots
                .iter()
                .any(|it| it.state == SnapshotState::Damaged);
            (is_recorded || volume.snapshots().look(|state| !state.damaged.is_empty()))
                && ledger.has_exposed(volume.uuid())
        };
        ledger.has_exposed_snapshot_store() || self.pool.volumes().iter().any(has_torn_chunk)
    }

    /// Whether the volume is a clone that reads through to a snapshot which may be lost.
    pub fn may_lose_origin(&self, volume: &Volume<SimDevice>) -> bool {
        volume.record().origin.is_some() && self.may_lose_snapshots()
    }

    /// Opens the devices to new data again whose evacuation has ended.
    pub async fn reopen_devices(&self) {
        if !self.model.borrow().has_evacuated {
            return;
        }
        for device in devices::list_without_volumes(&self.pool).await {
            if device.closed.is_some() && devices::reopen(&self.pool, &device.name).await.is_ok() {
                self.count("reopen");
            }
        }
    }

    /// Stops checking a volume.
    pub fn give_up(&self, volume: u32) {
        let mut model = self.model.borrow_mut();
        model.volumes.remove(&volume);
        model.given_up.insert(volume);
        self.count("stopped by damage");
    }

    /// The write that each sector of `data` comes from. `first` is its first used sector. A sector that the model does not allow
    /// is replaced with one that it does, if exposed damage explains it. `fits` gets the sector's number in `data`.
    ///
    /// # Errors
    /// As for [`values_of`].
    pub fn values_of(
        &self,
        data: &[u8],
        first: u64,
        fits: impl Fn(usize, Value) -> bool,
    ) -> Result<Vec<Value>, String> {
        let (first, ledger) = (self.plan.first_sector + first, self.auditor.ledger());
        if self.plan.faults.is_none() {
            return values_of(data, first);
        }
        let mut is_excused = false;
        let value = |(number, sector): (usize, &[u8])| {
            let address = first + number as u64;
            let plain = value_of(sector, address);
            if plain.as_ref().is_ok_and(|value| fits(number, *value)) {
                return plain;
            }
            // No guest has written such a sector, so it hides no lost write.
            let is_exposed = || {
                ledger.is_exposed_mark(sector)
                    || matches!(content::decode(sector), Sector::Strange)
                        && ledger.is_exposed_damage(sector)
            };
            let excuse = excuses(&ledger, sector, address)
                .into_iter()
                .find(|value| fits(number, *value))
                .or_else(|| {
                    (is_exposed() || replaces_mark(&ledger, sector, address)).then_some(REFUSED)
                });
            is_excused |= excuse.is_some();
            excuse.map_or(plain, Ok)
        };
        let values = data
            .chunks_exact(SECTOR_BYTES)
            .enumerate()
            .map(value)
            .collect();
        if is_excused {
            self.count("damage: excused");
        }
        values
    }

    /// Whether exposed damage may have replaced some of these sectors. `first` is the first used sector of `data`.
    pub fn may_be_excused(&self, data: &[u8], first: u64) -> bool {
        let ledger: &Ledger = &self.auditor.ledger();
        let mut sectors = (self.plan.first_sector + first..).zip(data.chunks_exact(SECTOR_BYTES));
        sectors.any(|(address, sector)| !excuses(ledger, sector, address).is_empty())
    }

    /// Whether a fault has ever hit the block of guests that begins at this used sector.
    pub fn was_damaged(&self, first: u64) -> bool {
        let ledger: &Ledger = &self.auditor.ledger();
        let belongs = |(address, sector): (u64, &[u8])| {
            value_of(sector, address).is_ok()
                || !excuses(ledger, sector, address).is_empty()
                || ledger.is_exposed_mark(sector)
        };
        ledger.replaced_blocks().any(|block| {
            (self.plan.first_sector + first..)
                .zip(block.chunks(SECTOR_BYTES))
                .all(belongs)
        })
    }

    /// Waits until a rollback has ended, and then until `is_used` is false. It gives the volume up if damage stops the rollback.
    pub async fn wait_for_rollback(&self, volume: u32, is_used: impl Fn() -> bool) {
        let begun = self.world.time();
        let obstacle = async || {
            let is_restoring = self.volume(volume).is_some_and(|it| it.is_restoring());
            if is_restoring
                && self.has_met_damage()
                && self.world.time() - begun > ROLLBACK_PATIENCE
            {
                self.give_up(volume);
                return None;
            }
            (is_restoring || is_used()).then(|| name_of(volume))
        };
        self.wait_for("the rollback ends", obstacle).await;
    }

    /// Shows the volumes and the slabs in a replay.
    pub fn trace_pool(&self) {
        for volume in self.pool.volumes_and_stores() {
            let record = volume.record();
            let snapshots = Vec::from_iter(record.good_snapshots().map(|it| it.point()));
            trace!(
                "{}: {:?}, {snapshots:?}, {}",
                record.name,
                record.thin,
                describe(&volume)
            );
        }
        let map = thin::map(&self.pool);
        for slab in map.slabs() {
            trace!("{slab:?}, orphans {:?}", map.orphans(slab.number));
        }
        for branch in map.families() {
            trace!("family of branch {branch}: {:?}", map.last_usage(branch));
        }
    }

    /// Counts something that has happened.
    pub fn count(&self, kind: &'static str) {
        *self
            .history
            .summary
            .borrow_mut()
            .done
            .entry(kind)
            .or_default() += 1;
    }

    /// Runs a request or a command, and counts its outcome. It must not hang.
    pub async fn attempt<T, E: std::fmt::Display>(
        &self,
        (kind, volume): (&'static str, u32),
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let id = self.id();
        trace!("{:?} #{id} begins: {kind} of v{volume}", self.world.time());
        self.active.borrow_mut().insert(id, kind);
        let Some(result) = self.world.clock().at_most(HANG, Box::pin(work)).await else {
            violation(&format!("{kind} of v{volume} hangs"));
        };
        self.active.borrow_mut().remove(&id);
        match &result {
            Ok(_) => {
                trace!("{:?} #{id} is done", self.world.time());
                self.count(kind);
            }
            Err(error) => {
                trace!("{:?} #{id} fails: {error}", self.world.time());
                *self
                    .history
                    .summary
                    .borrow_mut()
                    .refused
                    .entry(kind)
                    .or_default() += 1;
            }
        }
        result
    }

    /// Waits until `obstacle` finds none.
    pub async fn wait_for(&self, what: &str, mut obstacle: impl AsyncFnMut() -> Option<String>) {
        let (begun, mut pause) = (self.world.time(), Duration::from_millis(2));
        while let Some(obstacle) = obstacle().await {
            if self.world.time() - begun > HANG {
                self.trace_pool();
                violation(&format!("it never happens that {what}: {obstacle}"));
            }
            self.reopen_devices().await;
            self.world.clock().sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(10));
        }
    }
}
