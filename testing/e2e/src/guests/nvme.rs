//! Linux as an NVMe/TCP host, with nvme-cli.

use std::os::unix::fs::{FileExt, PermissionsExt};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::lab::Lab;
use crate::context::gate_or_long;
use crate::targets::ringfence::Ringfence;
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::writer::Writer;

/// The host's name.
const NQN: &str = "nqn.2026-11.dev.ringfence.test:Guest1";
/// An emulated guest on a busy computer may be late with its Keep Alive.
pub(super) const PATIENT: &str = "--keep-alive-tmo 60";

pub(super) fn daemon(lab: &Lab) -> Result<&Ringfence> {
    lab.target.ringfence().context("only ringfence serves NVMe")
}

/// Runs the command that `ringfence status` prints, with more options.
///
/// # Errors
/// The daemon has no NVMe portal, or the command fails.
pub fn connect_all(guest: &mut Guest, daemon: &Ringfence, options: &str) -> Result<()> {
    let status = daemon.cli_ok(&["status"])?;
    let command = status
        .lines()
        .find_map(|line| line.find("nvme connect-all").map(|at| &line[at..]));
    let command = command.with_context(|| format!("no command for hosts in:\n{status}"))?;
    guest
        .ok(&format!(
            "modprobe nvme-tcp && echo {NQN} > /etc/nvme/hostnqn && {command} {options}"
        ))
        .map(drop)
}

/// Waits for a volume's namespace, and returns its stable name.
///
/// # Errors
/// It does not appear.
pub fn namespace(guest: &mut Guest, daemon: &Ringfence, volume: &str) -> Result<String> {
    let shown = daemon.cli_json(&["volume", "show", volume])?;
    let path = format!(
        "/dev/disk/by-id/nvme-uuid.{}",
        shown["uuid"].as_str().context("a UUID")?
    );
    guest.wait_for_path(&path).map(|()| path)
}

/// Connects the first guest, and returns the name of a volume there.
pub(super) fn connect(lab: &mut Lab, volume: &str, options: &str) -> Result<String> {
    let daemon = lab
        .target
        .ringfence()
        .context("only ringfence serves NVMe")?;
    connect_all(&mut lab.guests[0], daemon, options)?;
    namespace(&mut lab.guests[0], daemon, volume)
}

fn sessions(lab: &Lab) -> Result<Vec<serde_json::Value>> {
    let all = daemon(lab)?.cli_json(&["session", "list"])?;
    let all = all.as_array().into_iter().flatten();
    Ok(all
        .filter(|session| session["initiator"] == NQN && session["kind"] == "normal")
        .cloned()
        .collect())
}

