//! The real daemon, and guests that fence with reservations: `--fence-on-preempt`, readmission, and what health says.

use std::path::Path;

use api::commands;
use api::protocol::UnfenceCondition::{self, NotFenced, Rebooted};
use client::connection::Client;
use initiator::{Config, ReservationType, Session};
use serde_json::{Value, json};
use uuid::Uuid;
use volume_manager::{DeviceSource, Feature, Pool};

use crate::common::{Daemon, await_events, text, wait_until};
use crate::fencing::{log_in, lun};

const TYPE: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;

fn run(daemon: &Daemon, line: &str) -> Value {
    daemon.json(&Vec::from_iter(line.split(' ')))
}

fn name(number: u64) -> String {
    format!("iqn.2026-11.com.example:vm{number}")
}

fn with_volume() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "256M");
    run(&daemon, "volume create v --size 4M");
    run(&daemon, "grant v iqn.2026-11.com.example:* rw");
    daemon
}

fn with_domain() -> Daemon {
    let daemon = with_volume();
    run(&daemon, "domain create web --volumes v --fence-on-preempt");
    for number in 1..=3 {
        run(
            &daemon,
            &format!(
                "domain member add web vm{number} --initiator {}",
                name(number)
            ),
        );
    }
    daemon
}

pub fn register(session: &mut Session, key: u64) -> bool {
    // A fenced guest may get a conflict here already.
    let _ = session.clear_unit_attentions(lun());
    session.register_and_ignore(lun(), key, false).is_ok()
}

fn problem(daemon: &Daemon, id: &str) -> Option<Value> {
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    let mut problems = health["problems"].as_array().unwrap().iter();
    problems.find(|it| it["id"] == id).cloned()
}

#[test]
fn a_preempted_member_waits_until_it_is_unfenced() {
    let mut daemon = with_domain();
    let [mut first, _second, mut third] = [1, 2, 3].map(|number| {
        let mut session = log_in(&daemon, name(number));
        assert!(register(&mut session, number));
        session
    });
    first.reserve(lun(), 1, TYPE).unwrap();
    third.preempt_and_abort(lun(), 3, 1, TYPE).unwrap();
    let (_, keys) = third.read_full_status(lun()).unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(|it| (it.key, it.holder.is_some()))),
        [(2, false), (3, true)]
    );
    assert_eq!(
        await_events(&daemon, "member-fenced", 1)[0]["by"]["winners"],
        json!(["vm3"])
    );
    assert!(!register(&mut first, 1));
    daemon.kill();
    daemon.restart(&[]);
    let mut first = log_in(&daemon, name(1));
    assert!(!register(&mut first, 1));
    let waits = problem(&daemon, "member-waits:web/vm1").unwrap();
    assert!(
        waits["advice"]
            .as_str()
            .unwrap()
            .contains("ringfence unfence web vm1")
    );
    run(&daemon, "unfence web vm1");
    assert!(register(&mut first, 1));
    assert_eq!(problem(&daemon, "member-waits:web/vm1"), None);

    assert_eq!(problem(&daemon, "member-missing:web"), None);
    assert!(register(&mut log_in(&daemon, name(4)), 4));
    assert!(
        problem(&daemon, "member-missing:web").unwrap()["what"]
            .as_str()
            .unwrap()
            .contains(&name(4))
    );
}

