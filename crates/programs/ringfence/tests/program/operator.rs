//! What an operator does about computers that are dead, or that are to lose their disks.

use std::io::Write;
use std::process::{Command, Stdio};

use initiator::{Config, ReservationType, Session};
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::common::Daemon;

const TYPE: ReservationType = ReservationType::ExclusiveAccess;

fn name(vm: &str) -> String {
    format!("iqn.2026-11.com.example:{vm}")
}

fn lun() -> Lun {
    Lun::new(0).unwrap()
}

fn log_in(daemon: &Daemon, vm: &str) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new(name(vm), [0x80, 0, 0, 0, 0, 1], kind);
    Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap()
}

/// A volume that vm1 and vm2 may use.
fn daemon() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v1", "8M"]);
    for vm in ["vm1", "vm2"] {
        daemon.json(&["grant", "v1", &name(vm), "rw"]);
    }
    daemon
}

/// vm1 registers and reserves the volume, and is gone.
fn dies_with_the_reservation(daemon: &Daemon) {
    let mut dead = log_in(daemon, "vm1");
    dead.clear_unit_attentions(lun()).unwrap();
    dead.register(lun(), 0, 0xa1, true).unwrap();
    dead.reserve(lun(), 0xa1, TYPE).unwrap();
}

fn reads(session: &mut Session) -> bool {
    session.clear_unit_attentions(lun()).unwrap();
    session.read(lun(), 0, 1, 512).is_ok()
}

fn stderr(daemon: &Daemon, arguments: &[&str], code: i32) -> String {
    let output = daemon.run(arguments);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
    stderr
}

#[test]
fn the_key_of_a_dead_computer_is_told_and_removed_with_what_it_reserved() {
    let daemon = daemon();
    dies_with_the_reservation(&daemon);
    let mut alive = log_in(&daemon, "vm2");
    assert!(!reads(&mut alive));

    let taken = daemon.json(&["grant", "v1", &name("vm1"), "none"]);
    assert_eq!(
        taken["keys_left"],
        json!([{"key": "0x00000000000000a1", "initiator": name("vm1"), "holder": true}])
    );
    assert!(!reads(&mut alive), "the key counts all the same");

    let refused = stderr(&daemon, &["keys", "remove", "v1", "0xa1"], 6);
    assert!(
        refused.contains(&name("vm1")) && refused.contains("THIS RELEASES THE RESERVATION"),
        "it shows first what goes: {refused}"
    );
    daemon.fails(5, &["keys", "remove", "v1", "0xb2", "--yes"]);
    let shown = daemon.json(&["keys", "remove", "v1", "0xa1", "--dry-run"]);
    assert_eq!(shown["registrations"][0]["holder"], true);
    assert_eq!(
        daemon.json(&["keys", "v1"])["registrations"],
        shown["registrations"]
    );

    let output = daemon.run(&["keys", "remove", "v1", &name("vm1"), "--yes", "--json"]);
    let keys: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        (&keys["registrations"], &keys["reservation"]),
        (&json!([]), &Value::Null)
    );
    assert!(reads(&mut alive));
    let events = daemon.run(&[
        "events",
        "--json",
        "--kind",
        "preempted",
        "--initiator",
        "vm1",
    ]);
    let event: Value = serde_json::from_slice(&events.stdout).unwrap();
    assert_eq!(event["party"]["key"], "0x00000000000000a1");
    assert!(event["by"]["uid"].is_u64(), "an operator did it: {event}");
}

