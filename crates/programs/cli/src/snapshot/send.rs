//! `snapshot send`: a snapshot as an image. `docs/on-disk-format.md` describes what ringfence adds to qcow2.

mod base;
mod reader;
mod target;
mod zeroes;

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

use api::commands;
use api::failure::Failure;
use api::model::{SNAPSHOT_READ_BYTES, Snapshot, SnapshotChanges};
use api::size::HumanSize;
use clap::{Args, ValueEnum};
use host::output::Output;
use images::sent::{
    BACKING_NAME_BYTES, CLUSTER_BYTES, Image, Label, Reader, Run, Writer, checksums,
};
use pool_model::{DamagedRange, Sampler};
use serde_json::json;
use uuid::Uuid;

use self::reader::{Part, Sending};
use self::target::Target;
use super::backup::hold::keep_for_next_increment;
use super::name::{self, One};
use super::{all_changes, replaced, with_damage};
use crate::Context;
use crate::progress::Copying;

/// How many parts are read at a time.
const READERS: usize = 4;

/// The formats of images.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// QEMU's format. It holds only ranges with data, and can be an increment
    Qcow2,
    /// Every byte of the volume. A file has holes where the data is zero
    Raw,
}

/// `snapshot send`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot send db@monday /backup                     writes /backup/db@monday.qcow2
  ringfence snapshot send db@tuesday --since monday /backup     only what has changed; needs db@monday.qcow2 beside it
  ringfence snapshot send db@monday - | ssh vault 'cat > db@monday.qcow2'

Schedules keep the last snapshot that was sent. 'ringfence snapshot restore' brings the images into a pool. qemu-img restores an \
image too, together with those that it builds on:
  qemu-img convert -n -O raw /backup/db@tuesday.qcow2 iscsi://HOST/TARGET/LUN")]
pub struct SendArgs {
    /// VOLUME@NAME
    #[arg(value_parser = name::one)]
    pub snapshot: One,
    /// A new file, a directory in which VOLUME@NAME.qcow2 or .raw is created, or '-' for standard output
    pub file: PathBuf,
    /// Send only what has changed since this earlier snapshot
    #[arg(long, value_name = "NAME")]
    pub since: Option<String>,
    /// With --since: the qcow2 image of that snapshot, as seen from the new file's directory. The default is VOLUME@NAME.qcow2
    #[arg(long, value_name = "FILE", requires = "since")]
    pub base_file: Option<String>,
    /// The format of the image [default: qcow2]
    #[arg(long, value_enum)]
    pub format: Option<Format>,
    /// Do not fail at damaged blocks, and list them. The image has the text 'ringfence: this block was lost.' in their place
    #[arg(long)]
    pub skip_damaged: bool,
}

/// The clusters that the ranges touch, sorted and joined.
fn clusters_of(changes: &SnapshotChanges) -> Vec<Range<u64>> {
    let mut clusters: Vec<Range<u64>> = Vec::new();
    for range in &changes.ranges {
        let (start, end) = (
            range.offset_bytes / CLUSTER_BYTES,
            (range.offset_bytes + range.length_bytes).div_ceil(CLUSTER_BYTES),
        );
        match clusters.last_mut() {
            Some(last) if last.end >= start => last.end = end,
            _ => clusters.push(start..end),
        }
    }
    clusters
}

/// Divides the clusters that are `wanted` into those that are `allocated`, and those that are zero.
fn runs_of(wanted: &[Range<u64>], mut allocated: &[Range<u64>]) -> Vec<Run> {
    let mut runs = Vec::new();
    for range in wanted {
        let mut at = range.start;
        while at < range.end {
            allocated = &allocated[allocated.partition_point(|it| it.end <= at)..];
            let (has_data, until) = match allocated.first() {
                Some(next) if next.start <= at => (true, next.end),
                next => (false, next.map_or(u64::MAX, |next| next.start)),
            };
            runs.push(Run {
                clusters: at..until.min(range.end),
                has_data,
            });
            at = until;
        }
    }
    runs
}

