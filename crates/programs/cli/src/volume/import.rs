//! `ringfence volume create --from-file`.

use std::os::unix::fs::FileExt;
use std::path::Path;

use api::commands;
use api::failure::Failure;
use api::model::Volume;
use api::protocol::{VolumeCreate, VolumeIdentity};
use api::size::HumanSize;
use images::lun::{Address, Lun};
use images::raw::{self, Raw};
use images::{Identity, Source, qcow2};

use super::create::ImportArgs;
use crate::Context;
use crate::snapshot::send::Format;
use crate::transfer::{Copy, unreadable};

const INITIATOR: &str = "iqn.2026-11.dev.ringfence:import";

/// A source, and its identity if that is to be kept.
type Opened = (Box<dyn Source>, Option<Identity>);

fn open_lun(text: &str, args: &ImportArgs) -> Result<Opened, Failure> {
    // The text is not repeated before it is known to have no secret.
    let address: Address = text
        .parse()
        .map_err(|error| Failure::usage(format!("--from-file: {error}")))?;
    if args.format == Some(Format::Qcow2) {
        return Err(Failure::usage("a LUN is copied as it is").advise("leave out --format"));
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
    let mut magic = [0; 4];
    let looks_like_qcow2 = file.read_exact_at(&mut magic, 0).is_ok() && magic == images::MAGIC;
    let format = args
        .format
        .or((raw::is_device(path) && !looks_like_qcow2).then_some(Format::Raw));
    let format = format.ok_or_else(|| {
        Failure::usage(format!(
            "the format of {name} is not given, and is never guessed"
        ))
        .advise("add --format raw or --format qcow2")
    })?;
    let identity = args
        .keep_identity
        .then(|| raw::identity(&file))
        .transpose()
        .map_err(unreadable)?;
    if looks_like_qcow2 && format == Format::Raw {
        eprintln!("warning: {name} begins like a qcow2 image, and is copied as it is");
    }
    let source = match format {
        Format::Raw => Raw::new(file).map(|raw| Box::new(raw) as Box<dyn Source>),
        Format::Qcow2 => qcow2::open(file),
    };
    Ok((source.map_err(unreadable)?, identity))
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
        is_new: true,
        job: "import",
    }
    .run(context, None)
}
