//! `snapshot receive`: an image of `snapshot send` becomes a volume with that snapshot.

mod empty;

use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::os::fd::AsFd;
use std::path::PathBuf;

use api::commands;
use api::failure::{Code, Failure};
use api::model::{ReceivedSnapshot, Transfer};
use api::names::{object_name, owned_name};
use api::protocol::VolumeCreate;
use clap::Args;
use images::Source;
use images::sent::Reader;
use serde_json::json;

use self::empty::Empty;
use super::backup::hold::keep_for_next_increment;
use crate::Context;
use crate::new_volume::{NewVolumeArgs, one_copy_note};
use crate::transfer::{Copy, Destination, path_argument, unreadable};

/// `snapshot receive`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot receive db /backup/db@monday.qcow2      creates db, with the snapshot monday
  ringfence snapshot receive db /backup/db@tuesday.qcow2     an increment; db must be unchanged since monday
  ringfence snapshot send db@monday - | ringfence --host other snapshot receive db -

A complete image also goes into a volume that exists and is empty, as after 'ringfence pool restore'. The options are for a new \
volume, and do not change one that exists. A damaged or truncated image is refused, and changes nothing.")]
pub struct ReceiveArgs {
    /// The volume. A complete image creates it, or fills it if it is empty
    #[arg(value_parser = owned_name)]
    pub volume: String,
    /// The image, or '-' for standard input
    pub file: PathBuf,
    /// The settings of a new volume.
    #[command(flatten)]
    pub new: NewVolumeArgs,
}

/// The input from its beginning, after all of it was checked. A pipe is copied to a temporary file for that.
fn checked(mut input: File, head: &[u8]) -> io::Result<Reader<Tee>> {
    if !input.metadata()?.is_file() {
        let mut copy =
            tempfile::tempfile_in(std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()))?;
        io::copy(&mut io::Read::chain(head, input), &mut copy).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("its temporary copy in TMPDIR or /var/tmp fails: {error}"),
            )
        })?;
        input = copy;
    }
    input.rewind()?;
    let mut reader = Reader::new(&input)?;
    while reader.next_part()?.is_some() {}
    input.rewind()?;
    open(input, None)
}

/// Begins to read an image. If it is a file, the room that it needs can be estimated.
fn open(input: File, head: Option<Vec<u8>>) -> io::Result<Reader<Tee>> {
    let file = input.try_clone()?;
    let mut reader = Reader::new(Tee { input, head })?;
    reader.peek_in(file);
    Ok(reader)
}

/// An input that remembers what was read of it, until it is told to stop.
struct Tee {
    input: File,
    head: Option<Vec<u8>>,
}

impl io::Read for Tee {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(bytes)?;
        self.head
            .iter_mut()
            .for_each(|head| head.extend(&bytes[..length]));
        Ok(length)
    }
}

pub(super) fn run(
    context: &Context,
    ReceiveArgs { volume, file, new }: ReceiveArgs,
) -> Result<(), Failure> {
    let is_stdin = file.as_os_str() == "-";
    if is_stdin && io::stdin().is_terminal() {
        return Err(Failure::usage("standard input is a terminal")
            .advise("name a file, or pipe 'ringfence snapshot send' into the command"));
    }
    let name = if is_stdin {
        "the image on standard input".to_owned()
    } else {
        file.display().to_string()
    };
    let input = if is_stdin {
        io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::open(&file)
    };
    let input = input.map_err(|error| unreadable(&name, &error))?;
    if file.is_dir() && !is_stdin {
        return Err(
            Failure::usage(format!("{name} is a directory")).advise(format!(
                "restore the chain of images in it with: {}",
                advice::command!("snapshot restore {} {}", volume, path_argument(&file))
            )),
        );
    }
    receive(
        context,
        &volume,
        input,
        &name,
        &new.request(String::new(), 0, 512),
    )
    .map(drop)
}

/// The volume for a complete image.
enum Home<'a> {
    Created(Transfer),
    /// With the size of the volume.
    Empty(Box<Empty<'a>>, u64),
}

