//! Writes an image to a volume through the daemon. The transfer continues after a restart of the daemon or a failover. After any
//! other failure, the daemon undoes it.

mod backlog;
mod delivery;

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use api::commands;
use api::data::Data;
use api::failure::Failure;
use api::model::{
    ReceivedSnapshot, TRANSFER_BYTES, TRANSFER_PARTS, Transfer, TransferPart, Volume,
};
use bytes::Bytes;
use images::{ALIGNMENT_BYTES, Part, Source};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_default;
use signal_hook::iterator::Signals;

use self::delivery::Delivery;
use crate::Context;
use crate::progress::Copying;

/// The most data in one part, and the least in a batch.
const PIECE_BYTES: u64 = 256 << 10;
/// They undo the transfer at once. SIGHUP is left alone, so that `nohup` works.
const SIGNALS: [i32; 2] = [SIGINT, SIGTERM];
/// The most zeroes in one request. A disk may have to write them all.
const ZEROES_BYTES: u64 = 256 << 20;

/// What is copied, and where to.
pub(crate) struct Copy<'a> {
    pub(crate) source: &'a mut dyn Source,
    /// The source as the operator has named it.
    pub(crate) name: &'a str,
    pub(crate) transfer: Transfer,
    /// What its progress is called.
    pub(crate) job: &'a str,
    pub(crate) into: Destination,
}

/// What a volume had before the transfer. Zeroes need to be written only over data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// The transfer has created it.
    New,
    /// Only zeroes.
    Empty,
    /// The data of an earlier snapshot.
    Base,
}

/// A path as an argument of a command. No program takes it for an option, and QEMU does not take it for a protocol.
pub(crate) fn path_argument(path: &Path) -> String {
    let text = path.to_string_lossy();
    let needs_prefix = path.is_relative() && (text.starts_with('-') || text.contains(':'));
    format!("{}{text}", if needs_prefix { "./" } else { "" })
}

/// What is wrong with a source.
pub(crate) fn unreadable(name: &str, error: &io::Error) -> Failure {
    let message = format!("{name}: {error}");
    match error.kind() {
        io::ErrorKind::NotFound => Failure::not_found(message),
        io::ErrorKind::InvalidData | io::ErrorKind::Unsupported => Failure::refused(message),
        _ => Failure::failed(message),
    }
}

fn abort(context: &Context, Transfer { volume, id }: Transfer) -> Result<(), Failure> {
    context.ask(commands::TransferAbort { volume, id })
}

/// The pieces in which a part is sent. Data is filled up to whole blocks.
fn pieces(part: Part, into: Destination) -> Vec<TransferPart> {
    let (start, end) = (
        part.offset_bytes,
        (part.offset_bytes + part.length_bytes).next_multiple_of(ALIGNMENT_BYTES),
    );
    let data = part.data.map(|mut data| {
        data.resize((end - start) as usize, 0);
        Bytes::from(data)
    });
    let step = if data.is_some() {
        PIECE_BYTES
    } else {
        ZEROES_BYTES
    };
    let piece = |offset_bytes: u64| {
        let length_bytes = step.min(end - offset_bytes);
        let at = (offset_bytes - start) as usize;
        let data = data
            .as_ref()
            .map(|all| Data(all.slice(at..at + length_bytes as usize)))
            .filter(|data| data.0.chunks(4096).any(|block| *block != [0; 4096]));
        (data.is_some() || into == Destination::Base).then_some(TransferPart {
            offset_bytes,
            length_bytes,
            data,
        })
    };
    let mut pieces: Vec<TransferPart> = (start..end)
        .step_by(step as usize)
        .filter_map(piece)
        .collect();
    // A piece is kept until it is durable, and must not keep the zeroes around it in memory.
    if pieces.iter().filter(|it| it.data.is_some()).count() < (end - start).div_ceil(step) as usize
    {
        for data in pieces.iter_mut().filter_map(|it| it.data.as_mut()) {
            data.0 = Bytes::copy_from_slice(&data.0);
        }
    }
    pieces
}

/// What to say about the lost blocks of an image, if it has any.
pub(crate) fn lost_in_words(offsets: &[u64]) -> Option<String> {
    let (first, count) = (offsets.first()?, offsets.len());
    Some(format!(
        "it lacks blocks that were damaged at its source ({count} of 4 KiB, the first at byte {first}); guests get an error \
         there, or a placeholder text if the volume has no checksums"
    ))
}

