//! Pools that released versions wrote (`testing/released`), opened by this one: everything that they said of them is still
//! said, their data is there, and what they had begun goes on.

mod backups;
mod https;
mod large;
mod missed_writes;
mod namespaces;
mod servers;
mod sites;
mod snapshots;

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use initiator::{Config, Session};
use scsi::Lun;
use serde_json::{Value, json};

use crate::common::{Daemon, text, wait_for};

/// What the pools are used by, as `testing/released/README.md` says.
const INITIATORS: &str = "iqn.2026-11.dev.ringfence.bar";
const TARGET: &str = "iqn.2026-11.dev.ringfence:bar";
/// The samples of a single server with keys, a fence and a job. All but the first have a backup, a token and an alert.
const POOLS: [&str; 6] = [
    "pool-8fa2bb6",
    "pool-181f6d8",
    "pool-00fb285",
    "pool-6677d630",
    "pool-ac2e18be",
    "pool-9d59cc4c",
];
/// Volumes with records in their first blocks.
const WITH_RECORDS: [&str; 3] = ["plain", "mirror", "moving"];
/// What is about the daemon that was asked or its computer, or counts what it did, and not about the pool.
const OF_THE_MOMENT: [&str; 10] = [
    "latency",
    "disks",
    "no_disks",
    "encryption",
    "path",
    "allocated_bytes",
    "sessions",
    "in_use_by",
    "sequence",
    "errors",
];

/// An archive of `testing/released`.
fn archive(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../testing/released");
    folder.join(format!("{name}.tar.zst"))
}

/// Unpacks an archive, and gives what the version that wrote it said.
fn extract(archive: &Path, folder: &Path) -> Value {
    let stream = ruzstd::decoding::StreamingDecoder::new(File::open(archive).unwrap()).unwrap();
    tar::Archive::new(stream).unpack(folder).unwrap();
    serde_json::from_reader(File::open(folder.join("snap.json")).unwrap()).unwrap()
}

/// Unpacks an archive beside the state of `daemon`, whose devices its images become and which gets its state files, and gives
/// what the version that wrote them said.
fn unpack(daemon: &Daemon, archive: &Path) -> Value {
    let folder = daemon.path("released");
    let said = extract(archive, &folder);
    let backup = File::open(folder.join("backup.json"))
        .map(|file| serde_json::from_reader::<_, Value>(file).unwrap());
    let listed = said
        .get("devices")
        .or(backup.as_ref().ok().map(|backup| &backup["devices"]));
    let devices: Vec<Value> = listed
        .unwrap()
        .as_array()
        .unwrap()
        .iter()
        .map(|device| {
            let image = folder.join(format!("{}.img", device["name"].as_str().unwrap()));
            json!({ "path": text(&image), "direct": device["direct"] == true })
        })
        .collect();
    std::fs::create_dir_all(daemon.state()).unwrap();
    for file in std::fs::read_dir(folder.join("state"))
        .into_iter()
        .flatten()
    {
        let file = file.unwrap();
        std::fs::copy(file.path(), daemon.state().join(file.file_name())).unwrap();
    }
    let list = json!({ "version": 1, "devices": devices });
    std::fs::write(daemon.state().join("devices.json"), list.to_string()).unwrap();
    said
}

/// This computer is another one, or has been started anew since: PRGENERATION begins at 0 (SPC-4 6.15.2).
fn after_power_on(said: &mut Value) {
    for (what, keys) in said.as_object_mut().unwrap() {
        if what.starts_with("keys ") {
            assert_ne!(keys["generation"], 0);
            keys["generation"] = json!(0);
        }
    }
}

/// Every value of `then` is in `now`, at the same place; what is new beside it is let be.
fn still_said(place: &str, then: &Value, now: &Value) {
    match (then, now) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields {
                if !OF_THE_MOMENT.contains(&name.as_str()) {
                    still_said(&format!("{place}.{name}"), value, &now[name]);
                }
            }
        }
        (Value::Array(then), Value::Array(now)) => {
            assert_eq!(then.len(), now.len(), "{place}: {now:?}");
            for (index, (then, now)) in then.iter().zip(now).enumerate() {
                still_said(&format!("{place}[{index}]"), then, now);
            }
        }
        // A snapshot table gets its duplicate soon after the start. That takes one slot, and one more is reserved.
        _ if then != now && place.ends_with(".snapshots.free_bytes") => {
            assert_eq!(*now, then.as_u64().unwrap() - 65_536, "{place}")
        }
        _ if then != now && place.ends_with(".snapshots.reserved_bytes") => {
            assert_eq!(*now, then.as_u64().unwrap() + 65_536, "{place}")
        }
        _ => assert_eq!(then, now, "{place}"),
    }
}

