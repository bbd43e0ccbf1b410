//! Group commit: callers that wait for a flush while one is under way share the next.

use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use event_listener::Event;

#[derive(Debug, Default)]
struct State {
    /// Flushes begun; the one under way, if any, has this number.
    started: u64,
    running: bool,
    /// The last flush that succeeded.
    succeeded: u64,
    /// A failure; final.
    failed: Option<(io::ErrorKind, String)>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Event,
}

/// The flushes of one device, one at a time.
#[derive(Clone, Default)]
pub struct GroupFlush(Arc<Shared>);

/// One flush. It belongs to whoever makes the call that can lose its outcome, not to who waits for it: a kernel tells of a
/// lost write once, and when the one who asked has given up, the others must still learn of it. The flush is over when this
/// is dropped.
#[derive(Debug)]
pub struct Turn {
    shared: Arc<Shared>,
    number: u64,
    /// `None` when it was not tried.
    outcome: Option<io::Result<()>>,
}

impl Turn {
    /// Whether none has succeeded before.
    pub fn is_first(&self) -> bool {
        self.shared.lock().succeeded == 0
    }

    /// Notes how it ended.
    pub fn note<E: Into<io::Error>>(&mut self, outcome: Result<(), E>) {
        self.outcome = Some(outcome.map_err(E::into));
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        {
            let mut state = self.shared.lock();
            state.running = false;
            match self.outcome.take() {
                Some(Ok(())) => state.succeeded = self.number,
                Some(Err(error)) => state.failed = Some((error.kind(), error.to_string())),
                None => {}
            }
        }
        self.shared.changed.notify(usize::MAX);
    }
}

/// What a caller does next.
enum Next {
    Return(io::Result<()>),
    Wait,
    Flush(Turn),
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // The state is right at every point.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GroupFlush {
    /// Returns when a flush that began after this call has ended. `flush` is called by one of the callers that wait
    /// together. When that one leaves, the flush goes on, and the next begins when it has ended.
    ///
    /// # Errors
    /// That of `flush`. After one that was noted nothing is tried any more.
    pub async fn run<F>(&self, flush: impl FnOnce(Turn) -> F) -> io::Result<()>
    where
        F: Future<Output = io::Result<()>>,
    {
        self.run_from(self.next_number(), flush).await
    }

    /// The number of the next flush that begins. It covers the writes that have ended by now.
    #[inline]
    pub fn next_number(&self) -> u64 {
        self.0.lock().started + 1
    }

    /// Whether a failure was noted.
    pub fn has_failed(&self) -> bool {
        self.0.lock().failed.is_some()
    }

    /// Notes that a flush has failed which was a part of a write.
    pub fn fail(&self, error: &io::Error) {
        self.0
            .lock()
            .failed
            .get_or_insert_with(|| (error.kind(), error.to_string()));
    }

    /// As [`GroupFlush::run`], but the flush with the number `needed` is enough, even if it has begun or ended already.
    ///
    /// # Errors
    /// Those of [`GroupFlush::run`].
    pub async fn run_from<F>(&self, needed: u64, flush: impl FnOnce(Turn) -> F) -> io::Result<()>
    where
        F: Future<Output = io::Result<()>>,
    {
        let mut listener = None;
        loop {
            match (self.next(needed), listener.take()) {
                (Next::Return(result), _) => return result,
                (Next::Flush(turn), _) => return flush(turn).await,
                (Next::Wait, Some(changed)) => changed.await,
                // It may have ended before anybody listened.
                (Next::Wait, None) => listener = Some(self.0.changed.listen()),
            }
        }
    }

    /// Begins a flush for a caller that cannot wait. `None` while another one is under way, and after a failure.
    pub fn begin_now(&self) -> Option<Turn> {
        match self.next(u64::MAX) {
            Next::Flush(turn) => Some(turn),
            Next::Return(_) | Next::Wait => None,
        }
    }

