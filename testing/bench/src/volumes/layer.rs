//! What the volume layer costs: the same I/O through a volume and without it, on the same bytes of the same file, through
//! the same reactor, in this process, without sockets and SCSI.
//!
//! Two files would differ by more than the layer costs: by where in memory the page cache has put them, for as long as they
//! are there, and with direct I/O by their place on the disk.

use std::cell::Cell;
use std::future::Future;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use block::{BlockDevice, aligned_buffer};
use bytes::{Bytes, BytesMut};
use reactor::{Caching, FileDevice, OpenOptions, spawn_local};
use volume_manager::pool::devices;
use volume_manager::translate::Area;
use volume_manager::{CreateVolume, DeviceSource, Pool, Volume};

use super::super::plan::{Plan, Rounds};
use super::super::table::{Bar, Row};
use random::Random;

const SIZE_BYTES: u64 = 256 << 20;
/// Room for label, configuration, keys and logs beside the volume.
const DEVICE_BYTES: u64 = SIZE_BYTES + (128 << 20);

/// How long a reactor looks for work before it sleeps: what the daemon's data reactors do.
const SPIN: Duration = Duration::from_micros(50);

/// A workload of the comparison.
#[derive(Debug, Clone, Copy)]
struct Pattern {
    name: &'static str,
    write: bool,
    length_bytes: u32,
    depth: u32,
}

/// With direct I/O the disk is what is measured: two workloads will do.
const DIRECT_PATTERNS: [Pattern; 2] = [
    Pattern {
        name: "direct, random 4 KiB writes, depth 8",
        write: true,
        length_bytes: 4096,
        depth: 8,
    },
    Pattern {
        name: "direct, random 64 KiB writes, depth 8",
        write: true,
        length_bytes: 65_536,
        depth: 8,
    },
];

const PATTERNS: [Pattern; 5] = [
    Pattern {
        name: "random 4 KiB reads, depth 1",
        write: false,
        length_bytes: 4096,
        depth: 1,
    },
    Pattern {
        name: "random 4 KiB writes, depth 1",
        write: true,
        length_bytes: 4096,
        depth: 1,
    },
    Pattern {
        name: "random 4 KiB reads, depth 32",
        write: false,
        length_bytes: 4096,
        depth: 32,
    },
    Pattern {
        name: "random 4 KiB writes, depth 32",
        write: true,
        length_bytes: 4096,
        depth: 32,
    },
    Pattern {
        name: "random 64 KiB writes, depth 8",
        write: true,
        length_bytes: 65_536,
        depth: 8,
    },
];

/// A part of a file.
struct Plain {
    file: Arc<FileDevice>,
    start_bytes: u64,
}

