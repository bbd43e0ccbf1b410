//! GFS2 on a shared volume, mounted on all nodes under Pacemaker: the others replay a fenced node's journal and go on, with every
//! file that was durable.
//!
//! At the end, `fsck.gfs2 -n` must find the file system clean.

use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::lab::{Cluster, NODES};
use super::pacemaker::{Agent, Pacemaker};
use super::story::{self, Fate, Software};
use super::{files, records};

const VOLUME: &str = "files";
const VOLUME_MIB: u32 = 192;
/// The one that is paused, and stays as it is to the end.
const LOSER: usize = 1;

struct Gfs2 {
    pacemaker: Pacemaker,
    path: String,
}

/// A node is killed and comes back; another is paused and goes on: the case in which writes of a journal that others have
/// replayed would do the most harm. There is a volume for records and one for the file system.
///
/// # Errors
/// As [`story::run`]; or a file is lost or changed, or the file system is not clean.
pub fn run(cluster: &mut Cluster) -> Result<()> {
    cluster.record_volume("first")?;
    let path = cluster.volume(VOLUME, VOLUME_MIB)?;
    let pacemaker = Pacemaker::new(cluster, Agent::Scsi);
    let software = Gfs2 { pacemaker, path };
    story::run(
        cluster,
        &software,
        &[(2, Fate::Killed), (LOSER, Fate::Paused)],
    )?;
    software.check(cluster)
}

impl Software for Gfs2 {
    fn start(&self, cluster: &mut Cluster, index: usize) -> Result<()> {
        self.pacemaker.start(cluster, index)
    }

    fn wait_whole(&self, cluster: &mut Cluster) -> Result<()> {
        self.pacemaker.wait_whole(cluster)?;
        let path = &self.path;
        let blank = cluster.guests[0].run(&format!("blkid -p {path}"))?.code != 0;
        if blank {
            // Three journals of 8 MiB, the least there is.
            cluster.guests[0].ok(&format!(
                "mkfs.gfs2 -q -O -p lock_dlm -t shared:files -j {NODES} -J 8 -r 32 {path}"
            ))?;
        }
        for index in 0..NODES {
            start_dlm(cluster, index)?;
        }
        for index in 0..NODES {
            self.mount(cluster, index)?;
        }
        Ok(())
    }

    fn recovered(&self, cluster: &mut Cluster, loser: usize, durable: u64) -> Result<()> {
        for index in (0..NODES).filter(|&index| index != loser) {
            let then = files::durable(&mut cluster.guests[index])?;
            let name = cluster.guests[index].name.clone();
            cluster.wait_for(
                &format!("{name} to go on in the file system"),
                60,
                |cluster| Ok((files::durable(&mut cluster.guests[index])? > then + 1).then_some(())),
            )?;
        }
        let witness = usize::from(loser == 0);
        let last = files::verify(&mut cluster.guests[witness], loser)?;
        ensure!(
            last >= durable,
            "file {durable} of node {} was durable before it was lost, and the last is {last}",
            loser + 1
        );
        cluster.say(&format!(
            "the others go on in the file system and read {last} files of node {}",
            loser + 1
        ));
        Ok(())
    }

    fn durable(&self, cluster: &mut Cluster, index: usize) -> Result<u64> {
        files::durable(&mut cluster.guests[index])
    }
}

impl Gfs2 {
    fn mount(&self, cluster: &mut Cluster, index: usize) -> Result<()> {
        let guest = &mut cluster.guests[index];
        if guest.run("mountpoint -q /mnt")?.code == 0 {
            return Ok(());
        }
        guest.put("/usr/sbin/rf-files", "755", files::PROGRAM)?;
        let mounted = guest.run_within(
            &format!(
                "mount -t gfs2 {} /mnt && (setsid rf-files {} >/run/rf-files.log 2>&1 </dev/null &)",
                self.path,
                index + 1
            ),
            Duration::from_secs(40),
        );
        let text = match mounted {
            Ok(mounted) if mounted.code == 0 => None,
            Ok(mounted) => Some(mounted.text),
            Err(error) => Some(format!("{error:#}")),
        };
        if let Some(text) = text {
            let clues =
                guest.run("dlm_tool status; dlm_tool ls; dlm_tool dump; dmesg | tail -n 30")?;
            bail!("{} cannot mount: {text}\n{}", guest.name, clues.text);
        }
        guest.wait_until(
            "[ -s /run/rf-files ]",
            30,
            "cat /run/rf-files.log; dmesg | tail -n 20",
        )?;
        let name = guest.name.clone();
        cluster.say(&format!("{name}: GFS2 is mounted and used"));
        Ok(())
    }

