//! Lets other threads ask whether the standby of a tunnel is still there.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use event_listener::Event;

/// Requests to prove that one standby is alive, numbered from 1. The standby *meets* a challenge by answering a ping that was
/// sent after the challenge was made.
#[derive(Debug, Default)]
pub struct Challenges {
    latest: AtomicU64,
    met: AtomicU64,
    pub(super) asked: Event,
    answered: Event,
}

impl Challenges {
    /// Makes the tunnel send a ping at once. Returns the number of the challenge.
    pub fn ask(&self) -> u64 {
        let number = self.latest.fetch_add(1, SeqCst) + 1;
        self.asked.notify(usize::MAX);
        number
    }

    /// Waits until the standby has met a challenge. That never happens once the tunnel has ended.
    pub async fn met(&self, number: u64) {
        loop {
            let answered = self.answered.listen();
            if self.met.load(SeqCst) >= number {
                return;
            }
            answered.await;
        }
    }

    pub(super) fn latest(&self) -> u64 {
        self.latest.load(SeqCst)
    }

    /// Notes that the standby has met all challenges up to `number`.
    pub(super) fn note_met(&self, number: u64) {
        if self.met.fetch_max(number, SeqCst) < number {
            self.answered.notify(usize::MAX);
        }
    }
}
