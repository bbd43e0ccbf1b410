//! The clock, and futures that wait for a time.

use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use block::{Clock, TimeSource, Wait};

use crate::executor::Core;
use crate::pool::Pool;
use crate::timers::SECOND;

/// Time since some fixed moment of this process.
pub fn now() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// The clock of all reactors: it shows [`now`].
pub fn clock() -> Clock {
    Clock::new(ReactorTime)
}

struct ReactorTime;

impl TimeSource for ReactorTime {
    fn now(&self) -> Duration {
        now()
    }

    fn sleep(&self, duration: Duration) -> Wait<'_> {
        Box::pin(async move { sleep(duration).await })
    }

    fn pause(&self) -> Wait<'_> {
        Box::pin(Pause::default())
    }

    fn detach(&self, task: Wait<'static>) {
        crate::executor::spawn_detached(task);
    }

    fn compute(&self, work: Box<dyn FnOnce() + Send>) -> Wait<'_> {
        // The threads of a runtime may all be waiting for disks.
        static PROCESSORS: LazyLock<Pool> = LazyLock::new(|| {
            Pool::new(
                "compute",
                std::thread::available_parallelism().map_or(1, usize::from),
            )
        });
        Box::pin(async { drop(PROCESSORS.run(work).await) })
    }
}

/// A future that is ready after one to two seconds. Costs less than [`Sleep`], for those who will hardly ever wait to the
/// end. Belongs to the reactor that polled it first.
#[must_use = "does nothing unless awaited"]
#[derive(Default)]
pub(crate) struct Pause {
    /// With the turn it began in, and its place among those of that turn.
    timer: Option<(Rc<Core>, u64, usize)>,
}

impl Future for Pause {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let waker = context.waker();
        match &self.timer {
            None => {
                let core = Core::expect();
                let mut pauses = core.timers().pauses.borrow_mut();
                pauses.end.get_or_insert_with(|| Instant::now() + SECOND);
                let (turn, place) = (pauses.turn, pauses.young.insert(waker.clone()));
                drop(pauses);
                self.timer = Some((core, turn, place));
            }
            Some((core, turn, place)) => match core.timers().pauses.borrow_mut().of(*turn) {
                None => return Poll::Ready(()),
                Some(waiting) => waiting[*place].clone_from(waker),
            },
        }
        Poll::Pending
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some((core, turn, place)) = self.timer.take() {
            let mut pauses = core.timers().pauses.borrow_mut();
            let waker = pauses.of(turn).map(|waiting| waiting.remove(place));
            drop(pauses);
            drop(waker);
        }
    }
}

/// A future that is ready at a point in time. Belongs to the reactor that polled it first.
#[must_use = "does nothing unless awaited"]
pub struct Sleep {
    deadline: Instant,
    timer: Option<(Rc<Core>, u64)>,
    /// Made a moment ago with time to go: the clock need not be read again.
    is_new: bool,
}

impl Sleep {
    /// When it is ready.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    #[inline]
    fn disarm(&mut self) {
        if let Some((core, id)) = self.timer.take() {
            let waker = core
                .timers()
                .waiting
                .borrow_mut()
                .remove(&(self.deadline, id));
            drop(waker);
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if !std::mem::take(&mut self.is_new) && Instant::now() >= self.deadline {
            self.disarm();
            return Poll::Ready(());
        }
        let deadline = self.deadline;
        match &self.timer {
            None => {
                let core = Core::expect();
                let id = core.timers().insert(deadline, context.waker().clone());
                self.timer = Some((core, id));
            }
            Some((core, id)) => {
                let mut waiting = core.timers().waiting.borrow_mut();
                let old = waiting.insert((deadline, *id), context.waker().clone());
                drop(waiting);
                drop(old);
            }
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.disarm();
    }
}

/// Waits for `duration`.
pub fn sleep(duration: Duration) -> Sleep {
    let mut sleep = sleep_until(Instant::now() + duration);
    sleep.is_new = !duration.is_zero();
    sleep
}

/// Waits until `deadline`.
pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep {
        deadline,
        timer: None,
        is_new: false,
    }
}

/// The time of a [`timeout`] ran out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Gives the result of `future`, or [`Elapsed`] (and drops it) when that takes longer than `duration`. A future
/// that is ready wins over a deadline that has passed.
pub async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    let mut sleep = pin!(sleep(duration));
    std::future::poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        sleep.as_mut().poll(context).map(|()| Err(Elapsed))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, block_on};

    /// Timers that are dropped leave nothing behind that would fire or hold a task.
    #[test]
    fn dropped_timers_are_forgotten() {
        let hour = Duration::from_secs(3600);
        let count = || Core::expect().timers().waiting.borrow().len();
        let test = async move {
            let mut sleeps: Vec<Sleep> = (0..100).map(|_| sleep(hour)).collect();
            for sleep in &mut sleeps {
                assert_eq!(futures_lite::future::poll_once(sleep).await, None);
            }
            assert_eq!(count(), 100);
            drop(sleeps);
            assert_eq!(count(), 0);
            let quick = async {
                crate::yield_now().await;
                count()
            };
            assert_eq!(timeout(hour, quick).await, Ok(1));
            assert_eq!(count(), 0);
        };
        block_on(&Config::default(), test).unwrap();
    }

    #[test]
    fn a_pause_wakes_and_one_that_is_given_up_leaves_nothing() {
        let config = Config {
            reactors: 1,
            ..Config::default()
        };
        let waited = block_on(&config, async {
            let given_up = futures_lite::future::poll_once(Pause::default()).await;
            assert_eq!(given_up, None);
            assert!(Core::expect().timers().pauses.borrow().young.is_empty());
            let start = Instant::now();
            Pause::default().await;
            start.elapsed()
        });
        assert!(waited.unwrap() >= SECOND);
    }
}
