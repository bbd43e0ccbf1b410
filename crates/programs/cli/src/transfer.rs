//! Writes an image to a volume through the daemon. If anything fails, the daemon undoes it.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use api::commands;
use api::data::Data;
use api::failure::{Code, Failure};
use api::model::{
    ReceivedSnapshot, TRANSFER_BYTES, TRANSFER_PARTS, Transfer, TransferPart, Volume,
};
use bytes::Bytes;
use client::connection::Client;
use images::{ALIGNMENT_BYTES, Part, Source};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_default;
use signal_hook::iterator::Signals;

use crate::Context;
use crate::progress::Copying;

/// How many requests are under way at a time.
const WRITERS: usize = 3;
/// The least data in a request. They are made smaller when they take longer than [`REQUEST_TIME`], for slow links.
const PIECE_BYTES: u64 = 256 << 10;
const REQUEST_TIME: Duration = Duration::from_secs(2);
/// They undo the transfer at once. SIGHUP is left alone, so that `nohup` works.
const SIGNALS: [i32; 2] = [SIGINT, SIGTERM];
/// The daemon hears from the client this often, even while the source is slow.
const HEARTBEAT: Duration = Duration::from_secs(5);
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

/// A path as one word of a command. No program takes it for an option, and QEMU does not take it for a protocol.
pub(crate) fn path_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    let needs_prefix = path.is_relative() && (text.starts_with('-') || text.contains(':'));
    let text = format!("{}{text}", if needs_prefix { "./" } else { "" });
    match text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-._/@".contains(c))
    {
        true => text,
        false => api::names::shell_word(&text),
    }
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

fn abort(
    client: Result<Client, Failure>,
    Transfer { volume, id }: Transfer,
) -> Result<(), Failure> {
    client?.ask(commands::TransferAbort { volume, id })
}

/// What the reader and the writers share.
struct Queue {
    /// `None` after a failure, so that the reader and the other writers stop too.
    batches: Mutex<Option<Receiver<Vec<TransferPart>>>>,
    has_failed: AtomicBool,
    /// How much data a request is to have.
    batch_bytes: AtomicU64,
}

fn write(
    client: &mut Client,
    transfer: &Transfer,
    parts: Vec<TransferPart>,
) -> Result<(), Failure> {
    client.ask(commands::TransferWrite {
        volume: transfer.volume.clone(),
        id: transfer.id.clone(),
        parts,
    })
}

fn write_batches(mut client: Client, transfer: &Transfer, queue: &Queue) -> Result<(), Failure> {
    let batches = || queue.batches.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || batches().as_ref()?.recv().ok();
    while let Some(parts) = next() {
        let begun = Instant::now();
        if let Err(failure) = write(&mut client, transfer, parts) {
            queue.has_failed.store(true, Relaxed);
            *batches() = None;
            return Err(failure);
        }
        let bytes = queue.batch_bytes.load(Relaxed);
        let bytes = if begun.elapsed() < REQUEST_TIME {
            bytes * 2
        } else {
            bytes / 2
        };
        queue
            .batch_bytes
            .store(bytes.clamp(PIECE_BYTES, TRANSFER_BYTES), Relaxed);
    }
    Ok(())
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
    (start..end)
        .step_by(step as usize)
        .filter_map(piece)
        .collect()
}

