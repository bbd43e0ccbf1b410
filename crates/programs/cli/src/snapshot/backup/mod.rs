//! The commands on backups that consist of the images of `snapshot send`.

pub(super) mod hold;
pub(crate) mod restore;
pub(crate) mod settings;
mod verify;

use std::path::{Path, PathBuf};

use api::failure::Failure;
use clap::Subcommand;
use images::sent::{Catalog, Entry};

use crate::transfer::unreadable;
use crate::{Context, backup_file};

/// The commands on backups.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Restore volumes or a fence domain from a directory with images of 'snapshot send'
    Restore(Box<restore::RestoreArgs>),
    /// Check images of 'snapshot send' against their checksums. It needs no daemon
    Verify(verify::VerifyArgs),
    /// Keep a snapshot from being deleted, by anybody or by a schedule
    Hold(hold::HoldArgs),
    /// Let a snapshot be deleted again
    Release(hold::HoldArgs),
}

pub(super) fn run(context: &Context, command: BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Restore(args) => restore::run(context, *args),
        BackupCommand::Verify(args) => verify::run(context, &args),
        BackupCommand::Hold(args) => hold::run(context, args, true),
        BackupCommand::Release(args) => hold::run(context, args, false),
    }
}

pub(crate) fn catalog_of(directory: &Path) -> Result<Catalog, Failure> {
    Catalog::of(directory).map_err(|error| unreadable(&directory.display().to_string(), &error))
}

/// The directory of each volume with its identity, if `directory` is one of `backup create`.
fn volumes_in(directory: &Path) -> Result<Vec<(String, PathBuf)>, Failure> {
    match directory.join(backup_file::MARKER).exists() {
        true => backup_file::volumes_in(directory)
            .map_err(|error| unreadable(&directory.display().to_string(), &error)),
        false => Ok(Vec::new()),
    }
}

/// What is wrong with an image whose chain is broken.
fn lacks_base(entry: &Entry) -> String {
    let name = entry
        .backing
        .as_ref()
        .map(|name| format!(", sent as {}", name.display()));
    format!(
        "it builds on the snapshot with the UUID {}{}, and no image in its directory has that snapshot",
        entry.label.base_uuid.unwrap_or_default(),
        name.unwrap_or_default()
    )
}
