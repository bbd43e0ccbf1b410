//! Clocks of computers: none is right, and none runs as fast as another one.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use super::SimWorld;
use crate::{TimeSource, Wait};

/// How the clock of a computer differs from the time of the world.
#[derive(Clone, Copy, Debug)]
pub(super) struct Skew {
    /// What it shows at the beginning of the world.
    ahead: Duration,
    /// How much it goes on while a second passes, in thousandths.
    pace: u32,
}

const RIGHT: u32 = 1000;
/// More than is lost when times are rounded.
const ROUNDED: Duration = Duration::from_nanos(3);

impl Default for Skew {
    fn default() -> Self {
        Skew {
            ahead: Duration::ZERO,
            pace: RIGHT,
        }
    }
}

impl Skew {
    pub(super) fn new(ahead: Duration, pace: u32) -> Self {
        Skew { ahead, pace }
    }

    /// What it shows at a moment of the world.
    pub(super) fn shows(self, moment: Duration) -> Duration {
        self.ahead + moment * self.pace / RIGHT
    }

    /// How long it really takes until it has gone on by `duration`: never a moment less, or who waits for a time would wait
    /// again.
    pub(super) fn lasts(self, duration: Duration) -> Duration {
        match self.pace {
            RIGHT => duration,
            pace => duration * RIGHT / pace + ROUNDED,
        }
    }
}

impl TimeSource for SimWorld {
    fn now(&self) -> Duration {
        self.time()
    }

    fn sleep(&self, duration: Duration) -> Wait<'_> {
        Box::pin(async move {
            let until = self.inner.lock().now + self.skew.lasts(duration);
            Sleep {
                world: self,
                until,
                number: None,
            }
            .await;
        })
    }

    fn detach(&self, task: Wait<'static>) {
        super::spawn(task);
    }
}

/// Wakes up at a moment of the world's clock.
struct Sleep<'a> {
    world: &'a SimWorld,
    until: Duration,
    number: Option<u64>,
}

impl Future for Sleep<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let world = self.world;
        let mut inner = world.inner.lock();
        if inner.now >= self.until {
            return Poll::Ready(());
        }
        let until = self.until;
        let number = *self.number.get_or_insert_with(|| inner.add_sleeper(until));
        if inner.scheduled {
            inner.sleepers.insert(number, Some(context.waker().clone()));
        } else {
            // Nobody knows whether anything else could run: time goes on a little at each look.
            inner.now += Duration::from_millis(1);
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Drop for Sleep<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.world.inner.lock().sleepers.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_waited_has_waited_long_enough() {
        for pace in 900..1100 {
            let clock = Skew::new(Duration::from_secs(7), pace);
            for nanos in [0, 1, 2, 999, 1_000_001, 250_000_000] {
                let (moment, wait) = (Duration::from_nanos(nanos * 3), Duration::from_nanos(nanos));
                let after = clock.shows(moment + clock.lasts(wait));
                assert!(after >= clock.shows(moment) + wait, "{pace} {nanos}");
            }
        }
    }
}
