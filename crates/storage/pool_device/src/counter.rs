//! The counter of a device: a number that grows while the device is written, so that a device that returns from an older
//! snapshot can be recognized. Layout: `docs/on-disk-format.md`; reasons: `docs/decisions/0013-device-counters.md`.
//!
//! **Invariant.** A value is *recorded* (in memory, on the other devices, in the daemon's state directory) only after it was
//! written, flushed and read back. So a device never shows less than a recorded value, whatever crashes, unless it has lost
//! flushed writes.
//!
//! The counter has two slots that are written alternately. It counts only as far as both agree: a write that lands on a device
//! just after its rollback cannot hide the rollback.
//!
//! Each value has a [`Lineage`], which distinguishes a later state of a device from a copy of it that was served elsewhere. By
//! the same invariant, no recorded lineage diverges from that of the device itself.

mod histories;
mod lineage;
mod recorded;

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use uuid::Uuid;

use block::{BlockDevice, IO_ALIGNMENT_BYTES, SECTOR_BYTES, aligned_buffer};

pub use histories::{Follower, Learned};
pub use histories::{Histories, histories};
pub(crate) use lineage::LEAP;
pub use lineage::{Lineage, MAX_SPANS};
use lineage::{Span, UNKNOWN};
pub use recorded::Recorded;

/// First bytes of each sector.
pub const MAGIC: [u8; 8] = *b"RINGFCT\0";
/// Version of the format. A later one adds fields and moves none.
pub const VERSION: u32 = 1;
/// Where the first slot is on a device, in bytes.
pub const COUNTER_OFFSET_BYTES: u64 = 512 << 10;
/// Length of both slots in bytes.
pub const COUNTER_BYTES: usize = 2 * SLOT_BYTES;
/// The start of the failure reason of a device whose counter went backwards. Versions up to 0.2.0 look for these words.
pub const ROLLED_BACK: &str = "it went back to an older state";
/// The start of the failure reason of a device whose history differs from the pool's.
pub const DIVERGED: &str = "it is from a copy of the pool that was served separately";

const SLOT_BYTES: usize = IO_ALIGNMENT_BYTES;
/// How many recorded lineages follow that of the device itself in a slot.
const SLOT_RECORDS: usize = SLOT_BYTES / SECTOR_BYTES - 1;
/// The table has the recorded lineages for which a slot has no room.
const TABLE_OFFSET_BYTES: u64 = COUNTER_OFFSET_BYTES + COUNTER_BYTES as u64;
const TABLE_BYTES: usize = 64 << 10;
const SPAN_BYTES: usize = 16;

pub(crate) const OFFSET_VERSION: usize = 8;
pub(crate) const OFFSET_COUNT: usize = 12;
pub(crate) const OFFSET_POOL: usize = 16;
pub(crate) const OFFSET_DEVICE: usize = 32;
pub(crate) const OFFSET_SUBJECT: usize = 48;
pub(crate) const OFFSET_VALUE: usize = 64;
pub(crate) const OFFSET_LEAPT_TO: usize = 72;
pub(crate) const OFFSET_SPANS: usize = 80;
pub(crate) const OFFSET_CRC32C: usize = SECTOR_BYTES - 4;

const _: () = assert!(OFFSET_SPANS + MAX_SPANS * SPAN_BYTES <= OFFSET_CRC32C);
/// How many devices the table has room for.
pub const TABLE_DEVICES: usize = TABLE_BYTES / SECTOR_BYTES;

/// By device: a value that its counter is known to have reached durably.
pub type Counters = BTreeMap<Uuid, Lineage>;

/// Raises the values of `counters` to those of `more`. True when that changed anything.
fn merge(counters: &mut Counters, more: impl IntoIterator<Item = (Uuid, Lineage)>) -> bool {
    let mut changed = false;
    for (device, lineage) in more {
        let known = counters.entry(device).or_default();
        if lineage.value > known.value {
            let mut before = std::mem::replace(known, lineage);
            known.refused.append(&mut before.refused);
            changed = true;
        }
    }
    changed
}

/// The bits of an opening's identifier that hold its [`origin`]. The others are random.
const ORIGIN_BITS: u64 = u64::MAX << 40;