#[test]
fn all_keys_of_a_healthy_volume_are_cleared_by_clear_and_not_by_recover() {
    let daemon = daemon();
    dies_with_the_reservation(&daemon);
    let refused = stderr(&daemon, &["keys", "recover", "v1", "--clear", "--yes"], 6);
    assert!(
        refused.contains("ringfence keys clear v1") && !refused.contains("will be removed:"),
        "nothing is announced that is not done: {refused}"
    );
    stderr(&daemon, &["keys", "clear", "v1", "--yes"], 0);
    let keys = daemon.json(&["keys", "v1"]);
    assert_eq!(
        (&keys["registrations"], &keys["reservation"]),
        (&json!([]), &Value::Null)
    );
    let event = daemon.json(&["events", "--kind", "preempted"]);
    assert_eq!(event["party"]["key"], "0x00000000000000a1");
    // Again there is nothing to do, and nothing to complain of.
    daemon.json(&["keys", "clear", "v1"]);
}

#[test]
fn a_volume_is_in_use_when_it_is_and_the_advice_helps() {
    let daemon = daemon();
    daemon.json(&["volume", "create", "v2", "8M"]);
    daemon.json(&["volume", "create", "v3", "8M"]);
    daemon.json(&["grant", "v2", &name("vm1"), "rw"]);
    let mut vm1 = log_in(&daemon, "vm1");
    vm1.clear_unit_attentions(lun()).unwrap();
    vm1.register(lun(), 0, 0xa1, true).unwrap();
    // Logged in for another volume, and never looked at this one.
    daemon.json(&["volume", "delete", "v2"]);

    let refused = stderr(&daemon, &["volume", "rm", "v1"], 6);
    let grant = format!("ringfence grant v1 {} none", name("vm1"));
    assert!(
        refused.contains(&grant) && refused.contains("ringfence keys clear v1"),
        "{refused}"
    );
    daemon.json(&["grant", "v1", &name("vm1"), "none"]);
    stderr(&daemon, &["keys", "clear", "v1", "--yes"], 0);
    daemon.json(&["volume", "delete", "v1"]);
}

/// Runs a command on a terminal where somebody types `answer`; gives its exit code and what was shown.
fn typed(daemon: &Daemon, command: &str, answer: &str) -> (Option<i32>, String) {
    let mut terminal = Command::new("script")
        .args([
            "-qec",
            &format!("{} {command}", crate::common::BINARY),
            "/dev/null",
        ])
        .env("RINGFENCE_STATE", daemon.state())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    writeln!(keyboard, "{answer}").unwrap();
    drop(keyboard);
    let output = terminal.wait_with_output().unwrap();
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
#[ignore = "needs script, from util-linux"]
fn on_a_terminal_a_delete_asks_and_elsewhere_it_does_not() {
    let daemon = daemon();
    let (code, shown) = typed(&daemon, "volume delete v1", "yes");
    assert_eq!(code, Some(6), "only the name will do: {shown}");
    assert!(shown.contains("all of its data"), "{shown}");
    daemon.json(&["volume", "show", "v1"]);
    let (code, shown) = typed(&daemon, "volume delete v1", "v1");
    assert_eq!(code, Some(0), "{shown}");
    daemon.fails(5, &["volume", "show", "v1"]);
    for name in ["v2", "v3"] {
        daemon.json(&["volume", "create", name, "4M"]);
    }
    let (code, shown) = typed(&daemon, "volume delete v2 --yes", "");
    assert!(code == Some(0) && !shown.contains("Type"), "{shown}");
    daemon.json(&["volume", "delete", "v3"]);
}

#[test]
fn all_that_a_computer_may_use_is_seen_and_taken_away() {
    let daemon = daemon();
    for (volume, who) in [("v2", "*"), ("v3", &name("vm2")), ("v4", &name("vm1"))] {
        daemon.json(&["volume", "create", volume, "4M"]);
        daemon.json(&["grant", volume, who, "ro"]);
    }
    let uses = || {
        let uses = daemon.json(&["grants", "--initiator", &name("vm1")]);
        let uses = uses.as_array().unwrap().iter();
        let text = |field: &Value| field.as_str().unwrap().to_owned();
        uses.map(|grant| {
            (
                text(&grant["volume"]),
                text(&grant["access"]),
                text(&grant["through"]),
            )
        })
        .collect::<Vec<_>>()
    };
    let row = |volume: &str, access: &str, through: &str| {
        (volume.to_owned(), access.to_owned(), through.to_owned())
    };
    let vm1 = name("vm1");
    let before = [
        row("v1", "rw", &vm1),
        row("v2", "ro", "*"),
        row("v4", "ro", &vm1),
    ];
    assert_eq!(uses(), before);
    assert_eq!(daemon.json(&["revoke", &vm1]).as_array().unwrap().len(), 3);
    let after = ["v1", "v2", "v4"].map(|volume| row(volume, "none", &vm1));
    assert_eq!(uses(), after);
    assert_eq!(daemon.json(&["revoke", &vm1]), json!([]));
    let all = daemon.json(&["grants"]);
    assert_eq!(all.as_array().unwrap().len(), 4);
    assert_eq!(
        all[2]["grants"][1]["access"], "ro",
        "others keep theirs: {all}"
    );
}

#[test]
fn sizes_are_rounded_up_and_a_taken_lun_names_its_volume() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "100MB");
    let made = daemon.run(&["volume", "create", "v1", "--size", "10MB", "--lun", "7"]);
    let made = String::from_utf8(made.stdout).unwrap();
    assert!(
        made.contains("LUN 7, 9.53 MiB (10002432 bytes)"),
        "what was made is said: {made}"
    );
    let refused = daemon.fails(6, &["volume", "create", "v2", "1M", "--lun", "7"]);
    assert!(refused.contains("volume v1"), "{refused}");
    let grown = daemon.json(&["volume", "resize", "v1", "+1MB"]);
    assert_eq!(grown["size_bytes"], 10_002_432 + 1_003_520);
}

