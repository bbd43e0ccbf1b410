//! The time of those who wait for devices: the reactors' in the daemon, a virtual one in simulations.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// A wait, driven by the thread that polls it. Its time counts from the first poll.
pub type Wait<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Where a [`Clock`] has its time from.
pub trait TimeSource: Send + Sync + 'static {
    /// See [`Clock::now`].
    fn now(&self) -> Duration;

    /// See [`Clock::sleep`].
    fn sleep(&self, duration: Duration) -> Wait<'_>;

    /// See [`Clock::pause`].
    fn pause(&self) -> Wait<'_> {
        self.sleep(Duration::from_secs(1))
    }

    /// See [`Clock::detach`].
    fn detach(&self, task: Wait<'static>);

    /// See [`Clock::compute`]. A simulation has one thread, and only lets its other tasks run first.
    fn compute(&self, work: Box<dyn FnOnce() + Send>) -> Wait<'_> {
        Box::pin(async {
            futures_lite::future::yield_now().await;
            work();
        })
    }
}

/// The clock of the runtime that drives devices. Clones show the same time.
#[derive(Clone)]
pub struct Clock(Arc<dyn TimeSource>);

impl Clock {
    /// The clock that shows the time of `source`.
    pub fn new(source: impl TimeSource) -> Self {
        Clock(Arc::new(source))
    }

    /// Time since some fixed moment; it never goes back.
    #[inline]
    pub fn now(&self) -> Duration {
        self.0.now()
    }

    /// Waits for `duration`.
    pub fn sleep(&self, duration: Duration) -> Wait<'_> {
        self.0.sleep(duration)
    }

    /// Waits for a second or two. For those who will hardly ever wait to the end: it costs less to begin and to give up.
    pub fn pause(&self) -> Wait<'_> {
        self.0.pause()
    }

    /// Runs a future to its end as a task of this thread. Nobody waits for it.
    pub fn detach(&self, task: Wait<'static>) {
        self.0.detach(task);
    }

    /// Runs `work` on another processor, and returns its result. The work must not wait for a device.
    ///
    /// # Panics
    /// If `work` does.
    pub async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (report, result) = std::sync::mpsc::channel();
        self.0
            .compute(Box::new(move || drop(report.send(work()))))
            .await;
        result.try_recv().expect("a computation has panicked")
    }

    /// Waits for anything for at most `limit`; `None` when it was given up. What is ready at once sets no timer.
    pub async fn at_most<T>(&self, limit: Duration, waiting: impl Future<Output = T>) -> Option<T> {
        let done = async { Some(waiting.await) };
        let given_up = async {
            self.sleep(limit).await;
            None
        };
        futures_lite::future::or(done, given_up).await
    }
}
