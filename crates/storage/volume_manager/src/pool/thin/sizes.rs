//! How large a new slab is.

use pool_config::DEFAULT_THIN_CHUNK_BYTES;

use crate::allocator::DATA_UNIT_BYTES;

/// A slab takes at most a quarter of the room that is left, unless it would then be smaller than this.
const TAIL_BYTES: u64 = 8 << 20;
/// A slab of a tenant is at most one of so many shares of its quota.
const QUOTA_SHARES: u64 = 16;
/// The most that slabs leave free on one device.
const MOST_SPARE_BYTES: u64 = 1 << 30;

/// The sizes of new chunks and slabs. Only tests change them.
#[derive(Clone, Copy, Debug)]
pub struct ThinSizes {
    /// The chunks of a volume that asks for no size: a power of two, at least 4096.
    pub chunk_bytes: u32,
    /// A group begins with a sixteenth of this, and doubles with each slab until its slabs have this size. A multiple of 4096.
    pub least_slab_bytes: u64,
    /// The largest slab. It has at most 2^20 chunks.
    pub most_slab_bytes: u64,
    /// The least that slabs leave free on a device.
    pub least_spare_bytes: u64,
}

impl Default for ThinSizes {
    fn default() -> Self {
        ThinSizes {
            chunk_bytes: DEFAULT_THIN_CHUNK_BYTES,
            least_slab_bytes: 1 << 30,
            most_slab_bytes: 32 << 30,
            least_spare_bytes: 8 << 20,
        }
    }
}

impl ThinSizes {
    /// What slabs leave free on a device whose data area has this size. It is for keys, logs and new thin volumes.
    pub fn spare_bytes(&self, capacity_bytes: u64) -> u64 {
        let share = (capacity_bytes / 128).min(MOST_SPARE_BYTES);
        share
            .max(self.least_spare_bytes)
            .next_multiple_of(DATA_UNIT_BYTES)
    }

    fn first_slab_bytes(&self) -> u64 {
        (self.least_slab_bytes / 16)
            .max(TAIL_BYTES)
            .min(self.least_slab_bytes)
    }

    /// Whether the next slab of a group is one of its first, small ones.
    pub(super) fn is_small(&self, group_bytes: u64) -> bool {
        group_bytes.max(self.first_slab_bytes()) < self.least_slab_bytes
    }

    /// Whether a slab is far larger than a group with this much data would get.
    pub(super) fn is_oversized(&self, slab_bytes: u64, data_bytes: u64) -> bool {
        slab_bytes > 2 * self.first_slab_bytes() && data_bytes <= slab_bytes / 8
    }

    /// The sizes for a group whose volumes have `volumes_bytes` in all. A slab need not be much larger than they are, until
    /// snapshots have made the group larger.
    pub(super) fn for_volumes(self, volumes_bytes: u64, group_bytes: u64) -> Self {
        self.at_most(
            volumes_bytes
                .saturating_add(volumes_bytes / 8)
                .max(group_bytes),
        )
    }

    fn at_most(self, slab_bytes: u64) -> Self {
        ThinSizes {
            most_slab_bytes: self.most_slab_bytes.min(slab_bytes.max(TAIL_BYTES)),
            ..self
        }
    }

    /// The sizes for a group of a tenant. The free slots of a slab are of no use to others, so a slab is small beside the
    /// tenant's quota for one copy. It still grows with its group, because a quota may have been lowered.
    pub(super) fn within_quota(self, quota_bytes: u64, group_bytes: u64) -> Self {
        self.at_most(quota_bytes.max(group_bytes) / QUOTA_SHARES)
    }

    /// The sizes to try for the next slab of a group, the best first. Its slabs have `group_bytes`, and one copy has
    /// `room_bytes`.
    pub(super) fn next_slab(&self, group_bytes: u64, room_bytes: u64) -> impl Iterator<Item = u64> {
        let smallest = self.least_slab_bytes.min(DATA_UNIT_BYTES);
        let round = move |bytes: u64| (bytes - bytes % DATA_UNIT_BYTES).max(smallest);
        let wanted = (group_bytes / 2)
            .max(group_bytes.clamp(self.first_slab_bytes(), self.least_slab_bytes))
            .min(self.most_slab_bytes);
        let share = (room_bytes / 4).max(room_bytes.min(TAIL_BYTES));
        let first = (room_bytes >= DATA_UNIT_BYTES).then(|| round(wanted.min(share)));
        std::iter::successors(first, move |size| {
            (*size > smallest).then(|| round(size / 2))
        })
    }

    /// A group gets its next slab when less than this is free in its slabs.
    pub(super) fn low_bytes(&self, group_bytes: u64, room_bytes: u64) -> u64 {
        self.next_slab(group_bytes, room_bytes).next().unwrap_or(0) / 4
    }
}

/// How much each of `copies` copies can take, if no two of them share one of these places.
pub(in crate::pool) fn room_for_each(mut places_bytes: Vec<u64>, copies: usize) -> u64 {
    places_bytes.sort_unstable_by(|a, b| b.cmp(a));
    // Each of the largest places serves one copy at most, so the other copies must fit into the rest.
    let shares = (0..copies).map(|large| {
        let rest: u64 = places_bytes.iter().skip(large).sum();
        rest / (copies - large) as u64
    });
    shares.min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn slabs_grow_with_their_group_and_use_all_the_room() {
        let sizes = ThinSizes::default();
        for (mut room, first, most) in [
            (10 << 40, 64 * MIB, 370),
            (GIB, 64 * MIB, 20),
            (5 * MIB, 5 * MIB, 1),
        ] {
            let mut slabs = Vec::new();
            while let Some(size) = sizes.next_slab(slabs.iter().sum(), room).next() {
                room -= size;
                slabs.push(size);
            }
            assert_eq!((room, slabs[0]), (0, first));
            assert!(slabs.len() <= most, "{}", slabs.len());
            assert!(slabs.iter().all(|size| *size <= 32 * GIB));
        }
        assert!(sizes.next_slab(0, 7 * MIB).eq([7 * MIB, 3 * MIB, MIB]));
    }

    #[test]
    fn copies_share_no_place() {
        assert_eq!(room_for_each(vec![100, 1], 1), 101);
        assert_eq!(room_for_each(vec![1, 100], 2), 1);
        assert_eq!(room_for_each(vec![10, 10, 10], 2), 15);
        assert_eq!(room_for_each(vec![10], 2), 0);
    }
}
