//! Renaming devices and snapshots.

use serde_json::json;

use crate::common::{Daemon, await_events};
use crate::snapshots::{PORTAL, daemon};
use crate::tenants::run;

fn snapshots(daemon: &Daemon, volume: &str) -> Vec<String> {
    let all = daemon.json(&["snapshot", "list", volume]);
    let all = all.as_array().unwrap().iter();
    all.map(|it| it["name"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn a_renamed_device_keeps_its_volumes_and_its_tenants() {
    let mut daemon = daemon("256M", "1M");
    daemon.add_device("d2", "64M");
    run(&daemon, "tenant create acme --quota 64M --on d1");
    daemon.fails(6, &["device", "rename", "d1", "d2"]);
    run(&daemon, "device rename d1 fast");
    assert_eq!(
        await_events(&daemon, "device-renamed", 1)[0]["new_name"],
        "fast"
    );
    let check = |daemon: &Daemon, volume: &str| {
        daemon.fails(5, &["device", "show", "d1"]);
        assert_eq!(run(daemon, "volume show db")["devices"], json!(["fast"]));
        assert_eq!(run(daemon, "tenant show acme")["on"], json!(["fast"]));
        let new = daemon.json(&["volume", "create", volume, "--size", "1M"]);
        assert_eq!(new["devices"], json!(["fast"]));
    };
    check(&daemon, "acme/before");
    daemon.kill();
    daemon.restart(&PORTAL);
    check(&daemon, "acme/after");
}

#[test]
fn snapshots_are_renamed_together_and_deleted_one_by_one() {
    let daemon = daemon("256M", "1M");
    run(&daemon, "snapshot create db,log@mon");
    run(&daemon, "snapshot create log@tue");
    run(&daemon, "volume create view --from db@mon --view");
    daemon.fails(6, &["snapshot", "rename", "db,log@mon", "tue"]);
    daemon.fails(2, &["snapshot", "rename", "db@mon", "log@old"]);
    assert_eq!(snapshots(&daemon, "db"), ["mon"]);
    run(&daemon, "snapshot rename db,log@mon db,log@old");
    await_events(&daemon, "snapshot-renamed", 2);
    assert_eq!(snapshots(&daemon, "log"), ["old", "tue"]);
    assert_eq!(
        run(&daemon, "volume show view")["origin"]["snapshot"],
        "db@old"
    );

    let output = daemon.run(&["snapshot", "delete", "log@old", "db@old", "log@tue"]);
    assert_eq!(output.status.code(), Some(6), "{output:?}");
    assert_eq!(snapshots(&daemon, "db"), ["old"]);
    assert!(snapshots(&daemon, "log").is_empty());
}