/// A digest of the openings that a server remembers. Its next opening carries it, so that the server recognizes that opening
/// even if it crashes before it has saved anything.
fn origin(remembered: &Counters) -> u64 {
    let last = remembered.values().filter_map(|known| known.spans.last());
    let digest = last.fold(1, |crc, span| {
        crc32c::crc32c_append(crc, &span.opening.to_le_bytes())
    });
    (u64::from(digest) << 32) & ORIGIN_BITS
}

/// Reads the counter of a device, and all that the device has recorded of its pool.
///
/// # Errors
/// The disk's error.
pub async fn read<D: BlockDevice>(disk: &D, pool: Uuid, device: Uuid) -> io::Result<Slots> {
    let read = async |length_bytes| read_slots(disk, pool, device, length_bytes).await;
    match read(COUNTER_BYTES).await? {
        slots if slots.may_have_table() => read(COUNTER_BYTES + TABLE_BYTES).await,
        slots => Ok(slots),
    }
}

/// Reads the first `length_bytes` of the counter. A slot that cannot be read counts as damaged, if the other one is valid.
pub(crate) async fn read_slots<D: BlockDevice>(
    disk: &D,
    pool: Uuid,
    device: Uuid,
    length_bytes: usize,
) -> io::Result<Slots> {
    let decode = |bytes: &[u8]| Slots::decode(bytes, pool, device);
    let is_usable = |bytes: &[u8]| decode(bytes).value() > 0;
    let reading = crate::bad_sectors::read_around(
        disk,
        COUNTER_OFFSET_BYTES,
        length_bytes,
        SLOT_BYTES,
        is_usable,
    );
    Ok(decode(&reading.await?))
}

/// The content of a device's two slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    device: Uuid,
    /// `None` for one that was never written, is damaged, or belongs to another device.
    slots: [Option<Lineage>; 2],
    /// What the device has recorded of its pool.
    pub recorded: Counters,
}

/// The next write of a counter.
pub(crate) struct Advance {
    /// The value of the counter afterwards.
    pub value: u64,
    /// Offsets and bytes: the slots, and in a large pool the table.
    pub writes: Vec<(u64, Bytes)>,
}

/// The lineage in a sector of `device`, with the device that it describes.
fn decode_sector(sector: &[u8], pool: Uuid, device: Uuid) -> Option<(Uuid, Lineage)> {
    let u32_at = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| sector[at + i]));
    let u64_at = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| sector[at + i]));
    let uuid_at = |at: usize| Uuid::from_bytes(std::array::from_fn(|i| sector[at + i]));
    let is_ours = sector.starts_with(&MAGIC)
        && crc32c::crc32c(&sector[..OFFSET_CRC32C]) == u32_at(OFFSET_CRC32C)
        && (uuid_at(OFFSET_POOL), uuid_at(OFFSET_DEVICE)) == (pool, device);
    if !is_ours {
        return None;
    }
    let count = (u32_at(OFFSET_COUNT) as usize).min(MAX_SPANS);
    let offsets = (0..count).map(|span| OFFSET_SPANS + span * SPAN_BYTES);
    let span_at = |at| Span {
        opening: u64_at(at),
        first: u64_at(at + 8),
    };
    let lineage = Lineage {
        value: u64_at(OFFSET_VALUE),
        leapt_to: u64_at(OFFSET_LEAPT_TO),
        spans: offsets.map(span_at).collect(),
        ..Lineage::default()
    };
    Some((uuid_at(OFFSET_SUBJECT), lineage))
}

/// Fills the sectors of `area` on `device` with one lineage each, as far as there are any.
fn encode<'a>(
    area: &mut [u8],
    pool: Uuid,
    device: Uuid,
    lineages: impl Iterator<Item = (&'a Uuid, &'a Lineage)>,
) {
    for (sector, (subject, lineage)) in area.chunks_exact_mut(SECTOR_BYTES).zip(lineages) {
        let spans = &lineage.spans[lineage.spans.len().saturating_sub(MAX_SPANS)..];
        let mut put = |at: usize, field: &[u8]| sector[at..at + field.len()].copy_from_slice(field);
        put(0, &MAGIC);
        put(OFFSET_VERSION, &VERSION.to_le_bytes());
        put(OFFSET_COUNT, &(spans.len() as u32).to_le_bytes());
        put(OFFSET_POOL, pool.as_bytes());
        put(OFFSET_DEVICE, device.as_bytes());
        put(OFFSET_SUBJECT, subject.as_bytes());
        put(OFFSET_VALUE, &lineage.value.to_le_bytes());
        put(OFFSET_LEAPT_TO, &lineage.leapt_to.to_le_bytes());
        for (number, span) in spans.iter().enumerate() {
            let at = OFFSET_SPANS + number * SPAN_BYTES;
            put(at, &span.opening.to_le_bytes());
            put(at + 8, &span.first.to_le_bytes());
        }
        let crc = crc32c::crc32c(&sector[..OFFSET_CRC32C]);
        sector[OFFSET_CRC32C..].copy_from_slice(&crc.to_le_bytes());
    }
}

