//! Three guests, a daemon, and the two networks between them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::records;
use super::storage::{Kind, Storage};
use super::tools::Tools;
use super::watch::Watch;
use crate::context::Context;

use crate::vm::accelerator::{self, Accelerator};
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::Seat;
use tools::guest_image::Image;
use tools::process::{command, run};

/// How many guests.
pub const NODES: usize = 3;
/// An emulated guest is slow to answer a ping; what ends a session here is the test's doing.
const PING_SECONDS: u32 = 20;
/// After how long a wait says what it waits for.
const REMINDER: Duration = Duration::from_secs(20);

/// The guests, the daemon and what lies between. The fields are dropped in this order: processes before the network.
pub struct Cluster {
    /// The guests, by number from 0.
    pub guests: Vec<Guest>,
    /// What they connect to.
    pub storage: Storage,
    /// Files of this run.
    pub folder: PathBuf,
    /// What the server's event log says of nodes that lost their access, with what was on the devices then.
    pub watch: Watch,
    /// Where the guests find their volumes.
    pub portal: SocketAddr,
    disks: Vec<Disk>,
    seats: Vec<Seat>,
    image: Image,
    /// The scenarios on two servers or two sites need nothing of ringfence in the guests.
    tools: Option<Tools>,
    accelerator: Accelerator,
    start: Instant,
}

/// A volume as the guests see it.
#[derive(Debug, Clone)]
pub struct Disk {
    /// Name at the daemon.
    pub volume: String,
    /// LUN.
    pub lun: u16,
    /// Device path in a guest.
    pub path: String,
    records: bool,
}

impl Cluster {
    /// Builds the image if need be, boots the guests and starts the daemon.
    ///
    /// # Errors
    /// When one of them does not come up.
    pub fn start(context: &Context, name: &str, kind: Kind) -> Result<Self> {
        let image = Image::obtain()?;
        let folder = context.folder(name)?;
        let portal = Storage::portal(kind);
        let tools = matches!(kind, Kind::Daemon | Kind::SharedDisks)
            .then(|| Tools::make(context, &folder, portal.ip()))
            .transpose()?;
        let start = Instant::now();
        let arguments = tools
            .as_ref()
            .map(Tools::serve_arguments)
            .unwrap_or_default();
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let accelerator = accelerator::choose(&image, &folder);
        let storage = Storage::start(context, &folder, kind, &arguments)?;
        storage.network().add_cluster()?;
        let watch = Watch::start(storage.daemons().iter().map(|daemon| daemon.state()));
        let mut cluster = Self {
            guests: Vec::new(),
            portal,
            storage,
            folder,
            watch,
            disks: Vec::new(),
            seats: Vec::new(),
            image,
            tools,
            accelerator,
            start,
        };
        for number in 1..=NODES as u8 {
            let seat = cluster.storage.seat(number)?;
            cluster.seats.push(seat);
            let guest = cluster.boot(usize::from(number) - 1)?;
            cluster.guests.push(guest);
        }
        for guest in &mut cluster.guests {
            guest.wait_ready()?;
        }
        cluster.say(&format!("{NODES} guests are up with {accelerator:?}"));
        Ok(cluster)
    }

    /// Tells how far the scenario is.
    pub fn say(&self, words: &str) {
        println!("{:>6.0} s {words}", self.start.elapsed().as_secs_f32());
    }

    /// The volumes made so far.
    pub fn disks(&self) -> &[Disk] {
        &self.disks
    }

    /// The volumes that records are written to.
    pub fn record_disks(&self) -> Vec<Disk> {
        let disks = self.disks.iter().filter(|disk| disk.records);
        disks.cloned().collect()
    }

    /// Makes a volume for records.
    ///
    /// # Errors
    /// When the daemon refuses.
    pub fn record_volume(&mut self, name: &str) -> Result<()> {
        self.volume(name, records::VOLUME_MIB)?;
        for daemon in 0..self.storage.daemons().len() {
            self.watch.add(daemon, self.storage.place(name, daemon)?);
        }
        if let Some(disk) = self.disks.last_mut() {
            disk.records = true;
        }
        Ok(())
    }

    /// Makes a volume for everyone; returns its path in the guests.
    ///
    /// # Errors
    /// When the daemon refuses.
    pub fn volume(&mut self, name: &str, size_mib: u32) -> Result<String> {
        let lun = self.storage.create_volume(name, size_mib)?;
        let path = self.path(name)?;
        self.disks.push(Disk {
            volume: name.into(),
            lun,
            path: path.clone(),
            records: false,
        });
        Ok(path)
    }

