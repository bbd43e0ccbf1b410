//! Computes until when the active server accepts the bytes of a tunnel. This module reads no clock.
//!
//! A tunnel expires [`EXPIRY`] after the last answered ping was *sent*, not after the answer arrived. So a standby that was
//! frozen cannot keep the tunnel alive with a late answer.

use std::collections::VecDeque;
use std::time::Duration;

/// A tunnel ends this long after the last answered ping was sent. A guest's timeout for giving up a path must be longer.
pub const EXPIRY: Duration = Duration::from_secs(2);

/// The time between two pings.
pub(super) const PING_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Ping {
    number: u64,
    sent: Duration,
    /// The number of the latest challenge at the time when the ping was sent.
    challenge: u64,
}

/// The pings of one tunnel.
#[derive(Debug)]
pub(super) struct Expiry {
    deadline: Duration,
    last_number: u64,
    unanswered: VecDeque<Ping>,
}

impl Expiry {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            deadline: now + EXPIRY,
            last_number: 0,
            unanswered: VecDeque::new(),
        }
    }

    /// The time at which the tunnel expires. An expired tunnel never recovers.
    pub(super) fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Returns the number of a ping that is sent now.
    pub(super) fn ping(&mut self, now: Duration, challenge: u64) -> u64 {
        self.last_number += 1;
        self.unanswered.push_back(Ping {
            number: self.last_number,
            sent: now,
            challenge,
        });
        self.last_number
    }

    /// Handles the answer to ping `number`. Returns the number of the latest [challenge](super::Challenges) that was made before
    /// that ping was sent. `None` if the tunnel has expired, or if `number` is not the oldest unanswered ping.
    pub(super) fn pong(&mut self, now: Duration, number: u64) -> Option<u64> {
        let is_due = now < self.deadline && self.unanswered.front()?.number == number;
        let ping = is_due.then(|| self.unanswered.pop_front())??;
        self.deadline = ping.sent + EXPIRY;
        Some(ping.challenge)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The standby freezes at some time, and answers all pings when it resumes.
        #[test]
        fn a_tunnel_outlives_a_freeze_only_if_that_was_shorter_than_the_expiry(
            frozen_ms in 0..5000_u64,
            pause_ms in 0..6000_u64,
            delay_ms in 0..400_u64,
        ) {
            let (ms, resumed_ms) = (Duration::from_millis, frozen_ms + pause_ms);
            let (mut expiry, mut answers) = (Expiry::new(Duration::ZERO), VecDeque::new());
            for now in 0..12_000 {
                if now % 500 == 0 {
                    let answered = if (frozen_ms..resumed_ms).contains(&now) { resumed_ms } else { now };
                    answers.push_back((answered + delay_ms, expiry.ping(ms(now), now)));
                }
                while answers.front().is_some_and(|(at, _)| *at <= now) {
                    let met = expiry.pong(ms(now), answers.pop_front().unwrap().1);
                    prop_assert!(met.is_none_or(|challenge| challenge + delay_ms <= now));
                }
                let accepts = ms(now) < expiry.deadline();
                if pause_ms >= 2000 && now >= frozen_ms + 2000 {
                    prop_assert!(!accepts, "at {now} ms");
                } else if pause_ms + delay_ms < 1500 {
                    prop_assert!(accepts, "at {now} ms");
                }
            }
        }
    }

    #[test]
    fn an_answer_to_no_ping_extends_nothing() {
        let (mut expiry, second) = (Expiry::new(Duration::ZERO), Duration::from_secs(1));
        assert_eq!(expiry.pong(second, 1), None);
        assert_eq!(expiry.ping(second, 7), 1);
        assert_eq!((expiry.pong(second, 2), expiry.deadline()), (None, EXPIRY));
        assert_eq!(
            (expiry.pong(second, 1), expiry.deadline()),
            (Some(7), second + EXPIRY)
        );
    }
}
