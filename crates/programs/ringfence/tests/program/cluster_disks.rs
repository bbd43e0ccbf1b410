//! `ringfence cluster` sets each kind of cluster up as `docs/operators/fencing.md` recommends.

use serde_json::json;

use crate::common::Daemon;
use crate::https::run;
use crate::snapshots::{connect, lun};

const GUESTS: &str = "--guest a=iqn.x:a --guest b=iqn.x:b";

fn pool() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "512M");
    daemon
}

fn can_write(daemon: &Daemon, guest: &str, volume: &str) -> bool {
    let number = run(daemon, &format!("volume show {volume}"))["lun"]
        .as_u64()
        .unwrap();
    let (mut session, lun) = (connect(daemon, guest), lun(number as u16));
    session.clear_unit_attentions(lun).is_ok()
        && session
            .write(lun, 0, vec![1; 512].into(), 512, false)
            .is_ok()
}

fn fails(daemon: &Daemon, code: i32, line: &str) -> String {
    daemon.fails(code, &Vec::from_iter(line.split(' ')))
}

#[test]
fn each_software_gets_its_settings_and_a_later_disk_gets_them_too() {
    // The domain's `fence_on_preempt` and whether it has a quorum device, or no domain.
    for (software, expected) in [
        ("pacemaker", Some((true, false))),
        ("fence-ringfence", Some((false, false))),
        ("node", Some((false, true))),
        ("windows", None),
        ("oracle-rac", None),
        ("sbd", None),
    ] {
        let daemon = pool();
        let line = format!("cluster web --for {software} --disk data=4M --disk logs=2M {GUESTS}");
        assert_eq!(run(&daemon, &line), run(&daemon, &line), "{software}");
        run(&daemon, "cluster web --guest c=iqn.x:c");
        let cluster = run(&daemon, "cluster web --disk later=2M");
        assert_eq!(
            (&cluster["software"], &cluster["volumes"]),
            (&json!(software), &json!(["data", "later", "logs"]))
        );
        let domain = run(&daemon, "domain list")
            .get(0)
            .map(|it| (it["fence_on_preempt"] == true, !it["quorum"].is_null()));
        assert_eq!(domain, expected, "{software}");
        for volume in ["data", "later"] {
            let shown = run(&daemon, &format!("volume show {volume}"));
            assert_eq!(shown["domain"] == "web", expected.is_some(), "{software}");
            assert_eq!(
                shown["registrants"] == "initiator",
                software == "pacemaker",
                "{software}"
            );
            assert_eq!(shown["persist"], "always", "{software}");
            assert_eq!(
                ["a", "c", "stranger"].map(|it| can_write(&daemon, it, volume)),
                [true, true, false],
                "{software}"
            );
        }
    }
}

#[test]
fn a_new_disk_does_not_admit_a_guest_that_was_locked_out() {
    for (software, lock_out) in [
        ("pacemaker", "fence web b"),
        ("pacemaker", "revoke iqn.x:b"),
        ("windows", "revoke iqn.x:b"),
    ] {
        let daemon = pool();
        run(
            &daemon,
            &format!("cluster web --for {software} --disk data=4M {GUESTS}"),
        );
        run(&daemon, lock_out);
        run(
            &daemon,
            &format!("cluster web --disk data=4M --disk later=2M {GUESTS}"),
        );
        for volume in ["data", "later"] {
            assert_eq!(
                ["a", "b"].map(|it| can_write(&daemon, it, volume)),
                [true, false],
                "{software}: {lock_out}"
            );
        }
    }
}

#[test]
fn a_guest_is_added_to_a_domain_that_was_made_by_hand() {
    let daemon = pool();
    run(&daemon, "volume create data --size 4M");
    run(&daemon, "domain create web --volumes data");
    run(&daemon, "cluster web --guest a=iqn.x:a");
    assert!(can_write(&daemon, "a", "data"));
}

#[test]
fn a_mistake_changes_nothing_and_a_failure_is_repeated() {
    let daemon = pool();
    run(&daemon, "volume create foreign --size 4M");
    assert!(fails(&daemon, 2, "cluster web --disk data=4M").contains("no cluster web"));
    assert!(
        fails(
            &daemon,
            2,
            "cluster web --for node --disk data=4M --guest a=iqn.x:a --guest b=IQN.x:a"
        )
        .contains("twice")
    );
    assert!(
        fails(
            &daemon,
            6,
            "cluster web --for node --disk data=4M --disk foreign=4M"
        )
        .contains("no disk of cluster")
    );
    assert_eq!(run(&daemon, "volume list").as_array().unwrap().len(), 1);

    let line = format!("cluster web --for pacemaker --disk data=4M --disk huge=600M {GUESTS}");
    assert!(fails(&daemon, 6, &line).contains("repeat the command"));
    assert!(!can_write(&daemon, "a", "data"));
    daemon.add_device("d2", "1G");
    run(&daemon, &line);
    assert!(can_write(&daemon, "a", "data") && can_write(&daemon, "b", "huge"));
    assert!(
        fails(&daemon, 6, "cluster web --for windows --disk more=4M")
            .contains("set up for pacemaker")
    );
    assert!(fails(&daemon, 6, "cluster web --guest a=iqn.x:other").contains("other initiators"));
}

#[test]
fn the_advice_for_a_disk_that_is_down_works() {
    let daemon = pool();
    daemon.add_device("d2", "512M");
    daemon.add_device("d3", "512M");
    daemon.fail_device("d3");
    let line = format!("cluster web --for sbd --disk data=4M --copies 3 {GUESTS}");
    let refusal = String::from_utf8(daemon.run(&Vec::from_iter(line.split(' '))).stderr).unwrap();
    assert!(refusal.contains("bring back the device"), "{refusal}");
    assert!(!refusal.contains("--allow-degraded"), "{refusal}");
    run(&daemon, "device online d3");
    run(&daemon, &line);
}