    /// The path of a volume in a guest that is logged in.
    ///
    /// # Errors
    /// When there is no such volume.
    pub fn path(&self, volume: &str) -> Result<String> {
        let shown = self
            .storage
            .serving()?
            .cli_json(&["volume", "show", volume])?;
        let naa = shown["naa"].as_str().context("a volume has a name")?;
        Ok(format!(
            "/dev/disk/by-id/scsi-3{}",
            naa.trim_start_matches("0x")
        ))
    }

    /// Logs a guest in and waits for its disks.
    ///
    /// # Errors
    /// When the login fails or a disk does not appear.
    pub fn login(&mut self, index: usize) -> Result<()> {
        let (name, portal) = (self.storage.target_name(), self.portal);
        let guest = &mut self.guests[index];
        guest.ok(&format!(
            "set -e; iscsiadm -m discovery -t sendtargets -p {portal}; \
             for v in conn[0].timeo.noop_out_interval:{PING_SECONDS} conn[0].timeo.noop_out_timeout:{PING_SECONDS} \
             session.timeo.replacement_timeout:120; do \
             iscsiadm -m node -T {name} -o update -n node.${{v%:*}} -v ${{v##*:}}; done; \
             iscsiadm -m node -T {name} -p {portal} --login"
        ))?;
        for disk in &self.disks {
            guest.wait_for_path(&disk.path)?;
        }
        Ok(())
    }

    /// Ends a guest if it still runs and boots it anew, with nothing left of what it wrote on its own disk; logged in.
    ///
    /// # Errors
    /// When it does not come up.
    pub fn reboot(&mut self, index: usize) -> Result<()> {
        self.guests[index].kill()?;
        self.guests[index] = self.boot(index)?;
        self.guests[index].wait_ready()?;
        self.login(index)
    }

    /// Reads a whole volume through the daemon, as an initiator that only looks.
    ///
    /// # Errors
    /// When QEMU's tool cannot read it.
    pub fn read(&self, disk: &Disk) -> Result<Vec<u8>> {
        let copy = self.folder.join(format!("{}.copy", disk.volume));
        let source = format!(
            "driver=iscsi,transport=tcp,portal={},target={},lun={},initiator-name=iqn.2026-11.dev.ringfence.test:observer",
            self.portal,
            self.storage.target_name(),
            disk.lun
        );
        let mut convert = command(
            "qemu-img",
            ["convert", "-O", "raw", "--image-opts", &source],
        );
        convert.arg(&copy);
        run(&mut self.storage.network().inside(&convert))?;
        Ok(std::fs::read(&copy)?)
    }

    /// Repeats a look until it gives something, at most `seconds` under KVM.
    ///
    /// # Errors
    /// When it gives nothing in time, or fails.
    pub fn wait_for<T>(
        &mut self,
        what: &str,
        seconds: u64,
        mut look: impl FnMut(&mut Self) -> Result<Option<T>>,
    ) -> Result<T> {
        let limit = Duration::from_secs(seconds) * self.accelerator.patience();
        let start = Instant::now();
        let mut reminder = REMINDER;
        loop {
            if let Some(found) = look(self)? {
                return Ok(found);
            }
            if start.elapsed() > reminder {
                reminder += REMINDER;
                self.say(&format!("  waiting for {what}"));
            }
            ensure!(
                start.elapsed() < limit,
                "waited {} s in vain for {what}",
                limit.as_secs()
            );
            // The pace of this poll.
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Brings what the guests logged to the folder of the run, and says where that is.
    pub fn gather_logs(&mut self) {
        println!("       logs are in {}", self.folder.display());
        for guest in &mut self.guests {
            let script = "tail -n 400 /var/log/corosync/corosync.log /var/log/pacemaker/pacemaker.log /run/rf-*.log \
                          /run/rf-status /run/ringfence*/*.log 2>/dev/null; dmesg | tail -n 60; ps ax";
            // A guest that is gone or stopped has only its console.
            let said = guest.run_within(script, Duration::from_secs(5));
            let text = said.map_or_else(|error| format!("{error:#}"), |answer| answer.text);
            if let Err(error) =
                std::fs::write(self.folder.join(format!("{}.logs", guest.name)), text)
            {
                println!("       no logs of {}: {error}", guest.name);
            }
        }
        for daemon in self.storage.daemons() {
            println!("{}", daemon.log_tail());
        }
    }

    fn boot(&self, index: usize) -> Result<Guest> {
        let number = u8::try_from(index + 1)?;
        Guest::start(
            &self.image,
            self.accelerator,
            self.storage.network(),
            &self.seats[index],
            number,
            &self.folder,
            self.tools
                .as_ref()
                .map(|tools| GuestDisk::Archive(tools.tar.clone()))
                .as_slice(),
        )
    }
}
