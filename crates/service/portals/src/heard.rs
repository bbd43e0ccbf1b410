//! Which initiators still reach this computer. A session stays listed for minutes after its network has failed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use block::BlockDevice;

use crate::Service;
use crate::registry::Entry;

/// The longest time that a live initiator needs to answer a ping.
const ANSWER: Duration = Duration::from_secs(5);

/// How long [`Service::unanswered`] waits for answers. It does not ping a session that has sent data within this time.
const PROMPT_ANSWER: Duration = Duration::from_secs(1);

/// Whether an iSCSI session's answer to a ping is overdue. If pings are turned off, silence proves nothing. NVMe associations
/// never count, because they end by themselves when their Keep Alive is overdue.
fn is_silent(entry: &Entry, ping_interval: Option<Duration>) -> bool {
    let is_overdue = |interval| entry.heard.lock().elapsed() > interval + ANSWER;
    entry.info.nvme.is_none() && ping_interval.is_some_and(is_overdue)
}

impl<D: BlockDevice> Service<D> {
    /// Whether any initiator has a normal session at one of this server's own portals, and is not overdue with its answer to a
    /// ping.
    pub fn hears_an_initiator(&self) -> bool {
        let ping_interval = self.config.lock().ping_interval;
        self.registry.any(|entry| {
            !entry.info.discovery && entry.info.via.is_none() && !is_silent(entry, ping_interval)
        })
    }

    /// The sessions that have not answered their last regular ping.
    pub fn silent_sessions(&self) -> BTreeSet<u64> {
        let ping_interval = self.config.lock().ping_interval;
        let silent = self.registry.entries(|it| is_silent(it, ping_interval));
        silent.iter().map(|it| it.info.id).collect()
    }

    /// The NVMe associations that have connected or sent a Keep Alive after `since`. A target cannot ping a host.
    pub fn kept_alive(&self, since: Instant) -> BTreeSet<u64> {
        let alive = self
            .registry
            .entries(|it| it.info.nvme.is_some() && *it.heard.lock() > since);
        alive.iter().map(|it| it.info.id).collect()
    }

    /// Whether one of these iSCSI sessions answers a ping. False if pings are turned off. It blocks for a second at most.
    pub fn answers_on_any(&self, sessions: &BTreeSet<u64>) -> bool {
        let has_pings = self.config.lock().ping_interval.is_some();
        has_pings && self.unanswered(sessions) != *sessions
    }

    /// Pings these sessions now, unless pings are turned off. It blocks for a second at most, and returns those that have not
    /// answered.
    pub fn unanswered(&self, sessions: &BTreeSet<u64>) -> BTreeSet<u64> {
        let (has_pings, begun) = (self.config.lock().ping_interval.is_some(), Instant::now());
        let is_awaited = |it: &Entry| *it.heard.lock() + PROMPT_ANSWER < begun;
        let mut awaited = self.registry.entries(|it| {
            has_pings && it.info.nvme.is_none() && sessions.contains(&it.info.id) && is_awaited(it)
        });
        awaited.iter().for_each(|it| it.ping.make());
        while !awaited.is_empty() && begun.elapsed() < PROMPT_ANSWER {
            std::thread::sleep(Duration::from_millis(10));
            awaited.retain(|it| is_awaited(it));
        }
        awaited.iter().map(|it| it.info.id).collect()
    }
}
