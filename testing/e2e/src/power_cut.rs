//! An emulated server loses power, while clients outside of it write and never ask for a flush. Its disks have volatile caches,
//! and keep only what a flush or FUA has covered ([`crate::vm::disk_log`]). Each way to make a write durable has a volume, which
//! must keep every acknowledged write. A cached volume must lose something, or the test would show nothing.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use initiator::ReservationType;

use super::storage::client::{Address, Client, Running};
use crate::context::Context;
use crate::vm::accelerator::{self, Accelerator};
use crate::vm::disk_log::{self, Replayed};
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::{Network, Seat};
use tools::guest_image::Image;

/// Name, options of `volume create`, and whether its writes are answered when they are on the medium. The cached volume has its
/// own file in the page cache, because another volume's flush would make its writes durable.
const VOLUMES: [(&str, &[&str], bool); 7] = [
    ("file", &["--on", "d1"], true),
    ("disk", &["--on", "d2"], true),
    ("direct", &["--on", "d4", "--checksums"], true),
    ("fua", &["--on", "d5", "--checksums"], true),
    ("direct-file", &["--on", "d6", "--checksums"], true),
    ("mirror", &["--on", "d1,d2", "--mirrors", "2"], true),
    ("cached", &["--on", "d3", "--writes", "cached"], false),
];
const VOLUME_MIB: u64 = 8;
/// The disks: a file system with the state, `d1` and `d3`; `d2`; `d4`; a file system with `d6`; and `d5`, which has FUA.
const DISKS_MIB: [u64; 5] = [400, 128, 128, 200, 128];
const TARGET: &str = "iqn.2026-11.dev.ringfence:storage";
const KEY: u64 = 0x0c07;
/// How long the clients write.
const LOAD: Duration = Duration::from_secs(8);
/// An emulated computer may take seconds for an answer; after this long it is taken for dead.
const SILENCE: Duration = Duration::from_secs(20);
const CLI: &str = "ringfence --state /srv/state";

/// The scenario.
///
/// # Errors
/// When an answered write or key is not there afterwards, or the cached volume has lost nothing.
pub fn run(context: &Context) -> Result<String> {
    let image = Image::obtain()?;
    let folder = context.folder("power-cut")?;
    let network = Network::create()?;
    let computer = Computer {
        accelerator: accelerator::choose(&image, &folder),
        program: GuestDisk::program(context.ringfence()?, &folder)?,
        seat: network.seat(1)?,
        image,
        network,
        folder,
    };
    // The clients are threads of this process, in the network of the guest.
    std::thread::scope(|scope| {
        let story = scope.spawn(|| {
            computer.network.enter()?;
            computer.story(context.seed)
        });
        story
            .join()
            .map_err(|_| anyhow!("the scenario's thread panicked"))?
    })
}

/// The storage computer: a guest that can be booted again.
struct Computer {
    image: Image,
    accelerator: Accelerator,
    network: Network,
    seat: Seat,
    folder: PathBuf,
    program: GuestDisk,
}

impl Computer {
    fn story(&self, seed: u64) -> Result<String> {
        let mut guest = self.boot("first")?;
        guest.ok("mke2fs -q -t ext4 /dev/vdc && mke2fs -q -t ext4 /dev/vdf")?;
        self.serve(&mut guest)?;
        guest.ok(&format!(
            "set -e; {CLI} device add d1 /srv/d1.img --size 120M --page-cache; {CLI} device add d2 /dev/vdd --page-cache; \
             {CLI} device add d3 /srv/d3.img --size 120M --page-cache; {CLI} device add d4 /dev/vde --direct; \
             {CLI} device add d5 /dev/sda --direct; {CLI} device add d6 /mnt/d6.img --size 120M --direct"
        ))?;
        let mut clients = Vec::new();
        for (index, (name, options, _)) in VOLUMES.into_iter().enumerate() {
            guest.ok(&format!(
                "{CLI} volume create {name} --size {VOLUME_MIB}M {} && {CLI} grant {name} '*' rw",
                options.join(" ")
            ))?;
            // They are numbered from 0, in order.
            let address = self.address(u16::try_from(index)?)?;
            let mut client = Client::new(address, VOLUME_MIB << 20, seed ^ index as u64);
            client.fill().with_context(|| format!("filling {name}"))?;
            client.unmap_only_if_zeroed()?;
            clients.push(client.without_flushes().silent_after(SILENCE));
        }
        let mut session = clients[0].address().log_in()?;
        let unit = clients[0].address().unit();
        session.register(unit, 0, KEY, true)?;
        session.reserve(unit, KEY, ReservationType::WriteExclusiveRegistrantsOnly)?;
        session.logout()?;

        let running: Vec<_> = clients.into_iter().map(Client::spawn).collect();
        std::thread::sleep(LOAD);
        let early = running.iter().position(Running::has_ended);
        guest.kill()?;
        let mut clients = Vec::new();
        for (client, (name, _, _)) in running.into_iter().zip(VOLUMES) {
            clients.push(client.join().with_context(|| format!("volume {name}"))?.0);
        }
        ensure!(
            early.is_none(),
            "a client lost its connection before the power cut"
        );
        let lost = self.cut()?;

        let mut guest = self.boot("second")?;
        self.serve(&mut guest)?;
        let mut answered = 0;
        for (client, (name, _, durable)) in clients.iter_mut().zip(VOLUMES) {
            answered += client.work().commands;
            match (durable, client.verify()) {
                (true, result) => result.with_context(|| format!("volume {name}"))?,
                (false, Err(_)) => {}
                (false, Ok(())) => {
                    bail!("the cached volume has lost nothing: this power cut proves nothing")
                }
            }
        }
        let mut session = clients[0].address().log_in()?;
        let (_, keys) = session.read_keys(unit)?;
        ensure!(keys == [KEY], "the keys are {keys:x?} after the power cut");
        Ok(format!(
            "{answered} commands answered, {} KiB on the disks that no flush had covered were lost",
            lost >> 10
        ))
    }

