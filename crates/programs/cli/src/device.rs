//! `ringfence device ...`.

pub(crate) mod health;
mod replace;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use api::commands;
use api::failure::Failure;
use api::model::{AvailableDisk, Device, DeviceRole};
use api::names::object_name;
use api::protocol::Frame;
use api::size::{HumanSize, parse_capacity};
use clap::{Args, Subcommand};
use serde_json::json;

use super::Context;
use super::confirm::confirm;
use super::job::{self, StartArgs};
use super::output::{fields, names, table};
use super::place;
use super::progress::Meter;

/// The commands on devices.
#[derive(Debug, Subcommand)]
pub enum DeviceCommand {
    /// Add a file or block device to the pool. Everything on it is lost
    Add(AddArgs),
    /// List the devices of the pool
    List(ListArgs),
    /// List a server's unused disks, which could be added to the pool
    Available(AvailableArgs),
    /// Show a device, the health of its disks, and the volumes that use it
    Show(NameArgs),
    /// Rename a device that is online. Guests notice nothing
    Rename(RenameArgs),
    /// Remove an unused device from the pool
    Remove(NameArgs),
    /// Move everything on a device to the other devices while volumes are in use. The device stays in the pool
    Evacuate(EvacuateArgs),
    /// Move everything on a device to another device while volumes are in use
    Replace(ReplaceArgs),
    /// Mark a device as failed and stop using it
    Fail(FailArgs),
    /// Bring a device back into use after it failed, was missing, was evacuated or changed its path
    Online(OnlineArgs),
    /// Reset a device's checksum errors, and accept the present defects and wear of its disks
    #[command(after_help = "Examples:
  ringfence device clear-errors disk1

Run it when you have removed the cause of the errors, such as a bad cable. 'ringfence health' warns again when there are \
new checksum errors, or when a disk's numbers grow. A disk that expects to fail, or is too hot, keeps its warning.")]
    ClearErrors(NameArgs),
}

/// `device rename`.
#[derive(Debug, Args)]
pub struct RenameArgs {
    /// The device
    #[arg(value_parser = object_name)]
    pub name: String,
    /// Its new name
    #[arg(value_parser = object_name)]
    pub new_name: String,
}

/// `device list`.
#[derive(Debug, Default, Args)]
#[command(
    after_help = "ERRORS counts failed operations, and CKSUM the blocks that the device has returned damaged. HEALTH is the \
worst sign that one of its disks may fail, or a dash if no disk has SMART data."
)]
pub struct ListArgs {
    /// Show the mean latency, the SMART data, the model and the serial number of each disk
    #[arg(long)]
    pub health: bool,
}

/// `device add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence device add disk1 /srv/ringfence/disk1.img --size 100G   a new sparse file
  ringfence device add disk2 /dev/disk/by-id/nvme-XYZ               a whole disk
  ringfence device add disk3 iscsi://san1/iqn.2001-05.com.example:disk3/0     a network disk
  ringfence device add disk4 b:/dev/disk/by-id/nvme-ABC             a disk in server b

The daemon writes a label and a copy of the pool's configuration to the device, and opens it at every start. Name block \
devices by /dev/disk/by-id/..., which does not change between boots.")]
// Its comments are the help text.
#[allow(rustdoc::broken_intra_doc_links)]
pub struct AddArgs {
    /// A name for the device: letters, digits, '-', '_', '.'
    #[arg(value_parser = object_name)]
    pub name: String,
    /// The file or block device, or SERVER:/path, or iscsi://[USER@]HOST[:PORT]/TARGET/LUN, or rbd://[USER@]POOL/IMAGE (Ceph)
    pub path: PathBuf,
    /// Create PATH as a sparse file of this size first (K, M, G, T are powers of 1024; KB, MB, ... are powers of 1000)
    #[arg(long, value_parser = parse_capacity, group = "new_size")]
    pub size: Option<u64>,
    /// The size, as an argument instead of --size
    #[arg(value_name = "SIZE", value_parser = parse_capacity, hide = true, group = "new_size")]
    pub capacity: Option<u64>,
    /// Allocate all of the new file's space now, instead of as guests write to it
    #[arg(long, requires = "new_size")]
    pub preallocate: bool,
    /// Bypass the page cache (O_DIRECT). That is the default for block devices, and for files on ext4 and XFS
    #[arg(long)]
    pub direct: bool,
    /// Use the page cache. Cached volumes and repeated reads are faster with it, and durable writes are slower
    #[arg(long, conflicts_with = "direct")]
    pub page_cache: bool,
    /// Add the device even if it holds a file system, a partition table or other data, which is lost. Also allows a local file in
    /// a shared pool
    #[arg(long)]
    pub force: bool,
    /// File with the secret (one line) for USER in an iscsi://USER@... address
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// The server that PATH is on; the same as SERVER:/path [default: this one]
    #[arg(long = "server", alias = "head", value_name = "NAME", value_parser = object_name)]
    pub server: Option<String>,
}

