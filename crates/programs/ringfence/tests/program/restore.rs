//! A backup can be relied on: it is not replaced by a worse one, it fits the devices that it came from, and its dry run finds
//! whatever is wrong with it.

use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::common::{Daemon, text};

/// Runs a command, given as one line, that must succeed.
fn run(daemon: &Daemon, line: &str) -> Value {
    daemon.json(&line.split(' ').collect::<Vec<_>>())
}

fn with_devices(devices: &[(&str, &str)]) -> Daemon {
    let daemon = Daemon::start();
    for (name, size) in devices {
        daemon.add_device(name, size);
    }
    daemon
}

fn backup_of(daemon: &Daemon) -> Value {
    run(daemon, "pool backup -")
}

/// Restores `backup` to new devices of its names and sizes, and checks that the new pool's backup says the same.
fn restore_to_the_same(backup: &Value) -> (Daemon, Value) {
    let new = Daemon::start();
    for device in backup["devices"].as_array().unwrap() {
        let size = device.get("needs_bytes").unwrap_or(&device["size_bytes"]);
        new.add_device(device["name"].as_str().unwrap(), &size.to_string());
    }
    let file = new.path("pool.json");
    std::fs::write(&file, backup.to_string()).unwrap();
    let restored = new.json(&["pool", "restore", text(&file), "--yes"]);
    let again = backup_of(&new);
    for part in ["volumes", "domains", "refused_certificates"] {
        assert_eq!(again[part], backup[part], "{part}");
    }
    (new, restored)
}

#[test]
fn a_backup_is_not_replaced_by_an_empty_one_or_by_another_pools() {
    let old = with_devices(&[("d1", "64M")]);
    run(&old, "volume create a --size 4M");
    let file = old.path("pool.json");
    let backup = ["pool", "backup", text(&file)];
    old.json(&backup);
    run(&old, "volume create b --size 4M");
    run(&old, "volume delete a");
    run(&old, "volume create a --size 4M");
    let has_attributes = rustix::fs::getxattr(&file, "user.ringfence.pool", &mut [0_u8; 32][..]);
    match has_attributes {
        // No volume is left of those in the file, and the pool still recognizes it.
        Ok(_) => old.json(&backup),
        Err(_) => old.json(&[&backup[..], &["--force"]].concat()),
    };
    let good = std::fs::read(&file).unwrap();

    // The state was lost: first there is no pool, then an empty one, then another one with the same names.
    let new = Daemon::start();
    assert!(new.fails(6, &backup).contains("would be empty"));
    new.add_device("d1", "64M");
    assert!(new.fails(6, &backup).contains("would be empty"));
    run(&new, "volume create a --size 4M");
    assert!(new.fails(6, &backup).contains("another pool"));
    assert_eq!(std::fs::read(&file).unwrap(), good);

    // A copy has no extended attribute: the volumes tell whose it is, also after an editor has saved it as UTF-16.
    let copy = old.path("copy.json");
    std::fs::write(&copy, utf16(std::str::from_utf8(&good).unwrap())).unwrap();
    new.fails(6, &["pool", "backup", text(&copy)]);
    old.json(&["pool", "backup", text(&copy)]);
    std::fs::write(&copy, &good[..good.len() / 2]).unwrap();
    assert!(
        old.fails(6, &["pool", "backup", text(&copy)])
            .contains("damaged")
    );

    // The pool's own backup stays too when all its volumes are gone.
    run(&old, "volume delete a");
    run(&old, "volume delete b");
    assert!(old.fails(6, &backup).contains("would be empty"));
    new.json(&[&backup[..], &["--force"]].concat());
    assert_ne!(std::fs::read(&file).unwrap(), good);
    // Nothing forces it over a device.
    old.fails(6, &["pool", "backup", text(&old.path("d1.img")), "--force"]);
}

#[test]
fn a_volume_leaves_room_for_a_later_one_that_names_its_device() {
    let old = with_devices(&[("d1", "1G")]);
    run(&old, "volume create first --size 600M");
    old.add_device("d2", "2G");
    run(&old, "volume create second --size 1500M --on d2");
    let backup = backup_of(&old);
    // It has nothing that an older version would refuse, so this is also how that version's backup looks.
    assert_eq!(backup["version"], 1);
    assert_eq!(backup.as_object().unwrap().len(), 6, "{backup}");
    let (new, restored) = restore_to_the_same(&backup);
    assert_eq!(restored["warnings"], json!([]));
    assert_eq!(run(&new, "volume show first")["devices"], json!(["d1"]));
    assert_eq!(run(&new, "volume show second")["keys"]["of"], 3);
}

