//! `docs/operators/two-hypervisors.md` on three Debian computers under systemd, with the package and its units.
//!
//! Proxmox is a stand-in: `pve-guests.service` has its name and its place in the order of units. Its guests are shell loops that
//! count on a volume through the host's initiator. This test does what Proxmox's HA manager would: it moves the guests.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tools::guest_image::Image;

use super::super::first_page::page::{self, DISK_MIB, POOL_ADDRESS, WORKSTATION, disk_of};
use super::super::first_page::reader::Reader;
use super::{LIMIT, NAMES, Shells, clues, package, run_long, wait_until_protected};
use crate::context::Context;
use crate::vm::accelerator::{self, Accelerator};
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::{Network, Seat};

const PAGE: &str = include_str!("../../../../../docs/operators/two-hypervisors.md");
const GUESTS: &str = include_str!("../../../vm/pve-guests");
const UNIT: &str = "[Unit]\nAfter=rf.service\n[Service]\nType=oneshot\nRemainAfterExit=yes\nTimeoutSec=infinity\n\
    ExecStart=/usr/local/bin/pve-guests boot\nExecStop=/usr/local/bin/pve-guests shutdown\n[Install]\nWantedBy=multi-user.target\n";
/// The hosts. Each has the guest with its own number, which is also the LUN.
const HOSTS: [usize; 2] = [0, 1];
/// Linux gives a command this long.
const PAUSE_MAX_S: u64 = 30;

/// What a computer keeps from one boot to the next.
struct Hardware {
    image: Image,
    seat: Seat,
    disks: Vec<GuestDisk>,
}

struct Rack<'a> {
    computers: Vec<Guest>,
    hardware: Vec<Hardware>,
    accelerator: Accelerator,
    network: &'a Network,
    folder: &'a Path,
}

/// # Errors
/// A command of the page fails, or a guest gets an error, waits too long or loses a write.
pub fn run(context: &Context) -> Result<String> {
    let (folder, network) = (context.folder("servers-hypervisors")?, Network::create()?);
    let mut rack = Rack::new(&network, &folder)?;
    let followed = rack.set_up().and_then(|()| rack.try_it());
    followed.with_context(|| clues(&mut rack.computers))
}

/// The part of the page from `start` to the next backtick or the end of the line.
fn from_page(before: &str, start: &str) -> Result<&'static str> {
    let at = PAGE
        .find(&format!("{before}{start}"))
        .with_context(|| format!("the page lacks {before}{start}"))?;
    Ok(PAGE[at + before.len()..]
        .split(['`', '\n'])
        .next()
        .unwrap_or_default())
}

impl<'a> Rack<'a> {
    fn new(network: &'a Network, folder: &'a Path) -> Result<Self> {
        let (package, image) = (package(folder)?, Image::obtain_small()?.with_systemd());
        let (accelerator, mut hardware) = (accelerator::choose(&image, folder), Vec::new());
        network.add_cluster()?;
        for (number, name) in (1..=3).zip(NAMES) {
            let own = folder.join(name);
            std::fs::create_dir(&own)?;
            let (mut seat, mut disks) = (
                network.join_cluster(number, Seat::default())?,
                vec![GuestDisk::Archive(package.clone())],
            );
            let mut addresses = vec![format!("10.0.1.{number}/24")];
            if name != "c" {
                seat = network.join_cluster(number + 10, seat)?;
                addresses.push(format!("10.0.9.{number}/24"));
                std::fs::File::create(own.join("pool.img"))?.set_len(DISK_MIB << 20)?;
                disks.push(GuestDisk::Raw(own.join("pool.img")));
            }
            seat.addresses = addresses;
            hardware.push(Hardware {
                image: image.clone().lasting(&own)?,
                seat,
                disks,
            });
        }
        let mut rack = Self {
            computers: Vec::new(),
            hardware,
            accelerator,
            network,
            folder,
        };
        rack.computers = (0..3).map(|it| rack.switch_on(it)).collect::<Result<_>>()?;
        Ok(rack)
    }

