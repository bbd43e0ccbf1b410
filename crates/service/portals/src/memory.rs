//! The memory budget that all sessions share.
//!
//! A guest may fill its queue with unsolicited write data, and both protocols fix the allowed amount at login. Afterwards the
//! target could hold the data back only by blocking the queue or the socket, which would hold back a PREEMPT too. So the budget
//! is divided at login. While the budget lasts, a session reserves memory for the full amount, and has *full buffers*. Otherwise
//! it gets *small buffers*.
//!
//! A session with small buffers has the same queue depth. It may send only little unsolicited data, and fewer of its large reads
//! and writes run at once. No session ever waits for another, so a stalled guest blocks no other guest. Only logins use this
//! budget; individual commands do not.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use rustix::process::{Resource, getrlimit};

/// The memory that an iSCSI session with full buffers reserves: one command window of unsolicited data, and as much for reads.
pub(crate) const ISCSI_SESSION_BYTES: u64 = 64 << 20;
/// The memory that an NVMe controller with full buffers reserves for each I/O queue.
pub(crate) const NVME_QUEUE_BYTES: u64 = 32 << 20;
/// For a session with small buffers: the most data that a command may read or write without counting against
/// [`SMALL_TRANSFERS_BYTES`].
pub(crate) const SMALL_COMMAND_BYTES: usize = 8 << 10;
/// For a session with small buffers: the limit for the data of all its commands that exceed [`SMALL_COMMAND_BYTES`], together.
pub(crate) const SMALL_TRANSFERS_BYTES: usize = 2 << 20;

/// What is left of the budget.
pub(crate) struct SessionMemory {
    free_bytes: AtomicU64,
    has_warned: AtomicBool,
}

/// A session's reservation of memory for full buffers. Dropping it returns the memory to the budget.
pub(crate) struct FullBuffers {
    memory: Arc<SessionMemory>,
    bytes: u64,
}

impl SessionMemory {
    /// The budget is half of the memory that this process may use.
    pub(crate) fn of_this_process() -> Arc<Self> {
        Self::new(usable_memory_bytes().unwrap_or(u64::MAX) / 2)
    }

    fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            free_bytes: AtomicU64::new(bytes),
            has_warned: AtomicBool::new(false),
        })
    }

    /// Reserves room for a new session. With `None`, the session must use small buffers.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: u64) -> Option<FullBuffers> {
        let taken = self
            .free_bytes
            .fetch_update(Relaxed, Relaxed, |free| free.checked_sub(bytes));
        if taken.is_err() && !self.has_warned.swap(true, Relaxed) {
            tracing::warn!(
                "sessions have reserved half of this server's memory; further ones get small buffers, and are slower"
            );
        }
        taken.ok().map(|_| FullBuffers {
            memory: self.clone(),
            bytes,
        })
    }
}

impl Drop for FullBuffers {
    fn drop(&mut self) {
        self.memory.free_bytes.fetch_add(self.bytes, Relaxed);
    }
}

/// The memory that this process may use, if that is known.
pub fn usable_memory_bytes() -> Option<u64> {
    let limits = [Resource::Data, Resource::As].map(|resource| getrlimit(resource).current);
    limits
        .into_iter()
        .flatten()
        .chain(system_limit_bytes(Path::new("/")))
        .min()
}

/// The server's RAM, or a lower limit of this process's control group or of one above it.
fn system_limit_bytes(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let number = |text: &str| text.split_whitespace().next()?.parse::<u64>().ok();
    let (memory, groups) = (
        read(Path::new("proc/meminfo")),
        read(Path::new("proc/self/cgroup")),
    );
    let ram_kib = memory
        .lines()
        .find_map(|line| number(line.strip_prefix("MemTotal:")?));
    let mut limits = Vec::from_iter(ram_kib.map(|kib| kib << 10));
    for (marker, mount, file) in [
        ("0::/", "sys/fs/cgroup", "memory.max"),
        ("0::/", "sys/fs/cgroup", "memory.high"),
        (":memory:/", "sys/fs/cgroup/memory", "memory.limit_in_bytes"),
    ] {
        if let Some((_, own)) = groups.lines().find_map(|line| line.split_once(marker)) {
            let limit = |group: &Path| number(&read(&Path::new(mount).join(group).join(file)));
            limits.extend(Path::new(own).ancestors().filter_map(limit));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_protocols_share_the_budget_and_an_ended_session_frees_its_room() {
        let memory = SessionMemory::new(ISCSI_SESSION_BYTES + NVME_QUEUE_BYTES);
        let session = memory.reserve(ISCSI_SESSION_BYTES).unwrap();
        assert!(memory.reserve(ISCSI_SESSION_BYTES).is_none());
        let _queue = memory.reserve(NVME_QUEUE_BYTES).unwrap();
        assert!(memory.reserve(NVME_QUEUE_BYTES).is_none());
        drop(session);
        assert!(memory.reserve(ISCSI_SESSION_BYTES).is_some());
    }

    #[test]
    fn the_lowest_limit_of_the_ram_and_the_control_groups_applies() {
        let root = tempfile::tempdir().unwrap();
        for (file, text, expected) in [
            ("proc/self/cgroup", "4:memory:/old\n0::/slice/unit\n", None),
            (
                "proc/meminfo",
                "MemTotal:    8 kB\nMemFree: 1 kB\n",
                Some(8192),
            ),
            ("sys/fs/cgroup/slice/unit/memory.max", "max\n", Some(8192)),
            ("sys/fs/cgroup/slice/memory.high", "7000\n", Some(7000)),
            ("sys/fs/cgroup/memory.max", "6000\n", Some(6000)),
            (
                "sys/fs/cgroup/memory/old/memory.limit_in_bytes",
                "5000\n",
                Some(5000),
            ),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            assert_eq!(system_limit_bytes(root.path()), expected, "{file}");
        }
    }
}
