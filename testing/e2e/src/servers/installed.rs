//! Three Debian machines with systemd install the package, and run the commands of `docs/operators/servers.md` as they stand
//! there. The witness is also the initiator. Before that, the same machines serve a disk with DRBD under LIO, for comparison.

mod client;
mod drbd;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tools::checkout::{CARGO_LIMIT, cargo};
use tools::guest_image::Image;
use tools::process::{command, run as run_command, run_within};

use self::client::Client;
use crate::context::Context;
use crate::vm::accelerator;
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::{Network, Seat};
use crate::vm::writer::Writer;

const GUIDE: &str = include_str!("../../../../docs/operators/servers.md");
/// The guide's names of the machines.
const NAMES: [&str; 3] = ["a", "b", "c"];
const POOL_ADDRESS: &str = "10.0.1.100";
/// The guide's name of an initiator.
const INITIATOR: &str = "iqn.2026-11.org.example:node1";
/// The servers' disks are sparse. They hold the guide's volume of 20 GiB.
const DISK_BYTES: u64 = 21 << 30;
const LIMIT: Duration = Duration::from_secs(120);
const CLUE: &str = "ringfence health; ringfence machine list; journalctl -u ringfence | tail -n 40";

/// Reports the write rates of both products, and what a failover does to a reservation.
///
/// # Errors
/// A command of the guide fails, or ringfence loses a write or a reservation.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("servers-installed")?;
    let package = package(&folder)?;
    let network = Network::create()?;
    let mut machines = boot(&network, &folder, &package)?;
    let drbd = drbd::measure(&mut machines).context("DRBD under LIO")?;
    println!("{drbd}");
    let ringfence = follow_guide(&mut machines).and_then(|()| measure(&mut machines));
    let ringfence = ringfence.with_context(|| {
        let said = |machine: &mut Guest| {
            machine
                .run(CLUE)
                .map_or_else(|error| error.to_string(), |it| it.text)
        };
        machines.iter_mut().map(said).collect::<Vec<_>>().join("\n")
    })?;
    Ok(format!("{ringfence}; {drbd}"))
}

/// The package as it is shipped. An unoptimized program encrypts too slowly for an emulated processor.
fn package(folder: &Path) -> Result<PathBuf> {
    let made = run_within(&mut cargo(&["xtask", "package"]), CARGO_LIMIT)?;
    let deb = made
        .lines()
        .find(|line| line.contains("/ringfence_") && line.ends_with(".deb"));
    std::fs::copy(
        deb.context("the package ringfence")?,
        folder.join("ringfence.deb"),
    )?;
    let tar = folder.join("package.tar");
    run_command(
        command("tar", ["-cf"])
            .arg(&tar)
            .arg("-C")
            .arg(folder)
            .arg("ringfence.deb"),
    )?;
    Ok(tar)
}

/// The machines, with the guide's names and network. Each has the package at `/dev/vdb`. Each server has a disk for ringfence and
/// one for DRBD.
fn boot(network: &Network, folder: &Path, package: &Path) -> Result<[Guest; 3]> {
    let image = Image::obtain()?.with_systemd();
    let accelerator = accelerator::choose(&image, folder);
    network.add_cluster()?;
    let mut machines = Vec::new();
    for (number, name) in (1..).zip(NAMES) {
        let mut disks = vec![GuestDisk::Archive(package.to_owned())];
        if name != "c" {
            for (disk, size_bytes) in [("pool", DISK_BYTES), ("drbd", drbd::DISK_BYTES)] {
                let path = folder.join(format!("{name}-{disk}.img"));
                std::fs::File::create(&path)?.set_len(size_bytes)?;
                disks.push(GuestDisk::Raw(path));
            }
        }
        let mut seat = network.join_cluster(number, Seat::default())?;
        seat.addresses = vec![format!("10.0.1.{}/24", 10 + number)];
        machines.push(Guest::start(
            &image,
            accelerator,
            network,
            &seat,
            number,
            folder,
            &disks,
        )?);
    }
    for (machine, name) in machines.iter_mut().zip(NAMES) {
        machine.wait_ready()?;
        // The image keeps services from starting while it is built, and multipath would take the disks.
        machine.ok(&format!(
            "set -e; hostname {name}; rm -f /usr/sbin/policy-rc.d; systemctl -q mask --now multipathd.service multipathd.socket; \
             mkdir -p /dev/disk/by-id; [ ! -b /dev/vdc ] || ln -s /dev/vdc /dev/disk/by-id/nvme-{}",
            name.to_uppercase()
        ))?;
    }
    machines.try_into().ok().context("three machines")
}