/// `device available`.
#[derive(Debug, Args)]
pub struct AvailableArgs {
    /// The server, in a pool of several [default: this one]
    #[arg(long = "server", alias = "head", value_name = "NAME", value_parser = object_name)]
    pub server: Option<String>,
}

/// `device evacuate`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence device evacuate disk1
  ringfence device evacuate disk1 --rate 200M --detach

Data, keys and logs move to other devices with free space, preferably those in each volume's own --on list. After that, \
nothing is placed on the device automatically, even after a restart.

Remove the device with 'ringfence device remove'. To use it again, run 'ringfence device online', or name it explicitly \
for something new. Cancelling the evacuation ('ringfence job cancel') also returns it to use.")]
pub struct EvacuateArgs {
    /// The device's name
    #[arg(value_parser = object_name)]
    pub name: String,
    /// How fast, and whether to wait.
    #[command(flatten)]
    pub start: StartArgs,
}

/// `device replace`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence device replace disk1 --path /dev/disk/by-id/nvme-NEW    a new disk
  ringfence device replace disk1 disk4                              a device of the pool

With --path, the new disk is added first. It must be in the same server as the old one, and may have the old one's path.

When everything is copied, the old device is removed from the pool. You can also replace a dead device: its contents are \
then copied from the other copies.")]
pub struct ReplaceArgs {
    /// The device to replace
    #[arg(value_parser = object_name)]
    pub old: String,
    /// A device of the pool that takes its place; with --path, the name of the new device [default: the old name with a number]
    #[arg(value_parser = object_name, required_unless_present = "path")]
    pub new: Option<String>,
    /// Add this disk or file as the new device. Everything on it is lost
    #[arg(long)]
    pub path: Option<PathBuf>,
    /// Create PATH as a sparse file of this size first
    #[arg(long, value_parser = parse_capacity, requires = "path")]
    pub size: Option<u64>,
    /// Use PATH even if it holds a file system, a partition table or other data, which is lost
    #[arg(long, requires = "path")]
    pub force: bool,
    /// How fast, and whether to wait.
    #[command(flatten)]
    pub start: StartArgs,
}

/// `device fail`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence device fail disk1

Mirrored volumes continue with their other copies, and copies of keys are rebuilt on other devices.

The command first lists any volumes that would lose their only valid copy or the majority of their keys. It also reports \
if the pool would lose the majority of its configuration copies. In these cases it asks for confirmation at a terminal. \
Without a terminal, it requires --force.")]
pub struct FailArgs {
    /// The device's name
    #[arg(value_parser = object_name)]
    pub name: String,
    /// Fail the device even if volumes lose their only copy or the majority of their keys
    #[arg(long)]
    pub force: bool,
    /// Accepted as by the commands that ask first. This one asks nothing
    #[arg(long, short, hide = true)]
    pub yes: bool,
}

/// `device online`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence device online disk1
  ringfence device online disk1 --path /dev/disk/by-id/nvme-XYZ