impl Slots {
    /// Whether only one of the two is valid.
    pub(crate) fn has_damaged_slot(&self) -> bool {
        self.slots.iter().flatten().count() == 1
    }

    /// Decodes [`COUNTER_BYTES`], and the table if it follows. Each sector is checked separately. Sectors that are not this
    /// device's are ignored.
    pub fn decode(bytes: &[u8], pool: Uuid, device: Uuid) -> Slots {
        let mut found = Slots {
            device,
            ..Slots::default()
        };
        for (number, sector) in bytes.chunks_exact(SECTOR_BYTES).enumerate() {
            let (at, entry) = (number * SECTOR_BYTES, decode_sector(sector, pool, device));
            match found.slots.get_mut(at / SLOT_BYTES) {
                Some(slot) if at.is_multiple_of(SLOT_BYTES) => *slot = entry.map(|(_, own)| own),
                _ => drop(merge(&mut found.recorded, entry)),
            }
        }
        found
    }

    /// Whether the slots are full, so that the device may have recorded more than they hold.
    pub(crate) fn may_have_table(&self) -> bool {
        self.recorded.len() >= SLOT_RECORDS
    }

    fn values(&self) -> [Option<u64>; 2] {
        let slots = self.slots.each_ref();
        slots.map(|slot| slot.as_ref().map(Lineage::value))
    }

    /// The value of the counter; 0 for a device that has none.
    pub fn value(&self) -> u64 {
        match self.values() {
            [Some(a), Some(b)] => a.max(b).min(a.min(b).saturating_add(1)),
            // The damaged slot may have been the newer one.
            [Some(one), None] | [None, Some(one)] => one.saturating_add(1),
            [None, None] => 0,
        }
    }

    /// The lineage in the newer slot.
    pub fn lineage(&self) -> Lineage {
        let newer = self.slots.iter().flatten().max_by_key(|slot| slot.value);
        newer.cloned().unwrap_or_default()
    }

    /// The lineage of `value`, which the counter has reached.
    pub(crate) fn lineage_at(&self, value: u64) -> Option<Lineage> {
        let lineage = self.lineage().until(value);
        (self.value() >= value).then_some(lineage)
    }

    /// All lineages on the device, its own included, each with the device that it describes.
    fn lineages(&self) -> impl Iterator<Item = (&Uuid, &Lineage)> {
        let own = self.slots.iter().flatten().map(|own| (&self.device, own));
        own.chain(&self.recorded)
    }

    /// Whether the last opening that wrote this device is unknown to `counters`, and later than all that they know of it.
    pub fn was_served_without(&self, counters: &Counters) -> bool {
        self.lineage().spans.last().is_some_and(|last| {
            let mut spans = counters.values().flat_map(|known| &known.spans);
            last.first > counters.get(&self.device).map_or(0, Lineage::value)
                && spans.all(|span| span.opening != last.opening)
        })
    }

    /// Whether each of two devices was last served by an opening of which the other knows nothing.
    pub fn was_served_apart_from(&self, other: &Slots) -> bool {
        let known_to = |slots: &Slots| {
            let mut counters = slots.recorded.clone();
            merge(&mut counters, [(slots.device, slots.lineage())]);
            counters
        };
        self.was_served_without(&known_to(other)) && other.was_served_without(&known_to(self))
    }

    /// Whether the device's counter is so far ahead of `counters` that it has forgotten their value.
    fn has_forgotten(&self, counters: &Counters) -> bool {
        counters
            .get(&self.device)
            .is_some_and(|known| self.lineage().has_forgotten(known))
    }

