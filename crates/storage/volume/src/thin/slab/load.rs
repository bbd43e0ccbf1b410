//! Formatting a slab, and reading its table.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use arc_swap::ArcSwap;
use block::join::{boxed, join_all};
use block::{BlockDevice, Clock, Written, aligned_buffer};
use bytes::BytesMut;
use event_listener::Event;
use futures_lite::future::{yield_now, zip};
use job_engine::Pace;
use parking_lot::Mutex;
use planted::{Rule, keeps};
use pool_device::error::VolumeError;
use thin_table::{BLOCK_BYTES, BLOCK_SECTORS, Geometry, Header, SECTOR_BYTES, Table, TableReader};
use thiserror::Error;
use uuid::Uuid;

use super::slots::Slots;
use super::{Block, Flushes, Slab, State, write_tables, write_to};
use crate::map_sectors::BadBlock;
use crate::thin::signals::Signals;
use crate::translate::Area;
use crate::{Layer, Volume, Writer};

/// A table is read and formatted in pieces of this many blocks.
const PIECE_BLOCKS: u32 = 256;

/// The other copies of a table are checked in steps of this many blocks, with this pause after each.
const CHECKED_BLOCKS: u32 = 64;
const CHECK_PAUSE: Duration = Duration::from_millis(10);

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Why the table of a slab cannot be read.
#[derive(Debug, Error)]
pub enum SlabError {
    /// It was never formatted, or all copies of its header are damaged.
    #[error("it has no intact header")]
    NoHeader,
    /// Some sectors of its table have no intact copy.
    #[error("its table has sectors without an intact copy: {} in all", .sectors.len())]
    Damaged {
        /// Their numbers in the table.
        sectors: Vec<u32>,
    },
    /// It is not served, or its devices have failed.
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

fn chunk_bytes_of<D: BlockDevice>(volume: &Volume<D>) -> u32 {
    let record = volume.record();
    record.store.as_ref().map_or(0, |store| store.chunk_bytes)
}

async fn write_headers<D: BlockDevice>(
    volume: &Volume<D>,
    header: &Header,
) -> Result<(), VolumeError> {
    let mut block = aligned_buffer(BLOCK_BYTES);
    block[..SECTOR_BYTES].copy_from_slice(&header.encode());
    let block = block.freeze();
    for offset_bytes in Header::offsets(volume.size_bytes()) {
        write_to(volume, offset_bytes, block.clone()).await?;
    }
    volume.mirror().flush().await
}

/// The header, and whether all its copies are intact.
async fn read_header<D: BlockDevice>(volume: &Volume<D>) -> Result<(Header, bool), SlabError> {
    let (mut found, mut failure) = (Vec::new(), None);
    for offset_bytes in Header::offsets(volume.size_bytes()) {
        for copy in volume
            .mirror()
            .read_each_copy(offset_bytes, BLOCK_BYTES)
            .await?
        {
            let copy = match copy {
                Err(VolumeError::Damaged { .. }) => None,
                copy => copy.map_err(|error| failure = Some(error)).ok(),
            };
            let header =
                copy.and_then(|it| Header::decode(&it, volume.uuid(), volume.size_bytes()));
            found.push(
                header.filter(|it| it.geometry.chunk_bytes() == u64::from(chunk_bytes_of(volume))),
            );
        }
    }
    match found.iter().flatten().next() {
        Some(header) => Ok((*header, !found.contains(&None))),
        None => Err(failure.map_or(SlabError::NoHeader, SlabError::Volume)),
    }
}

/// Some blocks of each table. A piece that cannot be read is empty.
async fn read_piece<D: BlockDevice>(
    volume: &Volume<D>,
    geometry: &Geometry,
    first: u32,
) -> Vec<BytesMut> {
    let blocks = PIECE_BLOCKS.min(geometry.blocks().saturating_sub(first));
    let tables = geometry.table_offsets().filter(|_| blocks > 0);
    let reads = tables.map(|table| {
        boxed(async move {
            let (at, buf) = (
                table + u64::from(first) * BLOCK,
                buffers::to_fill(blocks as usize * BLOCK_BYTES),
            );
            let (read, buf) = volume.mirror().read(at, buf, Writer::Patient).await;
            read.map_or_else(|_| BytesMut::new(), |()| buf)
        })
    });
    join_all(reads).await
}

/// All copies of the table that can be read, and why another one cannot.
async fn read_table<D: BlockDevice>(
    volume: &Volume<D>,
    header: Header,
    clock: &Clock,
) -> Result<(TableReader, Option<VolumeError>), SlabError> {
    let (geometry, mut reader) = (header.geometry, TableReader::new(header));
    let mut piece = read_piece(volume, &geometry, 0).await;
    for first in (0..geometry.blocks()).step_by(PIECE_BLOCKS as usize) {
        let decoding = clock.compute(move || {
            let copies = Vec::from_iter(piece.iter().map(|it| &it[..]));
            reader.add(first * BLOCK_SECTORS, &copies);
            reader
        });
        (piece, reader) = zip(
            read_piece(volume, &geometry, first + PIECE_BLOCKS),
            decoding,
        )
        .await;
    }
    // A mirror has answered from one copy. Another copy may have the sectors that were damaged there.
    let mut failure = None;
    for block in blocks_of(reader.doubtful()) {
        for table in geometry.table_offsets() {
            let at = table + u64::from(block) * BLOCK;
            for copy in volume.mirror().read_each_copy(at, BLOCK_BYTES).await? {
                match copy {
                    Ok(copy) => reader.add(block * BLOCK_SECTORS, &[&copy]),
                    Err(error) if error.is_outage() || error.is_hang() => return Err(error.into()),
                    // The sectors of each copy follow, and have their own checksums.
                    Err(VolumeError::Damaged { .. }) => {}
                    Err(error) => failure = Some(error),
                }
            }
        }
    }
    Ok((reader, failure))
}

/// Reads some blocks of the table from every copy. Returns those that are damaged in any, and the devices that have the damage.
async fn find_damage<D: BlockDevice>(
    volume: &Volume<D>,
    header: &Header,
    blocks: Range<u32>,
) -> Result<(BTreeSet<u32>, BTreeSet<Uuid>), VolumeError> {
    let (mut damaged, mut devices, map) = (BTreeSet::new(), BTreeSet::new(), volume.map());
    let has_one_plex = volume.record().plexes.len() == 1;
    for table in header.geometry.table_offsets() {
        let offset_of = |block: u32| table + u64::from(block) * BLOCK;
        let copies = volume
            .mirror()
            .read_each_plex(offset_of(blocks.start), blocks.len() * BLOCK_BYTES);
        for (plex, copy) in copies.await? {
            let found = match copy {
                Ok(copy) => {
                    let all = blocks.clone().zip(copy.chunks(BLOCK_BYTES));
                    let bad = all.filter(|(block, it)| !header.has_intact(*block, it));
                    Vec::from_iter(bad.map(|it| it.0))
                }
                Err(error) if error.is_outage() || error.is_hang() => return Err(error),
                Err(_) => Vec::from_iter(blocks.clone()),
            };
            for block in found {
                damaged.insert(block);
                let area = plex
                    .or(has_one_plex.then_some(0))
                    .map(|plex| Area::Public { plex });
                let ranges = area.and_then(|it| map.translate(it, offset_of(block), BLOCK).ok());
                devices.extend(ranges.and_then(|it| Some(it.first()?.device)));
            }
        }
    }
    Ok((damaged, devices))
}

/// The copies of the header that are damaged or unreadable.
async fn bad_headers<D: BlockDevice>(volume: &Volume<D>) -> Result<Vec<BadBlock>, VolumeError> {
    let passes =
        |_: u64, block: &[u8]| Header::decode(block, volume.uuid(), volume.size_bytes()).is_some();
    let mut bad = Vec::new();
    for at in Header::offsets(volume.size_bytes()) {
        bad.extend(
            volume
                .mirror()
                .find_bad_blocks(at..at + BLOCK, &passes)
                .await?,
        );
    }
    Ok(bad)
}

fn devices_of<D: BlockDevice>(volume: &Volume<D>, bad: &[BadBlock]) -> BTreeSet<Uuid> {
    let (map, mut devices) = (volume.map(), BTreeSet::new());
    for block in bad {
        for &plex in &block.plexes {
            let ranges = map.translate(Area::Public { plex }, block.bytes.start, 1);
            devices.extend(ranges.iter().flatten().map(|it| it.device));
        }
    }
    devices
}

fn blocks_of(sectors: Vec<u32>) -> BTreeSet<u32> {
    sectors.into_iter().map(|it| it / BLOCK_SECTORS).collect()
}

impl<D: BlockDevice> Slab<D> {
    fn new(volume: Arc<Volume<D>>, table: Table, signals: Arc<Signals>) -> Slab<D> {
        let (record, geometry) = (volume.record(), table.header().geometry);
        Slab {
            number: record.lun,
            group: record.store.as_ref().map(|it| it.owner).unwrap_or_default(),
            geometry,
            volume: ArcSwap::new(volume),
            flushes: Flushes::default(),
            is_unsettled: AtomicBool::new(false),
            unchecked_from: AtomicU32::new(u32::MAX),
            state: Mutex::new(State {
                slots: Slots::of(&table, !keeps(Rule::NoSlotIsZeroedAtFirst)),
                table,
                blocks: vec![Block::default(); geometry.blocks() as usize],
                failed: BTreeSet::new(),
                undecided: Vec::new(),
            }),
            signals,
            block_written: Event::new(),
        }
    }