/// The short scenario.
pub(super) fn paths_and_fences(lab: &mut Lab) -> Result<()> {
    let disk = lab.volume("nvme", 32)?;
    let path = connect(
        lab,
        "nvme",
        &format!("{PATIENT} --hdr-digest --data-digest"),
    )?;
    ensure!(
        sessions(lab)?.len() == 2,
        "there are not two paths: {:?}",
        sessions(lab)?
    );
    let size_is = |bytes: u32| format!("[ $(blockdev --getsize64 {path}) = {bytes} ]");
    daemon(lab)?.cli_ok(&["volume", "grow", "nvme", "--size", "40M"])?;
    lab.guests[0].wait_until(&size_is(40 << 20), 20, "dmesg | tail")?;
    for (access, is_so) in [
        ("ro", "[ $(blockdev --getro $d) = 1 ]"),
        // udev removes the link some time after the kernel has removed the disk.
        ("none", "[ ! -L $d ]"),
        ("rw", "[ \"$(blockdev --getro $d)\" = 0 ]"),
    ] {
        daemon(lab)?.cli_ok(&["grant", "nvme", NQN, access])?;
        lab.guests[0].wait_until(&is_so.replace("$d", &path), 20, "dmesg | tail")?;
    }
    lab.guests[0].wait_for_path(&path)?;
    lab.guests[0].ok(&format!(
        "head -c 3M /dev/urandom > /tmp/data && dd if=/tmp/data of={path} bs=1M oflag=direct conv=nocreat && dd if={path} bs=1M count=3 iflag=direct | cmp - /tmp/data"
    ))?;

    lab.login(1, 1, &disk)?;
    let scsi = &disk.paths[0];
    let persist = format!("sg_turs {scsi}; sg_turs {scsi}; sg_persist -n --out {scsi}");
    let register = [
        format!("nvme resv-register {path} --nrkey=0xa --rrega=0 --cptpl=3"),
        format!("{persist} --register-ignore --param-sark=0xb"),
    ];
    let preempt = [
        format!("nvme resv-acquire {path} --crkey=0xa --prkey=0xb --rtype=3 --racqa=2"),
        format!("{persist} --preempt --param-rk=0xb --param-sark=0xa --prout-type=5"),
    ];
    lab.guests[0].ok(&format!(
        "{} && nvme resv-acquire {path} --crkey=0xa --rtype=3 --racqa=0",
        register[0]
    ))?;
    // Each guest wins once, and the NVMe host wins last. A long run begins with another round.
    let rounds = [(0, 1, scsi), (1, 0, &path), (0, 1, scsi)];
    for (winner, loser, its_path) in rounds.into_iter().skip(gate_or_long(1, 0)) {
        for guest in [winner, loser] {
            lab.guests[guest].ok(&register[guest])?;
        }
        let before = content(lab)?;
        // Four writers of ever new data, until each is refused.
        lab.guests[loser].ok(&format!(
            "rm -f /tmp/refused; for n in 0 1 2 3; do (while dd if=/dev/urandom of={its_path} bs=256k count=1 seek=$n oflag=direct conv=notrunc,nocreat; \
             do :; done; echo >> /tmp/refused) >/dev/null 2>&1 & done"
        ))?;
        tools::process::wait_for("the loser's writes", Duration::from_secs(60), || {
            content(lab).ok().filter(|now| *now != before)
        })?;
        lab.guests[winner].ok(&preempt[winner])?;
        let at_answer = content(lab)?;
        lab.guests[loser].wait_until("[ \"$(wc -l < /tmp/refused)\" = 4 ]", 60, "dmesg | tail")?;
        ensure!(
            content(lab)? == at_answer,
            "a write of guest {} landed after the fence",
            loser + 1
        );
    }
    ensure!(lab.guests[0].can_write(&path)?, "the winner cannot write");
    ensure!(sessions(lab)?.len() == 2, "a path was lost");
    lab.guests[0].ok("nvme disconnect-all; ! dmesg | grep -i 'nvme.*\\(timeout\\|property set error\\|digest\\)'").map(drop)
}

/// The start of the volume `nvme`, from the file of its device.
fn content(lab: &Lab) -> Result<Vec<u8>> {
    let map = daemon(lab)?.cli_json(&["volume", "map", "nvme", "0"])?;
    let offset = map["extents"][0]["device_offset_bytes"]
        .as_u64()
        .context("an offset")?;
    let mut content = vec![0; 1 << 20];
    std::fs::File::open(daemon(lab)?.path("dev-nvme-0.img"))?
        .read_exact_at(&mut content, offset)?;
    Ok(content)
}

/// The commands of nvme-cli and of the block layer, and a file system.
pub(super) fn tools(lab: &mut Lab) -> Result<()> {
    lab.volume("nvme-tools", 64)?;
    let path = connect(
        lab,
        "nvme-tools",
        &format!("{PATIENT} --disable-sqflow --nr-write-queues 1"),
    )?;
    let guest = &mut lab.guests[0];
    let zeroes = "dd if=$d bs=1M count=1 iflag=direct | cmp -n 1048576 - /dev/zero";
    let fill = "dd if=/dev/urandom of=$d bs=1M count=1 oflag=direct";
    let report = "nvme resv-report $d --eds -o json | tr -d ' \n'";
    for script in [
        "nvme list | grep ringfence && nvme id-ctrl $d && nvme id-ns $d && nvme ns-descs $d && nvme list-ns $d",
        "nvme smart-log $d && nvme error-log $d && nvme fw-log $d && nvme flush $d",
        &format!("{fill} && blkdiscard -f $d && {zeroes}"),
        &format!("{fill} && blkdiscard -f -z -l 1M $d && {zeroes}"),
        "head -c 512 /dev/zero > /tmp/block && nvme compare $d -s 0 -c 0 -z 512 -d /tmp/block",
        "! nvme compare $d -s 0 -c 0 -z 512 -d /bin/sh",
        // The steps of blktests' nvme/054.
        &format!("nvme resv-register $d --nrkey=4 --rrega=0 && {report} | grep '\"rkey\":4'"),
        &format!(
            "nvme resv-register $d --crkey=4 --nrkey=5 --rrega=2 && {report} | grep '\"rkey\":5'"
        ),
        &format!("nvme resv-register $d --crkey=5 --rrega=1 && {report} | grep '\"regctl\":0'"),
        &format!(
            "nvme resv-register $d --nrkey=4 --rrega=0 && nvme resv-acquire $d --crkey=4 --rtype=1 --racqa=0 && {report} | grep '\"rtype\":1'"
        ),
        &format!(
            "nvme resv-acquire $d --crkey=4 --prkey=4 --rtype=2 --racqa=1 && {report} | grep '\"rtype\":2'"
        ),
        &format!(
            "nvme resv-release $d --crkey=4 --rtype=2 --rrela=0 && {report} | grep '\"rtype\":0'"
        ),
        &format!(
            "nvme resv-release $d --crkey=4 --rrela=1 && {report} | grep '\"gen\":6,\"rtype\":0,\"regctl\":0'"
        ),
        "mkfs.ext4 -q -F $d && mount $d /mnt && cd /mnt && fio --name=job --size=16m --bsrange=4k-1m --rw=randwrite --verify=crc32c --direct=1 \
         --ioengine=libaio --iodepth=8 --fsync=8 --thread",
        "nvme reset /dev/$(ls /sys/class/nvme | head -n 1) && umount /mnt && e2fsck -f -n $d",
    ] {
        guest.ok(&script.replace("$d", &path))?;
    }
    Ok(())
}

