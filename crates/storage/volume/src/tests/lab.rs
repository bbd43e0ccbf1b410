//! A mirrored volume without a pool. It has disks with fixed extents, and a minimal keeper.

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::checksums::{Content, format_checksums};
use crate::regions::copy::Pace;
use crate::regions::{DetachError, RegionTracker, Regions};
use crate::reports::{Report, Reports};
use crate::translate::Area;
use block::simulation::Stop;
use pool_config::{
    ChecksumArea, Column, Extent, KeysReplica, Persist, Plex, PlexLayout, PlexState, Writes,
};
use pool_device::device::Device;
use private_region::PrivateRegion;

pub(super) type Devices = BTreeMap<Uuid, Arc<Device<SimDevice>>>;

const DISK_BYTES: u64 = 64 * MIB;
pub(super) const LOG_AT: u64 = 40 * MIB;
pub(super) const CHECKSUMS_AT: u64 = 42 * MIB;
const KEYS_AT: u64 = 44 * MIB;

/// A pace without a limit.
pub(super) struct Unpaced;

impl Pace for Unpaced {
    type Permit = ();

    async fn permit(&self, _bytes: u64) -> Option<()> {
        Some(())
    }
}

/// A volume without a pool. It has disks with fixed extents, and a minimal keeper.
#[derive(Clone)]
pub(super) struct Lab {
    pub(super) world: SimWorld,
    /// The committed record.
    pub(super) record: Arc<parking_lot::Mutex<VolumeRecord>>,
    pub(super) reports: Arc<Reports>,
}

pub(super) fn disk_uuid(disk: usize) -> Uuid {
    Uuid::from_u128(0x1000 + disk as u128)
}

pub(super) fn plex_uuid(number: usize) -> Uuid {
    Uuid::from_u128(0x2000 + number as u128)
}

pub(super) fn extent(disk: usize, offset_bytes: u64, length_bytes: u64) -> Extent {
    Extent {
        device: disk_uuid(disk),
        offset_bytes,
        length_bytes,
    }
}

/// A plex on one disk in two extents, or striped over two.
pub(super) fn plex(number: usize, disks: &[usize], bytes: u64) -> Plex {
    let (layout, columns) = match disks {
        [disk] => (
            PlexLayout::Linear,
            vec![Column {
                extents: vec![
                    extent(*disk, 20 * MIB, MIB),
                    extent(*disk, MIB, bytes - MIB),
                ],
            }],
        ),
        disks => (
            PlexLayout::Striped {
                stripe_unit_bytes: 64 * 1024,
            },
            disks
                .iter()
                .map(|disk| Column {
                    extents: vec![extent(*disk, MIB, bytes)],
                })
                .collect(),
        ),
    };
    Plex {
        uuid: plex_uuid(number),
        layout,
        columns,
        log: extent(disks[0], LOG_AT, PLEX_LOG_BYTES),
        overflow: None,
        state: PlexState::Attached,
        replaces: None,
        checksums: None,
    }
}

pub(super) fn record(plexes: Vec<Plex>, bytes: u64) -> VolumeRecord {
    VolumeRecord {
        uuid: Uuid::from_u128(7),
        name: "v".into(),
        lun: 0,
        naa: "3000000000000007".into(),
        serial: "7".into(),
        size_bytes: bytes,
        block_size: BlockSize::B512,
        persist: Persist::Aptpl,
        writes: Writes::Cached,
        region_bytes: MIB,
        keys: vec![KeysReplica {
            uuid: Uuid::from_u128(8),
            extent: extent(plexes.len().min(1) - 1, KEYS_AT, 1088 * 1024),
        }],
        plexes,
        keys_wanted: 1,
        placement: Vec::new(),
        keys_placement: Vec::new(),
        keys_doubtful: false,
        thin: None,
        rolled_back: None,
        labels: Default::default(),
        snapshots: Vec::new(),
        restoring: None,
        padding_bytes: 0,
        origin: None,
        incomplete: false,
        replica: None,
        known_as: None,
        extent_bytes: None,
        resume: Default::default(),
        verify: None,
        pool_verify: Default::default(),
        protected: false,
        checksums: None,
        store: None,
        job: None,
        grants: BTreeMap::new(),
        prefix_grants: BTreeMap::new(),
        limits: Default::default(),
        tenancy: None,
    }
}

