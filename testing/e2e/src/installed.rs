//! The packages on a Debian computer with systemd, as somebody meets them who installs, upgrades and removes them: a guest that
//! is storage computer and initiator in one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::context::Context;
use crate::vm::accelerator;
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::Network;
use tools::checkout::{CARGO_LIMIT, cargo};
use tools::guest_image::Image;
use tools::process::{command, run as run_command, run_within};

/// The name of the scenario.
pub const NAME: &str = "packages";
/// Older and newer than any that somebody has.
const VERSIONS: [&str; 2] = ["0.0.1", "0.0.2"];
const DPKG_LIMIT: Duration = Duration::from_secs(120);

/// Installs, makes the first volume, upgrades under I/O, removes and purges.
///
/// # Errors
/// When one of these does something else than [running.md](../../../docs/operators/running.md) promises.
pub fn run(context: &Context) -> Result<()> {
    let folder = context.folder(NAME)?;
    let archive = archive(&folder)?;
    let image = Image::obtain()?.with_systemd();
    let accelerator = accelerator::choose(&image, &folder);
    let network = Network::create()?;
    let seat = network.seat(1)?;
    let disks = [GuestDisk::Archive(archive)];
    let mut guest = Guest::start(&image, accelerator, &network, &seat, 1, &folder, &disks)?;
    guest.wait_ready()?;
    // The image keeps services from starting while it is built; and this disk has one path, which is waited for.
    guest.ok(
        "rm -f /usr/sbin/policy-rc.d; systemctl -q mask --now multipathd.service multipathd.socket; \
         mkdir -p /srv/packages && tar -C /srv/packages -xf /dev/vdb",
    )?;
    copied_by_hand(&mut guest)?;
    first_volume(&mut guest)?;
    upgrade_under_load(&mut guest)?;
    for_guests(&mut guest)?;
    remove_and_purge(&mut guest)
}

/// Both packages in both versions, as a disk for the guest.
fn archive(folder: &Path) -> Result<PathBuf> {
    let tar = folder.join("packages.tar");
    let mut archive = command("tar", ["-cf"]);
    archive.arg(&tar);
    for version in VERSIONS {
        let package = ["xtask", "package", "--profile", "dev", "--version", version];
        let made = run_within(&mut cargo(&package), CARGO_LIMIT)?;
        for deb in made.lines().filter(|line| line.ends_with(".deb")) {
            let deb = Path::new(deb);
            archive.arg("-C").arg(deb.parent().context("a folder")?);
            archive.arg(deb.file_name().context("a file")?);
        }
    }
    run_command(&mut archive)?;
    Ok(tar)
}

/// Installs or removes as apt does, with nobody there to ask.
fn dpkg(guest: &mut Guest, arguments: &str) -> Result<String> {
    let script = format!("cd /srv/packages && DEBIAN_FRONTEND=noninteractive dpkg {arguments}");
    let answer = guest.run_within(&script, DPKG_LIMIT)?;
    ensure!(answer.code == 0, "dpkg {arguments}:\n{}", answer.text);
    Ok(answer.text)
}

fn install(guest: &mut Guest, version: &str) -> Result<String> {
    dpkg(guest, &format!("-i ringfence_{version}_*.deb"))
}

/// What was copied by hand is found and left alone; what is said to remove it does.
fn copied_by_hand(guest: &mut Guest) -> Result<()> {
    guest.ok(
        "printf '#!/bin/sh\\nexec sleep 1d\\n' > /usr/local/bin/ringfence && chmod 755 /usr/local/bin/ringfence && \
         printf '[Service]\\nExecStart=/usr/local/bin/ringfence\\n[Install]\\nWantedBy=multi-user.target\\n' \
         > /etc/systemd/system/ringfence.service && systemctl daemon-reload && systemctl enable --now ringfence",
    )?;
    let said = install(guest, VERSIONS[0])?;
    guest.ok("systemctl show -p ExecStart ringfence | grep /usr/local/bin/ringfence && systemctl is-active ringfence")?;
    let (_, advice) = said
        .split_once("let those of the package take over:")
        .with_context(|| format!("nothing is said of the copies:\n{said}"))?;
    let commands = advice.lines().map(str::trim).filter(|line| {
        line.starts_with("rm /usr/local")
            || line.starts_with("rm /etc")
            || line.starts_with("systemctl ")
    });
    let commands: Vec<&str> = commands.collect();
    ensure!(commands.len() == 4, "not four commands:\n{advice}");
    guest.ok(&commands.join(" && "))?;
    guest.ok("systemctl show -p ExecStart ringfence | grep /usr/bin/ringfence && systemctl is-enabled ringfence")
        .map(drop)
}

