//! A pool on loop devices, with and without the page cache. Block devices are read, written and flushed in other ways than files.

use std::os::fd::AsRawFd;

use tools::loops::LoopDevice;

use super::*;
use crate::common::wait_until;

#[test]
#[ignore = "needs root and loop devices"]
fn a_mirror_on_cached_block_devices_is_resynchronized_grown_and_replaced() {
    life_of_a_mirror(&["--page-cache"]);
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_mirror_on_direct_block_devices_is_resynchronized_grown_and_replaced() {
    life_of_a_mirror(&["--direct"]);
}

fn life_of_a_mirror(options: &[&str]) {
    let mut daemon = Daemon::start();
    let disks = ["d1", "d2", "d3"].map(|name| {
        let disk = LoopDevice::create(&daemon.path(name), 128).unwrap();
        daemon.json(&[&["device", "add", name, text(disk.path())], options].concat());
        disk
    });
    let wait_until_good = |daemon: &Daemon| {
        wait_until("two good copies", || {
            daemon.json(&["volume", "show", "v"])["health"] == "good"
        })
    };
    daemon.json(&["volume", "create", "v", "4M", "--copies=2", "--on=d1,d2"]);
    daemon.json(&["grant", "v", VM, "rw"]);
    daemon.fail_device("d2");
    log_in(&daemon)
        .write(Lun::default(), 0, pattern(), 512, true)
        .unwrap();
    daemon.json(&["device", "online", "d2"]);
    wait_until_good(&daemon);

    let file = File::options().write(true).open(daemon.path("d3"));
    file.unwrap().set_len(256 * MIB).unwrap();
    let mut resize = tools::process::command("losetup", ["--set-capacity"]);
    tools::process::run(resize.arg(disks[2].path())).unwrap();
    wait_for_event(&daemon, "device-grown");

    // The data now has to come from the copy that was resynchronized.
    daemon.fail_device("d1");
    let replaced = daemon.run(&["device", "replace", "d1", "d3"]);
    assert!(replaced.status.success(), "{replaced:?}");
    daemon.kill();
    daemon.restart(&PORTAL);
    wait_until_good(&daemon);
    check(&daemon);
    assert!(daemon.run(&["volume", "verify", "v"]).status.success());
    assert_eq!(daemon.terminate(), 0);
}

fn run(program: &str, options: &[&str], path: &std::path::Path) {
    tools::process::run(std::process::Command::new(program).args(options).arg(path)).unwrap();
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_new_4kn_disk_bypasses_the_page_cache_and_takes_writes_of_one_sector() {
    let daemon = Daemon::start();
    let disk = LoopDevice::create(&daemon.path("d1"), 64).unwrap();
    run("losetup", &["--sector-size", "4096"], disk.path());
    assert_eq!(
        daemon.json(&["device", "add", "d1", text(disk.path())])["direct"],
        true
    );
    daemon.json(&["volume", "create", "v", "4M"]);
    daemon.json(&["grant", "v", VM, "rw"]);
    let mut guest = log_in(&daemon);
    for sector in [7, 8, 6] {
        guest
            .write(
                Lun::default(),
                sector.into(),
                vec![sector; 512].into(),
                512,
                false,
            )
            .unwrap();
    }
    let read = guest.read(Lun::default(), 5, 5, 512).unwrap();
    assert!(read[..] == [0, 6, 7, 8, 0].map(|byte| [byte; 512]).concat());
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_cached_write_that_the_disk_refuses_later_fails_the_device_and_the_next_flush() {
    let daemon = Daemon::start();
    let small = daemon.path("small");
    std::fs::create_dir(&small).unwrap();
    run("mount", &["-t", "tmpfs", "-o", "size=16m", "tmpfs"], &small);
    let disk = LoopDevice::create(&small.join("d1"), 64).unwrap();
    let backing = File::open(small.join("d1")).unwrap();
    let mut filler = File::create(small.join("filler")).unwrap();
    run("umount", &["--lazy"], &small);
    daemon.json(&["device", "add", "d1", text(disk.path()), "--page-cache"]);
    daemon.json(&["volume", "create", "v", "4M", "--writes=cached"]);
    daemon.json(&["grant", "v", VM, "rw"]);
    let mut guest = log_in(&daemon);
    guest.synchronize_cache(Lun::default()).unwrap();
    // The volume's data becomes a hole in a full file system.
    let map = daemon.json(&["volume", "map", "v"]);
    let mut extents = map["extents"].as_array().unwrap().iter();
    let start =
        extents.find(|it| it["region"] == "public").unwrap()["device_offset_bytes"].to_string();
    let path = format!("/proc/{}/fd/{}", std::process::id(), backing.as_raw_fd());
    run(
        "fallocate",
        &["--punch-hole", "--offset", &start, "--length=1M"],
        path.as_ref(),
    );
    std::io::copy(&mut std::io::repeat(1), &mut filler).unwrap_err();
    // This opening stands for the kernel's writing in the background.
    let kernel = File::open(disk.path()).unwrap();
    guest
        .write(Lun::default(), 0, pattern(), 512, false)
        .unwrap();
    kernel.sync_data().unwrap_err();
    // No later write fails.
    filler.set_len(0).unwrap();
    wait_until("the failure", || {
        daemon.json(&["device", "show", "d1"])["state"] == "failed"
    });
    guest.synchronize_cache(Lun::default()).unwrap_err();
}
