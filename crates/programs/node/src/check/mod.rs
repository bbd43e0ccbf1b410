//! `ringfence node check`: whether this guest would survive a failover, and whether it can be fenced.
//!
//! [`facts`] reads the settings that are in force, and [`verdict`] judges them without any I/O.

mod agent;
mod attributes;
mod facts;
#[cfg(test)]
mod tests;
mod verdict;
mod writers;

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use fencing::mailbox::Directory;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use scsi::cdb::PersistentReserveInAction;

use crate::error::NodeError;
use crate::persistent_reservation::{reservation_report, reserve_in};
use facts::Guest;
use verdict::{Answer, DiskVerdict};

/// The guest in which this program runs.
struct ThisGuest;

impl Guest for ThisGuest {
    fn root(&self) -> &Path {
        Path::new("/")
    }

    fn directory(&self, disk: &str) -> Option<Directory> {
        crate::disk::Disk::directory_at(&Path::new("/dev").join(disk)).ok()
    }

    fn sysfs(&self) -> &Path {
        Path::new("/sys")
    }

    fn procfs(&self) -> &Path {
        Path::new("/proc")
    }

    fn multipathd(&self, arguments: &[&str]) -> io::Result<String> {
        // systemd would start a stopped multipathd to answer the question. A killed one leaves its pid file behind.
        let program = fs::read_to_string("/run/multipathd.pid")
            .and_then(|pid| fs::read_to_string(format!("/proc/{}/comm", pid.trim())));
        if !program.is_ok_and(|name| name.trim() == "multipathd") {
            return Err(io::Error::other("it is not running"));
        }
        let output = Command::new("multipathd").args(arguments).output()?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(io::Error::other(output.status.to_string())),
        }
    }

    fn reserve_in(&self, disk: &str, action: PersistentReserveInAction) -> io::Result<Vec<u8>> {
        reserve_in(&Path::new("/dev").join(disk), action)
    }

    fn reservation_report(&self, disk: &str, namespace: u32) -> io::Result<Vec<u8>> {
        reservation_report(&Path::new("/dev").join(disk), namespace)
    }

    fn refuses_reads(&self, disk: &str) -> io::Result<bool> {
        #[repr(align(4096))]
        struct Block([u8; 4096]);
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = rustix::fs::open(Path::new("/dev").join(disk), flags, Mode::empty())?;
        // Linux reports a reservation conflict as EBADE. Any other error, such as a damaged block, is no fence.
        Ok(rustix::io::read(file, &mut Block([0; 4096]).0) == Err(Errno::BADE))
    }
}

/// Prints the verdict on each of the guest's volumes.
///
/// # Errors
/// The guest has no volume, or an answer is "no" or "unknown".
pub fn print_check(json: bool) -> Result<(), NodeError> {
    let verdicts = DiskVerdict::of_all(&facts::disks(&ThisGuest));
    let text = match json {
        true => format!("{:#}\n", serde_json::json!({ "disks": verdicts })),
        false => verdicts.iter().map(ToString::to_string).collect(),
    };
    // The reader may have closed the pipe.
    let _ = io::stdout().write_all(text.as_bytes());
    outcome(&verdicts)
}

fn outcome(verdicts: &[DiskVerdict]) -> Result<(), NodeError> {
    let fails =
        |it: &&DiskVerdict| it.survives_failover.max(it.can_be_fenced) > Answer::Conditional;
    match (verdicts.iter().filter(fails).count(), verdicts.len()) {
        (_, 0) => Err(NodeError::NoVolume),
        (0, _) => Ok(()),
        (failed, all) => Err(NodeError::CheckFailed { failed, all }),
    }
}
