//! The sample of two servers, a witness and a second site, with thin volumes and checksums. All were killed just after writes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use serde_json::Value;
use tools::daemon::Daemon;

use super::namespaces::{self, json};
use super::snapshots::{hash, hash_of_disk};
use super::{log_in_at, still_said};
use crate::common::{text, wait_until};

const FOLDER: &str = "/srv/ringfence-released/sites";
const LINK_PORT: u16 = 13270;
const PORTAL_PORT: u16 = 13280;
const SECOND_SITE: usize = 3;

#[test]
#[ignore = "needs root, unshare, mount and ip"]
fn sites_of_a_released_version_open_whole_fail_over_and_replicate() {
    namespaces::run_inside(in_namespaces);
}

/// The hash of a volume or a snapshot on the server with this number.
fn hash_of(servers: &[Daemon], number: usize, name: &str) -> String {
    let daemon = &servers[number];
    if name.contains('@') {
        let file = daemon.path(name);
        daemon
            .cli_ok(&["snapshot", "send", name, text(&file), "--format", "raw"])
            .unwrap();
        return hash(&std::fs::read(file).unwrap());
    }
    let mut session = log_in_at(
        ([127, 0, 0, 1], PORTAL_PORT + number as u16).into(),
        "vm1",
        1,
    );
    let volume = json(daemon, &format!("volume show {name}"));
    // After a start, a replicated volume is closed until the other site has answered.
    wait_until("the volume is served", || {
        session.read(super::lun_of(&volume), 0, 1, 512).is_ok()
    });
    let found = hash_of_disk(&mut session, &volume);
    session.logout().unwrap();
    found
}

fn check_keys(daemon: &Daemon, said: &Value) {
    let keys = json(daemon, "keys thick");
    for field in ["reservation", "registrations"] {
        still_said(field, &said["keys thick"][field], &keys[field]);
    }
}

fn same_fields(then: &Value, now: &Value, fields: &str) {
    for field in fields.split(' ') {
        assert!(!then[field].is_null(), "{field}");
        assert_eq!(then[field], now[field], "{field}");
    }
}

fn in_namespaces() {
    let mut said = namespaces::unpack("sites-6677d630", FOLDER);
    let mut servers = [("a", 0), ("b", 1), ("c", 2), ("d", 3)].map(|(name, number)| {
        namespaces::start(FOLDER, name, LINK_PORT + number, PORTAL_PORT + number)
    });
    let (listed, volumes) = namespaces::wait_until_redundant(&servers[0]);
    for number in 0..3 {
        let (then, now) = (&said["servers"][number], &listed[number]);
        same_fields(then, now, "name role");
        same_fields(
            &then["local_disks"],
            &now["local_disks"],
            "votes devices encrypted",
        );
    }
    for volume in said["volumes"].as_array_mut().unwrap() {
        // The sample was described before its last writes, which took space. Recovery points and verifications follow the date.
        let volume = volume.as_object_mut().unwrap();
        volume.remove("used_bytes");
        volume.remove("shared_bytes");
        for (part, kept) in [
            ("snapshots", &["lost", "trouble"][..]),
            ("verify", &["every_s", "of_pool"]),
            ("checksums", &["lost_bytes"]),
        ] {
            if let Some(Value::Object(part)) = volume.get_mut(part) {
                part.retain(|field, _| kept.contains(&field.as_str()));
            }
        }
    }
    still_said("volumes", &said["volumes"], &volumes);
    let active = usize::from(listed[1]["state"] == "active");
    same_fields(
        &said["replicas"][0],
        &json(&servers[active], "replica show group"),
        "site role epoch volumes every_s compress keep_s",
    );
    same_fields(
        &said["space"],
        &json(&servers[active], "pool space"),
        "thick_bytes promised_bytes overcommit_percent warn_at_percent thin_volumes default_copies",
    );
    let check = |servers: &[Daemon], number: usize| {
        check_keys(&servers[number], &said);
        for (name, expected) in said["sha256"].as_object().unwrap() {
            assert_eq!(hash_of(servers, number, name), *expected, "{name}");
        }
    };
    check(&servers, active);
    servers[active]
        .cli_ok(&["volume", "verify", "--all"])
        .unwrap();
    servers[active]
        .cli_ok(&["replica", "sync", "group"])
        .unwrap();

    namespaces::wait_until_redundant(&servers[0]);
    servers[active].kill().unwrap();
    super::namespaces::await_active(&servers[1 - active]);
    check(&servers, 1 - active);

    // The second site has the old version's recovery point, and this version's increment on top of it.
    servers[1 - active].kill().unwrap();
    servers[SECOND_SITE]
        .cli_ok(&["replica", "promote", "group", "--force", "--clear-keys"])
        .unwrap();
    for name in ["thick", "clone1"] {
        // The kill may have interrupted a scheduled point.
        wait_until("the rollback", || {
            let volume = json(&servers[SECOND_SITE], &format!("volume show {name}"));
            volume["snapshots"]["rollback"].is_null()
        });
        json(
            &servers[SECOND_SITE],
            &format!("grant {name} {}:vm1 ro", super::INITIATORS),
        );
        assert_eq!(
            hash_of(&servers, SECOND_SITE, name),
            said["sha256"][name],
            "{name}"
        );
    }
}

#[test]
#[ignore = "needs root, unshare, mount and ip"]
fn slabs_of_a_released_version_are_renewed_and_survive_a_flipped_bit_before_a_failover() {
    namespaces::run_inside(with_damaged_tables);
}

/// Where each slab begins on a disk, and how many tables it has.
fn slabs_on(disk: &File) -> Vec<(u64, u8)> {
    let slab = |at| {
        let mut header = [0; 41];
        disk.read_exact_at(&mut header, at).unwrap();
        header.starts_with(b"RINGFSL\0").then_some((at, header[40]))
    };
    (0..disk.metadata().unwrap().len())
        .step_by(1 << 20)
        .filter_map(slab)
        .collect()
}

fn with_damaged_tables() {
    let said = namespaces::unpack("sites-6677d630", FOLDER);
    let disks = ["a/a1", "b/b1"].map(|name| {
        File::options()
            .read(true)
            .write(true)
            .open(format!("{FOLDER}/{name}.img"))
            .unwrap()
    });
    let old_slabs = || slabs_on(&disks[0]).iter().filter(|it| it.1 == 1).count();
    assert_eq!(old_slabs(), 3);
    let mut servers = [("a", 0), ("b", 1), ("c", 2), ("d", 3)].map(|(name, number)| {
        namespaces::start(FOLDER, name, LINK_PORT + number, PORTAL_PORT + number)
    });
    let is_renewed = || {
        std::thread::sleep(Duration::from_secs(1));
        (old_slabs() == 0).then_some(())
    };
    tools::process::wait_for("the renewal", Duration::from_secs(300), is_renewed).unwrap();
    let (listed, _) = namespaces::wait_until_redundant(&servers[0]);
    let standby = usize::from(listed[0]["state"] == "active");
    let (disk, slabs) = (&disks[standby], slabs_on(&disks[standby]));
    assert!(!slabs.is_empty());
    for (start, _) in slabs {
        let (in_table, mut byte) = (start + 4096 + 30, [0]);
        disk.read_exact_at(&mut byte, in_table).unwrap();
        disk.write_all_at(&[byte[0] ^ 1], in_table).unwrap();
    }
    disk.sync_all().unwrap();
    servers[1 - standby].kill().unwrap();
    namespaces::await_active(&servers[standby]);
    for (name, expected) in said["sha256"].as_object().unwrap() {
        assert_eq!(hash_of(&servers, standby, name), *expected, "{name}");
    }
}
