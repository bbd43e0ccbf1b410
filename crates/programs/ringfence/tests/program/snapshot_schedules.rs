//! Schedules of snapshots in the real daemon.

use std::time::Duration;

use serde_json::{Value, json};

use crate::common::{Daemon, await_events, events, text, wait_until};

fn with_device() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "512M");
    daemon
}

fn with_volumes() -> Daemon {
    let daemon = with_device();
    for name in ["db", "log"] {
        daemon.json(&["volume", "create", name, "--size", "4M"]);
    }
    daemon
}

fn run(daemon: &Daemon, command: &str) -> Value {
    daemon.json(&command.split(' ').collect::<Vec<_>>())
}

fn snapshots(daemon: &Daemon, volume: &str) -> Vec<String> {
    let all = daemon.json(&["snapshot", "list", volume]);
    all.as_array()
        .unwrap()
        .iter()
        .map(|it| it["name"].as_str().unwrap().to_owned())
        .collect()
}

/// The text of a problem. Plain `health` shows only the oldest of the worst, which may be the warning about a crash.
fn problem(daemon: &Daemon, id: &str) -> Option<String> {
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    let mut problems = health["problems"].as_array().unwrap().iter();
    let found = problems.find(|it| it["id"] == id)?;
    Some(found["what"].as_str().unwrap().to_owned())
}

fn warns(daemon: &Daemon, id: &str) -> bool {
    problem(daemon, id).is_some()
}

#[test]
fn a_schedule_survives_a_crash_and_deletes_only_its_own_snapshots() {
    let mut daemon = with_volumes();
    run(&daemon, "domain create web --volumes db,log");
    run(&daemon, "snapshot create db@mine");
    assert_eq!(
        run(&daemon, "snapshot schedule domain:web --every 1s --keep 2")["name"],
        "web-1s"
    );
    wait_until("a snapshot expires", || {
        !events(&daemon, "snapshot-deleted").is_empty()
    });
    assert_eq!(
        events(&daemon, "snapshot-deleted")[0]["by"],
        json!({"schedule": "web-1s"})
    );
    let (missed, before) = (
        events(&daemon, "schedule-missed").len(),
        snapshots(&daemon, "log"),
    );
    daemon.kill();
    // The daemon is down for several periods of the schedule.
    std::thread::sleep(Duration::from_secs(3));
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    wait_until("the gap is reported", || {
        events(&daemon, "schedule-missed").len() > missed
    });
    wait_until("all snapshots are new", || {
        snapshots(&daemon, "log")
            .iter()
            .all(|it| !before.contains(it))
    });
    // A longer period lets it come to rest.
    run(
        &daemon,
        "snapshot schedule domain:web --every 365d --keep 2 --name web-1s",
    );
    wait_until("it keeps two", || {
        let kept = snapshots(&daemon, "log");
        kept.len() == 2 && snapshots(&daemon, "db") == [&["mine".to_owned()], &kept[..]].concat()
    });
    assert!(!warns(&daemon, "snapshot-schedule:web-1s"));
    run(&daemon, "snapshot unschedule web-1s");
    assert_eq!(run(&daemon, "snapshot schedule"), json!([]));
    assert!(snapshots(&daemon, "log").len() >= 2);
}

#[test]
#[ignore = "needs the time zone database"]
fn a_schedule_keeps_its_local_time_through_a_restart_and_a_backup() {
    let mut daemon = with_volumes();
    for every in ["daily", "1 day", "24H"] {
        let set = daemon.json(&[
            "snapshot", "schedule", "db", "--every", every, "--keep", "2",
        ]);
        assert_eq!(
            (&set["name"], &set["every_s"]),
            (&json!("db-1d"), &json!(86_400))
        );
    }
    // India has no daylight saving time, and is 5:30 ahead of UTC.
    run(
        &daemon,
        "snapshot schedule db --every daily --at 02:00 --time-zone Asia/Kolkata --keep 2",
    );
    run(&daemon, "snapshot schedule log --every monthly --keep 2");
    let check = |daemon: &Daemon| {
        wait_until("the first snapshots", || {
            run(daemon, "snapshot schedule")
                .as_array()
                .unwrap()
                .iter()
                .all(|it| it["last"].is_string())
        });
        let all = run(daemon, "snapshot schedule");
        assert!(
            all[0]["next"].as_str().unwrap().ends_with("T20:30:00Z"),
            "{all}"
        );
        assert!(
            all[1]["next"].as_str().unwrap().ends_with("-01T00:00:00Z"),
            "{all}"
        );
        assert_eq!(all[1]["name"], "log-1mo");
    };
    check(&daemon);
    let since = daemon.run(&["events", "--since", "2020-01-01", "--kind", "schedule-set"]);
    assert!(String::from_utf8_lossy(&since.stdout).contains("every 1d at 02:00 Asia/Kolkata"));
    daemon.kill();
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    check(&daemon);
    let file = daemon.path("backup.json");
    daemon.json(&["pool", "backup", text(&file)]);
    let other = with_device();
    other.json(&["pool", "restore", text(&file), "--yes"]);
    check(&other);

    let wrong = "snapshot schedule db --every 1d --at 02:00 --time-zone Berlin --keep 2";
    assert!(
        daemon
            .fails(2, &wrong.split(' ').collect::<Vec<_>>())
            .contains("Europe/Berlin")
    );
    run(&daemon, "snapshot schedule db --every 1d --keep 2");
    assert_eq!(
        run(&daemon, "snapshot schedule")[0]["calendar"],
        Value::Null
    );
}

