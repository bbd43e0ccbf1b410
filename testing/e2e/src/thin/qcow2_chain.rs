//! One random history is applied to thin volumes and to a tree of qcow2 images, and `qemu-img` compares the two.
//!
//! A volume is an image that is written. A snapshot is an image that is not written any more. A snapshot, a clone and a rollback
//! each put a new image on top of such an image. The clusters of qcow2 have the size of a chunk, so both must also have data in
//! the same places.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use random::Random;
use serde_json::{Value, json};
use tools::process::{command, run as output};

use crate::context::Context;
use crate::qemu::qemu_io;
use crate::storage::lab::LIMIT;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};

const CHUNK_BYTES: u64 = 64 << 10;
const SECTOR_BYTES: u64 = 512;
const FIRST_SIZE_BYTES: u64 = 48 * CHUNK_BYTES;

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Snapshot,
    Clone,
    Rollback,
    DeleteSnapshot,
    DeleteVolume,
    Grow,
    Restart,
}

/// How often each step is in a history. The seed decides their order and their details.
const STEPS: [(Step, usize); 8] = [
    (Step::Write, 16),
    (Step::Snapshot, 8),
    (Step::Clone, 4),
    (Step::Rollback, 4),
    (Step::DeleteSnapshot, 3),
    (Step::DeleteVolume, 2),
    (Step::Grow, 1),
    (Step::Restart, 2),
];

/// What `qemu-img` opens: a format, and a file or a URL.
type Image<'a> = (&'a str, &'a str);

struct Disk {
    url: String,
    size_bytes: u64,
    /// The image that has its present data.
    top: String,
    /// The name, the image and the size of each snapshot, oldest first.
    snapshots: Vec<(String, String, u64)>,
}

struct History {
    daemon: Ringfence,
    folder: PathBuf,
    random: Random,
    disks: BTreeMap<String, Disk>,
    /// Makes names unique.
    count: u64,
    comparisons: u64,
}

/// The ranges in which an image has data.
fn data_ranges((format, name): Image) -> Result<Vec<Range<u64>>> {
    let map = ["map", "--output=json", "-f", format, name];
    let runs: Vec<Value> = serde_json::from_str(&output(&mut command("qemu-img", map))?)?;
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for run in runs.iter().filter(|run| run["data"] == true) {
        let start = run["start"].as_u64().context("a start")?;
        let end = start + run["length"].as_u64().context("a length")?;
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => ranges.push(start..end),
        }
    }
    Ok(ranges)
}

impl History {
    fn fresh(&mut self, prefix: &str) -> String {
        self.count += 1;
        format!("{prefix}{}", self.count)
    }

    fn new_image(&mut self, backing: Option<&str>, size_bytes: u64) -> Result<String> {
        let name = self.fresh("image");
        let path = self.folder.join(name).to_string_lossy().into_owned();
        let mut create = command("qemu-img", ["create", "-q", "-f", "qcow2"]);
        create.args(backing.iter().flat_map(|file| ["-F", "qcow2", "-b", file]));
        output(create.arg(&path).arg(size_bytes.to_string()))?;
        Ok(path)
    }

    fn disk(&mut self, name: &str) -> Result<&mut Disk> {
        self.disks.get_mut(name).context("a volume of the history")
    }

    fn create(&mut self, options: &[&str], backing: Option<&str>, size_bytes: u64) -> Result<()> {
        let name = self.fresh("v");
        let create = [&["volume", "create", &name], options].concat();
        let created = self.daemon.cli_json(&create)?;
        self.daemon.cli_ok(&["grant", &name, "*", "rw"])?;
        let lun = created["lun"].as_u64().context("a LUN")?;
        let disk = Disk {
            url: self.daemon.url(0, lun.try_into()?),
            size_bytes,
            top: self.new_image(backing, size_bytes)?,
            snapshots: Vec::new(),
        };
        self.disks.insert(name, disk);
        Ok(())
    }

