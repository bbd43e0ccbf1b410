//! Crash images: what a power cut of a whole site would leave on its disks at some moment. The history itself continues.
//!
//! The daemons have written those disks. The storage code opens them in this process, which is much faster than a restart.
//!
//! An image is taken during a disk operation, or right after an acknowledgement. The crate `pool_image` opens it with the code of
//! this checkout. Either server takes over, and every second start lacks a computer or a disk. What must hold:
//!
//! - Each volume that guests are using has its acknowledged writes, keys, reservation, grants and fences. One of its newest
//!   snapshots may be read too.
//! - With all disks, each volume is served. A failed device, a rollback and an unfilled clone excuse a refusal, but never a wrong
//!   answer. Such an image is *partial*, and `--images` does not count it.
//! - One image in 20 loses power twice more while it recovers. Data and keys that were read once must stay the same. After some
//!   of those starts, the copies of small thick volumes are compared. The result counts those comparisons, and those that did not
//!   complete.
//! - A domain's fence must be in its document at once. The member's key must be gone once a guest has read the keys, because a
//!   volume that is not served keeps it until then.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use block::Computer;
use block::simulation::{Image, SimWorld, Stop};
use futures_lite::future::or;
use pool_image::OpenPool;
use random::Random;
use simulated_kernel::{File, spawn};

use crate::guests::{self, Acknowledged, Served};
use crate::world::{Fault, RECOVERY_TIME, Server, Site, Topology, World};

const STATE: &str = "/var/lib/ringfence";
/// One of so many images crashes twice more while it recovers.
const CRASHES_AGAIN: u64 = 20;
/// After this time, the copies of small volumes are compared.
const RESYNC: Duration = Duration::from_secs(3);

/// A device of the pool.
#[derive(Clone)]
struct Device {
    path: String,
    /// Set in a pool of local disks.
    server: Option<String>,
    file: File,
    bytes: std::ops::Range<u64>,
}

struct Checker {
    world: Rc<World>,
    site: usize,
    disks: Vec<Device>,
    /// The revision of the disks at the last image.
    revision: Cell<u64>,
}

/// From now on, images are checked at disk operations and at acknowledgements. Their number does not change the history.
pub async fn start(world: &Rc<World>) -> Result<()> {
    for (number, site) in world.sites.iter().enumerate() {
        let mut disks = Vec::new();
        for disk in &site.disks {
            let start = site.start_in_file(disk).await?;
            let device = Device::new(
                site,
                &disk.server,
                disk.lun.as_ref().unwrap_or(&disk.path),
                disk.file.clone(),
            );
            disks.push(Device {
                bytes: start..start + site.plan.disk_bytes,
                ..device
            });
        }
        let checker = Rc::new(Checker {
            world: Rc::clone(world),
            site: number,
            disks,
            revision: Cell::new(0),
        });
        for host in site.computers().map(|it| it.host.clone()) {
            let (checker, mut random) = (Rc::clone(&checker), world.random());
            spawn(async move {
                loop {
                    or(
                        host.after_disk_operations(1),
                        guests::next_acknowledgement(&checker.world),
                    )
                    .await;
                    checker.check_if_chosen(random.bits());
                }
            })
            .detach();
        }
    }
    Ok(())
}

impl Device {
    fn new(site: &Site, owner: &Server, path: &str, file: File) -> Self {
        let server = (site.plan.topology == Topology::LocalDisks).then(|| owner.name.clone());
        let prefix = server.as_ref().map(|it| format!("head://{it}"));
        Self {
            path: prefix.unwrap_or_default() + path,
            server,
            bytes: 0..file.size(),
            file,
        }
    }

    fn after_power_cut(&self, random: &mut Random) -> Image {
        let mut image = Image::default();
        self.file.after_power_cut(random, &mut |offset, sector| {
            if self.bytes.contains(&offset) {
                image.write(offset - self.bytes.start, sector);
            }
        });
        image
    }
}

impl Checker {
    fn site(&self) -> &Site {
        &self.world.sites[self.site]
    }