/// The name of the backing file as QEMU is to read it.
fn backing_name(args: &SendArgs, since: &str) -> Result<String, Failure> {
    let name = args
        .base_file
        .clone()
        .unwrap_or_else(|| format!("{}@{since}.qcow2", args.snapshot.volume));
    // QEMU takes what comes before a colon for a protocol.
    let has_protocol = name
        .split('/')
        .next()
        .is_some_and(|first| first.contains(':'));
    let name = if has_protocol {
        format!("./{name}")
    } else {
        name
    };
    match (1..=BACKING_NAME_BYTES).contains(&name.len()) {
        true => Ok(name),
        false => Err(Failure::usage(format!(
            "--base-file must have 1 to {BACKING_NAME_BYTES} bytes"
        ))),
    }
}

pub(super) fn run(context: &Context, args: SendArgs) -> Result<(), Failure> {
    let One { volume, name } = args.snapshot.clone();
    let since = args
        .since
        .as_ref()
        .map(|since| args.snapshot.sibling(since))
        .transpose()
        .map_err(Failure::usage)?;
    if since.as_ref() == Some(&name) {
        return Err(Failure::usage("--since must name an earlier snapshot"));
    }
    let looks_raw = args
        .file
        .extension()
        .is_some_and(|it| it.eq_ignore_ascii_case("raw"))
        && !args.file.is_dir();
    if looks_raw && args.format.is_none() {
        return Err(Failure::usage(
            "the file's name ends in .raw, but the default format is qcow2",
        )
        .advise("add --format raw"));
    }
    let format = args.format.unwrap_or(Format::Qcow2);
    if since.is_some() && format == Format::Raw {
        return Err(Failure::usage("a raw image cannot be an increment")
            .advise("leave out --since, or --format raw"));
    }
    let Written {
        target,
        snapshot,
        backing,
        data_bytes,
        skipped,
    } = write(context, &args, since.as_deref(), false)?;
    let path = target.finish(|_| Ok(()))?;
    // Standard output may be the image.
    let output = Output {
        json: context.output.json && path.is_some(),
    };
    for range in skipped.iter().filter(|_| !output.json) {
        eprintln!(
            "warning: the image lacks these damaged blocks: {range}; restore it to a volume with checksums, or guests read a text there"
        );
    }
    if format == Format::Qcow2 {
        // Only the reader of a pipe knows whether the image has arrived, so its base is kept too.
        keep_for_next_increment(context, &volume, &name, since.filter(|_| path.is_none()));
    }
    let Some(path) = path else {
        return Ok(());
    };
    let sent = json!({ "file": path.to_string_lossy(), "uuid": snapshot.uuid, "data_bytes": data_bytes, "base_file": backing });
    let sent = json!({ "sent": with_damage(sent, &skipped) });
    output.line(&sent, || {
        let base = backing.as_ref().map_or_else(String::new, |base| {
            format!("; to be restored, it needs {base}")
        });
        format!(
            "{volume}@{name} is in {}, with {} of data{base}",
            path.display(),
            HumanSize(data_bytes)
        )
    })
}

/// An image that is written, but has not got its name yet.
struct Written {
    target: Target,
    snapshot: Snapshot,
    backing: Option<String>,
    data_bytes: u64,
    skipped: Vec<DamagedRange>,
}

/// Writes an image for `backup create`. It leaves the zeroes of a thick volume out. The file gets its name only after it was read
/// back and has passed its checksums. Returns the bytes of data, and the damaged ranges that were skipped.
pub(crate) fn back_up(
    context: &Context,
    args: &SendArgs,
) -> Result<(u64, Vec<DamagedRange>), Failure> {
    let written = write(context, args, args.since.as_deref(), true)?;
    written
        .target
        .finish(|file| read_back(context, file, "the image cannot be read back").map(drop))?;
    Ok((written.data_bytes, written.skipped))
}

/// Checks an image against its checksums. Returns whether it has all blocks of its snapshot. A failure begins with `what`.
pub(crate) fn read_back(
    context: &Context,
    file: &std::fs::File,
    what: &str,
) -> Result<bool, Failure> {
    let failed = |error| Failure::failed(format!("{what}: {error}"));
    let (mut reader, mut done_bytes, mut is_whole) = (Reader::new(file).map_err(failed)?, 0, true);
    let label = reader.label();
    let mut progress = Copying::new(
        context.output,
        &api::plain::plain(&label.volume),
        "verify",
        label.data_clusters * CLUSTER_BYTES,
    );
    while let Some(part) = images::Source::next_part(&mut reader).map_err(failed)? {
        is_whole &= part.lost_blocks().into_iter().next().is_none();
        done_bytes += part.data.map_or(0, |data| data.len() as u64);
        progress.reach(done_bytes)?;
    }
    Ok(is_whole)
}

