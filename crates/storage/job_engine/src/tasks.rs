//! Several futures of one thread, each with a key, polled only when they were woken.

use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::task::{Context, Poll};

use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};

/// A set of tasks with at most one for each key. Dropping the set drops its tasks.
///
/// Tasks are polled in the order in which they were started or woken, so a simulation stays deterministic.
pub struct Tasks<'a, K> {
    keys: BTreeSet<K>,
    /// Each task returns its key.
    running: FuturesUnordered<LocalBoxFuture<'a, K>>,
}

impl<K> Default for Tasks<'_, K> {
    fn default() -> Self {
        Tasks {
            keys: BTreeSet::new(),
            running: FuturesUnordered::new(),
        }
    }
}

impl<'a, K: Ord + Copy + 'a> Tasks<'a, K> {
    /// Whether a task with this key is running.
    pub fn has(&self, key: &K) -> bool {
        self.keys.contains(key)
    }

    /// The number of running tasks whose key matches.
    pub fn count(&self, matches: impl Fn(&K) -> bool) -> usize {
        self.keys.iter().filter(|key| matches(key)).count()
    }

    /// Starts a task, unless one with this key is running.
    pub fn start(&mut self, key: K, future: impl Future<Output = ()> + 'a) {
        if self.keys.insert(key) {
            self.running.push(Box::pin(future.map(move |()| key)));
        }
    }

    /// Polls the tasks that were woken. Ready if a task has ended.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut ended = Poll::Pending;
        while let Poll::Ready(Some(key)) = self.running.poll_next_unpin(context) {
            self.keys.remove(&key);
            ended = Poll::Ready(());
        }
        ended
    }

    /// Runs the tasks until `until` is ready.
    pub async fn drive<T>(&mut self, until: impl Future<Output = T>) -> T {
        let mut until = std::pin::pin!(until);
        poll_fn(|context| {
            let _ = self.poll(context);
            until.as_mut().poll(context)
        })
        .await
    }

    /// Runs the tasks until one of them has ended or `until` is ready.
    pub async fn run(&mut self, until: impl Future<Output = ()>) {
        let mut until = std::pin::pin!(until);
        poll_fn(|context| {
            let ended = self.poll(context).is_ready();
            let stop = until.as_mut().poll(context).is_ready();
            if ended || stop {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use event_listener::Event;
    use futures_lite::future::{block_on, pending};

    use super::*;

    #[test]
    fn tasks_run_beside_one_another_and_only_when_they_are_woken() {
        block_on(async {
            let go = Event::new();
            let polls = Cell::new(0);
            let done = Cell::new(false);
            let mut sleeper = Box::pin(async {
                go.listen().await;
                done.set(true);
            });
            let mut tasks = Tasks::default();
            tasks.start(
                1,
                poll_fn(|context| {
                    polls.set(polls.get() + 1);
                    sleeper.as_mut().poll(context)
                }),
            );
            tasks.start(2, pending());
            // A second one of a key is not started.
            tasks.start(2, async { unreachable!("started twice") });
            for key in 3..10 {
                tasks.start(key, async {});
                tasks.run(pending()).await;
                assert!(!tasks.has(&key));
            }
            assert_eq!(polls.get(), 1, "what was not woken is not polled");
            tasks.run(async {}).await;
            assert_eq!(tasks.count(|_| true), 2);
            go.notify(1);
            tasks.run(pending()).await;
            assert!(done.get() && !tasks.has(&1) && tasks.has(&2));
        });
    }
}