    fn switch_on(&self, number: usize) -> Result<Guest> {
        let Hardware { image, seat, disks } = &self.hardware[number];
        Guest::start(
            image,
            self.accelerator,
            self.network,
            seat,
            number as u8 + 1,
            self.folder,
            disks,
        )
    }

    fn on(&mut self, computer: usize, script: &str) -> Result<String> {
        println!("{}# {script:.100}", NAMES[computer]);
        run_long(
            &mut self.computers[computer],
            &format!("PATH=$PATH:/usr/local/bin; {script}"),
        )
    }

    /// The image's own start ends before the services that are enabled. This gives the computer its name and the name of its
    /// disk.
    fn finish_boot(&mut self, number: usize) -> Result<()> {
        self.computers[number].wait_ready()?;
        let (name, disk) = (NAMES[number], disk_of(NAMES[number]));
        // Both networks share a bridge, so each port must answer only for its own address.
        let script = format!(
            "hostname {name}; echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore; mkdir -p /dev/disk/by-id; [ ! -b /dev/vdc ] || ln -s /dev/vdc {disk}"
        );
        self.on(number, &script).map(drop)
    }

    fn boot(&mut self, numbers: &[usize]) -> Result<()> {
        for &number in numbers {
            self.computers[number] = self.switch_on(number)?;
        }
        for &number in numbers {
            self.finish_boot(number)?;
        }
        numbers.iter().try_for_each(|it| {
            self.on(*it, "systemctl start --no-block multi-user.target")
                .map(drop)
        })
    }

    fn set_up(&mut self) -> Result<()> {
        for number in 0..3 {
            self.finish_boot(number)?;
            self.on(
                number,
                "set -e; rm -f /usr/sbin/policy-rc.d /etc/systemd/system/multi-user.target.wants/*.service; tar -C /srv -xf /dev/vdb; \
                 systemctl -q mask --now multipathd.service multipathd.socket",
            )?;
        }
        let steps = page::steps(page::TEXT)?;
        let lines = steps.iter().flat_map(|it| it.lines.iter().copied());
        let before_volume = lines.take_while(|it| !it.command.contains("volume create"));
        let (install, build_pool): (Vec<_>, Vec<_>) =
            before_volume.partition(|it| it.command.starts_with("apt install"));
        self.follow(&install)?;
        for (number, name) in NAMES[..3].iter().enumerate() {
            let line = from_page(&format!("| `{name}` | `"), "RINGFENCE_LINK=")?;
            self.on(
                number,
                &format!(
                    "echo '{line}' >> /etc/ringfence/ringfence.env && systemctl restart ringfence"
                ),
            )?;
        }
        self.follow(&build_pool)?;
        for host in HOSTS {
            self.on(
                0,
                &format!("ringfence volume create vm{host} --size 16M --lun {host}"),
            )?;
            for initiator in HOSTS.map(|it| self.computers[it].initiator.clone()) {
                self.on(0, &format!("ringfence grant vm{host} {initiator} rw"))?;
            }
        }
        wait_until_protected(&mut self.computers[0])?;
        for host in HOSTS {
            self.on(host, from_page("", "systemctl set-property")?)?;
            self.computers[host].put(
                "/usr/local/bin/pve-guests",
                "755",
                &GUESTS.replace("POOL_ADDRESS", POOL_ADDRESS),
            )?;
            self.computers[host].put("/etc/systemd/system/pve-guests.service", "644", UNIT)?;
            self.on(
                host,
                "mkdir /backup && systemctl enable --now pve-guests ringfence-backup@backup.timer",
            )?;
            self.on(host, &format!("pve-guests start {host} 0"))?;
        }
        (0..3).try_for_each(|it| self.on(it, "sync").map(drop))
    }