/// The operator has granted a volume to the domain, and has not added it to the domain.
#[test]
fn a_fence_covers_the_volumes_that_are_only_granted_to_the_domain() {
    let mut daemon = with_domain();
    let luns = ["early", "late"].map(|name| {
        let created = run(&daemon, &format!("volume create {name} --size 4M"));
        scsi::Lun::new(created["lun"].as_u64().unwrap() as u16).unwrap()
    });
    let writes = |session: &mut Session| {
        luns.map(|lun| {
            let _ = session.clear_unit_attentions(lun);
            session
                .write(lun, 0, vec![1; 512].into(), 512, false)
                .is_ok()
        })
    };
    run(&daemon, "grant early domain:web rw");
    let [mut first, mut second] = [1, 2].map(|number| log_in(&daemon, name(number)));
    assert_eq!(writes(&mut first), [true, false]);
    run(&daemon, "fence web vm1");
    assert_eq!(writes(&mut first), [false; 2]);
    run(&daemon, &format!("grant early {} rw", name(1)));
    let refusal = daemon.failure(6, &["grant", "early", "domain:web", "--remove"]);
    let says = |field: &str, words: &str| refusal[field].as_str().unwrap().contains(words);
    assert!(says("message", "vm1 is fenced"), "{refusal}");
    let advised = "grant early domain:web none";
    assert!(says("advice", advised), "{refusal}");
    run(&daemon, advised);
    assert_eq!(writes(&mut first), [false; 2]);
    run(&daemon, "grant early domain:web rw");
    // The fenced member has no other grant on this volume.
    run(&daemon, "grant late domain:web ro");
    run(&daemon, "grant late domain:web --remove");
    run(&daemon, "grant late domain:web rw");
    assert_eq!(
        [writes(&mut first), writes(&mut second)],
        [[false; 2], [true; 2]]
    );
    daemon.kill();
    daemon.restart(&[]);
    let mut first = log_in(&daemon, name(1));
    assert_eq!(writes(&mut first), [false; 2]);
    run(&daemon, "unfence web vm1");
    assert_eq!(writes(&mut first), [true; 2]);
}

#[test]
fn the_option_sets_its_volumes_up_is_in_a_backup_and_ends_with_its_domain() {
    let daemon = with_domain();
    run(&daemon, "volume create later --size 4M");
    run(&daemon, "domain volume add web later");
    for volume in ["v", "later"] {
        let shown = daemon.json(&["volume", "show", volume]);
        assert_eq!(
            [&shown["registrants"], &shown["persist"]],
            ["initiator", "always"]
        );
        let refusal = daemon.fails(6, &["volume", "set", volume, "--registrants", "session"]);
        assert!(refusal.contains("--fence-on-preempt"), "{refusal}");
    }
    let (backup, restored) = (daemon.path("backup.json"), Daemon::start());
    daemon.json(&["pool", "backup", text(&backup)]);
    restored.add_device("d1", "256M");
    restored.json(&["pool", "restore", text(&backup), "--yes"]);
    assert_eq!(run(&restored, "domain show web")["fence_on_preempt"], true);

    run(&daemon, "domain delete web");
    let [mut first, mut second] = [1, 2].map(|it| log_in(&daemon, name(it)));
    assert!(register(&mut first, 1) && register(&mut second, 2));
    first.preempt_and_abort(lun(), 1, 2, TYPE).unwrap();
    assert!(register(&mut second, 2));
}

/// Stops the daemon, and says whether its pool keeps out the versions without the option.
fn needs_the_option(daemon: &mut Daemon) -> bool {
    let path = run(daemon, "device show d1")["path"]
        .as_str()
        .unwrap()
        .to_owned();
    daemon.terminate();
    let asking = async move {
        let device = reactor::FileDevice::open(Path::new(&path), Default::default())
            .unwrap()
            .into();
        let pool = Pool::open(
            vec![DeviceSource { path, device }],
            Uuid::from_u128(1),
            reactor::clock(),
        );
        let pool: Pool<reactor::FileDevice> = pool.await.unwrap();
        pool.features_in_use()
            .await
            .contains(&Feature::FenceOnPreempt)
    };
    reactor::block_on(&reactor::Config::default(), asking).unwrap()
}

