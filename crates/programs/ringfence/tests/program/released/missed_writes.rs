//! The samples of two servers and a witness, in which `b` has missed scattered writes to a volume of 1 TiB.

use serde_json::Value;
use tools::daemon::Daemon;

use super::{log_in_at, lun_of, namespaces, record, still_said};
use crate::common::{text, wait_for};

const FOLDER: &str = "/srv/ringfence-released/large";
const LINK_PORT: u16 = 13300;
const PORTAL_PORT: u16 = 13310;

#[test]
#[ignore = "needs root, unshare, mount and ip"]
fn a_server_gets_the_writes_that_it_missed_under_0_3_0() {
    namespaces::run_inside(|| in_namespaces("large-ac2e18be"));
}

#[test]
#[ignore = "needs root, unshare, mount and ip"]
fn a_server_gets_the_writes_that_it_missed_under_0_4_0() {
    namespaces::run_inside(|| in_namespaces("large-9d59cc4c"));
}

fn in_namespaces(sample: &str) {
    let said = namespaces::unpack(sample, FOLDER);
    let start =
        |name, number| namespaces::start(FOLDER, name, LINK_PORT + number, PORTAL_PORT + number);
    let (mut a, _witness) = (start("a", 0), start("c", 2));
    let before = check(&a, PORTAL_PORT, &said);

    let b = start("b", 1);
    wait_for_resync(&a);
    namespaces::wait_until_redundant(&a);
    a.kill().unwrap();
    assert!(
        check(&b, PORTAL_PORT + 1, &said) == before,
        "b has other data than a"
    );
}

/// Waits until `b` has all regions of `large`. Each step has its own time limit, so a slow computer passes and a stall does not.
fn wait_for_resync(server: &Daemon) {
    let stale_bytes = || {
        let shown = server.cli_json(&["volume", "show", "large"]).ok()?;
        let copies = shown["plexes"].as_array()?.iter();
        copies
            .map(|it| it["stale_bytes"].as_u64())
            .sum::<Option<u64>>()
    };
    let mut left_bytes = u64::MAX;
    while left_bytes > 0 {
        left_bytes = wait_for("progress of the resync", || {
            stale_bytes().filter(|now| *now < left_bytes)
        });
    }
}

/// Compares the pool with `snap.json`, as soon as this server serves it. Returns the written blocks and the snapshot.
fn check(server: &Daemon, port: u16, said: &Value) -> Vec<Vec<u8>> {
    super::namespaces::await_active(server);
    let json = |line: &[&str]| server.cli_json(line).unwrap();
    let same = |then: &Value, now: &Value, fields: &str| {
        for field in fields.split(' ') {
            still_said(field, &then[field], &now[field]);
        }
    };
    let portal = ([127, 0, 0, 1], port).into();
    let (mut holder, mut data) = (log_in_at(portal, "vm1", 1), Vec::new());
    for volume in said["volumes"].as_array().unwrap() {
        let (name, lun) = (volume["name"].as_str().unwrap(), lun_of(volume));
        let settings = "lun uuid naa serial size_bytes mirrors persist writes thin protected";
        same(volume, &json(&["volume", "show", name]), settings);
        holder.clear_unit_attentions(lun).unwrap();
        for (address, number) in said["blocks"][name].as_object().unwrap() {
            let block = holder.read(lun, address.parse().unwrap(), 8, 512).unwrap();
            assert_eq!(
                block[..16],
                record(number.as_u64().unwrap()),
                "block {address} of {name}"
            );
            data.push(block.to_vec());
        }
    }

    same(
        &said["keys large"],
        &json(&["keys", "large"]),
        "reservation registrations",
    );
    let (mut unregistered, large) = (log_in_at(portal, "vm1", 2), lun_of(&said["volumes"][0]));
    unregistered.clear_unit_attentions(large).unwrap();
    let refused = unregistered.write(large, 0, vec![1; 512].into(), 512, false);
    assert!(refused.unwrap_err().is_reservation_conflict());

    same(
        &said["snapshots"][0],
        &json(&["snapshot", "list"])[0],
        "volume name uuid time state size_bytes",
    );
    let image = server.path("one.qcow2");
    server
        .cli_ok(&["snapshot", "send", "thin@one", text(&image)])
        .unwrap();
    let image = std::fs::read(image).unwrap();
    let records = Vec::from_iter(
        image
            .chunks(4096)
            .filter(|it| it.starts_with(b"RFBR"))
            .map(<[u8]>::to_vec),
    );
    assert_eq!(records.len(), 50, "the records from before the snapshot");
    [data, records].concat()
}
