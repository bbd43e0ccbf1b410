//! `snapshot receive`: an image of `snapshot send` becomes a volume with that snapshot.

use api::names::owned_name;
use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::os::fd::AsFd;
use std::path::PathBuf;

use api::commands;
use api::failure::{Code, Failure};
use api::model::ReceivedSnapshot;
use api::names::object_name;
use clap::Args;
use images::Source;
use images::sent::Reader;
use serde_json::json;

use crate::Context;
use crate::new_volume::NewVolumeArgs;
use crate::transfer::{Copy, unreadable};

/// `snapshot receive`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot receive db /backup/db@monday.qcow2      creates db, with the snapshot monday
  ringfence snapshot receive db /backup/db@tuesday.qcow2     an increment; db must be unchanged since monday
  ringfence snapshot send db@monday - | ringfence --host other snapshot receive db -

The options are for a new volume, and an increment ignores them. A damaged or truncated image is refused, and changes nothing.")]
pub struct ReceiveArgs {
    /// The volume. A complete image creates it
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
    Reader::new(Tee { input, head: None })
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
    let unreadable = |error| unreadable(&name, &error);
    let input = if is_stdin {
        io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::open(&file)
    };
    let mut reader = input
        .and_then(|input| {
            Reader::new(Tee {
                input,
                head: Some(Vec::new()),
            })
        })
        .map_err(unreadable)?;
    let (label, head) = (
        reader.label().clone(),
        reader.input().head.take().unwrap_or_default(),
    );
    object_name(&label.snapshot).map_err(|why| {
        Failure::refused(format!(
            "{name}: the name of its snapshot is damaged: {why}"
        ))
    })?;
    let transfer = match label.base_uuid {
        None => {
            let new =
                Box::new(new.request(volume.clone(), reader.size_bytes(), label.block_size_bytes));
            context.ask(commands::TransferCreate { new }).map_err(|failure| match failure.code {
                Code::Exists => failure.advise("a complete image creates a volume: give another name, or send an increment with --since"),
                _ => failure,
            })?
        }
        Some(base) => {
            let known = context.ask(commands::VolumeShow {
                name: volume.clone(),
            });
            let known = known.map_err(|failure| match failure.code {
                Code::NotFound => {
                    failure.advise("this image is an increment: receive the images before it first")
                }
                _ => failure,
            })?;
            // A volume never shrinks, so it grows only for an image that is known to be whole.
            if known.size_bytes < reader.size_bytes() {
                reader = reader
                    .input()
                    .input
                    .try_clone()
                    .and_then(|input| checked(input, &head))
                    .map_err(unreadable)?;
            }
            context.ask(commands::TransferIncrement {
                volume: volume.clone(),
                base_uuid: base.to_string(),
                snapshot: label.snapshot.clone(),
                size_bytes: reader.size_bytes(),
            })?
        }
    };
    drop(head);
    let snapshot = ReceivedSnapshot {
        name: label.snapshot,
        uuid: label.uuid.to_string(),
        time: label.time,
    };
    let is_new = label.base_uuid.is_none();
    Copy {
        source: &mut reader,
        name: &name,
        transfer,
        is_new,
        job: "receive",
    }
    .run(context, Some(snapshot.clone()))?;
    let received = json!({ "received": { "volume": volume, "snapshot": snapshot.name, "uuid": snapshot.uuid, "created": is_new } });
    context.output.line(&received, || match is_new {
        true => format!(
            "volume {volume} created, with the snapshot {}",
            snapshot.name
        ),
        false => format!(
            "volume {volume} now has the snapshot {}, and its data",
            snapshot.name
        ),
    })
}