#[test]
fn older_versions_are_kept_out_until_the_last_such_domain_is_deleted() {
    for deleted in [&["web"][..], &["web", "other"]] {
        let mut daemon = with_domain();
        run(&daemon, "volume create w --size 4M");
        run(
            &daemon,
            "domain create other --volumes w --fence-on-preempt",
        );
        for name in deleted {
            daemon.json(&["domain", "delete", name]);
        }
        assert_eq!(needs_the_option(&mut daemon), deleted.len() == 1);
    }
}

#[test]
fn a_domain_that_gets_no_mailbox_leaves_its_volumes_alone() {
    let daemon = with_volume();
    run(&daemon, "volume create web-mailbox --size 4M");
    assert!(
        !daemon
            .run(&[
                "domain",
                "create",
                "web",
                "--volumes",
                "v",
                "--fence-on-preempt"
            ])
            .status
            .success()
    );
    assert_eq!(run(&daemon, "volume show v")["persist"], "aptpl");
}

#[test]
fn a_node_is_readmitted_only_if_the_fenced_boot_is_known_and_differs() {
    let daemon = with_domain();
    let readmit = |boot: u128, condition: UnfenceCondition| {
        let request = commands::Unfence {
            domain: "web".into(),
            member: "vm1".into(),
            boot: Some(Uuid::from_u128(boot)),
            only_if: Some(condition),
        };
        let is_ok = Client::connect(&daemon.state())
            .unwrap()
            .ask(request)
            .is_ok();
        assert_eq!(
            run(&daemon, "domain show web")["members"][0]["fence"].is_null(),
            is_ok
        );
        is_ok
    };
    run(&daemon, "fence web vm1");
    assert!(
        !readmit(1, Rebooted) && !readmit(2, Rebooted),
        "no boot was recorded"
    );
    run(&daemon, "unfence web vm1");
    assert!(readmit(2, NotFenced));
    run(&daemon, "fence web vm1");
    assert!(!readmit(2, Rebooted) && !readmit(3, NotFenced));
    assert!(readmit(4, Rebooted));
    run(&daemon, "fence web vm1");
    assert!(!readmit(4, Rebooted));
}

#[test]
fn health_names_a_guest_that_registers_again_on_its_fenced_session() {
    const OPEN_ISCSI: [u8; 6] = [0, 2, 0x3d, 0, 0, 1];
    const QEMU: [u8; 6] = [0x80, 1, 2, 3, 0, 0];
    for (isid, after_registration) in [(OPEN_ISCSI, json!("warning")), (QEMU, Value::Null)] {
        let daemon = with_volume();
        let boot = || {
            let kind = iscsi::initiator::Session::Normal {
                target_name: tools::daemon::TARGET_NAME.into(),
            };
            let mut session = Session::connect(
                daemon.portals[0].parse().unwrap(),
                Config::new(name(2), isid, kind),
            )
            .unwrap();
            assert!(register(&mut session, 2));
            session
        };
        let level = || {
            problem(&daemon, &format!("registered-again:{}", name(2))).unwrap_or_default()["level"]
                .clone()
        };
        let (mut first, mut second) = (log_in(&daemon, name(1)), boot());
        assert!(register(&mut first, 1));
        first.reserve(lun(), 1, TYPE).unwrap();

        // The owner defends its disk, and the challenger tries again.
        first.preempt(lun(), 1, 2, TYPE).unwrap();
        assert!(register(&mut second, 2));
        assert!(level().is_null());

        first.preempt_and_abort(lun(), 1, 2, TYPE).unwrap();
        second.logout().unwrap();
        let mut second = boot();
        assert!(level().is_null());

        first.preempt_and_abort(lun(), 1, 2, TYPE).unwrap();
        assert!(register(&mut second, 2));
        assert_eq!(level(), after_registration);

        first.preempt_and_abort(lun(), 1, 2, TYPE).unwrap();
        assert!(register(&mut second, 2));
        second.preempt_and_abort(lun(), 2, 1, TYPE).unwrap();
        assert_eq!(level(), "critical");
        second.logout().unwrap();
        wait_until("the end of the problem", || level().is_null());
    }
}

