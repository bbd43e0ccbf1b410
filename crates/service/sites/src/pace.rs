//! The limit on the rate at which the connections of one group send.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A sender that was held up may catch up by this much time.
const CREDIT: Duration = Duration::from_millis(50);
/// The most bytes that are written for one turn.
const STEP_BYTES: usize = 64 << 10;

/// When the bytes that were sent so far are paid for.
#[derive(Default)]
pub(crate) struct Pace(Mutex<Option<Instant>>);

impl Pace {
    /// When `bytes` more may be sent.
    fn reserve(&self, bytes: usize, bytes_per_second: u64, now: Instant) -> Instant {
        let mut paid = self.0.lock();
        let turn = paid
            .unwrap_or(now)
            .max(now.checked_sub(CREDIT).unwrap_or(now));
        *paid = Some(turn + Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64));
        turn
    }
}

/// Writes no faster than `rate` says at the time.
pub(crate) struct Paced<'a, W, R> {
    pub(crate) output: W,
    pub(crate) pace: &'a Pace,
    pub(crate) rate: R,
}

impl<W: Write, R: Fn() -> Option<u64>> Write for Paced<'_, W, R> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(rate) = (self.rate)() else {
            return self.output.write(bytes);
        };
        let (step, now) = (&bytes[..bytes.len().min(STEP_BYTES)], Instant::now());
        std::thread::sleep(
            self.pace
                .reserve(step.len(), rate, now)
                .saturating_duration_since(now),
        );
        self.output.write_all(step).map(|()| step.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_holds_and_a_pause_earns_little() {
        let (pace, begun) = (Pace::default(), Instant::now());
        let turns = Vec::from_iter((0..9).map(|_| pace.reserve(250, 1000, begun)));
        assert_eq!(
            (turns[0], turns[8]),
            (begun, begun + Duration::from_secs(2))
        );
        let later = begun + Duration::from_secs(60);
        assert_eq!(pace.reserve(1000, 1000, later), later - CREDIT);
        assert_eq!(
            pace.reserve(1, 1000, later),
            later - CREDIT + Duration::from_secs(1)
        );
    }
}
