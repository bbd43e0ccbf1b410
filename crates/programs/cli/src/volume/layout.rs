//! Commands that change where and how the data of a volume lies.

use api::commands;
use api::failure::Failure;
use api::model::JobKind;
use api::names::object_name;
use api::names::owned_name;
use api::protocol::JobAction;
use clap::Args;

use super::super::Context;
use super::super::job::{self, StartArgs};
use crate::head::has_local_disks;
use crate::new_volume::{ShapeArgs, chunk_size};

/// The options of `volume migrate` that a conversion does not take.
const NOT_WITH_CONVERSION: [&str; 6] = [
    "with_related",
    "layout",
    "columns",
    "stripe_unit",
    "mirrors",
    "steer",
];

/// `volume add-copy`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence volume add-copy shared
  ringfence volume add-copy shared --on disk3,disk4 --rate 200M")]
pub struct AddMirrorArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// The devices for the new copy, which must not hold another copy [default: any with free space]
    #[arg(long, value_name = "DEV,...", value_delimiter = ',', value_parser = object_name)]
    pub on: Vec<String>,
    /// How fast, and whether to wait.
    #[command(flatten)]
    pub start: StartArgs,
}

/// `volume remove-copy`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence volume remove-copy shared --on disk3
  ringfence volume remove-copy shared --copy 1      as numbered by 'ringfence volume show'

Without --copy or --on, the command removes a detached copy if there is one, and otherwise the last copy in the list. It \
never removes the only good copy.

A volume with checksums is verified and repaired first. For any other, run 'ringfence volume verify' before: that copy may be \
the only intact one of a block that nobody has read.

For a thin volume this is a job. Thin volumes that share chunks can lose a copy only together, which requires --with-related.")]
pub struct RemoveMirrorArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// Remove the copy with this number
    #[arg(long = "copy", alias = "plex", value_name = "N", conflicts_with = "on")]
    pub plex: Option<usize>,
    /// Remove the copy on this device
    #[arg(long, value_name = "DEV", value_parser = object_name)]
    pub on: Option<String>,
    /// Also take the copy from the thin volumes that share chunks with this one: its clones, its source, and their clones
    #[arg(long)]
    pub with_related: bool,
}

/// `volume migrate`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence volume migrate shared --to disk5,disk6
  ringfence volume migrate shared --to disk5,disk6,disk7,disk8 --layout striped --copies 2 \\
      --rate 500M
  ringfence volume migrate vm1 --thin
  ringfence volume migrate vm1 --thin --to disk5
  ringfence volume migrate shared --pause

Initiators continue to read, write and reserve during the migration, and do not notice the switch. The keys move too. \
--pause, --resume and --cancel are shortcuts for 'ringfence job pause' and so on.

A thin volume moves together with all volumes that share its chunks. --thin and --thick need a volume without snapshots.")]
pub struct MigrateArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// The devices to move the volume to
    #[arg(long, value_name = "DEV,...", value_delimiter = ',', value_parser = object_name)]
    pub to: Vec<String>,
    /// The devices that will each store a copy of its keys, like --keys-on of 'volume create' [default: the devices in --to, then
    /// others]
    #[arg(long, value_name = "DEV,...", value_delimiter = ',', value_parser = object_name)]
    pub keys_to: Vec<String>,
    /// Make the volume thin, on the devices of --to or else on its own. Its holes and zeroes take no space afterwards
    #[arg(long, group = "convert", conflicts_with_all = NOT_WITH_CONVERSION)]
    pub thin: bool,
    /// Make the volume thick, on the same devices. It takes its whole size at once, so move it first if they are too small
    #[arg(long, group = "convert", conflicts_with_all = NOT_WITH_CONVERSION, conflicts_with_all = ["to", "keys_to"])]
    pub thick: bool,
    /// With --thin: the chunk size, 64K or 256K [default: 64K]
    #[arg(long, value_name = "SIZE", value_parser = chunk_size, requires = "thin", conflicts_with_all = ["thick", "steer"])]
    pub chunk_size: Option<u32>,
    /// What changes of the layout; what is not named stays as it is.
    #[command(flatten)]
    pub shape: ShapeArgs,
    /// With fewer --copies: also take copies from the thin volumes that share chunks with this one
    #[arg(long, conflicts_with = "steer")]
    pub with_related: bool,
    /// How fast, and whether to wait.
    #[command(flatten)]
    pub start: StartArgs,
    /// Pause the migration
    #[arg(long, group = "steer", conflicts_with_all = ["to", "keys_to", "layout", "columns", "stripe_unit", "mirrors", "rate", "detach"])]
    pub pause: bool,
    /// Resume the migration
    #[arg(long, group = "steer", conflicts_with_all = ["to", "keys_to", "layout", "columns", "stripe_unit", "mirrors", "rate", "detach"])]
    pub resume: bool,
    /// Cancel the migration, and leave the volume where it was
    #[arg(long, group = "steer", conflicts_with_all = ["to", "keys_to", "layout", "columns", "stripe_unit", "mirrors", "rate", "detach"])]
    pub cancel: bool,
}

