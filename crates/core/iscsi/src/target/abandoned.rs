//! Sessions that their initiator has given up.
//!
//! An initiator that reconnects with the same ISID ends its old session by that login (session reinstatement, RFC 7143 6.3.5).
//! libiscsi, which QEMU uses, picks a new random ISID at every reconnect. Its old session therefore stays open here, and the old
//! socket can still deliver a write that the initiator has since repeated and overwritten. Two rules prevent that:
//!
//! - QEMU pings every 5 s, and reconnects 15 s after the first ping without an answer. A session with such an ISID that pings
//!   at that interval ends after [`SILENCE_LIMIT`] without a byte. The clock is checked before new bytes are parsed.
//! - The application [challenges](Connection::challenge) the older sessions of an initiator that logs in again. A challenged
//!   session delivers no commands until it answers a ping that was sent after the new login. A closed socket never does.

use std::time::{Duration, Instant};

use super::connection::{Connection, Phase};
use super::event::{CloseReason, Event};
use super::task::{Stage, Task};

/// How long a session that pings like QEMU may be silent.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(12);

/// The times between two pings that count as QEMU's interval of 5 s.
const PING_INTERVAL: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(4)..=Duration::from_secs(7);

/// Whether an ISID has the type "random" (RFC 7143 11.12.5).
pub fn is_random_isid(isid: [u8; 6]) -> bool {
    isid[0] >> 6 == 0b10
}

/// Whether an ISID has the form that libiscsi picks: 24 random bits and the qualifier 0.
pub fn is_libiscsi_isid(isid: [u8; 6]) -> bool {
    matches!(isid, [0x80, _, _, _, 0, 0])
}

/// What is known about whether the initiator still uses the session.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// When the initiator last pinged, or logged in. `None` unless the ISID has libiscsi's form.
    last_ping: Option<Instant>,
    pings_like_qemu: bool,
    challenge: Option<Challenge>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Challenge {
    /// The ping waits until no write data is outstanding. libiscsi before 1.20 drops the connection if it has to answer a ping
    /// while Data-Out PDUs are in its queue.
    Due,
    /// The ping with this Target Transfer Tag was sent.
    Sent(u32),
    /// The session is ending, so no answer can come.
    TooLate,
}

impl Liveness {
    /// A session with this ISID has logged in.
    pub(super) fn logged_in(&mut self, isid: [u8; 6], now: Instant) {
        self.last_ping = is_libiscsi_isid(isid).then_some(now);
    }

    /// The initiator has sent a ping of its own.
    pub(super) fn pinged(&mut self, now: Instant) {
        if let Some(last) = &mut self.last_ping {
            let interval = now.saturating_duration_since(*last);
            self.pings_like_qemu |= PING_INTERVAL.contains(&interval);
            *last = now;
        }
    }

    /// The initiator has answered the ping with this Target Transfer Tag.
    pub(super) fn answered(&mut self, ttt: u32) {
        self.challenge
            .take_if(|challenge| *challenge == Challenge::Sent(ttt));
    }
}

impl Connection {
    /// Whether the session has an ISID of libiscsi's form, and was seen to ping at QEMU's interval.
    pub fn pings_like_qemu(&self) -> bool {
        self.liveness.pings_like_qemu
    }

    /// When the session counts as abandoned if nothing arrives; `None` for other initiators than QEMU.
    #[inline]
    pub fn abandoned_at(&self) -> Option<Instant> {
        let applies = self.liveness.pings_like_qemu && matches!(self.phase, Phase::FullFeature);
        applies.then(|| self.last_heard.checked_add(SILENCE_LIMIT))?
    }

    /// Closes the connection if [`Connection::abandoned_at`] has passed, and returns whether it did. Commands that were not yet
    /// delivered are dropped.
    #[inline]
    pub fn close_if_abandoned(&mut self, now: Instant) -> bool {
        let is_abandoned = self.abandoned_at().is_some_and(|limit| limit <= now);
        if is_abandoned {
            self.events.clear();
            self.close(CloseReason::Abandoned);
        }
        is_abandoned
    }

    /// Sends a ping, and holds all events back until the initiator has answered that very ping. No time limit applies, because an
    /// idle initiator may not read its socket. A session that has not completed its login has nothing to hold back.
    pub fn challenge(&mut self) {
        match self.phase {
            Phase::FullFeature => {
                self.liveness.challenge = Some(Challenge::Due);
                self.send_due_challenge();
            }
            Phase::LoggingOut(_) | Phase::Closed => {
                self.liveness.challenge = Some(Challenge::TooLate)
            }
            Phase::Login(_) | Phase::Deciding(..) | Phase::Joining(_) => {}
        }
    }

    /// The next event, which a [challenge](Connection::challenge) would still hold back. `None` during a challenge.
    pub fn peek_event(&self) -> Option<&Event> {
        self.events.front().filter(|_| !self.is_challenged())
    }

    /// Whether a challenge waits for write data. No more data is asked for meanwhile.
    pub(super) fn is_challenge_due(&self) -> bool {
        self.liveness.challenge == Some(Challenge::Due)
    }

    /// Sends the ping of a challenge once the last Data-Out sequence has ended, and then the R2Ts that waited for it.
    pub(super) fn send_due_challenge(&mut self) {
        if !self.is_challenge_due() || self.tasks.values().any(Task::sequence_open) {
            return;
        }
        self.liveness.challenge = Some(Challenge::Sent(self.send_ping()));
        let tasks = self.tasks.iter();
        let gathering = tasks.filter(|(_, task)| task.stage == Stage::Gathering);
        for itt in gathering.map(|(itt, _)| *itt).collect::<Vec<_>>() {
            self.send_r2ts(itt);
        }
    }

    /// The Target Transfer Tag of a challenge that was sent and is unanswered.
    pub(super) fn challenge_ttt(&self) -> Option<u32> {
        match self.liveness.challenge {
            Some(Challenge::Sent(ttt)) => Some(ttt),
            _ => None,
        }
    }

    /// Sends the ping of an unanswered challenge again. Linux drops a ping that arrives after the login, but before iscsid has
    /// started the connection.
    pub(super) fn repeat_challenge(&mut self) {
        if self.challenge_ttt().is_some() && !self.tasks.values().any(Task::sequence_open) {
            self.send_ping();
        }
    }

    /// Whether a [challenge](Connection::challenge) is unanswered.
    #[inline]
    pub fn is_challenged(&self) -> bool {
        self.liveness.challenge.is_some()
    }

    /// The next event of a challenged session. Only its end is delivered, and the commands before that are dropped.
    pub(super) fn poll_challenged(&mut self) -> Option<Event> {
        self.events
            .iter()
            .position(|event| matches!(event, Event::Logout(_) | Event::Closed(_)))
            .and_then(|end| self.events.drain(..=end).next_back())
    }
}
