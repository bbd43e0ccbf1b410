//! `ringfence volume ...`.

pub mod create;
mod delete;
mod import;
pub mod layout;
mod paths;
pub mod rollback;
mod sanitize;
mod set;
mod text;
mod verify;

use api::commands;
use api::failure::Failure;
use api::names::owned_name;
use api::names::volume_or_store_name;
use api::protocol::Growth;
use api::size::{made, parse_capacity, parse_offset};
use clap::{Args, Subcommand};
use layout::{AddMirrorArgs, MigrateArgs, RemoveMirrorArgs};
use rollback::AcceptRollbackArgs;
use set::SetArgs;
use text::{describe, extents, list};
use verify::VerifyArgs;

use super::Context;

/// The commands on volumes.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume: empty, from a snapshot, or from an image. It is served immediately, but no initiator has access until you
    /// run 'ringfence grant'
    Create(Box<create::CreateArgs>),
    /// List the volumes with their LUNs
    List(ListArgs),
    /// Show a volume
    Show(NameArgs),
    /// Show how a guest reaches a volume: target, portals, LUN and device name
    Connection(NameArgs),
    /// Delete a volume with its data and its keys
    Delete(delete::DeleteArgs),
    /// Grow a volume and notify its initiators (CAPACITY DATA HAS CHANGED)
    Grow(GrowArgs),
    /// Change a volume's protection, write mode, registrant mode, rate limits, checksums, scheduled verification or labels
    Set(SetArgs),
    /// Rename a volume; its LUN and identity do not change
    Rename(RenameArgs),
    /// Add a copy of the data while the volume is in use
    #[command(name = "add-copy", alias = "add-mirror")]
    AddMirror(AddMirrorArgs),
    /// Remove a copy of the data while the volume is in use
    #[command(name = "remove-copy", alias = "remove-mirror")]
    RemoveMirror(RemoveMirrorArgs),
    /// Move a volume and its keys to other devices or another layout while it is in use
    Migrate(MigrateArgs),
    /// Check a volume's data against its checksums, and compare the copies of its data and keys, while it is in use
    Verify(VerifyArgs),
    /// Serve the older data of a volume whose disk was reverted to an older state
    #[command(name = "accept-older-data", alias = "accept-rollback")]
    AcceptRollback(AcceptRollbackArgs),
    /// End a guest's SANITIZE that is running or has failed, and serve the partly erased volume
    CancelSanitize(sanitize::CancelArgs),
    /// Show where each range of a volume's data and keys is stored: device, offset and length
    Map(MapArgs),
}

/// `volume list`.
#[derive(Debug, Default, Args)]
pub struct ListArgs {
    /// Only the volumes with this label, or with any label that has this key
    #[arg(long, value_name = "KEY[=VALUE]")]
    pub label: Option<String>,
    /// Only the volume with this UUID
    #[arg(long)]
    pub uuid: Option<uuid::Uuid>,
}

/// A volume by its name.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The volume's name
    #[arg(value_parser = volume_or_store_name)]
    pub name: String,
}

/// `volume grow`.
#[derive(Debug, Args)]
#[command(override_usage = "ringfence volume grow [OPTIONS] <NAME> <SIZE>")]
#[command(after_help = "Examples:
  ringfence volume grow shared 40G      to 40 GiB
  ringfence volume grow shared +10G     by 10 GiB")]
pub struct GrowArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// The new capacity, or with '+' the amount to add; rounded up to a multiple of 4096 bytes
    #[arg(value_parser = growth, required_unless_present = "to")]
    pub size: Option<Growth>,
    /// The size, as an option instead of an argument
    #[arg(long = "size", value_name = "SIZE", value_parser = growth, hide = true, conflicts_with = "size")]
    pub to: Option<Growth>,
}

fn growth(text: &str) -> Result<Growth, String> {
    match text.trim().strip_prefix('+') {
        // A volume has whole blocks, and with whole blocks more it still has.
        Some(more) => parse_capacity(more).map(Growth::By),
        None => parse_capacity(text).map(Growth::To),
    }
}

