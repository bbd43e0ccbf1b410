//! Checking a pool that is not served, without a daemon.

use std::path::{Path, PathBuf};

use api::failure::Failure;
use disks::on_reactor::on_reactor;
use disks::opener::Opener;
use volume_manager::pool::check::{CheckError, DeviceSector, PoolCheck, check};

use super::{handle, open_devices};
use crate::explain::explain;

/// Opens the devices read-only, checks the pool's metadata on them, and reports what each of `sectors` holds.
///
/// # Errors
/// [`api::failure::FailureKind::Busy`] when another process has a device, and those of [`check`].
pub fn run(
    paths: &[PathBuf],
    direct: bool,
    secret_file: Option<&Path>,
    sectors: Vec<DeviceSector>,
) -> Result<PoolCheck, Failure> {
    let (runtime, sources) = open_devices(paths, direct, secret_file, Opener::open_read_only)?;
    let checked = on_reactor(handle(&runtime), move || async move {
        check(sources, &sectors, reactor::clock()).await
    })?;
    runtime.shutdown();
    checked.map_err(|error| match &error {
        CheckError::Pool(error) => explain(error),
        CheckError::NoSuchDevice { .. } => Failure::not_found(error.to_string()),
        CheckError::NoSuchSector { .. } => Failure::usage(error.to_string()),
    })
}
