//! Debian computers with systemd run the commands of `docs/operators/start.md` as they stand there. The witness is also the first
//! guest. Another step compares the same computers with DRBD under LIO.
//!
//! The computers install the package of this checkout, or the one in `RINGFENCE_PACKAGE`. One server is stopped, and later the
//! other loses power.

mod client;
mod drbd;
pub mod hypervisors;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tools::checkout::{CARGO_LIMIT, cargo};
use tools::guest_image::Image;
use tools::process::{command, run as run_command, run_within};

use self::client::Client;
use super::first_page::page::{
    self, DISK_MIB, GUESTS, POOL_ADDRESS, SERVERS, WORKSTATION, disk_of,
};
use super::first_page::reader::{Computers, Reader};
use crate::context::Context;
use crate::vm::accelerator;
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::{Network, Seat};
use crate::vm::writer::Writer;

/// The host names. The page's `guest1` is `c`.
const NAMES: [&str; 4] = ["a", "b", "c", GUESTS[1]];
/// Names a `.deb` to test instead of building one.
const PACKAGE: &str = "RINGFENCE_PACKAGE";
const LIMIT: Duration = Duration::from_secs(120);
const CLUE: &str = "ringfence health; ringfence server list; journalctl -u ringfence | tail -n 40";

/// Follows the first page, and then takes each server away.
///
/// # Errors
/// A command of the page fails, or ringfence loses a write or a reservation.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("servers-installed")?;
    let package = package(&folder)?;
    let network = Network::create()?;
    let mut computers = boot(&network, &folder, &package)?;
    let followed =
        follow_first_page(&mut computers, "").and_then(|()| lose_servers(&mut computers));
    followed.with_context(|| clues(&mut computers))
}

/// Reports the write rates of ringfence and of DRBD, and what a failover does to a reservation. Neither has encryption or
/// checksums.
///
/// # Errors
/// One of the two cannot be set up.
pub fn compare(context: &Context) -> Result<String> {
    let folder = context.folder("servers-drbd")?;
    let package = package(&folder)?;
    let network = Network::create()?;
    let mut computers = boot(&network, &folder, &package)?;
    let drbd = drbd::measure(&mut computers).context("DRBD under LIO")?;
    println!("{drbd}");
    let rates = follow_first_page(&mut computers, " --no-encryption").and_then(|()| {
        run_long(
            &mut computers[0],
            "ringfence volume set shared --checksums off",
        )?;
        let guest = &mut computers[2];
        let rates = Client::at(guest, POOL_ADDRESS)?.write_rates(guest)?;
        println!("ringfence: {rates}");
        Ok(format!("{rates}, {}", lose_servers(&mut computers)?))
    });
    Ok(format!(
        "ringfence: {}; {drbd}",
        rates.with_context(|| clues(&mut computers))?
    ))
}

fn clues(computers: &mut [Guest]) -> String {
    let said = |computer: &mut Guest| {
        computer
            .run(CLUE)
            .map_or_else(|error| error.to_string(), |it| it.text)
    };
    computers
        .iter_mut()
        .map(said)
        .collect::<Vec<_>>()
        .join("\n")
}

/// The package as it is shipped. An unoptimized program encrypts too slowly for an emulated processor.
fn build_package() -> Result<PathBuf> {
    let made = run_within(&mut cargo(&["xtask", "package"]), CARGO_LIMIT)?;
    let deb = made
        .lines()
        .find(|line| line.contains("/ringfence_") && line.ends_with(".deb"));
    Ok(deb.context("the package ringfence")?.into())
}

/// An archive with the package.
fn package(folder: &Path) -> Result<PathBuf> {
    let deb = std::env::var_os(PACKAGE).map_or_else(build_package, |path| Ok(path.into()))?;
    std::fs::copy(deb, folder.join("ringfence_test.deb"))?;
    let tar = folder.join("package.tar");
    run_command(
        command("tar", ["-cf"])
            .arg(&tar)
            .arg("-C")
            .arg(folder)
            .arg("ringfence_test.deb"),
    )?;
    Ok(tar)
}

