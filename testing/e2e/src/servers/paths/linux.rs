//! Linux guests behind a router, set up as `docs/operators/multipath.md` says. During each fault one writes over iSCSI, and the
//! other over NVMe. At the end the second one fences the first with `fence_mpath`.
//!
//! Both guests must prefer the direct path after each failover.

use anyhow::{Context as _, Result, ensure};
use tools::guest_image::Image;

use super::super::lab::{Lab, NAMES};
use crate::context::Context;
use crate::guests::multipath;
use crate::vm::accelerator;
use crate::vm::guest::Guest;
use crate::vm::writer::{Pauses, Writer};

const GUIDE: &str = include_str!("../../../../../docs/operators/multipath.md");

/// The file whose first line in the guide is `first`.
pub fn file_of_guide(first: &str) -> Result<String> {
    let (_, rest) = GUIDE
        .split_once(&format!("    # {first}\n"))
        .with_context(|| format!("{first} in the guide"))?;
    Ok(rest
        .lines()
        .take_while(|line| !line.is_empty())
        .flat_map(|line| [line.trim_start(), "\n"])
        .collect())
}

/// The commands of `volume connection` that begin with `program`.
pub fn commands(lab: &Lab, volume: &str, program: &str) -> Result<String> {
    let text = lab.computers[0].cli_ok(&["volume", "connection", volume])?;
    let lines = Vec::from_iter(
        text.lines()
            .map(str::trim)
            .filter(|line| line.starts_with(program)),
    );
    ensure!(lines.len() > 1, "no commands for two paths in:\n{text}");
    Ok(lines.join(" && "))
}

fn boot(context: &Context, lab: &Lab, number: u8) -> Result<Guest> {
    let (image, folder) = (
        Image::obtain()?.with_newest_kernel(),
        context.folder(&format!("guest{number}"))?,
    );
    let (seat, router) = lab.network.routed_seat(number, &NAMES[..2])?;
    let mut guest = Guest::start(
        &image,
        accelerator::choose(&image, &folder),
        lab.network.hub(),
        &seat,
        number,
        &folder,
        &[],
    )?;
    guest.wait_ready()?;
    guest.ok(&format!("ip route add 10.79.0.0/24 via {router}"))?;
    Ok(guest)
}

/// Logs in to both servers, registers `key` with `fence_mpath`, and returns the multipath device.
fn join_cluster(lab: &Lab, guest: &mut Guest, key: u8) -> Result<String> {
    guest.put(
        "/etc/multipath.conf",
        "644",
        &file_of_guide("/etc/multipath.conf")?.replace("user_friendly_names yes", ""),
    )?;
    guest.ok(&format!(
        "modprobe scsi_dh_alua; cat >> /etc/iscsi/iscsid.conf << 'END'\n{}END",
        file_of_guide("/etc/iscsi/iscsid.conf")?
    ))?;
    guest.ok(&commands(lab, "shared", "iscsiadm")?)?;
    let path = |server| {
        format!(
            "/dev/disk/by-path/ip-{}-iscsi-{}-lun-0",
            lab.network.server_portal(server),
            crate::shared_disks::guest::TARGET
        )
    };
    (0..2).try_for_each(|server| guest.wait_for_path(&path(server)))?;
    let map = multipath::assemble(guest, &path(0))?;
    guest.ok(&format!("fence_mpath -o on -d {map} -n {key}"))?;
    Ok(map)
}