pub(super) fn add_mirror(context: &Context, args: AddMirrorArgs) -> Result<(), Failure> {
    let request = commands::VolumeAddMirror {
        name: args.name,
        on: args.on,
        rate_bytes_per_second: args.start.rate,
    };
    let jobs = context.ask(request)?;
    job::started(context, &jobs, args.start.detach)
}

pub(super) fn remove_mirror(context: &Context, args: RemoveMirrorArgs) -> Result<(), Failure> {
    let request = commands::VolumeRemoveMirror {
        name: args.name,
        plex: args.plex,
        with_related: args.with_related,
        on: args.on,
    };
    let mut volume = match context.output.json {
        // Scripts expect one object.
        true => context.ask(request)?,
        false => context.ask_with_progress(context.connect()?, request)?,
    };
    let others = match volume.job.as_ref().map(|job| &job.with[..]) {
        _ if !volume.thin => String::new(),
        Some([]) => String::new(),
        Some([other]) => format!(", and so has {other}"),
        Some(others) => format!(", and so have {}", others.join(", ")),
        None if !args.with_related => String::new(),
        None => ", and so has any volume that shares its chunks".to_owned(),
    };
    if let Some(started) = volume
        .job
        .clone()
        .filter(|it| volume.thin && it.job == JobKind::Migrate)
    {
        job::complete(context, &[started])?;
        volume = context.ask(commands::VolumeShow { name: volume.name })?;
    }
    context
        .output
        .show(&volume, |volume| match volume.mirrors {
            1 => format!(
                "volume {} now has one copy of its data{others}",
                volume.name
            ),
            many => format!(
                "volume {} now has {many} copies of its data{others}",
                volume.name
            ),
        })?;
    if let Some(ranges) = volume.damage_in_words().filter(|_| !context.output.json) {
        eprintln!("warning: the removed copy can no longer repair these damaged blocks: {ranges}");
    }
    // The copy is removed, so a list that is refused, as it is to a tenant, is no failure of this command.
    let has_servers = || {
        context
            .ask(commands::HeadList {})
            .is_ok_and(|servers| servers.len() > 1 && has_local_disks(&servers))
    };
    if volume.mirrors == 1 && !context.output.json && has_servers() {
        eprintln!(
            "warning: volume {} is now on one server, and stops if that server fails; 'ringfence pool protect' adds a copy on another",
            volume.name
        );
    }
    Ok(())
}

pub(super) fn migrate(context: &Context, args: MigrateArgs) -> Result<(), Failure> {
    let steer = [
        (args.pause, JobAction::Pause, "is paused"),
        (args.resume, JobAction::Resume, "is resumed"),
        (args.cancel, JobAction::Cancel, "is cancelled"),
    ];
    if let Some((_, action, done)) = steer.into_iter().find(|(given, ..)| *given) {
        return job::steer(context, args.name, action, done);
    }
    if args.to.is_empty() && !args.thin && !args.thick {
        return Err(
            Failure::usage("a migration needs --to, --thin or --thick").advise(
                "--to DEV,... moves the volume, and --thin or --thick converts it on its devices",
            ),
        );
    }
    let request = commands::VolumeMigrate {
        name: args.name,
        to: args.to,
        thin: (args.thin || args.thick).then_some(args.thin),
        chunk_bytes: args.chunk_size,
        keys_to: args.keys_to,
        shape: args.shape.shape(),
        with_related: args.with_related,
        rate_bytes_per_second: args.start.rate,
    };
    let jobs = context.ask(request)?;
    job::started(context, &jobs, args.start.detach)
}
