//! What people see of a pool: one status, one job for a disk or a verification, the largest volumes, and protected volumes.

use serde_json::{Value, json};

use crate::clones::rot;
use crate::common::{Daemon, await_events, events, text, wait_until};
use crate::snapshots::{MIB, fill, log_in, log_out};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(daemon: &Daemon, line: &str) -> Value {
    daemon.json(&words(line))
}

#[track_caller]
fn shows(daemon: &Daemon, line: &str, expected: &str) -> String {
    let output = daemon.run(&words(line));
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() && shown.contains(expected),
        "{line}: {output:?}"
    );
    shown
}

fn pool_of_two() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "256M");
    daemon.add_device("d2", "256M");
    daemon
}

/// The thick volume `db` has 2 MiB, and the thin volume `scratch` has 3 MiB of data. Each has two copies.
/// A job does its first MiB at once. At 1 KiB per second, the next one waits for 17 minutes.
fn pool_with_data() -> Daemon {
    let daemon = pool_of_two();
    run(&daemon, "pool set --verify-every never");
    run(&daemon, "volume create db --size 2M --copies 2");
    run(&daemon, "volume create scratch --size 8M --copies 2 --thin");
    run(&daemon, "grant db * rw");
    run(&daemon, "grant scratch * rw");
    let mut guest = log_in(&daemon, "vm1");
    fill(&mut guest, 0, 2 * MIB, 1);
    fill(&mut guest, 1, 3 * MIB, 2);
    log_out(&daemon, guest);
    daemon
}

#[test]
fn a_disk_is_replaced_by_one_job_and_space_is_shown_by_volume() {
    let daemon = pool_with_data();
    let largest = &run(&daemon, "pool space --largest 1")["volumes"];
    assert_eq!(
        *largest,
        json!([{"volume": "scratch", "copies": 2, "data_bytes": 6 * MIB, "shared_bytes": 0, "snapshot_bytes": 0}])
    );
    let space = shows(&daemon, "pool space", "scratch");
    assert!(
        space.starts_with("Can be written") && !space.contains("slab"),
        "{space}"
    );

    run(&daemon, "snapshot create db@mon");
    shows(&daemon, "pool space", "all of db together");

    daemon.add_device("d3", "256M");
    let begun = shows(
        &daemon,
        "device replace d1 d3 --rate 1K --detach",
        "job wait d1",
    );
    assert_eq!(begun.lines().count(), 1, "{begun}");
    assert_eq!(run(&daemon, "job pause d1")["state"], "paused");
    shows(&daemon, "status", "d1: replace, paused");
    shows(&daemon, "pool status", "d1: replace, paused");
    let list = shows(&daemon, "job list", "d1 ");
    assert!(
        list.matches("replace").count() == 1 && !list.contains("slab"),
        "{list}"
    );
    shows(&daemon, "job list --json", "slab:");
    run(&daemon, "job rate d1 auto");
    run(&daemon, "job resume d1");
    // The second time, the job has certainly ended before the command.
    for _ in 0..2 {
        shows(&daemon, "job wait d1", "replace of d1 done");
    }
    let list = shows(&daemon, "job list --all", "d1 ");
    assert!(
        list.matches("replace").count() == 1 && !list.contains("slab"),
        "{list}"
    );
}

#[test]
fn the_verification_of_the_pool_survives_a_restart_and_every_run_is_recorded() {
    let mut daemon = pool_with_data();
    shows(&daemon, "pool status", "not yet");
    run(&daemon, "volume verify db --detach");
    await_events(&daemon, "volume-verified", 1);
    assert!(run(&daemon, "volume show db")["last_verified"].is_string());

    run(&daemon, "pool verify --rate 1K --detach");
    run(&daemon, "job cancel pool");
    assert!(
        daemon
            .fails(1, &words("job wait pool"))
            .contains("cancelled")
    );
    wait_until("the end of its part", || {
        run(&daemon, "job list") == json!([])
    });

    run(&daemon, "pool verify --rate 1K --detach");
    run(&daemon, "job pause pool");
    daemon.terminate();
    daemon.restart(&[]);
    assert_eq!(run(&daemon, "job show pool")["state"], "paused");
    run(&daemon, "job rate pool auto");
    run(&daemon, "job resume pool");
    shows(&daemon, "job wait pool", "verify of pool done");

    rot(&daemon, "db", 1, 2_000_000);
    shows(&daemon, "pool verify", "4 KiB repaired");
    assert_eq!(events(&daemon, "pool-verified")[1]["repaired_bytes"], 4096);
    shows(&daemon, "pool show", "4 KiB repaired");

    for copy in 0..2 {
        rot(&daemon, "db", copy, 5000);
    }
    assert_eq!(daemon.run(&words("pool verify")).status.code(), Some(1));
    shows(&daemon, "pool status", "db: damage");
}

#[test]
fn a_protected_volume_is_neither_deleted_nor_rolled_back() {
    let daemon = pool_of_two();
    run(&daemon, "tenant create acme --quota 16M");
    for line in [
        "volume create prod --size 1M --thin",
        "snapshot create prod@mon",
        "volume create test --from prod@mon",
        "volume set prod --protected",
    ] {
        run(&daemon, &format!("--tenant acme {line}"));
    }
    for line in [
        "--tenant acme volume delete prod",
        "--tenant acme snapshot rollback prod@mon --yes",
        "volume delete acme/prod --force --snapshots",
    ] {
        let refusal = daemon.fails(6, &words(line));
        assert!(refusal.contains("prod is protected"), "{refusal}");
    }
    let (other, backup) = (pool_of_two(), daemon.path("backup.json"));
    daemon.json(&["pool", "backup", text(&backup)]);
    other.json(&["pool", "restore", text(&backup), "--yes"]);
    assert_eq!(run(&other, "volume show acme/prod")["protected"], true);

    run(&daemon, "volume set acme/prod --protected off");
    shows(
        &daemon,
        "volume delete acme/prod",
        "with 1 snapshot (mon); its clones stay (acme/test)",
    );
    assert_eq!(events(&daemon, "volume-protection-set").len(), 2);
}

#[test]
fn an_existing_volume_can_keep_its_keys_across_reboots() {
    let daemon = pool_of_two();
    assert_eq!(
        run(&daemon, "volume create v --size 1M")["persist"],
        "aptpl"
    );
    shows(
        &daemon,
        "volume set v --persist always",
        "survive every reboot",
    );
    assert_eq!(run(&daemon, "volume set v --iops 100")["persist"], "always");
    assert_eq!(events(&daemon, "volume-persist-set").len(), 1);
}

#[test]
fn the_devices_that_a_volume_may_use_are_shown_and_can_be_changed() {
    let daemon = pool_of_two();
    assert_eq!(
        run(&daemon, "volume create v --size 1M --on d1")["on"],
        json!(["d1"])
    );
    shows(&daemon, "volume show v", "Only on");
    shows(&daemon, "volume set v --on any", "may use any device");
    daemon.fails(5, &words("volume set v --on d9"));
    let refusal = daemon.fails(6, &words("volume set v --on d2"));
    assert!(refusal.contains("volume migrate v --to d2"), "{refusal}");
    shows(&daemon, "volume migrate v --to d2", "");
    assert!(run(&daemon, "volume show v")["on"].is_null());
    shows(&daemon, "volume set v --on d2", "may use only d2");
    assert_eq!(events(&daemon, "volume-devices-set").len(), 2);
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    the_verification_of_the_pool_survives_a_restart_and_every_run_is_recorded,
}
