//! Watches the lease of the active server from outside, in three ways that work with every version.
//!
//! - It reads the mark on the three devices. The time without a heartbeat is the highest age of the newest mark that two had.
//! - The lease counts as lapsed if that time reaches 2 s, or if `server list` says that the server does not serve.
//! - A shorter lapse can escape both checks, because the lease begins when a heartbeat is sent. But a server without its lease
//!   answers no iSCSI ping. So no lapse lasted longer than the longest wait for a ping, plus the time between two pings.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use e2e::targets::Target;
use rustix::fs::{Mode, OFlags};

use super::pool::Pool;
use super::{joined, repeat_until};
use crate::fence::login;

/// A heartbeat that has reached a majority of the voters gives a lease for this long.
pub(super) const LEASE: Duration = Duration::from_secs(2);
/// The place of the active server's mark on a device (`docs/on-disk-format.md`). Each heartbeat changes it.
const MARK_OFFSET_BYTES: u64 = 128 << 10;
const MARK_BYTES: usize = 4096;
const PACE: Duration = Duration::from_millis(20);

/// What was seen of the lease.
pub(super) struct Seen {
    /// The longest time in which no majority of the voters got a new heartbeat.
    pub(super) without_heartbeat: Duration,
    /// The longest wait for the answer to an iSCSI ping. The server answers none without its lease.
    pub(super) ping: Duration,
    /// Whether `server list` ever said that the server does not serve.
    has_admitted_lapse: bool,
}

impl Seen {
    pub(super) fn has_lapsed(&self) -> bool {
        self.has_admitted_lapse || self.without_heartbeat >= LEASE
    }
}

/// Watches until `is_over` is set.
pub(super) fn watch(pool: &Pool, is_over: &AtomicBool) -> Result<Seen> {
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let voters = pool
            .voters()
            .each_ref()
            .map(|file| scope.spawn(move || heartbeats(file, begun, is_over)));
        let serving = scope.spawn(|| {
            repeat_until(is_over, LEASE / 8, || {
                let servers = pool.active().cli_json(&["head", "list"])?;
                let servers = servers.as_array().context("a list of servers")?;
                Ok(servers
                    .iter()
                    .any(|it| it["head"] == pool.active_name() && it["serving"] == true))
            })
        });
        let mut session = login(
            pool.active().portals()[0],
            pool.active().name(),
            "iqn.2026-11.dev.ringfence:ping",
            1,
        )?;
        session.set_timeout(super::pool::LIMIT);
        let pings = repeat_until(is_over, PACE, || {
            let sent = Instant::now();
            session.ping()?;
            Ok(sent.elapsed())
        })?;
        let (heartbeats, ends): (Vec<_>, Vec<_>) =
            voters.into_iter().map(joined).collect::<Result<_>>()?;
        Ok(Seen {
            without_heartbeat: longest_without_majority(
                &heartbeats,
                ends.into_iter().min().unwrap_or_default(),
            ),
            ping: pings.into_iter().max().unwrap_or_default(),
            has_admitted_lapse: joined(serving)?.contains(&false),
        })
    })
}

/// The times at which the mark in a device's file changed, and the time of the last read.
fn heartbeats(
    file: &Path,
    begun: Instant,
    is_over: &AtomicBool,
) -> Result<(Vec<Duration>, Duration)> {
    let opened = rustix::fs::open(
        file,
        OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC,
        Mode::empty(),
    );
    let file = File::from(opened.with_context(|| format!("cannot open {}", file.display()))?);
    let mut buffer = vec![0; 2 * MARK_BYTES];
    let start = buffer.as_ptr().align_offset(MARK_BYTES);
    let (mark, mut last, mut times) = (&mut buffer[start..start + MARK_BYTES], None, Vec::new());
    while !is_over.load(Relaxed) {
        file.read_exact_at(mark, MARK_OFFSET_BYTES)?;
        if last.replace(mark.to_vec()).is_some_and(|last| last != mark) {
            times.push(begun.elapsed());
        }
        std::thread::sleep(PACE);
    }
    Ok((times, begun.elapsed()))
}

/// The highest age, up to `end`, of the newest heartbeat that a majority of the voters had. All count as new at the time zero.
fn longest_without_majority(voters: &[Vec<Duration>], end: Duration) -> Duration {
    let age_just_before = |now: Duration| {
        let newest = |times: &Vec<Duration>| times.iter().copied().rfind(|time| *time < now);
        let mut ages: Vec<_> = voters
            .iter()
            .map(|times| now.saturating_sub(newest(times).unwrap_or_default()))
            .collect();
        ages.sort();
        ages[voters.len() / 2]
    };
    let moments = voters
        .iter()
        .flatten()
        .copied()
        .filter(|time| *time < end)
        .chain([end]);
    moments.map(age_just_before).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn longest_s(voters: [&[u64]; 3], end_s: u64) -> u64 {
        let voters = voters.map(|times| times.iter().copied().map(Duration::from_secs).collect());
        longest_without_majority(&voters, Duration::from_secs(end_s)).as_secs()
    }

    #[test]
    fn one_silent_voter_of_three_does_not_count() {
        assert_eq!(longest_s([&[1, 2, 3, 4], &[1, 2, 3, 4], &[]], 5), 1);
    }

    #[test]
    fn two_silent_voters_count_until_one_has_a_heartbeat_again() {
        assert_eq!(longest_s([&[1, 2, 3, 4, 5, 6], &[1, 5, 6], &[2]], 7), 3);
        assert_eq!(longest_s([&[1, 2, 3, 4, 5, 6], &[1], &[2]], 7), 5);
    }
}