    /// Writes empty tables, and then the header. The slots keep what they have.
    pub(in crate::thin) async fn format(
        volume: Arc<Volume<D>>,
        has_second_table: bool,
        signals: Arc<Signals>,
    ) -> Result<Slab<D>, VolumeError> {
        let (size_bytes, chunk_bytes) = (volume.size_bytes(), chunk_bytes_of(&volume));
        let geometry = Geometry::new(size_bytes, chunk_bytes, has_second_table);
        let geometry = geometry.ok_or_else(|| VolumeError::NotServed {
            volume: volume.record().name.clone(),
            reason: format!(
                "a slab of {size_bytes} bytes cannot have slots of {chunk_bytes} bytes"
            ),
        })?;
        let slab = volume.uuid();
        let mut table = Table::new(Header { slab, geometry });
        for first in (0..geometry.blocks()).step_by(PIECE_BLOCKS as usize) {
            let blocks = PIECE_BLOCKS.min(geometry.blocks() - first);
            let mut bytes = aligned_buffer(blocks as usize * BLOCK_BYTES);
            table.encode(first, &mut bytes);
            write_tables(&volume, &geometry, first, bytes.freeze(), Written::Cached).await?;
            yield_now().await;
        }
        volume.mirror().flush().await?;
        write_headers(&volume, table.header()).await?;
        Ok(Slab::new(volume, table, signals))
    }