#[test]
fn a_restore_that_fails_at_its_end_says_that_settings_remain() {
    let old = with_devices(&[("d1", "64M")]);
    run(&old, "volume create a --size 4M");
    run(&old, "job limit 7");
    let mut backup = backup_of(&old);
    let schedule = |n| json!({"name": format!("s{n}"), "volumes": ["a"], "every": "1h", "keep": 1});
    let too_many = 0..1000;
    backup["schedules"] = too_many.map(schedule).collect();
    let new = with_devices(&[("d1", "64M")]);
    let file = new.path("pool.json");
    std::fs::write(&file, backup.to_string()).unwrap();
    let error = new.fails(6, &["pool", "restore", text(&file), "--yes"]);
    assert!(error.contains("may keep the backup's settings"), "{error}");
    assert_eq!(run(&new, "volume list"), json!([]));
    assert_eq!(backup_of(&new)["job_limit"], 7);
}

/// No `volume create` gives these layouts: three columns on two devices, and five copies.
#[test]
fn layouts_that_only_a_history_gives_are_restored() {
    let old = with_devices(&[("d1", "32M"), ("d2", "32M"), ("d3", "32M")]);
    run(
        &old,
        "volume create wide --size 6M --columns 3 --on d1,d2,d3",
    );
    assert!(old.run(&["device", "evacuate", "d3"]).status.success());
    run(&old, "device remove d3");
    let backup = backup_of(&old);
    assert_eq!(backup["version"], 2);
    assert_eq!(backup["volumes"][0]["on"].as_array().unwrap().len(), 2);
    assert_eq!(restore_to_the_same(&backup).1["warnings"], json!([]));
    // As an older version would have written it.
    let mut older = backup.clone();
    older.as_object_mut().unwrap().remove("placement");
    let warnings = restore_to_the_same(&older).1["warnings"].to_string();
    assert!(warnings.contains("share a device"), "{warnings}");

    let names = ["d1", "d2", "d3", "d4", "d5"];
    let old = with_devices(&names.map(|name| (name, "16M")));
    run(&old, "volume create many --size 1M --mirrors 4");
    assert!(old.run(&["volume", "add-mirror", "many"]).status.success());
    let (new, _) = restore_to_the_same(&backup_of(&old));
    assert_eq!(run(&new, "volume show many")["mirrors"], 5);
}

#[test]
fn a_full_device_that_has_grown_says_what_size_it_needs() {
    let old = with_devices(&[("d1", "64M")]);
    let image = std::fs::File::options()
        .write(true)
        .open(old.path("d1.img"));
    image.unwrap().set_len(1 << 30).unwrap();
    crate::common::await_events(&old, "device-grown", 1);
    run(&old, "volume create all --size 1017M");
    let backup = backup_of(&old);
    assert_eq!(backup["devices"][0]["needs_bytes"], 1036 << 20);
    restore_to_the_same(&backup);
}

#[test]
fn refused_certificates_come_back_and_addresses_are_named() {
    let old = with_devices(&[("d1", "64M")]);
    run(&old, "volume create a --size 4M");
    run(&old, "certificate refuse stolen");
    let mut backup = backup_of(&old);
    assert_eq!(backup["refused_certificates"], json!(["stolen"]));
    backup["addresses"] = json!([
        {"address": "192.0.2.7", "prefix": 24, "interface": null, "tcp_port": 3260, "target_port": 101}
    ]);
    let (new, restored) = restore_to_the_same(&backup);
    let listed = run(&new, "certificate list");
    assert_eq!(
        (&listed[0]["name"], &listed[0]["refused"]),
        (&json!("stolen"), &json!(true))
    );
    let warning = restored["warnings"][0].as_str().unwrap();
    let command = "ringfence pool address add 192.0.2.7/24 --tcp-port 3260 --target-port 101";
    assert!(
        warning.contains("not restored") && warning.ends_with(command),
        "{warning}"
    );
    assert_eq!(run(&new, "pool address list"), json!([]));
}

