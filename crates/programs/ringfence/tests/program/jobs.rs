//! The real daemon: what is said of jobs that ended before anybody waited, and of those that go with their volume.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::json;

use crate::common::{Daemon, text, wait_until};

/// Two devices, and the volume `v` on the first.
fn daemon() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "128M");
    daemon.add_device("d2", "128M");
    daemon.json(&["volume", "create", "v", "--size", "32M", "--on", "d1"]);
    daemon
}

#[test]
fn a_job_that_ended_before_anybody_waited_has_an_outcome() {
    let daemon = daemon();
    daemon.fails(5, &["job", "wait", "v"]);
    daemon.json(&["volume", "migrate", "v", "--to", "d2", "--detach"]);
    wait_until("the end of the job", || {
        daemon.json(&["job", "list"]) == json!([])
    });
    daemon.json(&["volume", "rename", "v", "w"]);
    let done = daemon.json(&["job", "wait", "w"]);
    assert_eq!(
        done["jobs"],
        json!([{"volume": "w", "job": "migrate", "outcome": "done", "reason": null}])
    );
    let slow = ["volume", "migrate", "w", "--to", "d1", "--rate", "1M"];
    daemon.json(&[&slow[..], &["--detach"]].concat());
    assert_eq!(daemon.json(&["job", "cancel", "w"])["state"], "cancelled");
    let failure = daemon.fails(1, &["job", "wait", "w"]);
    assert!(failure.contains("was cancelled"), "{failure}");
}

#[test]
fn who_waits_is_not_told_that_a_job_is_done_when_its_volume_or_pool_goes() {
    for (end, why) in [
        (&["volume", "delete", "v", "--force"][..], "was deleted"),
        (&["pool", "export"], "was exported"),
    ] {
        let daemon = daemon();
        let mut waits = daemon
            .cli(&[
                "volume", "migrate", "v", "--to", "d2", "--rate", "1M", "--json",
            ])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // It waits from the first line of progress on.
        let mut line = String::new();
        let mut progress = BufReader::new(waits.stdout.take().unwrap());
        progress.read_line(&mut line).unwrap();
        assert!(line.contains("progress"), "{line}");
        daemon.json(end);
        std::io::copy(&mut progress, &mut std::io::sink()).unwrap();
        let output = waits.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(why), "{stderr}");
    }
}

