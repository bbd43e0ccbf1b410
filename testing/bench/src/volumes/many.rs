//! A pool with very many volumes: how long it takes to take it up, and how much memory it needs.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};

use super::super::control::Control;
use super::super::plan::Plan;
use super::super::process_cost::resident_kib;
use super::super::table::{Bar, Row, grouped};
use super::add_direct_device;
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};

const DEVICES: [&str; 3] = ["d1", "d2", "d3"];
const IMPORT_MS: f64 = 2000.0;
const MEMORY_MIB: f64 = 256.0;

/// The rows: the import of `few` volumes, the memory with `many` of them.
///
/// # Errors
/// When the daemon refuses a volume or does not come up.
pub fn measure(folder: &Path, binary: &Path, few: u32, many: u32, plan: &Plan) -> Result<Vec<Row>> {
    let mut first = Pool::start(&folder.join("first"), binary)?;
    Control::connect(&first.daemon)?.create_volumes(0..few)?;
    let import_ms = plan.repeat(|_| {
        first.daemon.cli_ok(&["pool", "export"])?;
        Ok(first.import()? * 1e3)
    })?;
    let start_ms = plan.repeat(|_| {
        first.daemon.terminate()?;
        let begun = Instant::now();
        first
            .daemon
            .start()
            .map(|()| begun.elapsed().as_secs_f64() * 1e3)
    })?;
    let with_few = first.resident_mib()?;
    Control::connect(&first.daemon)?.create_volumes(few..many)?;
    let grown = first.resident_mib()?;
    first.daemon.terminate()?;
    first.daemon.start()?;
    let restarted = first.resident_mib()?;
    first.daemon.terminate()?;
    let [few, many] = [few, many].map(|count| format!("{} volumes", grouped(count.into())));
    Ok(vec![
        Row::alone(&format!("import of a pool with {few}, ms"), &import_ms)
            .with_bar(Bar::AtMost(IMPORT_MS)),
        Row::alone(&format!("start with {few}, ms"), &start_ms),
        Row::alone(&format!("memory with {few}, MiB"), &[with_few]),
        Row::alone(
            &format!("memory with {many}, after creating them, MiB"),
            &[grown],
        )
        .with_bar(Bar::AtMost(MEMORY_MIB)),
        Row::alone(
            &format!("memory with {many}, after a restart, MiB"),
            &[restarted],
        )
        .with_bar(Bar::AtMost(MEMORY_MIB)),
    ])
}

struct Pool {
    daemon: Ringfence,
    paths: Vec<String>,
}

impl Pool {
    fn start(folder: &Path, binary: &Path) -> Result<Self> {
        let mut daemon = Ringfence::new(binary, folder, loopback_portals(1)?)?;
        daemon.start()?;
        let mut paths = Vec::new();
        for name in DEVICES {
            add_direct_device(&daemon, name, 128 << 10)?;
            let device = daemon.cli_json(&["device", "show", name])?;
            paths.push(device["path"].as_str().context("a path")?.to_owned());
        }
        Ok(Self { daemon, paths })
    }

    fn resident_mib(&self) -> Result<f64> {
        let pid = self.daemon.pid().context("a running daemon")?;
        Ok(resident_kib(pid)? as f64 / 1024.0)
    }

    /// Seconds that `pool import` takes.
    fn import(&self) -> Result<f64> {
        let paths: Vec<&str> = self.paths.iter().map(String::as_str).collect();
        let begun = Instant::now();
        self.daemon
            .cli_ok(&[&["pool", "import"], paths.as_slice()].concat())?;
        Ok(begun.elapsed().as_secs_f64())
    }
}
