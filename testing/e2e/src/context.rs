//! What every scenario is given: where files may go, and the binary under test.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Result, ensure};
use tempfile::TempDir;
use tools::checkout;
use tools::process::run_within;

use crate::targets::layout::Layout;
use crate::targets::ringfence::Ringfence;
use crate::targets::tgt::Tgt;
use crate::targets::{Target, TargetKind, loopback_portals};

/// The suite looks at a SANITIZE while it goes on; on its 32 MiB volume this makes one last eight seconds.
pub(crate) const SANITIZE_RATE: &str = "4M";
const MEMORY: &str = "/dev/shm";
const MEMORY_NEEDED_BYTES: u64 = 2 << 30;
const DEFAULT_SEED: u64 = 1;

/// Chooses a size or a number of rounds: `long` with `RINGFENCE_LONG`, and `gate` without it.
pub fn gate_or_long<T>(gate: T, long: T) -> T {
    if random::is_long() { long } else { gate }
}

/// One run of a task.
#[derive(Debug)]
pub struct Context {
    /// Seed of everything random in this run; printed, and taken with `--seed`.
    pub seed: u64,
    /// The target that the end-to-end tests use.
    pub target_kind: TargetKind,
    /// How many rounds, where a scenario has some and they were named.
    pub rounds: Option<u32>,
    scratch: TempDir,
    binary: OnceLock<PathBuf>,
}

impl Context {
    /// A run with a folder of its own, which goes away at its end.
    ///
    /// # Errors
    /// When no temporary folder can be made.
    pub fn new(seed: Option<u64>, target_kind: TargetKind) -> Result<Self> {
        Ok(Self {
            seed: seed.unwrap_or(DEFAULT_SEED),
            target_kind,
            rounds: None,
            scratch: tempfile::Builder::new().prefix("ringfence-").tempdir()?,
            binary: OnceLock::new(),
        })
    }

    /// From now on its files lie in memory, if that has room for them: containers have little.
    ///
    /// # Errors
    /// When no folder can be made there.
    pub fn prefer_memory(&mut self) -> Result<()> {
        let free_bytes = rustix::fs::statvfs(MEMORY).map_or(0, |fs| fs.f_bavail * fs.f_frsize);
        if free_bytes < MEMORY_NEEDED_BYTES {
            println!("no room in {MEMORY}: on a disk this takes longer");
            return Ok(());
        }
        self.scratch = tempfile::Builder::new()
            .prefix("ringfence-")
            .tempdir_in(MEMORY)?;
        Ok(())
    }

    /// A fresh, empty folder for one part of the run. Its path is short, so that sockets fit in it.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn folder(&self, name: &str) -> Result<PathBuf> {
        let path = self.scratch.path().join(name);
        if path.exists() {
            std::fs::remove_dir_all(&path)?;
        }
        std::fs::create_dir(&path)?;
        Ok(path)
    }

    /// A running target on the loopback interface that keeps its files in `folder`, with volumes of this layout.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start_target(
        &self,
        folder: &Path,
        portals: usize,
        layout: Layout,
    ) -> Result<Box<dyn Target>> {
        self.start_target_on(folder, portals, layout, None)
    }

    /// The same, with an I/O engine for ringfence that is not its own choice.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start_target_on(
        &self,
        folder: &Path,
        portals: usize,
        layout: Layout,
        io: Option<&'static str>,
    ) -> Result<Box<dyn Target>> {
        let portals = loopback_portals(portals)?;
        let mut target: Box<dyn Target> = match self.target_kind {
            TargetKind::Ringfence => Box::new(
                Ringfence::new(self.ringfence()?, folder, portals)?
                    .with_sanitize_rate(SANITIZE_RATE)
                    .with_layout(layout)
                    .with_io(io),
            ),
            TargetKind::Tgt => Box::new(Tgt::new(folder, portals)?),
        };
        target.start()?;
        Ok(target)
    }

    /// Keeps the run's files and says where, for looking into a failure.
    pub fn keep_files(self) -> PathBuf {
        self.scratch.keep()
    }

    /// Uses this build of ringfence.
    ///
    /// # Errors
    /// When there is no such file.
    pub fn use_binary(&self, path: &Path) -> Result<()> {
        let path = std::path::absolute(path)?;
        ensure!(path.exists(), "{} is not there", path.display());
        self.binary.get_or_init(|| path);
        Ok(())
    }

    /// The ringfence under test. Unless another one was chosen, it is the one beside this program.
    ///
    /// # Errors
    /// When it has not been built.
    pub fn ringfence(&self) -> Result<&Path> {
        if let Some(path) = self.binary.get() {
            return Ok(path);
        }
        let path = std::env::current_exe()?.with_file_name("ringfence");
        ensure!(
            path.exists(),
            "{} is missing; build it with 'cargo build -p ringfence'",
            path.display()
        );
        Ok(self.binary.get_or_init(|| path))
    }

    /// The optimized build of `ringfence-node` for guests, which needs nothing but a kernel.
    ///
    /// # Errors
    /// When it does not compile.
    pub fn static_node(&self) -> Result<PathBuf> {
        let triple = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
        let arguments = ["build", "--release", "--locked", "-p", "node", "--target"];
        let mut build = checkout::cargo(&arguments);
        build.arg(&triple);
        build.env("RUSTFLAGS", "-C target-feature=+crt-static");
        run_within(&mut build, checkout::CARGO_LIMIT)?;
        let built = checkout::target_folder()?.join(triple).join("release");
        Ok(built.join("ringfence-node"))
    }
}
