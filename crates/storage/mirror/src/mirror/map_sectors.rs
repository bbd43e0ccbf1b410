//! Reading and repairing the sectors of a snapshot table, or of the map of a clone or of zeroing.
//!
//! Each sector has a checksum of its own. It is stored at two *places* of its store, in different 4 KiB blocks, and each plex has
//! both. A store of an older version has one place. Both places are written before one flush, so a crash can leave an old sector
//! and a new one. Either is right, because nothing has relied on that write. A reader makes them equal, durably, before it uses
//! one. Otherwise later damage could bring the other one back.

use std::ops::Range;

use block::join::{boxed, join_all};
use block::{BlockDevice, IO_ALIGNMENT_BYTES, SECTOR_BYTES, aligned_buffer};
use bytes::{Bytes, BytesMut};
use pool_config::DuplicateRecord;
use pool_device::error::VolumeError;

use super::Mirror;
use super::late_reads::Reader;
use crate::layer::{Layer, Writer};
use crate::translate::Area;

const BLOCK: usize = IO_ALIGNMENT_BYTES;
const BLOCK_SECTORS: usize = BLOCK / SECTOR_BYTES;

/// Judges a sector, given its number among those that are read. `None` means damaged. A newer version never ranks lower.
pub type Rank<'a> = &'a dyn Fn(usize, &[u8; SECTOR_BYTES]) -> Option<u64>;

/// A block that was damaged or unreadable at one place.
#[derive(Clone, Debug)]
pub struct BadBlock {
    /// The bytes of the store.
    pub bytes: Range<u64>,
    /// The positions of the plexes that had the damage.
    pub plexes: Vec<usize>,
    /// It has been rewritten.
    pub is_repaired: bool,
}

/// Sectors that were put together from all their places and plexes.
#[derive(Default)]
pub struct MapSectors {
    /// A sector without an intact copy is zero here, so it fails its checksum.
    pub data: BytesMut,
    /// The blocks that have to be written again.
    pub bad: Vec<BadBlock>,
    /// Why a copy of such a sector could not be read. It is a bad sector only if there was no other error.
    pub failure: Option<VolumeError>,
    /// A plex that is detached or out of date may have such a sector.
    pub lacks_plex: bool,
}

type Reading = Result<BytesMut, VolumeError>;

/// What one place has in a block.
struct Place {
    offset_bytes: u64,
    /// What each plex has, with its position.
    plexes: Vec<(usize, Reading)>,
    /// The result of an ordinary read, which settles the plexes after a crash and verifies the checksum of the block.
    read: Reading,
}

fn is_intact(data: &[u8], rank: Rank<'_>) -> bool {
    let mut sectors = data.as_chunks().0.iter().enumerate();
    sectors.all(|(number, sector)| rank(number, sector).is_some())
}

/// Whether an error may concern only the block that was read.
pub(super) fn is_bad_block(error: &VolumeError) -> bool {
    super::is_refusal(error) || matches!(error, VolumeError::Damaged { .. })
}

impl Place {
    /// Whether a plex has lost a write: the block fails its checksum although all its sectors pass theirs.
    fn is_outdated(&self, block: &[u8], rank: Rank<'_>) -> bool {
        matches!(self.read, Err(VolumeError::Damaged { .. })) && is_intact(block, rank)
    }

    fn bad_plexes(&self, rank: Rank<'_>) -> Vec<usize> {
        let bad = self.plexes.iter().filter(|(_, read)| match read {
            Ok(block) => !is_intact(block, rank) || self.is_outdated(block, rank),
            Err(error) => is_bad_block(error),
        });
        bad.map(|(position, _)| *position).collect()
    }

    /// All versions of the block that were read.
    fn blocks(&self) -> impl Iterator<Item = &BytesMut> {
        self.read
            .iter()
            .chain(self.plexes.iter().flat_map(|(_, read)| read))
    }
}

