//! `ringfence node check` refuses a guest with Debian's defaults. The guest then does only what the printed corrections say.
//! When the check accepts it, fio must write and verify over both protocols while each server loses power.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::lab::Scene;
use crate::context::Context;
use crate::servers::lab::items;
use crate::servers::paths::linux::commands;

const FIO: &str = "fio --output-format=json --thread --direct=1 --ioengine=libaio --iodepth=4 --rw=randwrite --bs=4k \
                   --verify=crc32c --verify_fatal=1";

/// Reports what fio has verified.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "check", 1, |scene| {
        let (active, guest) = (scene.active()?, &scene.guests[0]);
        for (volume, name) in [
            ("scsi", &guest.initiator),
            ("nvme", &super::lab::nqn(guest)),
        ] {
            active.cli_ok(&["volume", "create", volume, "--size", "32M"])?;
            active.cli_ok(&["grant", volume, name, "rw"])?;
        }
        correct_iscsi(scene)?;
        correct_nvme(scene)?;
        let (code, disks) = scene.check(0)?;
        let is_right =
            |it: &&Value| it["survives_failover"] == "yes" && it["can_be_fenced"] == "yes";
        ensure!(
            code == 0 && items(&disks).filter(is_right).count() == 2,
            "{disks:#}"
        );
        let verified = verify_through_failovers(scene)?;
        use_both_protocols(scene)?;
        Ok(verified)
    })
}

/// The parts of a correction that are in quotes.
fn quoted(correction: &str) -> impl Iterator<Item = &str> {
    correction.split('\'').skip(1).step_by(2)
}

/// Expects a finding, adds the setting of its correction to `multipath.conf`, and runs its commands.
fn correct_multipath(scene: &mut Scene, finding: &str) -> Result<()> {
    let (correction, map) = (scene.fails_check(0, finding)?, scene.map("scsi")?);
    scene.say(&format!("{finding}: {correction}"));
    let (guest, mut parts) = (&mut scene.guests[0], quoted(&correction));
    let setting = parts.next().context("the correction has no setting")?;
    guest.ok(&format!("sed -i '1a {setting}' /etc/multipath.conf"))?;
    for command in parts {
        guest.ok(&command.replace("KEY", &format!("1 {map}")))?;
        guest.wait_until(
            "sleep 2; multipathd show daemon | grep -q 'idle$'",
            10,
            "multipathd show daemon",
        )?;
    }
    scene.wait_for_map(0, "scsi")
}

fn correct_iscsi(scene: &mut Scene) -> Result<()> {
    let login = commands(&scene.pool, "scsi", "iscsiadm")?;
    let guest = &mut scene.guests[0];
    guest.ok(&format!(
        "echo 'defaults {{\n}}' > /etc/multipath.conf && systemctl start multipathd && {login}"
    ))?;
    guest.wait_for_path("/dev/sda")?;
    guest.wait_for_path("/dev/sdb")?;
    correct_multipath(scene, "path-not-joined")?;
    correct_multipath(scene, "gives-up-early")?;
    scene.passes_check(0)?;

    let guest = &mut scene.guests[0];
    guest.ok("sg_persist --out --register --param-sark=1 /dev/sda && sg_persist --out --reserve --param-rk=1 --prout-type=5 /dev/sda")?;
    ensure!(
        !guest.can_write("/dev/sdb")?,
        "a path without a key can write"
    );
    correct_multipath(scene, "path-without-key")?;
    scene.passes_check(0)?;

    // A program that only reads a path, as udev does, is accepted.
    scene.guests[0].ok("sleep 600 7</dev/sda >/dev/null 2>&1 &")?;
    scene.passes_check(0)?;
    let writer = scene.guests[0].ok("sleep 600 7<>/dev/sda >/dev/null 2>&1 & echo $!")?;
    scene.fails_check(0, "path-used-directly")?;
    scene.guests[0].ok(&format!("kill {writer}"))?;

    scene.guests[0].ok("multipathd fail path sdb")?;
    let correction = scene.fails_check(0, "path-down")?;
    scene.guests[0].ok(&format!("{} sdb", String::from_iter(quoted(&correction))))?;
    scene.wait_for_check(0)
}