/// Every hash function, with secrets that the guest makes.
pub(super) fn authentication(lab: &mut Lab) -> Result<()> {
    lab.volume("nvme-auth", 16)?;
    let result = (0..4).try_for_each(|hash| authenticate(lab, hash));
    let removed = daemon(lab)?.cli_ok(&["chap", "remove", NQN, "--force"]);
    result.and(removed.map(drop))
}

fn authenticate(lab: &mut Lab, hash: u8) -> Result<()> {
    let mut secrets = Vec::new();
    for name in ["host", "controller", "wrong"] {
        // nvme-cli 2.3 can transform a secret only with the kernel's help, so the test names the transformation itself.
        let length = [32, 32, 48, 64][usize::from(hash)];
        let random = format!("$(head -c {length} /dev/urandom | od -An -v -tx1 | tr -d ' \n')");
        let secret = lab.guests[0].ok(&format!(
            "nvme gen-dhchap-key -n {NQN} -l {length} -s {random}"
        ))?;
        let secret = secret.replace(":00:", &format!(":0{hash}:"));
        let file = lab.folder.join(name);
        std::fs::write(&file, &secret)?;
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600))?;
        secrets.push((file.display().to_string(), secret.trim().to_owned()));
    }
    let [(host_file, host), (controller_file, controller), (_, wrong)] = &secrets[..] else {
        unreachable!("three were made");
    };
    daemon(lab)?.cli_ok(&[
        "chap",
        "add",
        NQN,
        "--secret-file",
        host_file,
        "--mutual-secret-file",
        controller_file,
        "--replace",
    ])?;
    let (address, subsystem) = (
        lab.network.portals()[0].ip(),
        daemon(lab)?.cli_json(&["status"])?["nvme"]["nqn"].clone(),
    );
    let connect = format!(
        "modprobe nvme-tcp; nvme connect -t tcp -a {address} -s 4420 -n {subsystem} -q {NQN} {PATIENT}"
    );
    for options in [
        String::new(),
        format!("-S {wrong}"),
        format!("-S {host} -C {wrong}"),
    ] {
        lab.guests[0].fails(&format!("{connect} {options}"))?;
    }
    for (options, auth) in [
        (format!("-S {host}"), "chap"),
        (format!("-S {host} -C {controller}"), "mutual-chap"),
    ] {
        lab.guests[0].ok(&format!("{connect} {options}"))?;
        let daemon = lab
            .target
            .ringfence()
            .context("only ringfence serves NVMe")?;
        let path = namespace(&mut lab.guests[0], daemon, "nvme-auth")?;
        ensure!(lab.guests[0].can_write(&path)?, "the host cannot write");
        ensure!(
            sessions(lab)?.iter().any(|session| session["auth"] == auth),
            "{:?}",
            sessions(lab)?
        );
        lab.guests[0].ok("nvme disconnect-all")?;
    }
    if hash == 0 {
        self::connect(lab, "nvme-auth", &format!("{PATIENT} -S {host}"))?;
        lab.guests[0].ok("nvme disconnect-all")?;
    }
    Ok(())
}