impl Copy<'_> {
    /// Copies the image, takes `snapshot` of it, and returns the volume.
    pub(crate) fn run(
        mut self,
        context: &Context,
        snapshot: Option<ReceivedSnapshot>,
    ) -> Result<Volume, Failure> {
        let Transfer { volume, id } = self.transfer.clone();
        let copied = self.copy(context);
        let is_whole = copied.is_ok();
        let finished = copied.and_then(|()| {
            context.ask(commands::TransferFinish {
                volume: volume.clone(),
                id,
                snapshot,
            })
        });
        finished.map_err(|failure| {
            let undone = match (abort(context.connect(), self.transfer), self.into) {
                (Ok(()), Destination::New) => format!("volume {volume} was not created"),
                (Ok(()), Destination::Empty) => format!("volume {volume} is emptied again"),
                (Ok(()), Destination::Base) => {
                    format!("volume {volume} is rolled back to the data that it had")
                }
                (Err(_), _) if is_whole => {
                    format!("'ringfence volume show {volume}' says whether the image has arrived")
                }
                (Err(_), _) => "the daemon undoes the transfer by itself".to_owned(),
            };
            Failure {
                message: format!("{}; {undone}", failure.message),
                ..failure
            }
        })
    }

    fn copy(&mut self, context: &Context) -> Result<(), Failure> {
        // After the first signal, and after the copy, a signal ends the program as usual.
        let is_default = Arc::new(AtomicBool::new(false));
        let defaults = SIGNALS.into_iter().try_for_each(|signal| {
            register_conditional_default(signal, is_default.clone()).map(drop)
        });
        let mut signals = defaults
            .and_then(|()| Signals::new(SIGNALS))
            .map_err(|error| Failure::failed(error.to_string()))?;
        let clients = (0..WRITERS)
            .map(|_| context.connect())
            .collect::<Result<Vec<_>, _>>()?;
        let (mut beating, spare) = (context.connect()?, context.connect()?);
        let (transfer, handle, is_default) =
            (&self.transfer.clone(), signals.handle(), &*is_default);
        let ((sender, receiver), (copying, copied)) = (sync_channel(1), sync_channel::<()>(0));
        let queue = &Queue {
            batches: Mutex::new(Some(receiver)),
            has_failed: AtomicBool::new(false),
            batch_bytes: AtomicU64::new(PIECE_BYTES),
        };
        std::thread::scope(|scope| {
            scope.spawn(move || {
                if let Some(signal) = signals.forever().next() {
                    is_default.store(true, Relaxed);
                    eprintln!(
                        "\ninterrupted; the transfer to volume {} is undone",
                        transfer.volume
                    );
                    // Otherwise the daemon does so when it hears nothing more.
                    let _ = abort(Ok(spare), transfer.clone());
                    std::process::exit(128 + signal);
                }
            });
            let heartbeat = scope.spawn(move || {
                while copied.recv_timeout(HEARTBEAT) == Err(RecvTimeoutError::Timeout) {
                    write(&mut beating, transfer, Vec::new())
                        .inspect_err(|_| queue.has_failed.store(true, Relaxed))?;
                }
                Ok(())
            });
            let writers: Vec<_> = clients
                .into_iter()
                .map(|client| scope.spawn(move || write_batches(client, transfer, queue)))
                .collect();
            let mut results = vec![self.read(context, sender, queue)];
            let join = |thread: ScopedJoinHandle<_>| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(Failure::failed("a writer has ended early")))
            };
            results.extend(writers.into_iter().map(join));
            drop(copying);
            results.push(join(heartbeat));
            is_default.store(true, Relaxed);
            handle.close();
            // The first failure has ended the transfer, and is the one that says why.
            let failures = results.into_iter().filter_map(Result::err);
            failures
                .min_by_key(|failure| failure.code == Code::TryAgain)
                .map_or(Ok(()), Err)
        })
    }

    /// Returns early if a request has failed. Its thread reports why.
    fn read(
        &mut self,
        context: &Context,
        batches: SyncSender<Vec<TransferPart>>,
        queue: &Queue,
    ) -> Result<(), Failure> {
        let known_bytes = self.source.data_bytes();
        let mut progress = Copying::new(
            context.output,
            &self.transfer.volume,
            self.job,
            known_bytes.unwrap_or(self.source.size_bytes()),
        );
        let (mut batch, mut batch_bytes, mut data_bytes) = (Vec::new(), 0, 0);
        while !queue.has_failed.load(Relaxed)
            && let Some(part) = self
                .source
                .next_part()
                .map_err(|error| unreadable(self.name, &error))?
        {
            data_bytes += part.data.as_ref().map_or(0, |_| part.length_bytes);
            progress
                .reach(known_bytes.map_or(part.offset_bytes + part.length_bytes, |_| data_bytes))?;
            for piece in pieces(part, self.into) {
                batch_bytes += piece.length_bytes
                    / if piece.data.is_some() {
                        1
                    } else {
                        ZEROES_BYTES / TRANSFER_BYTES
                    };
                batch.push(piece);
                if batch_bytes + PIECE_BYTES > queue.batch_bytes.load(Relaxed)
                    || batch.len() == TRANSFER_PARTS
                {
                    batch_bytes = 0;
                    if batches.send(std::mem::take(&mut batch)).is_err() {
                        return Ok(());
                    }
                }
            }
        }
        let _ = batches.send(batch);
        Ok(())
    }
}
