//! The sample with a backup directory, recorded certificates, a paused move of a thin volume, and a removed server.

use serde_json::{Value, json};
use tools::daemon::Daemon;

use super::namespaces::{self, json};
use super::{check_records, log_in_at, still_said};
use crate::common::wait_until;

const SAMPLE: &str = "backups-0.5.0";
const FOLDER: &str = "/srv/ringfence-released/backups";
const LINK_PORT: u16 = 13330;
const PORTAL_PORT: u16 = 13340;

#[test]
#[ignore = "needs root, unshare, mount and ip"]
fn a_pool_of_0_5_0_continues_its_backups_and_its_move_and_gets_its_copies_back() {
    namespaces::run_inside(continue_pool);
}

#[test]
#[ignore = "needs root, unshare, mount and ip"]
fn a_backup_directory_of_0_5_0_restores() {
    namespaces::run_inside(restore_pool);
}

fn continue_pool() {
    let mut said = namespaces::unpack(SAMPLE, FOLDER);
    let (a, _witness) = (start("a", 0), start("c", 2));
    namespaces::await_active(&a);
    wait_until("the thin volume's shared space is measured", || {
        json(&a, "volume show thin")["shared_bytes"].is_u64()
    });
    // This field depends on the day of the test.
    let certificate = said["certificates"][0].as_object_mut().unwrap();
    certificate.remove("days_left").unwrap();
    for (what, command) in [
        ("volumes", "volume list"),
        ("jobs", "job list"),
        ("domain", "domain show dom"),
        ("certificates", "certificate list"),
        ("backups", "backup list"),
        ("images", &format!("backup list {FOLDER}/backup")),
        ("configuration", "pool backup -"),
    ] {
        still_said(what, &said[what], &json(&a, command));
    }

    run(&a, "job rate thin auto");
    run(&a, "job resume thin");
    run(&a, "job wait thin");
    assert_eq!(json(&a, "volume show thin")["devices"], json!(["a2"]));
    check_data(&said);

    run(&a, &format!("backup create {FOLDER}/backup"));
    let images = json(&a, &format!("backup list {FOLDER}/backup"));
    for volume in [0, 1] {
        assert_eq!(images[volume]["snapshots"][2]["complete"], false);
    }

    let _d = join(&a, "d", 3);
    run(
        &a,
        &format!("device add d1 d:{FOLDER}/d/d1.img --size 512M"),
    );
    wait_until("the new server has the second copy", || {
        let thick = json(&a, "volume show thick");
        thick["health"] == "good" && thick["devices"] == json!(["a1", "d1"])
    });
}

fn restore_pool() {
    let said = namespaces::unpack(SAMPLE, FOLDER);
    std::fs::remove_dir_all(format!("{FOLDER}/a")).unwrap();
    let a = start("a", 0);
    run(&a, &format!("device add a1 {FOLDER}/a/a1.img --size 512M"));
    run(&a, &format!("device add a2 {FOLDER}/a/a2.img --size 512M"));
    let _b = join(&a, "b", 1);
    run(
        &a,
        &format!("device add b1 b:{FOLDER}/b/b1.img --size 512M"),
    );
    run(
        &a,
        &format!("backup restore {FOLDER}/backup --members vm1,vm2 --yes"),
    );
    let restored = json(&a, "volume list");
    for (position, volume) in said["volumes"].as_array().unwrap().iter().enumerate() {
        for field in ["name", "lun", "naa", "size_bytes", "thin", "domain"] {
            assert_eq!(restored[position][field], volume[field], "{field}");
        }
    }
    check_data(&said);
}

fn start(name: &str, number: u16) -> Daemon {
    std::fs::create_dir_all(format!("{FOLDER}/{name}")).unwrap();
    namespaces::start(FOLDER, name, LINK_PORT + number, PORTAL_PORT + number)
}

/// Starts a new server, and lets it join the pool of `active`.
fn join(active: &Daemon, name: &str, number: u16) -> Daemon {
    let new = start(name, number);
    let invited = json(active, "server invite");
    let invitation = invited["invitation"].as_str().unwrap();
    run(&new, &format!("server join --invitation {invitation}"));
    new
}

/// Reads the records of `thick` and `thin` from the server `a`.
fn check_data(said: &Value) {
    let mut session = log_in_at(([127, 0, 0, 1], PORTAL_PORT).into(), "vm1", 1);
    for volume in [0, 1] {
        check_records(&mut session, &said["volumes"][volume]);
    }
}

fn run(server: &Daemon, command: &str) {
    server.cli_ok(&Vec::from_iter(command.split(' '))).unwrap();
}
