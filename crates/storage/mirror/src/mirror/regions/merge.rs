//! Merging the region logs of several plexes.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::Regions;
use super::lists::Lists;
use super::log_page::page_offset;
use super::log_page::{
    self, Found, Geometry, Kind, LOG_BYTES, LOG_OFFSET, PAGES, SECTOR_REGIONS, SECTORS, Sector,
};
use block::SECTOR_BYTES;
use pool_config::VolumeRecord;

/// The pages of one log, sector by sector.
pub(super) struct LogPages {
    /// By page, copy and sector.
    sectors: Vec<[[Found; SECTORS]; 2]>,
    pub(super) newest: [u8; PAGES],
    /// `None` if no page says that the log has lists.
    pub(super) lists: Option<Lists>,
    /// The highest sequence number in the lists, even if they do not count yet.
    highest_in_lists: u64,
    /// The offsets in the log extent of the blocks that could not be read. Their sectors count as damaged.
    pub(super) bad_blocks: Vec<u64>,
}

impl LogPages {
    /// The highest sequence number in the log.
    pub(super) fn highest(&self) -> u64 {
        let sequences = self
            .sectors
            .iter()
            .flatten()
            .flatten()
            .map(|found| match found {
                Found::Sector(sector) => sector.sequence,
                _ => 0,
            });
        sequences.fold(self.highest_in_lists, u64::max)
    }

    /// Empties the dirty regions and the lists, and lets the other copy of each damaged sector count. The caller knows all that
    /// they could have said.
    pub(super) fn drop_writes(&mut self) {
        for found in self.sectors.iter_mut().flatten().flatten() {
            match found {
                Found::Damaged => *found = Found::Blank,
                Found::Sector(sector) if sector.kind == Kind::Dirty => {
                    sector.regions = Regions::new(sector.regions.count(), false);
                }
                _ => {}
            }
        }
        if let Some(lists) = &mut self.lists {
            lists.extents.clear();
            lists.missed = Some(Default::default());
        }
    }
}

pub(super) fn parse_log(bytes: &[u8], volume: Uuid, bad_blocks: Vec<u64>) -> LogPages {
    let mut newest = [0; PAGES];
    let sectors: Vec<[[Found; SECTORS]; 2]> = (0..PAGES)
        .map(|page| {
            [0, 1].map(|copy| {
                std::array::from_fn(|sector| {
                    let at = page_offset(page, copy) - LOG_OFFSET;
                    let at = at as usize + sector * SECTOR_BYTES;
                    log_page::decode(&bytes[at..at + SECTOR_BYTES], volume)
                })
            })
        })
        .collect();
    for (page, copies) in sectors.iter().enumerate() {
        // The copy whose oldest sector is newer counts as the newest, and the other is written next. So a torn copy is
        // overwritten before an intact one.
        let oldest_sector = |copy: &[Found; SECTORS]| {
            copy.iter()
                .map(|found| match found {
                    Found::Sector(sector) => sector.sequence,
                    _ => 0,
                })
                .min()
                .unwrap_or(0)
        };
        newest[page] = u8::from(oldest_sector(&copies[1]) > oldest_sector(&copies[0]));
    }
    let lists = Lists::decode(&bytes[LOG_BYTES..], volume);
    let has_lists = sectors
        .iter()
        .flatten()
        .flatten()
        .any(|found| matches!(found, Found::Sector(sector) if sector.has_lists));
    LogPages {
        sectors,
        newest,
        bad_blocks,
        highest_in_lists: lists.highest,
        lists: has_lists.then_some(lists),
    }
}

/// The page in which the logs have a plex's stale regions.
pub(super) fn page_of(logs: &[&LogPages], plex: Uuid) -> Option<usize> {
    logs.iter()
        .flat_map(|log| log.sectors.iter().enumerate())
        .flat_map(|(page, copies)| copies.iter().flatten().map(move |found| (page, found)))
        .filter_map(|(page, found)| match found {
            Found::Sector(sector) if sector.kind == Kind::Stale(plex) => {
                Some((sector.sequence, page))
            }
            _ => None,
        })
        .max()
        .map(|(_, page)| page)
}

/// The result of merging logs.
pub(super) struct Merged {
    pub(super) sets: BTreeMap<Kind, Regions>,
    /// The regions that are in a set only because a damaged sector may have had them.
    pub(super) unproven: BTreeMap<Kind, Regions>,
    /// The regions of each set about which the logs know nothing certain.
    pub(super) assumed: BTreeMap<Kind, Regions>,
    /// The highest sequence in any log.
    pub(super) highest: u64,
    /// All logs are intact and equal, have the volume's geometry, and have each page twice.
    pub(super) uniform: bool,
}

/// The sectors of one set that have the same geometry.
#[derive(Default)]
struct Candidate<'a> {
    /// By number of the sector: the one with the highest sequence.
    sectors: BTreeMap<u8, &'a Sector>,
}

