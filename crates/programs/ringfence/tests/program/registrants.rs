//! `volume set --registrants initiator`: a guest that comes back with another ISID, through another portal, after a crash of the
//! daemon, has its key.

use std::time::Duration;

use bytes::Bytes;
use initiator::{Config, ReservationType, Session};
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, wait_for};

const TYPE: ReservationType = ReservationType::ExclusiveAccess;

const TWO_PORTALS: [&str; 4] = ["--portal", "127.0.0.1:0", "--portal", "127.0.0.2:0"];

fn lun() -> Lun {
    Lun::new(0).unwrap()
}

fn log_in(daemon: &Daemon, vm: &str, isid: u8, portal: usize) -> Session {
    log_in_as(daemon, vm, [0x80, 0, 0, 0, 0, isid], portal)
}

fn log_in_as(daemon: &Daemon, vm: &str, isid: [u8; 6], portal: usize) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let name = format!("iqn.2026-11.com.example:{vm}");
    let config = Config::new(name, isid, kind);
    let portal = daemon.portals[portal].parse().unwrap();
    let mut session = Session::connect(portal, config).unwrap();
    session.clear_unit_attentions(lun()).unwrap();
    session
}

fn writes(session: &mut Session) -> bool {
    let block = Bytes::from(vec![0x5a; 512]);
    session.write(lun(), 0, block, 512, false).is_ok()
}

#[test]
fn a_guest_keeps_its_key_wherever_it_comes_from_until_it_is_fenced_everywhere() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&TWO_PORTALS);
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v", "--size", "16M"]);
    daemon.json(&["grant", "v", "*", "rw"]);
    let set = daemon.json(&["volume", "set", "v", "--registrants", "initiator"]);
    assert_eq!(set["registrants"], "initiator");

    let mut here = log_in(&daemon, "guest", 1, 0);
    let mut other = log_in(&daemon, "other", 1, 0);
    here.register(lun(), 0, 0xa, true).unwrap();
    here.reserve(lun(), 0xa, TYPE).unwrap();
    let mut there = log_in(&daemon, "guest", 2, 1);
    assert!(writes(&mut here) && writes(&mut there) && !writes(&mut other));
    let keys = daemon.json(&["keys", "v"]);
    assert_eq!(keys["registrations"].as_array().unwrap().len(), 1);
    assert_eq!(keys["registrations"][0]["isid"], "0x000000000000");
    assert_eq!(keys["registrations"][0]["holder"], json!(true));
    let refused = daemon.fails(6, &["volume", "set", "v", "--registrants", "session"]);
    assert!(refused.contains("com.example:guest"), "{refused}");

    daemon.kill();
    daemon.restart(&TWO_PORTALS);
    assert_eq!(
        daemon.json(&["volume", "show", "v"])["registrants"],
        "initiator"
    );
    let mut here = log_in(&daemon, "guest", 3, 0);
    let mut there = log_in(&daemon, "guest", 4, 1);
    let mut other = log_in(&daemon, "other", 1, 0);
    assert!(writes(&mut here) && writes(&mut there) && !writes(&mut other));
    other.register(lun(), 0, 0xb, true).unwrap();
    other.preempt_and_abort(lun(), 0xb, 0xa, TYPE).unwrap();
    assert!(!writes(&mut here) && !writes(&mut there) && writes(&mut other));
    other.release(lun(), 0xb, TYPE).unwrap();
    other.register(lun(), 0xb, 0, true).unwrap();
    let set = daemon.json(&["volume", "set", "v", "--registrants", "session"]);
    assert_eq!(set["registrants"], "session");
}

#[test]
fn health_names_the_command_for_a_guest_of_qemu_that_is_locked_out() {
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v", "--size", "16M"]);
    daemon.json(&["grant", "v", "*", "rw"]);
    let problem = |daemon: &Daemon| {
        let health: Value =
            serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
        let mut problems = health["problems"].as_array().unwrap().iter();
        let id = "qemu-registrants:v/iqn.2026-11.com.example:guest";
        problems.find(|problem| problem["id"] == id).cloned()
    };
    let mut guest = log_in_as(&daemon, "guest", [0x80, 1, 2, 3, 0, 0], 0);
    guest.register(lun(), 0, 0xa, true).unwrap();
    guest.reserve(lun(), 0xa, TYPE).unwrap();
    assert_eq!(problem(&daemon), None, "it has not pinged like QEMU yet");
    let warned = wait_for("the warning", || {
        // A busy computer can stretch one interval, or let the session end; then it is tried again.
        let mut pings = guest.ping().is_ok();
        // The daemon recognizes QEMU by this interval between pings.
        std::thread::sleep(Duration::from_secs(5));
        pings &= guest.ping().is_ok();
        if !pings {
            guest = log_in_as(&daemon, "guest", [0x80, 1, 2, 3, 0, 0], 0);
        }
        problem(&daemon)
    });
    assert_eq!(warned["level"], "warning");

    daemon.terminate();
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    let mut guest = log_in_as(&daemon, "guest", [0x80, 4, 5, 6, 0, 0], 0);
    assert!(!writes(&mut guest));
    let locked_out = wait_for("the problem", || {
        problem(&daemon).filter(|problem| problem["level"] == "critical")
    });
    let advice = "run 'ringfence volume set v --registrants initiator'";
    assert_eq!(locked_out["advice"], advice);
    daemon.json(&["volume", "set", "v", "--registrants", "initiator"]);
    guest.clear_unit_attentions(lun()).unwrap();
    assert!(writes(&mut guest));
    assert_eq!(problem(&daemon), None);
}
