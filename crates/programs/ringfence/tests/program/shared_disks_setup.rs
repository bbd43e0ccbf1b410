//! Setting servers up and taking them apart: the witness, local files, devices and servers that leave.

use std::os::unix::fs::FileExt;

use cluster::proof::{Sender, own_features};
use cluster::talk::{Ask, Reply, Request};
use cluster::{Notice, talk};
use initiator::{Config, Session};
use scsi::Lun;
use serde_json::Value;
use tools::daemon::TARGET_NAME;
use volume_manager::mark::{MARK_OFFSET_BYTES, ServingMark};
use volume_manager::notice::{self, NOTICE_BYTES, NOTICE_OFFSET_BYTES};

use crate::common::{Daemon, events, events_of_all_servers, text, wait_for, wait_until};
use crate::shared_disks::{Server, servers, storage};

/// The identifiers of the problems that a daemon reports.
fn problems(daemon: &Daemon) -> Vec<String> {
    let output = daemon.run(&["health", "--json"]);
    let health: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let problems = health["problems"].as_array().into_iter().flatten();
    problems
        .map(|one| one["id"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn a_pool_of_two_luns_loses_its_witness_and_is_taken_over() {
    let (storage, disks) = storage();
    let [mut a, b] = servers(&disks[..2], [5, 6]);
    let devices = |server: &Server| {
        server
            .daemon
            .json(&["device", "list"])
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(devices(&a), 2);
    assert!(!a.daemon.state().join("witness.img").exists());
    wait_until("the call for a third LUN and an address", || {
        let mut found = problems(&a.daemon);
        found.sort();
        found == ["heads-address", "heads-devices"]
    });
    a.daemon.kill();
    wait_until("b serves", || b.serves());
    assert_eq!(b.daemon.json(&["volume", "show", "v"])["health"], "good");

    let file = b.daemon.path("local.img");
    let add = ["device", "add", "local", text(&file), "--size", "64M"];
    let refused = b.daemon.fails(6, &add);
    assert!(
        refused.contains("cannot reach") && !file.exists(),
        "{refused}"
    );

    // A LUN is reserved while it is in the pool, and no longer.
    storage.json(&["volume", "create", "disk3", "--size", "64M"]);
    storage.json(&["grant", "disk3", "*", "rw"]);
    let lun = format!("{}3", disks[2].trim_end_matches('2'));
    b.daemon.json(&["device", "add", "san2", &disks[2]]);
    assert!(!problems(&b.daemon).contains(&"heads-devices".to_owned()));
    wait_until("three copies of the keys", || {
        b.daemon.json(&["volume", "show", "v"])["keys"]["current"] == 3
    });
    b.daemon.json(&["device", "add", "san3", &lun]);
    assert!(!storage.json(&["keys", "disk3"])["reservation"].is_null());
    b.daemon.json(&["device", "remove", "san3"]);
    let keys = storage.json(&["keys", "disk3"]);
    assert!(keys["reservation"].is_null(), "{keys}");
    assert_eq!(keys["registrations"], serde_json::json!([]));
}

#[test]
fn a_command_waits_for_the_restart_that_follows_a_join() {
    let (_storage, disks) = storage();
    let [a, b] = [("a", 41), ("b", 42)].map(|(name, number)| Server::start(name, number));
    let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
    for (number, disk) in disks.iter().enumerate() {
        a.daemon
            .json(&["device", "add", &format!("san{number}"), disk]);
    }
    // The server restarts because this disk uses the page cache.
    a.daemon.add_cached_device("cached", "64M");
    b.daemon.json(&[&["pool", "join"], &disks[..]].concat());
    a.daemon.json(&["head", "fence-by", "b", "reservation"]);
    assert_eq!(events(&a.daemon, "daemon-started").len(), 2);
    assert_eq!(b.daemon.json(&["status"])["reactors"], 0, "b stands by");
}

#[test]
fn the_new_server_shows_who_was_fenced_before_the_failover() {
    let (_storage, disks) = storage();
    let [mut a, b] = servers(&disks, [43, 44]);
    a.daemon.json(&["grant", "v", "*", "rw"]);
    let (lun, kind) = (
        Lun::default(),
        reservation::ReservationType::WriteExclusiveRegistrantsOnly,
    );
    let [mut winner, _loser] = [1, 2].map(|key| {
        let mut session = crate::snapshots::connect(&a.daemon, &format!("vm{key}"));
        session.clear_unit_attentions(lun).unwrap();
        session.register(lun, 0, key, true).unwrap();
        session
    });
    winner.reserve(lun, 1, kind).unwrap();
    winner.preempt_and_abort(lun, 1, 2, kind).unwrap();
    wait_until("the copy", || {
        !events_of_all_servers(&b.daemon, "fenced").is_empty()
    });
    a.daemon.kill();
    wait_until("b serves", || b.serves());
    a.restart();
    let (original, copies) = (
        events(&a.daemon, "preempted"),
        events_of_all_servers(&b.daemon, "preempted"),
    );
    assert_eq!((original.len(), copies.len()), (1, 1));
    for field in ["time", "party", "by", "volume"] {
        assert_eq!(copies[0][field], original[0][field]);
    }
    assert_eq!(
        copies[0]["copied_from"],
        serde_json::json!({ "head": "a", "sequence": original[0]["sequence"] })
    );
    let text = b.daemon.run(&["events", "--kind", "preempted"]).stdout;
    assert!(String::from_utf8(text).unwrap().contains("  on a: v: "));
    wait_until("the events of b on a", || {
        let served = events_of_all_servers(&a.daemon, "head-serves");
        served
            .iter()
            .any(|event| event["copied_from"]["head"] == "b")
    });
}

/// Damages the notices on these LUNs of `storage`. A second call repairs them.
fn flip_bit_of_notices(storage: &Daemon, luns: [&str; 2]) {
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(storage.path("d1.img"))
        .unwrap();
    for lun in luns {
        let map = storage.json(&["volume", "map", lun]);
        let mut extents = map["extents"].as_array().unwrap().iter();
        let data = extents.find(|it| it["region"] == "public").unwrap();
        let offset_bytes = data["device_offset_bytes"].as_u64().unwrap() + NOTICE_OFFSET_BYTES;
        let mut sector = [0; 512];
        file.read_exact_at(&mut sector, offset_bytes).unwrap();
        assert!(sector.starts_with(b"RINGFNT"));
        sector[100] ^= 1;
        file.write_all_at(&sector, offset_bytes).unwrap();
    }
}

#[test]
fn a_switch_asks_first_and_a_removed_server_never_takes_over() {
    let (storage, disks) = storage();
    let [mut a, mut b] = servers(&disks, [7, 8]);
    assert!(!a.state("b")["features"].as_array().unwrap().is_empty());
    let refused = a.daemon.fails(6, &["head", "remove", "b", "--dead"]);
    assert!(refused.contains("b is running"), "{refused}");
    a.daemon.fails(6, &["head", "remove", "a"]);
    a.daemon.fails(5, &["head", "remove", "c"]);

    // Its last proof is still valid when the switch is asked for.
    b.daemon.kill();
    let refused = a.daemon.fails(6, &["head", "switch", "b"]);
    assert!(refused.contains("b cannot serve"), "{refused}");

    a.daemon.json(&["head", "remove", "b"]);
    assert!(a.state("b").is_null());
    assert_eq!(events(&a.daemon, "head-removed")[0]["declared_dead"], false);
    let key = |disk| storage.json(&["keys", disk])["registrations"][0]["key"].clone();
    let held_by_a = key("disk0");

    // A standby would take the pool at once when the serving server stops in order.
    assert_eq!(a.daemon.terminate(), 0);
    let restart_as_removed = |b: &mut Server| {
        b.restart();
        wait_until("b knows that it was removed", || {
            b.state("b")["problems"].to_string().contains("removed")
        });
    };
    // Only the notice says that b was removed, and any one intact copy must be enough.
    for damaged in [["disk0", "disk1"], ["disk1", "disk2"], ["disk0", "disk2"]] {
        flip_bit_of_notices(&storage, damaged);
        restart_as_removed(&mut b);
        b.daemon.kill();
        flip_bit_of_notices(&storage, damaged);
    }
    restart_as_removed(&mut b);
    a.restart();
    wait_until("a serves", || a.serves());
    assert!(events(&b.daemon, "head-serves").is_empty() && a.state("b").is_null());
    assert_eq!(key("disk0"), held_by_a);

    // An operator can let it join again.
    b.daemon.json(&["pool", "leave"]);
    wait_until("b has no pool", || b.serves());
    let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
    b.daemon.json(&[&["pool", "join"], &disks[..]].concat());
    wait_until("b would take over", || a.state("b")["automatic"] == true);
    b.daemon.kill();
    a.daemon.json(&["head", "remove", "b", "--dead"]);
    a.daemon.json(&["pool", "leave"]);
    a.daemon.json(&["pool", "export"]);
}

/// Speaks to the serving server as the server `old` that understands these features. It reads the first LUN of `storage` for
/// that.
fn ask_as(storage: &Daemon, features: Vec<String>, ask: Ask) -> Reply {
    let target = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new("iqn.2026-11.com.example:old", [0x80, 0, 0, 0, 0, 1], target);
    let portal = storage.portals[0].to_string().parse().unwrap();
    let mut session = Session::connect(portal, config).unwrap();
    session.clear_unit_attentions(Lun::default()).unwrap();
    let mut read = |offset_bytes: u64, bytes: usize| {
        let read = session.read(Lun::default(), offset_bytes / 512, bytes as u32 / 512, 512);
        read.unwrap()
    };
    let (mark, notice) = wait_for("the notice of this opening", || {
        let mark = ServingMark::decode(&read(MARK_OFFSET_BYTES, 512))?;
        let stored = notice::Notice::decode(&read(NOTICE_OFFSET_BYTES, NOTICE_BYTES))?;
        let notice = Notice::decode(&stored.text).filter(|_| stored.opening == mark.opening)?;
        Some((mark, notice))
    });
    let request = Request {
        pool: mark.pool,
        opening: mark.opening,
        counter: mark.counter,
        from: Sender {
            name: "old".to_owned(),
            key: 77,
            devices: notice.devices.iter().map(|device| device.uuid).collect(),
            features,
            ..Sender::default()
        },
        ask,
    };
    assert!(notice.certificate.is_some(), "newer standbys use TLS");
    // Such a server does not know the certificate, and signs its request.
    let notice = Notice {
        certificate: None,
        ..notice
    };
    talk::ask(&cluster::route::Route::to_portals(&notice), &request)
}

#[test]
fn a_feature_is_used_only_when_every_server_understands_it() {
    let (storage, disks) = storage();
    let [mut a, b] = servers(&disks, [9, 10]);
    let grant = ["grant", "v", "iqn.2026-11.com.example:vm*", "rw"];
    let refused = ask_as(&storage, Vec::new(), Ask::Join).unwrap_err();
    assert!(refused.message.contains("block-checksums"), "{refused}");
    a.daemon.json(&["volume", "set", "v", "--checksums", "off"]);
    ask_as(&storage, Vec::new(), Ask::Join).unwrap();
    assert!(!a.daemon.run(&grant).status.success());
    let nvme = a
        .daemon
        .fails(6, &["pool", "address", "add", "127.0.0.9", "--nvme"]);
    assert!(nvme.contains("NVMe"), "{nvme}");
    let listed = String::from_utf8(a.daemon.run(&["head", "list"]).stdout).unwrap();
    assert!(
        listed.contains("Withheld until old is upgraded"),
        "{listed}"
    );

    // The next server knows of it too, although it has never heard from it.
    a.daemon.kill();
    wait_until("b serves", || b.serves());
    assert!(!b.daemon.run(&grant).status.success());
    let refused = b.daemon.fails(6, &["head", "remove", "old"]);
    assert!(refused.contains("not fenced"), "{refused}");

    // It is upgraded, and then downgraded.
    ask_as(&storage, own_features(), Ask::Here).unwrap();
    b.daemon.json(&grant);
    let listed = ask_as(&storage, Vec::new(), Ask::Here).unwrap();
    let old = listed.iter().find(|server| server.name == "old").unwrap();
    let names_it = old.problems.iter().any(|one| one.contains("prefix-grants"));
    assert!(!old.automatic && names_it, "{old:?}");

    // Its key is worth nothing after its removal, and it cannot join again.
    b.daemon.json(&["head", "remove", "old", "--dead"]);
    ask_as(&storage, Vec::new(), Ask::Here).unwrap_err();
    let refused = ask_as(&storage, Vec::new(), Ask::Join).unwrap_err();
    assert!(refused.message.contains("prefix-grants"), "{refused}");
    b.daemon
        .json(&["grant", "v", "iqn.2026-11.com.example:db*", "rw"]);
}