    /// Whether the device was opened so often elsewhere that nothing connects it with what a server has `remembered`.
    pub fn has_unknown_ancestry(&self, remembered: &Counters) -> bool {
        let own = origin(remembered);
        let is_known = |span: &Span| {
            let mut known = remembered.values().flat_map(|it| &it.spans);
            span.opening != UNKNOWN
                && (span.opening & ORIGIN_BITS == own || known.any(|it| it.opening == span.opening))
        };
        self.has_forgotten(remembered) && !self.lineage().spans.iter().any(is_known)
    }

    /// Whether the device has another history than `counters`, or is so far behind them that it may have one. A device that was
    /// only away is never behind, because its counter did not advance meanwhile.
    pub fn contradicts(&self, counters: &Counters) -> bool {
        let is_forgotten = counters
            .get(&self.device)
            .is_some_and(|known| known.has_forgotten(&self.lineage()));
        is_forgotten
            || self.lineages().any(|(device, lineage)| {
                let known = counters.get(device);
                known.is_some_and(|known| known.rules_out(lineage))
            })
    }

    /// The same without what the device says about values that `counters` skipped after a rollback.
    fn without_leaps(&self, counters: &Counters) -> Slots {
        let mut rest = self.clone();
        let own = rest.slots.iter_mut().flatten();
        for (device, lineage) in own.map(|own| (&self.device, own)).chain(&mut rest.recorded) {
            if let Some(known) = counters.get(device) {
                *lineage = known.without_leap(lineage);
            }
        }
        rest
    }

    /// Whether two devices can have one history.
    fn agrees_with(&self, other: &Slots) -> bool {
        !self.contradicts(&other.recorded) && !other.contradicts(&self.recorded)
    }

