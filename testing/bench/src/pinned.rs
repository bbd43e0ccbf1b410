//! ringfence and the client, each on a processor of its own.

use std::path::Path;

use anyhow::{Context as _, Result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::load::{self, Subject};
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};
use tools::process::{command, run as run_command};

/// What is read and written of a volume.
pub const SPAN_MIB: u64 = 256;
pub const SPAN_BYTES: u64 = SPAN_MIB << 20;
/// Room on a device for all that is not the data of its volume.
pub const OVERHEAD_MIB: u64 = 64;
/// The name of that device's file.
pub const DEVICE_FILE: &str = "disk.img";
/// The processors of the targets, and of the client.
pub const TARGETS: usize = 0;
const CLIENT: usize = 1;

/// Where the files lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// On tmpfs, where ringfence uses the page cache.
    Memory,
    /// On a disk, through it.
    CachedDisk,
    /// On a disk, past it.
    Disk,
}

/// Binds this thread to one processor.
///
/// # Errors
/// When it may not run there.
pub fn stay_on(processor: usize) -> rustix::io::Result<()> {
    let mut own = CpuSet::new();
    own.set(processor);
    sched_setaffinity(None, &own)
}

/// Keeps this thread on the client's processor until it is dropped.
pub struct Client(CpuSet);

impl Client {
    /// # Errors
    /// When there is no second processor.
    pub fn pin() -> Result<Self> {
        let all = sched_getaffinity(None)?;
        stay_on(CLIENT).context("this part takes processors 0 and 1")?;
        Ok(Self(all))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Err(error) = sched_setaffinity(None, &self.0) {
            eprintln!("what follows is measured on one processor: {error}");
        }
    }
}

/// Binds a running daemon to so many processors, from the targets' on.
///
/// # Errors
/// When it does not run.
pub fn bind(target: &Ringfence, processors: usize) -> Result<()> {
    let pid = target.pid().context("the target runs")?;
    let list = format!("{TARGETS}-{}", TARGETS + processors - 1);
    let bind = || {
        run_command(&mut command(
            "taskset",
            ["-a", "-p", "-c", &list, &pid.to_string()],
        ))
    };
    // It fails if one of the threads ends meanwhile.
    bind().or_else(|_| bind()).map(drop)
}

/// ringfence on so many processors from the targets' on, with one volume on one device.
///
/// # Errors
/// When it does not start.
pub fn ringfence(
    folder: &Path,
    binary: &Path,
    place: Place,
    processors: usize,
    device_mib: u64,
    volume_mib: u64,
) -> Result<(Ringfence, Subject)> {
    let target = Ringfence::new(binary, folder, loopback_portals(1)?)?;
    let mut target = target.with_arguments(&["--reactors", &processors.to_string()]);
    // A released build, as a baseline, does not know the option.
    if run_command(&mut target.cli(&["serve", "--help"]))?.contains("--nvme") {
        target = target.with_arguments(&["--nvme", "127.0.0.1:0"]);
    }
    target.start()?;
    bind(&target, processors)?;
    let file = folder.join(DEVICE_FILE).display().to_string();
    let size = format!("{device_mib}M");
    let add = ["device", "add", "disk", &file, "--size", &size];
    let direct: &[&str] = match place {
        Place::Memory => &[],
        Place::CachedDisk => &["--page-cache"],
        Place::Disk => &["--direct"],
    };
    target.cli_ok(&[&add, direct].concat())?;
    let size = format!("{volume_mib}M");
    // As SPDK answers: it flushes when it is asked to.
    let create = ["volume", "create", "bench", "--size", &size, "--on", "disk"];
    target.cli_ok(&[&create[..], &["--writes", "cached"]].concat())?;
    target.cli_ok(&["grant", "bench", "*", "rw"])?;
    let subject = Subject::of(&target, 0)?;
    Ok((target, subject))
}

/// [`ringfence`] with a volume of [`SPAN_MIB`] that was written in pieces of this length.
///
/// # Errors
/// When it does not start or refuses a command.
pub fn filled(
    folder: &Path,
    binary: &Path,
    place: Place,
    processors: usize,
    piece_bytes: u32,
) -> Result<(Ringfence, Subject)> {
    let device_mib = SPAN_MIB + OVERHEAD_MIB;
    let (daemon, subject) = ringfence(folder, binary, place, processors, device_mib, SPAN_MIB)?;
    load::fill(&subject, piece_bytes, 8, SPAN_BYTES)?;
    Ok((daemon, subject))
}
