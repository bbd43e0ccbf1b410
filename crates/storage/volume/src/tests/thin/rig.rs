//! Slabs and thin volumes at fixed places, a configuration in memory, and a minimal keeper.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use pool_config::{
    BranchRecord, Column, PlexLayout, PlexState, SnapshotRecord, StoreKind, StoreRecord, ThinRecord,
};
use pool_device::device::Device;

use crate::regions::RegionTracker;
use crate::tests::lab::{Devices, disk_uuid, extent, record};
use crate::tests::layers::snapshot;
use crate::tests::*;
use crate::thin::{Changed, Geometry, SlabState};

pub(super) const POISON: u8 = 0xee;
pub(super) const GROUP: Uuid = Uuid::from_u128(0x6);

/// Slabs are on the first two disks, and the volumes' own copies on the other two.
const DISKS: usize = 4;
const ROOM_BYTES: u64 = 16 * MIB;
const LOG_AT: u64 = 15 * MIB;

pub(super) type SimVolume = Arc<Volume<SimDevice>>;

/// What is the same for all slabs and volumes of a test.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) chunk_bytes: u32,
    pub(super) slab_bytes: u64,
    pub(super) slabs: u16,
    pub(super) volume_bytes: u64,
    pub(super) is_mirrored: bool,
    pub(super) alignment: usize,
}

impl Shape {
    pub(super) const SMALL: Shape = Shape {
        chunk_bytes: 4096,
        slab_bytes: 256 << 10,
        slabs: 1,
        volume_bytes: 8 * MIB,
        is_mirrored: false,
        alignment: 1,
    };

    pub(super) fn geometry(&self) -> Geometry {
        Geometry::new(self.slab_bytes, self.chunk_bytes, !self.is_mirrored).unwrap()
    }

    /// The disks of a slab. Single copies alternate, so that the flush of one slab does not cover the next.
    pub(super) fn disks_of(&self, slab: u16) -> Vec<usize> {
        match self.is_mirrored {
            true => vec![0, 1],
            false => vec![usize::from(slab % 2)],
        }
    }

    /// Where some bytes of a slab are on its disks.
    pub(super) fn on_disk(&self, slab: u16, bytes: Range<u64>) -> Range<u64> {
        let start = MIB + u64::from(slab) * ROOM_BYTES;
        start + bytes.start..start + bytes.end
    }

    pub(super) fn slots_on_disk(&self, slab: u16) -> Range<u64> {
        let geometry = self.geometry();
        self.on_disk(
            slab,
            geometry.slot_offset(0)..geometry.slot_offset(geometry.slots()),
        )
    }
}

fn plex_at(disk: usize, room: u16, bytes: u64) -> Plex {
    let start = MIB + u64::from(room) * ROOM_BYTES;
    Plex {
        uuid: Uuid::from_u128(0x3000 + (u128::from(room) << 4) + disk as u128),
        layout: PlexLayout::Linear,
        columns: vec![Column {
            extents: vec![extent(disk, start, bytes)],
        }],
        log: extent(disk, start + LOG_AT, PLEX_LOG_BYTES),
        overflow: None,
        state: PlexState::Attached,
        replaces: None,
        checksums: None,
    }
}

#[derive(Clone, Default)]
pub(super) struct Config {
    pub(super) slabs: BTreeMap<u16, VolumeRecord>,
    pub(super) volumes: BTreeMap<u16, VolumeRecord>,
    pub(super) branches: BTreeMap<u32, BranchRecord>,
    /// Volumes, branches and snapshots take their numbers from here.
    last_number: u32,
}

impl Config {
    fn number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    fn branch(
        &mut self,
        parent: Option<pool_config::Point>,
        chunk_bytes: u32,
        slabs: BTreeSet<u16>,
    ) -> ThinRecord {
        let number = self.number();
        let uuid = Uuid::from_u128(number.into());
        self.branches.insert(
            number,
            BranchRecord {
                uuid,
                number,
                parent,
                chunk_bytes,
                slabs,
            },
        );
        ThinRecord {
            branch: number,
            generation: parent.map_or(0, |it| it.generation) + 1,
            group: GROUP,
            chunk_bytes,
        }
    }

    pub(super) fn snapshots(&self) -> Vec<(u16, Uuid)> {
        let all = self.volumes.iter();
        all.flat_map(|(lun, it)| it.snapshots.iter().map(|it| (*lun, it.uuid)))
            .collect()
    }
}