fn lun_of(volume: &Value) -> Lun {
    Lun::new(volume["lun"].as_u64().unwrap() as u16).unwrap()
}

/// The first 16 bytes of a block that a sample's guest has written.
fn record(number: u64) -> Vec<u8> {
    [b"RFBR", &7_u32.to_be_bytes()[..], &number.to_be_bytes()].concat()
}

/// The records in the first blocks of a volume are those that were written.
fn check_records(session: &mut Session, volume: &Value) {
    let lun = lun_of(volume);
    session.clear_unit_attentions(lun).unwrap();
    for number in 0..64_u64 {
        let block = session.read(lun, number * 8, 1, 512).unwrap();
        assert_eq!(
            block[..16],
            record(number),
            "record {number} of {}",
            volume["name"]
        );
    }
}

fn log_in(daemon: &Daemon, initiator: &str, isid: u8) -> Session {
    log_in_at(daemon.portals[0].parse().unwrap(), initiator, isid)
}

fn log_in_at(portal: SocketAddr, initiator: &str, isid: u8) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET.to_owned(),
    };
    let name = format!("{INITIATORS}:{initiator}");
    let config = Config::new(name, [0x80, 0x12, 0x34, 0x56, 0, isid], kind);
    Session::connect(portal, config).unwrap()
}

/// Checks the samples side by side. Each daemon first waits for a sign of life from the server that wrote its sample.
fn check_each(samples: &[&str], check: fn(&str)) {
    std::thread::scope(|scope| {
        for &sample in samples {
            scope.spawn(move || check(sample));
        }
    });
}

#[test]
fn pools_of_released_versions_open_whole() {
    check_each(&POOLS, open_whole);
}

fn open_whole(sample: &str) {
    let archive = archive(sample);
    let mut daemon = Daemon::without_process();
    let said = unpack(&daemon, &archive);
    daemon.restart(&["--portal", "127.0.0.1:0", "--target-name", TARGET]);
    let mut told = said.clone();
    after_power_on(&mut told);
    for (what, then) in told.as_object().unwrap() {
        let command = match what.as_str() {
            "volumes" => vec!["volume", "list"],
            "devices" => vec!["device", "list"],
            "domain" => vec!["domain", "show", "dom"],
            "jobs" => vec!["job", "list"],
            "grants" => vec!["grants", "plain"],
            keys => keys.split(' ').collect(),
        };
        let place = format!("{}: {what}", archive.display());
        still_said(&place, then, &daemon.json(&command));
    }

    let mut vm1 = log_in(&daemon, "vm1", 1);
    let volumes = said["volumes"].as_array().unwrap();
    let with_records = |volume: &&Value| WITH_RECORDS.iter().any(|name| volume["name"] == *name);
    for volume in volumes.iter().filter(with_records) {
        check_records(&mut vm1, volume);
    }
    let mut vm2 = log_in(&daemon, "vm2", 2);
    let plain = Lun::new(0).unwrap();
    vm2.clear_unit_attentions(plain).unwrap();
    let refused = vm2.read(plain, 0, 1, 512).unwrap_err();
    assert!(
        refused.is_reservation_conflict(),
        "the fenced member reads: {refused}"
    );

    // What was begun is finished, with what is there now.
    daemon.json(&["job", "rate", "moving", "auto"]);
    daemon.json(&["job", "resume", "moving"]);
    assert!(daemon.run(&["job", "wait", "moving"]).status.success());
    let moved = daemon.json(&["volume", "show", "moving"]);
    assert_eq!(moved["devices"], json!(["d3"]));
    check_records(&mut vm1, &moved);
    assert_eq!(daemon.terminate(), 0);
}

/// A sample, unpacked for a daemon that does not run yet.
fn with_state(sample: &str) -> (Daemon, Value) {
    let daemon = Daemon::without_process();
    let said = unpack(&daemon, &archive(sample));
    (daemon, said)
}

#[test]
fn the_backups_of_released_versions_restore() {
    POOLS[1..]
        .iter()
        .copied()
        .chain(["snapshots-00fb285", https::SAMPLE])
        .for_each(restore_backup);
}