#[test]
fn a_running_cluster_gets_the_option_and_health_names_members_that_no_preempt_would_fence() {
    let daemon = with_domain();
    run(&daemon, "domain set web --fence-on-preempt off");
    run(&daemon, "volume set v --registrants session");
    let [mut first, mut second] = [1, 2].map(|it| log_in(&daemon, name(it)));
    assert!(register(&mut first, 1) && register(&mut second, 2));
    first.reserve(lun(), 1, TYPE).unwrap();
    run(&daemon, "domain set web --fence-on-preempt on");
    first
        .write(lun(), 0, vec![1; 512].into(), 512, false)
        .unwrap();
    first.preempt_and_abort(lun(), 1, 2, TYPE).unwrap();
    assert!(!register(&mut second, 2));
    run(&daemon, "unfence web vm2");
    let level = |id| problem(&daemon, id).map(|it| it["level"].clone());
    assert_eq!(
        [level("member-unregistered:web"), level("key-shared:web")],
        [None, None]
    );

    run(&daemon, "keys clear v --yes");
    assert_eq!(level("member-unregistered:web").unwrap(), "critical");
    assert!(register(&mut first, 1));
    assert_eq!(level("member-unregistered:web").unwrap(), "critical");
    first.reserve(lun(), 1, TYPE).unwrap();
    assert_eq!(level("member-unregistered:web"), None);
    assert!(register(&mut second, 1));
    assert_eq!(level("key-shared:web").unwrap(), "critical");
}

#[test]
fn a_fenced_guest_that_registers_on_its_other_session_is_reported() {
    let daemon = with_volume();
    let [mut winner, mut loser] = [1, 2].map(|it| log_in(&daemon, name(it)));
    let target_name = tools::daemon::TARGET_NAME.to_owned();
    let target = iscsi::initiator::Session::Normal { target_name };
    let config = Config::new(name(2), [0x80, 0, 0, 0, 7, 7], target);
    let mut other = Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
    other.clear_unit_attentions(lun()).unwrap();
    assert!(register(&mut winner, 1) && register(&mut loser, 2));
    winner.reserve(lun(), 1, TYPE).unwrap();
    winner.preempt_and_abort(lun(), 1, 2, TYPE).unwrap();
    let id = format!("registered-again:{}", name(2));
    assert_eq!(problem(&daemon, &id), None);
    assert!(register(&mut other, 9));
    assert!(problem(&daemon, &id).is_some());
}

#[test]
fn a_node_is_not_readmitted_while_its_fenced_session_answers() {
    let mut daemon = with_domain();
    daemon.terminate();
    daemon.restart(&["--nop-interval", "600"]);
    let readmit = |boot: u128, condition| {
        let request = commands::Unfence {
            domain: "web".into(),
            member: "vm1".into(),
            boot: Some(Uuid::from_u128(boot)),
            only_if: Some(condition),
        };
        Client::connect(&daemon.state()).unwrap().ask(request)
    };
    readmit(1, NotFenced).unwrap();
    let target_name = tools::daemon::TARGET_NAME.to_owned();
    let target = iscsi::initiator::Session::Normal { target_name };
    let config = Config::new(name(1), [0, 2, 0x3d, 0, 0, 1], target);
    let mut session = Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
    run(&daemon, "fence web vm1");
    let refusal = std::thread::scope(|scope| {
        let asking = scope.spawn(|| readmit(2, Rebooted));
        // This initiator answers a ping only while it waits for a command.
        while !asking.is_finished() {
            let _ = session.clear_unit_attentions(lun());
        }
        asking.join().unwrap().unwrap_err()
    });
    assert!(refusal.message.contains("has not rebooted"), "{refusal}");
    // A guest that was reset leaves its connection open, and silent.
    wait_until("the readmission", || readmit(2, Rebooted).is_ok());
}