/// The records that differ, in the order of their keys.
fn changed<'a, K: Ord, R: PartialEq>(
    before: &'a BTreeMap<K, R>,
    after: &'a BTreeMap<K, R>,
) -> Vec<Changed<'a, R>> {
    let keys = BTreeSet::from_iter(before.keys().chain(after.keys()));
    let pairs = keys
        .into_iter()
        .map(|key| (before.get(key), after.get(key)));
    pairs.filter(|(before, after)| before != after).collect()
}

/// Called with each configuration at the instant at which it becomes durable.
type Watcher = Box<dyn Fn(&Config)>;

pub(super) struct Rig {
    pub(super) world: SimWorld,
    pub(super) shape: Shape,
    pub(super) pool: Arc<ThinPool<SimDevice>>,
    pub(super) config: RefCell<Config>,
    pub(super) watcher: RefCell<Option<Watcher>>,
    devices: Devices,
    slabs: RefCell<BTreeMap<u16, SimVolume>>,
    volumes: RefCell<BTreeMap<u16, SimVolume>>,
}

/// Disks with poison in all slots of the first slabs.
pub(super) fn world(seed: u64, shape: Shape) -> SimWorld {
    let world = SimWorld::seeded(seed);
    for _ in 0..DISKS {
        world.add(256 * ROOM_BYTES, shape.alignment);
    }
    for slab in 0..shape.slabs {
        let slots = shape.slots_on_disk(slab);
        for disk in shape.disks_of(slab) {
            world.overwrite(
                disk,
                slots.start,
                &vec![POISON; (slots.end - slots.start) as usize],
            );
        }
    }
    world
}

impl Rig {
    /// A new pool with its slabs.
    pub(super) async fn new(world: &SimWorld, shape: Shape) -> Rc<Rig> {
        let rig = Rig::unloaded(world, shape, Config::default()).await;
        for slab in 0..shape.slabs {
            rig.add_slab(slab).await;
        }
        rig
    }

    /// Opens a pool and reads its tables.
    pub(super) async fn open(world: &SimWorld, shape: Shape, config: Config) -> Rc<Rig> {
        let rig = Rig::unloaded(world, shape, config).await;
        for slab in rig.pool.unloaded_slabs() {
            rig.pool.load_slab(slab).await.unwrap();
        }
        rig
    }

    pub(super) async fn unloaded(world: &SimWorld, shape: Shape, config: Config) -> Rc<Rig> {
        let mut devices = Devices::new();
        for disk in 0..DISKS {
            let name = format!("d{disk}");
            let device = Device::new(
                disk_uuid(disk),
                name.clone(),
                name,
                world.device(disk),
                world.clock(),
            );
            device.flush().await.unwrap();
            devices.insert(disk_uuid(disk), Arc::new(device));
        }
        let rig = Rc::new(Rig {
            world: world.clone(),
            shape,
            pool: ThinPool::new(world.clock()),
            config: RefCell::new(config.clone()),
            watcher: RefCell::default(),
            devices,
            slabs: RefCell::default(),
            volumes: RefCell::default(),
        });
        rig.pool
            .follow(config.branches.values(), config.volumes.values());
        for record in config.slabs.into_values() {
            rig.open_slab(record, false).await;
        }
        for (lun, record) in config.volumes {
            let volume = rig.opened(record, false).await;
            rig.volumes.borrow_mut().insert(lun, volume);
        }
        rig
    }

    /// The same pool after a crash.
    pub(super) fn after<T>(
        &self,
        stop: block::simulation::Stop,
        then: impl AsyncFnOnce(&Rig) -> T,
    ) -> T {
        let (world, config) = (self.world.after(stop, 1), self.config.borrow().clone());
        world.run(async { then(&*Rig::open(&world, self.shape, config).await).await })
    }

    pub(super) async fn opened(&self, record: VolumeRecord, is_new: bool) -> SimVolume {
        let map = Map::new(&record).unwrap();
        let tracker = match is_new {
            true => RegionTracker::create_if_needed(&record, &map, &self.devices).await,
            false => RegionTracker::open_if_needed(&record, &map, &self.devices).await,
        };
        let layout = Layout::new(&record, map, &self.devices, tracker.unwrap()).unwrap();
        let context = Context::new(record, self.world.clock());
        let volume =
            Volume::over(Mirror::new(layout, context.clone()), context, None).with_thin(&self.pool);
        if !is_new && !volume.is_store() {
            volume.replay_intents().await.unwrap();
        }
        Arc::new(volume)
    }

    pub(super) async fn open_slab(&self, record: VolumeRecord, is_new: bool) {
        let slab = self.opened(record, is_new).await;
        self.pool.open_slab(slab.clone());
        self.slabs.borrow_mut().insert(slab.lun(), slab);
    }

