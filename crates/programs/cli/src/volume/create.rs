//! `ringfence volume create`.

use api::names::owned_name;
use std::path::PathBuf;

use api::commands;
use api::failure::Failure;
use api::model::Volume;
use api::names::iscsi_name;
use api::protocol::VolumeIdentity;
use api::size::{made, parse_capacity, parse_size};
use clap::Args;

use super::import::{self, Format};
use crate::Context;
use crate::new_volume::{NewVolumeArgs, one_copy_note};
use crate::snapshot::name::{self, One};

/// `volume create`.
#[derive(Debug, Args)]
#[command(
    override_usage = "ringfence volume create [OPTIONS] --size <SIZE> <NAME>
       ringfence volume create [OPTIONS] --from <VOLUME@NAME> <NAME>
       ringfence volume create [OPTIONS] --from-file <SOURCE> <NAME>"
)]
#[command(after_help = "Examples:
  ringfence volume create shared --size 20G
  ringfence volume create vm1 --size 200G --thin
  ringfence volume create mail --size 50G --checksums
  ringfence volume create db --size 1T --copies 2 --layout striped --columns 4
  ringfence volume create log --size 10G --on disk1,disk2 --keys-on disk1,disk2,disk3 \\
      --block-size 4096
  ringfence volume create quorum --size 1G --persist always
  ringfence volume create test --from db@monday
  ringfence volume create vm1 --from-file disk.qcow2 --format qcow2
  ringfence volume create db --from-file iscsi://nas/iqn.2005-10.org.freenas.ctl:db/0 --keep-identity

A mirrored volume keeps each copy of the data on separate devices. With any layout, the keys have three copies on \
different devices if the pool has enough devices.")]
pub struct CreateArgs {
    /// A name for the volume: letters, digits, '-', '_', '.'
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// Capacity, rounded up to a multiple of 4096 bytes (K, M, G, T are powers of 1024; KB, MB, ... are powers of 1000). With
    /// --from or --from-file, the default is the size of the source
    #[arg(long, value_parser = parse_capacity, required_unless_present_any = ["capacity", "from", "from_file"])]
    pub size: Option<u64>,
    /// The size, as an argument instead of --size
    #[arg(value_name = "SIZE", value_parser = parse_capacity, hide = true, conflicts_with = "size")]
    pub capacity: Option<u64>,
    /// Its other settings.
    #[command(flatten)]
    pub new: NewVolumeArgs,
    /// Logical block size in bytes [default: 512, or that of the source]
    #[arg(long, value_name = "BYTES", value_parser = block_size, conflicts_with = "from")]
    pub block_size: Option<u32>,
    /// Clone this snapshot. The clone can be used at once. It shares the chunks of a thin snapshot; otherwise a job fills it
    #[arg(long, value_name = "VOLUME@NAME", value_parser = name::one, conflicts_with = "from_file", help_heading = SNAPSHOT)]
    pub from: Option<One>,
    /// Create a read-only view of the snapshot instead of a clone. It takes no space
    #[arg(long, requires = "from", conflicts_with_all = ["size", "capacity", "verify_every", "checksums", "no_checksums", "from_file", "thin", "thick"], help_heading = SNAPSHOT)]
    pub view: bool,
    /// Keep no room for the snapshot while the clone is filled. If the pool fills up meanwhile, the clone may be lost
    #[arg(long, requires = "from", conflicts_with_all = ["view", "from_file"], help_heading = SNAPSHOT)]
    pub no_reserve: bool,
    /// What is to be copied.
    #[command(flatten)]
    pub import: ImportArgs,
    /// The NAA identifier that initiators see, to keep that of another disk. A WWID of multipath works too, and so does
    /// eui.HEX for a disk that has an EUI-64 and no NAA identifier
    #[arg(long, value_name = "HEX", value_parser = naa, requires = "serial", conflicts_with_all = ["from", "keep_identity"], help_heading = STORAGE)]
    pub naa: Option<String>,
    /// The serial number that initiators see. Give it together with --naa
    #[arg(long, value_name = "TEXT", requires = "naa", help_heading = STORAGE)]
    pub serial: Option<String>,
}

