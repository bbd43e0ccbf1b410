//! Running the pieces of a job, several at a time.

use std::future::pending;
use std::ops::Range;
use std::pin::pin;

use futures_lite::future::{or, yield_now};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pool_device::device::in_background;

use super::Job;

/// How far [`Job::run`] came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ran {
    /// All of the ranges before this offset are done, and nothing after it was begun.
    pub reached: u64,
    /// All ranges are done.
    pub is_complete: bool,
}

impl Job {
    /// Cuts sorted `ranges` into pieces and runs `work` for each, under a permit and with several in flight. Pieces are cut only
    /// at multiples of `unit_bytes`. Their I/O does not count as a guest's.
    ///
    /// The first piece waits as long as necessary. No more pieces begin when `until` is ready, or when the job is paused, queued,
    /// stopped or far ahead of its rate. The caller can then save its progress, and calls this again after [`Job::ready`].
    /// Nothing is in flight when it returns.
    ///
    /// # Errors
    /// The first error of `work`.
    pub async fn run<E, F: Future<Output = Result<(), E>>>(
        &self,
        ranges: impl IntoIterator<Item = Range<u64>>,
        unit_bytes: u64,
        until: impl Future<Output = ()>,
        work: impl Fn(Range<u64>) -> F,
    ) -> Result<Ran, E> {
        let (mut until, mut in_flight) = (pin!(until), FuturesUnordered::new());
        let (mut reached, mut is_first, mut failure) = (0, true, None);
        let mut is_complete = true;
        'ranges: for range in ranges {
            reached = range.start;
            while reached < range.end {
                let size = self.chunk_bytes().next_multiple_of(unit_bytes.max(1));
                let piece = reached..range.end.min((reached / size + 1).saturating_mul(size));
                let failed = async {
                    while let Some(result) = in_flight.next().await {
                        if let Err(error) = result {
                            failure = Some(error);
                            return None;
                        }
                    }
                    pending().await
                };
                let ended = async {
                    until.as_mut().await;
                    None
                };
                let granted = async {
                    match is_first {
                        true => self.permit(piece.end - piece.start).await.ok(),
                        false => self.permit_soon(piece.end - piece.start).await,
                    }
                };
                let Some(permit) = or(failed, or(ended, granted)).await else {
                    is_complete = false;
                    break 'ranges;
                };
                (reached, is_first) = (piece.end, false);
                let work = in_background(work(piece));
                in_flight.push(async move {
                    let _permit = permit;
                    work.await
                });
                // A device that never waits must not keep the thread from its other work.
                yield_now().await;
            }
        }
        while let Some(result) = in_flight.next().await {
            failure = failure.or(result.err());
        }
        match failure {
            Some(error) => Err(error),
            None => Ok(Ran {
                reached,
                is_complete,
            }),
        }
    }
}