/// The guest's I/O goes on after each restart, and its reservation with it.
pub(super) fn kill_during_io(lab: &mut Lab) -> Result<()> {
    lab.volume("nvme-crash", 16)?;
    let path = connect(lab, "nvme-crash", "")?;
    lab.guests[0].ok(&format!("nvme resv-register {path} --nrkey=7 --rrega=0 && nvme resv-acquire {path} --crkey=7 --rtype=2 --racqa=0"))?;
    let report = format!("nvme resv-report {path} --eds");
    let before = lab.guests[0].ok(&report)?;
    let mut writer = Writer::start(&mut lab.guests[0], &path)?;
    for _ in 0..3 {
        lab.target.common().kill()?;
        // The daemon stays down for this long.
        lab.guests[0].ok("sleep 1")?;
        lab.target.common().start()?;
        writer.longest_pause(&mut lab.guests[0])?;
    }
    let after = lab.guests[0].ok(&report)?;
    ensure!(before == after, "keys before\n{before}\nand after\n{after}");

    // Linux keeps the disk while its Connect is refused, and does not wait for a timeout.
    let cli = |line: &str| daemon(lab)?.cli_ok(&line.split(' ').collect::<Vec<_>>());
    fence_at_the_portal(&cli)?;
    lab.guests[0].ok(&format!("dd if={path} of=/dev/null count=1 iflag=direct && ! dmesg | grep 'Fabrics Cmd.*timeout'")).map(drop)
}

fn fence_at_the_portal(cli: &dyn Fn(&str) -> Result<String>) -> Result<()> {
    cli("volume create fenced --size 1M")?;
    cli("domain create cut --volumes fenced")?;
    cli(&format!("domain member add cut one --initiator {NQN}"))?;
    cli("domain member add cut two --initiator iqn.2026-11.dev.ringfence.test:absent")?;
    cli("fence cut one --method fabric")?;
    tools::process::wait_for("a refusal", Duration::from_secs(120), || {
        cli("events --kind login-refused")
            .ok()
            .filter(|events| events.contains("fenced"))
    })?;
    cli("unfence cut one")?;
    cli("domain delete cut").map(drop)
}

/// The node finds its member by the host NQN and the volume by its NGUID, registers, and learns that it is fenced.
pub(super) fn node(lab: &mut Lab) -> Result<()> {
    lab.volume("nvme-node", 16)?;
    let program = lab
        .binary
        .as_ref()
        .context("only ringfence serves NVMe")?
        .with_file_name("ringfence-node");
    let GuestDisk::Archive(tar) = GuestDisk::program(&program, &lab.folder)? else {
        unreachable!("a program is an archive");
    };
    for command in [
        &[
            "volume",
            "create",
            "program",
            "--from-file",
            &tar.display().to_string(),
            "--format",
            "raw",
        ][..],
        &["grant", "program", NQN, "ro"],
        &["domain", "create", "hosts", "--volumes", "nvme-node"],
        &[
            "domain",
            "member",
            "add",
            "hosts",
            "one",
            "--initiator",
            NQN,
        ],
        &[
            "domain",
            "member",
            "add",
            "hosts",
            "two",
            "--initiator",
            &lab.guests[1].initiator,
        ],
    ] {
        daemon(lab)?.cli_ok(command)?;
    }
    let path = connect(lab, "nvme-node", PATIENT)?;
    let (guest, daemon) = (
        &mut lab.guests[0],
        lab.target
            .ringfence()
            .context("only ringfence serves NVMe")?,
    );
    let (program, mailbox) = (
        namespace(guest, daemon, "program")?,
        namespace(guest, daemon, "hosts-mailbox")?,
    );
    // An earlier boot has left another key.
    guest.ok(&format!(
        "nvme resv-register {path} --nrkey=7 --rrega=0 && tar -C / -xf {program} && \
         (setsid ringfence-node --domain-disk {mailbox} --listen 127.0.0.1:7440 --timeout 60000 --join-timeout 600000 --storage-timeout 600000 \
         --on-lost true --on-fenced true >/run/rf-node.log 2>&1 </dev/null &)"
    ))?;
    guest.wait_until(
        "grep -q 'is registered on /dev/nvme' /run/rf-node.log",
        60,
        "cat /run/rf-node.log",
    )?;
    let keys = daemon.cli_json(&["keys", "nvme-node"])?;
    ensure!(
        keys["registrations"][0]["initiator"] == NQN
            && keys["registrations"][0]["key"] != "0x0000000000000007",
        "{keys}"
    );
    // The check passes once the I/O timeout is above this guest's long keep-alive time.
    let check = |timeout_s: u32| {
        format!(
            "echo {timeout_s}000 | tee /sys/class/block/nvme*/queue/io_timeout && ringfence-node check --json"
        )
    };
    let refused = guest.ok(&format!("! ({})", check(30)))?;
    ensure!(refused.contains("late-write"), "{refused}");
    guest.ok(&check(120))?;
    daemon.cli_ok(&["fence", "hosts", "one"])?;
    ensure!(!guest.can_write(&path)?, "the fenced member writes");
    guest.wait_until(
        "grep -q 'status fenced' /run/rf-node.log",
        60,
        "cat /run/rf-node.log",
    )
}