    pub(super) fn slab(&self, number: u16) -> SimVolume {
        self.slabs.borrow()[&number].clone()
    }

    pub(super) fn volume(&self, lun: u16) -> SimVolume {
        self.volumes.borrow()[&lun].clone()
    }

    /// Takes a volume out of the rig, which then keeps only its record.
    pub(super) fn take(&self, lun: u16) -> Volume<SimDevice> {
        Arc::into_inner(self.volumes.borrow_mut().remove(&lun).unwrap()).unwrap()
    }

    pub(super) fn commit<T>(&self, change: impl FnOnce(&mut Config) -> T) -> T {
        let before = self.config.borrow().clone();
        let result = change(&mut self.config.borrow_mut());
        let config = self.config.borrow();
        self.watcher
            .borrow()
            .iter()
            .for_each(|watch| watch(&config));
        self.pool.follow_commit(
            &changed(&before.branches, &config.branches),
            &changed(&before.volumes, &config.volumes),
        );
        for (lun, volume) in self.volumes.borrow().iter() {
            if let Some(record) = config.volumes.get(lun) {
                volume.adopt(record.clone(), None);
            }
        }
        result
    }

    pub(super) async fn add_slab(&self, number: u16) {
        let Shape {
            slab_bytes,
            chunk_bytes,
            is_mirrored,
            ..
        } = self.shape;
        let plexes = self
            .shape
            .disks_of(number)
            .into_iter()
            .map(|disk| plex_at(disk, number, slab_bytes));
        let slab = VolumeRecord {
            uuid: Uuid::from_u128(0x5000 + u128::from(number)),
            name: StoreKind::slab_name(number),
            lun: number,
            store: Some(StoreRecord {
                owner: GROUP,
                kind: StoreKind::Slab,
                chunk_bytes,
                went_back: false,
                duplicate: None,
                summed: None,
            }),
            ..record(plexes.collect(), slab_bytes)
        };
        self.open_slab(slab.clone(), true).await;
        self.pool.format_slab(number, !is_mirrored).await.unwrap();
        self.commit(|config| config.slabs.insert(number, slab));
    }

    pub(super) fn list(&self, lun: u16, slab: u16) {
        let branch = self.branch_of(lun);
        self.commit(|config| config.branches.get_mut(&branch).unwrap().slabs.insert(slab));
    }

    pub(super) fn branch_of(&self, lun: u16) -> u32 {
        self.config.borrow().volumes[&lun].thin.unwrap().branch
    }

    fn point_of(&self, snapshot: Uuid) -> Option<pool_config::Point> {
        let config = self.config.borrow();
        config
            .volumes
            .values()
            .find_map(|it| it.snapshot_with(snapshot)?.point())
    }

    /// A new volume or a clone that lists all slabs.
    pub(super) async fn create(&self, from: Option<Uuid>) -> u16 {
        let slabs = self.config.borrow().slabs.keys().copied().collect();
        self.create_in(slabs, from).await
    }

    pub(super) async fn create_in(&self, slabs: BTreeSet<u16>, from: Option<Uuid>) -> u16 {
        let lun = self.config.borrow_mut().number() as u16;
        let disks = 2..3 + usize::from(self.shape.is_mirrored);
        let plexes = disks.map(|disk| plex_at(disk, lun, 4096)).collect();
        let mut new = VolumeRecord {
            uuid: Uuid::from_u128(u128::from(lun) << 64),
            name: format!("v{lun}"),
            lun,
            thin: Some(ThinRecord {
                branch: 0,
                generation: 0,
                group: GROUP,
                chunk_bytes: self.shape.chunk_bytes,
            }),
            ..record(plexes, self.shape.volume_bytes)
        };
        let volume = self.opened(new.clone(), true).await;
        self.volumes.borrow_mut().insert(lun, volume);
        let parent = from.map(|it| self.point_of(it).unwrap());
        self.commit(|config| {
            new.thin = Some(config.branch(parent, self.shape.chunk_bytes, slabs));
            config.volumes.insert(lun, new);
        });
        lun
    }

    /// The instant of a snapshot. It is neither flushed nor committed.
    pub(super) async fn begin_snapshot(&self, lun: u16) -> SnapshotRecord {
        let (volume, number) = (self.volume(lun), self.config.borrow_mut().number());
        let new = snapshot(number, volume.size_bytes());
        volume.thin().ready().await.unwrap();
        volume.hold_writes();
        volume.drained().await;
        let point = volume.thin().begin_snapshot(new.uuid).unwrap();
        volume.release_writes();
        SnapshotRecord {
            branch: Some(point.branch),
            generation: point.generation,
            ..new
        }
    }

