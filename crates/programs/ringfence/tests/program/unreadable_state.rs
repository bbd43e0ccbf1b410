//! Files of the state directory and records of the pool that are missing or cannot be read.

use std::fs;
use std::sync::Arc;

use uuid::Uuid;
use volume_manager::pool::documents;
use volume_manager::{DeviceSource, Pool};

use crate::alerts::problems;
use crate::boots::come_back;
use crate::common::{Daemon, await_events, wait_until};
use crate::servers_record::problem;
use crate::snapshots::{PORTAL, daemon, log_in};

fn run(daemon: &Daemon, line: &str) -> serde_json::Value {
    daemon.json(&Vec::from_iter(line.split(' ')))
}

fn has_problem(daemon: &Daemon, kind: &str) -> bool {
    problems(daemon).iter().any(|id| id.starts_with(kind))
}

#[test]
fn an_empty_list_of_devices_is_rebuilt_and_a_missing_one_returns_by_the_advice() {
    let mut daemon = daemon("64M", "1M");
    daemon.add_device("d2", "64M");
    wait_until("the identity of the tiebreaker", || {
        fs::read_to_string(daemon.state().join("device-labels.json"))
            .is_ok_and(|it| it.contains("witness.img"))
    });
    let check = |daemon: &Daemon| {
        log_in(daemon, "guest");
        assert!(!has_problem(daemon, "device-list") && !has_problem(daemon, "device-missing"));
    };
    let list = daemon.state().join("devices.json");
    assert_eq!(daemon.terminate(), 0);
    fs::write(&list, "").unwrap();
    daemon.restart(&PORTAL);
    check(&daemon);

    assert_eq!(daemon.terminate(), 0);
    fs::remove_file(&list).unwrap();
    daemon.restart(&PORTAL);
    let listed = String::from_utf8(daemon.run(&["volume", "list"]).stdout).unwrap();
    assert!(listed.contains("pool import"), "{listed}");
    let found = problem(&daemon, "device-list");
    assert_eq!(found["level"], "critical");
    let command = found["advice"]
        .as_str()
        .unwrap()
        .split('\'')
        .nth(1)
        .unwrap();
    run(&daemon, command.strip_prefix("ringfence ").unwrap());
    check(&daemon);
}

#[test]
fn the_daemon_serves_and_warns_without_its_event_log_or_its_counters() {
    let mut daemon = daemon("64M", "1M");
    for (name, kind, to_remove) in [
        ("events.jsonl", "event-log", "events.jsonl"),
        ("events/changes.jsonl", "event-log", "events/changes.jsonl"),
        ("counters.json", "device-counters", "counters.json.damaged"),
    ] {
        assert_eq!(daemon.terminate(), 0);
        fs::remove_file(daemon.state().join(name)).unwrap();
        fs::create_dir(daemon.state().join(name)).unwrap();
        daemon.restart(&PORTAL);
        log_in(&daemon, "guest");
        assert_eq!(problem(&daemon, to_remove)["id"], kind);
        fs::remove_dir(daemon.state().join(to_remove)).unwrap();
        assert!(!has_problem(&daemon, kind));
        run(&daemon, "volume grow db +1M");
    }
    let grown = await_events(&daemon, "volume-grown", 3);
    assert!(grown.is_sorted_by(|a, b| a["sequence"].as_u64() < b["sequence"].as_u64()));
}

/// Restarts the daemon with unreadable content in the documents of a kind.
fn damage(daemon: &mut Daemon, kind: &'static str) {
    assert_eq!(daemon.terminate(), 0);
    let path = daemon.path("d1.img");
    let damaging = async move {
        let device = Arc::new(reactor::FileDevice::open(&path, Default::default()).unwrap());
        let sources = vec![DeviceSource {
            path: path.display().to_string(),
            device,
        }];
        let pool = Pool::open(sources, Uuid::from_u128(1), reactor::clock())
            .await
            .unwrap();
        let name = match kind {
            "target" => "ports".to_owned(),
            _ => documents::list(&pool, kind).await.remove(0).name,
        };
        documents::keep(&pool, kind, &name, b"7".to_vec())
            .await
            .unwrap();
        pool.close().await.unwrap();
    };
    reactor::block_on(&reactor::Config::default(), damaging).unwrap();
    daemon.restart(&PORTAL);
}

/// Checks that the record was not overwritten, and follows the advice.
fn discard(daemon: &Daemon, record: &str) {
    problem(daemon, &format!("pool discard-record {record}"));
    let command = ["pool", "discard-record", record, "--yes"];
    daemon.json(&command);
    await_events(daemon, "record-discarded", 1);
    assert!(!has_problem(daemon, "record-unreadable"));
    daemon.fails(5, &command);
}

#[test]
fn portals_are_not_renumbered_without_an_operator() {
    let mut daemon = daemon("64M", "1M");
    damage(&mut daemon, "target");
    assert!(daemon.portals.is_empty());
    run(&daemon, "status");
    discard(&daemon, "target-ports");
    assert!(has_problem(&daemon, "portals-closed"));
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&PORTAL);
    log_in(&daemon, "guest");
}

#[test]
fn unreadable_settings_of_repair_are_not_overwritten() {
    let mut daemon = daemon("64M", "1M");
    daemon.fails(5, &["pool", "discard-record", "repair", "--yes"]);
    damage(&mut daemon, "repair");
    daemon.fails(1, &["pool", "repair", "suspend"]);
    discard(&daemon, "repair");
    assert_eq!(
        run(&daemon, "pool set --repair-after 10m")["repair"]["after_s"],
        600
    );
}

#[test]
fn a_fenced_boot_does_not_return_while_the_boots_are_unreadable() {
    let mut daemon = daemon("128M", "1M");
    run(&daemon, "domain create web --volumes db");
    run(&daemon, "domain member add web vm1 --initiator iqn.x:vm1");
    come_back(&daemon, Uuid::max()).unwrap();
    damage(&mut daemon, "domain-boots");
    run(&daemon, "fence web vm1");
    assert!(
        come_back(&daemon, Uuid::max())
            .unwrap_err()
            .contains("cannot be read")
    );
    assert!(run(&daemon, "domain show web")["members"][0]["fence"].is_object());
    run(&daemon, "unfence web vm1");
    discard(&daemon, "boots");
    come_back(&daemon, Uuid::max()).unwrap();
}