    /// The disks, and the files of the witness and of tiebreakers.
    fn devices(&self) -> Vec<Device> {
        let (site, mut devices) = (self.site(), self.disks.clone());
        for owner in site.servers.iter().chain(&site.witness) {
            for name in owner
                .host
                .list(STATE)
                .iter()
                .filter(|it| it.contains("witness"))
            {
                let path = format!("{STATE}/{name}");
                let in_pool = if name.ends_with(".img") {
                    &path
                } else {
                    "/witness"
                };
                devices.extend(
                    owner
                        .host
                        .file(&path)
                        .map(|file| Device::new(site, owner, in_pool, file)),
                );
            }
        }
        devices
    }

    fn check_if_chosen(&self, seed: u64) {
        let devices = self.devices();
        // Two images of the same disks with the same acknowledgements would count as two, and show no more than one.
        let revision = devices.iter().map(|it| it.file.revision()).sum::<u64>()
            + guests::acknowledgements(&self.world);
        if self.revision.replace(revision) == revision
            || !seed.is_multiple_of(self.world.image_every)
        {
            return;
        }
        let random = &mut Random::new(seed);
        let volumes = Acknowledged::at_site(&self.world, self.site, random);
        if volumes.is_empty() {
            return;
        }
        match self.check(&devices, volumes, random) {
            Ok(true) => self.world.images.borrow_mut().whole += 1,
            Ok(false) => self.world.images.borrow_mut().partial += 1,
            Err(error) => self
                .world
                .violation(error.context(format!("a crash image of site {}", self.site().name))),
        }
    }

    /// Returns whether all volumes were served.
    fn check(
        &self,
        devices: &[Device],
        mut volumes: Vec<Acknowledged>,
        random: &mut Random,
    ) -> Result<bool> {
        let mut disks = SimWorld::seeded(random.bits());
        for (number, device) in devices.iter().enumerate() {
            disks.add(device.bytes.end - device.bytes.start, 512);
            disks.swap(number, device.after_power_cut(random));
        }
        let (mut starts_left, mut has_served) =
            (if random.one_in(CRASHES_AGAIN) { 3 } else { 1 }, false);
        let mut start = Start::choose(self.site(), devices, random);
        let mut story = Vec::new();
        loop {
            starts_left -= 1;
            if starts_left > 0 {
                start.lasts = match random.below(4) {
                    0 => RESYNC,
                    power => Duration::from_millis(random.below(5_u64.pow(power as u32))),
                };
            }
            story.push(format!("{start:?}"));
            let served = disks.run(self.open_and_read(&disks, devices, &start, &mut volumes));
            has_served |= served.with_context(|| story.join(", a power cut, "))?;
            if starts_left <= 0 && (has_served || start.absent.is_empty()) {
                return Ok(has_served);
            }
            disks = disks.after(Stop::PowerCut, random.bits());
            start = Start::choose(self.site(), devices, random);
            // The second start has all disks, so that the third can find what a resync has left out.
            if starts_left != 1 {
                start.absent.clear();
            }
        }
    }