    /// Reads the table. All of it is durable on return, and its copies are equal.
    pub(in crate::thin) async fn load(
        volume: Arc<Volume<D>>,
        signals: Arc<Signals>,
    ) -> Result<Slab<D>, SlabError> {
        // After kill -9, what is read here may be only in a cache.
        volume.mirror().flush().await?;
        let (header, is_intact) = read_header(&volume).await?;
        let (reader, failure) = read_table(&volume, header, &signals.clock).await?;
        let lost = |sectors| failure.map_or(SlabError::Damaged { sectors }, SlabError::Volume);
        let (mut table, repairs) = reader.finish().map_err(lost)?;
        let repairs = blocks_of(repairs);
        let mut devices = BTreeSet::new();
        if !is_intact {
            devices.extend(devices_of(&volume, &bad_headers(&volume).await?));
        }
        for block in &repairs {
            // A copy that is only older is what a crash leaves.
            devices.extend(find_damage(&volume, &header, *block..block + 1).await?.1);
            let mut bytes = aligned_buffer(BLOCK_BYTES);
            table.encode(*block, &mut bytes);
            write_tables(
                &volume,
                &header.geometry,
                *block,
                bytes.freeze(),
                Written::Cached,
            )
            .await?;
        }
        if !is_intact || !repairs.is_empty() {
            write_headers(&volume, &header).await?;
            tracing::info!(
                slab = volume.lun(),
                blocks = repairs.len(),
                header = !is_intact,
                "copies of a slab's table that were older or damaged have been rewritten"
            );
            signals.note_repair(volume.lun(), devices);
        }
        let is_mirrored = volume.record().plexes.len() > 1;
        let clock = signals.clock.clone();
        let slab = clock
            .compute(move || Slab::new(volume, table, signals))
            .await;
        slab.unchecked_from
            .store(if is_mirrored { 0 } else { u32::MAX }, SeqCst);
        Ok(slab)
    }