fn write(
    context: &Context,
    args: &SendArgs,
    since: Option<&str>,
    omits_zeroes: bool,
) -> Result<Written, Failure> {
    let (One { volume, name }, format) = (&args.snapshot, args.format.unwrap_or(Format::Qcow2));
    let backing = since.map(|since| backing_name(args, since)).transpose()?;
    let snapshot = context.ask(commands::SnapshotShow {
        volume: volume.clone(),
        name: name.clone(),
    })?;
    let allocation = all_changes(context, &args.snapshot, None)?;
    let changes = since
        .map(|since| all_changes(context, &args.snapshot, Some(since)))
        .transpose()?;
    if changes
        .iter()
        .chain([&allocation])
        .any(|it| it.uuid != snapshot.uuid)
    {
        return Err(replaced());
    }
    let mut allocated = clusters_of(&allocation);
    if omits_zeroes && !snapshot.thin && since.is_none() {
        allocated = zeroes::leave_out(context, &snapshot, &allocated, args.skip_damaged)?;
    }
    let runs = runs_of(
        &changes
            .as_ref()
            .map_or_else(|| allocated.clone(), clusters_of),
        &allocated,
    );
    let extension = if format == Format::Raw {
        "raw"
    } else {
        "qcow2"
    };
    let mut target = Target::open(&args.file, &format!("{volume}@{name}.{extension}"))?;
    // Standard output may be the image.
    let output = Output {
        json: context.output.json && target.path().is_some(),
    };
    let source = Source {
        context,
        snapshot: &snapshot,
        runs: &runs,
        output,
        skip_damaged: args.skip_damaged,
        skipped: RefCell::default(),
    };
    let image = Image {
        size_bytes: snapshot.size_bytes,
        runs: &runs,
        backing: backing.as_deref(),
    };
    let base_uuid = changes.and_then(|changes| changes.since_uuid);
    if let Some((path, backing)) = target.path().zip(backing.as_ref())
        && let Some(warning) = base::check(
            &target::directory_of(path).join(backing),
            base_uuid.as_deref(),
        )?
    {
        eprintln!("warning: {warning}");
    }
    match format {
        Format::Qcow2 => {
            let block_size_bytes = context
                .ask(commands::VolumeShow {
                    name: volume.clone(),
                })?
                .block_size_bytes;
            let label = Label {
                volume: volume.clone(),
                snapshot: name.clone(),
                uuid: uuid(&snapshot.uuid)?,
                base_uuid: base_uuid.as_deref().map(uuid).transpose()?,
                time: snapshot.time,
                block_size_bytes,
                data_offset_bytes: image.data_offset_bytes(),
                data_clusters: image.data_clusters(),
                least_data_bytes: source.least_data_bytes(),
            };
            write_qcow2(&source, &image, &label, &mut target)?;
        }
        Format::Raw => write_raw(&source, &mut target)?,
    }
    let (data_bytes, skipped) = (image.data_clusters() * CLUSTER_BYTES, source.skipped.take());
    Ok(Written {
        target,
        snapshot,
        backing,
        data_bytes,
        skipped,
    })
}

fn write_qcow2(
    source: &Source,
    image: &Image,
    label: &Label,
    target: &mut Target,
) -> Result<(), Failure> {
    let mut writer = Writer::new(target, image, label).map_err(target::not_written)?;
    source.read(checksums, |_, data, sums| {
        writer.put_with_checksums(data, &sums)
    })?;
    writer.finish().map_err(target::not_written)
}

fn uuid(text: &str) -> Result<Uuid, Failure> {
    text.parse().map_err(|_| {
        Failure::failed(format!(
            "the daemon's reply has {text:?} in place of a UUID"
        ))
    })
}

fn write_raw(source: &Source, target: &mut Target) -> Result<(), Failure> {
    let mut written_bytes = 0;
    source.read(
        |_| (),
        |offset_bytes, data, ()| {
            target.put_zeroes(offset_bytes - written_bytes)?;
            written_bytes = offset_bytes + data.len() as u64;
            target.put(data)
        },
    )?;
    target
        .put_zeroes(source.snapshot.size_bytes - written_bytes)
        .map_err(target::not_written)
}

