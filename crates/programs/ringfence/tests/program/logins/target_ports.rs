//! The holder of a reservation keeps it at its address, whatever becomes of the other portals.

use std::fs::{self, File};
use std::path::Path;
use std::sync::LazyLock;

use bytes::Bytes;
use initiator::{Config, ReservationType, Session};
use scsi::Lun;
use serde_json::json;
use tools::daemon::TARGET_NAME;
use tools::ports::hold_port;

use crate::common::{Daemon, text};

/// A portal that no other test has. A number always gives the same one.
fn portal(number: u8) -> String {
    static PORT: LazyLock<u16> = LazyLock::new(|| hold_port([127, 0, 0, 1]).unwrap().port());
    format!("127.0.0.{number}:{}", *PORT)
}

fn start(daemon: &mut Daemon, numbers: &[u8]) {
    let portals: Vec<String> = numbers.iter().copied().map(portal).collect();
    let options: Vec<&str> = portals.iter().flat_map(|it| ["--portal", it]).collect();
    daemon.restart(&options);
    assert_eq!(daemon.portals, portals, "in the order of the command line");
}

fn log_in(number: u8) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new("iqn.x:holder", [0x80, 0, 0, 0, 0, 1], kind);
    let mut session = Session::connect(portal(number).parse().unwrap(), config).unwrap();
    session.clear_unit_attentions(Lun::default()).unwrap();
    session
}

fn holds_at(number: u8) -> bool {
    match log_in(number).write(Lun::default(), 0, Bytes::from(vec![1; 512]), 512, false) {
        Err(error) if error.is_reservation_conflict() => false,
        written => written.map(|()| true).unwrap(),
    }
}

/// A daemon with two portals. The volume is reserved at the second one.
fn reserved(numbers: [u8; 2]) -> Daemon {
    let mut daemon = Daemon::without_process();
    start(&mut daemon, &numbers);
    daemon.add_device("d", "64M");
    daemon.json(&["volume", "create", "v", "--size", "4M"]);
    daemon.json(&["grant", "v", "*", "rw"]);
    let (mut holder, kind) = (log_in(numbers[1]), ReservationType::WriteExclusive);
    holder.register(Lun::default(), 0, 7, true).unwrap();
    holder.reserve(Lun::default(), 7, kind).unwrap();
    daemon
}

#[test]
fn portals_are_removed_added_and_reordered() {
    let mut daemon = reserved([1, 2]);
    for numbers in [&[2][..], &[3, 2], &[2, 3, 1], &[4, 1, 3, 2]] {
        daemon.kill();
        start(&mut daemon, numbers);
        for &number in numbers {
            assert_eq!(holds_at(number), number == 2, "at {number} of {numbers:?}");
        }
    }
    // A new address takes the place of the holder's.
    daemon.kill();
    start(&mut daemon, &[4, 1, 3, 5]);
    assert!(holds_at(5));
    daemon.json(&["volume", "delete", "v", "--force"]);
    daemon.json(&["device", "remove", "d"]);
    assert_eq!(daemon.json(&["device", "list"]), json!([]));
}

#[test]
fn a_portal_on_all_addresses_is_named_when_it_keeps_a_pool_address_out() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&["--portal", "0.0.0.0:0"]);
    daemon.add_device("d", "64M");
    let port = daemon.portals[0].rsplit(':').next().unwrap().to_owned();
    let add = ["pool", "address", "add", "127.0.0.9", "--tcp-port", &port];
    let refusal = daemon.fails(7, &add);
    assert!(refusal.contains("(--portal 0.0.0.0:"), "{refusal}");
}

#[test]
fn an_import_renumbers_the_portals_of_a_running_daemon() {
    let mut old = reserved([11, 12]);
    old.json(&["pool", "export", "--force"]);
    old.kill();
    let mut new = Daemon::without_process();
    start(&mut new, &[12, 11]);
    new.json(&["pool", "import", text(&old.path("d.img"))]);
    assert!(holds_at(12) && !holds_at(11));
}

#[test]
fn portals_change_together_with_the_upgrade() {
    let mut daemon = Daemon::without_process();
    let released = "../../../testing/released/pool-181f6d8.tar.zst";
    let archive = File::open(Path::new(env!("CARGO_MANIFEST_DIR")).join(released)).unwrap();
    let stream = ruzstd::decoding::StreamingDecoder::new(archive).unwrap();
    tar::Archive::new(stream).unpack(daemon.path("")).unwrap();
    let devices =
        ["d1", "d2", "d3", "q1"].map(|it| json!({ "path": daemon.path(&format!("{it}.img")) }));
    let list = json!({ "version": 1, "devices": devices });
    fs::write(daemon.state().join("devices.json"), list.to_string()).unwrap();
    let started = json!({
        "sequence": 1, "time": "2026-11-23T14:30:00Z", "event": "daemon-started",
        "version": "0.1.0", "pid": 1, "portals": [portal(21), portal(22)],
    });
    fs::write(daemon.state().join("events.jsonl"), format!("{started}\n")).unwrap();
    start(&mut daemon, &[23, 22, 21]);
    let portals = daemon.json(&["status"])["portals"].clone();
    let numbers = [0, 1, 2].map(|at| portals[at]["target_port"].as_u64().unwrap());
    assert_eq!(numbers, [3, 2, 1]);
}