    /// Wrong data or keys are always an error. A volume that is not served is one if nothing explains it.
    async fn open_and_read(
        &self,
        disks: &SimWorld,
        devices: &[Device],
        start: &Start,
        volumes: &mut [Acknowledged],
    ) -> Result<bool> {
        let present = devices
            .iter()
            .enumerate()
            .filter(|(_, it)| !start.absent.contains(&it.path));
        let present = present.map(|(number, device)| {
            let is_local = device.server == start.server;
            let computer = device
                .server
                .clone()
                .map(|name| Computer { name, is_local });
            (device.path.clone(), disks.device_in(number, computer))
        });
        let mut is_explained = !start.absent.is_empty();
        let server = self
            .site()
            .servers
            .iter()
            .find(|it| start.server.as_ref() == Some(&it.name));
        let counters = server.and_then(|it| it.host.file(&format!("{STATE}/counters.json")));
        let (counters, clock) = (counters.map(|it| it.read(0, usize::MAX)), disks.clock());
        let pool = match OpenPool::open(
            present.collect(),
            start.server.clone(),
            counters,
            clock.clone(),
        )
        .await
        {
            Err(_) if is_explained => return Ok(false),
            opened => opened.context("the pool does not open")?,
        };
        // Most starts end sooner than this. Their reads settle only what they need, which saves much time.
        pool.start_upkeep(if start.lasts.is_zero() {
            Duration::from_millis(500)
        } else {
            Duration::ZERO
        });
        let failed = pool.failed_devices().await?;
        if let Some((name, reason)) = failed.first() {
            let causes = [
                Fault::FailingDisk,
                Fault::FullDisk,
                Fault::SlowDisk,
                Fault::DataRot,
                Fault::MetadataRot,
            ];
            if self.site().array.is_none() && !causes.into_iter().any(|it| self.world.has_had(it)) {
                bail!("the sound device {name} has failed: {reason}");
            }
            is_explained = true;
        }
        let mut serves_all = true;
        for volume in &mut *volumes {
            let patience = if is_explained {
                Duration::from_secs(1)
            } else {
                RECOVERY_TIME
            };
            // Nobody can read a thick volume during its rollback, and an operator may have paused that.
            let rolls_back = || {
                pool.record(&volume.name)
                    .is_some_and(|it| it.rollback().is_some())
            };
            for _ in (0..30).take_while(|_| rolls_back()) {
                clock.sleep(RESYNC / 30).await;
            }
            let may_be_unserved = is_explained || volume.may_be_unserved || rolls_back();
            let served = clock.at_most(patience, volume.check(&pool)).await;
            let served = served.unwrap_or(Ok(Served::No("it does not answer".into())));
            match served.with_context(|| format!("volume {}", volume.name))? {
                Served::Yes => {}
                Served::No(_) if may_be_unserved => serves_all = false,
                Served::No(why) => bail!("volume {} is not served: {why}", volume.name),
            }
        }
        clock.sleep(start.lasts).await;
        if start.lasts == RESYNC && !is_explained {
            for volume in volumes {
                self.compare_copies(disks, &pool, &volume.name).await?;
            }
        }
        if serves_all && !start.absent.is_empty() {
            self.world.images.borrow_mut().degraded_starts += 1;
        }
        Ok(serves_all)
    }

    /// Compares the copies of a small thick volume, and counts whether that was possible. It is refused while some jobs run.
    async fn compare_copies(&self, disks: &SimWorld, pool: &OpenPool, name: &str) -> Result<()> {
        let record = pool.record(name);
        if !record
            .is_some_and(|it| it.thin.is_none() && it.plexes.len() > 1 && it.size_bytes < 1 << 30)
        {
            return Ok(());
        }
        let compared = disks
            .clock()
            .at_most(RESYNC, pool.differing_bytes(name))
            .await;
        let mut images = self.world.images.borrow_mut();
        match compared {
            Some(Ok(0)) => images.equal_mirrors += 1,
            Some(Ok(bytes)) => bail!("the copies of volume {name} differ in {bytes} bytes"),
            Some(Err(_)) | None => images.uncompared_mirrors += 1,
        }
        Ok(())
    }
}

/// How the site returns from a power cut.
#[derive(Debug)]
struct Start {
    /// The server that takes over, if there are two.
    server: Option<String>,
    /// The paths of the devices that it cannot reach.
    absent: Vec<String>,
    /// How long the pool works after all was read.
    lasts: Duration,
}

impl Start {
    /// Every second start lacks one other computer, or one disk.
    fn choose(site: &Site, devices: &[Device], random: &mut Random) -> Self {
        let server = (site.servers.len() > 1).then(|| random.one_of(&site.servers).name.clone());
        let others = Vec::from_iter(
            devices
                .iter()
                .filter(|it| it.server.is_none() || it.server != server),
        );
        let lost = random
            .pick(&others)
            .filter(|_| devices.len() > 2 && random.one_in(2));
        let is_absent = |it: &&Device| {
            lost.is_some_and(|lost| {
                it.path == lost.path || it.server.is_some() && it.server == lost.server
            })
        };
        let absent = devices
            .iter()
            .filter(is_absent)
            .map(|it| it.path.clone())
            .collect();
        Self {
            server,
            absent,
            lasts: Duration::ZERO,
        }
    }
}