/// The computers, with the page's names and network. Each has the package in `/srv`. Each server has a disk for ringfence and
/// one for DRBD.
fn boot(network: &Network, folder: &Path, package: &Path) -> Result<[Guest; 4]> {
    let image = Image::obtain()?.with_systemd();
    let accelerator = accelerator::choose(&image, folder);
    network.add_cluster()?;
    let mut computers = Vec::new();
    for (number, name) in (1..).zip(NAMES) {
        let mut disks = vec![GuestDisk::Archive(package.to_owned())];
        if SERVERS[..2].contains(&name) {
            for (disk, size_bytes) in [("pool", DISK_MIB << 20), ("drbd", drbd::DISK_BYTES)] {
                let path = folder.join(format!("{name}-{disk}.img"));
                std::fs::File::create(&path)?.set_len(size_bytes)?;
                disks.push(GuestDisk::Raw(path));
            }
        }
        let mut seat = network.join_cluster(number, Seat::default())?;
        seat.addresses = vec![format!("10.0.1.{}/24", 10 + number)];
        computers.push(Guest::start(
            &image,
            accelerator,
            network,
            &seat,
            number,
            folder,
            &disks,
        )?);
    }
    for (computer, name) in computers.iter_mut().zip(NAMES) {
        computer.wait_ready()?;
        // The image keeps services from starting while it is built, and multipath would take the disks.
        computer.ok(&format!(
            "set -e; hostname {name}; rm -f /usr/sbin/policy-rc.d; systemctl -q mask --now multipathd.service multipathd.socket; \
             tar -C /srv -xf /dev/vdb; mkdir -p /dev/disk/by-id; [ ! -b /dev/vdc ] || ln -s /dev/vdc {}",
            disk_of(name)
        ))?;
    }
    computers.try_into().ok().context("four computers")
}

fn run_long(computer: &mut Guest, script: &str) -> Result<String> {
    let answer = computer.run_within(script, LIMIT)?;
    ensure!(
        answer.code == 0,
        "on {}: {script}\n{}",
        computer.name,
        answer.text
    );
    Ok(answer.text)
}

/// A shell on each computer.
struct Shells<'a> {
    computers: &'a mut [Guest],
    /// Each command has a new shell, so it repeats the assignment of `DISK`.
    assignments: [String; 4],
    /// What is appended to the invitation of the second server.
    invite_options: &'a str,
}

impl Computers for Shells<'_> {
    fn run(&mut self, computer: &str, command: &str) -> Result<(bool, String)> {
        let name = if computer == GUESTS[0] { "c" } else { computer };
        let number = NAMES.iter().position(|it| *it == name);
        let number = number.with_context(|| format!("no computer is called {computer}"))?;
        let (guest, assignment) = (&mut self.computers[number], &mut self.assignments[number]);
        if command.starts_with("DISK=") {
            // A reader types more slowly than udev makes the link.
            guest.wait_for_path("/dev/disk/by-path/*-lun-0")?;
            command.clone_into(assignment);
        }
        let options = if command == "ringfence server invite" {
            self.invite_options
        } else {
            ""
        };
        let answer =
            guest.run_within(&format!("cd /srv\n{assignment}\n{command}{options}"), LIMIT)?;
        Ok((answer.code == 0, answer.text))
    }
}

/// Runs every command but the tunnel for the browser.
fn follow_first_page(computers: &mut [Guest; 4], invite_options: &str) -> Result<()> {
    let mut shells = Shells {
        computers,
        assignments: Default::default(),
        invite_options,
    };
    let mut reader = Reader::default();
    let steps = page::steps(page::TEXT)?;
    let lines = steps.iter().flat_map(|step| &step.lines);
    lines
        .filter(|line| line.computer != WORKSTATION)
        .try_for_each(|line| reader.follow(&mut shells, *line))?;
    // The page ends with a switch.
    wait_until_protected(&mut computers[0])
}

fn wait_until_protected(server: &mut Guest) -> Result<()> {
    // Each look costs an emulated processor much.
    server.wait_until("ringfence health || ! sleep 2", 60, CLUE)
}

/// The active server is stopped, and after its return the other server loses power.
fn lose_servers([a, b, c, _]: &mut [Guest; 4]) -> Result<String> {
    let client = Client::at(c, POOL_ADDRESS)?;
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
    Ok("the reservation is kept at the loss of each server".to_owned())
}
