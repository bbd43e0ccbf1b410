//! The real daemon on file systems that are full: every fence works, and the pool opens again.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use bytes::Bytes;
use initiator::{Config, ReservationType, Session};
use scsi::Lun;
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, await_events, text, wait_until};

const TYPE: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
const PORTAL: [&str; 2] = ["--portal", "127.0.0.1:0"];
const MIB: u64 = 1 << 20;

/// A mounted file system of 400 MiB; gone when dropped.
struct Mounted {
    folder: tempfile::TempDir,
}

impl Mounted {
    fn new(file_system: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join("image");
        File::create(&image).unwrap().set_len(400 * MIB).unwrap();
        run(&format!("mkfs.{file_system}"), &["-q", text(&image)]);
        let mounted = Self { folder };
        fs::create_dir(mounted.root()).unwrap();
        run(
            "mount",
            &["-o", "loop", text(&image), text(&mounted.root())],
        );
        mounted
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("root")
    }

    /// Writes until nothing more fits.
    fn fill(&self) {
        let mut file = File::create(self.root().join("rest")).unwrap();
        for bytes in [MIB as usize, 4096] {
            while file.write_all(&vec![0x5a; bytes]).is_ok() {}
        }
        let _ = file.sync_all(); // it may say once more that there is no room
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.root()).status();
    }
}

fn run(program: &str, arguments: &[&str]) {
    let output = tools::process::command(program, arguments)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {stderr}");
}

fn log_in(daemon: &Daemon, name: &str, lun: Lun) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new(format!("iqn.x:{name}"), [0x80, 0, 0, 0, 0, 1], kind);
    let mut session = Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
    session.clear_unit_attentions(lun).unwrap();
    session
}

/// Guests fill the file system; then nodes of another volume register and fence each other, twice over a restart.
fn fences_on(file_system: &str) {
    let mounted = Mounted::new(file_system);
    let mut daemon = Daemon::start();
    let path = mounted.root().join("disk.img");
    let added = daemon.json(&["device", "add", "d1", text(&path), "--size", "2G"]);
    let warnings = added["warnings"].to_string();
    assert!(warnings.contains("guest writes fail"), "{added}");
    for name in ["large", "shared"] {
        daemon.json(&["volume", "create", name, "--size", "512M"]);
        daemon.json(&["grant", name, "*", "rw"]);
    }
    let (large, shared) = (Lun::new(0).unwrap(), Lun::new(1).unwrap());
    let mut first = log_in(&daemon, "a", shared);
    first.register(shared, 0, 0xa, true).unwrap();
    let mut guest = log_in(&daemon, "guest", large);
    let data = Bytes::from(vec![0x5a; 256 << 10]);
    let mut blocks = (0..1024).map(|block| block * 512);
    while let Some(at) = blocks.next()
        && guest.write(large, at, data.clone(), 512, true).is_ok()
    {}
    mounted.fill();
    assert_eq!(daemon.json(&["device", "show", "d1"])["state"], "full");

    for round in 0..2_u64 {
        let (name, key) = (format!("b{round}"), 0xb0 + round);
        let mut second = log_in(&daemon, &name, shared);
        second.register(shared, 0, key, true).unwrap();
        second.reserve(shared, key, TYPE).unwrap();
        first.preempt_and_abort(shared, 0xa, key, TYPE).unwrap();
        second.clear_unit_attentions(shared).unwrap();
        let refused = second.write(shared, 0, Bytes::from(vec![1; 4096]), 512, false);
        assert!(refused.unwrap_err().is_reservation_conflict());
        first.release(shared, 0xa, TYPE).unwrap();
        drop((first, second));
        daemon.kill();
        daemon.restart(&PORTAL);
        first = log_in(&daemon, "a", shared);
        assert_eq!(first.read_keys(shared).unwrap().1, [0xa]);
    }
    drop((first, guest));
    daemon.terminate();
}

#[test]
#[ignore = "needs root, loop devices and mkfs.ext4"]
fn fences_on_a_full_ext4() {
    fences_on("ext4");
}