/// Merges logs. For each set and sector, the highest sequence counts, if at least one log has both copies of that sector
/// undamaged. Otherwise a damaged copy may have been newer, so all bits of the sector count as set.
pub(super) fn merge(logs: &[&LogPages], record: &VolumeRecord, geometry: Geometry) -> Merged {
    let mut candidates: BTreeMap<Kind, BTreeMap<Geometry, Candidate<'_>>> = BTreeMap::new();
    let mut highest = 0;
    for log in logs {
        highest = log.highest().max(highest);
        for found in log.sectors.iter().flatten().flatten() {
            let Found::Sector(sector) = found else {
                continue;
            };
            let best = candidates
                .entry(sector.kind)
                .or_default()
                .entry(sector.geometry)
                .or_default()
                .sectors
                .entry(sector.number)
                .or_insert(sector);
            if sector.sequence > best.sequence {
                *best = sector;
            }
        }
    }
    let mut uniform = !logs.is_empty();
    let mut sets = BTreeMap::new();
    let mut unproven = BTreeMap::new();
    let mut assumed = BTreeMap::new();
    let away: Vec<Kind> = record
        .plexes
        .iter()
        .filter(|plex| !plex.is_attached())
        .map(|plex| Kind::Stale(plex.uuid))
        .collect();
    let kinds =
        std::iter::once(Kind::Dirty).chain(record.plexes.iter().map(|plex| Kind::Stale(plex.uuid)));
    for kind in kinds {
        let Some(by_geometry) = candidates.get(&kind) else {
            uniform = false;
            continue;
        };
        // Use the newest geometry that is complete. A grow writes the same sets in the new geometry before it overwrites the
        // old one.
        let chosen = by_geometry
            .iter()
            .filter(|(geometry, candidate)| {
                (0..geometry.sectors()).all(|n| candidate.sectors.contains_key(&(n as u8)))
            })
            .max_by_key(|(_, candidate)| {
                candidate
                    .sectors
                    .values()
                    .map(|sector| sector.sequence)
                    .max()
            });
        let Some((their_geometry, candidate)) = chosen else {
            uniform = false;
            continue;
        };
        let mut set = Regions::new(their_geometry.count, false);
        let mut doubt = set.clone();
        for number in 0..their_geometry.sectors() {
            let first = number as u32 * SECTOR_REGIONS;
            let Some(sector) = candidate.sectors.get(&(number as u8)) else {
                continue;
            };
            let is_proven = logs.iter().any(|log| is_undamaged(log, kind, number));
            for region in sector.regions.iter() {
                set.set(first + region);
            }
            if !is_proven {
                doubt.set_range(first..first + SECTOR_REGIONS);
            }
            uniform &= logs.iter().all(|log| {
                is_undamaged(log, kind, number)
                    && has_twice(log, kind, number)
                    && newest(log, kind, number) == Some(sector)
            });
        }
        uniform &= *their_geometry == geometry;
        let damaged = doubt.clone();
        doubt.subtract(&set);
        set.union(&doubt);
        let (theirs, ours) = (their_geometry.region_bytes(), geometry.region_bytes());
        let resized = |set: &Regions| set.resized(theirs, ours, geometry.count);
        let (mut all, mut unknown) = (resized(&set), resized(&damaged));
        if away.contains(&kind) || kind == Kind::Dirty && record.has_checksum_areas() {
            // A log from before a grow does not cover the new regions, which a detached plex has missed. A log that was written
            // for a shrink, which was then not committed, has lost the dirty bits of the end. The checksums there may be old.
            let known = u64::from(their_geometry.count) * theirs / ours;
            unknown.set_range(u32::try_from(known).unwrap_or(u32::MAX)..geometry.count);
        }
        all.union(&unknown);
        assumed.insert(kind, unknown);
        sets.insert(kind, all);
        unproven.insert(kind, resized(&doubt));
    }
    Merged {
        sets,
        unproven,
        assumed,
        highest,
        uniform,
    }
}

/// The sectors of a log that may hold this set's sector with this number: both copies of every page that has the set.
fn places(log: &LogPages, kind: Kind, number: usize) -> impl Iterator<Item = [&Found; 2]> {
    log.sectors
        .iter()
        .enumerate()
        .filter_map(move |(page, copies)| {
            let here = match kind {
                Kind::Dirty => page == 0,
                Kind::Stale(_) => copies
                    .iter()
                    .flatten()
                    .any(|found| matches!(found, Found::Sector(sector) if sector.kind == kind)),
            };
            here.then(|| [&copies[0][number], &copies[1][number]])
        })
}

/// Whether a log has this sector with no damaged copy, so that it has lost no change.
fn is_undamaged(log: &LogPages, kind: Kind, number: usize) -> bool {
    if kind == Kind::Dirty && log.lists.as_ref().is_some_and(|lists| lists.is_damaged) {
        return false;
    }
    let mut any = false;
    for copies in places(log, kind, number) {
        any = true;
        if copies.iter().any(|found| **found == Found::Damaged) {
            return false;
        }
    }
    any
}

/// Whether both copies of a sector were written. Versions up to 0.3.0 wrote only one to a new log.
fn has_twice(log: &LogPages, kind: Kind, number: usize) -> bool {
    let has_set = |found: &Found| matches!(found, Found::Sector(it) if it.kind == kind);
    places(log, kind, number).any(|copies| copies.into_iter().all(has_set))
}

/// Whether each sector of dirty regions that `log` still has is the newest one of an undamaged log.
pub(super) fn is_dirty_confirmed(log: &LogPages, logs: &[&LogPages], geometry: Geometry) -> bool {
    let is_confirmed = |number| {
        let own = newest(log, Kind::Dirty, number);
        own.is_some()
            && logs.iter().any(|it| {
                is_undamaged(it, Kind::Dirty, number) && newest(it, Kind::Dirty, number) == own
            })
    };
    log.lists.as_ref().is_none_or(|it| !it.is_damaged) && (0..geometry.sectors()).all(is_confirmed)
}

fn newest(log: &LogPages, kind: Kind, number: usize) -> Option<&Sector> {
    places(log, kind, number)
        .flatten()
        .filter_map(|found| match found {
            Found::Sector(sector) if sector.kind == kind => Some(sector),
            _ => None,
        })
        .max_by_key(|sector| sector.sequence)
}