/// `volume rename`.
#[derive(Debug, Args)]
pub struct RenameArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// The new name
    #[arg(value_parser = owned_name)]
    pub new_name: String,
}

/// `volume map`.
#[derive(Debug, Args)]
pub struct MapArgs {
    /// The volume's name
    #[arg(value_parser = volume_or_store_name)]
    pub name: String,
    /// Show only where this byte offset of a thick volume is stored (a size such as 4G, or 0x...)
    #[arg(value_parser = parse_offset)]
    pub offset: Option<u64>,
}

/// The value of an argument that may be an option too; clap requires one of them.
fn one_of<T>(first: Option<T>, second: Option<T>) -> Result<T, Failure> {
    let given = first.or(second);
    given.ok_or_else(|| Failure::usage("the size is missing"))
}

/// What to say instead of "no volumes", if the daemon has lost its list of devices.
fn lost_pool(context: &Context) -> Option<String> {
    // This is only a hint, and not every caller may ask for the health.
    let problems = context.ask(commands::Health {}).ok()?.problems;
    let lost = problems.iter().find(|it| it.id.starts_with("device-list"));
    lost.map(ToString::to_string)
}

/// Carries a volume command out.
pub fn run(context: &Context, command: VolumeCommand) -> Result<(), Failure> {
    match command {
        VolumeCommand::Create(args) => create::run(context, *args),
        VolumeCommand::List(ListArgs { label, uuid }) => {
            let request = commands::VolumeList {
                label,
                uuid: uuid.map(|uuid| uuid.to_string()),
                ..Default::default()
            };
            let mut volumes = context.ask(request.clone())?;
            // An older daemon ignores the choice.
            volumes.retain(|volume| {
                request
                    .uuid
                    .as_ref()
                    .is_none_or(|uuid| *uuid == volume.uuid)
                    && request
                        .label
                        .as_ref()
                        .is_none_or(|label| api::labels::matches(&volume.labels, label))
            });
            context.output.show(&volumes, |volumes| {
                match volumes.is_empty() && request != commands::VolumeList::default() {
                    true => "no volume matches".to_owned(),
                    false if volumes.is_empty() => {
                        lost_pool(context).unwrap_or_else(|| list(volumes))
                    }
                    false => list(volumes),
                }
            })
        }
        VolumeCommand::Connection(NameArgs { name }) => {
            let connection = context.ask(commands::VolumeConnection { name })?;
            context.output.show(&connection, paths::connection)
        }
        VolumeCommand::Show(NameArgs { name }) => {
            let volume = context.ask(commands::VolumeShow { name })?;
            context.output.show(&volume, describe)
        }
        VolumeCommand::Delete(args) => delete::run(context, args),
        VolumeCommand::Grow(GrowArgs { name, size, to }) => {
            let growth = one_of(size, to)?;
            let request = commands::VolumeGrow { name, growth };
            let volume = context.ask(request)?;
            context.output.show(&volume, |volume| {
                format!(
                    "volume {} is now {}{}",
                    volume.name,
                    made(volume.size_bytes),
                    create::notes(volume)
                )
            })
        }
        VolumeCommand::Set(args) => set::run(context, args),
        VolumeCommand::Rename(RenameArgs { name, new_name }) => {
            let request = commands::VolumeRename {
                name: name.clone(),
                new_name,
            };
            let volume = context.ask(request)?;
            context.output.show(&volume, |volume| {
                format!("volume {name} renamed to {}", volume.name)
            })
        }
        VolumeCommand::AddMirror(args) => layout::add_mirror(context, args),
        VolumeCommand::RemoveMirror(args) => layout::remove_mirror(context, args),
        VolumeCommand::Migrate(args) => layout::migrate(context, args),
        VolumeCommand::Verify(args) => verify::verify(context, args),
        VolumeCommand::CancelSanitize(args) => sanitize::cancel(context, args),
        VolumeCommand::AcceptRollback(args) => rollback::accept(context, args),
        VolumeCommand::Map(MapArgs { name, offset }) => {
            let request = commands::VolumeMap {
                name,
                offset_bytes: offset,
            };
            let map = context.ask(request)?;
            context.output.show(&map, extents)
        }
    }
}