/// Fills a block with the newest intact version of each sector. Returns whether all sectors have one.
fn assemble(places: &[Place], rank: Rank<'_>, block: &mut [u8]) -> bool {
    let versions = places
        .iter()
        .flat_map(|place| place.blocks().filter(|it| !place.is_outdated(it, rank)));
    let (versions, mut is_whole) = (Vec::from_iter(versions), true);
    for (number, sector) in block.as_chunks_mut().0.iter_mut().enumerate() {
        // Reversed, so that the first of equal ranks wins.
        let copies = versions.iter().rev().map(|it| &it.as_chunks().0[number]);
        let intact = copies.filter_map(|copy| Some((rank(number, copy)?, copy)));
        match intact.max_by_key(|(rank, _)| *rank) {
            Some((_, copy)) => *sector = *copy,
            None => is_whole = false,
        }
    }
    is_whole
}

impl<D: BlockDevice> Mirror<D> {
    /// Where this store has the duplicate of its map or table.
    pub fn duplicate(&self) -> Option<DuplicateRecord> {
        self.record.load().store.as_ref()?.duplicate
    }

    /// Writes whole blocks to all their places. They are durable after a flush.
    pub async fn write_map_sectors(&self, places: &[u64], data: Bytes) -> Result<(), VolumeError> {
        let write = async |at: u64| match self.write_now(at, &data, Writer::Patient) {
            true => Ok(()),
            false => self
                .write(at, data.clone(), Writer::Patient)
                .await
                .map(drop),
        };
        join_all(places.iter().map(|at| boxed(write(*at))))
            .await
            .into_iter()
            .collect()
    }

    /// Reads whole blocks from all their places and plexes. It durably rewrites those that are damaged or older, and reports the
    /// damaged ones to the keeper. Nothing else may write them meanwhile.
    pub async fn read_map_sectors(
        &self,
        places: &[u64],
        length_bytes: usize,
        rank: Rank<'_>,
    ) -> Result<MapSectors, VolumeError> {
        let mut found = MapSectors::default();
        if let Some(data) = boxed(self.read_if_equal(places, length_bytes, rank)).await? {
            return Ok(MapSectors { data, ..found });
        }
        let (mut data, mut has_written) = (aligned_buffer(length_bytes), false);
        for (index, block) in data.chunks_exact_mut(BLOCK).enumerate() {
            let rank: Rank<'_> = &|number, sector| rank(index * BLOCK_SECTORS + number, sector);
            let offsets = Vec::from_iter(places.iter().map(|at| at + (index * BLOCK) as u64));
            has_written |= boxed(self.mend_block(&offsets, rank, block, &mut found)).await?;
        }
        if has_written {
            self.flush().await?;
        }
        for bad in found.bad.iter().filter(|it| it.is_repaired) {
            for &plex in &bad.plexes {
                // The plex may have been removed meanwhile.
                let ranges = self
                    .map()
                    .translate(Area::Public { plex }, bad.bytes.start, 1);
                for range in ranges.iter().flatten() {
                    self.reports.add_map_repair(self.uuid, range.device);
                }
            }
        }
        Ok(MapSectors { data, ..found })
    }

    /// The blocks of a range that some plex cannot read, or that `passes` rejects at their offset. It repairs nothing.
    pub async fn find_bad_blocks(
        &self,
        bytes: Range<u64>,
        passes: &dyn Fn(u64, &[u8]) -> bool,
    ) -> Result<Vec<BadBlock>, VolumeError> {
        let bad_plexes = |start: u64, copies: Vec<(usize, Reading)>| {
            let mut plexes = Vec::new();
            for (plex, read) in copies {
                let is_bad = match read {
                    Ok(data) => !data
                        .chunks(BLOCK)
                        .zip((start..).step_by(BLOCK))
                        .all(|(block, at)| passes(at, block)),
                    Err(error) => is_bad_block(&error),
                };
                plexes.extend(is_bad.then_some(plex));
            }
            plexes
        };
        let all = self
            .read_unverified(bytes.start, (bytes.end - bytes.start) as usize)
            .await?;
        let mut bad = Vec::new();
        if bad_plexes(bytes.start, all).is_empty() {
            return Ok(bad);
        }
        for at in bytes.step_by(BLOCK) {
            let plexes = bad_plexes(at, self.read_unverified(at, BLOCK).await?);
            if !plexes.is_empty() {
                bad.push(BadBlock {
                    bytes: at..at + BLOCK as u64,
                    plexes,
                    is_repaired: false,
                });
            }
        }
        Ok(bad)
    }

