//! The places of a family. A place is a number of 31 bits that stands for a position in one of the family's slabs.

use std::sync::Arc;

use super::flat::OWNED;
use super::grace::Epoch;
use super::slab::Slab;

/// Each slab gets a run of segments with this many places.
const SEGMENT: u32 = 1 << 14;

/// A slab, and the place of its first position.
type Segment<D> = Option<(Arc<Slab<D>>, u32)>;

/// Leads from places to slabs.
///
/// A request takes the routes before it looks a chunk up, and holds them until its I/O has ended. After an entry is removed,
/// the family replaces its routes. The entry's slot is reused only when the old routes are gone.
pub(super) struct Routes<D> {
    segments: Arc<[Segment<D>]>,
    pub(super) epoch: Epoch,
}

impl<D> Routes<D> {
    fn of(segments: impl Into<Arc<[Segment<D>]>>) -> Routes<D> {
        Routes {
            segments: segments.into(),
            epoch: Epoch::default(),
        }
    }

    /// No slab gets the first segment, because place 0 stands for a hole.
    pub(super) fn new() -> Routes<D> {
        Routes::of([None])
    }

    pub(super) fn renewed(&self) -> Routes<D> {
        Routes::of(self.segments.clone())
    }

    /// Adds a slab, and returns its first place. `None` if the places are used up. The places of removed slabs may be reused
    /// only if no request has older routes.
    pub(super) fn with(&self, slab: &Arc<Slab<D>>, may_reuse: bool) -> Option<(Routes<D>, u32)> {
        let count = slab.geometry.entries().div_ceil(SEGMENT) as usize;
        let mut segments = self.segments.to_vec();
        let mut gaps = segments[1..].windows(count);
        let gap = gaps.position(|run| may_reuse && run.iter().all(Option::is_none));
        let first = gap.map_or(segments.len(), |gap| gap + 1);
        if first + count > (OWNED / SEGMENT) as usize {
            return None;
        }
        let first_place = first as u32 * SEGMENT;
        segments.resize(segments.len().max(first + count), None);
        segments[first..first + count].fill(Some((slab.clone(), first_place)));
        Some((Routes::of(segments), first_place))
    }

    pub(super) fn without(&self, slab: &Arc<Slab<D>>) -> Routes<D> {
        let others = |it: &Segment<D>| it.clone().filter(|(other, _)| !Arc::ptr_eq(other, slab));
        Routes::of(Vec::from_iter(self.segments.iter().map(others)))
    }

    /// The slab and the position of a place. `None` if the slab was added after these routes were taken.
    #[inline]
    pub(super) fn find(&self, place: u32) -> Option<(&Arc<Slab<D>>, u32)> {
        let (slab, first_place) = self.segments.get((place / SEGMENT) as usize)?.as_ref()?;
        Some((slab, place - first_place))
    }

    /// Which of two entries with the same key is read. The answer does not depend on the order in which slabs were loaded.
    pub(super) fn wins(&self, place: u32, other: u32) -> bool {
        let rank = |place| {
            self.find(place)
                .map(|(slab, position)| (slab.number, position))
        };
        rank(place) < rank(other)
    }
}