fn home(context: &Context, new: VolumeCreate) -> Result<Home<'_>, Failure> {
    let (name, block_size_bytes) = (new.name.clone(), new.block_size_bytes);
    let known = match context.ask(commands::VolumeShow { name: name.clone() }) {
        Ok(known) => known,
        Err(failure) if failure.code == Code::NotFound => {
            let new = Box::new(new);
            return context
                .ask(commands::TransferCreate { new })
                .map(Home::Created);
        }
        Err(failure) => return Err(failure),
    };
    if known.block_size_bytes != block_size_bytes {
        return Err(Failure::exists(format!(
            "there is already a volume named {name}, and its blocks have {} bytes, while those of the image have {block_size_bytes}",
            known.block_size_bytes
        ))
        .advise("give another name"));
    }
    match Empty::take(context, &known)? {
        Some(empty) => Ok(Home::Empty(Box::new(empty), known.size_bytes)),
        None => Err(Failure::exists(format!("there is already a volume named {name}, and it has data or snapshots"))
            .advise("a complete image creates a volume, or fills an empty one: give another name, or send an increment with --since; if the volume is empty, delete its snapshots first")),
    }
}

/// Receives the image in `input`, which the operator knows as `name`, and says so. A new volume gets the settings of `new`.
/// Its size counts only if it is the exact one of the image. Returns the name of the snapshot.
pub(super) fn receive(
    context: &Context,
    volume: &str,
    input: File,
    name: &str,
    new: &VolumeCreate,
) -> Result<String, Failure> {
    let unreadable = |error| unreadable(name, &error);
    let head = Some(Vec::new());
    let mut reader = open(input, head).map_err(unreadable)?;
    let (label, head) = (
        reader.label().clone(),
        reader.input().head.take().unwrap_or_default(),
    );
    object_name(&label.snapshot).map_err(|why| {
        Failure::refused(format!(
            "{name}: the name of its snapshot is damaged: {why}"
        ))
    })?;
    reader.omit_padding(new.size_bytes);
    let size_bytes = reader.size_bytes();
    let mut increment = |base_uuid: String, known_bytes: u64| -> Result<Transfer, Failure> {
        // A volume never shrinks, so it grows only for an image that is known to be whole.
        if known_bytes < size_bytes {
            let input = reader.input().input.try_clone();
            reader = input
                .and_then(|input| checked(input, &head))
                .map_err(unreadable)?;
            reader.omit_padding(new.size_bytes);
        }
        context.ask(commands::TransferIncrement {
            volume: volume.to_owned(),
            base_uuid,
            snapshot: label.snapshot.clone(),
            size_bytes,
        })
    };
    let (transfer, into, empty) = match label.base_uuid {
        None => {
            let new = VolumeCreate {
                name: volume.to_owned(),
                size_bytes,
                block_size_bytes: label.block_size_bytes,
                ..new.clone()
            };
            match home(context, new)? {
                Home::Created(transfer) => (transfer, Destination::New, None),
                Home::Empty(empty, known_bytes) => {
                    let transfer = increment(empty.snapshot.uuid.clone(), known_bytes)?;
                    (transfer, Destination::Empty, Some(empty))
                }
            }
        }
        Some(base) => {
            let known = context.ask(commands::VolumeShow {
                name: volume.to_owned(),
            });
            let known = known.map_err(|failure| match failure.code {
                Code::NotFound => {
                    failure.advise("this image is an increment: receive the images before it first, or all of them with 'ringfence snapshot restore'")
                }
                _ => failure,
            })?;
            (
                increment(base.to_string(), known.size_bytes)?,
                Destination::Base,
                None,
            )
        }
    };
    drop(head);
    let snapshot = ReceivedSnapshot {
        name: label.snapshot,
        uuid: label.uuid.to_string(),
        time: label.time,
    };
    Copy {
        source: &mut reader,
        name,
        transfer,
        into,
        job: "receive",
    }
    .run(context, Some(snapshot.clone()))?;
    drop(empty);
    keep_for_next_increment(context, volume, &snapshot.name, None);
    let is_new = into == Destination::New;
    let received = json!({ "received": { "volume": volume, "snapshot": snapshot.name, "uuid": snapshot.uuid, "created": is_new } });
    let mut note = String::new();
    if is_new && new.shape.mirrors.is_none() {
        let name = volume.to_owned();
        note = one_copy_note(&context.ask(commands::VolumeShow { name })?);
    }
    context.output.line(&received, || match is_new {
        true => format!(
            "volume {volume} created, with the snapshot {}{note}",
            snapshot.name
        ),
        false => format!(
            "volume {volume} now has the snapshot {}, and its data",
            snapshot.name
        ),
    })?;
    Ok(snapshot.name)
}