    /// Replaces the sectors of the table that have no intact copy by empty ones, durably. Returns how many there were.
    pub(in crate::thin) async fn empty_lost_sectors(
        volume: &Volume<D>,
        clock: &Clock,
    ) -> Result<usize, SlabError> {
        let header = read_header(volume).await?.0;
        let (mut table, lost) = read_table(volume, header, clock).await?.0.without_lost();
        let count = lost.len();
        for block in blocks_of(lost) {
            let mut bytes = aligned_buffer(BLOCK_BYTES);
            table.encode(block, &mut bytes);
            write_tables(
                volume,
                &header.geometry,
                block,
                bytes.freeze(),
                Written::Cached,
            )
            .await?;
        }
        volume.mirror().flush().await?;
        Ok(count)
    }

    /// Rewrites the headers and the blocks of the tables that lie in a damaged range. What is in memory is right.
    pub(in crate::thin) async fn rewrite(&self, damaged: &Range<u64>) -> Result<(), VolumeError> {
        let (volume, header) = (self.volume.load_full(), self.look(|table| *table.header()));
        if Header::offsets(volume.size_bytes())
            .into_iter()
            .any(|at| damaged.contains(&at))
        {
            write_headers(&volume, &header).await?;
        }
        for table in self.geometry.table_offsets() {
            let block_at = |at: u64| {
                (at.saturating_sub(table).min(self.geometry.table_bytes()) / BLOCK) as u32
            };
            for block in block_at(damaged.start)..block_at(damaged.end).min(self.geometry.blocks())
            {
                self.state.lock().blocks[block as usize].changed += 1;
                self.write_block(block, Written::Cached).await?;
            }
        }
        self.flush().await
    }

    /// Reads the headers and the tables from every copy, and rewrites the bad blocks from memory. Returns those blocks.
    pub(in crate::thin) async fn verify(
        &self,
        pace: &impl Pace,
    ) -> Result<Vec<BadBlock>, VolumeError> {
        let (volume, header) = (self.volume.load_full(), self.look(|table| *table.header()));
        let mut bad = bad_headers(&volume).await?;
        for table in self.geometry.table_offsets() {
            let passes =
                |at: u64, block: &[u8]| header.has_intact(((at - table) / BLOCK) as u32, block);
            for first in (0..self.geometry.blocks()).step_by(CHECKED_BLOCKS as usize) {
                let end = self.geometry.blocks().min(first + CHECKED_BLOCKS);
                let bytes = table + u64::from(first) * BLOCK..table + u64::from(end) * BLOCK;
                yield_now().await;
                let Some(_permit) = pace.permit(bytes.end - bytes.start).await else {
                    break;
                };
                bad.extend(volume.mirror().find_bad_blocks(bytes, &passes).await?);
            }
        }
        for block in &mut bad {
            self.rewrite(&block.bytes).await?;
            block.is_repaired = true;
        }
        self.signals
            .note_repair(self.number, devices_of(&volume, &bad));
        Ok(bad)
    }

    pub(in crate::thin) fn has_unchecked_copies(&self) -> bool {
        self.unchecked_from.load(SeqCst) < self.geometry.blocks()
    }

    /// Reads the next blocks of the table from every copy, and rewrites those that are damaged in any. Otherwise the damage would
    /// stay unnoticed until that copy is the last one.
    pub(in crate::thin) async fn check_copies(&self) -> Result<(), VolumeError> {
        let (volume, header) = (self.volume.load_full(), self.look(|table| *table.header()));
        let first = self.unchecked_from.load(SeqCst).min(self.geometry.blocks());
        let blocks = first..self.geometry.blocks().min(first + CHECKED_BLOCKS);
        let (damaged, devices) = find_damage(&volume, &header, blocks.clone()).await?;
        if !damaged.is_empty() {
            tracing::warn!(
                slab = self.number,
                blocks = damaged.len(),
                "a copy of a slab's table is damaged, and is rewritten"
            );
            for block in damaged {
                self.state.lock().blocks[block as usize].changed += 1;
                self.write_block(block, Written::Cached).await?;
            }
            self.flush().await?;
            self.signals.note_repair(self.number, devices);
        }
        self.unchecked_from.store(blocks.end, SeqCst);
        self.signals.clock.sleep(CHECK_PAUSE).await;
        Ok(())
    }
}