    fn write(&mut self, volume: &str) -> Result<()> {
        let (size_bytes, mut commands) = (self.disk(volume)?.size_bytes, Vec::new());
        for _ in 0..8 {
            let kind = self.random.below(6);
            // qcow2 ignores the discarding of a part of a cluster.
            let unit = match kind == 0 || self.random.one_in(4) {
                true => CHUNK_BYTES,
                false => SECTOR_BYTES,
            };
            let at = self.random.below(size_bytes / unit) * unit;
            let length =
                (self.random.within(1..=4 * CHUNK_BYTES / unit) * unit).min(size_bytes - at);
            commands.push(match kind {
                0 => format!("discard {at} {length}"),
                1 => format!("write -z -u {at} {length}"),
                _ => format!("write -P {} {at} {length}", self.random.within(1..=255)),
            });
        }
        let commands = Vec::from_iter(commands.iter().map(String::as_str));
        let disk = self.disk(volume)?;
        qemu_io(&disk.url, "raw", &commands)?;
        qemu_io(&disk.top, "qcow2", &commands).map(drop)
    }

    /// Continues a volume with a new image over `backing`. Its present image becomes the snapshot `kept`, if there is one.
    fn branch(&mut self, volume: &str, backing: &str, kept: Option<&str>) -> Result<()> {
        let size_bytes = self.disk(volume)?.size_bytes;
        let top = self.new_image(Some(backing), size_bytes)?;
        let disk = self.disk(volume)?;
        let old = std::mem::replace(&mut disk.top, top);
        disk.snapshots
            .extend(kept.map(|name| (name.to_owned(), old, size_bytes)));
        Ok(())
    }

    fn snapshot(&mut self, volume: &str) -> Result<()> {
        let (name, top) = (self.fresh("s"), self.disk(volume)?.top.clone());
        self.daemon
            .cli_ok(&["snapshot", "create", &format!("{volume}@{name}")])?;
        self.branch(volume, &top, Some(&name))
    }

    /// A snapshot of a volume, as `VOLUME@NAME`, with its image and size. One is taken if there is none.
    fn some_snapshot(&mut self, volume: &str) -> Result<(String, String, u64)> {
        if self.disk(volume)?.snapshots.is_empty() {
            self.snapshot(volume)?;
        }
        let (name, image, size_bytes) = self.random.one_of(&self.disks[volume].snapshots).clone();
        Ok((format!("{volume}@{name}"), image, size_bytes))
    }

    fn wait_for_logouts(&self) -> Result<()> {
        let is_empty = |sessions: &Value| *sessions == json!([]);
        self.daemon
            .becomes("the logouts", LIMIT, &["session", "list"], is_empty)
    }

    fn apply(&mut self, step: Step, volume: &str) -> Result<()> {
        match step {
            Step::Write => self.write(volume),
            Step::Snapshot => self.snapshot(volume),
            Step::Clone => {
                let (snapshot, image, size_bytes) = self.some_snapshot(volume)?;
                self.create(&["--from", &snapshot], Some(&image), size_bytes)
            }
            Step::Rollback => {
                let (snapshot, image, _) = self.some_snapshot(volume)?;
                self.wait_for_logouts()?;
                let mut rollback = vec!["snapshot", "rollback", &snapshot];
                if self.random.one_in(2) {
                    rollback.extend(["--no-undo", "--yes"]);
                }
                let done = self.daemon.cli_json(&rollback)?;
                self.branch(volume, &image, done["undo"][0]["name"].as_str())
            }
            Step::DeleteSnapshot => {
                let (snapshot, image, _) = self.some_snapshot(volume)?;
                self.daemon.cli_ok(&["snapshot", "delete", &snapshot])?;
                self.disk(volume)?.snapshots.retain(|it| it.1 != image);
                Ok(())
            }
            Step::DeleteVolume => {
                // So it is a template with a clone.
                self.apply(Step::Clone, volume)?;
                self.wait_for_logouts()?;
                self.daemon
                    .cli_ok(&["volume", "delete", volume, "--snapshots"])?;
                self.disks.remove(volume);
                Ok(())
            }
            Step::Grow => {
                let disk = self.disk(volume)?;
                disk.size_bytes += 5 * CHUNK_BYTES;
                let (size, top) = (disk.size_bytes.to_string(), disk.top.clone());
                output(&mut command(
                    "qemu-img",
                    ["resize", "-q", "-f", "qcow2", &top, &size],
                ))?;
                self.daemon
                    .cli_ok(&["volume", "grow", volume, &size])
                    .map(drop)
            }
            Step::Restart => {
                Target::kill(&mut self.daemon)?;
                Target::start(&mut self.daemon)?;
                self.compare_volumes()
            }
        }
    }

