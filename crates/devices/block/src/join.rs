//! Running several futures of one task together.
//!
//! [`futures_util::future::join_all`] does the work. It keeps a few futures in one allocation and polls them in turn, which
//! is fastest for the copies of one write. With many futures, it polls only those that were woken.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{self, FutureExt, LocalBoxFuture};

/// Runs all futures together and returns their results in the same order.
pub async fn join_all<'a, T>(futures: impl IntoIterator<Item = LocalBoxFuture<'a, T>>) -> Vec<T> {
    // The library treats an iterator of unknown length as a long one, and then allocates for each future.
    future::join_all(Vec::from_iter(futures)).await
}

/// A boxed future, to be given to [`join_all`].
pub fn boxed<'a, T>(future: impl Future<Output = T> + 'a) -> Pin<Box<dyn Future<Output = T> + 'a>> {
    Box::pin(future)
}

/// Runs all futures together until all have ended or a time limit is reached. Futures that are still running then are
/// dropped, and their result is `None`.
///
/// `patience` sets the limit from the results so far, with `None` for no limit. It is called at the start, and again
/// whenever there are new results. The limit counts from that call. If the answer is the same as before, the earlier limit
/// keeps running.
pub async fn join_with_patience<'a, T, S: Future<Output = ()>>(
    futures: impl IntoIterator<Item = LocalBoxFuture<'a, T>>,
    patience: impl Fn(&[Option<T>]) -> Option<Duration>,
    sleep: impl Fn(Duration) -> S,
) -> Vec<Option<T>> {
    let futures = Vec::from_iter(futures);
    let results = RefCell::new(Vec::from_iter(futures.iter().map(|_| None)));
    let ask_again = Cell::new(true);
    {
        let (results, ask_again) = (&results, &ask_again);
        let mut all = future::join_all(futures.into_iter().enumerate().map(|(index, future)| {
            future.map(move |result| {
                results.borrow_mut()[index] = Some(result);
                ask_again.set(true);
            })
        }));
        let mut limit = None;
        let mut timer = pin!(None);
        poll_fn(|context| {
            if all.poll_unpin(context).is_ready() {
                return Poll::Ready(());
            }
            if ask_again.take() {
                let new_limit = patience(&results.borrow());
                if new_limit != limit {
                    limit = new_limit;
                    timer.set(limit.map(&sleep));
                }
            }
            match timer.as_mut().as_pin_mut() {
                Some(timer) => timer.poll(context),
                None => Poll::Pending,
            }
        })
        .await;
    }
    results.into_inner()
}

#[cfg(test)]
mod tests {
    use event_listener::Event;
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    /// Futures that each return their index when their event is notified, and count how often they are polled.
    fn waiting<'a>(events: &[Event], polls: &'a Cell<usize>) -> Vec<LocalBoxFuture<'a, usize>> {
        let futures = events.iter().enumerate().map(|(index, event)| {
            let mut listener = event.listen();
            boxed(poll_fn(move |context| {
                polls.set(polls.get() + 1);
                listener.poll_unpin(context).map(|()| index)
            }))
        });
        futures.collect()
    }

    #[test]
    fn a_large_join_polls_only_what_was_woken_and_keeps_the_order() {
        let events: Vec<_> = (0..1000).map(|_| Event::new()).collect();
        let polls = Cell::new(0);
        let mut all = pin!(join_all(waiting(&events, &polls)));
        for event in events.iter().rev() {
            assert_eq!(block_on(poll_once(&mut all)), None);
            event.notify(1);
        }
        assert_eq!(block_on(all), Vec::from_iter(0..1000));
        assert_eq!(polls.get(), 2000);
    }

    #[test]
    fn the_time_limit_restarts_only_when_it_changes() {
        for count in [4, 100] {
            let events: Vec<_> = (0..count).map(|_| Event::new()).collect();
            let (polls, timers, expired) = (Cell::new(0), RefCell::new(Vec::new()), Event::new());
            let mut all = pin!(join_with_patience(
                waiting(&events, &polls),
                |results| {
                    let has_quorum = results.iter().flatten().count() >= 2;
                    Some(Duration::from_secs(if has_quorum { 1 } else { 30 }))
                },
                |limit| {
                    timers.borrow_mut().push(limit.as_secs());
                    expired.listen()
                },
            ));
            assert_eq!(block_on(poll_once(&mut all)), None);
            for (index, started) in [(3, vec![30]), (1, vec![30, 1]), (2, vec![30, 1])] {
                events[index].notify(1);
                assert_eq!(block_on(poll_once(&mut all)), None);
                assert_eq!(*timers.borrow(), started);
            }
            expired.notify(usize::MAX);
            let expected = (0..count).map(|index| (1..=3).contains(&index).then_some(index));
            assert_eq!(block_on(all), Vec::from_iter(expected));
        }
    }
}