/// Both protocols have found out that the server with this number is the active one.
fn prefers(lab: &Lab, [scsi, nvme]: &mut [Guest; 2], map: &str, server: usize) -> Result<()> {
    let (name, address) = (
        map.trim_start_matches("/dev/mapper/"),
        lab.network.server_address(server, "front"),
    );
    let paths = format!("multipathd show paths format '%w %a %n %p %T %d' | grep {name}");
    let disk = format!("$(basename $(readlink /dev/disk/by-path/ip-{address}:*-lun-0))");
    scsi.wait_until(
        &format!("{paths} | grep -q \" 50 *ready *{disk} *$\" && {paths} | grep -q ' 10 *ready'"),
        60,
        "multipath -ll; dmesg | tail",
    )?;
    let state = |state: &str| {
        format!(
            "grep -lx {state} /sys/class/nvme/*/nvme*c*n2/ana_state | xargs -r dirname | xargs -r dirname"
        )
    };
    let is_right = format!(
        "grep -q traddr={address}, $({})/address && [ -n \"$({})\" ]",
        state("optimized"),
        state("non-optimized")
    );
    nvme.wait_until(
        &is_right,
        60,
        "grep . /sys/class/nvme/*/nvme*/ana_state /sys/class/nvme/*/address; dmesg | tail",
    )
}

/// Reports the pauses of both guests.
///
/// # Errors
/// A guest had an I/O error or read old data, a key is lost, or a fence has left a path open.
pub fn run(context: &Context) -> Result<String> {
    let mut lab = Lab::with_paths(context, "multipath")?;
    let mut guests = [boot(context, &lab, 1)?, boot(context, &lab, 2)?];
    let map = join_cluster(&lab, &mut guests[0], 1)?;
    guests[1].ok(&format!(
        "modprobe nvme-tcp && {}",
        commands(&lab, "fenced", "nvme")?
    ))?;
    let connection = lab.computers[0].cli_json(&["volume", "connection", "fenced"])?;
    let namespace = connection["nvme"]["device"]
        .as_str()
        .context("a device")?
        .to_owned();
    guests[1].wait_for_path(&namespace)?;
    guests[1].ok(&format!("nvme resv-register {namespace} --nrkey=7 --rrega=0 && nvme resv-acquire {namespace} --crkey=7 --rtype=2 --racqa=0"))?;
    let mut writers = [
        Writer::start(&mut guests[0], &map)?,
        Writer::start(&mut guests[1], &namespace)?,
    ];
    let keys = |lab: &Lab| anyhow::Ok([lab.keys_of("shared")?, lab.keys_of("fenced")?]);
    let (before, mut pauses) = (keys(&lab)?, [Pauses::default(), Pauses::default()]);
    for (role, blow) in super::faults().repeat(context.rounds.unwrap_or(1) as usize) {
        let mut one = || {
            prefers(&lab, &mut guests, &map, lab.wait_until_well()?.active)?;
            let mut ask = || {
                anyhow::Ok([
                    writers[0].longest_pause(&mut guests[0])?,
                    writers[1].longest_pause(&mut guests[1])?,
                ])
            };
            ask()?;
            let longest = lab.strike((role, blow), &mut ask)?;
            ask()?;
            ensure!(
                keys(&lab)? == before,
                "the keys have changed from {before:?} to {:?}",
                keys(&lab)?
            );
            Ok(longest)
        };
        let longest = one().with_context(|| format!("{role} {blow:?}\n{}", lab.logs()))?;
        println!(
            "{role} {blow:?}: pause {:.1} s over iSCSI, {:.1} s over NVMe",
            longest[0], longest[1]
        );
        pauses
            .iter_mut()
            .zip(longest)
            .for_each(|(all, pause)| all.add(format!("{role} {blow:?}"), pause));
    }

    let [victim, survivor] = &mut guests;
    join_cluster(&lab, survivor, 2)?;
    victim.ok("pkill -f writer.py; true")?;
    survivor.ok(&format!("fence_mpath -o off -d {map} -n 1"))?;
    for path in victim
        .ok("ls /dev/disk/by-path/ip-*-lun-0")?
        .split_whitespace()
    {
        ensure!(
            !victim.can_write(path)?,
            "the fenced guest still writes to {path}"
        );
    }
    ensure!(survivor.can_write(&map)?, "the survivor cannot write");
    let [scsi, nvme] = pauses.map(Pauses::report);
    Ok(format!("iSCSI: {scsi}; NVMe: {nvme}"))
}
