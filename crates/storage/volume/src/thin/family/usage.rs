//! Measuring the space of a family.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use futures_lite::future::yield_now;
use thin_table::{Point, Usage};
use uuid::Uuid;

use super::collect::STEP_PAGES;
use super::{Family, Obstacle, State};

/// After a measurement, the next one is due when this many times its duration has passed.
const REST_FACTOR: u32 = 20;
const LEAST_REST: Duration = Duration::from_secs(1);

/// The space of the volumes and snapshots that may share chunks. The figures are for one copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FamilyUsage {
    /// All their chunks. A shared one counts once.
    pub stored_bytes: u64,
    /// The chunks that several of them read.
    pub shared_bytes: u64,
    /// The chunks that nobody reads. The keeper frees them.
    pub unread_bytes: u64,
    /// The figures of each volume and snapshot.
    pub readers: BTreeMap<Uuid, ReaderUsage>,
}

/// The space of a thin volume or snapshot, for one copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReaderUsage {
    /// The chunks that it reads.
    pub mapped_bytes: u64,
    /// The chunks that only it reads. Deleting it frees them.
    pub own_bytes: u64,
}

#[derive(Default)]
pub(super) struct Measuring {
    last: Option<Arc<FamilyUsage>>,
    /// The number of chunks that each snapshot reads, which a clone begins with.
    pub(super) mapped_at: BTreeMap<Point, u64>,
    pub(super) is_outdated: bool,
    due: Duration,
    /// The running measurement has passed the pages before this one.
    pub(super) next_page: u32,
}

impl<D> State<D> {
    pub(in crate::thin) fn last_usage(&self) -> Option<&Arc<FamilyUsage>> {
        self.measured.last.as_ref()
    }
}

/// Leaves the last usage outdated if a measurement is dropped midway.
struct Running<'a, D>(&'a Family<D>);

impl<D> Drop for Running<'_, D> {
    fn drop(&mut self) {
        let measured = &mut self.0.state.lock().measured;
        measured.is_outdated |= std::mem::take(&mut measured.next_page) != u32::MAX;
    }
}

impl<D: BlockDevice> Family<D> {
    pub(in crate::thin) fn is_measurement_due(&self) -> bool {
        let state = self.state.lock();
        state.measured.is_outdated
            && state.missing.is_empty()
            && self.signals.clock.now() >= state.measured.due
    }

    /// Fails unless the entries of all branches are in the index.
    pub(in crate::thin) fn check_complete(&self, state: &State<D>) -> Result<(), Obstacle> {
        let mut missing = state.missing.iter();
        match missing.find_map(|((_, slab), reason)| Some((*slab, reason.clone()?))) {
            Some((slab, reason)) => Err(Obstacle::Stopped(slab, reason)),
            None if state.missing.is_empty() => Ok(()),
            None => Err(Obstacle::Loading(self.signals.progress.listen())),
        }
    }

    pub(in crate::thin) async fn measure(&self) -> Result<Arc<FamilyUsage>, Obstacle> {
        let _alone = self.measuring.lock().await;
        let (ids, readers) = {
            let mut state = self.state.lock();
            self.check_complete(&state)?;
            if let Some(last) = state.last_usage().filter(|_| !state.measured.is_outdated) {
                return Ok(last.clone());
            }
            state.measured.is_outdated = false;
            state
                .writers
                .values_mut()
                .for_each(|it| it.mapped_since = 0);
            (state.reader_ids.clone(), state.readers.clone())
        };
        let (_running, mut usage, mut spent) = (Running(self), Usage::default(), Duration::ZERO);
        usage.readers.resize(readers.len(), Default::default());
        for step in 1usize.. {
            {
                let (mut state, start) = (self.state.lock(), self.signals.clock.now());
                let Some(page) = state.index.next_page(state.measured.next_page) else {
                    state.measured.next_page = u32::MAX;
                    break;
                };
                state.index.count(&readers, page, &mut usage);
                state.measured.next_page = page + 1;
                spent += self.signals.clock.now() - start;
            }
            if step.is_multiple_of(STEP_PAGES) || readers.len() > STEP_PAGES {
                yield_now().await;
            }
        }
        let mut state = self.state.lock();
        self.check_complete(&state)?;
        let mut result = FamilyUsage {
            stored_bytes: usage.stored * self.chunk_bytes,
            shared_bytes: usage.shared * self.chunk_bytes,
            unread_bytes: usage.unread * self.chunk_bytes,
            readers: BTreeMap::new(),
        };
        state.measured.mapped_at.clear();
        for ((id, lineage), reads) in ids.into_iter().zip(&readers).zip(usage.readers) {
            let point = lineage.point();
            match state
                .writers
                .get_mut(&point.branch)
                .filter(|_| point == Point::live(point.branch))
            {
                Some(writing) => {
                    writing.mapped = Some(reads.mapped.saturating_add_signed(writing.mapped_since))
                }
                None => drop(state.measured.mapped_at.insert(point, reads.mapped)),
            }
            let figures = ReaderUsage {
                mapped_bytes: reads.mapped * self.chunk_bytes,
                own_bytes: reads.own * self.chunk_bytes,
            };
            result.readers.insert(id, figures);
        }
        let result = Arc::new(result);
        state.measured.last = Some(result.clone());
        state.measured.due = self.signals.clock.now() + LEAST_REST.max(spent * REST_FACTOR);
        Ok(result)
    }
}
