//! Reading every copy of a slab's header and table, straight from the devices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::{BlockDevice, aligned_buffer};
use pool_config::{Config, VolumeRecord};
use pool_device::device::Device;
use pool_model::check::{DeviceSector, Finding, FindingKind, SECTOR_BYTES};
use thin_table::{BLOCK_BYTES, Header, Table, TableReader};
use uuid::Uuid;
use volume::regions::{RegionTracker, Regions};
use volume::translate::{Area, Map};

use crate::pool::PoolError;
use crate::pool::open::map_of;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// So much is read at a time. Regions are multiples of it.
const PIECE_BYTES: u64 = 1 << 20;

pub(super) struct SlabReader<'a, D> {
    config: &'a Config,
    record: &'a VolumeRecord,
    devices: &'a BTreeMap<Uuid, Arc<Device<D>>>,
    map: Map,
    /// The position of each attached plex on the devices, and the regions that it lacks.
    plexes: Vec<(usize, Option<Regions>)>,
}

/// The damaged copies of one structure. Each is named by the sector of the structure, and lies in a sector of a device.
type Damage = Vec<(u32, DeviceSector)>;

impl<'a, D: BlockDevice> SlabReader<'a, D> {
    pub(super) async fn new(
        config: &'a Config,
        record: &'a VolumeRecord,
        devices: &'a BTreeMap<Uuid, Arc<Device<D>>>,
    ) -> Result<Self, PoolError> {
        let map = map_of(record)?;
        let mut stale = RegionTracker::stale_regions(record, &map, devices).await?;
        let here = record.plexes.iter().enumerate().filter(|(_, plex)| {
            plex.is_attached()
                && plex
                    .extents()
                    .all(|extent| devices.contains_key(&extent.device))
        });
        let plexes = here
            .map(|(position, plex)| (position, stale.remove(&plex.uuid)))
            .collect();
        Ok(SlabReader {
            config,
            record,
            devices,
            map,
            plexes,
        })
    }

    /// The table, unless a part of it has no intact copy. The findings do not say yet what they affect.
    pub(super) async fn read(&self) -> (Option<Table>, Vec<Finding>) {
        let (header, damage) = self.header().await;
        let Some(header) = header else {
            return (
                None,
                vec![self.loss("its header has no intact copy".into(), damage)],
            );
        };
        let mut findings = Vec::from_iter(self.damaged_copies("header", damage));
        let (reader, damage) = self.table(header).await;
        match reader.finish() {
            Ok((table, _)) => {
                findings.extend(self.damaged_copies("table", damage));
                (Some(table), findings)
            }
            Err(sectors) => {
                let (lost, others) = damage
                    .into_iter()
                    .partition(|(it, _)| sectors.binary_search(it).is_ok());
                let detail = match sectors.len() {
                    1 => "a sector of its table has no intact copy".to_owned(),
                    count => format!("{count} sectors of its table have no intact copy"),
                };
                findings.push(self.loss(detail, lost));
                findings.extend(self.damaged_copies("table", others));
                (None, findings)
            }
        }
    }

    async fn header(&self) -> (Option<Header>, Damage) {
        let (mut header, mut damage) = (None, Damage::new());
        for at in Header::offsets(self.record.size_bytes) {
            for plex in self.plexes_with(at) {
                let block = self.read_piece(plex, at, BLOCK).await;
                match Header::decode(&block, self.record.uuid, self.record.size_bytes) {
                    Some(found) => header = Some(found),
                    None => damage.extend(self.sector_of(plex, at).map(|it| (0, it))),
                }
            }
        }
        (header, damage)
    }