impl Copy<'_> {
    /// Copies the image, takes `snapshot` of it, and returns the volume.
    pub(crate) fn run(
        mut self,
        context: &Context,
        snapshot: Option<ReceivedSnapshot>,
    ) -> Result<Volume, Failure> {
        let (volume, mut may_be_finished) = (self.transfer.volume.clone(), false);
        let begun = Delivery::begin(context, &self.transfer, &mut *self.source);
        let finished = begun.and_then(|(delivery, first)| {
            let finished = self.copy(context, &delivery, || {
                delivery.deliver(context, first, snapshot.as_ref())
            });
            // From now on, a signal ends the program as usual.
            may_be_finished = delivery.is_finishing.swap(true, Relaxed);
            finished
        });
        finished.map_err(|failure| {
            let undone = match (abort(context, self.transfer), self.into) {
                (Ok(()), Destination::New) => format!("volume {volume} was not created"),
                (Ok(()), Destination::Empty) => format!("volume {volume} is emptied again"),
                (Ok(()), Destination::Base) => {
                    format!("volume {volume} is rolled back to the data that it had")
                }
                (Err(_), _) if may_be_finished => {
                    format!(
                        "'{}' says whether the image has arrived",
                        advice::command!("volume show {}", volume)
                    )
                }
                (Err(_), _) => "the daemon undoes the transfer by itself".to_owned(),
            };
            Failure {
                message: format!("{}; {undone}", failure.message),
                ..failure
            }
        })
    }

    /// Reads the source on this thread, while `deliver` runs on another one.
    fn copy(
        &mut self,
        context: &Context,
        delivery: &Delivery,
        deliver: impl FnOnce() -> Result<Volume, Failure> + Send,
    ) -> Result<Volume, Failure> {
        let is_default = &delivery.is_finishing;
        let defaults = SIGNALS.into_iter().try_for_each(|signal| {
            register_conditional_default(signal, is_default.clone()).map(drop)
        });
        let mut signals = defaults
            .and_then(|()| Signals::new(SIGNALS))
            .map_err(|error| Failure::failed(error.to_string()))?;
        let (transfer, handle) = (self.transfer.clone(), signals.handle());
        std::thread::scope(|scope| {
            scope.spawn(move || {
                if let Some(signal) = signals.forever().next() {
                    // A second signal ends the program as usual.
                    is_default.store(true, Relaxed);
                    eprintln!(
                        "\ninterrupted; the transfer to volume {} is undone",
                        transfer.volume
                    );
                    // Otherwise the daemon does so when it hears nothing more.
                    let _ = abort(context, transfer);
                    std::process::exit(128 + signal);
                }
            });
            let delivering = scope.spawn(deliver);
            let read = self.read(context, delivery);
            delivery.end_of_source(read.is_ok());
            let delivered = delivering
                .join()
                .unwrap_or_else(|_| Err(Failure::failed("the writer has ended early")));
            handle.close();
            read.and(delivered)
        })
    }

    /// Returns early if the delivery has failed.
    fn read(&mut self, context: &Context, delivery: &Delivery) -> Result<(), Failure> {
        let known_bytes = self.source.data_bytes();
        let mut progress = Copying::new(
            context.output,
            &self.transfer.volume,
            self.job,
            known_bytes.unwrap_or(self.source.size_bytes()),
        );
        let (mut batch, mut batch_bytes, mut data_bytes) = (Vec::new(), 0, 0);
        let mut lost = Vec::new();
        while !delivery.is_over()
            && let Some(part) = self
                .source
                .next_part()
                .map_err(|error| unreadable(self.name, &error))?
        {
            data_bytes += part.data.as_ref().map_or(0, |_| part.length_bytes);
            progress
                .reach(known_bytes.map_or(part.offset_bytes + part.length_bytes, |_| data_bytes))?;
            lost.extend(part.lost_blocks());
            for piece in pieces(part, self.into) {
                batch_bytes += match piece.data {
                    Some(_) => piece.length_bytes,
                    None => piece.length_bytes / (ZEROES_BYTES / TRANSFER_BYTES),
                };
                batch.push(piece);
                if batch_bytes + PIECE_BYTES > delivery.batch_bytes()
                    || batch.len() == TRANSFER_PARTS
                {
                    delivery.push(std::mem::take(&mut batch), std::mem::take(&mut batch_bytes));
                }
            }
        }
        delivery.push(batch, batch_bytes);
        drop(progress);
        if let Some(words) = lost_in_words(&lost) {
            eprintln!("warning: {}: {words}", self.name);
        }
        Ok(())
    }
}
