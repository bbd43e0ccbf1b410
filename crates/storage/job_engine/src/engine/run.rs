//! Cutting the ranges of a job into pieces of the size that its pace allows.

use std::cell::Cell;
use std::convert::identity;
use std::ops::Range;
use std::pin::pin;

use futures_lite::future::{or, yield_now};
use futures_util::stream;
use pool_device::device::in_background;

use super::Job;
use crate::pieces::{InFlight, run_pieces};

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
        let (reached, is_complete, is_first) =
            (&Cell::new(0_u64), &Cell::new(false), &Cell::new(true));
        let (until, work) = (pin!(until), &work);
        let start = (ranges.into_iter(), 0_u64, until);
        let pieces = stream::unfold(start, |(mut ranges, mut end, mut until)| async move {
            if !is_first.get() {
                // A device that never waits must not keep the thread from its other work.
                yield_now().await;
            }
            while reached.get() >= end {
                let Some(range) = ranges.next() else {
                    is_complete.set(true);
                    return None;
                };
                reached.set(range.start);
                end = range.end;
            }
            let from = reached.get();
            let size = self.chunk_bytes().next_multiple_of(unit_bytes.max(1));
            let to = end.min((from / size + 1).saturating_mul(size));
            let ended = async {
                until.as_mut().await;
                None
            };
            let granted = async {
                match is_first.replace(false) {
                    true => self.permit(to - from).await.ok(),
                    false => self.permit_soon(to - from).await,
                }
            };
            let permit = or(ended, granted).await?;
            reached.set(to);
            let piece = async move {
                let _permit = permit;
                in_background(work(from..to)).await.map(|()| true)
            };
            Some((piece, (ranges, end, until)))
        });
        // The permits limit the pieces in flight.
        run_pieces(InFlight::AnyOrder(usize::MAX), pieces, identity).await?;
        Ok(Ran {
            reached: reached.get(),
            is_complete: is_complete.get(),
        })
    }
}
