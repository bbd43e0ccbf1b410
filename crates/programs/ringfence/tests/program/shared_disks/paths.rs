//! Guests with a path to each server.

use initiator::nvme_host::{Host, commands};
use nvme::Status;
use scsi::cdb::{Cdb, ReportTargetPortGroups};
use scsi::sense::AdditionalSense;
use scsi::target_port_groups::{self, AccessState};

use super::*;
use crate::common::await_events;
use crate::nvme_commands::{block, write};
use crate::snapshots::TYPE;

/// Two servers, whose paths are known.
pub(super) fn with_paths(disks: &[String], numbers: [u8; 2]) -> [Server; 2] {
    let [a, b] = servers_of(Server::start_for_paths, disks, numbers);
    a.daemon.json(&["grant", "v", "*", "rw"]);
    wait_until("the path through b", || {
        a.daemon.json(&["volume", "connection", "v"])["paths"][1]["server"] == "b"
    });
    [a, b]
}

fn config(name: &str, isid: u8) -> Config {
    let target = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    Config::new(format!("iqn.x:{name}"), [0, 2, 0x3d, 0, 0, isid], target)
}

/// Logs in as soon as the server lets it.
pub(super) fn log_in(server: &Server, name: &str, isid: u8) -> Session {
    let mut session = None;
    wait_until("the login", || {
        session = Session::connect(server.portal.parse().unwrap(), config(name, isid)).ok();
        session
            .as_mut()
            .is_some_and(|it| it.clear_unit_attentions(Lun::default()).is_ok())
    });
    session.unwrap()
}

fn put(session: &mut Session, byte: u8) -> Result<(), initiator::Error> {
    session.write(Lun::default(), 0, vec![byte; 512].into(), BLOCK, false)
}

fn get(session: &mut Session) -> u8 {
    session.read(Lun::default(), 0, 1, BLOCK).unwrap()[0]
}

/// The target port groups that are active/optimized, and the others.
fn groups(session: &mut Session) -> (Vec<u16>, Vec<u16>) {
    let cdb = Cdb::ReportTargetPortGroups(ReportTargetPortGroups {
        extended: false,
        allocation_length: 512,
    });
    let data = session
        .command(Lun::default(), &cdb.encode(), Bytes::new(), 512)
        .unwrap();
    let all = target_port_groups::parse(&data.data_in, false).unwrap();
    assert!(all.iter().all(|it| it.status_code == 2), "{all:?}");
    let with = |state| Vec::from_iter(all.iter().filter(|it| it.state == state).map(|it| it.group));
    (
        with(AccessState::ActiveOptimized),
        with(AccessState::ActiveNonOptimized),
    )
}

fn at_risk(server: &Server) -> Vec<String> {
    let mut problems = crate::alerts::problems(&server.daemon);
    problems.retain(|id| id.starts_with("guests-at-own-address"));
    problems
}