impl Plain {
    async fn read(&self, offset_bytes: u64, buf: BytesMut) -> (std::io::Result<()>, BytesMut) {
        self.file.read(self.start_bytes + offset_bytes, buf).await
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> std::io::Result<()> {
        self.file.write(self.start_bytes + offset_bytes, data).await
    }
}

/// What is written to and read from.
enum Subject {
    Plain(Plain),
    /// Each write goes to both and ends with the slower one: at the same time when the reactor may wait for neither,
    /// else, in the page cache, one after the other on the reactor's own thread.
    Pair(Plain, Plain),
    Volume(Arc<Volume<FileDevice>>),
}

impl Subject {
    async fn read(&self, offset_bytes: u64, buf: BytesMut) -> Result<BytesMut> {
        match self {
            Self::Plain(plain) | Self::Pair(plain, _) => {
                let (result, buf) = plain.read(offset_bytes, buf).await;
                result?;
                Ok(buf)
            }
            Self::Volume(volume) => {
                let (result, buf) = volume.read(offset_bytes, buf).await;
                result?;
                Ok(buf)
            }
        }
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> Result<()> {
        match self {
            Self::Plain(plain) => plain.write(offset_bytes, data).await?,
            Self::Pair(first, second) => {
                let (one, other) = futures_lite::future::zip(
                    first.write(offset_bytes, data.clone()),
                    second.write(offset_bytes, data),
                )
                .await;
                one?;
                other?;
            }
            Self::Volume(volume) => volume.write(offset_bytes, data).await?,
        }
        Ok(())
    }

    async fn flush(&self) -> Result<()> {
        match self {
            Self::Plain(plain) => plain.file.flush().await?,
            Self::Pair(first, second) => {
                first.file.flush().await?;
                second.file.flush().await?;
            }
            Self::Volume(volume) => volume.flush().await?,
        }
        Ok(())
    }

    /// Writes everything once, so that nothing has holes. In the page cache by pages, as the bench of the targets does.
    async fn fill(&self, caching: Caching) -> Result<()> {
        let length_bytes = match caching {
            Caching::PageCache => 4096,
            Caching::Direct => 1 << 20,
        };
        let mut data = aligned_buffer(length_bytes);
        data.fill(0x5a);
        let data = data.freeze();
        let length_bytes = length_bytes as u64;
        for number in 0..SIZE_BYTES / length_bytes {
            self.write(number * length_bytes, data.clone()).await?;
        }
        self.flush().await
    }
}

/// The rows: a volume with one copy beside one file, and a volume with two copies beside two files.
///
/// # Errors
/// When a file or the pool cannot be used.
pub fn measure(memory: &Path, disk: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let (memory, disk, plan) = (memory.to_owned(), disk.to_owned(), plan.clone());
    let config = reactor::Config {
        reactors: 1,
        spin: SPIN,
        ..reactor::Config::default()
    };
    reactor::block_on(&config, async move {
        let mut rows = Vec::new();
        for (folder, caching, patterns) in [
            (memory, Caching::PageCache, &PATTERNS[..]),
            (disk, Caching::Direct, &DIRECT_PATTERNS),
        ] {
            let wanted = || patterns.iter().filter(|p| plan.wants(p.name));
            if wanted().next().is_none() {
                continue;
            }
            let subjects = Subjects::open(&folder, caching).await?;
            for pattern in wanted() {
                eprintln!("volume layer: {}", pattern.name);
                rows.extend(subjects.compare(*pattern, &plan).await?);
            }
        }
        anyhow::Ok(rows)
    })?
}

struct Subjects {
    /// What `linear` is on.
    plain: Rc<Subject>,
    /// What `mirror` is on, with the promise of a mirror: a file that hangs stops nobody.
    pair: Rc<Subject>,
    /// Two files of their own without it; none with direct I/O, where both are the same.
    inline_pair: Option<Rc<Subject>>,
    linear: Rc<Subject>,
    mirror: Rc<Subject>,
    /// Keeps the devices open.
    _pool: Arc<Pool<FileDevice>>,
}

impl Subjects {
    async fn open(folder: &Path, caching: Caching) -> Result<Self> {
        std::fs::create_dir_all(folder)?;
        let pool = Pool::open(Vec::new(), uuid::Uuid::new_v4(), reactor::clock()).await?;
        let mut files = Vec::new();
        for name in ["d1", "d2", "d3"] {
            let path = folder.join(name);
            let device = Arc::new(file(&path, DEVICE_BYTES, caching)?);
            let file = Arc::clone(&device);
            let path = path.display().to_string();
            let added = devices::add(&pool, name, DeviceSource { path, device }).await?;
            files.push((added.uuid, file));
        }
        let linear = create(&pool, "linear", &["d1"], 1).await?;
        let mirror = create(&pool, "mirror", &["d2", "d3"], 2).await?;
        let pool = Arc::new(pool);
        let below = |volume: &Volume<FileDevice>, plex: usize| {
            let public = Area::Public { plex };
            let ranges = volume.map().translate(public, 0, SIZE_BYTES)?;
            let [range] = ranges.as_slice() else {
                anyhow::bail!("the volume is in {} pieces", ranges.len());
            };
            let file = files.iter().find(|(uuid, _)| *uuid == range.device);
            Ok(Plain {
                file: Arc::clone(&file.context("a volume on none of its devices")?.1),
                start_bytes: range.device_offset_bytes,
            })
        };
        let plain = Subject::Plain(below(&linear, 0)?);
        let pair = Subject::Pair(below(&mirror, 0)?, below(&mirror, 1)?);
        let inline_pair = match caching {
            Caching::PageCache => {
                let own = |name: &str| {
                    let file = Arc::new(file(&folder.join(name), SIZE_BYTES, caching)?);
                    let start_bytes = 0;
                    anyhow::Ok(Plain { file, start_bytes })
                };
                Some(Subject::Pair(own("one")?, own("two")?))
            }
            Caching::Direct => None,
        };
        let subjects = Self {
            plain: Rc::new(plain),
            pair: Rc::new(pair),
            inline_pair: inline_pair.map(Rc::new),
            linear: Rc::new(Subject::Volume(linear)),
            mirror: Rc::new(Subject::Volume(mirror)),
            _pool: pool,
        };
        let volumes = [&subjects.linear, &subjects.mirror];
        for subject in volumes.into_iter().chain(&subjects.inline_pair) {
            subject.fill(caching).await?;
        }
        Ok(subjects)
    }