#[test]
fn an_evacuation_succeeds_when_a_store_is_deleted_while_it_moves() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "512M");
    daemon.json(&["volume", "create", "v", "--size", "32M"]);
    daemon.json(&["snapshot", "create", "v@s", "--reserve"]);
    daemon.add_device("d2", "512M");
    let mut waits = daemon
        .cli(&["device", "evacuate", "d1", "--rate", "64K", "--json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut progress = BufReader::new(waits.stdout.take().unwrap());
    progress.read_line(&mut String::new()).unwrap();
    daemon.json(&["job", "show", "v:snapshots"]);
    daemon.json(&["snapshot", "delete", "v@s"]);
    daemon.json(&["job", "rate", "v", "auto"]);
    std::io::copy(&mut progress, &mut std::io::sink()).unwrap();
    let output = waits.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_replacement_waits_for_another_job_and_can_be_repeated() {
    let daemon = daemon();
    let (new, other) = (daemon.path("new.img"), daemon.path("other.img"));
    let slowly = ["--rate", "1M", "--detach"];
    let replace = |path| {
        [
            &["device", "replace", "d1", "--size", "128M", "--path", path],
            &slowly[..],
        ]
        .concat()
    };

    daemon.json(&[&["volume", "migrate", "v", "--to", "d2"], &slowly[..]].concat());
    daemon.json(&["job", "pause", "v"]);
    let started = daemon.json(&replace(text(&new)));
    let queued = daemon.json(&["job", "show", "v", "--job", "replace"]);
    assert_eq!(queued["state"], "queued");
    let repeated = daemon.json(&replace(text(&new)));
    assert!(started["jobs"][0]["id"].is_string(), "{started}");
    assert_eq!(repeated["jobs"][0]["id"], started["jobs"][0]["id"]);
    let refusal = daemon.fails(6, &replace(text(&other)));
    assert_eq!(refusal, "device d1 is already being replaced");
    assert!(!other.exists());

    daemon.json(&["job", "rate", "v", "auto", "--job", "replace"]);
    daemon.json(&["job", "cancel", "v"]);
    assert!(
        daemon
            .run(&["job", "wait", "v", "--job", "replace"])
            .status
            .success()
    );
    assert_eq!(daemon.json(&["volume", "show", "v"])["devices"][0], "d1.2");
}

#[test]
fn a_volume_that_is_created_while_a_disk_is_down_gets_its_copy_from_a_job() {
    let daemon = daemon();
    daemon.fail_device("d2");
    let create = [
        "volume", "create", "m", "--size", "4M", "--copies", "2", "--on", "d1,d2",
    ];
    let refusal = String::from_utf8(daemon.run(&create).stderr).unwrap();
    assert!(refusal.contains("--allow-degraded"), "{refusal}");
    let created = daemon.json(&[&create[..], &["--allow-degraded"]].concat());
    assert_eq!([&created["mirrors"], &created["missing_copies"]], [2, 1]);
    assert_eq!(created["health"], "degraded");

    daemon.json(&["device", "online", "d2"]);
    assert!(daemon.run(&["job", "wait", "m"]).status.success());
    let shown = daemon.json(&["volume", "show", "m"]);
    assert_eq!([&shown["mirrors"], &shown["missing_copies"]], [2, 0]);
}

#[test]
fn a_refused_replacement_says_that_the_new_disk_stays() {
    let daemon = daemon();
    daemon.json(&["volume", "grow", "v", "+64M"]);
    // It is larger than the data, but has no room for its own label and configuration too.
    let small = daemon.path("small.img");
    let refusal = daemon.fails(
        6,
        &[
            "device",
            "replace",
            "d1",
            "--size",
            "98M",
            "--path",
            text(&small),
        ],
    );
    assert!(
        refusal.ends_with("'ringfence device evacuate d1.2' and 'ringfence device remove d1.2'"),
        "{refusal}"
    );
    // The new device may have got a copy of the keys.
    assert!(daemon.run(&["device", "evacuate", "d1.2"]).status.success());
    daemon.json(&["device", "remove", "d1.2"]);
}

#[test]
fn the_limit_queues_jobs_and_survives_a_restart_with_the_finished_jobs() {
    let mut daemon = daemon();
    daemon.json(&["volume", "create", "w", "--size", "32M", "--on", "d1"]);
    assert_eq!(daemon.json(&["job", "limit"]), json!({"limit": 4}));
    daemon.json(&["job", "limit", "1"]);
    for name in ["v", "w"] {
        daemon.json(&[
            "volume", "migrate", name, "--to", "d2", "--rate", "200K", "--detach",
        ]);
    }
    wait_until("a queued job", || {
        let jobs = daemon.json(&["job", "list"]);
        jobs[1]["state"] == "queued"
            && jobs[1]["waits_for"] == "a place (limit 1; running: 1 migrate)"
    });
    assert_eq!(
        daemon.json(&["volume", "show", "w"])["job"]["state"],
        "running"
    );
    daemon.fails(5, &["job", "pause", "v", "--job", "resync"]);
    daemon.json(&["job", "cancel", "v", "--job", "migrate"]);
    daemon.json(&["job", "rate", "w", "auto"]);
    assert!(daemon.run(&["job", "wait", "w"]).status.success());

    daemon.terminate();
    daemon.restart(&[]);
    assert_eq!(daemon.json(&["job", "limit"]), json!({"limit": 1}));
    let all = daemon.json(&["job", "list", "--all"]);
    let moves = all
        .as_array()
        .unwrap()
        .iter()
        .filter(|job| job["job"] == "migrate");
    let ends = moves.map(|job| json!([job["volume"], job["state"], job["started"].is_string()]));
    assert_eq!(
        ends.collect::<Vec<_>>(),
        [json!(["w", "done", true]), json!(["v", "cancelled", true])]
    );
}

#[test]
fn a_new_copy_waits_for_a_migration_and_then_brings_checksums() {
    let daemon = daemon();
    daemon.json(&[
        "volume", "migrate", "v", "--to", "d2", "--rate", "64K", "--detach",
    ]);
    daemon.json(&["job", "pause", "v"]);
    daemon.json(&["volume", "add-copy", "v", "--on", "d1", "--detach"]);
    let queued = daemon.json(&["job", "list"])[1].clone();
    assert_eq!(queued["state"], "queued", "{queued}");
    daemon.json(&["job", "rate", "v", "auto"]);
    daemon.json(&["job", "resume", "v"]);
    let waited = daemon.run(&["job", "wait", "v", "--job", queued["id"].as_str().unwrap()]);
    assert!(waited.status.success(), "{waited:?}");
    let volume = daemon.json(&["volume", "show", "v"]);
    assert!(
        volume["mirrors"] == 2 && volume["checksums"].is_object(),
        "{volume}"
    );
}
