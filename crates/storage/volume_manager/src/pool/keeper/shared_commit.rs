//! One commit of the configuration for the keeper's changes of many volumes.
//!
//! Each volume has its own task, which holds the right to change that volume and does its I/O. The task then queues its change
//! here. One of the waiting tasks commits all queued changes together, and gives each task its outcome.
//!
//! A task that still has I/O to do [announces](SharedCommits::announce) its change. A commit waits for announced changes, but
//! only for [`GATHER`]. So a volume that hangs holds up no other, and its change goes into a later commit.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::{BlockDevice, Clock};
use event_listener::Event;
use futures_lite::future::{or, yield_now};
use parking_lot::Mutex;
use pool_config::VolumeRecord;
use volume::Volume;

use crate::pool::change::VolumeChange;
use crate::pool::{Pool, PoolError};

/// How long an announced change is waited for. Guests' writes may be waiting for the changes that are ready.
pub(in crate::pool) const GATHER: Duration = Duration::from_millis(100);
/// The most volumes in one commit. That is about 8 MiB for each copy of the configuration, and a fence may have to wait for it.
const MOST_VOLUMES: usize = 2048;
/// A commit of this many volumes is not too large for any disk.
const FEW_VOLUMES: usize = 128;

/// The outcome for one volume. All volumes of a commit that fails share its error.
pub(super) type Outcome = Result<(), Arc<PoolError>>;

/// A change that waits for a commit. Its task owns it, so a task that is dropped takes its change out of the queue.
struct Request<D> {
    volume: Arc<Volume<D>>,
    change: Box<dyn Fn(&mut VolumeRecord) + Send + Sync>,
    outcome: Mutex<Option<Outcome>>,
    answered: Event,
}

impl<D> Request<D> {
    fn outcome(&self) -> Option<Outcome> {
        self.outcome.lock().clone()
    }

    fn answer(&self, outcome: Outcome) {
        *self.outcome.lock() = Some(outcome);
        self.answered.notify(usize::MAX);
    }
}

struct Queue<D> {
    requests: Vec<Weak<Request<D>>>,
    /// How many changes are announced and not queued yet.
    announced: usize,
    /// Until when the newest of them is waited for.
    gather_until: Duration,
    /// The most volumes in the next commit. A commit may fail because it is too large for a slow disk, so a failure halves this.
    limit: usize,
}

/// See the [module](self).
pub(super) struct SharedCommits<D> {
    queue: Mutex<Queue<D>>,
    /// Held by the task that commits for all.
    committing: async_lock::Mutex<()>,
    all_arrived: Event,
}

impl<D> Default for SharedCommits<D> {
    fn default() -> Self {
        SharedCommits {
            queue: Mutex::new(Queue {
                requests: Vec::new(),
                announced: 0,
                gather_until: Duration::ZERO,
                limit: MOST_VOLUMES,
            }),
            committing: async_lock::Mutex::default(),
            all_arrived: Event::new(),
        }
    }
}

/// A change that is being prepared. Drop it right before the change is queued.
pub(super) struct Announced<'a, D>(&'a SharedCommits<D>);

impl<D> Drop for Announced<'_, D> {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.announced -= 1;
        if queue.announced == 0 {
            self.0.all_arrived.notify(usize::MAX);
        }
    }
}

impl<D: BlockDevice> SharedCommits<D> {
    /// Says that a change will probably be queued soon.
    pub(super) fn announce(&self, now: Duration) -> Announced<'_, D> {
        let mut queue = self.queue.lock();
        queue.announced += 1;
        queue.gather_until = now.saturating_add(GATHER);
        Announced(self)
    }

    /// Waits for the changes that are announced now.
    async fn gather(&self, clock: &Clock) {
        // The tasks that were started together with this one have not run yet.
        yield_now().await;
        let arrived = self.all_arrived.listen();
        let patience = match &*self.queue.lock() {
            Queue { announced: 0, .. } => Duration::ZERO,
            queue => queue.gather_until.saturating_sub(clock.now()),
        };
        if !patience.is_zero() {
            clock.at_most(patience, arrived).await;
        }
    }

    /// The requests without an outcome, oldest first. They stay queued, because the task that commits them may be dropped.
    fn unanswered(&self) -> Vec<Arc<Request<D>>> {
        let mut queue = self.queue.lock();
        let mut requests: Vec<_> = queue.requests.iter().filter_map(Weak::upgrade).collect();
        requests.retain(|request| request.outcome().is_none());
        queue.requests = requests.iter().map(Arc::downgrade).collect();
        requests
    }

    /// Makes one commit, or tries to.
    async fn commit_some(&self, pool: &Pool<D>) {
        self.gather(&pool.clock).await;
        let mut inner = match pool.settled().await {
            Ok(inner) => inner,
            Err(error) => return answer_all(&self.unanswered(), &Err(Arc::new(error))),
        };
        let limit = self.queue.lock().limit;
        let (mut batch, mut edits, mut volumes) = (Vec::new(), Vec::new(), BTreeSet::new());
        // A second change of a volume must start from the result of the first, so it waits for the next commit.
        let requests = self.unanswered().into_iter();
        let requests = requests.filter(|request| volumes.insert(request.volume.uuid()));
        for request in requests.take(limit) {
            let edit = pool.edit(&inner, &request.volume, |record| {
                (request.change)(record);
                Ok(())
            });
            match edit {
                Ok(edit) => {
                    edits.push(edit);
                    batch.push(request);
                }
                Err(error) => request.answer(Err(Arc::new(error))),
            }
        }
        let committed = pool.commit(&mut inner, edits, Vec::new()).await;
        drop(inner);
        self.queue.lock().limit = match &committed {
            Ok(()) => MOST_VOLUMES.min(2 * limit),
            Err(PoolError::ConfigFull { .. }) => batch.len().div_ceil(2).max(1),
            Err(_) if batch.len() > FEW_VOLUMES => batch.len().div_ceil(2),
            Err(_) => limit,
        };
        match committed {
            // Some of the records may still fit. Smaller commits find out which.
            Err(PoolError::ConfigFull { .. }) if batch.len() > 1 => {}
            committed => answer_all(&batch, &committed.map_err(Arc::new)),
        }
    }
}

fn answer_all<D>(requests: &[Arc<Request<D>>], outcome: &Outcome) {
    for request in requests {
        request.answer(outcome.clone());
    }
}

impl<D: BlockDevice, Of> VolumeChange<'_, D, Of> {
    /// As [`VolumeChange::commit`], but the commit is shared with the changes of other volumes. `change` may be called again.
    pub async fn commit_shared(
        &self,
        change: impl Fn(&mut VolumeRecord) + Send + Sync + 'static,
    ) -> Outcome {
        let commits = &self.pool.keeper.commits;
        let request = Arc::new(Request {
            volume: self.volume.clone(),
            change: Box::new(change),
            outcome: Mutex::default(),
            answered: Event::new(),
        });
        commits.queue.lock().requests.push(Arc::downgrade(&request));
        loop {
            let answered = request.answered.listen();
            if let Some(outcome) = request.outcome() {
                return outcome;
            }
            let answered = async {
                answered.await;
                None
            };
            let turn = or(answered, async { Some(commits.committing.lock().await) }).await;
            if turn.is_some() && request.outcome().is_none() {
                commits.commit_some(self.pool).await;
            }
        }
    }
}