    /// The blocks, if they are intact and the same everywhere.
    async fn read_if_equal(
        &self,
        places: &[u64],
        length_bytes: usize,
        rank: Rank<'_>,
    ) -> Result<Option<BytesMut>, VolumeError> {
        let mut first: Option<BytesMut> = None;
        let mut agrees = |read: Reading| match (read, &first) {
            (Err(_), _) => false,
            (Ok(data), Some(first)) => data == *first,
            (Ok(data), None) => is_intact(first.insert(data), rank),
        };
        // The plexes come first, because an ordinary read repairs some damage without telling its caller.
        for at in places.iter().filter(|_| self.record().plexes.len() > 1) {
            let plexes = self.read_unverified(*at, length_bytes).await?;
            if !plexes.into_iter().all(|(_, read)| agrees(read)) {
                return Ok(None);
            }
        }
        for at in places {
            let (read, data) = self.read_range(*at, aligned_buffer(length_bytes)).await;
            if !agrees(read.map(|()| data)) {
                return Ok(None);
            }
        }
        Ok(first)
    }

    /// Fills one block, and writes it to the places that have anything else. Returns whether it has written.
    async fn mend_block(
        &self,
        offsets: &[u64],
        rank: Rank<'_>,
        block: &mut [u8],
        found: &mut MapSectors,
    ) -> Result<bool, VolumeError> {
        let mut places = Vec::new();
        for &offset_bytes in offsets {
            let plexes = self.read_unverified(offset_bytes, BLOCK).await?;
            let read = match self.read_range(offset_bytes, aligned_buffer(BLOCK)).await {
                (Err(error), _) if !is_bad_block(&error) => return Err(error),
                (read, data) => read.map(|()| data),
            };
            places.push(Place {
                offset_bytes,
                plexes,
                read,
            });
        }
        let (is_whole, mut has_written) = (assemble(&places, rank, block), false);
        for place in places {
            let plexes = place.bad_plexes(rank);
            let bytes = place.offset_bytes..place.offset_bytes + BLOCK as u64;
            let mut is_repaired = false;
            if !is_whole {
                found.lacks_plex |= place.plexes.len() < self.record().plexes.len();
                let errors = place.plexes.into_iter().filter_map(|(_, read)| read.err());
                let errors = found.failure.take().into_iter().chain(errors);
                found.failure = errors.min_by_key(VolumeError::is_bad_sector);
            } else if !plexes.is_empty()
                || place.read.is_err()
                || place.blocks().any(|it| it[..] != *block)
            {
                let mut data = aligned_buffer(BLOCK);
                data.copy_from_slice(block);
                match self.write_map_sectors(&[bytes.start], data.freeze()).await {
                    Ok(()) => (is_repaired, has_written) = (true, true),
                    // The block stays bad, and the reader has all its sectors.
                    Err(error) if !plexes.is_empty() && is_bad_block(&error) => {
                        let store = self.record().name.clone();
                        tracing::warn!(store, %error, "a bad block of its map cannot be rewritten");
                    }
                    Err(error) => return Err(error),
                }
            }
            if !plexes.is_empty() {
                found.bad.push(BadBlock {
                    bytes,
                    plexes,
                    is_repaired,
                });
            }
        }
        Ok(has_written)
    }

    /// Reads a range from each plex that has valid data there, as it is on the device.
    pub(super) async fn read_unverified(
        &self,
        offset_bytes: u64,
        length_bytes: usize,
    ) -> Result<Vec<(usize, Reading)>, VolumeError> {
        let layout = self.layout()?.counted();
        let range = self.bounds(&layout, offset_bytes, length_bytes as u64)?;
        layout.note_seen(&range);
        let (valid, mut found) = (layout.readable_in(&range), Vec::new());
        for index in valid.iter() {
            let plex = layout.plexes[index].position;
            let reader = match valid.len() {
                1 => Reader::Patient,
                _ => Reader::Searching,
            };
            let place = (index, Area::Public { plex });
            let read = self.read_area_as(&layout, place, range.clone(), reader);
            found.push((plex, read.await));
        }
        Ok(found)
    }
}
