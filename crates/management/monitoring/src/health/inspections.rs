//! Lets the health check answer even while the pool hangs.
//!
//! Inspecting the pool takes its locks, and a change that waits for frozen devices holds those locks. So a dedicated thread
//! inspects the pool, and callers wait for its result only for a limited time.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// The results of a thread that inspects on request.
#[derive(Debug)]
pub struct Inspections<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

#[derive(Debug)]
struct State<T> {
    /// The number of the latest inspection that was requested. Inspections are numbered from 1.
    wanted: u64,
    begun: u64,
    ended: u64,
    /// When the running inspection began, if one is running.
    running_since: Option<Instant>,
    last: Option<T>,
    is_stopped: bool,
}

/// The answer to a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Inspected<T> {
    /// The result of an inspection that began after the request.
    Fresh(T),
    /// The current inspection has been running for this long. The second field is the result of the previous inspection, if any.
    Late(Duration, Option<T>),
    /// The thread was stopped.
    Stopped,
}

impl<T> Default for Inspections<T> {
    fn default() -> Self {
        Self {
            state: Mutex::new(State {
                wanted: 0,
                begun: 0,
                ended: 0,
                running_since: None,
                last: None,
                is_stopped: false,
            }),
            changed: Condvar::new(),
        }
    }
}

impl<T: Clone> Inspections<T> {
    /// Requests an inspection, and waits for it. It gives up when a single inspection has taken `patience`.
    pub fn ask(&self, patience: Duration) -> Inspected<T> {
        let asked = Instant::now();
        let mut state = self.state.lock();
        let number = state.begun + 1;
        state.wanted = number;
        self.changed.notify_all();
        loop {
            if let Some(result) = state.last.as_ref().filter(|_| state.ended >= number) {
                return Inspected::Fresh(result.clone());
            }
            if state.is_stopped {
                return Inspected::Stopped;
            }
            let since = state.running_since.unwrap_or(asked);
            if since.elapsed() >= patience && state.running_since.is_some() {
                return Inspected::Late(since.elapsed(), state.last.clone());
            }
            match state.running_since {
                Some(since) => drop(self.changed.wait_until(&mut state, since + patience)),
                None => self.changed.wait(&mut state),
            }
        }
    }

    /// Runs `inspect` for each request until [`Inspections::stop`]. Requests that arrive together share one inspection.
    pub fn serve(&self, mut inspect: impl FnMut() -> T) {
        let mut state = self.state.lock();
        while !state.is_stopped {
            if state.wanted == state.begun {
                self.changed.wait(&mut state);
                continue;
            }
            state.begun = state.wanted;
            state.running_since = Some(Instant::now());
            self.changed.notify_all();
            let result = parking_lot::MutexGuard::unlocked(&mut state, &mut inspect);
            state.last = Some(result);
            state.ended = state.begun;
            state.running_since = None;
            self.changed.notify_all();
        }
    }

    /// Ends [`Inspections::serve`] after the inspection that is running.
    pub fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn an_inspection_that_hangs_gives_the_last_result_and_a_later_one_is_fresh() {
        const LONG: Duration = Duration::from_secs(600);
        let inspections = Inspections::default();
        let (results, next) = channel();
        std::thread::scope(|scope| {
            let inspections = &inspections;
            scope.spawn(move || inspections.serve(|| next.recv().unwrap()));
            results.send(1).unwrap();
            assert_eq!(inspections.ask(LONG), Inspected::Fresh(1));
            let late = inspections.ask(Duration::from_millis(1));
            assert!(matches!(late, Inspected::Late(_, Some(1))), "{late:?}");
            // The inspection that hung began before this request, so its result does not count.
            results.send(2).unwrap();
            results.send(3).unwrap();
            assert_eq!(inspections.ask(LONG), Inspected::Fresh(3));
            inspections.stop();
        });
        assert_eq!(inspections.ask(LONG), Inspected::Stopped);
    }
}
