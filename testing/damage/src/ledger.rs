//! What is known about the damage of a history. It outlives crashes.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use block::SECTOR_BYTES;
use uuid::Uuid;

use crate::Replacements;
use crate::places::BLOCK;

/// A block of a volume, a store or a slab. The address stays the same when its copies move.
pub(crate) type Address = (Uuid, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A bit has flipped on the disk. No guest ever writes such data.
    Rot,
    /// A sector cannot be read. The block keeps its bytes, so only the disk shows the damage.
    Unreadable,
    /// A bit has flipped in one read.
    Transfer,
    /// A write was lost, or has landed here by mistake.
    Write,
    /// The pool has copied a block without a good copy to this address, and has marked it as damaged.
    Mark,
}

/// Whether a sector or a block begins as a marked block does.
pub(crate) fn is_mark(data: &[u8]) -> bool {
    data.starts_with(b"ringfence: this block was lost.\n")
}

#[derive(Clone)]
pub(crate) struct Wound {
    pub(crate) cause: Cause,
    pub(crate) bad: Rc<[u8]>,
    pub(crate) good: Rc<[u8]>,
    pub(crate) is_exposed: bool,
    pub(crate) is_in_snapshot_store: bool,
}

impl Wound {
    /// The damaged sectors: their numbers in the block, what they have, and what they should have.
    fn sectors(&self) -> impl Iterator<Item = (usize, &[u8], &[u8])> {
        let pairs = self
            .bad
            .chunks(SECTOR_BYTES)
            .zip(self.good.chunks(SECTOR_BYTES))
            .enumerate();
        pairs
            .filter(|(_, (bad, good))| bad != good)
            .map(|(number, (bad, good))| (number, bad, good))
    }

    /// Whether a block has any of the damaged sectors. A crash can leave a part of them.
    pub(crate) fn is_in(&self, block: &[u8]) -> bool {
        self.sectors()
            .any(|(number, bad, _)| block[number * SECTOR_BYTES..].starts_with(bad))
    }
}

/// All silent faults so far. A wound is never removed, because the disks show whether it still exists.
#[derive(Clone, Default)]
pub struct Ledger {
    pub(crate) wounds: BTreeMap<Address, Vec<Wound>>,
    /// The pages of checksums that a fault has hit on any copy.
    pub(crate) hit_pages: BTreeSet<Address>,
    /// The ranges that were reported as unprotected, until their volume has all checksums again.
    pub(crate) unprotected: Vec<(Uuid, Range<u64>)>,
    /// Those that were unprotected at a crash. The pool learns that they lack checksums only when it reads their leaf.
    pub(crate) unprotected_at_crash: Vec<(Uuid, Range<u64>)>,
    /// The volumes with a copy that may lack the directory of the checksums.
    pub(crate) without_directory: BTreeSet<Uuid>,
    /// Those that had such a copy at the last crash.
    pub(crate) without_directory_at_crash: BTreeSet<Uuid>,
    /// The attachment numbers that the pool has had in memory.
    pub(crate) attachments: BTreeSet<u64>,
    /// The blocks that have got data of guests.
    pub(crate) written: BTreeSet<Address>,
    /// The unreadable blocks that were given up in the window, although a stale copy may have had them.
    pub(crate) given_up: BTreeSet<Address>,
    /// The blocks that no current copy could read while they were in the window. They got no checksum.
    pub(crate) without_checksum: BTreeSet<Address>,
    pub(crate) has_refused: bool,
    /// The volumes that have lost more of a saved chunk than a fault has hit, each with the size of that chunk.
    pub(crate) lost_chunk_bytes: BTreeMap<Uuid, u32>,
    /// When the last disk will have reported the bad sectors that it was asked for. A kill does not empty a disk's queue.
    pub busy_until: Duration,
    /// Whether a write was refused because too many checksums were not stored, in this life or an earlier one.
    pub was_ever_crowded: bool,
    /// It is emptied whenever a wound is exposed.
    pub(crate) replacements: OnceCell<Rc<Replacements>>,
}

impl Ledger {
    pub(crate) fn at(&self, address: Address) -> &[Wound] {
        self.wounds.get(&address).map_or(&[], Vec::as_slice)
    }

    /// Whether a fault has ever hit a block in these bytes of a volume.
    pub fn was_hit(&self, volume: Uuid, bytes: &Range<u64>) -> bool {
        self.wounds
            .range((volume, bytes.start / BLOCK * BLOCK)..(volume, bytes.end))
            .next()
            .is_some()
    }

    /// Whether the pool has ever met a block without a good copy.
    pub fn has_refused(&self) -> bool {
        self.has_refused
    }

    fn exposed(&self) -> impl Iterator<Item = &Wound> {
        self.wounds
            .values()
            .flatten()
            .filter(|wound| wound.is_exposed)
    }

