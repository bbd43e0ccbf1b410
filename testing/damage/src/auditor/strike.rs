//! Chooses the silent faults, and enters each into the ledger. They hit only records that have checksums.
//!
//! - A bit flips on the disk, in data, leaves, the directory, the dirty page or the lists of the log. One time in six it hits the
//!   same place of every copy.
//! - In histories with unreadable sectors, half of that damage to data is such a sector instead.
//! - A bit flips in one read of data, a leaf or the directory.
//! - A write is lost. That hits data, zeroes, leaves, the missed list, and one of the two stored copies of the directory, the
//!   dirty page and the active list. Repairs and resyncs lose writes too.
//! - One of the same writes lands elsewhere. It replaces other data or a leaf, also those of another volume.

use std::rc::Rc;

use block::simulation::{Access, Damage, Request, Silent};
use pool_config::VolumeRecord;

use super::{Auditor, Target, is_snapshot_store, written};
use crate::Served;
use crate::ledger::{Cause, Wound, is_mark};
use crate::places::{ACTIVE_LIST, BLOCK, FIRST_LEAF, LEAF_COVERS, LISTS, Part, Spot, spot_of};

/// The most blocks that one write damages.
const MOST_BLOCKS: usize = 16;

/// What happens to the pages that are stored twice: the directory and the dirty page. If one copy loses a write and the other one
/// is damaged, the old page looks current. So a history has only one of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageFaults {
    /// Bits flip in any copies.
    Flips,
    /// The copy with this number, 0 or 1, loses writes.
    LostWrites(u64),
}

/// The silent faults of a history.
#[derive(Clone, Copy, Debug)]
pub struct Faults {
    /// One of so many requests for data meets a fault.
    pub data_one_in: u64,
    /// The same for checksums and dirty pages.
    pub pages_one_in: u64,
    /// What happens to the pages that are stored twice.
    pub pages: PageFaults,
    /// The damage that data gets at rest, besides rot.
    pub damage: Damage,
}

impl Auditor {
    fn one_in(&self, times: u64) -> bool {
        self.world.chance(0..times) == 0
    }