#[test]
fn the_log_is_searched_with_and_without_a_daemon() {
    let mut daemon = daemon();
    daemon.json(&["volume", "create", "v2", "4M"]);
    let lines = |daemon: &Daemon, arguments: &[&str]| {
        let output = daemon.run(&[&["events", "--json"], arguments].concat());
        assert_eq!(output.status.code(), Some(0));
        let text = String::from_utf8(output.stdout).unwrap();
        let events = text.lines().map(|line| serde_json::from_str(line).unwrap());
        events
            .map(|event: Value| event["event"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    for running in [true, false] {
        assert_eq!(lines(&daemon, &["--volume", "v2"]), ["volume-created"]);
        assert_eq!(
            lines(&daemon, &["--volume", "v1", "-n", "2"]),
            ["grant-changed", "grant-changed"]
        );
        assert_eq!(
            lines(&daemon, &["--initiator", "vm2", "--kind", "grant,session"]),
            ["grant-changed"]
        );
        assert!(stderr(&daemon, &["events", "--kind", "fencd"], 0).contains("member-fenced"));
        if running {
            daemon.terminate();
        }
    }
}

#[test]
fn a_new_volume_with_one_copy_says_how_to_get_two() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.add_device("d2", "64M");
    let printed = |line: &str| {
        let output = daemon.run(&Vec::from_iter(line.split(' ')));
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let answer = printed("volume create db --size 1M");
    let (_, advised) = answer
        .split_once("on another device with: ringfence ")
        .unwrap();
    printed(advised.trim());
    assert_eq!(daemon.json(&["volume", "show", "db"])["mirrors"], 2);
    assert!(!printed("volume create log --size 1M --copies 1").contains("one copy"));
}

#[test]
fn a_replacement_that_is_too_small_is_not_added() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "db", "--size", "32M"]);
    let path = daemon.path("small.img");
    let refusal = daemon.fails(
        6,
        &[
            "device",
            "replace",
            "d1",
            "--size",
            "16M",
            "--path",
            path.to_str().unwrap(),
        ],
    );
    assert!(refusal.contains("too small") && !path.exists(), "{refusal}");
}
