//! Tests of the keeper on simulated disks. This module has their helpers, and a client that checks each read against a model of
//! its writes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use reservation::{InitiatorPort, Key, Nexus, Registrant, State as Keys};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use block::BlockDevice;
use block::aligned_buffer;
use block::simulation::{SimDevice, SimWorld, spawn};
use futures_lite::future::or;
use pool_config::{Plex, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume::translate::Area;
use volume_manager::Pool;
use volume_manager::pool::PoolError;
use volume_manager::pool::jobs::JobError;
use volume_manager::pool::keeper::*;
use volume_manager::pool::servers::ServerClaim;
use volume_manager::pool::testing;
use volume_manager::pool::{CreateVolume, DeviceSource, LayoutRequest};

mod block_checksums;
mod config_room;
mod contradictions;
mod crashes;
mod devices;
mod diverged;
mod emptied;
mod ending;
mod exact_sizes;
mod exported;
mod failing;
mod first_log;
mod forecast;
mod growing;
mod intents;
mod jobs;
mod keys;
mod late;
mod life;
mod local_disks;
mod majority;
mod many_volumes;
mod notices;
mod pacing;
mod physical_disks;
mod queue;
mod recovery;
mod reopening;
mod repair;
mod resting;
mod restore_plans;
mod returning;
mod rolled_back;
mod shared_disks;
mod sick;
mod snapshots;
mod source;
mod starting;
mod stuck;
mod switched_off;
mod terabytes;
mod thin;
mod without_quorum;

pub(super) const MIB: u64 = 1 << 20;
/// The size of a sector, the unit that a crash never tears.
const BLOCK: u64 = block::SECTOR_BYTES as u64;
const BOOT: Uuid = Uuid::from_u128(0xb007);

pub(super) type TestPool = Arc<Pool<SimDevice>>;

pub(super) fn source(world: &SimWorld, disk: usize) -> DeviceSource<SimDevice> {
    DeviceSource {
        path: format!("/disk{disk}"),
        device: world.device(disk),
    }
}

pub(super) async fn open(world: &SimWorld, disks: &[usize]) -> (TestPool, Arc<EventList>) {
    let sources = disks.iter().map(|disk| source(world, *disk)).collect();
    let pool = Arc::new(Pool::open(sources, BOOT, world.clock()).await.unwrap());
    (pool.clone(), watch(&pool))
}

pub(super) fn watch(pool: &TestPool) -> Arc<EventList> {
    let events = Arc::new(EventList::default());
    pool.set_events(events.clone());
    events
}

/// Starts the pool's keeper as a background task.
pub(super) fn keep(pool: &TestPool) -> block::simulation::Task<()> {
    let pool = pool.clone();
    spawn(async move { crate::keep(&pool).await })
}

/// Creates a pool and starts its keeper. The disks have the sizes `mib`, and are named d0, d1 and so on.
pub(super) async fn pool(world: &SimWorld, mib: &[u64]) -> (TestPool, Arc<EventList>) {
    for size in mib {
        world.add(size * MIB, 512);
    }
    let pool = Arc::new(Pool::open(Vec::new(), BOOT, world.clock()).await.unwrap());
    let events = watch(&pool);
    for disk in 0..mib.len() {
        add(&pool, world, disk).await;
    }
    keep(&pool);
    (pool, events)
}

pub(super) async fn add(pool: &TestPool, world: &SimWorld, disk: usize) {
    volume_manager::pool::devices::add(pool, &format!("d{disk}"), source(world, disk))
        .await
        .unwrap();
}

pub(super) fn names(list: &[&str]) -> Vec<String> {
    list.iter().map(|name| (*name).into()).collect()
}

pub(super) fn request(name: &str, mib: u64, mirrors: usize, on: &[&str]) -> CreateVolume {
    CreateVolume {
        name: name.into(),
        size_bytes: mib * MIB,
        mirrors,
        on: names(on),
        ..CreateVolume::default()
    }
}

/// Sleeps until `is` returns true. Panics after `seconds` of virtual time.
pub(super) async fn until(world: &SimWorld, seconds: u64, what: &str, is: impl Fn() -> bool) {
    let clock = world.clock();
    for _ in 0..seconds * 20 {
        if is() {
            return;
        }
        clock.sleep(Duration::from_millis(50)).await;
    }
    panic!("{what}: not within {seconds} seconds");
}

/// Waits until there is an event for which `is` returns true.
pub(super) async fn event(
    world: &SimWorld,
    events: &EventList,
    what: &str,
    is: impl Fn(&PoolEvent) -> bool,
) {
    let clock = world.clock();
    for _ in 0..4000 {
        if events.any(&is) {
            return;
        }
        clock.sleep(Duration::from_millis(50)).await;
    }
    panic!("no {what}: {:#?}", events.all());
}

/// The values that a block may hold. Each write fills its block with a new number.
#[derive(Clone)]
struct Sector {
    /// The number of the last acknowledged write.
    acknowledged: u64,
    /// The numbers of the writes that have failed or have no answer yet.
    maybe: Vec<u64>,
    /// The values that a power cut may leave: the last durable write, and all writes acknowledged since. Each pair has the
    /// write's position in the sequence of all operations, and the number that it wrote.
    since: Vec<(u64, u64)>,
}

impl Default for Sector {
    fn default() -> Self {
        Sector {
            acknowledged: 0,
            maybe: Vec::new(),
            since: vec![(0, 0)],
        }
    }
}

/// The values that each block of a volume may hold.
#[derive(Clone, Default)]
pub(super) struct Model {
    cells: Vec<Sector>,
    /// The blocks with an acknowledged write that no flush has covered.
    unflushed: BTreeSet<usize>,
    next: u64,
}

impl Model {
    fn order(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn is_now(&mut self, block: usize, order: u64, number: u64) {
        let cell = &mut self.cells[block];
        cell.acknowledged = number;
        cell.maybe.clear();
        cell.since.push((order, number));
        self.unflushed.insert(block);
    }

    /// Checks that a read of `block` has returned a `number` that the model allows. From then on, the model allows only that
    /// number until the next write.
    fn saw(&mut self, block: usize, number: u64) {
        let order = self.order();
        let cell = &self.cells[block];
        assert!(
            cell.acknowledged == number || cell.maybe.contains(&number),
            "block {block} holds {number}, not {} or one of {:?}",
            cell.acknowledged,
            cell.maybe
        );
        if cell.acknowledged != number || !cell.maybe.is_empty() {
            self.is_now(block, order, number);
        }
    }

    /// Records that the block was zeroed. No write to it may be in flight.
    pub(super) fn zeroed(&mut self, block: usize) {
        let order = self.order();
        self.is_now(block, order, 0);
    }

    /// Records that a flush has completed. `order` is the value of [`Model::order`] when the flush began. The writes that were
    /// acknowledged before then are durable.
    fn flushed(&mut self, order: u64) {
        self.unflushed.retain(|block| {
            let since = &mut self.cells[*block].since;
            let durable = since.iter().rposition(|(when, _)| *when < order);
            since.drain(..durable.unwrap_or(0));
            since.len() > 1
        });
    }

    /// Records a power cut: each write that was not flushed may or may not have survived.
    pub(super) fn power_failed(&mut self) {
        for cell in &mut self.cells {
            let since = cell.since.iter().map(|(_, number)| *number);
            cell.maybe.extend(since);
        }
    }

    /// Changes the number of blocks.
    pub(super) fn resize(&mut self, blocks: usize) {
        self.cells.resize_with(blocks, Sector::default);
        self.unflushed.retain(|block| *block < blocks);
    }
}

/// A client of one volume.
#[derive(Clone)]
pub(super) struct Client {
    volume: Arc<Volume<SimDevice>>,
    pub(super) model: Rc<RefCell<Model>>,
    stop: Rc<Cell<bool>>,
    /// [`Client::load`] uses only the blocks below this number.
    pub(super) limit: Rc<Cell<usize>>,
    pub(super) errors: Rc<Cell<u64>>,
    pub(super) writes: Rc<Cell<u64>>,
}

fn filled(number: u64) -> bytes::Bytes {
    let mut data = aligned_buffer(BLOCK as usize);
    fill(&mut data, number);
    data.freeze()
}

fn fill(block: &mut [u8], number: u64) {
    block.copy_from_slice(&number.to_le_bytes().repeat(BLOCK as usize / 8));
}

fn number_of(data: &[u8]) -> u64 {
    let first = u64::from_le_bytes(data[..8].try_into().unwrap());
    assert!(data[8..] == data[..data.len() - 8], "a block is torn");
    first
}

impl Client {
    pub(super) fn new(volume: &Arc<Volume<SimDevice>>) -> Client {
        let blocks = (volume.size_bytes() / BLOCK) as usize;
        Client {
            volume: volume.clone(),
            model: Rc::new(RefCell::new(Model {
                cells: vec![Sector::default(); blocks],
                unflushed: BTreeSet::new(),
                next: 1,
            })),
            stop: Rc::default(),
            limit: Rc::new(Cell::new(blocks)),
            errors: Rc::default(),
            writes: Rc::default(),
        }
    }

    /// A client with a copy of this client's model, for the same volume after it was reopened.
    pub(super) fn again(&self, volume: &Arc<Volume<SimDevice>>) -> Client {
        let client = Client::new(volume);
        let mut model = self.model.borrow().clone();
        model.resize((volume.size_bytes() / BLOCK) as usize);
        *client.model.borrow_mut() = model;
        client
    }

    pub(super) async fn write(&self, block: usize) -> bool {
        let number = {
            let mut model = self.model.borrow_mut();
            let number = model.order();
            model.cells[block].maybe.push(number);
            number
        };
        let at = block as u64 * BLOCK;
        let result = if number % 13 == 0 {
            self.volume.write_atomic(at, filled(number)).await
        } else {
            self.volume.write(at, filled(number)).await
        };
        self.writes.set(self.writes.get() + 1);
        let mut model = self.model.borrow_mut();
        let order = model.order();
        match result {
            // Each block has only one writer, so this write replaces all earlier ones.
            Ok(()) => model.is_now(block, order, number),
            Err(_) => self.errors.set(self.errors.get() + 1),
        }
        result.is_ok()
    }

    async fn zero(&self, block: usize) {
        self.model.borrow_mut().cells[block].maybe.push(0);
        let at = block as u64 * BLOCK;
        if self.volume.write_zeroes(at, BLOCK, true).await.is_ok() {
            self.model.borrow_mut().zeroed(block);
        } else {
            self.errors.set(self.errors.get() + 1);
        }
    }

    pub(super) async fn flush(&self) {
        let order = self.model.borrow_mut().order();
        if self.volume.flush().await.is_ok() {
            self.model.borrow_mut().flushed(order);
        } else {
            self.errors.set(self.errors.get() + 1);
        }
    }

    pub(super) async fn check(&self, block: usize) {
        let buf = aligned_buffer(BLOCK as usize);
        let (result, buf) = self.volume.read(block as u64 * BLOCK, buf).await;
        if result.is_ok() {
            self.model.borrow_mut().saw(block, number_of(&buf));
        } else {
            self.errors.set(self.errors.get() + 1);
        }
    }

    /// Starts `writers` tasks that write, zero, flush and read until the client is stopped. Each task has its own blocks, and
    /// sleeps for `pause` after each operation.
    pub(super) fn load(&self, world: &SimWorld, writers: usize, pause: Duration) {
        for writer in 0..writers {
            let client = self.clone();
            let world = world.clone();
            let clock = world.clock();
            spawn(async move {
                while !client.stop.get() {
                    let blocks = client.limit.get() / writers;
                    let block = writer + writers * world.chance(0..blocks as u64) as usize;
                    match world.chance(0..9) {
                        0 => client.zero(block).await,
                        8 => client.flush().await,
                        1 | 2 => client.check(block).await,
                        _ => drop(client.write(block).await),
                    }
                    clock.sleep(pause).await;
                }
            });
        }
    }

    pub(super) fn stop(&self) {
        self.stop.set(true);
    }

    /// Fills every block once, each with a number of its own.
    pub(super) async fn fill(&self) {
        let blocks = self.model.borrow().cells.len();
        for first in (0..blocks).step_by(512) {
            let count = 512.min(blocks - first);
            let mut data = aligned_buffer(count * BLOCK as usize);
            let numbers: Vec<u64> = data
                .chunks_exact_mut(BLOCK as usize)
                .map(|block| {
                    let number = self.model.borrow_mut().order();
                    fill(block, number);
                    number
                })
                .collect();
            let at = first as u64 * BLOCK;
            self.volume.write(at, data.freeze()).await.unwrap();
            let mut model = self.model.borrow_mut();
            for (index, number) in numbers.into_iter().enumerate() {
                model.is_now(first + index, number, number);
            }
        }
        self.flush().await;
    }

    /// Reads all blocks, and checks them against the model. From then on, the model allows only the values that were read.
    pub(super) async fn check_all(&self) {
        self.check_all_of(0..self.volume.size_bytes()).await;
    }

    /// As [`Client::check_all`], for a range of bytes.
    pub(super) async fn check_all_of(&self, range: std::ops::Range<u64>) {
        let mut at = range.start;
        while at < range.end {
            let length = (256 * 1024).min(range.end - at);
            let (result, buf) = self.volume.read(at, aligned_buffer(length as usize)).await;
            result.unwrap();
            for (index, data) in buf.chunks_exact(BLOCK as usize).enumerate() {
                let block = (at / BLOCK) as usize + index;
                let number = number_of(data);
                self.model.borrow_mut().saw(block, number);
            }
            at += length;
        }
    }
}

/// Verifies and repairs a volume. Where its copies differ, the data of the copy on `device` counts as right.
async fn volume_repair_believing<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
    device: &str,
) -> Result<volume_manager::pool::jobs::Verified, PoolError> {
    let believe = Some(volume_manager::pool::jobs::device_to_believe(pool, name, device).await?);
    let options = pool_config::VerifyOptions {
        repair: true,
        believe,
        ..Default::default()
    };
    volume_manager::pool::jobs::Verification::begin(pool, pool.volume(name)?, options)
        .run(pool)
        .await
}

/// Writes `data` to `volume` at `offset_bytes`, as a part of the transfer `id`. In a transfer, a client writes an image to a
/// volume that is not served meanwhile.
async fn transfer_part<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    id: Uuid,
    offset_bytes: u64,
    data: volume_manager::pool::TransferData,
) -> Result<(), PoolError> {
    volume_manager::pool::transfers::write(
        pool,
        volume,
        id,
        vec![(offset_bytes, data)],
        std::future::pending(),
    )
    .await
}