#[test]
fn both_servers_serve_one_set_of_keys_and_tell_which_path_is_direct() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [41, 42]);
    let mut forwarded = log_in(&b, "vm1", 2);
    let listed = &a.daemon.json(&["session", "list"])[0];
    let own = forwarded.addresses().unwrap().0.to_string();
    assert_eq!(
        [&listed["via"], &listed["target_port"], &listed["address"]],
        [&json!("b"), &json!(1001), &json!(own)]
    );
    assert_eq!(at_risk(&a), ["guests-at-own-address:b"]);
    let mut direct = log_in(&a, "vm1", 1);
    assert_eq!(at_risk(&a), [""; 0]);
    assert_eq!(groups(&mut forwarded), (vec![1], vec![1001]));

    for path in [&mut direct, &mut forwarded] {
        path.register_and_ignore(Lun::default(), KEY, false)
            .unwrap();
    }
    forwarded.reserve(Lun::default(), KEY, TYPE).unwrap();
    let data = Bytes::from_iter((0..4 << 20).map(|at| (at % 251) as u8));
    for (lba, part) in (0..).step_by(2048).zip(data.chunks(1 << 20)) {
        forwarded
            .write(Lun::default(), lba, data.slice_ref(part), BLOCK, false)
            .unwrap();
        assert!(
            direct.read(Lun::default(), lba, 2048, BLOCK).unwrap() == part
                && forwarded.read(Lun::default(), lba, 2048, BLOCK).unwrap() == part
        );
    }

    a.daemon.json(&["server", "switch", "b"]);
    wait_until("the switch", || b.serves());
    let mut paths = [log_in(&a, "vm1", 1), log_in(&b, "vm1", 2)];
    for (server, isid) in [(&a, 1), (&b, 2)] {
        let mut session =
            Session::connect(server.portal.parse().unwrap(), config("vm3", isid)).unwrap();
        let next = || {
            Some(
                session
                    .test_unit_ready(Lun::default())
                    .err()?
                    .sense()?
                    .additional,
            )
        };
        assert_eq!(
            Vec::from_iter(std::iter::from_fn(next).take(3)),
            [
                AdditionalSense::POWER_ON_RESET_OR_BUS_DEVICE_RESET,
                AdditionalSense::ASYMMETRIC_ACCESS_STATE_CHANGED
            ]
        );
    }
    assert_eq!(groups(&mut paths[0]), (vec![1001], vec![1]));
    paths.iter_mut().for_each(|path| put(path, 1).unwrap());
    let mut other = log_in(&a, "vm2", 1);
    other.register_and_ignore(Lun::default(), 2, false).unwrap();
    other
        .preempt_and_abort(Lun::default(), 2, KEY, TYPE)
        .unwrap();
    for path in &mut paths {
        path.clear_unit_attentions(Lun::default()).unwrap();
        assert!(put(path, 2).unwrap_err().is_reservation_conflict());
    }
}

#[test]
fn the_first_login_after_a_switch_has_dropped_a_forwarded_session_succeeds() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [53, 54]);
    let (mut forwarded, portal) = (log_in(&b, "vm1", 1), b.portal.parse().unwrap());
    let guest = std::thread::spawn(move || {
        let ending = std::iter::repeat_with(|| put(&mut forwarded, 1)).find_map(Result::err);
        let ended = std::time::Instant::now();
        // Linux needs a few milliseconds too.
        std::thread::sleep(Duration::from_millis(10));
        Session::connect(portal, config("vm1", 1))
            .map(drop)
            .map_err(|error| format!("{error}, {:?} after {ending:?}", ended.elapsed()))
    });
    a.daemon.json(&["server", "switch", "b"]);
    guest.join().unwrap().unwrap();
}

#[test]
fn a_guest_with_one_session_keeps_its_registration_at_either_server() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [43, 44]);
    let mut first = log_in(&a, "vm1", 1);
    first
        .register_and_ignore(Lun::default(), KEY, false)
        .unwrap();
    first.reserve(Lun::default(), KEY, TYPE).unwrap();
    let mut second = log_in(&b, "vm1", 1);
    assert!(
        put(&mut second, 1).unwrap_err().is_reservation_conflict(),
        "a second path has to register"
    );
    second.logout().unwrap();
    crate::snapshots::log_out(&a.daemon, first);
    put(&mut log_in(&b, "vm1", 1), 1).unwrap();
    a.daemon.json(&["server", "switch", "b"]);
    wait_until("the switch", || b.serves());
    let mut inheriting = log_in(&b, "vm1", 1);
    put(&mut inheriting, 2).unwrap();
    let mut returned = log_in(&a, "vm1", 1);
    put(&mut returned, 3).unwrap();
    assert!(inheriting.ping().is_err(), "its session has ended");
    assert!(
        put(&mut log_in(&b, "vm1", 1), 4)
            .unwrap_err()
            .is_reservation_conflict(),
        "the registration has returned to its own portal"
    );
    put(&mut returned, 5).unwrap();
}