fn first_volume(guest: &mut Guest) -> Result<()> {
    guest.wait_until("ringfence status", 20, "journalctl -u ringfence | tail -20")?;
    guest.ok(
        "ringfence device add disk1 /srv/disk1.img --size 200M && ringfence volume create shared --size 64M && \
         ringfence grant shared '*' rw && ls -l /usr/share/bash-completion/completions/ringfence && \
         grep -q RingfenceDown /usr/share/ringfence/prometheus/ringfence.rules.yml && \
         grep -q ringfence_volume /usr/share/ringfence/grafana/ringfence.json",
    )?;
    guest.ok(
        "iscsiadm -m discovery -t sendtargets -p 127.0.0.1 && iscsiadm -m node --login && udevadm settle",
    )?;
    guest.wait_for_path("/dev/disk/by-path/ip-127.0.0.1:3260-iscsi-*-lun-0")
}

/// Writes go on while the daemon is exchanged: none fails.
fn upgrade_under_load(guest: &mut Guest) -> Result<()> {
    guest.ok(
        "disk=$(readlink -f /dev/disk/by-path/ip-127.0.0.1:3260-iscsi-*-lun-0); \
         (until [ -e /tmp/enough ]; do dd if=/dev/urandom of=$disk bs=64k count=4 oflag=direct 2>&1 || break; sleep 0.2; done; \
         [ -e /tmp/enough ] && echo well) > /tmp/load.log 2>&1 &",
    )?;
    let before = guest.ok("systemctl show -p MainPID ringfence")?;
    install(guest, VERSIONS[1])?;
    let after = guest.ok("systemctl show -p MainPID ringfence")?;
    ensure!(before != after, "the old program still serves: {after}");
    guest.wait_until(
        "ringfence session list | grep -q 127.0.0.1",
        60,
        "ringfence status",
    )?;
    guest.wait_for_writes(
        "/dev/disk/by-path/ip-127.0.0.1:3260-iscsi-*-lun-0",
        "tail /tmp/load.log; dmesg | tail",
    )?;
    guest.ok("touch /tmp/enough")?;
    guest.wait_until(
        "grep -q -x well /tmp/load.log",
        60,
        "tail /tmp/load.log; dmesg | tail",
    )
}

/// The other package beside it.
fn for_guests(guest: &mut Guest) -> Result<()> {
    dpkg(guest, &format!("-i ringfence-node_{}_*.deb", VERSIONS[1]))?;
    guest.ok(
        "fence_ringfence -o metadata | grep -q resource-agent && ringfence-node --version && \
         systemctl cat ringfence-node | grep ExecStart=/usr/bin/ringfence-node && ! systemctl is-enabled ringfence-node",
    )
    .map(drop)
}

/// Without an answer the state of a pool stays, and with a yes it goes; the devices stay in any case.
fn remove_and_purge(guest: &mut Guest) -> Result<()> {
    guest.ok("iscsiadm -m node --logout")?;
    dpkg(guest, "-r ringfence")?;
    guest.ok("! systemctl is-active ringfence && [ -e /etc/ringfence/ringfence.env ]")?;
    let kept = dpkg(guest, "-P ringfence")?;
    ensure!(kept.contains("/var/lib/ringfence stays"), "{kept}");
    guest.ok("[ ! -e /etc/ringfence/ringfence.env ] && [ -e /var/lib/ringfence/devices.json ]")?;
    install(guest, VERSIONS[1])?;
    guest.wait_until(
        "ringfence volume list | grep -q shared",
        20,
        "journalctl -u ringfence | tail -20",
    )?;
    guest.ok("echo ringfence ringfence/forget-pool boolean true | debconf-set-selections")?;
    dpkg(guest, "-P ringfence ringfence-node")?;
    guest
        .ok("[ ! -e /var/lib/ringfence ] && [ ! -e /etc/ringfence ] && [ -s /srv/disk1.img ]")
        .map(drop)
}