#[test]
fn a_file_in_memory_is_warned_of_outside_the_scratch_folder() {
    let (memory, daemon) = (tempfile::tempdir_in("/dev/shm").unwrap(), Daemon::start());
    let path = memory.path().join("d1.img");
    let added = daemon.json(&["device", "add", "d1", text(&path), "--size", "16M"]);
    assert!(
        added["warnings"].to_string().contains("in memory"),
        "{added}"
    );
}

#[test]
#[ignore = "needs root, loop devices and mkfs.ext4"]
fn fences_are_reported_to_be_at_risk_only_when_the_configuration_has_grown_by_much() {
    let (mounted, mut daemon) = (Mounted::new("ext4"), Daemon::start());
    daemon.json(&[
        "device",
        "add",
        "d1",
        text(&mounted.root().join("disk.img")),
        "--size",
        "2G",
    ]);
    for name in ["a", "b", "c", "d"] {
        daemon.json(&["volume", "create", name, "--size", "8M", "--thin"]);
    }
    // A look at the devices allocates room ahead of the configuration. Each daemon warns of the file after its first look.
    await_events(&daemon, "device-at-risk", 1);
    daemon.kill();
    daemon.restart(&PORTAL);
    await_events(&daemon, "device-at-risk", 2);
    mounted.fill();
    let take_snapshots = |daemon: &Daemon, numbers: std::ops::Range<u32>| {
        for number in numbers {
            daemon.json(&["snapshot", "create", &format!("a,b,c,d@s{number}")]);
        }
    };
    let is_at_risk = |daemon: &Daemon| {
        let events = serde_json::Value::from(crate::common::events(daemon, "device-at-risk"));
        events.to_string().contains("fences may fail")
    };
    await_events(&daemon, "device-full", 1);
    take_snapshots(&daemon, 0..8);
    daemon.kill();
    daemon.restart(&PORTAL);
    // The same look at the devices records both events.
    await_events(&daemon, "device-full", 2);
    assert!(!is_at_risk(&daemon));
    take_snapshots(&daemon, 8..100);
    wait_until("the warning", || is_at_risk(&daemon));
    daemon.terminate();
}

#[test]
#[ignore = "needs root, loop devices and mkfs.btrfs"]
fn fences_on_a_full_btrfs() {
    fences_on("btrfs");
}

#[test]
#[ignore = "needs root, loop devices and mkfs.xfs"]
fn fences_on_a_full_xfs() {
    fences_on("xfs");
}

#[test]
#[ignore = "needs root, loop devices and mkfs for ext4, XFS and Btrfs"]
fn a_full_state_directory_is_reported_and_keeps_what_must_be_durable() {
    for file_system in ["ext4", "xfs", "btrfs"] {
        let mounted = Mounted::new(file_system);
        let mut daemon = Daemon::without_process();
        std::os::unix::fs::symlink(mounted.root(), daemon.state()).unwrap();
        daemon.restart(&PORTAL);
        let is_reported = |daemon: &Daemon| {
            let health = daemon.run(&["health", "--json"]).stdout;
            String::from_utf8_lossy(&health).contains("state-directory")
        };
        assert!(!is_reported(&daemon), "{file_system}");
        mounted.fill();
        assert!(is_reported(&daemon), "{file_system}");
        daemon.add_device("d1", "64M");
        assert_eq!(daemon.terminate(), 0, "{file_system}");
        // Whatever has filled the file system takes each block that becomes free.
        let mut log = File::options()
            .append(true)
            .open(mounted.root().join("rest"))
            .unwrap();
        while log.write_all(&[1; 4096]).is_ok() {}
        drop(log);
        daemon.restart(&PORTAL);
        assert_eq!(daemon.json(&["device", "show", "d1"])["state"], "online");
        fs::remove_file(mounted.root().join("rest")).unwrap();
        wait_until("the warning to end", || !is_reported(&daemon));
        daemon.terminate();
    }
}