fn correct_nvme(scene: &mut Scene) -> Result<()> {
    let (connect, namespace) = (
        commands(&scene.pool, "nvme", "nvme")?,
        scene.namespace("nvme")?,
    );
    let connect_with = |scene: &mut Scene, option: &str| {
        let connect = connect.replace("--ctrl-loss-tmo -1", option);
        scene.guests[0].ok(&format!(
            "modprobe nvme-tcp && nvme disconnect-all && {connect}"
        ))?;
        scene.guests[0].wait_for_path(&namespace)
    };
    connect_with(scene, "--ctrl-loss-tmo 2")?;
    let correction = scene.fails_check(0, "gives-up-early")?;
    connect_with(
        scene,
        quoted(&correction)
            .next()
            .context("the correction has no option")?,
    )?;
    let reserve = format!(
        "nvme resv-register {namespace} --nrkey=1 --rrega=0 && nvme resv-acquire {namespace} --crkey=1 --rtype=3 --racqa=0"
    );
    scene.guests[0].ok(&reserve)?;
    let correction = scene.correction(0, 0, "keys-not-persistent")?;
    let command = String::from_iter(quoted(&correction)).replace("VOLUME", "nvme");
    scene
        .active()?
        .cli_ok(&Vec::from_iter(command.split(' ').skip(1)))
        .map(drop)
}

/// The guest also reaches its iSCSI volume over NVMe, first with another key and then with the same.
fn use_both_protocols(scene: &mut Scene) -> Result<()> {
    let (nqn, namespace) = (super::lab::nqn(&scene.guests[0]), scene.namespace("scsi")?);
    scene.active()?.cli_ok(&["grant", "scsi", &nqn, "rw"])?;
    scene.guests[0].wait_for_path(&namespace)?;
    scene.guests[0].ok(&format!(
        "nvme resv-register {namespace} --nrkey=2 --rrega=0"
    ))?;
    scene.fails_check(0, "different-keys")?;
    scene.guests[0].ok(&format!(
        "nvme resv-register {namespace} --crkey=2 --nrkey=1 --rrega=2"
    ))?;
    scene.wait_for_check(0)
}

fn verify_through_failovers(scene: &mut Scene) -> Result<String> {
    let disks = [scene.map("scsi")?, scene.namespace("nvme")?];
    let jobs = format!(
        "--name=iSCSI --filename={} --name=NVMe --filename={}",
        disks[0], disks[1]
    );
    let mut reports = Vec::new();
    for round in 0..2 {
        // It writes each block once, and then reads all of them. The server is away from the first writes to the last read.
        scene.guests[0].ok(&format!(
            "({FIO} --offset={}m --size=4m --rate_iops=,25 --output=/run/fio.json {jobs}; echo $? > /run/fio{round}) > /run/fio.log 2>&1 &",
            4 * round
        ))?;
        for disk in &disks {
            scene.guests[0].wait_for_writes(disk, "cat /run/fio.log")?;
        }
        scene.fail_over(|scene| {
            let guest = &mut scene.guests[0];
            guest.fails(&format!("test -e /run/fio{round}"))?;
            guest.wait_until(
                &format!("sleep 2; [ -s /run/fio{round} ]"),
                120,
                "dmesg | tail",
            )?;
            guest.ok(&format!("cat /run/fio.log; exit $(cat /run/fio{round})"))?;
            let report: Value = serde_json::from_str(&guest.ok("cat /run/fio.json")?)?;
            for job in [&report["jobs"][0], &report["jobs"][1]] {
                ensure!(
                    job["error"] == 0 && job["read"]["io_bytes"] == 4 << 20,
                    "{job}"
                );
                let pause_s = job["write"]["lat_ns"]["max"]
                    .as_f64()
                    .context("a latency")?
                    / 1e9;
                reports.push(format!(
                    "{} {pause_s:.1} s",
                    job["jobname"].as_str().context("a name")?
                ));
            }
            scene.fails_check(0, "path-down")
        })?;
        scene.wait_for_check(0)?;
    }
    Ok(format!(
        "fio has verified all its writes; pauses: {}",
        reports.join(", ")
    ))
}