fn restore_backup(sample: &str) {
    let (files, said) = with_state(sample);
    let file = files.path("released/backup.json");
    let backup: Value = serde_json::from_reader(File::open(&file).unwrap()).unwrap();
    let mut new = Daemon::without_process();
    let name = backup["target_name"].as_str().unwrap();
    new.restart(&["--portal", "127.0.0.1:0", "--target-name", name]);
    for device in backup["devices"].as_array().unwrap() {
        new.add_cached_device(
            device["name"].as_str().unwrap(),
            &device["size_bytes"].to_string(),
        );
    }
    let restored = new.json(&["pool", "restore", text(&file), "--yes"]);
    // Tenants need new tokens, and HTTPS needs a new CA.
    let has = |part| usize::from(backup.get(part).is_some());
    let warnings = has("tenants") + has("https");
    assert_eq!(
        restored["warnings"].as_array().unwrap().len(),
        warnings,
        "{restored}"
    );
    let volumes = new.json(&["volume", "list"]);
    let known = |volumes: &Value| -> Vec<Value> {
        let of = |v: &Value| json!([v["name"], v["lun"], v["naa"], v["size_bytes"], v["keys"]]);
        let volumes = volumes.as_array().unwrap().iter();
        volumes
            .filter(|v| v["name"] != "moving" && v["name"] != "view")
            .map(of)
            .collect()
    };
    assert_eq!(known(&volumes), known(&said["volumes"]));
    // The released version could read the backup of the restored pool: it is the same, but for the paths.
    let mut again = new.json(&["pool", "backup", "-"]);
    for (position, device) in again["devices"]
        .as_array_mut()
        .unwrap()
        .iter_mut()
        .enumerate()
    {
        device["path"] = backup["devices"][position]["path"].clone();
    }
    // But a mirrored volume that is verified regularly had checksums, and gets the new ones.
    let mut expected = backup.clone();
    for (position, volume) in backup["volumes"].as_array().unwrap().iter().enumerate() {
        if volume["verify_every"].is_string() && volume["shape"]["mirrors"] == 2 {
            expected["volumes"][position]["checksums"] = true.into();
            expected["version"] = 3.into();
        }
    }
    // The new devices use the page cache.
    for device in expected["devices"].as_array_mut().unwrap() {
        device.as_object_mut().unwrap().remove("direct");
    }
    // HTTPS stays off.
    expected.as_object_mut().unwrap().remove("https");
    assert_eq!(again, expected);
}

#[test]
fn a_token_and_an_alert_of_a_released_version_keep_working() {
    check_each(&POOLS[1..], use_token_and_alert);
}

fn use_token_and_alert(sample: &str) {
    let (mut daemon, _) = with_state(sample);
    // The alert's program is /bin/true. This one leaves a trace; the rest of the file stays as that version wrote it.
    let (program, log) = (daemon.path("tell"), daemon.path("told"));
    let script = format!("#!/bin/sh\necho \"$RINGFENCE_TEXT\" >>{}\n", text(&log));
    tools::process::write_program(&program, &script).unwrap();
    for file in std::fs::read_dir(daemon.state()).unwrap() {
        let path = file.unwrap().path();
        let content = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, content.replace("/bin/true", text(&program))).unwrap();
    }
    let token = daemon.path("released/token.txt");
    let wrong = daemon.path("wrong.txt");
    std::fs::write(&wrong, format!("ringfence_{}", "0".repeat(64))).unwrap();

    // Also after a restart, when this version may have stored both in its own way.
    for _ in 0..2 {
        daemon.restart(&["--portal", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
        assert_eq!(daemon.json(&["token", "list"])[0]["name"], "sample");
        let vm4 = format!("{INITIATORS}:vm4");
        let grant = [
            "--host",
            &daemon.http,
            "grant",
            "striped",
            &vm4,
            "ro",
            "--token-file",
        ];
        daemon.json(&[&grant[..], &[text(&token)]].concat());
        assert!(
            !daemon
                .run(&[&grant[..], &[text(&wrong)]].concat())
                .status
                .success()
        );
        assert_eq!(daemon.json(&["alert", "list"])[0]["name"], "quiet");
        assert_eq!(daemon.terminate(), 0);
    }
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    daemon.json(&["device", "fail", "q1", "--force"]);
    wait_for("the alert about the device", || {
        let told = std::fs::read_to_string(&log).ok();
        told.filter(|told| told.contains("device q1"))
    });
}