const SNAPSHOT: &str = "From a snapshot";
const STORAGE: &str = "From other storage";

/// The options of `--from-file`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// What is copied. The help is no doc comment, because rustdoc takes its brackets for links.
    #[arg(
        long,
        value_name = "SOURCE",
        help_heading = STORAGE,
        help = "Copy an image file, a block device, or a LUN at iscsi://[USER@]HOST[:PORT]/TARGET/LUN. This command reads it, \
                not the daemon"
    )]
    pub from_file: Option<PathBuf>,
    /// The format of an image file. It is never guessed. A device or LUN is raw by default
    #[arg(long, value_enum, hide_possible_values = true, value_name = "raw|qcow2|vmdk", requires = "from_file", help_heading = STORAGE)]
    pub format: Option<Format>,
    /// Open the files that the image names: the backing files of qcow2, or the data of a flat VMDK. An image can name any file of
    /// this computer, so use it only for images that you trust
    #[arg(long, requires = "from_file", help_heading = STORAGE)]
    pub linked_files: bool,
    /// Do not check an image of 'snapshot send' against its checksums, because QEMU has changed it, as 'qemu-img commit' does
    #[arg(long, requires = "from_file", help_heading = STORAGE)]
    pub ignore_checksums: bool,
    /// With --format raw: copy the file's bytes, even if it begins like an image of another format or like an archive
    #[arg(long, requires = "from_file", help_heading = STORAGE)]
    pub as_is: bool,
    /// Keep the serial number and the NAA identifier or EUI-64 of the LUN or SCSI disk, so that a cluster recognizes it
    #[arg(long, requires = "from_file", help_heading = STORAGE)]
    pub keep_identity: bool,
    /// The initiator name for an iscsi:// source [default: iqn.2026-11.dev.ringfence:import]
    #[arg(long, value_name = "NAME", value_parser = iscsi_name, requires = "from_file", help_heading = STORAGE)]
    pub initiator: Option<String>,
    /// File with the secret (one line) for USER in an iscsi://USER@... address
    #[arg(long, value_name = "FILE", requires = "from_file", help_heading = STORAGE)]
    pub secret_file: Option<PathBuf>,
}

fn block_size(text: &str) -> Result<u32, String> {
    match parse_size(text) {
        Ok(512) => Ok(512),
        Ok(4096) => Ok(4096),
        _ => Err("the block size must be 512 or 4096 bytes".to_owned()),
    }
}

/// As `lsblk`, udev, multipath, targetcli and TrueNAS print it.
fn naa(text: &str) -> Result<String, String> {
    let text = text.trim().to_ascii_lowercase();
    let digits = ["wwn-", "scsi-", "naa.", "0x"]
        .iter()
        .fold(&*text, |rest, prefix| {
            rest.strip_prefix(prefix).unwrap_or(rest)
        });
    let eui = digits.strip_prefix("eui.");
    let eui = eui.or(digits
        .strip_prefix('2')
        .filter(|rest| matches!(rest.len(), 16 | 32)));
    let digits = eui.unwrap_or(digits);
    let digits = digits
        .strip_prefix('3')
        .filter(|rest| matches!(rest.len(), 16 | 32))
        .unwrap_or(digits);
    match matches!(digits.len(), 16 | 32) && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        true if eui.is_some() => Ok(format!("eui.{digits}")),
        true => Ok(digits.to_owned()),
        false => Err("an NAA identifier has 16 or 32 hexadecimal digits; 'lsblk -o NAME,WWN,SERIAL' shows it in a guest".to_owned()),
    }
}

/// The further lines about a volume that was created or has grown.
pub(super) fn notes(volume: &Volume) -> String {
    notes_of(
        volume.zeroing.is_some(),
        volume.zeroed_first,
        &volume.warnings,
    )
}