    async fn compare(&self, pattern: Pattern, plan: &Plan) -> Result<[Row; 2]> {
        let mut sides = vec![&self.linear, &self.plain, &self.mirror, &self.pair];
        sides.extend(
            self.inline_pair
                .iter()
                .filter(|_| pattern.write && plan.limits),
        );
        let mut rounds = Rounds::new(plan);
        while let Some(round) = rounds.begin()? {
            let mut rates = vec![0.0; sides.len()];
            // Each round begins with another side.
            for side in (0..sides.len()).map(|turn| (round + turn) % sides.len()) {
                rates[side] = run(sides[side], pattern, plan.run).await?;
            }
            rounds.end(rates)?;
        }
        let of = |side: usize| -> Vec<f64> {
            rounds
                .results
                .iter()
                .filter_map(|rates| rates.get(side).copied())
                .collect()
        };
        // Reads of a mirrored volume go to one of its copies.
        let (files, bar) = match pattern.write {
            true => ("two files", Bar::RatioAtLeast(0.85)),
            false => ("one file", Bar::None),
        };
        let one = Row::beside(
            &format!("one copy, {}, IOPS", pattern.name),
            &of(0),
            "one file",
            &of(1),
        );
        let two = Row::beside(
            &format!("two copies, {}, IOPS", pattern.name),
            &of(2),
            files,
            &of(3),
        );
        Ok([
            one.with_bar(Bar::RatioAtLeast(0.95)),
            two.with_bar(bar).with_limit(of(4)),
        ])
    }
}

fn file(path: &Path, size_bytes: u64, caching: Caching) -> Result<FileDevice> {
    std::fs::File::create_new(path)?.set_len(size_bytes)?;
    FileDevice::open(path, OpenOptions { caching }).with_context(|| path.display().to_string())
}

async fn create(
    pool: &Pool<FileDevice>,
    name: &str,
    on: &[&str],
    mirrors: usize,
) -> Result<Arc<Volume<FileDevice>>> {
    let request = CreateVolume {
        name: name.into(),
        size_bytes: SIZE_BYTES,
        on: on.iter().map(ToString::to_string).collect(),
        mirrors,
        ..CreateVolume::default()
    };
    Ok(pool.volume_create(request).await?)
}

/// Operations a second. Afterwards everything is on the disk: nobody's pages are written back during somebody else's run.
async fn run(subject: &Rc<Subject>, pattern: Pattern, length: Duration) -> Result<f64> {
    let done = Rc::new(Cell::new(0_u64));
    let start = Instant::now();
    let end = start + length;
    let lanes: Vec<_> = (0..pattern.depth)
        .map(|lane| {
            spawn_local(lane_of(
                Rc::clone(subject),
                pattern,
                u64::from(lane),
                Rc::clone(&done),
                end,
            ))
        })
        .collect();
    for lane in lanes {
        join(lane).await??;
    }
    let rate = done.get() as f64 / start.elapsed().as_secs_f64();
    if pattern.write {
        subject.flush().await?;
    }
    Ok(rate)
}

async fn join<T>(handle: impl Future<Output = Result<T, reactor::JoinError>>) -> Result<T> {
    handle
        .await
        .map_err(|error| anyhow!("a lane of the load: {error}"))
}

async fn lane_of(
    subject: Rc<Subject>,
    pattern: Pattern,
    lane: u64,
    done: Rc<Cell<u64>>,
    end: Instant,
) -> Result<()> {
    let mut random = Random::new(lane + 1);
    let mut buffer = aligned_buffer(pattern.length_bytes as usize);
    buffer.fill(0xa5);
    let data = buffer.clone().freeze();
    let slots = SIZE_BYTES / u64::from(pattern.length_bytes);
    while Instant::now() < end {
        let offset_bytes = random.below(slots) * u64::from(pattern.length_bytes);
        if pattern.write {
            subject.write(offset_bytes, data.clone()).await?;
        } else {
            buffer = subject.read(offset_bytes, buffer).await?;
        }
        done.set(done.get() + 1);
    }
    Ok(())
}