    /// The write with which `opening` makes the counter greater than it is, and more than `leap` greater than its value in
    /// `recorded`. It carries `recorded`.
    pub(crate) fn advance(
        &self,
        pool: Uuid,
        opening: u64,
        leap: u64,
        recorded: &Counters,
    ) -> Advance {
        let known = recorded.get(&self.device).cloned().unwrap_or_default();
        let floor = known.value.saturating_add(leap);
        // After a rollback the device continues the recorded lineage, so that no record contradicts it.
        let mut lineage = std::cmp::max_by_key(known, self.lineage(), Lineage::value);
        let slots = match self.values() {
            [Some(a), Some(b)] if self.value() >= floor => {
                let lower = usize::from(b < a);
                lower..lower + 1
            }
            _ => 0..2,
        };
        if self.value() > lineage.value {
            // Another opening may have written the damaged slot.
            lineage = lineage.then(UNKNOWN, self.value());
        }
        let value = lineage.value.max(floor).saturating_add(1);
        lineage = lineage.then(opening, value);
        if leap > 0 {
            lineage.leapt_to = value;
        }
        let mut bytes = aligned_buffer(slots.len() * SLOT_BYTES);
        for slot in bytes.chunks_exact_mut(SLOT_BYTES) {
            let own = std::iter::once((&self.device, &lineage));
            encode(slot, pool, self.device, own.chain(recorded));
        }
        let offset_bytes = COUNTER_OFFSET_BYTES + (slots.start * SLOT_BYTES) as u64;
        let mut writes = vec![(offset_bytes, bytes.freeze())];
        let rest = recorded.iter().skip(SLOT_RECORDS);
        if rest.len() > 0 {
            let length_bytes = (rest.len() * SECTOR_BYTES).next_multiple_of(IO_ALIGNMENT_BYTES);
            let mut table = aligned_buffer(length_bytes.min(TABLE_BYTES));
            encode(&mut table, pool, self.device, rest);
            writes.push((TABLE_OFFSET_BYTES, table.freeze()));
        }
        Advance { value, writes }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const POOL: Uuid = Uuid::from_u128(1);
    const DEVICE: Uuid = Uuid::from_u128(2);

    fn read(area: &[u8]) -> Slots {
        Slots::decode(area, POOL, DEVICE)
    }

    /// Applies the sectors of each write whose bits are set in `landed`.
    fn land(area: &mut [u8], advance: &Advance, landed: u128) {
        for (offset_bytes, bytes) in &advance.writes {
            let start = (offset_bytes - COUNTER_OFFSET_BYTES) as usize;
            for (number, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                if landed >> number & 1 == 1 {
                    area[start + number * SECTOR_BYTES..][..SECTOR_BYTES].copy_from_slice(sector);
                }
            }
        }
    }

    fn advance(area: &mut [u8], recorded: &Counters) -> Counters {
        let write = read(area).advance(POOL, 1, 0, recorded);
        land(area, &write, u128::MAX);
        [(DEVICE, read(area).lineage())].into()
    }

    proptest! {
        /// Each step writes, and then flushes (0), does nothing (1), cuts the power (2) or damages a slot of a whole pair (3). A
        /// new opening may follow. It does not know the recorded values, as when only a device that is away has them.
        #[test]
        fn no_power_cut_looks_like_a_rollback_or_like_another_history(
            steps in prop::collection::vec((0..4_u8, any::<u16>(), any::<bool>()), 1..40), noise in any::<u8>(),
        ) {
            let mut cached = vec![noise; COUNTER_BYTES];
            let mut durable = cached.clone();
            let (mut opening, mut flushed) = (1, Vec::<Lineage>::new());
            for (step, chance, reopens) in steps {
                let write = read(&cached).advance(POOL, opening, 0, &Counters::new());
                land(&mut cached, &write, u128::MAX);
                land(&mut durable, &write, chance.into());
                prop_assert_eq!(read(&cached).value(), write.value);
                prop_assert!(flushed.iter().all(|known| write.value > known.value));
                match step {
                    0 => {
                        durable = cached.clone();
                        flushed.extend(read(&cached).lineage_at(write.value));
                    }
                    1 => {}
                    2 => cached = durable.clone(),
                    _ => {
                        cached[usize::from(chance % 2) * SLOT_BYTES + OFFSET_VALUE] ^= 1;
                        durable = cached.clone();
                    }
                }
                opening += u64::from(reopens);
                let left = read(&durable);
                for known in &flushed {
                    prop_assert!(left.value() >= known.value);
                    prop_assert!(!left.contradicts(&[(DEVICE, known.clone())].into()));
                }
            }
        }

        #[test]
        fn other_bytes_are_no_counter(bytes in prop::collection::vec(any::<u8>(), 0..9000)) {
            prop_assert_eq!(read(&bytes), read(&[]));
        }

        #[test]
        fn any_fields_under_a_right_checksum_can_be_judged_and_advanced(
            damage in prop::collection::vec((0..COUNTER_BYTES, prop_oneof![any::<u8>(), Just(0xff)], 1..20_usize), 0..40),
        ) {
            let mut area = vec![0; COUNTER_BYTES];
            let known = advance(&mut area, &Counters::new());
            (0..2).for_each(|_| drop(advance(&mut area, &known)));
            for (at, byte, length) in damage {
                area[at..COUNTER_BYTES.min(at + length)].fill(byte);
            }
            for sector in area.chunks_exact_mut(SECTOR_BYTES) {
                let crc = crc32c::crc32c(&sector[..OFFSET_CRC32C]);
                sector[OFFSET_CRC32C..].copy_from_slice(&crc.to_le_bytes());
            }
            let slots = read(&area);
            histories(&known, &[(DEVICE, slots.clone())].into(), true);
            prop_assert!(slots.advance(POOL, 2, 5, &slots.recorded).value >= slots.value());
        }
    }

    #[test]
    fn a_write_that_lands_after_a_rollback_does_not_hide_it() {
        let mut area = vec![0; COUNTER_BYTES];
        let mut known = advance(&mut area, &Counters::new());
        let mut snapshot = area.clone();
        (0..5).for_each(|_| known = advance(&mut area, &known));
        let late = read(&area).advance(POOL, 1, 0, &known);
        land(&mut snapshot, &late, u128::MAX);
        assert!(read(&snapshot).value() < known[&DEVICE].value);
        advance(&mut snapshot, &known);
        assert!(read(&snapshot).value() > known[&DEVICE].value);
    }

    #[test]
    fn a_device_records_the_largest_pool_and_its_counter_belongs_to_it_alone() {
        let entry = |n: u64| (Uuid::from_u128(n.into()), Lineage::default().then(n, n));
        let all: Counters = (1..=128).map(entry).collect();
        let mut area = vec![0; COUNTER_BYTES + TABLE_BYTES];
        advance(&mut area, &all);
        assert_eq!(read(&area).recorded, all);
        assert!(read(&area[..COUNTER_BYTES]).may_have_table());
        for other in [POOL, DEVICE] {
            let nothing = Slots::decode(&[], other, other);
            assert_eq!(Slots::decode(&area, other, other), nothing);
        }
    }
}
