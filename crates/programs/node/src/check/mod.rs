//! `ringfence node check`: whether this guest would survive a failover, and whether it can be fenced.
//!
//! [`facts`] reads the settings that are in force, and [`verdict`] judges them without any I/O.

mod facts;
#[cfg(test)]
mod tests;
mod verdict;

use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use crate::error::NodeError;
use crate::persistent_reservation::{read_full_status, reservation_report};
use facts::Guest;
use verdict::{Answer, Verdict};

/// The guest in which this program runs.
struct ThisGuest;

impl Guest for ThisGuest {
    fn sysfs(&self) -> &Path {
        Path::new("/sys")
    }

    fn multipathd(&self, arguments: &[&str]) -> io::Result<String> {
        // systemd would start a stopped multipathd to answer the question.
        if !Path::new("/run/multipathd.pid").exists() {
            return Err(io::Error::other("it is not running"));
        }
        let output = Command::new("multipathd").args(arguments).output()?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(io::Error::other(output.status.to_string())),
        }
    }

    fn keys(&self, disk: &str, namespace: Option<u32>) -> io::Result<Vec<u8>> {
        let disk = Path::new("/dev").join(disk);
        match namespace {
            Some(namespace) => reservation_report(&disk, namespace),
            None => read_full_status(&disk),
        }
    }
}

/// Prints the verdict on each of the guest's volumes.
///
/// # Errors
/// The guest has no volume, or an answer is "no" or "unknown".
pub fn print_check(json: bool) -> Result<(), NodeError> {
    let verdicts: Vec<Verdict> = facts::disks(&ThisGuest).iter().map(Verdict::of).collect();
    let text = match json {
        true => format!("{:#}\n", serde_json::json!({ "disks": verdicts })),
        false => verdicts.iter().map(ToString::to_string).collect(),
    };
    // The reader may have closed the pipe.
    let _ = io::stdout().write_all(text.as_bytes());
    outcome(&verdicts)
}

fn outcome(verdicts: &[Verdict]) -> Result<(), NodeError> {
    let fails = |it: &&Verdict| it.survives_failover.max(it.can_be_fenced) > Answer::Conditional;
    match (verdicts.iter().filter(fails).count(), verdicts.len()) {
        (_, 0) => Err(NodeError::NoVolume),
        (0, _) => Ok(()),
        (failed, all) => Err(NodeError::CheckFailed { failed, all }),
    }
}
