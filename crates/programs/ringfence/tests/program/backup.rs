//! The configuration of a pool as a file, and a pool that is made of it: initiators find the disks that they know.

use initiator::{Config, Session};
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, text, wait_until};

const VM: &str = "iqn.2026-11.com.example:vm1";
/// Supported pages, serial number and identifiers.
const PAGES: [u8; 3] = [0x00, 0x80, 0x83];

fn log_in(daemon: &Daemon) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new(VM.to_owned(), [0x80, 0, 0, 0, 0, 1], kind);
    Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap()
}

/// What an initiator sees of all its disks: LUN, pages and size.
fn seen(daemon: &Daemon) -> Vec<(Lun, Vec<Vec<u8>>, String)> {
    let mut session = log_in(daemon);
    let luns = session.report_luns().unwrap();
    let disks = luns.into_iter().map(|lun| {
        session.clear_unit_attentions(lun).unwrap();
        let pages = PAGES.map(|page| session.vital_product_data(lun, page).unwrap().to_vec());
        let capacity = session.read_capacity(lun).unwrap();
        (lun, pages.to_vec(), format!("{capacity:?}"))
    });
    let disks = disks.collect();
    session.logout().unwrap();
    disks
}

/// Three devices with volumes of every kind and a fence domain; gives the agent that it fences with.
fn furnished(daemon: &Daemon) -> String {
    for device in ["d1", "d2", "d3"] {
        daemon.add_device(device, "128M");
    }
    for (name, options) in [
        ("log", ["--lun", "7", "--block-size", "4096"].as_slice()),
        (
            "data",
            &["--mirrors", "2", "--on", "d1,d3", "--writes", "cached"],
        ),
        (
            "wide",
            &[
                "--columns",
                "3",
                "--stripe-unit",
                "16K",
                "--persist",
                "always",
            ],
        ),
    ] {
        let create = ["volume", "create", name, "--size", "16M"];
        daemon.json(&[&create, options].concat());
        daemon.json(&["grant", name, VM, "rw"]);
    }
    daemon.json(&["grant", "log", "*", "ro"]);
    daemon.json(&["volume", "set", "data", "--registrants", "initiator"]);
    let agent = daemon.path("fence_test");
    tools::process::write_program(&agent, "#!/bin/sh\nexit 0\n").unwrap();
    let method = format!("stonith:{}?password=secret", text(&agent));
    daemon.json(&[
        "domain",
        "create",
        "web",
        "--volumes",
        "data,wide",
        "--quorum-device",
        "d2",
    ]);
    for (member, votes) in [("vm2", "1"), ("vm3", "2")] {
        let initiator = format!("iqn.2026-11.com.example:{member}");
        let add = [
            "domain",
            "member",
            "add",
            "web",
            member,
            "--initiator",
            &initiator,
        ];
        daemon.json(&[&add[..], &["--votes", votes, "--method", &method]].concat());
    }
    daemon.json(&["grant", "log", "domain:web", "rw"]);
    method
}

/// What does not depend on where the devices are.
fn made_of(daemon: &Daemon) -> Value {
    let mut backup = daemon.json(&["pool", "backup", "-", "--secrets"]);
    backup["devices"] = Value::Null;
    backup
}