fn notes_of(is_zeroing: bool, was_zeroed: bool, warnings: &[String]) -> String {
    // The job may be that of an earlier growth.
    let zeroing = (is_zeroing && !was_zeroed)
        .then(|| "\nit can be used at once, and is zeroed in the background".to_owned());
    let warnings = warnings.iter().map(|text| format!("\nwarning: {text}"));
    zeroing.into_iter().chain(warnings).collect()
}

fn in_words(volume: &Volume, are_copies_chosen: bool) -> String {
    let (name, is_view) = (
        &volume.name,
        volume.origin.as_ref().is_some_and(|origin| origin.view),
    );
    let filling = match volume.origin.is_some() && !is_view {
        true => format!(
            "\nit can be used at once; '{}' waits until it is filled",
            advice::command!("job wait {}", name)
        ),
        false => String::new(),
    };
    let mut notes = notes(volume);
    if !(is_view || are_copies_chosen) {
        notes += &one_copy_note(volume);
    }
    let access = if is_view { "ro" } else { "rw" };
    let grant = advice::command!("grant {} INITIATOR {}", name, access);
    format!(
        "volume {name} created: LUN {}, {}{}; grant access with: {grant}{filling}{notes}",
        volume.lun,
        made(volume.size_bytes),
        if volume.thin { ", thin" } else { "" }
    )
}

pub(super) fn run(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let mut request = args.new.request(
        args.name,
        args.size.or(args.capacity).unwrap_or(0),
        args.block_size.unwrap_or(512),
    );
    let are_copies_chosen = request.shape.mirrors.is_some();
    request.identity = args
        .naa
        .zip(args.serial)
        .map(|(naa, serial)| VolumeIdentity { naa, serial });
    let ImportArgs {
        from_file,
        format,
        keep_identity,
        initiator,
        secret_file,
        linked_files,
        ignore_checksums,
        as_is,
    } = &args.import;
    // The parser does not insist on an option that conflicts with one that is given.
    if from_file.is_none()
        && (format.is_some() || *keep_identity || initiator.is_some() || secret_file.is_some())
    {
        return Err(Failure::usage(
            "--format, --keep-identity, --initiator and --secret-file need --from-file",
        ));
    }
    if from_file.is_none() && (*linked_files || *ignore_checksums || *as_is) {
        return Err(Failure::usage(
            "--linked-files, --ignore-checksums and --as-is need --from-file",
        ));
    }
    let volume = match (args.from, from_file) {
        (Some(One { volume, name }), _) => context.ask(commands::SnapshotClone {
            volume,
            name,
            new: Box::new(request),
            view: args.view,
            no_reserve: args.no_reserve,
        })?,
        (None, Some(path)) => {
            let volume = import::run(context, path, &args.import, request, args.block_size)?;
            // One line, because it follows the lines of progress.
            return context
                .output
                .line(&volume, || in_words(&volume, are_copies_chosen));
        }
        (None, None) => context.ask(request)?,
    };
    context
        .output
        .show(&volume, |it| in_words(it, are_copies_chosen))
}

#[cfg(test)]
mod tests {
    #[test]
    fn space_that_was_zeroed_first_is_not_zeroed_in_the_background() {
        let warning = "a reason".to_owned();
        assert!(super::notes_of(true, false, &[]).contains("background"));
        assert_eq!(
            super::notes_of(true, true, &[warning]),
            "\nwarning: a reason"
        );
    }

    #[test]
    fn an_naa_is_read_as_other_programs_print_it() {
        let digits = "6001405c3a8f2b1d9e44a7b8c6d5e4f3";
        for prefix in ["", "0x", "naa.", "3", "wwn-0x", "scsi-3"] {
            assert_eq!(
                super::naa(&format!(" {prefix}{}\n", digits.to_uppercase())).as_deref(),
                Ok(digits)
            );
        }
        assert_eq!(
            super::naa("3000000100000001").as_deref(),
            Ok("3000000100000001")
        );
        assert!(super::naa(&digits[1..]).is_err());
        for prefix in ["eui.", "2", "scsi-2"] {
            let read = super::naa(&format!("{prefix}3237636464633731"));
            assert_eq!(read.as_deref(), Ok("eui.3237636464633731"));
        }
    }
}
