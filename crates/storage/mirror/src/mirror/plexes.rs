//! A set of copies.

use std::ops::{BitAnd, BitOr, Sub};

const _: () = assert!(pool_config::MAX_PLEXES <= u8::BITS as usize);

/// Some plexes of a layout or of a fan-out, by their indexes there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plexes(u8);

impl Plexes {
    pub(crate) const NONE: Plexes = Plexes(0);

    #[inline]
    pub(crate) fn only(index: usize) -> Plexes {
        Plexes(1 << index)
    }

    #[inline]
    pub(crate) fn has(self, index: usize) -> bool {
        self.0 >> index & 1 == 1
    }

    #[inline]
    pub(crate) fn insert(&mut self, index: usize) {
        self.0 |= 1 << index;
    }

    #[inline]
    pub(crate) fn remove(&mut self, index: usize) {
        self.0 &= !(1 << index);
    }

    #[inline]
    pub(crate) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    #[inline]
    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[inline]
    pub(crate) fn overlaps(self, other: Plexes) -> bool {
        self.0 & other.0 != 0
    }

    #[inline]
    pub(crate) fn first(self) -> Option<usize> {
        (self.0 != 0).then_some(self.0.trailing_zeros() as usize)
    }

    /// The indexes, in order.
    #[inline]
    pub(crate) fn iter(mut self) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || self.first().inspect(|index| self.remove(*index)))
    }
}

impl FromIterator<usize> for Plexes {
    #[inline]
    fn from_iter<I: IntoIterator<Item = usize>>(indexes: I) -> Plexes {
        Plexes(indexes.into_iter().fold(0, |bits, index| bits | 1 << index))
    }
}

impl BitOr for Plexes {
    type Output = Plexes;

    #[inline]
    fn bitor(self, other: Plexes) -> Plexes {
        Plexes(self.0 | other.0)
    }
}

impl BitAnd for Plexes {
    type Output = Plexes;

    #[inline]
    fn bitand(self, other: Plexes) -> Plexes {
        Plexes(self.0 & other.0)
    }
}

impl Sub for Plexes {
    type Output = Plexes;

    #[inline]
    fn sub(self, other: Plexes) -> Plexes {
        Plexes(self.0 & !other.0)
    }
}
