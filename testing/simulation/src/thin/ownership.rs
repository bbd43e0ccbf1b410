//! Which chunks a volume owns for certain. A full pool must not fail a write to them.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::volumes::register::Moment;

/// The chunks of one volume. A chunk is owned if it was written after the last thing that could share or free it.
#[derive(Clone, Debug, Default)]
pub struct Ownership {
    /// When the write that made each chunk its own was acknowledged.
    owned_since: BTreeMap<u64, Moment>,
    /// What may share or free chunks, by its number: the chunks, and when it ended.
    threats: BTreeMap<u64, (Range<u64>, Option<Moment>)>,
}

impl Ownership {
    /// An unmap, a snapshot, a rollback or a conversion begins.
    pub fn threaten(&mut self, id: u64, chunks: Range<u64>) {
        self.owned_since.retain(|chunk, _| !chunks.contains(chunk));
        self.threats.insert(id, (chunks, None));
    }

    pub fn end_threat(&mut self, id: u64, now: Moment) {
        if let Some((_, ended)) = self.threats.get_mut(&id) {
            *ended = Some(now);
        }
    }

    /// A write of data that began at `begun` was acknowledged.
    pub fn written(&mut self, chunks: Range<u64>, begun: Moment, now: Moment) {
        for chunk in chunks {
            let mut threats = self
                .threats
                .values()
                .filter(|(range, _)| range.contains(&chunk));
            if threats.all(|(_, ended)| ended.is_some_and(|ended| ended < begun)) {
                self.owned_since.entry(chunk).or_insert(now);
            }
        }
    }

    /// Whether it has owned all these chunks from `since` until now.
    pub fn has_owned(&self, mut chunks: Range<u64>, since: Moment) -> bool {
        chunks.all(|chunk| self.owned_since.get(&chunk).is_some_and(|at| *at < since))
    }

    pub fn crash(&mut self, loses_writes: bool) {
        self.threats.clear();
        if loses_writes {
            self.owned_since.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_owned_from_a_write_until_something_may_share_it() {
        let mut chunks = Ownership::default();
        chunks.written(2..4, 1, 2);
        assert!(chunks.has_owned(2..4, 3));
        assert!(!chunks.has_owned(1..3, 3) && !chunks.has_owned(2..3, 1));
        chunks.threaten(7, 3..9);
        chunks.end_threat(7, 5);
        chunks.written(3..4, 4, 6);
        assert!(chunks.has_owned(2..3, 7) && !chunks.has_owned(3..4, 7));
        chunks.written(3..4, 7, 8);
        assert!(chunks.has_owned(2..4, 9));
    }
}
