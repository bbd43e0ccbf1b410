//! How long a thread without work looks for more before it sleeps.

use std::cell::Cell;
use std::time::Duration;

/// The moment for one kind of wait, and whether it was worth it lately.
pub(crate) struct Spin {
    moment: Duration,
    last_wait: Cell<Duration>,
}

impl Spin {
    pub(crate) fn new(moment: Duration) -> Self {
        Self {
            moment,
            last_wait: Cell::new(Duration::MAX),
        }
    }

    /// How long to look: only when the last wait was about as short. (About: a wait that ended a sleep includes the time that
    /// waking up takes.)
    pub(crate) fn moment(&self) -> Option<Duration> {
        (self.last_wait.get() < 2 * self.moment).then_some(self.moment)
    }

    pub(crate) fn waited(&self, time: Duration) {
        self.last_wait.set(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_looks_while_waits_are_short() {
        let moment = Duration::from_micros(50);
        let spin = Spin::new(moment);
        assert_eq!(spin.moment(), None);
        spin.waited(Duration::from_micros(99));
        assert_eq!(spin.moment(), Some(moment));
        spin.waited(Duration::from_micros(100));
        assert_eq!(spin.moment(), None);
    }

    #[test]
    fn without_a_moment_it_never_looks() {
        let spin = Spin::new(Duration::ZERO);
        spin.waited(Duration::ZERO);
        assert_eq!(spin.moment(), None);
    }
}
