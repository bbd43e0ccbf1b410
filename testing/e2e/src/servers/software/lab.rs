//! Two servers, a witness, and Debian 13 guests that have a network of their own for their cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tools::guest_image::Image;
use tools::process::{command, run, write_program};

use crate::context::Context;
use crate::servers::disks::{Disks, UNFLUSHED_MS};
use crate::servers::lab::{Lab, NAMES, PATIENCE, eventually, items};
use crate::servers::paths::linux::{commands, file_of_guide};
use crate::shared_disks::guest::TARGET;
use crate::targets::ringfence::Ringfence;
use crate::vm::accelerator;
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::Seat;
use crate::wait::poll;

/// systemd without what is slow under emulation: its BPF programs, and a scan of all devices, which `rf-init` repeats.
const INIT: &str = "init=/lib/systemd/systemd systemd.unit=rf.service lsm=yama systemd.mask=systemd-udev-trigger.service";
const DISK_MIB: u64 = 2048;

/// The guests are dropped before the pool and its network.
pub struct Scene {
    /// Their names are `guest1`, `guest2` and so on.
    pub guests: Vec<Guest>,
    /// The servers and the witness.
    pub pool: Lab,
    computers: Vec<Computer>,
    programs: GuestDisk,
    began: Instant,
}

/// What a guest keeps from one boot to the next.
struct Computer {
    number: u8,
    image: Image,
    seat: Seat,
    folder: PathBuf,
}

/// The NVMe name of a guest.
pub fn nqn(guest: &Guest) -> String {
    guest.initiator.replacen("iqn.", "nqn.", 1)
}

/// The address of a guest in the cluster's network.
pub fn address(index: usize) -> String {
    format!("10.78.0.{}", 11 + index)
}

impl Scene {
    /// Sets up a pool without volumes, boots `count` guests, and runs the scenario.
    pub fn run(
        context: &Context,
        name: &str,
        count: u8,
        scenario: impl FnOnce(&mut Scene) -> Result<String>,
    ) -> Result<String> {
        let image = Image {
            init: INIT,
            ..Image::obtain_debian_13()?
        };
        let mut scene = Scene {
            guests: Vec::new(),
            pool: pool(context, name)?,
            computers: Vec::new(),
            programs: programs(context.ringfence()?, &context.folder("programs")?)?,
            began: Instant::now(),
        };
        let network = &scene.pool.network;
        network.hub().add_cluster()?;
        for number in 1..=count {
            let folder = context.folder(&format!("guest{number}"))?;
            let computer = Computer {
                number,
                image: image.clone().lasting(&folder)?,
                seat: network.hub().join_cluster(number, network.seat(number)?)?,
                folder,
            };
            scene.guests.push(scene.start(&computer)?);
            scene.computers.push(computer);
        }
        let result = (0..count.into())
            .try_for_each(|index| scene.finish_boot(index))
            .and_then(|()| scenario(&mut scene));
        if let Err(error) = &result {
            super::hold::if_wanted(&mut scene, error)?;
        }
        result.with_context(|| scene.pool.logs())
    }

    fn start(&self, it: &Computer) -> Result<Guest> {
        let accelerator = accelerator::choose(&it.image, &it.folder);
        let (hub, disks) = (self.pool.network.hub(), [self.programs.clone()]);
        Guest::start(
            &it.image,
            accelerator,
            hub,
            &it.seat,
            it.number,
            &it.folder,
            &disks,
        )
    }

