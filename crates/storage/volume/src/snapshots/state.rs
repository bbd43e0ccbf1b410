//! What the snapshot layer, its saver and the commands know of a volume's snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::index::Point;
use super::store::Store;
use crate::chunks::ChunkSet;

/// The chunks that have a durable entry of `generation` or a later one. Writes may change them.
#[derive(Clone)]
pub(super) struct Saved {
    pub(super) generation: u32,
    pub(super) chunks: Arc<ChunkSet>,
}

/// The state of the snapshot layer.
pub struct State<D> {
    /// The good snapshots of the record.
    pub(super) recorded: Vec<Point>,
    /// The volume is thin, and never has a snapshot store.
    pub(super) is_thin: bool,
    /// A snapshot is being taken, so a thick volume needs the snapshot store even without any.
    pub is_creating: bool,
    /// All writes wait for the instant of a snapshot.
    pub is_held: bool,
    /// A snapshot whose instant has passed, and whose commit has not ended.
    pub pending: Option<Point>,
    /// The snapshot store, once its table has been read.
    pub store: Option<Arc<Store<D>>>,
    /// Why the snapshot store cannot be used.
    pub trouble: Option<String>,
    /// The generations of the snapshots whose saved data fails its checksum, until they are recorded as lost.
    pub damaged: BTreeSet<u32>,
    /// Why the snapshot store cannot grow as it should.
    pub shortage: Option<String>,
    pub(super) saved: Option<Saved>,
}

impl<D> State<D> {
    pub(super) fn new() -> Self {
        State {
            recorded: Vec::new(),
            is_thin: false,
            is_creating: false,
            is_held: false,
            pending: None,
            store: None,
            trouble: None,
            damaged: BTreeSet::new(),
            shortage: None,
            saved: None,
        }
    }

    /// The snapshots that old data is saved for, oldest first.
    pub fn points(&self) -> Vec<Point> {
        let pending = self
            .pending
            .filter(|pending| self.recorded.last() != Some(pending));
        self.recorded.iter().copied().chain(pending).collect()
    }

    pub(super) fn newest(&self) -> Option<Point> {
        self.pending.or(self.recorded.last().copied())
    }

    /// Whether the volume needs its snapshot store.
    pub fn needs_store(&self) -> bool {
        (self.is_creating && !self.is_thin) || self.newest().is_some()
    }

    /// How many chunks the newest snapshot may still have to save.
    pub fn unsaved_chunks(&self) -> u64 {
        self.saved
            .as_ref()
            .map_or(0, |saved| saved.chunks.missing_count())
    }

    /// Forgets what belongs to snapshots that are gone.
    pub(super) fn drop_outdated(&mut self) {
        if !self.needs_store() {
            (self.store, self.trouble, self.shortage) = (None, None, None);
        }
        if !self.damaged.is_empty() {
            let points = self.points();
            self.damaged
                .retain(|generation| points.iter().any(|point| point.generation == *generation));
        }
        // What is saved for a snapshot is saved for all older ones too.
        let newest = self.newest();
        self.saved
            .take_if(|saved| newest.is_none_or(|it| saved.generation < it.generation));
    }
}
