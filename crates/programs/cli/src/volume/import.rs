//! `ringfence volume create --from-file`.

use std::io;
use std::path::Path;

use api::commands;
use api::failure::Failure;
use api::model::Volume;
use api::protocol::{VolumeCreate, VolumeIdentity};
use api::size::HumanSize;
use clap::ValueEnum;
use images::kind::{self, Kind, Way};
use images::lun::{Address, Lun};
use images::raw::{self, Raw};
use images::{Identity, Source, qcow2, vmdk};

use super::create::ImportArgs;
use crate::Context;
use crate::transfer::{Copy, Destination, path_argument, unreadable};

const INITIATOR: &str = "iqn.2026-11.dev.ringfence:import";

/// The formats that are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// QEMU's format
    Qcow2,
    /// Every byte of the disk
    Raw,
    /// The descriptor of a flat VMDK image
    Vmdk,
    /// A format that is not read. It is accepted so that the error can say how to convert the file
    #[value(name = "vhdx", aliases = ["vhd", "vpc", "vdi", "qed", "parallels", "qcow", "ova"], hide = true)]
    Other,
}

/// A source, and its identity if that is to be kept.
type Opened = (Box<dyn Source>, Option<Identity>);

fn open_lun(text: &str, args: &ImportArgs) -> Result<Opened, Failure> {
    // The text is not repeated before it is known to have no secret.
    let address: Address = text
        .parse()
        .map_err(|error| Failure::usage(format!("--from-file: {error}")))?;
    if args.format.is_some_and(|it| it != Format::Raw) || args.linked_files || args.ignore_checksums
    {
        return Err(Failure::usage("a LUN is copied as it is")
            .advise("leave out --format, --linked-files and --ignore-checksums"));
    }
    if address.user.is_some() != args.secret_file.is_some() {
        return Err(Failure::usage("CHAP needs both a user and a secret")
            .advise("write iscsi://USER@HOST/TARGET/LUN, and name a file with --secret-file"));
    }
    let secret = args
        .secret_file
        .as_deref()
        .map(host::secret::load)
        .transpose()?;
    let unreadable = |error| unreadable(text, &error);
    let mut lun = Lun::open(
        address,
        args.initiator.as_deref().unwrap_or(INITIATOR),
        secret,
    )
    .map_err(unreadable)?;
    if lun.has_keys() {
        eprintln!(
            "warning: the LUN has registered keys; if its cluster is still running, the copy will be inconsistent"
        );
    }
    let identity = args
        .keep_identity
        .then(|| lun.identity())
        .transpose()
        .map_err(unreadable)?;
    Ok((Box::new(lun), identity))
}

fn open_file(path: &Path, name: &str, args: &ImportArgs) -> Result<Opened, Failure> {
    if args.initiator.is_some() || args.secret_file.is_some() {
        return Err(Failure::usage(
            "--initiator and --secret-file are for an iscsi:// source",
        ));
    }
    if name == "-" {
        return Err(Failure::usage("--from-file cannot read a pipe").advise("save the image to a file; 'ringfence snapshot receive' reads the images of 'snapshot send' from a pipe"));
    }
    let unreadable = |error| unreadable(name, &error);
    let file = raw::open(path).map_err(unreadable)?;
    let kind = kind::of(&file).map_err(unreadable)?;
    let format = format_of(path, kind, args)?;
    let identity = args
        .keep_identity
        .then(|| raw::identity(&file))
        .transpose()
        .map_err(unreadable)?;
    let options = qcow2::Options {
        linked_from: args.linked_files.then_some(path),
        ignore_checksums: args.ignore_checksums,
    };
    let (source, qemu_format) = match format {
        Format::Raw => (
            Raw::new(file).map(|raw| Box::new(raw) as Box<dyn Source>),
            "raw",
        ),
        Format::Qcow2 => (qcow2::open_with(file, options), "qcow2"),
        Format::Vmdk => (vmdk::open(file, path, args.linked_files), "vmdk"),
        Format::Other => {
            return Err(Failure::usage(format!(
                "{name} does not look like the format that was given"
            ))
            .advise("if it is a raw disk, give --format raw"));
        }
    };
    let source = source.map_err(|error| match error.kind() {
        io::ErrorKind::Unsupported => {
            unreadable(error).advise(advice(path, Way::Convert(qemu_format)))
        }
        _ => unreadable(error),
    })?;
    Ok((source, identity))
}

