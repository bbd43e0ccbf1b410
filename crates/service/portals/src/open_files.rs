//! The process's limit of open files and connections. A shell's default is 1,024, which a single guest's connections can use up.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::MAX_SESSIONS;

/// The limit to aim for. The packaged systemd unit sets the same value.
const WANTED: u64 = 65_536;

/// Raises the soft limit to 65,536, or to the hard limit if that is lower. Returns the limit in effect.
pub fn raise() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let now = limit.current.unwrap_or(u64::MAX);
    let possible = limit.maximum.unwrap_or(u64::MAX).min(WANTED);
    if now >= possible {
        return now;
    }
    let raised = Rlimit {
        current: Some(possible),
        ..limit
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => possible,
        Err(error) => {
            tracing::warn!(%error, limit = now, "the limit of open files cannot be raised");
            now
        }
    }
}

/// How many iSCSI sessions fit within `limit`, given the files that are open now.
pub fn for_sessions(limit: u64) -> usize {
    // Without /proc, the open files cannot be counted. They then come out of the reserve that `sessions_within` leaves.
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    let most = sessions_within(limit, open as u64);
    if most < MAX_SESSIONS {
        tracing::warn!(
            limit,
            "the limit of open files allows only {most} iSCSI sessions; raise it with LimitNOFILE= or ulimit -n"
        );
    }
    most
}

/// How many sessions fit within `limit` if `open` files are open already. Up to a quarter of the limit is left to connections
/// that have not logged in. About another quarter is a reserve for operators, devices and other servers.
fn sessions_within(limit: u64, open: u64) -> usize {
    let logging_in = (limit / 4).min(1024);
    let reserve = (limit / 4).clamp(32, 2048);
    let left = limit.saturating_sub(open + logging_in + reserve);
    usize::try_from(left).map_or(MAX_SESSIONS, |left| left.clamp(1, MAX_SESSIONS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_leave_a_reserve() {
        let table = [
            (64, 1),
            (256, 98),
            (1024, 482),
            (4096, 2018),
            (8192, 4096),
            (u64::MAX, 4096),
        ];
        for (limit, sessions) in table {
            assert_eq!(sessions_within(limit, 30), sessions, "{limit}");
        }
    }
}
