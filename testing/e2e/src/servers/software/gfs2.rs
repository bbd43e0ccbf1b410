//! GFS2 over NVMe/TCP under Pacemaker with `fence_ringfence`, set up as `docs/operators/pacemaker.md` says.

use anyhow::{Result, ensure};

use super::guide::Guide;
use super::lab::{Scene, nqn};
use super::pacemaker;
use crate::cluster::files;
use crate::context::Context;

/// Both guests create files while each server loses power. While the second server is off, the guests are split.
///
/// # Errors
/// A guest has an I/O error in a failover, the fenced guest has none, a file is lost, or the file system is damaged.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "gfs2", 2, |scene| {
        let disk = set_up(context, scene)?;
        scene.fail_over(both_write)?;
        let count = scene.fail_over(|scene| {
            both_write(scene)?;
            split(scene, &disk)
        })?;
        scene.guests[0].ok("pkill -f rf-files; crm_resource --resource files --meta --set-parameter target-role --parameter-value Stopped")?;
        pacemaker::wait_until(
            scene,
            0,
            "! grep -q ' gfs2 ' /proc/mounts && [ -z \"$(ls /sys/fs/gfs2)\" ]",
        )?;
        scene.guests[0].ok(&format!("fsck.gfs2 -n {disk}"))?;
        start_alone(scene)?;
        Ok(format!(
            "two failovers and a fence; all {count} files of the fenced guest are there, and fsck.gfs2 is clean"
        ))
    })
}

/// Returns the device of the file system.
fn set_up(context: &Context, scene: &mut Scene) -> Result<String> {
    let servers = pacemaker::open_agent_ports(context, scene)?;
    let active = scene.active()?;
    active.cli_ok(&["volume", "create", "files", "--size", "192M"])?;
    active.cli_ok(&["domain", "create", "shared", "--volumes", "files"])?;
    for (member, guest) in ["vm1", "vm2"].into_iter().zip(&scene.guests) {
        active.cli_ok(&[
            "domain",
            "member",
            "add",
            "shared",
            member,
            "--initiator",
            &nqn(guest),
        ])?;
    }
    active.cli_ok(&["grant", "files", "domain:shared", "rw"])?;
    for index in 0..2 {
        scene.connect_nvme(index, &["files"])?;
        scene.passes_check(index)?;
    }
    let disk = scene.namespace("files")?;
    let guide = Guide::read("pacemaker.md")?.with(&[
        ("10.0.1.11,10.0.1.12", &servers),
        ("$DISK", &disk),
        ("node1", "guest1"),
        ("node2", "guest2"),
    ])?;
    pacemaker::configure(scene)?;
    pacemaker::start(scene)?;
    guide.follow(scene, "fence_ringfence")?;
    guide.follow(scene, "GFS2")?;
    for index in 0..2 {
        pacemaker::wait_until(scene, index, "grep -q ' /mnt gfs2 ' /proc/mounts")?;
    }
    for (number, guest) in (1..).zip(&mut scene.guests) {
        guest.put("/usr/sbin/rf-files", "755", files::PROGRAM)?;
        guest.ok(&format!(
            "echo 0 > /run/rf-files; setsid rf-files {number} > /run/rf-files.log 2>&1 &"
        ))?;
    }
    both_write(scene)?;
    Ok(disk)
}

fn both_write(scene: &mut Scene) -> Result<()> {
    (0..2).try_for_each(|index| writes(scene, index))?;
    pacemaker::check_no_failure(scene, 0)
}

/// A guest creates further files, and has never had an error.
fn writes(scene: &mut Scene, index: usize) -> Result<()> {
    // The writer empties its counter before it writes the next number.
    let read = "n=$(cat /run/rf-files) && [ -n \"$n\" ]";
    pacemaker::wait_until(
        scene,
        index,
        &format!("{read} && [ $n -gt $((${{first:=$n}} + 2)) ]"),
    )?;
    let errors = scene.guests[index].ok("cat /run/rf-files.log")?;
    ensure!(errors.is_empty(), "{errors}");
    Ok(())
}

/// The first guest fences the second, and replays its journal. Returns how many files the second had made durable.
fn split(scene: &mut Scene, disk: &str) -> Result<u64> {
    // GFS2 does not use the first 64 KiB, to which this writes.
    ensure!(scene.guests[1].can_write(disk)?, "a member cannot write");
    // GFS2 allocates an inode in one transaction, waits for a cluster lock, and writes the inode in another. A node that is cut
    // off in between leaks that block on any storage, and fsck.gfs2 would report it.
    scene.guests[1].ok("touch /run/rf-stop; while pgrep -x rf-files; do sleep 0.2; done")?;
    scene.split(1, true)?;
    pacemaker::wait_for_fence(scene, 1)?;
    ensure!(!scene.guests[1].can_write(disk)?, "the fenced guest writes");
    // The loser asks for a fence too, after its delay. That must not cost the winner its access.
    pacemaker::wait_until(
        scene,
        1,
        "stonith_admin --history guest1 --output-as xml -V | grep -E 'action=.(off|reboot)' | grep -qE 'status=.(success|failed)'",
    )?;
    writes(scene, 0)?;
    let durable = files::durable(&mut scene.guests[1])?;
    scene.guests[1].ok("sync -f /")?;
    scene.guests[1].kill()?;
    let found = files::verify(&mut scene.guests[0], 1)?;
    ensure!(
        durable > 0 && found >= durable,
        "{durable} files were durable, and {found} are there"
    );
    Ok(durable)
}

/// The winner dies. The fenced guest boots, regains its access, fences the winner, and mounts the file system.
fn start_alone(scene: &mut Scene) -> Result<()> {
    scene.guests[0].kill()?;
    scene.reboot(1)?;
    scene.split(1, false)?;
    scene.connect_nvme(1, &["files"])?;
    pacemaker::start_in(scene, 1)?;
    // Unlike `pcs quorum unblock`, this leaves the fence to the agent.
    scene.guests[1].ok("corosync-cmapctl -s quorum.cancel_wait_for_all u8 1")?;
    pacemaker::wait_for_fence(scene, 0)?;
    pacemaker::wait_until(scene, 1, "grep -q ' /mnt gfs2 ' /proc/mounts")?;
    files::verify(&mut scene.guests[1], 0).map(drop)
}