#[test]
fn a_write_that_a_frozen_standby_holds_never_lands() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [45, 46]);
    let (mut direct, mut forwarded) = (log_in(&a, "vm1", 1), log_in(&b, "vm1", 2));
    put(&mut forwarded, 1).unwrap();
    b.daemon.signal(Signal::STOP);
    forwarded.set_timeout(Duration::from_millis(50));
    assert!(matches!(
        put(&mut forwarded, 2),
        Err(initiator::Error::Timeout)
    ));
    // The guest repeats at once.
    put(&mut direct, 3).unwrap();
    let reason = await_events(&a.daemon, "session-ended", 1)[0]["reason"].to_string();
    // Linux would fail the I/O of a guest that has followed an address from b, if that group were unavailable.
    assert_eq!(groups(&mut direct), (vec![1], vec![1001]));
    b.daemon.signal(Signal::CONT);
    assert!(
        reason.contains("the standby that forwards it has not answered"),
        "{reason}"
    );
    assert_eq!(get(&mut log_in(&b, "vm1", 2)), 3);
}

/// Sends a write that the network has delayed. The guest has given the session up, so it answers no ping.
fn deliver_late(active: &Server, mut left: Session) {
    let late = initiator::Command {
        cdb: vec![0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0].into(),
        data_out: vec![2; 512].into(),
        ..Default::default()
    };
    left.submit(late).unwrap();
    let address = left.addresses().unwrap().0.to_string();
    // A write that is not held back needs this time to land. The end of the session would abort it.
    std::thread::sleep(Duration::from_millis(50));
    drop(left);
    wait_until("the end of the session", || {
        let sessions = active.daemon.json(&["session", "list"]);
        sessions
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["address"] != address.as_str())
    });
}

#[test]
fn a_write_on_a_path_that_the_guest_has_left_does_not_land_later() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [51, 52]);
    for (which, leaves, stays) in [("direct", &a, &b), ("forwarded", &b, &a)] {
        for before in ["write", "login", "idle"] {
            let name = format!("{which}-{before}");
            let mut other = log_in(stays, &name, 2);
            put(&mut other, 1).unwrap();
            let mut left = log_in(leaves, &name, 1);
            match before {
                "write" => put(&mut left, 1).unwrap(),
                // It answers the challenge, so the repeat is no change of the path for the target.
                "idle" => {
                    put(&mut other, 1).unwrap();
                    left.test_unit_ready(Lun::default()).unwrap();
                }
                _ => {}
            }
            put(&mut other, 3).unwrap();
            deliver_late(&a, left);
            assert_eq!(get(&mut other), 3, "{name}");
        }
    }
}

#[test]
fn an_nvme_host_learns_the_state_of_each_path() {
    const HOST: &str = "nqn.2026-11.com.example:vm1";
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [47, 48]);
    let connect = |server: &Server| {
        let mut host = None;
        wait_until("the connection", || {
            host = Host::connect(&server.daemon.nvme_host(HOST)).ok();
            host.is_some()
        });
        host.unwrap()
    };
    // The state of the group, and its first namespace.
    let state = |host: &mut Host| {
        let log = host
            .admin
            .execute(commands::log_page(0x0c, 64), &[])
            .unwrap()
            .data;
        (log[32], log[48])
    };
    let mut hosts = [connect(&a), connect(&b)];
    assert_eq!(hosts.each_mut().map(state), [(1, 1), (2, 1)]);
    assert_eq!(write(&mut hosts[1].io, 0, &[7; 512]), Status::SUCCESS);
    assert_eq!(block(&mut hosts[0].io, 0)[0], 7);

    let ranges = |hosts: &[Host; 2]| hosts.each_ref().map(|host| (host.controller - 1) / 2047);
    assert_eq!(ranges(&hosts), [0, 1]);
    a.daemon.json(&["server", "switch", "b"]);
    wait_until("the switch", || b.serves());
    hosts = [connect(&a), connect(&b)];
    assert_eq!(
        (hosts.each_mut().map(state), ranges(&hosts)),
        ([(2, 1), (1, 1)], [0, 1])
    );
}

#[test]
#[ignore = "needs iscsi-ls"]
fn libiscsi_discovers_both_servers_at_the_standby() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [57, 58]);
    let _forwarded = log_in(&b, "vm1", 2);
    let discovered = tools::process::command("iscsi-ls", [format!("iscsi://{}", b.portal)])
        .output()
        .unwrap();
    for portal in [format!("{},1\n", a.portal), format!("{},1001\n", b.portal)] {
        assert!(
            String::from_utf8_lossy(&discovered.stdout).contains(&portal),
            "{discovered:?}"
        );
    }
}