/// The lines of the guide's first block of commands, each with the number of its machine.
fn commands() -> Vec<(usize, &'static str)> {
    let parse = |line: &'static str| {
        let (command, name) = line.split_once("# on ")?;
        Some((NAMES.iter().position(|it| *it == name)?, command.trim()))
    };
    let block = GUIDE.split("```").nth(1).unwrap_or_default();
    block.lines().filter_map(parse).collect()
}

fn run_long(machine: &mut Guest, script: &str) -> Result<String> {
    let answer = machine.run_within(script, LIMIT)?;
    ensure!(
        answer.code == 0,
        "on {}: {script}\n{}",
        machine.name,
        answer.text
    );
    Ok(answer.text)
}

fn follow_guide(machines: &mut [Guest; 3]) -> Result<()> {
    for machine in machines.iter_mut() {
        run_long(
            machine,
            "tar -C /srv -xf /dev/vdb && DEBIAN_FRONTEND=noninteractive dpkg -i /srv/ringfence.deb",
        )?;
    }
    let mut printed = String::new();
    for (machine, line) in commands() {
        let line = match line.strip_suffix("...") {
            Some(start) => printed
                .lines()
                .map(str::trim)
                .find(|it| it.starts_with(start))
                .with_context(|| format!("no line to paste: {printed}"))?,
            None => line,
        };
        println!("{}# {line:.60}", NAMES[machine]);
        printed = run_long(&mut machines[machine], line)?;
    }
    wait_until_protected(&mut machines[0])?;
    let grant = GUIDE
        .lines()
        .find(|line| line.starts_with("ringfence grant"));
    machines[0]
        .ok(grant.context("the guide's grant")?)
        .map(drop)
}

fn wait_until_protected(server: &mut Guest) -> Result<()> {
    // Each look costs an emulated processor much.
    server.wait_until("ringfence health || ! sleep 2", 60, CLUE)
}

/// Measures the volume. Then the serving head is stopped, and after its return the other server loses power.
fn measure([a, b, c]: &mut [Guest; 3]) -> Result<String> {
    let client = Client::log_in(c, POOL_ADDRESS)?;
    let rates = client.write_rates(c)?;
    println!("ringfence: {rates}");
    let reserved = client.reserve(c)?;
    let mut writer = Writer::start(c, &client.disk)?;
    let mut continues = |c: &mut Guest, fault: &str| -> Result<()> {
        let found = client.reservation(c)?;
        ensure!(
            found == reserved,
            "{fault}: the reservation was {reserved}, and is {found}"
        );
        println!("{fault}: a pause of {:.1} s", writer.longest_pause(c)?);
        Ok(())
    };
    wait_until_protected(a)?;
    run_long(a, "systemctl stop ringfence")?;
    continues(c, "a was stopped")?;
    run_long(a, "systemctl start ringfence")?;
    wait_until_protected(b)?;
    b.kill()?;
    continues(c, "b lost power")?;
    Ok(format!(
        "ringfence: {rates}, the reservation is kept at the loss of each server"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_has_eight_commands_with_the_names_of_this_test() {
        let commands = commands();
        assert_eq!(commands.len(), 8, "{commands:?}");
        assert!(
            commands
                .iter()
                .any(|(_, line)| line.ends_with(POOL_ADDRESS))
        );
        assert!(GUIDE.contains(&format!("ringfence grant shared {INITIATOR} rw")));
    }
}