/// Gives the plexes that have no checksums an area on the disk of their log.
pub(super) fn add_checksums(record: &mut VolumeRecord) {
    record.checksums.get_or_insert_default();
    for plex in &mut record.plexes {
        plex.checksums.get_or_insert(ChecksumArea {
            attachment: pool_device::fresh_uuid::fresh_uuid().as_u64_pair().0,
            extents: vec![Extent {
                offset_bytes: CHECKSUMS_AT,
                length_bytes: MIB,
                ..plex.log
            }],
        });
    }
}

/// Attaches all plexes of a record again.
pub(super) fn attach_all(record: &mut VolumeRecord) {
    for plex in record.plexes.iter_mut().filter(|plex| !plex.is_attached()) {
        plex.state = PlexState::Attached;
        plex.checksums
            .iter_mut()
            .for_each(|area| area.attachment += 1);
    }
}

impl Lab {
    pub(super) fn with_checksums(self) -> Lab {
        self.world
            .run(async { add_checksums(&mut self.record.lock()) });
        self
    }

    /// Disks with these alignments, plexes on these disks.
    pub(super) fn new(seed: u64, alignments: &[usize], plexes: &[&[usize]], bytes: u64) -> Lab {
        let world = SimWorld::seeded(seed);
        for alignment in alignments {
            world.add(DISK_BYTES, *alignment);
        }
        let plexes = plexes
            .iter()
            .enumerate()
            .map(|(number, disks)| plex(number, disks, bytes))
            .collect();
        Lab {
            world,
            record: Arc::new(parking_lot::Mutex::new(record(plexes, bytes))),
            reports: Arc::default(),
        }
    }

    /// The same configuration after a crash.
    pub(super) fn after(&self, stop: Stop, seed: u64) -> Lab {
        self.with_world(self.world.after(stop, seed))
    }

    pub(super) fn with_world(&self, world: SimWorld) -> Lab {
        Lab {
            world,
            record: Arc::new(parking_lot::Mutex::new(self.record.lock().clone())),
            reports: Arc::default(),
        }
    }

    pub(super) fn devices(&self) -> Devices {
        (0..self.world.disks())
            .filter(|disk| !self.world.is_dead(*disk))
            .map(|disk| {
                let name = format!("d{disk}");
                let device = self.world.device(disk);
                let device = Device::new(
                    disk_uuid(disk),
                    name.clone(),
                    name,
                    device,
                    self.world.clock(),
                );
                (disk_uuid(disk), Arc::new(device))
            })
            .collect()
    }

    /// The devices, the record, and the layout with its region log.
    pub(super) async fn layout(&self, create: bool) -> (Devices, VolumeRecord, Layout<SimDevice>) {
        let devices = self.devices();
        for device in devices.values() {
            device.flush().await.unwrap();
        }
        let record = self.record.lock().clone();
        let map = Map::new(&record).unwrap();
        let tracker = if create {
            format_checksums(&record, &map, &devices, Content::Zeroes)
                .await
                .unwrap();
            RegionTracker::create_if_needed(&record, &map, &devices).await
        } else {
            RegionTracker::open_if_needed(&record, &map, &devices).await
        };
        let layout = Layout::new(&record, map, &devices, tracker.unwrap()).unwrap();
        (devices, record, layout)
    }

    /// Opens the volume, without detaching the plexes that failed.
    pub(super) async fn opened(&self, create: bool) -> (Devices, Arc<Volume<SimDevice>>) {
        let (devices, record, layout) = self.layout(create).await;
        let region = PrivateRegion::create(
            record.uuid,
            vec![page_store::Replica {
                uuid: Uuid::from_u128(8),
                device: Arc::new(Device::new(
                    Uuid::nil(),
                    "keys".into(),
                    "keys".into(),
                    SimWorld::default().add(2 * MIB, 512),
                    self.world.clock(),
                )),
                offset_bytes: 0,
                length_bytes: 1088 * 1024,
            }],
            Uuid::nil(),
            record.persist,
        )
        .await
        .unwrap();
        let volume = Volume::new(record, layout, region, self.world.clock())
            .with_reports(self.reports.clone());
        if !create {
            volume.replay_intents().await.unwrap();
        }
        (devices, Arc::new(volume))
    }

    pub(super) async fn volume(&self, create: bool) -> (Devices, Arc<Volume<SimDevice>>) {
        let (devices, volume) = self.opened(create).await;
        let troubled: Vec<Uuid> = volume
            .mirror()
            .to_detach()
            .into_iter()
            .map(|(uuid, _)| uuid)
            .collect();
        if !troubled.is_empty() {
            self.detach(&volume, &devices, &troubled).await.unwrap();
        }
        (devices, volume)
    }