    /// Ends everything in order and checks the file system.
    fn check(&self, cluster: &mut Cluster) -> Result<()> {
        // It is fenced, and cannot unmount in order.
        cluster.guests[LOSER].kill()?;
        for index in (0..NODES).filter(|&index| index != LOSER) {
            unmount(cluster, index)?;
        }
        let checked = cluster.guests[0].run_within(
            &format!("fsck.gfs2 -n {}", self.path),
            Duration::from_secs(120),
        )?;
        ensure!(
            checked.code == 0,
            "fsck.gfs2 -n exits with {}:\n{}",
            checked.code,
            checked.text
        );
        cluster.say("fsck.gfs2 -n finds the file system clean");
        Ok(())
    }
}

fn unmount(cluster: &mut Cluster, index: usize) -> Result<()> {
    let ended = cluster.guests[index].run_within(
        "pkill -f rf-files; while pgrep -f rf-files >/dev/null; do sleep 0.2; done; umount /mnt",
        Duration::from_secs(60),
    )?;
    ensure!(ended.code == 0, "umount: {}", ended.text);
    Ok(())
}

/// A snapshot is taken while all nodes write to the file system.
///
/// # Errors
/// Its clone lacks a file that was durable, or is not clean after its journals are replayed.
pub fn run_clone(cluster: &mut Cluster) -> Result<()> {
    cluster.record_volume("first")?;
    let path = cluster.volume(VOLUME, VOLUME_MIB)?;
    let software = Gfs2 {
        pacemaker: Pacemaker::new(cluster, Agent::Scsi),
        path,
    };
    for index in 0..NODES {
        cluster.login(index)?;
        records::start_witness(cluster, index)?;
        software.start(cluster, index)?;
    }
    software.wait_whole(cluster)?;
    let clone = Cloned::take(cluster)?;
    (0..NODES).try_for_each(|index| unmount(cluster, index))?;
    clone.check(cluster)
}

/// A clone of the file system as it was while the nodes wrote to it.
struct Cloned {
    /// The last file that each of them knew to be durable before the snapshot.
    durable: Vec<(usize, u64)>,
}

impl Cloned {
    fn take(cluster: &mut Cluster) -> Result<Self> {
        let durable = (0..NODES)
            .map(|index| Ok((index, files::durable(&mut cluster.guests[index])?)))
            .collect::<Result<_>>()?;
        cluster
            .storage
            .serving()?
            .cli_ok(&["snapshot", "create", &format!("{VOLUME}@busy")])?;
        Ok(Cloned { durable })
    }

    /// The journals are replayed on a clone that is not filled yet. The original is not mounted, because both have one name.
    fn check(&self, cluster: &mut Cluster) -> Result<()> {
        let daemon = cluster.storage.serving()?;
        daemon.add_device("dev-clone", "512M")?;
        // The snapshot's own device has no room to reserve.
        daemon.cli_ok(&[
            "volume",
            "create",
            "clone",
            "--from",
            &format!("{VOLUME}@busy"),
            "--no-reserve",
        ])?;
        daemon.cli_ok(&["job", "pause", "clone"])?;
        daemon.cli_ok(&["grant", "clone", "*", "rw"])?;
        let (path, limit) = (cluster.path("clone")?, Duration::from_secs(120));
        let guest = &mut cluster.guests[0];
        guest.ok("iscsiadm -m session --rescan")?;
        guest.wait_for_path(&path)?;
        let mounted = guest.run_within(
            &format!("dmesg -C; mount -t gfs2 -o lockproto=lock_nolock {path} /mnt; dmesg"),
            limit,
        )?;
        ensure!(
            mounted.text.contains("Replayed"),
            "no journal of the clone was replayed:\n{}",
            mounted.text
        );
        for &(owner, durable) in &self.durable {
            let last = files::verify(&mut cluster.guests[0], owner)?;
            ensure!(
                last >= durable,
                "the clone lacks file {durable} of node {}",
                owner + 1
            );
        }
        let checked =
            cluster.guests[0].run_within(&format!("umount /mnt && fsck.gfs2 -n {path}"), limit)?;
        ensure!(
            checked.code == 0,
            "fsck.gfs2 -n of the clone:\n{}",
            checked.text
        );
        cluster.say("a clone of a snapshot under load has all durable files, and is clean after its journals are replayed");
        Ok(())
    }
}

/// Starts the lock manager's daemon, unless it runs, and waits until it has told the kernel of all nodes: a mount before that
/// fails.
fn start_dlm(cluster: &mut Cluster, index: usize) -> Result<()> {
    let guest = &mut cluster.guests[index];
    guest.ok(
        "modprobe -a dlm gfs2; mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config; \
         pgrep -x dlm_controld >/dev/null || dlm_controld",
    )?;
    guest.wait_until(
        &format!(
            "[ \"$(ls /sys/kernel/config/dlm/cluster/comms 2>/dev/null | wc -l)\" = {NODES} ]"
        ),
        20,
        "dlm_tool status; dmesg | tail -n 20",
    )
}