#[test]
fn the_dry_run_refuses_every_field_that_a_restore_could_not_use() {
    let devices = [("d1", "64M"), ("q", "16M"), ("r", "16M")];
    let old = with_devices(&devices);
    run(&old, "volume create a --size 4M");
    run(&old, "domain create web --volumes a --quorum-device q");
    let good = backup_of(&old);
    let new = with_devices(&devices);
    let file = new.path("edited.json");
    let dry_run = ["pool", "restore", text(&file), "--dry-run"];
    let two = json!({"iqn.2026-11.com.example:A": "none", "iqn.2026-11.com.example:a": "rw"});
    for (field, value, why) in [
        ("/target_name", json!("storage 1"), "target_name"),
        ("/devices/1/name", json!("d1"), "twice"),
        ("/devices/1/name", json!("d 2"), "a name must consist of"),
        ("/volumes/0/shape/mirrors", json!(0), "at least 1"),
        ("/volumes/0/shape/mirrors", json!(99), "99 copies"),
        ("/volumes/0/size_bytes", json!(1000), "multiple of 512"),
        (
            "/volumes/0/grants",
            json!({"domain:wbe": "none"}),
            "no such fence domain",
        ),
        ("/volumes/0/grants", two, "two grants"),
        ("/domains/0/mailbox/name", json!("post"), "web-mailbox"),
        ("/domains/0/mailbox/size_bytes", json!(4096), "size_bytes"),
        ("/domains/0/mailbox_on", json!(["d1"]), "no effect"),
    ] {
        let mut edited = good.clone();
        edited["volumes"][0]["grants"] = json!({});
        *edited.pointer_mut(field).unwrap() = value;
        std::fs::write(&file, edited.to_string()).unwrap();
        let message = new.fails(2, &dry_run);
        assert!(message.contains(why), "{field}: {message}");
    }
    // The mailbox, which this backup leaves to the pool, has no room beside the volume.
    let mut full = good.clone();
    full["domains"][0]["mailbox"] = Value::Null;
    full["domains"][0]["mailbox_on"] = json!(["q"]);
    full["volumes"][0]["on"] = json!(["q"]);
    full["volumes"][0]["size_bytes"] = json!(9 << 20);
    std::fs::write(&file, full.to_string()).unwrap();
    assert!(new.fails(6, &dry_run).contains("no space"));

    // A name in capitals is the same name.
    let mut capitals = good.clone();
    capitals["target_name"] = json!(good["target_name"].as_str().unwrap().to_uppercase());
    // So older versions named a device that had left the pool.
    capitals["volumes"][0]["on"] = json!(["d1", "2c0ffe75-31b8-4a8b-82e0-120708aab53b"]);
    std::fs::write(&file, capitals.to_string()).unwrap();
    assert_eq!(new.json(&dry_run)["warnings"], json!([]));
    // No dry run has kept any space.
    assert_eq!(run(&new, "pool show")["used_bytes"], 0);
}

fn utf16(text: &str) -> Vec<u8> {
    let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}

/// The ways in which editors and shells save `text`.
fn as_saved(text: &str) -> Vec<Vec<u8>> {
    let windows = text.replace('\n', " \r\n") + "\r\n";
    vec![
        format!("\u{feff}{windows}").into_bytes(),
        utf16(&windows),
        utf16(&windows)[2..].to_vec(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ]
}

/// Runs a command that must succeed with `input` on its standard input.
fn with_input(daemon: &Daemon, arguments: &[&str], input: &[u8]) -> Value {
    let mut command = daemon.cli(arguments);
    command.arg("--json");
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = piped.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{arguments:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn backups_tokens_and_names_are_read_as_people_save_and_paste_them() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&["--portal", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    daemon.add_device("d1", "64M");
    run(&daemon, "volume create a --size 4M");
    let vm = "iqn.2026-11.com.example:vm1";
    let pasted = format!("InitiatorName={vm}\r");
    assert_eq!(daemon.json(&["grant", "a", &pasted, "rw"])["initiator"], vm);
    assert_eq!(
        daemon.json(&["grants", "--initiator", &pasted])[0]["access"],
        "rw"
    );
    let events = daemon.run(&["events", "--initiator", &pasted]).stdout;
    assert!(String::from_utf8(events).unwrap().contains(vm));
    let backup = serde_json::to_string_pretty(&backup_of(&daemon)).unwrap();
    run(&daemon, "volume delete a");

    let file = daemon.path("saved");
    for bytes in as_saved(&backup) {
        std::fs::write(&file, &bytes).unwrap();
        let planned = daemon.json(&["pool", "restore", text(&file), "--dry-run"]);
        assert_eq!(planned["volumes"], json!(["a"]));
    }
    let restored = with_input(&daemon, &["pool", "restore", "-", "--yes"], &utf16(&backup));
    assert_eq!(restored["restored"], true);
    assert!(
        daemon
            .fails(2, &["pool", "restore", "/dev/zero"])
            .contains("limit of 64")
    );

    let token = run(&daemon, "token add windows --role operate");
    let token = token["token"].as_str().unwrap();
    let grant = [
        "--host",
        &daemon.http,
        "grant",
        "a",
        vm,
        "ro",
        "--token-file",
    ];
    for bytes in as_saved(token) {
        std::fs::write(&file, &bytes).unwrap();
        daemon.json(&[&grant[..], &[text(&file)]].concat());
    }
    with_input(&daemon, &[&grant[..], &["-"]].concat(), token.as_bytes());
    std::fs::write(&file, format!("{token}\n{token}\n")).unwrap();
    let message = daemon.fails(2, &[&grant[..], &[text(&file)]].concat());
    assert!(
        message.contains("more than one line") && !message.contains(token),
        "{message}"
    );
}
