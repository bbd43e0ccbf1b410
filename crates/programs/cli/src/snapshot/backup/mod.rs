//! The commands on backups that consist of the images of `snapshot send`.

pub(super) mod hold;
pub(crate) mod restore;
pub(crate) mod settings;
mod verify;

use std::path::Path;

use api::failure::Failure;
use clap::Subcommand;
use images::sent::{Catalog, Entry};

use crate::Context;
use crate::transfer::unreadable;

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

/// The images in a directory. That of `backup create` has a subdirectory for each volume.
pub(crate) fn catalog_of(directory: &Path) -> Result<Catalog, Failure> {
    let read = || {
        let mut all = Catalog::of(directory)?;
        if directory.join(crate::backup_file::MARKER).exists() {
            for entry in directory.read_dir()? {
                let path = entry?.path();
                // Only root can read lost+found, and a file server may have other directories of that kind.
                if path.is_dir() && path.extension().is_some() {
                    let more = Catalog::of(&path)?;
                    all.entries.extend(more.entries);
                    all.unreadable.extend(more.unreadable);
                }
            }
            all.entries.sort_by_key(|it| it.label.time);
        }
        Ok(all)
    };
    read().map_err(|error| unreadable(&directory.display().to_string(), &error))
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
