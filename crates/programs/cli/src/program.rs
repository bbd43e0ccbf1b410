//! What the command line needs from the rest of the program. It does not depend on the daemon, so `main` supplies these.

use std::path::{Path, PathBuf};

use api::failure::Failure;
use api::model::PoolRecovery;
use api::model::check::{DeviceSector, PoolCheck};
use api::serve::ServeArgs;
use host::output::Output;

use crate::demo::DemoArgs;

/// The work that a command does in its own process, instead of asking a daemon.
pub trait Program: Sync {
    /// Runs the daemon until it is stopped.
    fn serve(&self, state: &Path, options: ServeArgs, output: Output) -> Result<(), Failure>;

    /// Runs the demo.
    fn demo(&self, output: Output, options: &DemoArgs) -> Result<(), Failure>;

    /// Opens the devices of a pool that has lost its majority. `from` is one of `paths`.
    fn open_for_recovery(
        &self,
        paths: &[PathBuf],
        from: Option<&Path>,
        direct: bool,
        secret_file: Option<&Path>,
    ) -> Result<Box<dyn Recovery>, Failure>;

    /// Reads the tables of a pool that is not served, and says what each of `sectors` holds.
    fn check_pool(
        &self,
        paths: &[PathBuf],
        direct: bool,
        secret_file: Option<&Path>,
        sectors: Vec<DeviceSector>,
    ) -> Result<PoolCheck, Failure>;

    /// The normal form of a disk address like `iscsi://...`; `None` for a file or block device.
    fn disk_address(&self, path: &Path) -> Result<Option<String>, Failure>;

    /// The help text of the fence agent, for its man page.
    fn agent_help(&self) -> String;
}

/// A recovery of a pool that has not changed anything yet.
pub trait Recovery {
    /// What it would keep and discard.
    fn plan(&self) -> PoolRecovery;

    /// Carries it out.
    fn carry_out(self: Box<Self>) -> Result<(), Failure>;
}
