//! The sample of two servers and a witness, which were killed together.

use serde_json::Value;
use tools::daemon::Daemon;

use super::{check_records, log_in_at, namespaces, still_said};
use crate::common::wait_for;

/// The sample names its disks by paths below this folder, and its computers by fixed ports.
const FOLDER: &str = "/srv/ringfence-released/servers";
const PORTAL_PORT: u16 = 13260;
const LINK_PORT: u16 = 13264;

#[test]
#[ignore = "needs root, unshare, mount and ip"]
fn servers_of_a_released_version_open_whole_and_fail_over() {
    namespaces::run_inside(in_namespaces);
}

fn in_namespaces() {
    let said = namespaces::unpack("servers-00fb285", FOLDER);
    let mut computers = [("a", 0), ("b", 1), ("c", 2)].map(|(name, number)| {
        namespaces::start(FOLDER, name, LINK_PORT + number, PORTAL_PORT + number)
    });
    let is_ready =
        |computer: &Value| computer["survives_loss"] == true && computer["state"] == "online";
    let listed = wait_for("a pool that survives the loss of each computer", || {
        let listed = computers[0].cli_json(&["machine", "list"]).ok()?;
        let volume = computers[0].cli_json(&["volume", "show", "shared"]).ok()?;
        (listed.as_array()?.iter().all(is_ready) && volume["health"] == "good").then_some(listed)
    });
    for (then, now) in said["machines"]
        .as_array()
        .unwrap()
        .iter()
        .zip(listed.as_array().unwrap())
    {
        for field in ["name", "role", "votes", "devices", "encrypted"] {
            assert_eq!(then[field], now[field], "{field}");
        }
    }
    let check = |daemon: &Daemon, number: usize| {
        let port = PORTAL_PORT + number as u16;
        still_said(
            "keys",
            &said["keys shared"]["registrations"],
            &daemon.cli_json(&["keys", "shared"]).unwrap()["registrations"],
        );
        check_records(
            &mut log_in_at(([127, 0, 0, 1], port).into(), "vm1", 1),
            &said["volumes"][0],
        );
    };
    let serving = usize::from(listed[1]["serving"] == true);
    still_said(
        "volumes",
        &said["volumes"],
        &computers[serving].cli_json(&["volume", "list"]).unwrap(),
    );
    still_said(
        "keys",
        &said["keys shared"],
        &computers[serving].cli_json(&["keys", "shared"]).unwrap(),
    );
    check(&computers[serving], serving);

    computers[serving].kill().unwrap();
    let other = &computers[1 - serving];
    super::namespaces::await_active(other);
    check(other, 1 - serving);
    assert_eq!(
        other.cli_json(&["snapshot", "list"]).unwrap()[0]["state"],
        "good"
    );
}