    fn finish_boot(&mut self, index: usize) -> Result<()> {
        let hosts = self.guests.iter().enumerate();
        let hosts: String = hosts
            .map(|(index, it)| format!("{} {}\n", address(index), it.name))
            .collect();
        let guest = &mut self.guests[index];
        guest.wait_ready()?;
        guest.ok(&format!(
            "set -e; echo '{hosts}127.0.0.1 localhost' > /etc/hosts; echo {} > /etc/hostname
             echo {} > /etc/nvme/hostnqn; echo 00000000-0000-4000-8000-{index:012} > /etc/nvme/hostid
             mount -o ro /dev/vdb /usr/local/bin; ln -sf /usr/local/bin/*ringfence* /usr/sbin
             systemctl start dbus",
            guest.name,
            nqn(guest)
        ))?;
        self.say(&format!("{} has booted", self.guests[index].name));
        Ok(())
    }

    /// Cuts a guest's power if it still runs, and boots it with the same root file system.
    pub fn reboot(&mut self, index: usize) -> Result<()> {
        self.guests[index].kill()?;
        self.guests[index] = self.start(&self.computers[index])?;
        self.finish_boot(index)
    }

    /// Prints the progress of the scenario.
    pub fn say(&self, text: &str) {
        println!("{:4} s  {text}", self.began.elapsed().as_secs());
    }

    /// Runs a script that must succeed on all guests at once, and returns their outputs.
    pub fn each(&mut self, script: &str) -> Result<Vec<String>> {
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(
                self.guests
                    .iter_mut()
                    .map(|it| scope.spawn(|| it.ok(script))),
            );
            threads
                .into_iter()
                .map(|it| it.join().ok().context("a thread has panicked")?)
                .collect()
        })
    }

    /// The active server.
    pub fn active(&self) -> Result<&Ringfence> {
        eventually("an active server", || {
            let mut servers = self.pool.servers.into_iter();
            let active = servers.find(|it| matches!(self.pool.serves(*it), Ok(true)));
            Ok(&self.pool.computers[active.context("no server is active")?])
        })
    }

    /// Creates a volume, and grants it to both names of each guest.
    pub fn volume(&self, name: &str, size: &str) -> Result<()> {
        let active = self.active()?;
        active.cli_ok(&["volume", "create", name, "--size", size])?;
        for guest in &self.guests {
            active.cli_ok(&["grant", name, &guest.initiator, "rw"])?;
            active.cli_ok(&["grant", name, &nqn(guest), "rw"])?;
        }
        Ok(())
    }

    /// The multipath device that `volume connection` shows for Debian.
    pub fn map(&self, volume: &str) -> Result<String> {
        self.device(volume, "/iscsi/multipath_devices/1")
    }

    /// The NVMe device that `volume connection` shows.
    pub fn namespace(&self, volume: &str) -> Result<String> {
        self.device(volume, "/nvme/device")
    }

    fn device(&self, volume: &str, pointer: &str) -> Result<String> {
        let connection = self.active()?.cli_json(&["volume", "connection", volume])?;
        let device = connection.pointer(pointer).and_then(Value::as_str);
        Ok(device
            .with_context(|| format!("{pointer} in {connection}"))?
            .to_owned())
    }

    /// Follows `multipath.md` in a guest that has just booted, and waits for both paths of each volume.
    pub fn connect(&mut self, index: usize, volumes: &[&str]) -> Result<()> {
        self.guests[index].ok(&format!(
            "echo '{}' > /etc/multipath.conf && echo '{}' >> /etc/iscsi/iscsid.conf && systemctl start multipathd && {}",
            file_of_guide("/etc/multipath.conf")?,
            file_of_guide("/etc/iscsi/iscsid.conf")?,
            commands(&self.pool, volumes[0], "iscsiadm")?
        ))?;
        volumes
            .iter()
            .try_for_each(|volume| self.wait_for_map(index, volume))
    }

    /// Waits until the multipath device of a volume has two working paths.
    pub fn wait_for_map(&mut self, index: usize, volume: &str) -> Result<()> {
        let map = self.map(volume)?;
        let has_both = format!(
            "sleep 1; [ -b {map} ] && [ $(dmsetup status {map} | grep -o ':[0-9]* A ' | wc -l) = 2 ]"
        );
        self.guests[index].wait_until(
            &has_both,
            60,
            "multipath -ll; ls /dev/disk/by-id; dmesg | tail",
        )
    }

    /// Connects a guest to both servers over NVMe/TCP, and waits for the volumes.
    pub fn connect_nvme(&mut self, index: usize, volumes: &[&str]) -> Result<()> {
        let connect = commands(&self.pool, volumes[0], "nvme")?;
        self.guests[index].ok(&format!("modprobe nvme-tcp && {connect}"))?;
        for volume in volumes {
            let namespace = self.namespace(volume)?;
            self.guests[index].wait_for_path(&namespace)?;
        }
        Ok(())
    }

    /// The exit code of `ringfence node check` in a guest, and its list of disks.
    pub fn check(&mut self, index: usize) -> Result<(i32, Value)> {
        let answer = self.guests[index].run("ringfence node check --json")?;
        // The message of a failure follows the report.
        let report = serde_json::Deserializer::from_str(&answer.text)
            .into_iter::<Value>()
            .next();
        let mut report = report.and_then(Result::ok).context(answer.text)?;
        Ok((answer.code, report["disks"].take()))
    }

    /// `ringfence node check` accepts a guest, and says without a condition that it survives a failover.
    pub fn passes_check(&mut self, index: usize) -> Result<()> {
        let (code, disks) = self.check(index)?;
        ensure!(
            code == 0 && items(&disks).all(|it| it["survives_failover"] == "yes"),
            "node check does not accept {}: {disks:#}",
            self.guests[index].name
        );
        Ok(())
    }

    /// Waits until a guest passes the check. Its paths return some time after their server.
    pub fn wait_for_check(&mut self, index: usize) -> Result<()> {
        poll(
            "node check to pass",
            PATIENCE,
            Duration::from_secs(5),
            || self.passes_check(index),
        )?;
        // A path whose commands hang recovers in the end, and only this message is left of it.
        self.guests[index]
            .fails("dmesg | grep 'Device offlined'")
            .map(drop)
    }

    /// Writes the first block of a volume through each server. Returns how many of the two writes had no reservation conflict.
    pub fn writable_paths(&mut self, index: usize, volume: &str) -> Result<usize> {
        let connection = self.active()?.cli_json(&["volume", "connection", volume])?;
        let mut writable = 0;
        for server in self.pool.servers {
            let (portal, lun) = (
                self.pool.network.server_portal(server),
                &connection["iscsi"]["lun"],
            );
            let path = format!("/dev/disk/by-path/ip-{portal}-iscsi-{TARGET}-lun-{lun}");
            self.guests[index].wait_for_path(&path)?;
            let answer = self.guests[index].run(&format!(
                "dd if=/dev/zero of={path} bs=4k count=1 oflag=direct"
            ))?;
            // Linux reports a reservation conflict as EBADE.
            ensure!(
                answer.code == 0 || answer.text.contains("Invalid exchange"),
                "{}",
                answer.text
            );
            writable += usize::from(answer.code == 0);
        }
        Ok(writable)
    }

    /// `ringfence node check` refuses a guest with this finding. Returns the correction that it prints.
    pub fn fails_check(&mut self, index: usize, finding: &str) -> Result<String> {
        self.correction(index, 1, finding)
    }

    /// `ringfence node check` has this exit code and this finding. Returns the correction that it prints.
    pub fn correction(&mut self, index: usize, expected: i32, finding: &str) -> Result<String> {
        let (code, disks) = self.check(index)?;
        let mut findings = items(&disks).flat_map(|it| items(&it["findings"]));
        let found = findings.find(|it| code == expected && it["code"] == finding);
        let correction = found.and_then(|it| it["correction"].as_str());
        let correction = correction.with_context(|| {
            format!("node check should report {finding}, but exits with {code}: {disks:#}")
        })?;
        Ok(correction.to_owned())
    }

    /// Cuts a guest off from the other guests, or ends the cut. It still reaches the storage.
    pub fn split(&self, index: usize, is_cut: bool) -> Result<()> {
        self.pool
            .network
            .hub()
            .set_cluster_link(self.computers[index].number, !is_cut)
    }

    /// The active server loses power and its write cache. `meanwhile` runs when the other one serves. Then the first returns as
    /// the standby, and the pool becomes healthy.
    pub fn fail_over<T>(&mut self, meanwhile: impl FnOnce(&mut Scene) -> Result<T>) -> Result<T> {
        let roles = self.pool.wait_until_well()?;
        self.pool.lose_power(&[roles.active], || UNFLUSHED_MS)?;
        self.say(&format!("server {} has lost power", NAMES[roles.active]));
        self.pool.wait_until_serving(roles.standby)?;
        self.say(&format!("server {} is active", NAMES[roles.standby]));
        let result = meanwhile(self)?;
        self.pool.power_on(roles.active)?;
        self.pool.wait_until_well()?;
        self.say("the pool is healthy again");
        Ok(result)
    }
}

/// Steps 2 to 4 of `start.md`, without the pool address.
pub fn pool(context: &Context, name: &str) -> Result<Lab> {
    let disks = Arc::new(Disks::mount(&context.folder("disks")?)?);
    let mut lab = Lab::switched_off(context, name)?;
    (lab.has_nvme, lab.disks) = (true, Some(Arc::clone(&disks)));
    (0..3).try_for_each(|computer| lab.start_computer(computer))?;
    let add = |name, prefix, server| {
        let path = format!("{prefix}{}", disks.plug(server, DISK_MIB)?.display());
        lab.computers[0].cli_ok(&["device", "add", name, &path])
    };
    add("a1", "", 0)?;
    lab.join(0, 1, &[])?;
    lab.join(0, 2, &["--witness"])?;
    add("b1", "b:", 1)?;
    lab.wait_until_well()?;
    Ok(lab)
}

/// A file system with the programs for guests. Unlike an archive, it costs a guest only the pages that it uses.
fn programs(ringfence: &Path, folder: &Path) -> Result<GuestDisk> {
    let (files, image) = (folder.join("files"), folder.join("programs.ext4"));
    std::fs::create_dir(&files)?;
    let agent = ringfence.with_file_name("fence_ringfence");
    for (name, program) in [("ringfence", ringfence), ("fence_ringfence", &agent)] {
        run(command("strip", ["-o"]).arg(files.join(name)).arg(program))?;
    }
    write_program(
        &files.join("ringfence-node"),
        "#!/bin/sh\nexec ringfence node \"$@\"\n",
    )?;
    run(command("mke2fs", ["-q", "-t", "ext4", "-d"])
        .args([&files, &image])
        .arg("1G"))?;
    Ok(GuestDisk::Archive(image))
}
