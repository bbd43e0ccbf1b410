//! Whether all is well, as monitoring asks for it.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::common::{Daemon, text, wait_for};

/// The exit status and the only line.
fn health(daemon: &Daemon, arguments: &[&str]) -> (i32, String) {
    let output = daemon.run(&[&["health"], arguments].concat());
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.lines().count(), 1, "{text}");
    (output.status.code().unwrap(), text.trim_end().to_owned())
}

#[test]
fn one_line_and_the_exit_status_of_a_plugin() {
    let mut daemon = Daemon::start();
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "128M");
    }
    daemon.json(&[
        "volume",
        "create",
        "v",
        "--size",
        "16M",
        "--mirrors",
        "2",
        "--on",
        "d1,d2",
    ]);
    assert_eq!(
        health(&daemon, &[]),
        (0, "OK: 3 devices, 1 volume".to_owned())
    );

    daemon.fail_device("d1");
    let (status, line) = health(&daemon, &[]);
    assert_eq!(status, 1, "{line}");
    assert!(line.starts_with("WARNING: "), "{line}");
    assert!(line.contains("since 20"), "{line}");
    let told = daemon.json(&["status"]);
    let problems = told["health"]["problems"].as_array().unwrap().clone();
    let ids: Vec<&str> = problems.iter().map(|p| p["id"].as_str().unwrap()).collect();
    assert!(ids.contains(&"device-failed:d1"), "{ids:?}");
    let text = String::from_utf8(daemon.run(&["status"]).stdout).unwrap();
    // The degraded volume is a consequence, so there is only one incident.
    assert!(ids.len() > 1, "{ids:?}");
    assert_eq!(
        told["health"]["incidents"].as_array().unwrap().len(),
        1,
        "{told}"
    );
    let shown = Vec::from_iter(text.lines().map(str::trim));
    assert_eq!(
        format!("{}, {}: {}", shown[0], shown[1], shown[2]),
        line.trim_end()
    );
    assert!(!text.contains("\nWARNING: "), "{text}");

    // It is known since when, whoever asks, and that the daemon was killed.
    daemon.kill();
    let (status, line) = health(&daemon, &[]);
    assert_eq!(status, 2, "{line}");
    assert!(line.starts_with("CRITICAL: "), "{line}");
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    let again = daemon.json(&["status"]);
    let again = again["health"]["problems"].as_array().unwrap().clone();
    let failed = |problems: &[serde_json::Value]| {
        let mut all = problems.iter();
        all.find(|p| p["id"] == "device-failed:d1")
            .map(|p| p["since"].clone())
    };
    assert_eq!(failed(&again), failed(&problems));
    assert!(again.iter().any(|problem| problem["id"] == "crash"));

    let (status, line) = health(&daemon, &["--nonsense"]);
    assert_eq!(status, 3, "{line}");
    assert!(line.starts_with("UNKNOWN: "), "{line}");
}

/// Everything is still read and written then, so that nobody else notices.
#[test]
fn without_a_majority_it_is_critical() {
    let daemon = Daemon::start();
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "128M");
    }
    daemon.json(&["volume", "create", "v", "--size", "16M", "--on", "d3"]);
    let problems = || {
        let output = daemon.run(&["health", "--json"]);
        let health: Value = serde_json::from_slice(&output.stdout).unwrap();
        let problems = health["problems"].as_array().unwrap();
        let critical = problems.iter().filter(|p| p["level"] == "critical");
        let ids = critical.map(|p| p["id"].as_str().unwrap().to_owned());
        (output.status.code().unwrap(), ids.collect::<BTreeSet<_>>())
    };
    daemon.fail_device("d1");
    assert_eq!(problems(), (1, BTreeSet::new()));
    daemon.json(&["device", "fail", "d2", "--force"]);
    let lost = ["configuration", "keys-majority:v"].map(str::to_owned);
    assert_eq!(problems(), (2, lost.into()));
    let volume = daemon.json(&["volume", "show", "v"]);
    assert_eq!(volume["keys"], json!({"current": 1, "of": 3, "needed": 2}));
    daemon.json(&["device", "online", "d2"]);
    assert_eq!(problems(), (1, BTreeSet::new()));
}

/// The daemon tells by itself, and once.
#[test]
fn a_program_is_told_when_a_device_fails_and_when_it_is_back() {
    let daemon = Daemon::start();
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "128M");
    }
    let (program, log) = (daemon.path("tell"), daemon.path("log"));
    let script = format!(
        "#!/bin/sh\necho \"$RINGFENCE_ALERT $RINGFENCE_TEXT\" >>{}\n",
        text(&log)
    );
    tools::process::write_program(&program, &script).unwrap();
    daemon.json(&["alert", "add", "tell", "--command", text(&program)]);
    let told = |wanted: usize| {
        wait_for("the program is told", || {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            (text.lines().count() >= wanted).then_some(text)
        })
    };
    daemon.fail_device("d1");
    assert!(told(1).starts_with("firing WARNING on "), "{}", told(1));
    daemon.json(&["device", "online", "d1"]);
    let text = told(2);
    assert!(
        text.lines()
            .nth(1)
            .unwrap()
            .starts_with("resolved OVER on "),
        "{text}"
    );
    assert_eq!(daemon.json(&["alert", "list"])[0]["name"], "tell");
    daemon.fails(5, &["alert", "remove", "nobody"]);
    daemon.json(&["alert", "remove", "tell"]);
}