/// What makes a file into something that can be imported. A command comes last, so that it can be copied.
fn advice(path: &Path, way: Way) -> String {
    let file = advice::shell_word(&path_argument(path));
    let beside = |suffix: &str| {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        advice::shell_word(&path_argument(Path::new(&name)))
    };
    match way {
        Way::Read("vmdk") => "give --format vmdk --linked-files".to_owned(),
        Way::Read(format) => format!("give --format {format}"),
        Way::Convert(format) => format!(
            "convert it, and import the result with --format raw: qemu-img convert -f {format} -O raw {file} {}",
            beside(".raw")
        ),
        Way::Decompress(command) => format!(
            "decompress it, and import the result: {command} {file} > {}",
            beside(".unpacked")
        ),
        Way::Unpack(command @ "vma extract") => format!(
            "unpack it, and import the disks in it: {command} {file} {}",
            beside(".unpacked")
        ),
        Way::Unpack(command) => format!("unpack it, and import the disks in it: {command} {file}"),
    }
}

/// The format that the operator has given. What the file looks like can only refuse it, because a guest can write any header to
/// its raw disk.
fn format_of(path: &Path, kind: Option<Kind>, args: &ImportArgs) -> Result<Format, Failure> {
    let (name, is_device) = (path.display(), raw::is_device(path));
    let is_raw_by_default = args.as_is || is_device && kind != Some(kind::QCOW2);
    let Some(format) = args.format.or(is_raw_by_default.then_some(Format::Raw)) else {
        let (looks, advice) = match kind {
            Some(kind) => (
                format!("; it looks like {}", kind.name),
                advice(path, kind.way),
            ),
            None => (
                String::new(),
                "it looks like no other format: if it is a raw disk, give --format raw".to_owned(),
            ),
        };
        return Err(Failure::usage(format!(
            "the format of {name} is not given, and is never guessed{looks}"
        ))
        .advise(advice));
    };
    match (format, kind) {
        (Format::Raw, _) if args.linked_files || args.ignore_checksums => {
            Err(Failure::usage("--linked-files and --ignore-checksums are not for a raw image"))
        }
        (Format::Qcow2 | Format::Vmdk, _) if args.as_is => Err(Failure::usage("--as-is is for --format raw")),
        (_, None) | (Format::Qcow2, Some(kind::QCOW2)) => Ok(format),
        (Format::Raw, Some(_)) if args.as_is => Ok(format),
        (Format::Vmdk, Some(Kind { way: Way::Read("vmdk") | Way::Convert("vmdk"), .. })) => Ok(format),
        // A device is a disk, a guest may keep a qcow2 image or a tar archive on its disk, and a fixed VHD only has one
        // sector too many.
        (Format::Raw, Some(kind)) if is_device || [kind::QCOW2, kind::TAR, kind::FIXED_VHD].contains(&kind) => {
            eprintln!("warning: {name} looks like {}, and is copied as it is; if it is one, {}", kind.name, advice(path, kind.way));
            Ok(format)
        }
        (Format::Raw, Some(kind)) => Err(Failure::refused(format!(
            "{name} looks like {}, and not like a raw disk; if its bytes are the disk all the same, add --as-is",
            kind.name
        ))
        .advise(advice(path, kind.way))),
        (Format::Other, Some(kind)) => {
            Err(Failure::usage(format!("only raw, qcow2 and flat vmdk images are read; {name} looks like {}", kind.name))
                .advise(advice(path, kind.way)))
        }
        (_, Some(kind)) => Err(Failure::refused(format!("{name} is not in the format that was given, but looks like {}", kind.name))
            .advise(advice(path, kind.way))),
    }
}

/// A size of 0 in the request stands for that of the source.
pub(super) fn run(
    context: &Context,
    path: &Path,
    args: &ImportArgs,
    mut request: VolumeCreate,
    block_bytes: Option<u32>,
) -> Result<Volume, Failure> {
    let name = path.to_string_lossy();
    let (mut source, identity) = if Address::is_meant(&name) {
        open_lun(&name, args)?
    } else {
        open_file(path, &name, args)?
    };
    let least_bytes = source.size_bytes().next_multiple_of(4096);
    if (1..least_bytes).contains(&request.size_bytes) {
        return Err(Failure::usage(format!(
            "{name} has {}, which is more than --size",
            HumanSize(least_bytes)
        ))
        .advise("leave out --size"));
    }
    if request.size_bytes == 0 && least_bytes != source.size_bytes() {
        eprintln!(
            "warning: the volume is {} bytes larger than {name}, because its size is a multiple of 4096; in a guest, 'sgdisk -e' moves a GPT's backup to the new end",
            least_bytes - source.size_bytes()
        );
    }
    request.size_bytes = request.size_bytes.max(least_bytes);
    request.block_size_bytes = block_bytes
        .or(source.block_bytes())
        .unwrap_or(request.block_size_bytes);
    request.identity = request
        .identity
        .or(identity.map(|Identity { naa, serial }| VolumeIdentity { naa, serial }));
    let transfer = context.ask(commands::TransferCreate {
        new: Box::new(request),
    })?;
    Copy {
        source: &mut *source,
        name: &name,
        transfer,
        into: Destination::New,
        job: "import",
    }
    .run(context, None)
}