    fn pick<T>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items = Vec::from_iter(items);
        let count = items.len() as u64;
        items
            .into_iter()
            .nth(self.world.chance(0..count.max(1)) as usize)
    }

    fn is_at_rest(&self, (disk, at): Spot) -> bool {
        self.world.is_at_rest(disk, &(at..at + BLOCK))
    }

    /// Whether this content of a block has damage already.
    fn is_wounded(&self, record: &VolumeRecord, at: u64, block: &[u8]) -> bool {
        self.ledger
            .borrow()
            .at((record.uuid, at))
            .iter()
            .any(|wound| wound.is_in(block))
    }

    /// What a block holds, if that is intact and durable data of a guest.
    fn sound_block(&self, record: &VolumeRecord, at: u64, spot: Spot) -> Option<Rc<[u8]>> {
        let held = self.held(spot);
        let is_sound = at < record.plex_bytes()
            && self.is_at_rest(spot)
            && !self.is_unreadable(spot)
            && self.scene.is_guest_data(record, at, &held)
            && !self.is_wounded(record, at, &held);
        is_sound.then_some(held)
    }

    fn wound(
        &self,
        volume: &dyn Served,
        (at, spot): (u64, Spot),
        cause: Cause,
        [bad, good]: [Rc<[u8]>; 2],
    ) {
        let record = volume.record();
        let is_exposed = cause != Cause::Unreadable && self.is_in_window(volume, &record, at);
        self.scene.trace(format_args!(
            "{cause:?} damages {at} of {} on disk {}; exposed: {is_exposed}",
            record.name, spot.0
        ));
        let wound = Wound {
            cause,
            bad,
            good,
            is_exposed,
            is_in_snapshot_store: is_snapshot_store(&record),
        };
        let mut ledger = self.ledger.borrow_mut();
        ledger
            .wounds
            .entry((record.uuid, at))
            .or_default()
            .push(wound);
        if is_exposed {
            ledger.replacements.take();
        }
    }

    /// Notes a fault in a page of checksums, or in a dirty page.
    fn hit(&self, record: &VolumeRecord, part: Part, at: u64, disk: usize) {
        self.scene.trace(format_args!(
            "a fault hits {part:?} at {at} of {} on disk {disk}",
            record.name
        ));
        if part == Part::Checksums {
            self.ledger.borrow_mut().hit_pages.insert((record.uuid, at));
        }
        let kind = match part {
            Part::DirtyPage | Part::Lists => "hit a dirty page",
            _ if at < FIRST_LEAF => "hit a directory",
            _ => "hit a leaf",
        };
        self.scene.count(kind, 1);
    }

    /// A block with one random bit flipped, and the number of that bit.
    fn flipped(&self, block: &[u8]) -> (Rc<[u8]>, u64) {
        let (mut bad, bit) = (block.to_vec(), self.world.chance(0..8 * BLOCK));
        bad[(bit / 8) as usize] ^= 1 << (bit % 8);
        (bad.into(), bit)
    }

    /// A block that guests have written, or its neighbour.
    fn any_block(&self, record: &VolumeRecord) -> Option<u64> {
        let ledger = self.ledger.borrow();
        let (_, at) = self.pick(
            ledger
                .written
                .range((record.uuid, 0)..(record.uuid, u64::MAX)),
        )?;
        Some(at + BLOCK * u64::from(self.one_in(8)))
    }

    /// Flips a bit on a disk, in data, in checksums or in a dirty page, or makes a sector of data unreadable. Sometimes it does
    /// so at the same place of all copies.
    pub fn rot(&self) {
        let Some(faults) = self.faults.filter(|_| self.scene.allows_faults()) else {
            return;
        };
        self.expose_all();
        let volumes = self
            .scene
            .volumes()
            .into_iter()
            .filter(|volume| volume.record().has_checksum_areas());
        let Some(volume) = self.pick(volumes) else {
            return;
        };
        let record = volume.record();
        let Some(block) = self.any_block(&record) else {
            return;
        };
        let (part, offsets) = match (self.world.chance(0..16), faults.pages) {
            (0, PageFaults::Flips) if record.extent_bytes.is_some() && !self.one_in(3) => {
                let blocks = (LISTS.end - LISTS.start) / BLOCK;
                (Part::Lists, vec![self.world.chance(0..blocks) * BLOCK])
            }
            (0, PageFaults::Flips) => (Part::DirtyPage, vec![self.world.chance(0..2) * BLOCK]),
            (1, PageFaults::Flips) if self.one_in(3) => (Part::Checksums, vec![0, BLOCK]),
            (1, PageFaults::Flips) => (Part::Checksums, vec![self.world.chance(0..2) * BLOCK]),
            (2, _) => (
                Part::Checksums,
                vec![FIRST_LEAF + block / LEAF_COVERS * BLOCK],
            ),
            _ => (Part::Data, vec![block]),
        };
        let mut plexes = Vec::from_iter(record.plexes.iter().filter(|plex| plex.is_attached()));
        if !self.one_in(6) {
            plexes = Vec::from_iter(self.pick(plexes));
        }
        // Only the first sector of these pages is in use, and that of a leaf which has the block. The active list uses all.
        let sector = if part == Part::Lists {
            self.world
                .chance(0..if offsets[0] < 2 * ACTIVE_LIST { 8 } else { 1 })
        } else if offsets[0] >= FIRST_LEAF {
            block % LEAF_COVERS / BLOCK / 125
        } else {
            0
        };
        for (plex, at) in plexes
            .into_iter()
            .flat_map(|plex| offsets.iter().map(move |at| (plex, *at)))
        {
            let Some(spot) =
                spot_of(&*self.scene, plex, part, at).filter(|spot| self.is_at_rest(*spot))
            else {
                continue;
            };
            let bit = if part != Part::Data {
                self.hit(&record, part, at, spot.0);
                sector * 4096 + self.world.chance(0..4096)
            } else if let Some(good) = self.sound_block(&record, at, spot) {
                let (bad, bit) = self.flipped(&good);
                if let Some(count) = self.unreadable_sectors.get()
                    && faults.damage != Damage::Rot
                    && self.one_in(2)
                {
                    self.unreadable_sectors.set(Some(count + 1));
                    self.wound(
                        &*volume,
                        (at, spot),
                        Cause::Unreadable,
                        [good.clone(), good],
                    );
                    self.scene.count("fault: unreadable sector", 1);
                    self.world.damage(spot.0, spot.1 + bit / 8, faults.damage);
                    continue;
                }
                self.wound(&*volume, (at, spot), Cause::Rot, [bad, good]);
                self.scene.count("fault: bit at rest", 1);
                bit
            } else {
                continue;
            };
            self.world.rot(spot.0, spot.1 + bit / 8, (bit % 8) as u8);
        }
    }

    /// The fault that a request meets, if any.
    pub(super) fn strike(&self, target: &Target, request: &Request<'_>) -> Option<Silent> {
        let faults = self.faults?;
        let is_whole = target.offset_bytes.is_multiple_of(BLOCK)
            && (request.range.end - request.range.start).is_multiple_of(BLOCK);
        let one_in = if target.part == Part::Data {
            faults.data_one_in
        } else {
            faults.pages_one_in
        };
        if !(is_whole
            && request.is_healthy
            && target.record.has_checksum_areas()
            && self.scene.allows_faults()
            && self.one_in(one_in))
        {
            return None;
        }
        match (target.part, request.access) {
            (_, Access::Discard) => None,
            (Part::Data, Access::Read) => self.flip_in_transfer(target, request),
            (Part::Data, _) => self.lose_data(target, request),
            _ => self.strike_page(target, request, faults.pages),
        }
    }

    fn flip_in_transfer(&self, target: &Target, request: &Request<'_>) -> Option<Silent> {
        let record = &target.record;
        let is_written = |at: u64| self.ledger.borrow().written.contains(&(record.uuid, at));
        let (at, spot) = self.pick(target.blocks(request).filter(|(at, _)| is_written(*at)))?;
        // Two wrong reads in a row cannot be told from damage.
        let good = self
            .sound_block(record, at, spot)
            .filter(|_| self.ledger.borrow().at((record.uuid, at)).is_empty())?;
        let (bad, bit) = self.flipped(&good);
        self.wound(&*target.volume, (at, spot), Cause::Transfer, [bad, good]);
        self.was_damaged
            .borrow_mut()
            .insert(spot, self.world.time());
        self.scene.count("fault: bit in a read", 1);
        Some(Silent::FlipBit(8 * (spot.1 - request.range.start) + bit))
    }

    fn lose_data(&self, target: &Target, request: &Request<'_>) -> Option<Silent> {
        let (record, mut lost) = (&target.record, Vec::new());
        for (at, spot) in target.blocks(request) {
            let (held, data) = (self.held(spot), written(request, spot)?);
            if *held == *data {
                continue;
            }
            // While checksums are turned on, two writes of one block can still be in flight.
            let is_certain = !record.is_computing_checksums() || self.is_at_rest(spot);
            if lost.len() == MOST_BLOCKS
                || is_mark(data)
                || !is_certain
                || !self.scene.is_guest_data(record, at, data)
                || self.is_wounded(record, at, data)
            {
                return None;
            }
            lost.push(((at, spot), [held, data.into()]));
        }
        if lost.is_empty() {
            return None;
        }
        for (place, contents) in lost {
            self.wound(&*target.volume, place, Cause::Write, contents);
        }
        Some(self.lose_or_misdirect(target, request))
    }

    fn strike_page(
        &self,
        target: &Target,
        request: &Request<'_>,
        pages: PageFaults,
    ) -> Option<Silent> {
        let is_leaf = target.part == Part::Checksums && target.offset_bytes >= FIRST_LEAF;
        let is_read = matches!(request.access, Access::Read);
        let is_allowed = match pages {
            _ if is_leaf => true,
            PageFaults::Flips => is_read,
            // The active list names the version of the missed list, so any write of that one may be lost.
            PageFaults::LostWrites(copy) if target.part == Part::Lists => {
                !is_read
                    && target
                        .blocks(request)
                        .all(|(at, _)| at / ACTIVE_LIST != 1 - copy)
            }
            PageFaults::LostWrites(copy) => {
                !is_read && target.blocks(request).all(|(at, _)| at == copy * BLOCK)
            }
        };
        if !is_allowed {
            return None;
        }
        for (at, _) in target.blocks(request) {
            self.hit(&target.record, target.part, at, request.disk);
        }
        Some(match is_read {
            true => Silent::FlipBit(
                self.world
                    .chance(0..8 * (request.range.end - request.range.start)),
            ),
            false => self.lose_or_misdirect(target, request),
        })
    }

    fn lose_or_misdirect(&self, target: &Target, request: &Request<'_>) -> Silent {
        let elsewhere = self
            .one_in(2)
            .then(|| self.misdirect(target, request))
            .flatten();
        self.scene.count(
            if elsewhere.is_some() {
                "fault: misdirected"
            } else {
                "fault: lost write"
            },
            1,
        );
        elsewhere.map_or(Silent::Lose, Silent::Misdirect)
    }

    /// Chooses other data or a leaf on the same disk, which the write replaces.
    fn misdirect(&self, target: &Target, request: &Request<'_>) -> Option<u64> {
        let blocks = Vec::from_iter(target.blocks(request).map(|(_, spot)| spot));
        let volumes = self
            .scene
            .volumes()
            .into_iter()
            .filter(|volume| volume.record().has_checksum_areas());
        let volume = match self.one_in(2) {
            true => target.volume.clone(),
            false => self.pick(volumes)?,
        };
        let record = volume.record();
        let (part, first) = match self.any_block(&record)? {
            block if blocks.len() == 1 && self.one_in(8) => {
                (Part::Checksums, FIRST_LEAF + block / LEAF_COVERS * BLOCK)
            }
            block => (Part::Data, block),
        };
        let spot =
            |plex, at| spot_of(&*self.scene, plex, part, at).filter(|spot| spot.0 == request.disk);
        let (plex, (disk, start)) = record
            .plexes
            .iter()
            .find_map(|plex| Some((plex, spot(plex, first)?)))?;
        let end = start + blocks.len() as u64 * BLOCK;
        if blocks.len() > MOST_BLOCKS
            || start < request.range.end && request.range.start < end
            || !self.world.is_at_rest(disk, &(start..end))
        {
            return None;
        }
        if part == Part::Checksums {
            self.hit(&record, part, first, disk);
            return Some(start);
        }
        let mut victims = Vec::new();
        for (distance, source) in (0..).step_by(BLOCK as usize).zip(blocks) {
            let place = spot(plex, first + distance).filter(|spot| spot.1 == start + distance)?;
            let good = self.sound_block(&record, first + distance, place)?;
            victims.push((
                (first + distance, place),
                [written(request, source)?.into(), good],
            ));
        }
        for (place, contents) in victims {
            self.wound(&*volume, place, Cause::Write, contents);
        }
        Some(start)
    }
}