#[test]
fn health_warns_while_a_schedule_fails() {
    let daemon = with_volumes();
    // The pool has no room for a store.
    run(&daemon, "volume create filler --size 470M");
    while daemon
        .run(&["volume", "grow", "filler", "+1M"])
        .status
        .success()
    {}
    run(&daemon, "snapshot schedule db --every 1s --keep 1");
    await_events(&daemon, "schedule-missed", 1);
    wait_until("the warning", || warns(&daemon, "snapshot-schedule:db-1s"));
    run(&daemon, "volume delete filler --force");
    wait_until("the warning ends", || {
        !warns(&daemon, "snapshot-schedule:db-1s")
    });
    assert!(!snapshots(&daemon, "db").is_empty());
}

#[test]
fn a_schedule_follows_a_new_name_and_is_in_the_backup() {
    let daemon = with_volumes();
    run(&daemon, "snapshot schedule db,log --every 1d --keep 7");
    for (code, refused) in [
        (6, "db --every 1d --keep 7"),
        (2, "db --every 1h"),
        (2, "db --every 1h --keep 0"),
        (2, "db --every 1h --keep 201"),
        (2, "db --every 0s --keep 1"),
        (2, "--every 1h --keep 1"),
    ] {
        daemon.fails(
            code,
            &[
                &["snapshot", "schedule"],
                &refused.split(' ').collect::<Vec<_>>()[..],
            ]
            .concat(),
        );
    }
    run(&daemon, "volume rename db data");
    let file = daemon.path("backup.json");
    daemon.json(&["pool", "backup", text(&file)]);

    let other = with_device();
    other.json(&["pool", "restore", text(&file), "--yes"]);
    let restored = &run(&other, "snapshot schedule")[0];
    let settings = ["name", "volumes", "every_s", "keep"].map(|field| &restored[field]);
    assert_eq!(
        json!(settings),
        json!(["db-1d", ["data", "log"], 86_400, 7])
    );
    wait_until("the first snapshot", || {
        !snapshots(&other, "data").is_empty()
    });
}

#[test]
fn a_schedule_for_a_prefix_covers_later_volumes_and_skips_one_that_fails() {
    let mut daemon = with_volumes();
    for name in ["vm-1", "vm-full"] {
        run(&daemon, &format!("volume create {name} --size 4M"));
    }
    let set = run(&daemon, "snapshot schedule vm-* --every 1s --keep 1");
    assert_eq!(
        (&set["name"], &set["volumes"]),
        (&json!("vm-1s"), &json!(["vm-1", "vm-full"]))
    );
    run(&daemon, "volume create vm-2 --size 4M");
    wait_until("the later volume has a snapshot", || {
        !snapshots(&daemon, "vm-2").is_empty()
    });
    assert!(snapshots(&daemon, "db").is_empty());

    // It gets as many snapshots as a volume can have.
    run(&daemon, "snapshot unschedule vm-1s");
    for number in snapshots(&daemon, "vm-full").len()..256 {
        daemon.run(&["snapshot", "create", &format!("vm-full@mine{number}")]);
    }
    let full = snapshots(&daemon, "vm-full");
    run(&daemon, "snapshot schedule vm-* --every 1s --keep 2");
    for _ in 0..2 {
        let before = snapshots(&daemon, "vm-1");
        wait_until("the others get new snapshots", || {
            let now = snapshots(&daemon, "vm-1");
            now.len() == 2 && now.iter().all(|it| !before.contains(it))
        });
        wait_until("health names the volume", || {
            problem(&daemon, "snapshot-schedule:vm-1s")
                .is_some_and(|it| it.contains("it skips vm-full ("))
        });
        assert_eq!(snapshots(&daemon, "vm-full"), full);
        daemon.kill();
        daemon.restart(&["--portal", "127.0.0.1:0"]);
    }
    run(&daemon, "volume delete vm-full --snapshots --yes");
    wait_until("the warning ends", || {
        !warns(&daemon, "snapshot-schedule:vm-1s")
    });
}

#[test]
fn a_schedule_for_all_volumes_takes_a_domain_together_and_is_in_the_backup() {
    let daemon = with_volumes();
    run(&daemon, "domain create web --volumes db,log");
    run(&daemon, "volume create other --size 4M --label backup=yes");
    let all = run(&daemon, "snapshot schedule --all --every 365d --keep 1");
    assert_eq!(all["volumes"], json!(["db", "log", "other"]));
    let labelled = run(
        &daemon,
        "snapshot schedule --label backup --every 365d --keep 1",
    );
    assert_eq!(labelled["volumes"], json!(["other"]));
    wait_until("both have run", || snapshots(&daemon, "other").len() == 2);
    wait_until("the domain has its snapshots", || {
        snapshots(&daemon, "log").len() == 1
    });
    let group = |volume| daemon.json(&["snapshot", "list", volume])[0]["group"].clone();
    assert!(group("db").is_string() && group("db") == group("log"));
    assert_ne!(group("other"), group("db"));

    run(&daemon, "snapshot schedule typo* --every 365d --keep 1");
    assert!(warns(&daemon, "snapshot-schedule:typo-365d"));

    let backup = run(&daemon, "pool backup -");
    assert_eq!(backup["version"], 5);
    assert_eq!(
        backup["schedules"][1]["matching"],
        json!({"prefix": "", "label": "backup"})
    );
    for wrong in ["db --label backup", "--all db", "v*m*", "--label =x"] {
        let command = format!("snapshot schedule {wrong} --every 1h --keep 1");
        let refused = daemon.run(&Vec::from_iter(command.split(' ')));
        assert_eq!(refused.status.code(), Some(2), "{wrong}");
    }
}