/// What an earlier version made there is copied on write; the advice is followed.
#[test]
#[ignore = "needs root, loop devices and mkfs.btrfs"]
fn an_old_file_on_btrfs_is_warned_of_until_it_is_moved() {
    let mounted = Mounted::new("btrfs");
    let mut daemon = Daemon::start();
    let old = mounted.root().join("old.img");
    File::create(&old).unwrap().set_len(64 * MIB).unwrap();
    let added = daemon.json(&["device", "add", "old", text(&old)]);
    let warning = added["warnings"][0].as_str().unwrap();
    let advice = ["device add NEW PATH --size 64M", "device replace old NEW"];
    assert!(
        advice.iter().all(|advice| warning.contains(advice)),
        "{warning}"
    );
    daemon.json(&["volume", "create", "v", "--size", "16M"]);
    let new = mounted.root().join("new.img");
    let added = daemon.json(&["device", "add", "new", text(&new), "--size", "64M"]);
    assert!(added.get("warnings").is_none(), "{added}");
    let replaced = daemon.run(&["device", "replace", "old", "new"]);
    assert!(replaced.status.success(), "{replaced:?}");
    assert_eq!(daemon.json(&["volume", "show", "v"])["state"], "online");
    daemon.terminate();
}

/// The snapshot that undoes a rollback is the only copy of the data that it replaces.
#[test]
#[ignore = "needs root, loop devices and mkfs.ext4"]
fn a_rollback_needs_room_below_a_sparse_file() {
    let mounted = Mounted::new("ext4");
    let mut daemon = Daemon::start();
    let path = mounted.root().join("disk.img");
    daemon.json(&["device", "add", "d1", text(&path), "--size", "2G"]);
    daemon.json(&["volume", "create", "db", "--size", "16M"]);
    daemon.json(&["grant", "db", "iqn.x:guest", "rw"]);
    daemon.json(&["snapshot", "create", "db@empty"]);
    let lun = Lun::new(0).unwrap();
    let mut guest = log_in(&daemon, "guest", lun);
    for block in 0..32 {
        let data = Bytes::from(vec![0x5a; 256 << 10]);
        guest.write(lun, block * 512, data, 512, true).unwrap();
    }
    daemon.json(&["grant", "db", "iqn.x:guest", "none"]);
    let spare = mounted.root().join("spare");
    fs::write(&spare, vec![1; 4 * MIB as usize]).unwrap();
    mounted.fill();
    fs::remove_file(&spare).unwrap();
    let refusal = daemon.fails(6, &["snapshot", "rollback", "db@empty"]);
    assert!(refusal.contains("no room for the rollback"), "{refusal}");
    wait_until("the space is given back", || {
        fs::write(&spare, vec![1; 2 * MIB as usize]).is_ok()
    });
    fs::remove_file(mounted.root().join("rest")).unwrap();
    daemon.json(&["snapshot", "rollback", "db@empty", "--detach"]);
    await_events(&daemon, "rollback-ended", 1);
    let undo = daemon.json(&["snapshot", "show", "db@before-rollback-1"]);
    assert_eq!(undo["saved_bytes"], 8 * MIB, "{undo}");
    drop(guest);
    daemon.terminate();
}

#[test]
#[ignore = "needs root, to mount a file system"]
fn a_full_directory_loses_no_backup() {
    use crate::backup_directory::{create, fails, images, pool, write};
    let ((daemon, _), mounted) = (pool(), Mounted::new("ext4"));
    let (directory, replace_all) = (mounted.root(), "--increments 0 --chains 1");
    write(&daemon, 0, 1);
    create(&daemon, &directory, replace_all);
    let before = images(&directory, "db");
    mounted.fill();
    fails(&daemon, "create", &directory, replace_all, "is full");
    assert_eq!(images(&directory, "db"), before);
    assert!(
        daemon
            .run(&["snapshot", "verify", text(&directory)])
            .status
            .success()
    );
    assert_eq!(daemon.json(&["snapshot", "list"]), serde_json::json!([]));
    fs::remove_file(directory.join("rest")).unwrap();
    create(&daemon, &directory, replace_all);
    assert_ne!(images(&directory, "db"), before);
}