The daemon opens the device again and checks that it is the same device. The device is brought up to date before it is \
trusted. 'ringfence job list' shows the progress. An evacuated device can receive data and keys again.")]
pub struct OnlineArgs {
    /// The device's name
    #[arg(value_parser = object_name)]
    pub name: String,
    /// The device's current path [default: its previous path; a disk is found by its label]
    #[arg(long)]
    pub path: Option<PathBuf>,
    /// File with the secret (one line) for USER in an iscsi://USER@... address [default: unchanged]
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// Overwrite a device that a recovery of the pool has left behind
    #[arg(long)]
    pub force: bool,
}

/// A device by its name.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The device's name
    #[arg(value_parser = object_name)]
    pub name: String,
}

/// Carries a device command out.
pub fn run(context: &Context, command: DeviceCommand) -> Result<(), Failure> {
    match command {
        DeviceCommand::Add(args) => {
            place::refuse_mistyped(context, &args.path)?;
            let (server, path) = match args.server {
                Some(server) => {
                    let why = format!("--server names {server}");
                    let path = place::on_server(&args.path, Some(&server), &why)?;
                    (Some(server), path)
                }
                None => {
                    let (server, path) = place::split(&args.path);
                    (server.map(str::to_owned), path)
                }
            };
            if server.is_some() && path.is_relative() {
                return Err(Failure::usage("with --server, the path must be absolute"));
            }
            let request = commands::DeviceAdd {
                server,
                name: args.name,
                path: context.absolute(path)?,
                size_bytes: args.size.or(args.capacity),
                preallocate: args.preallocate,
                direct: args.direct,
                page_cache: args.page_cache,
                force: args.force,
                secret_file: args
                    .secret_file
                    .as_deref()
                    .map(|path| context.absolute(path))
                    .transpose()?,
            };
            let device = add(context, request)?;
            context.output.show(&device, |device| {
                format!(
                    "device {} added: {} free for volumes, at {}",
                    device.name,
                    HumanSize(device.free_bytes),
                    place(device)
                )
            })?;
            warn(context, &device);
            Ok(())
        }
        DeviceCommand::List(args) => {
            let devices = context.ask(commands::DeviceList {})?;
            context.output.show(&devices, |devices| {
                match args.health && !devices.is_empty() {
                    true => health::list(devices),
                    false => list(devices),
                }
            })
        }
        DeviceCommand::Rename(RenameArgs { name, new_name }) => {
            let text = format!("device {name} renamed to {new_name}");
            let device = context.ask(commands::DeviceRename { name, new_name })?;
            context.output.show(&device, |_| text)
        }
        DeviceCommand::ClearErrors(NameArgs { name }) => {
            let device = context.ask(commands::DeviceClearErrors { name })?;
            context.output.show(&device, |device| {
                let stay = device.symptoms.iter().map(|it| {
                    format!(
                        "\nthis warning stays for as long as the disk reports it: {}",
                        it.what
                    )
                });
                format!(
                    "the errors of device {} are cleared{}",
                    device.name,
                    String::from_iter(stay)
                )
            })
        }
        DeviceCommand::Available(AvailableArgs { server }) => {
            let disks = context.ask(commands::DeviceAvailable { server })?;
            context.output.show(&disks, |disks| available(disks))
        }
        DeviceCommand::Show(NameArgs { name }) => {
            let device = context.ask(commands::DeviceShow { name })?;
            context.output.show(&device, describe)
        }
        DeviceCommand::Remove(NameArgs { name }) => {
            context.ask(commands::DeviceRemove { name: name.clone() })?;
            context.output.show(&json!({ "removed": name }), |_| {
                format!("device {name} removed")
            })
        }
        DeviceCommand::Evacuate(EvacuateArgs { name, start }) => {
            let nothing = format!("device {name} is empty, and nothing new will be placed on it");
            let at_risk = replace::warn_of_damage(context, &name);
            let request = commands::DeviceEvacuate {
                name,
                rate_bytes_per_second: start.rate,
            };
            let jobs = context.ask(request)?;
            warn_of_failing(context, &jobs);
            job::started_or(context, &jobs, start.detach, &nothing)
                .inspect(|()| replace::warn_of_new_damage(context, &at_risk))
        }
        DeviceCommand::Replace(args) => replace::run(context, &args),
        DeviceCommand::Fail(FailArgs { name, force, .. }) => {
            let device = fail(context, name, force)?;
            context.output.show(&device, |device| {
                format!(
                    "device {} is no longer used ({}); bring it back with: {}",
                    device.name,
                    device.reason.as_deref().unwrap_or("it failed"),
                    advice::command!("device online {}", device.name)
                )
            })
        }
        DeviceCommand::Online(OnlineArgs {
            name,
            force,
            path,
            secret_file,
        }) => {
            if let Some(path) = &path {
                place::refuse_mistyped(context, path)?;
            }
            let path = match path.as_deref() {
                Some(path) if place::split(path).0.is_some() => {
                    let name = name.clone();
                    Some(beside(&context.ask(commands::DeviceShow { name })?, path)?)
                }
                path => path,
            };
            let request = commands::DeviceOnline {
                name,
                force,
                path: path.map(|path| context.absolute(path)).transpose()?,
                secret_file: secret_file
                    .as_deref()
                    .map(|path| context.absolute(path))
                    .transpose()?,
            };
            let device = context.ask(request)?;
            context.output.show(&device, |device| {
                if let (api::model::DeviceStatus::Missing, Some(reason)) =
                    (device.state, &device.reason)
                {
                    return format!(
                        "device {} is at {}, but {reason}",
                        device.name,
                        place(device)
                    );
                }
                format!(
                    "device {} at {} is in use again",
                    device.name,
                    place(device)
                )
            })
        }
    }
}

