//! Joins the command line with the daemon, the demo and the fence agent.

use std::path::{Path, PathBuf};

use api::failure::Failure;
use api::model::PoolRecovery;
use api::model::check::{DeviceSector, PoolCheck};
use api::serve::ServeArgs;
use cli::demo::DemoArgs;
use cli::{Program, Recovery};
use daemon::recovery::Offline;
use host::output::Output;

/// The whole program.
pub struct Ringfence;

impl Program for Ringfence {
    fn serve(&self, state: &Path, options: ServeArgs, output: Output) -> Result<(), Failure> {
        daemon::run(state, options, output)
    }

    fn demo(&self, output: Output, options: &DemoArgs) -> Result<(), Failure> {
        crate::demo::run(output, options)
    }

    fn open_for_recovery(
        &self,
        paths: &[PathBuf],
        from: Option<&Path>,
        direct: bool,
        secret_file: Option<&Path>,
    ) -> Result<Box<dyn Recovery>, Failure> {
        let offline = Offline::look(paths, from, direct, secret_file)?;
        Ok(Box::new(OfflineRecovery(offline)))
    }

    fn check_pool(
        &self,
        paths: &[PathBuf],
        direct: bool,
        secret_file: Option<&Path>,
        sectors: Vec<DeviceSector>,
    ) -> Result<PoolCheck, Failure> {
        daemon::recovery::check::run(paths, direct, secret_file, sectors)
    }

    fn disk_address(&self, path: &Path) -> Result<Option<String>, Failure> {
        Ok(disks::disk::address(path)?.map(|address| address.to_string()))
    }

    fn agent_help(&self) -> String {
        fence_agent::help()
    }
}

struct OfflineRecovery(Offline);

impl Recovery for OfflineRecovery {
    fn plan(&self) -> PoolRecovery {
        self.0.info()
    }

    fn carry_out(self: Box<Self>) -> Result<(), Failure> {
        self.0.go_on()
    }
}
