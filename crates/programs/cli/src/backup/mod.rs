//! `ringfence backup ...`: the whole pool in a directory, as images of `snapshot send` and a file of `pool backup`.

mod chains;
mod create;
mod directory;
mod list;
mod restore;

use std::path::PathBuf;

use api::commands;
use api::failure::Failure;
use clap::Subcommand;
use serde_json::json;

use crate::Context;

/// The commands on backups.
#[derive(Debug, Subcommand)]
#[command(after_help = "First steps:
  ringfence backup create /backup                          all volumes, and the configuration
  systemctl enable --now ringfence-backup@backup.timer     the same each night; run it on each server
  ringfence backup list /backup
  ringfence snapshot verify /backup                        reads all images again
  ringfence snapshot restore test /backup --from db        one volume, into a new one
  ringfence backup restore /backup                         everything, into a new pool")]
pub enum BackupCommand {
    /// Back up the volumes and the configuration to a directory. Only changes are sent
    Create(create::CreateArgs),
    /// Show when the pool was backed up, or what a directory has
    List {
        /// List the volumes in this directory. That needs no daemon
        directory: Option<PathBuf>,
    },
    /// Restore all volumes, fence domains and grants into a new pool
    Restore(restore::RestoreArgs),
    /// End the warnings about a directory that gets no backups any more. Its files stay
    Forget {
        /// The directory
        directory: PathBuf,
    },
}

/// Carries a backup command out.
pub fn run(context: &Context, command: BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Create(args) => create::run(context, &args),
        BackupCommand::List { directory: None } => list::of_pool(context),
        BackupCommand::List {
            directory: Some(path),
        } => list::of_directory(context, &path),
        BackupCommand::Restore(args) => restore::run(context, &args),
        BackupCommand::Forget { directory } => {
            let directory = directory::name_of(&directory)?;
            context.ask(commands::BackupForget {
                directory: directory.clone(),
            })?;
            context.output.show(&json!({ "forgotten": directory }), |_| {
                format!(
                    "health no longer warns about {directory}, until the next backup there. If you want none, disable its timer, and \
                     delete the snapshots whose names end with the \"id\" in its file ringfence-backup.json"
                )
            })
        }
    }
}