#[test]
fn initiators_find_their_disks_again() {
    let old = Daemon::start();
    let method = furnished(&old);
    let disks = seen(&old);
    assert_eq!(disks.len(), 3);
    let made = made_of(&old);
    let file = old.path("pool.json");
    let without = old.path("public.json");
    old.json(&["pool", "backup", text(&file), "--secrets"]);
    old.json(&["pool", "backup", text(&without)]);
    let public = std::fs::read_to_string(&without).unwrap();
    assert!(!public.contains("secret"), "{public}");
    let beside = old
        .cli(&["pool", "backup", "beside.json"])
        .current_dir(old.path(""))
        .output()
        .unwrap();
    assert!(beside.status.success(), "{beside:?}");
    let beside = std::fs::read_to_string(old.path("beside.json")).unwrap();
    assert_eq!(beside, public);
    // Again over the old one, and the same.
    old.json(&["pool", "backup", text(&without)]);
    assert_eq!(std::fs::read_to_string(&without).unwrap(), public);

    let new = Daemon::start();
    let restore = ["pool", "restore", text(&file)];
    let missing = new.fails(6, &restore);
    assert!(missing.contains("d1, d2, d3"), "{missing}");
    for device in ["d1", "d2", "d3"] {
        new.add_device(device, "160M");
    }
    let gaps = new.fails(6, &["pool", "restore", text(&without), "--yes"]);
    assert!(gaps.contains("vm2"), "{gaps}");
    let nobody_asked = new.fails(6, &restore);
    assert!(
        nobody_asked.contains("nothing was changed"),
        "{nobody_asked}"
    );
    let planned = new.json(&[&restore[..], &["--dry-run"]].concat());
    let expected = json!({
        "restored": false, "volumes": ["data", "wide", "log"], "domains": ["web"], "warnings": [],
    });
    assert_eq!(planned, expected);
    assert_eq!(new.json(&["volume", "list"]), json!([]));
    let restored = new.json(&[&restore[..], &["--yes"]].concat());
    assert_eq!(restored["restored"], true);

    assert_eq!(seen(&new), disks);
    assert_eq!(made_of(&new), made);
    let members = new.json(&["domain", "member", "list", "web"]);
    let agent = method.split('?').next().unwrap();
    assert_eq!(members[1]["methods"], json!([agent]));
    assert_eq!(members[1]["votes"], 2);
    let again = new.fails(6, &[&restore[..], &["--yes"]].concat());
    assert!(again.contains("has volume data"), "{again}");
}