    /// A copy that is intact but older is no damage: a crash leaves such copies.
    async fn table(&self, header: Header) -> (TableReader, Damage) {
        let (mut all, mut damage) = (TableReader::new(header), Damage::new());
        for start in header.geometry.table_offsets() {
            let end = start + header.geometry.table_bytes();
            for (plex, _) in &self.plexes {
                let (mut alone, mut read, mut at) = (TableReader::new(header), Vec::new(), start);
                while at < end {
                    let next = (at + 1).next_multiple_of(PIECE_BYTES).min(end);
                    if self.plexes_with(at).any(|valid| valid == *plex) {
                        let piece = self.read_piece(*plex, at, next - at).await;
                        let first = ((at - start) / SECTOR_BYTES) as u32;
                        alone.add(first, &[&piece]);
                        all.add(first, &[&piece]);
                        read.push(at..next);
                    }
                    at = next;
                }
                for number in alone.doubtful() {
                    let at = start + u64::from(number) * SECTOR_BYTES;
                    if read.iter().any(|range| range.contains(&at)) {
                        damage.extend(self.sector_of(*plex, at).map(|it| (number, it)));
                    }
                }
            }
        }
        (all, damage)
    }

    /// The plexes that have valid data at this byte of the slab.
    fn plexes_with(&self, at: u64) -> impl Iterator<Item = usize> {
        let region = (at / self.record.region_bytes) as u32;
        let valid = self
            .plexes
            .iter()
            .filter(move |(_, stale)| !stale.as_ref().is_some_and(|it| it.get(region)));
        valid.map(|(plex, _)| *plex)
    }

    /// Blocks that a device cannot read come back as zeroes, which no header or table takes for intact.
    async fn read_piece(&self, plex: usize, at: u64, length_bytes: u64) -> Vec<u8> {
        if let Some(piece) = self.try_read(plex, at, length_bytes).await {
            return piece;
        }
        let mut piece = Vec::new();
        for at in (at..at + length_bytes).step_by(BLOCK_BYTES) {
            piece.extend(
                self.try_read(plex, at, BLOCK)
                    .await
                    .unwrap_or_else(|| vec![0; BLOCK_BYTES]),
            );
        }
        piece
    }

    async fn try_read(&self, plex: usize, at: u64, length_bytes: u64) -> Option<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length_bytes as usize);
        for range in self
            .map
            .translate(Area::Public { plex }, at, length_bytes)
            .ok()?
        {
            let buf = aligned_buffer(range.length_bytes as usize);
            let (result, buf) = self
                .devices
                .get(&range.device)?
                .read(range.device_offset_bytes, buf)
                .await;
            result.ok()?;
            bytes.extend_from_slice(&buf);
        }
        Some(bytes)
    }

    fn sector_of(&self, plex: usize, at: u64) -> Option<DeviceSector> {
        let range = *self
            .map
            .translate(Area::Public { plex }, at, SECTOR_BYTES)
            .ok()?
            .first()?;
        let device = self.config.devices.get(&range.device)?.name.clone();
        Some(DeviceSector {
            device,
            sector: range.device_offset_bytes / SECTOR_BYTES,
        })
    }

    fn finding(&self, kind: FindingKind, detail: String, damage: Damage) -> Finding {
        let sectors: BTreeSet<DeviceSector> =
            damage.into_iter().map(|(_, sector)| sector).collect();
        let slab = Some(self.record.name.clone());
        Finding {
            kind,
            slab,
            detail,
            sectors: Vec::from_iter(sectors),
            affects: Vec::new(),
        }
    }

    fn damaged_copies(&self, what: &str, damage: Damage) -> Option<Finding> {
        let detail = format!("a copy of its {what} is damaged, and another one is intact");
        (!damage.is_empty()).then(|| self.finding(FindingKind::DamagedCopy, detail, damage))
    }

    fn loss(&self, detail: String, damage: Damage) -> Finding {
        match self
            .record
            .plexes
            .iter()
            .filter(|plex| plex.is_attached())
            .count()
            > self.plexes.len()
        {
            true => self.finding(
                FindingKind::NotChecked,
                format!("{detail} on these devices"),
                damage,
            ),
            false => self.finding(FindingKind::Lost, detail, damage),
        }
    }
}