    fn next(&self, needed: u64) -> Next {
        let mut state = self.0.lock();
        if let Some((kind, cause)) = &state.failed {
            let problem = format!("an earlier flush failed ({cause}); written data may be lost");
            return Next::Return(Err(io::Error::new(*kind, problem)));
        }
        if state.succeeded >= needed {
            return Next::Return(Ok(()));
        }
        if state.running {
            return Next::Wait;
        }
        state.running = true;
        state.started += 1;
        Next::Flush(Turn {
            shared: self.0.clone(),
            number: state.started,
            outcome: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once, yield_now};

    use super::*;

    /// What a flush does that ends at once.
    async fn end(mut turn: Turn, outcome: Result<(), io::ErrorKind>) -> io::Result<()> {
        turn.note(outcome);
        outcome.map_err(io::Error::from)
    }

    /// Callers that come while a flush is under way wait for one more, and share it.
    #[test]
    fn callers_share_one_flush_that_starts_after_their_calls() {
        block_on(async {
            let group = GroupFlush::default();
            let calls = Cell::new(0u32);
            let gate = Cell::new(false);
            let (calls, gate) = (&calls, &gate);
            let device = |turn| async move {
                calls.set(calls.get() + 1);
                while !gate.get() {
                    yield_now().await;
                }
                end(turn, Ok(())).await
            };
            let mut first = pin!(group.run(device));
            assert!(poll_once(&mut first).await.is_none());
            let mut second = pin!(group.run(device));
            let mut third = pin!(group.run(device));
            assert!(poll_once(&mut second).await.is_none());
            assert!(poll_once(&mut third).await.is_none());
            assert_eq!(calls.get(), 1);
            gate.set(true);
            first.await.unwrap();
            second.await.unwrap();
            third.await.unwrap();
            assert_eq!(calls.get(), 2, "the second and third shared one");
        });
    }

    /// After a failure there is no success, whoever asks.
    #[test]
    fn failure_is_final() {
        block_on(async {
            let group = GroupFlush::default();
            group.run(|turn| end(turn, Ok(()))).await.unwrap();
            let full = io::ErrorKind::StorageFull;
            let failed = group.run(|turn| end(turn, Err(full))).await;
            assert_eq!(failed.unwrap_err().kind(), full);
            let later = group.run(|_| async { panic!("must not be tried") }).await;
            let later = later.unwrap_err();
            assert_eq!(later.kind(), full);
            assert!(later.to_string().contains("an earlier flush failed"));
        });
    }

    /// A caller that leaves in the middle of its flush leaves the kernel's call under way. Others wait for its end: they
    /// begin one of their own, or learn that it failed.
    #[test]
    fn how_a_flush_ended_that_was_given_up_is_told_to_the_next() {
        block_on(async {
            for outcome in [Ok(()), Err(io::ErrorKind::Other)] {
                let group = GroupFlush::default();
                let under_way = Cell::new(None);
                {
                    let mut forever = pin!(group.run(|turn| {
                        under_way.set(Some(turn));
                        std::future::pending()
                    }));
                    assert!(poll_once(&mut forever).await.is_none());
                }
                let begun = Cell::new(0);
                let mut waiting = pin!(group.run(|turn| {
                    begun.set(begun.get() + 1);
                    end(turn, Ok(()))
                }));
                for _ in 0..3 {
                    let told = poll_once(&mut waiting).await;
                    assert!(told.is_none(), "told before the first has ended");
                }
                assert_eq!(begun.get(), 0);
                let mut turn = under_way.take().unwrap();
                turn.note(outcome);
                drop(turn);
                assert_eq!(waiting.await.is_ok(), outcome.is_ok());
                assert_eq!(begun.get(), u32::from(outcome.is_ok()));
            }
        });
    }

    /// Where the flush goes with its caller, the next one begins at once.
    #[test]
    fn a_cancelled_leader_hands_the_lead_on() {
        block_on(async {
            let group = GroupFlush::default();
            let mut leader = Box::pin(group.run(|turn| async move {
                let _turn = turn;
                std::future::pending().await
            }));
            assert!(poll_once(&mut leader).await.is_none());
            let mut waiter = pin!(group.run(|turn| end(turn, Ok(()))));
            assert!(poll_once(&mut waiter).await.is_none());
            drop(leader);
            waiter.await.unwrap();
        });
    }

    /// An error of our own, or a call that was taken back before it began, says nothing about the device.
    #[test]
    fn what_was_not_tried_is_not_final() {
        block_on(async {
            let group = GroupFlush::default();
            let refused = group.run(|_| async { Err(io::ErrorKind::Unsupported.into()) });
            assert!(refused.await.is_err());
            group.run(|turn| end(turn, Ok(()))).await.unwrap();
        });
    }
}