/// `path` without its server, which must be the one that `device` is in.
fn beside<'a>(device: &Device, path: &'a Path) -> Result<&'a Path, Failure> {
    let why = match &device.server {
        Some(server) => format!("device {} is in {server}", device.name),
        None => "the pool is not made of the local disks of several servers".to_owned(),
    };
    place::on_server(path, device.server.as_deref(), &why)
}

/// Adds a device; one that the kernel has much to write back to is waited for, and people are told why.
fn add(context: &Context, request: commands::DeviceAdd) -> Result<Device, Failure> {
    let mut meter = Meter::new(context.output);
    let device = context
        .connect()?
        .ask_watching(request, |frame| match frame {
            // A program gets one object: the device.
            Frame::Progress(progress) if !context.output.json => meter.show(progress),
            _ => Ok(()),
        })?;
    meter.end();
    Ok(device)
}

/// The operator's volumes behind these volumes, stores and slabs, each once.
fn owners(all: &[String]) -> Vec<String> {
    let owners = pool_model::StoreKind::owners_for_people(all.iter().map(String::as_str));
    owners.into_iter().map(str::to_owned).collect()
}

/// Declares a device broken. Where volumes go with it, a person at a terminal is asked; a program has `--force`.
fn fail(context: &Context, name: String, force: bool) -> Result<Device, Failure> {
    let ask = |force| {
        let name = name.clone();
        context.ask(commands::DeviceFail { name, force })
    };
    match ask(force) {
        Err(failure) if !failure.would_lose.is_empty() && std::io::stdin().is_terminal() => {
            eprintln!("{failure}\n");
            confirm("the device's name", &name)?;
            ask(true)
        }
        asked => asked,
    }
}

/// Tells people what may go wrong with a device later; programs have it in the object.
fn warn(context: &Context, device: &Device) {
    if !context.output.json {
        for warning in &device.warnings {
            eprintln!("warning: {warning}");
        }
    }
}

/// Warns if jobs move data to a failing disk. The jobs have begun, so the command goes on even if the devices cannot be listed.
fn warn_of_failing(context: &Context, jobs: &[api::model::Job]) {
    if context.output.json || jobs.is_empty() {
        return;
    }
    for device in context.ask(commands::DeviceList {}).unwrap_or_default() {
        if device.symptoms.iter().any(|it| it.is_failing())
            && jobs.iter().any(|job| job.to.contains(&device.name))
        {
            eprintln!(
                "warning: data moves to device {}, whose disk is failing, because no better device can take it",
                device.name
            );
        }
    }
}

