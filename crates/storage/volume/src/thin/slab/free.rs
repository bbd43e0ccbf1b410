//! A set of free positions of a slab.

/// The positions of one word are a *window*. A volume that begins an unused window takes its slots one after the other, so its
/// chunks lie together although several volumes allocate at once.
const WINDOW: u32 = u64::BITS;

pub(super) struct FreeSet {
    words: Vec<u64>,
    count: u32,
    unused_windows: u32,
    /// The word at which the next search begins.
    cursor: usize,
}

impl FreeSet {
    /// An empty set for the positions below `end`.
    pub(super) fn new(end: u32) -> FreeSet {
        FreeSet {
            words: vec![0; end.div_ceil(WINDOW) as usize],
            count: 0,
            unused_windows: 0,
            cursor: 0,
        }
    }

    pub(super) fn count(&self) -> u32 {
        self.count
    }

    fn word(&self, position: u32) -> u64 {
        let word = self.words.get((position / WINDOW) as usize);
        word.copied().unwrap_or(0)
    }

    pub(super) fn has(&self, position: u32) -> bool {
        self.word(position) >> (position % WINDOW) & 1 == 1
    }

    pub(super) fn insert(&mut self, position: u32) {
        debug_assert!(!self.has(position), "position {position} is freed twice");
        self.words[(position / WINDOW) as usize] |= 1 << (position % WINDOW);
        self.count += 1;
        self.unused_windows += u32::from(self.word(position) == u64::MAX);
    }

    pub(super) fn remove(&mut self, position: u32) {
        self.unused_windows -= u32::from(self.word(position) == u64::MAX);
        self.count -= 1;
        self.words[(position / WINDOW) as usize] &= !(1 << (position % WINDOW));
    }

    /// Takes `wanted` unless it is used or begins another volume's window. Otherwise takes the start of an unused window, or
    /// else any position.
    pub(super) fn take(&mut self, wanted: Option<u32>) -> Option<u32> {
        let is_good = |position: &u32| match position % WINDOW {
            0 if self.unused_windows > 0 => self.word(*position) == u64::MAX,
            _ => self.has(*position),
        };
        let position = match wanted.filter(is_good) {
            Some(position) => position,
            None => self.search(if self.unused_windows > 0 { u64::MAX } else { 1 })?,
        };
        self.remove(position);
        Some(position)
    }

    /// Takes the next position, whichever window it is in.
    pub(super) fn take_next(&mut self) -> Option<u32> {
        let position = self.search(1)?;
        self.remove(position);
        Some(position)
    }

    fn search(&mut self, least_word: u64) -> Option<u32> {
        if self.count == 0 {
            return None;
        }
        let mut order = (self.cursor..self.words.len()).chain(0..self.cursor);
        self.cursor = order.find(|at| self.words[*at] >= least_word)?;
        Some(self.cursor as u32 * WINDOW + self.words[self.cursor].trailing_zeros())
    }
}