/// Asserts that all attached plexes hold the same bytes. It reads the disks directly.
pub(super) async fn plexes_are_the_same(
    world: &SimWorld,
    pool: &TestPool,
    volume: &Volume<SimDevice>,
) {
    let record = volume.record();
    let map = volume.map();
    let disks: BTreeMap<Uuid, usize> = {
        let inner = pool.lock().await;
        inner
            .devices()
            .iter()
            .map(|(uuid, device)| {
                let disk = device.path().trim_start_matches("/disk").parse().unwrap();
                (*uuid, disk)
            })
            .collect()
    };
    let images: BTreeMap<Uuid, _> = disks
        .iter()
        .map(|(uuid, disk)| (*uuid, world.image(*disk)))
        .collect();
    let attached: Vec<usize> = (0..record.plexes.len())
        .filter(|plex| record.plexes[*plex].is_attached())
        .collect();
    let step = 64 * 1024;
    let mut at = 0;
    while at < record.size_bytes {
        let length = step.min(record.size_bytes - at);
        let content = |plex: usize| {
            let mut bytes = Vec::new();
            for range in map.translate(Area::Public { plex }, at, length).unwrap() {
                let mut part = vec![0; range.length_bytes as usize];
                images[&range.device].read(range.device_offset_bytes, &mut part);
                bytes.extend(part);
            }
            bytes
        };
        let first = content(attached[0]);
        for plex in &attached[1..] {
            assert!(content(*plex) == first, "plex {plex} differs near {at}");
        }
        at += length;
    }
}

/// Whether the volume has no job, and all its plexes are attached and up to date. No region may be left in which the plexes may
/// differ since a crash.
pub(super) fn is_whole(volume: &Volume<SimDevice>) -> bool {
    let record = volume.record();
    record.job.is_none()
        && record.plexes.iter().all(|plex| plex.is_attached())
        && (record.plexes.len() == 1
            || record
                .plexes
                .iter()
                .all(|plex| volume.mirror().missing_bytes(plex.uuid) == 0)
                && volume.mirror().unsettled().is_empty())
}

/// A reservation state with one registration, whose key is different for each `generation`.
pub(super) fn keys(generation: u32) -> Keys {
    let nexus = Nexus {
        initiator: InitiatorPort {
            name: "iqn.2026-11.test:a".into(),
            isid: [1; 6],
            host: None,
        },
        target_port: 1,
    };
    let registrant = Registrant {
        key: Key(u64::from(generation) + 1),
        all_target_ports: false,
    };
    Keys {
        generation,
        registrants: [(nexus, registrant)].into(),
        ..Keys::default()
    }
}