    /// Commits a record. A crash can come before the commit, after it, or before the caller learns of it.
    pub(super) async fn commit(&self, record: &VolumeRecord) {
        let clock = self.world.clock();
        let pause = || Duration::from_micros(self.world.chance(0..1000));
        clock.sleep(pause()).await;
        *self.record.lock() = record.clone();
        clock.sleep(pause()).await;
    }

    pub(super) async fn detach(
        &self,
        volume: &Volume<SimDevice>,
        devices: &Devices,
        plexes: &[Uuid],
    ) -> Result<(), DetachError> {
        volume.mirror().begin_detach(plexes).await?;
        let mut record = VolumeRecord::clone(&volume.record());
        for plex in &mut record.plexes {
            if plexes.contains(&plex.uuid) {
                plex.state = PlexState::Detached {
                    reason: "test".into(),
                };
            }
        }
        let layout = volume.mirror().prepare_layout(&record, devices).unwrap();
        self.commit(&record).await;
        volume.publish(record, layout);
        Ok(())
    }

    /// The minimal keeper. It detaches a reported plex, or declares it the last copy.
    pub(super) async fn keep(self, volume: Arc<Volume<SimDevice>>, devices: Devices) {
        loop {
            let listener = self.reports.listen();
            let reports = self.reports.take();
            if reports.is_empty() {
                listener.await;
                continue;
            }
            for Report { plex, .. } in reports {
                match self.detach(&volume, &devices, &[plex]).await {
                    Ok(()) => {}
                    Err(DetachError::LastCopy { .. }) => volume.mirror().last_copy(plex),
                    // No log could be written, because both plexes have failed.
                    Err(DetachError::Logs(_)) => {
                        volume.mirror().last_copy(plex);
                        let clock = self.world.clock();
                        clock.sleep(Duration::from_millis(10)).await;
                    }
                }
            }
        }
    }

    /// Attaches a plex of `next` and fills it.
    pub(super) async fn attach(
        &self,
        volume: &Volume<SimDevice>,
        devices: &Devices,
        next: VolumeRecord,
        stale: &[(Uuid, Regions)],
    ) {
        volume
            .mirror()
            .prepare_attach(&next, devices, stale)
            .await
            .unwrap();
        let layout = volume.mirror().prepare_layout(&next, devices).unwrap();
        self.commit(&next).await;
        volume.publish(next, layout);
        volume.drained().await;
    }

    pub(super) async fn resync(&self, volume: &Volume<SimDevice>) {
        let plexes: Vec<Uuid> = volume
            .record()
            .plexes
            .iter()
            .map(|plex| plex.uuid)
            .collect();
        loop {
            let mut todo: Vec<u32> = plexes
                .iter()
                .filter_map(|plex| volume.mirror().stale_of(*plex))
                .flat_map(|stale| stale.to_vec())
                .collect();
            todo.sort_unstable();
            todo.dedup();
            if todo.is_empty() {
                return;
            }
            for region in &todo {
                let synced = volume
                    .mirror()
                    .sync_region(*region, &Unpaced)
                    .await
                    .unwrap();
                assert!(!synced.stopped);
            }
            volume.mirror().finish(&todo).await.unwrap();
        }
    }

    /// The content of a plex as it is on the disks.
    pub(super) fn content(&self, position: usize) -> Vec<u8> {
        let record = self.record.lock().clone();
        let map = Map::new(&record).unwrap();
        let mut content = vec![0; record.size_bytes as usize];
        let area = Area::Public { plex: position };
        for range in map.translate(area, 0, record.size_bytes).unwrap() {
            let disk = (0..self.world.disks())
                .find(|disk| disk_uuid(*disk) == range.device)
                .unwrap();
            let from = range.area_offset_bytes as usize;
            let part = &mut content[from..from + range.length_bytes as usize];
            self.world.image(disk).read(range.device_offset_bytes, part);
        }
        content
    }
}

pub(super) async fn read(volume: &Volume<SimDevice>, at: u64, length: usize) -> Vec<u8> {
    let (result, buf) = volume.read(at, BytesMut::zeroed(length)).await;
    result.unwrap();
    buf.to_vec()
}

pub(super) async fn fill(volume: &Volume<SimDevice>, at: u64, length: usize, byte: u8) {
    volume.write(at, vec![byte; length].into()).await.unwrap();
}