fn available(disks: &[AvailableDisk]) -> String {
    if disks.is_empty() {
        return "every disk of the server is in use; to use a file, run: ringfence device add NAME [SERVER:]/path --size SIZE".to_owned();
    }
    let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let rows = disks.iter().map(|disk| {
        vec![
            disk.kernel_name.clone(),
            HumanSize(disk.size_bytes).to_string(),
            or_dash(&disk.model),
            or_dash(&disk.serial),
            disk.content.clone().unwrap_or_else(|| "nothing".to_owned()),
            disk.path.display().to_string(),
        ]
    });
    table(
        &["DISK", "SIZE", "MODEL", "SERIAL", "ON IT", "PATH"],
        &[1],
        rows,
    )
}

fn list(devices: &[Device]) -> String {
    if devices.is_empty() {
        return "no devices; add one with: ringfence device add NAME PATH --size SIZE".to_owned();
    }
    let rows = devices.iter().map(|device| {
        // These files are sparse, and hold no data.
        let [size, used, free] = match (device.role, &device.server) {
            (DeviceRole::Data, _) => [device.size_bytes, device.used_bytes, device.free_bytes]
                .map(|bytes| HumanSize(bytes).to_string()),
            (DeviceRole::Witness, Some(_)) => ["witness", "-", "-"].map(str::to_owned),
            (DeviceRole::Witness, None) => ["tiebreaker", "-", "-"].map(str::to_owned),
        };
        vec![
            device.name.clone(),
            state(device),
            size,
            used,
            free,
            device.errors.total().to_string(),
            device.checksum_errors.to_string(),
            device
                .volumes
                .iter()
                .filter(|it| is_volume(it))
                .count()
                .to_string(),
            health::word(device),
            device.encryption.to_string(),
            place(device),
        ]
    });
    table(
        &[
            "NAME",
            "STATE",
            "SIZE",
            "USED",
            "FREE",
            "ERRORS",
            "CKSUM",
            "VOLUMES",
            "HEALTH",
            "ENCRYPTION",
            "PATH",
        ],
        &[2, 3, 4, 5, 6, 7],
        rows,
    )
}

/// Whether a name is that of a volume, and not of a slab or a store.
fn is_volume(name: &str) -> bool {
    use pool_model::StoreKind;
    StoreKind::slab_in_name(name).is_none() && StoreKind::in_name(name).is_none()
}

pub(crate) fn state(device: &Device) -> String {
    match device.locked {
        true => "locked".to_owned(),
        false => device.state.to_string(),
    }
}

/// The path, with the server that it is on.
fn place(device: &Device) -> String {
    let server = device.server.as_ref().map(|server| format!("{server}:"));
    format!("{}{}", server.unwrap_or_default(), device.path.display())
}

fn role(device: &Device) -> &'static str {
    match (device.role, &device.server) {
        (DeviceRole::Data, _) => "data",
        (DeviceRole::Witness, Some(_)) => "the file of a witness",
        (DeviceRole::Witness, None) => "tiebreaker",
    }
}

fn describe(device: &Device) -> String {
    let cache = if device.direct {
        "none (O_DIRECT)"
    } else {
        "page cache"
    };
    let errors = &device.errors;
    let mut rows = vec![
        ("Name", device.name.clone()),
        ("Path", place(device)),
        ("UUID", device.uuid.clone()),
        ("State", state(device)),
    ];
    rows.extend(device.reason.iter().map(|reason| ("Why", reason.clone())));
    let warnings = device.warnings.iter();
    rows.extend(warnings.map(|warning| ("Warning", warning.clone())));
    rows.extend([
        ("Role", role(device).to_owned()),
        ("Size", HumanSize(device.size_bytes).to_string()),
        ("Used", HumanSize(device.used_bytes).to_string()),
        ("Free", HumanSize(device.free_bytes).to_string()),
        ("Cache", cache.to_owned()),
        ("Encryption", device.encryption.to_string()),
        ("Volumes", names(&owners(&device.volumes))),
        ("Keys of", names(&owners(&device.keys_of))),
        (
            "Errors",
            format!(
                "{} read, {} write, {} flush, {} unanswered",
                errors.reads, errors.writes, errors.flushes, errors.hangs
            ),
        ),
    ]);
    rows.extend(health::rows(device));
    fields(&rows)
}