    fn disk(&self, index: usize, suffix: &str) -> PathBuf {
        self.folder.join(format!("disk{index}.{suffix}"))
    }

    /// Boots the computer with its disks as they are, and says whose logs these are.
    fn boot(&self, which: &str) -> Result<Guest> {
        let mut disks = vec![self.program.clone()];
        for (index, size_mib) in DISKS_MIB.into_iter().enumerate() {
            let image = self.disk(index, "img");
            if !image.exists() {
                std::fs::File::create(&image)?.set_len(size_mib << 20)?;
            }
            let log = self.disk(index, &format!("{which}.log"));
            std::fs::File::create(&log)?;
            let has_fua = index + 1 == DISKS_MIB.len();
            disks.push(GuestDisk::Logged {
                image,
                log,
                has_fua,
            });
        }
        let mut guest = Guest::start(
            &self.image,
            self.accelerator,
            &self.network,
            &self.seat,
            1,
            &self.folder,
            &disks,
        )?;
        guest.wait_ready()?;
        let queue = "cat /sys/block/sda/queue/write_cache /sys/block/sda/queue/fua /sys/block/sda/queue/rotational";
        guest.wait_until(
            &format!("test -b /dev/sda && {queue} | xargs | grep -x 'write back 1 0'"),
            20,
            queue,
        )?;
        // Nothing is written back by itself, as on a computer that has just received it.
        guest.ok("tar -C / -xf /dev/vdb && cd /proc/sys/vm && echo 0 > dirty_writeback_centisecs && echo 360000 > dirty_expire_centisecs")?;
        Ok(guest)
    }

    /// Starts the daemon on what is on the disks.
    fn serve(&self, guest: &mut Guest) -> Result<()> {
        let portal = self.portal()?;
        guest.ok(&format!(
            "mkdir -p /srv && mount /dev/vdc /srv && mount /dev/vdf /mnt && \
             (setsid ringfence serve --state /srv/state --portal {portal} --target-name {TARGET} > /run/daemon.log 2>&1 &)"
        ))?;
        guest.wait_until(&format!("{CLI} status"), 20, "cat /run/daemon.log")
    }

    /// Puts in the place of each disk what was durable on it.
    fn cut(&self) -> Result<u64> {
        let mut lost_bytes = 0;
        for (index, size_mib) in DISKS_MIB.into_iter().enumerate() {
            let log = self.disk(index, "first.log");
            let image = self.disk(index, "img");
            std::fs::remove_file(&image)?;
            let Replayed {
                lost_bytes: lost, ..
            } = disk_log::replay(&log, &image, size_mib << 20)?;
            std::fs::remove_file(&log)?;
            lost_bytes += lost;
        }
        Ok(lost_bytes)
    }

    fn portal(&self) -> Result<SocketAddr> {
        let address = self.seat.addresses[0]
            .split_once('/')
            .context("an address with its prefix length")?;
        Ok(SocketAddr::new(address.0.parse()?, 3260))
    }

    fn address(&self, lun: u16) -> Result<Address> {
        Ok(Address {
            portal: self.portal()?,
            target: TARGET.into(),
            lun,
            block_size_bytes: 512,
            // Sessions of one name would take one another's place.
            initiator: format!("iqn.2026-11.dev.ringfence.test:client{lun}"),
        })
    }
}