    fn follow(&mut self, lines: &[page::Line]) -> Result<()> {
        let mut shells = Shells {
            computers: &mut self.computers,
            assignments: Default::default(),
            invite_options: "",
        };
        let mut reader = Reader::default();
        lines
            .iter()
            .filter(|it| it.computer != WORKSTATION)
            .try_for_each(|line| reader.follow(&mut shells, *line))
    }

    /// Waits for a guest's next write. Returns its number, and the longest pause since the last question.
    fn count(&mut self, host: usize, guest: usize) -> Result<(u64, u64)> {
        let answer = self.on(host, &format!("pve-guests count {guest}"))?;
        let (count, pause) = answer
            .trim()
            .split_once(' ')
            .with_context(|| answer.clone())?;
        let (count, pause) = (count.parse()?, pause.parse()?);
        ensure!(
            pause < PAUSE_MAX_S,
            "guest {guest} has waited for {pause} s"
        );
        Ok((count, pause))
    }

    fn migrate(&mut self, guest: usize, from: usize, to: usize) -> Result<u64> {
        let (count, pause) = self.count(from, guest)?;
        self.on(from, &format!("pve-guests stop {guest}"))?;
        self.on(to, &format!("pve-guests start {guest} {count}"))
            .map(|_| pause)
    }

    fn power_off(&mut self, numbers: &[usize]) -> Result<()> {
        for &number in numbers {
            self.on(number, "systemd-run -q --on-active=1 --timer-property=AccuracySec=100ms systemctl poweroff")?;
        }
        numbers
            .iter()
            .try_for_each(|it| self.computers[*it].wait_reset(LIMIT).map(drop))
    }

    fn try_it(&mut self) -> Result<String> {
        let mut pauses = Vec::new();
        for host in HOSTS {
            self.on(host, "systemctl start ringfence-backup@backup.service")?;
        }
        self.on(0, "ringfence snapshot verify /backup")?;
        self.on(1, "[ -z \"$(ls /backup)\" ]")?;

        // "Update a host", the standby first.
        for (host, other) in [(1, 0), (0, 1)] {
            self.migrate(host, host, other)?;
            self.on(host, "ringfence server maintenance")?;
            self.power_off(&[host])?;
            self.boot(&[host])?;
            wait_until_protected(&mut self.computers[other])?;
            let pause = self
                .migrate(host, other, host)?
                .max(self.count(other, other)?.1);
            pauses.push(format!("{} reboots {pause} s", NAMES[host]));
        }

        self.on(0, "ringfence server switch a")?;
        wait_until_protected(&mut self.computers[0])?;
        let (count, _) = self.count(0, 0)?;
        self.count(1, 1)?;
        // The HA manager takes the guest from the dead host.
        self.on(0, "rm /var/lib/guests/0.boot && sync")?;
        self.computers[0].kill()?;
        self.on(1, &format!("pve-guests start 0 {count}"))?;
        pauses.push(format!("a loses power {} s", self.count(1, 1)?.1));
        self.boot(&[0])?;
        wait_until_protected(&mut self.computers[1])?;
        self.migrate(0, 1, 0)?;

        // A UPS shuts both hosts down while their guests run, and then the witness.
        let counts = [self.count(0, 0)?.0, self.count(1, 1)?.0];
        self.power_off(&HOSTS)?;
        self.power_off(&[2])?;
        self.boot(&[2, 0, 1])?;
        for host in HOSTS {
            let (count, _) = self.count(host, host)?;
            ensure!(
                count > counts[host],
                "guest {host} has counted to {}, and continues with {count}",
                counts[host]
            );
            self.on(host, &format!("grep -x off /var/lib/guests/{host}.found"))
                .context("the guest has not shut down cleanly")?;
        }
        wait_until_protected(&mut self.computers[0])?;
        Ok(format!(
            "longest pauses: {}; both hosts shut down at once",
            pauses.join(", ")
        ))
    }
}