    fn compare(&mut self, (format, found): Image, expected: &str) -> Result<()> {
        let compare = ["compare", "-f", format, "-F", "qcow2", found, expected];
        output(&mut command("qemu-img", compare))?;
        let (found, expected) = (
            data_ranges((format, found))?,
            data_ranges(("qcow2", expected))?,
        );
        ensure!(
            found == expected,
            "it has data in {found:?}, and qcow2 in {expected:?}"
        );
        self.comparisons += 1;
        Ok(())
    }

    fn compare_volumes(&mut self) -> Result<()> {
        for name in Vec::from_iter(self.disks.keys().cloned()) {
            let (url, top) = (self.disks[&name].url.clone(), self.disks[&name].top.clone());
            self.compare(("raw", &url), &top)
                .with_context(|| format!("volume {name}"))?;
        }
        Ok(())
    }

    /// Sends the first snapshot of each volume whole, and each later one as an increment to the one before.
    fn compare_snapshots(&mut self) -> Result<()> {
        let sent = self.folder.join("sent");
        std::fs::create_dir(&sent)?;
        let sent = sent.to_string_lossy();
        for volume in Vec::from_iter(self.disks.keys().cloned()) {
            let mut before: Option<String> = None;
            for (name, image, _) in self.disks[&volume].snapshots.clone() {
                let snapshot = format!("{volume}@{name}");
                let mut send = vec!["snapshot", "send", &snapshot, &sent];
                send.extend(before.iter().flat_map(|name| ["--since", name]));
                self.daemon.cli_ok(&send)?;
                self.compare(("qcow2", &format!("{sent}/{snapshot}.qcow2")), &image)
                    .with_context(|| format!("snapshot {snapshot}"))?;
                before = Some(name);
            }
        }
        Ok(())
    }
}

/// Runs the history of the run's seed.
///
/// # Errors
/// A command fails, or a volume or snapshot differs from its image.
pub(super) fn run(context: &Context) -> Result<String> {
    let folder = context.folder("thin-qcow2")?;
    let mut daemon =
        Ringfence::new(context.ringfence()?, &folder, loopback_portals(1)?)?.among_many();
    Target::start(&mut daemon)?;
    daemon.add_device("disk1", "4G")?;
    let mut history = History {
        daemon,
        folder,
        random: Random::new(context.seed),
        disks: BTreeMap::new(),
        count: 0,
        comparisons: 0,
    };
    let size = FIRST_SIZE_BYTES.to_string();
    history.create(&["--thin", "--size", &size], None, FIRST_SIZE_BYTES)?;
    let mut steps = Vec::from_iter(STEPS.iter().flat_map(|&(step, count)| vec![step; count]));
    history.random.shuffle(&mut steps);
    steps.insert(0, Step::Write);
    for (number, step) in steps.iter().enumerate() {
        let names = Vec::from_iter(history.disks.keys().cloned());
        let volume = history.random.one_of(&names);
        history
            .apply(*step, volume)
            .with_context(|| format!("step {number}: {step:?} of {volume}"))?;
    }
    history.compare_volumes()?;
    history.compare_snapshots()?;
    Ok(format!(
        "{} steps, and {} comparisons with qcow2 images",
        steps.len(),
        history.comparisons
    ))
}