    /// Whether a snapshot store has exposed damage. Its chunks have checksums of their own, so that may cost a snapshot.
    pub fn has_exposed_snapshot_store(&self) -> bool {
        self.exposed().any(|wound| wound.is_in_snapshot_store)
    }

    /// Whether a block of a snapshot store was ever marked as lost.
    pub fn has_saved_mark(&self) -> bool {
        let mut wounds = self.wounds.values().flatten();
        wounds.any(|it| it.cause == Cause::Mark && it.is_in_snapshot_store)
    }

    /// Whether a volume has exposed damage.
    pub fn has_exposed(&self, volume: Uuid) -> bool {
        let mut wounds = self
            .wounds
            .range((volume, 0)..(volume, u64::MAX))
            .flat_map(|(_, wounds)| wounds);
        wounds.any(|wound| wound.is_exposed)
    }

    /// Whether a sector has the text of a marked block, and such a block has lost its checksum.
    pub fn is_exposed_mark(&self, sector: &[u8]) -> bool {
        is_mark(sector) && self.exposed().any(|wound| wound.cause == Cause::Mark)
    }

    /// Where exposed damage has left this sector in place of such a text: the sector's number in its block, and what that block
    /// should have.
    pub fn replaced_marks(&self, sector: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
        self.exposed().flat_map(move |wound| {
            wound
                .sectors()
                .filter(move |(_, bad, good)| *bad == sector && self.is_exposed_mark(good))
                .map(|(number, ..)| (number, &*wound.good))
        })
    }

    /// Whether a sector is one that exposed damage has left on a disk.
    pub fn is_exposed_damage(&self, sector: &[u8]) -> bool {
        self.exposed_sectors().any(|(bad, _)| bad == sector)
    }

    /// What each block that a fault has damaged should have.
    pub fn replaced_blocks(&self) -> impl Iterator<Item = &[u8]> {
        self.wounds
            .values()
            .flatten()
            .filter(|wound| wound.cause != Cause::Mark)
            .map(|wound| &*wound.good)
    }

    /// What exposed damage has replaced.
    pub fn replacements(&self) -> &Replacements {
        self.replacements
            .get_or_init(|| Rc::new(Replacements::of(self.exposed_sectors())))
    }

    /// The sectors of all exposed wounds: what each has, and what it should have.
    fn exposed_sectors(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.exposed()
            .filter(|wound| wound.cause != Cause::Mark)
            .flat_map(Wound::sectors)
            .map(|(_, bad, good)| (bad, good))
    }

    /// Whether this data of a volume has a damaged sector. With `is_exposed`, only exposed wounds count.
    pub fn is_damaged(
        &self,
        volume: Uuid,
        offset_bytes: u64,
        data: &[u8],
        is_exposed: bool,
    ) -> bool {
        (offset_bytes..)
            .step_by(SECTOR_BYTES)
            .zip(data.chunks(SECTOR_BYTES))
            .any(|(at, sector)| {
                let wounds = self.at((volume, at / BLOCK * BLOCK)).iter();
                let mut sectors = wounds
                    .filter(|wound| wound.is_exposed || !is_exposed)
                    .flat_map(Wound::sectors);
                sectors.any(|(number, bad, _)| {
                    (number * SECTOR_BYTES) as u64 == at % BLOCK && bad == sector
                })
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_damaged_sectors_of_an_exposed_wound_are_an_excuse() {
        let (volume, good) = (Uuid::from_u128(1), vec![7; BLOCK as usize]);
        let mut bad = good.clone();
        bad[600] = 8;
        let wound = Wound {
            cause: Cause::Rot,
            bad: bad.clone().into(),
            good: good.clone().into(),
            is_exposed: false,
            is_in_snapshot_store: false,
        };
        assert!(wound.is_in(&bad) && !wound.is_in(&good));
        let mut ledger = Ledger::default();
        ledger.wounds.insert((volume, BLOCK), vec![wound.clone()]);
        assert!(
            ledger.is_damaged(volume, BLOCK, &bad, false)
                && !ledger.is_damaged(volume, BLOCK, &bad, true)
        );
        assert_eq!(ledger.exposed_sectors().count(), 0);

        ledger.wounds.insert(
            (volume, BLOCK),
            vec![Wound {
                is_exposed: true,
                ..wound
            }],
        );
        assert!(ledger.is_damaged(volume, BLOCK + 512, &bad[512..1024], true));
        assert!(
            !ledger.is_damaged(volume, BLOCK, &bad[512..1024], true),
            "another sector"
        );
        assert!(!ledger.is_damaged(volume, 0, &bad, true), "another block");
        assert!(!ledger.is_damaged(volume, BLOCK, &good, true));
        assert!(
            ledger
                .exposed_sectors()
                .eq([(&bad[512..1024], &good[512..1024])])
        );
    }
}