    pub(super) fn commit_snapshot(&self, lun: u16, new: SnapshotRecord) {
        self.commit(|config| {
            let record = config.volumes.get_mut(&lun).unwrap();
            record.thin.as_mut().unwrap().generation = new.generation + 1;
            record.snapshots.push(new);
        });
    }

    pub(super) async fn snapshot(&self, lun: u16) -> Uuid {
        let new = self.begin_snapshot(lun).await;
        let uuid = new.uuid;
        self.volume(lun).flush().await.unwrap();
        self.commit_snapshot(lun, new);
        uuid
    }

    pub(super) fn delete_snapshot(&self, snapshot: Uuid) {
        self.commit(|config| {
            config
                .volumes
                .values_mut()
                .for_each(|it| it.snapshots.retain(|it| it.uuid != snapshot))
        });
    }

    /// No request of the volume is in flight.
    pub(super) fn roll_back(&self, lun: u16, snapshot: Uuid) {
        let parent = self.point_of(snapshot);
        self.commit(|config| {
            let thin = config.branch(
                parent,
                self.shape.chunk_bytes,
                config.slabs.keys().copied().collect(),
            );
            config.volumes.get_mut(&lun).unwrap().thin = Some(thin);
        });
    }

    pub(super) fn delete(&self, lun: u16) {
        self.commit(|config| config.volumes.remove(&lun));
        self.volumes.borrow_mut().remove(&lun);
    }

    /// One round of the keeper. Returns whether there was something to do.
    pub(super) async fn keep_once(&self) -> bool {
        let (families, slabs) = (self.pool.families_with_work(), self.pool.slabs_with_work());
        for branch in &families {
            self.pool.collect(*branch).await.unwrap();
        }
        for slab in &slabs {
            self.pool.tidy_slab(*slab).await.unwrap();
        }
        let (mut is_busy, branches) = (
            !families.is_empty() || !slabs.is_empty(),
            self.config.borrow().branches.clone(),
        );
        for number in branches.into_keys() {
            is_busy |= self.pool.relabel(number).await.unwrap();
            let children = |config: &Config| {
                let all = config.branches.values();
                Vec::from_iter(
                    all.filter(|it| it.parent.is_some_and(|it| it.branch == number))
                        .map(|it| it.number),
                )
            };
            if self.pool.is_branch_empty(number) && children(&self.config.borrow()).len() < 2 {
                is_busy = true;
                self.commit(|config| {
                    let parent = config.branches.remove(&number).unwrap().parent;
                    children(config)
                        .iter()
                        .for_each(|it| config.branches.get_mut(it).unwrap().parent = parent);
                });
            }
        }
        is_busy
    }

    pub(super) async fn keep(&self) {
        for _ in 0..1000 {
            if !self.keep_once().await {
                return;
            }
        }
        panic!("the keeper's work does not end");
    }

    /// The slots that are not free.
    pub(super) fn used_slots(&self) -> u32 {
        let loaded = self
            .pool
            .slabs()
            .into_iter()
            .filter(|it| it.state == SlabState::Loaded);
        loaded.map(|it| it.slots - it.free_slots).sum()
    }

    /// Fills whole chunks with a byte.
    pub(super) async fn fill(&self, lun: u16, chunks: Range<u64>, byte: u8) {
        let chunk_bytes = u64::from(self.shape.chunk_bytes);
        let data = vec![byte; ((chunks.end - chunks.start) * chunk_bytes) as usize];
        self.volume(lun)
            .write(chunks.start * chunk_bytes, data.into())
            .await
            .unwrap();
    }

    /// The byte that fills each of some chunks.
    pub(super) async fn bytes(&self, lun: u16, chunks: Range<u64>) -> Vec<u8> {
        let chunk_bytes = self.shape.chunk_bytes as usize;
        let length = (chunks.end - chunks.start) as usize * chunk_bytes;
        let data =
            crate::tests::lab::read(&self.volume(lun), chunks.start * chunk_bytes as u64, length)
                .await;
        let only = |chunk: &[u8]| {
            assert!(
                chunk.iter().all(|it| *it == chunk[0]),
                "a chunk has different bytes"
            );
            chunk[0]
        };
        data.chunks(chunk_bytes).map(only).collect()
    }
}

/// Runs a test with a new pool.
pub(super) fn with_rig<T>(shape: Shape, test: impl AsyncFnOnce(Rc<Rig>) -> T) -> T {
    let world = world(1, shape);
    world.run(async { test(Rig::new(&world, shape).await).await })
}
