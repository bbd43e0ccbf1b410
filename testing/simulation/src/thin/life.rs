//! What the guests, the operators and the checks of one life share.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use block::SECTOR_BYTES;
use block::simulation::{SimDevice, SimWorld};
use volume_manager::{DeviceSource, Pool, Volume};

use super::plan::{Hardship, Plan};
use super::shadow::Shadow;
use crate::volumes::Summary;
use crate::volumes::health::describe;
use crate::volumes::register::Moment;
use crate::volumes::state::Counters;
use crate::volumes::violation::{trace, violation};

pub const SECTOR: u64 = SECTOR_BYTES as u64;
/// In simulated time, nothing takes this long unless it hangs.
const HANG: Duration = Duration::from_secs(900);

/// What outlives a crash.
#[derive(Clone, Default)]
pub struct Model {
    /// The volumes by their numbers.
    pub volumes: BTreeMap<u32, Shadow>,
    /// The disk that has failed, until all copies are current again.
    pub failed_disk: Option<usize>,
    /// The free space of the pool before its first volume.
    pub empty_free_bytes: u64,
}

/// What all lives of a history share, including those of its copies.
pub struct History {
    pub plan: Plan,
    pub counters: Counters,
    pub summary: RefCell<Summary>,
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
        history: &Rc<History>,
        world: &SimWorld,
        pool: Arc<Pool<SimDevice>>,
        model: Model,
    ) -> Rc<Life> {
        Rc::new(Life {
            history: history.clone(),
            plan: history.plan,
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
        self.has_failed_write.get() || self.model.borrow().failed_disk.is_some()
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
        let map = self.pool.thin().map();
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
            self.world.clock().sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(10));
        }
    }
}