#[test]
fn deleted_volumes_return_with_their_settings_beside_the_others() {
    let daemon = Daemon::start();
    furnished(&daemon);
    let line = |line: &str| {
        let line = line.replace("DIR", text(&daemon.path("images")));
        daemon.run(&Vec::from_iter(line.split(' ')))
    };
    let run = |command: &str| {
        let output = line(command);
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let refusal = |command: &str| String::from_utf8(line(command).stderr).unwrap();
    std::fs::create_dir(daemon.path("images")).unwrap();
    run("grant data iqn.2026-11.com.example:other* ro");
    run("volume set log --protected on");
    let before = (made_of(&daemon), seen(&daemon));
    run("pool backup DIR/pool.json");
    run("volume set log --protected off");
    run("domain volume remove web data");
    for name in ["data", "log"] {
        run(&format!("snapshot create {name}@monday"));
        run(&format!("snapshot send {name}@monday DIR"));
        run(&format!("volume delete {name} --snapshots --yes"));
    }
    assert!(refusal("pool restore DIR/pool.json --yes").contains("--settings FILE"));

    // Without the backup, the operator learns that a copy is missing.
    assert!(run("snapshot restore data DIR").contains("it has one copy"));
    let restore = "snapshot restore data,log DIR --settings DIR/pool.json";
    assert!(refusal(restore).contains("has another identity"));
    run("volume delete data --snapshots --yes");
    assert!(refusal(&format!("{restore} --copies 3")).contains("edit a copy of the file"));
    run("volume create other --size 4M --lun 7");
    assert!(refusal("snapshot restore log DIR --settings DIR/pool.json").contains("\"lun\""));
    run("volume delete other --yes");

    for _ in 0..2 {
        run(restore);
        let after = made_of(&daemon);
        for part in ["volumes", "domains", "protected"] {
            assert_eq!(after[part], before.0[part], "{part}");
        }
        assert_eq!(seen(&daemon), before.1);
    }
    run(&format!("grant data {VM} none"));
    let revoked = run("grants data");
    assert!(refusal(restore).contains("data has grants already"));
    assert_eq!(run("grants data"), revoked);
}

#[test]
fn a_volume_is_restored_with_its_settings_while_a_disk_is_down() {
    let daemon = Daemon::start();
    for device in ["d1", "d2", "d3"] {
        daemon.add_device(device, "128M");
    }
    let directory = daemon.path("images");
    std::fs::create_dir(&directory).unwrap();
    let run = |line: &str| crate::https::run(&daemon, &line.replace("DIR", text(&directory)));
    run("volume create data --size 4M --copies 3");
    run("pool backup DIR/pool.json");
    run("snapshot create data@monday");
    run("snapshot send data@monday DIR");
    run("volume delete data --snapshots --yes");
    daemon.fail_device("d3");

    let (images, file) = (text(&directory), directory.join("pool.json"));
    let restore = [
        "snapshot",
        "restore",
        "data",
        images,
        "--settings",
        text(&file),
    ];
    let refusal = String::from_utf8(daemon.run(&restore).stderr).unwrap();
    assert!(refusal.contains("use --allow-degraded"), "{refusal}");
    let output = daemon.run(&[&restore[..], &["--allow-degraded"]].concat());
    assert!(output.status.success(), "{output:?}");
    let restored = run("volume show data");
    assert_eq!([&restored["mirrors"], &restored["missing_copies"]], [3, 1]);
}

#[test]
fn nothing_is_made_when_not_all_can_be() {
    let old = Daemon::start();
    old.add_device("d1", "128M");
    old.json(&["volume", "create", "a", "--size", "32M"]);
    old.json(&["volume", "create", "b", "--size", "32M"]);
    let file = old.path("pool.json");
    old.json(&["pool", "backup", text(&file)]);
    // A slip does not cost a device.
    let device = old.path("d1.img");
    old.fails(6, &["pool", "backup", text(&device)]);
    assert_eq!(old.json(&["pool", "show"])["state"], "online");

    let new = Daemon::start();
    new.add_device("d1", "64M");
    let restore = |file: &str, code| new.fails(code, &["pool", "restore", file, "--yes"]);
    let full = restore(text(&file), 6);
    assert!(full.starts_with("volume b: no space"), "{full}");
    restore(text(&new.path("nothing.json")), 2);
    let damaged = new.path("damaged.json");
    let content = std::fs::read_to_string(&file).unwrap();
    std::fs::write(
        &damaged,
        content.replace("\"version\": 1", "\"version\": 7"),
    )
    .unwrap();
    let newer = restore(text(&damaged), 2);
    assert!(newer.contains("newer ringfence"), "{newer}");
    assert_eq!(new.json(&["volume", "list"]), json!([]));

    let small = content.replace("33554432", "4194304");
    std::fs::write(&damaged, small).unwrap();
    let session = log_in(&new);
    let cached = restore(text(&damaged), 6);
    assert!(cached.contains(VM), "{cached}");
    session.logout().unwrap();
    let restored = new.json(&["pool", "restore", text(&damaged), "--yes"]);
    assert_eq!(restored["volumes"], json!(["a", "b"]));
}

#[test]
fn the_next_start_takes_up_the_name_that_initiators_know() {
    let old = Daemon::start();
    old.add_device("d1", "64M");
    old.json(&["volume", "create", "a", "--size", "4M"]);
    let file = old.path("pool.json");
    old.json(&["pool", "backup", text(&file)]);

    let mut new = Daemon::without_process();
    new.restart_unnamed();
    new.add_device("d1", "64M");
    let restored = new.json(&["pool", "restore", text(&file), "--yes"]);
    let warning = restored["warnings"][0].as_str().unwrap();
    assert!(
        warning.contains(TARGET_NAME) && warning.contains("restart"),
        "{warning}"
    );
    let warns = |daemon: &Daemon| {
        daemon.json(&["status"])["health"]
            .to_string()
            .contains("target-name")
    };
    wait_until("health to warn", || warns(&new));
    new.terminate();
    new.restart_unnamed();
    assert!(!warns(&new));
    assert_eq!(new.json(&["status"])["target_name"], TARGET_NAME);
}