/// The data that is sent.
struct Source<'a> {
    context: &'a Context,
    snapshot: &'a Snapshot,
    runs: &'a [Run],
    output: Output,
    skip_damaged: bool,
    /// The damaged ranges that were read so far.
    skipped: RefCell<Vec<DamagedRange>>,
}

impl Source<'_> {
    /// Estimates how much is not zeroes, because the reader of a pipe cannot look ahead. `None` for a small image, and after an
    /// error, which [`Source::read`] reports or overcomes.
    fn least_data_bytes(&self) -> Option<u64> {
        let runs = self.runs.iter().filter(|run| run.has_data);
        let ranges =
            runs.map(|it| it.clusters.start * CLUSTER_BYTES..it.clusters.end * CLUSTER_BYTES);
        let (total_bytes, offsets) = Sampler::of(&Vec::from_iter(ranges));
        if offsets.is_empty() {
            return None;
        }
        let (mut client, mut hits) = (self.context.connect().ok()?, 0);
        for &offset_bytes in &offsets {
            let read = client.ask(commands::SnapshotRead {
                volume: self.snapshot.volume.clone(),
                name: self.snapshot.name.clone(),
                offset_bytes,
                length_bytes: CLUSTER_BYTES
                    .min(self.snapshot.size_bytes.checked_sub(offset_bytes)?),
                job: None,
                skip_damaged: self.skip_damaged,
            });
            hits += usize::from(read.ok()?.data.is_some());
        }
        Some(Sampler::least_bytes(total_bytes, hits, offsets.len()))
    }

    /// Calls `take` with the offset and the data of each part, in order, and shows the progress. `take` also gets the result of
    /// `prepare`, which runs on the threads that read ahead.
    fn read<T: Send>(
        &self,
        prepare: fn(&[u8]) -> T,
        mut take: impl FnMut(u64, &[u8], T) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let snapshot = self.snapshot;
        let parts_of = |run: &Run| {
            let end = (run.clusters.end * CLUSTER_BYTES).min(snapshot.size_bytes);
            let starts =
                (run.clusters.start * CLUSTER_BYTES..end).step_by(SNAPSHOT_READ_BYTES as usize);
            starts.map(move |start| (start, SNAPSHOT_READ_BYTES.min(end - start)))
        };
        let (mut parts, mut total_bytes) = (Vec::new(), 0);
        for (offset_bytes, length_bytes) in self
            .runs
            .iter()
            .filter(|run| run.has_data)
            .flat_map(parts_of)
        {
            parts.push(Part {
                offset_bytes,
                length_bytes,
                done_bytes: total_bytes,
            });
            total_bytes += length_bytes;
        }
        let (parts, sending) = (
            &parts,
            &Sending::new(self.context, snapshot, total_bytes, self.skip_damaged),
        );
        std::thread::scope(|scope| {
            let mut readers = Vec::new();
            for number in 0..READERS {
                let ((sender, receiver), mut connection) = (sync_channel(1), None);
                // It ends after a failure, or when the receiver is dropped.
                scope.spawn(move || {
                    parts.iter().skip(number).step_by(READERS).all(|part| {
                        let read = sending.read(&mut connection, *part);
                        let is_read = read.is_ok();
                        sender
                            .send(read.map(|(data, damaged)| (prepare(&data), data, damaged)))
                            .is_ok()
                            && is_read
                    })
                });
                readers.push(receiver);
            }
            let mut meter = Copying::new(self.output, &snapshot.volume, "send", total_bytes);
            let taken = parts
                .iter()
                .zip(readers.iter().cycle())
                .try_for_each(|(part, reader)| {
                    let (prepared, data, damaged) = reader.recv().map_err(|_| {
                        Failure::failed("a reader of the snapshot has ended early")
                    })??;
                    self.skipped.borrow_mut().extend(damaged);
                    take(part.offset_bytes, &data, prepared).map_err(target::not_written)?;
                    meter.reach(part.done_bytes + part.length_bytes)
                });
            sending.stop();
            taken
        })?;
        sending.finish();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_clusters_without_data_become_zeroes() {
        let runs = runs_of(&[0..6, 8..9, 20..22], &[1..2, 4..10, 15..16]);
        let runs: Vec<_> = runs
            .into_iter()
            .map(|run| (run.clusters, run.has_data))
            .collect();
        assert_eq!(
            runs,
            [
                (0..1, false),
                (1..2, true),
                (2..4, false),
                (4..6, true),
                (8..9, true),
                (20..22, false)
            ]
        );
    }
}
