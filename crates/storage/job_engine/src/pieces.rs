//! The loop that keeps several pieces of a job in flight. Resyncs, repairs, verifications, moves and replication all use it.
//!
//! A piece that has begun always runs to its end, because a write or a repair must not be dropped halfway.
//!
//! A piece holds its [permit](crate::Pace::permit) only while it uses this pool's disks. It waits for the permit before it
//! takes a lock, and drops the permit before it waits for another site. So two jobs cannot wait for each other.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, ready};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, Stream, StreamExt};

/// The most pieces that have begun and whose results were not noted yet. It is at least one.
#[derive(Clone, Copy, Debug)]
pub enum InFlight {
    /// Each result is noted when its piece ends.
    AnyOrder(usize),
    /// The results are noted in the order of the pieces, so a slow piece holds up the others.
    InOrder(usize),
}

/// Runs `pieces`, and gives each result to `note`. No more pieces begin after `note` has returned false or an error, but it still
/// gets the results of those in flight. Returns whether `note` has always returned true.
///
/// # Errors
/// The first error of `note`.
pub async fn run_pieces<F: Future, E>(
    in_flight: InFlight,
    pieces: impl Stream<Item = F>,
    mut note: impl FnMut(F::Output) -> Result<bool, E>,
) -> Result<bool, E> {
    let (InFlight::AnyOrder(most) | InFlight::InOrder(most)) = in_flight;
    let mut pieces = pin!(pieces);
    let (mut running, mut results) = (FuturesUnordered::new(), BTreeMap::new());
    let (mut begun, mut noted) = (0_usize, 0_usize);
    let (mut has_more, mut is_stopped, mut failure) = (true, false, None::<E>);
    let numbered = |number: usize, piece: F| piece.map(move |result| (number, result));
    poll_fn(|context| {
        loop {
            while let Poll::Ready(Some((number, result))) = running.poll_next_unpin(context) {
                let is_ordered = matches!(in_flight, InFlight::InOrder(_));
                results.insert(if is_ordered { number } else { noted }, result);
                while let Some(result) = results.remove(&noted) {
                    noted += 1;
                    let answer = note(result);
                    is_stopped |= !matches!(answer, Ok(true));
                    failure = failure.take().or(answer.err());
                }
            }
            if !has_more || is_stopped || begun - noted >= most.max(1) {
                return if begun == noted {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                };
            }
            match ready!(pieces.as_mut().poll_next(context)) {
                Some(piece) => {
                    running.push(numbered(begun, piece));
                    begun += 1;
                }
                None => has_more = false,
            }
        }
    })
    .await;
    failure.map_or(Ok(!is_stopped), Err)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use block::simulation::SimWorld;
    use futures_util::stream;

    use super::*;

    type Answer = Result<bool, u64>;

    /// Runs pieces that take 50, 10, 20 and 30 seconds. Returns those times as they were noted.
    fn run(in_flight: InFlight, answer: fn(u64) -> Answer) -> (Vec<u64>, Answer) {
        let world = SimWorld::seeded(1);
        let (clock, mut noted) = (&world.clock(), Vec::new());
        let pieces = stream::iter([50, 10, 20, 30]).map(|seconds| async move {
            clock.sleep(Duration::from_secs(seconds)).await;
            seconds
        });
        let result = world.run(run_pieces(in_flight, pieces, |seconds| {
            noted.push(seconds);
            answer(seconds)
        }));
        (noted, result)
    }

    #[test]
    fn results_are_noted_in_the_order_that_was_asked_for() {
        assert_eq!(
            run(InFlight::AnyOrder(2), |_| Ok(true)),
            (vec![10, 20, 50, 30], Ok(true))
        );
        assert_eq!(
            run(InFlight::InOrder(2), |_| Ok(true)),
            (vec![50, 10, 20, 30], Ok(true))
        );
    }

    #[test]
    fn after_a_stop_or_an_error_only_the_pieces_in_flight_end() {
        assert_eq!(
            run(InFlight::AnyOrder(2), |seconds| Ok(seconds != 10)),
            (vec![10, 50], Ok(false))
        );
        assert_eq!(run(InFlight::AnyOrder(2), Err), (vec![10, 50], Err(10)));
    }
}
