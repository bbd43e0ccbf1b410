//! What a provider does to a tenant: suspending it, choosing its devices and copies, and giving it a volume.

use initiator::{Config, Session};
use scsi::Lun;
use serde_json::{Value, json};

use crate::common::{Daemon, text, wait_until};
use crate::http::{ask, get};
use crate::snapshots::past_space_warning;
use crate::tenants::{HOST, KIND, OPTIONS, VM, bearer, connect, fails, log_in, run, start};

fn with_tenant(options: &str) -> Daemon {
    let daemon = start();
    daemon.add_device("disk-three", "1G");
    run(
        &daemon,
        format!("tenant create acme --quota 500M --from 127.0.0.1 {options}").trim_end(),
    );
    daemon
}

fn log_in_to_provider(daemon: &Daemon) -> Session {
    let target = iscsi::initiator::Session::Normal {
        target_name: tools::daemon::TARGET_NAME.to_owned(),
    };
    Session::connect(
        daemon.portals[0].parse().unwrap(),
        Config::new(VM, [0x80, 0, 0, 0, 0, 1], target),
    )
    .unwrap()
}

/// Runs a command that prints its progress.
fn run_job(daemon: &Daemon, command: &str) {
    let output = daemon.run(&Vec::from_iter(command.split(' ')));
    assert!(output.status.success(), "{output:?}");
}

/// The advice for a problem of the provider's health.
fn advice(daemon: &Daemon, id: &str) -> Option<String> {
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    let problem = health["problems"]
        .as_array()?
        .iter()
        .find(|it| it["id"] == id)?;
    Some(problem["advice"].as_str()?.to_owned())
}

#[test]
fn a_suspended_tenant_has_no_sessions_and_keeps_its_data_and_its_fences() {
    let mut daemon = with_tenant("");
    run(&daemon, "tenant create rival --quota 1G --from 127.0.0.1");
    for command in [
        "volume create db --size 1M".to_owned(),
        format!("grant db {VM} rw"),
        format!("grant db {HOST} rw"),
    ] {
        run(&daemon, &format!("--tenant acme {command}"));
    }
    let token = bearer(&daemon, "acme", "admin");
    let (lun, headers) = (Lun::default(), [("authorization", &*token)]);
    let mut session = log_in(&daemon, "acme", VM, None).unwrap();
    session.clear_unit_attentions(lun).unwrap();
    session
        .write(lun, 0, vec![7; 512].into(), 512, false)
        .unwrap();
    let (_host, mut rival) = (
        connect(&daemon, "acme").unwrap(),
        log_in(&daemon, "rival", VM, None).unwrap(),
    );

    assert_eq!(run(&daemon, "tenant suspend acme")["suspended"], true);
    wait_until("no session", || {
        run(&daemon, "tenant show acme")["sessions"] == 0
    });
    session
        .write(lun, 0, vec![8; 512].into(), 512, false)
        .unwrap_err();
    rival.report_luns().unwrap();
    daemon.kill();
    daemon.restart(&OPTIONS);
    assert!(log_in(&daemon, "acme", VM, None).is_err() && connect(&daemon, "acme").is_err());
    assert!(
        get(&daemon, "/health", &headers)
            .1
            .to_string()
            .contains("suspended")
    );
    let change = |method, path: &str, body: Value| ask(&daemon, method, path, &headers, &body).0;
    assert_eq!(
        change(
            "POST",
            "/volumes",
            json!({"name": "new", "size_bytes": 4096})
        ),
        403
    );
    assert_eq!(
        change(
            "PUT",
            &format!("/volumes/db/grants/{HOST}"),
            json!({"access": "ro"})
        ),
        403
    );
    assert_eq!(
        change(
            "PUT",
            &format!("/volumes/db/grants/{HOST}"),
            json!({"access": "none"})
        ),
        200
    );
    assert_eq!(get(&daemon, "/tokens", &headers).0, 200);
    assert_eq!(
        change("POST", "/tenants/acme/set", json!({"suspended": false})),
        403
    );
    run(&daemon, "--tenant acme snapshot create db@by-the-provider");

    run(&daemon, "tenant resume acme");
    let mut session = log_in(&daemon, "acme", VM, None).unwrap();
    session.clear_unit_attentions(lun).unwrap();
    assert_eq!(session.read(lun, 0, 1, 512).unwrap(), vec![7; 512]);
    assert_eq!(
        change(
            "POST",
            "/volumes",
            json!({"name": "new", "size_bytes": 4096})
        ),
        200
    );
}

#[test]
fn new_volumes_follow_the_devices_and_copies_of_their_tenant() {
    let daemon = with_tenant("");
    run(&daemon, "--tenant acme volume create old --size 4M --thin");
    run(&daemon, "--tenant acme snapshot create old@one");
    assert!(fails(&daemon, 5, "tenant set acme --on disk-nine").contains("disk-nine"));
    assert!(
        fails(
            &daemon,
            6,
            "tenant set acme --on disk-two,disk-two --min-copies 2"
        )
        .contains("2 copies need")
    );
    fails(&daemon, 2, "tenant set acme --min-copies 0");
    run(
        &daemon,
        "tenant set acme --on disk-two,disk-three --min-copies 2",
    );

    for (name, how) in [
        ("thick", "--size 4M"),
        ("thin", "--size 4M --thin"),
        ("clone", "--from old@one"),
    ] {
        run(
            &daemon,
            &format!("--tenant acme volume create {name} {how}"),
        );
        let volume = run(&daemon, &format!("volume show acme/{name}"));
        let mut devices: Vec<String> = serde_json::from_value(volume["devices"].clone()).unwrap();
        devices.sort();
        assert_eq!(
            (&volume["mirrors"], devices.join(" ")),
            (&json!(2), "disk-three disk-two".to_owned()),
            "{name}"
        );
    }
    run(
        &daemon,
        "--tenant acme volume create look --from old@one --view",
    );
    assert!(
        fails(
            &daemon,
            2,
            "--tenant acme volume create one --size 4M --copies 1"
        )
        .contains("at least 2 copies")
    );
    let seen = [
        fails(
            &daemon,
            6,
            "--tenant acme volume create three --size 4M --copies 3",
        ),
        run(&daemon, "--tenant acme tenant show acme").to_string(),
        String::from_utf8(daemon.run(&["--tenant", "acme", "events"]).stdout).unwrap(),
    ];
    assert!(
        seen[2].contains("at least 2 copies") && seen.iter().all(|it| !it.contains("disk-t")),
        "{seen:?}"
    );
    assert_eq!(
        run(&daemon, "--tenant acme pool space")["default_copies"],
        2
    );

    let file = daemon.path("backup.json");
    run(&daemon, "tenant suspend acme");
    run(&daemon, &format!("pool backup {}", text(&file)));
    let restored = start();
    restored.add_device("disk-three", "1G");
    run(&restored, &format!("pool restore {} --yes", text(&file)));
    let rules = |daemon| {
        ["on", "copies_min", "suspended"].map(|it| run(daemon, "tenant show acme")[it].clone())
    };
    assert_eq!(rules(&restored), rules(&daemon));
    assert_eq!(run(&restored, "volume show acme/old")["mirrors"], 1);

    run(&daemon, "volume delete acme/look");
    wait_until("the clone", || {
        run(&daemon, "volume show acme/clone")["origin"].is_null()
    });
    let command = advice(&daemon, "tenant-rules:acme").unwrap();
    assert!(command.contains("acme/old"), "{command}");
    run(
        &daemon,
        &format!("{} --detach", command.trim_start_matches("ringfence ")),
    );
    wait_until("no warning", || {
        advice(&daemon, "tenant-rules:acme").is_none()
            && run(&daemon, "volume show acme/old")["mirrors"] == 2
    });
}

#[test]
fn a_tenant_keeps_working_while_its_devices_fail_and_are_evacuated_replaced_and_removed() {
    let daemon = with_tenant("");
    daemon.add_device("disk-four", "1G");
    daemon.add_device("spare", "1G");
    run(&daemon, "pool set --repair-after never");
    run(
        &daemon,
        "tenant set acme --on disk-two,disk-three,disk-four --min-copies 2",
    );
    run(&daemon, "--tenant acme volume create base --size 4M --thin");
    run(&daemon, "--tenant acme snapshot create base@one");
    let create = |name: &str, how: &str| {
        run(
            &daemon,
            &format!("--tenant acme volume create {name} {how}"),
        );
        run(&daemon, &format!("volume show acme/{name}"))
    };
    let avoid = |device: &str, round: u32| {
        for (name, how) in [("thick", "--size 4M"), ("thin", "--size 4M --thin")] {
            let devices = create(&format!("{name}{round}"), how)["devices"].to_string();
            assert!(
                !devices.contains(device) && !devices.contains("spare"),
                "{devices}"
            );
        }
        let clone = create(&format!("clone{round}"), "--from base@one");
        assert!(clone["origin"].is_null(), "it is a copy: {clone}");
        assert_eq!(advice(&daemon, "tenant-rules:acme"), None);
    };
    let has_devices = |names: Value| {
        wait_until("the tenant's devices", || {
            run(&daemon, "tenant show acme")["on"] == names
        });
    };
    daemon.fail_device("disk-four");
    avoid("disk-four", 1);
    run_job(&daemon, "device online disk-four");
    run_job(&daemon, "device evacuate disk-two");
    avoid("disk-two", 2);
    run(&daemon, "device remove disk-two");
    has_devices(json!(["disk-three", "disk-four"]));
    run_job(&daemon, "device replace disk-three spare");
    has_devices(json!(["disk-four", "spare"]));
    assert_eq!(advice(&daemon, "tenant-rules:acme"), None);
    assert!(
        create("last", "--size 4M")["devices"]
            .to_string()
            .contains("spare")
    );
    daemon.fail_device("spare");
    assert!(
        advice(&daemon, "tenant-rules:acme")
            .unwrap()
            .contains("repair its devices")
    );
}

#[test]
fn the_volumes_of_a_tenant_grow_onto_a_device_that_it_is_given() {
    let daemon = with_tenant("");
    daemon.add_device("small", "64M");
    run(&daemon, "tenant set acme --on small");
    run(
        &daemon,
        "--tenant acme volume create thin --size 64M --thin",
    );
    run(&daemon, "--tenant acme volume create thick --size 4M");
    run(&daemon, &format!("--tenant acme grant thin {VM} rw"));
    let grow = "--tenant acme volume grow thick 100M";
    fails(&daemon, 6, grow);
    run(&daemon, "tenant set acme --on small,disk-three");
    run(&daemon, grow);
    let (mut session, lun) = (log_in(&daemon, "acme", VM, None).unwrap(), Lun::default());
    session.clear_unit_attentions(lun).unwrap();
    for mib in 0..64 {
        past_space_warning(|| session.write(lun, mib << 11, vec![7; 1 << 20].into(), 512, false));
    }
    assert_eq!(advice(&daemon, "tenant-rules:acme"), None);
}

#[test]
fn a_volume_moves_into_a_tenant_with_its_data_snapshots_and_keys() {
    for kind in ["--copies 2", "--thin"] {
        let mut daemon = with_tenant("");
        run(&daemon, "volume create neighbour --size 4M --thin");
        run(&daemon, "--tenant acme volume create first --size 1M");
        let before = run(
            &daemon,
            &format!("volume create db --size 4M --persist always {kind}"),
        );
        run(&daemon, &format!("grant db {VM} rw"));
        let lun = Lun::new(1).unwrap();
        let mut session = log_in_to_provider(&daemon);
        session.clear_unit_attentions(lun).unwrap();
        session
            .write(lun, 0, vec![7; 512].into(), 512, false)
            .unwrap();
        session.register(lun, 0, 5, false).unwrap();
        session.reserve(lun, 5, KIND).unwrap();
        run(&daemon, "snapshot create db@one");
        assert!(fails(&daemon, 6, "tenant assign acme db").contains("is a disk of"));
        session.logout().unwrap();
        let mut session = log_in_to_provider(&daemon);

        run(&daemon, "tenant set acme --quota 2M");
        assert!(fails(&daemon, 6, "tenant assign acme db").contains("quota"));
        run(&daemon, "tenant set acme --quota 500M");
        fails(&daemon, 6, "tenant assign acme db --name first");
        let after = run(&daemon, "tenant assign acme db --name data");
        assert_eq!(
            (&after["name"], &after["naa"], &after["lun"]),
            (&json!("acme/data"), &before["naa"], &json!(1))
        );
        assert!(
            !session.report_luns().unwrap().contains(&lun),
            "it is still in the provider's target"
        );
        for _ in 0..2 {
            let mut session = log_in(&daemon, "acme", VM, None).unwrap();
            session.clear_unit_attentions(lun).unwrap();
            assert_eq!(session.read(lun, 0, 1, 512).unwrap(), vec![7; 512]);
            assert!(
                run(&daemon, "--tenant acme keys data")
                    .to_string()
                    .contains(VM)
            );
            assert_eq!(
                run(&daemon, "--tenant acme snapshot show data@one")["state"],
                "good"
            );
            daemon.kill();
            daemon.restart(&OPTIONS);
        }
        assert_eq!(run(&daemon, "job list"), json!([]));
        assert!(
            fails(&daemon, 6, "tenant assign acme acme/data --name again")
                .contains("belongs to tenant")
        );
    }
}

#[test]
fn a_volume_stays_with_the_provider_while_something_there_refers_to_it() {
    let daemon = with_tenant("");
    run(&daemon, "volume create db --size 4M --thin");
    run(&daemon, "snapshot create db@one");
    for (begin, words, end) in [
        (
            "volume create look --from db@one --view",
            "look",
            "volume delete look",
        ),
        (
            "volume create clone --from db@one",
            "clone",
            "volume delete clone",
        ),
        (
            "snapshot schedule db --every 1d --keep 1 --name daily",
            "daily",
            "snapshot unschedule daily",
        ),
        (
            "domain create web --volumes db",
            "domain",
            "domain delete web",
        ),
    ] {
        run(&daemon, begin);
        assert!(
            fails(&daemon, 6, "tenant assign acme db").contains(words),
            "{begin}"
        );
        run(&daemon, end);
    }
    run(&daemon, "volume create clone --from db@one");
    let refusal = fails(&daemon, 6, "tenant assign acme db");
    let command = refusal
        .split(['`', '\''])
        .find_map(|it| it.strip_prefix("ringfence "));
    run_job(&daemon, command.unwrap());
    fails(&daemon, 5, "tenant assign nobody db");
    fails(&daemon, 6, "--tenant acme tenant assign acme db");
    run(&daemon, "tenant assign acme db");
}

#[test]
fn a_thin_volume_costs_its_new_tenant_no_snapshot_and_draws_no_other_into_its_slabs() {
    let daemon = with_tenant("");
    for command in [
        "volume create db --size 4M --thin",
        "volume create neighbour --size 4M --thin",
        &format!("grant db {VM} rw"),
    ] {
        run(&daemon, command);
    }
    let (mut session, lun) = (log_in_to_provider(&daemon), Lun::default());
    session.clear_unit_attentions(lun).unwrap();
    for round in 1..=5 {
        session
            .write(lun, 0, vec![round; 1 << 20].into(), 512, true)
            .unwrap();
        run(&daemon, &format!("snapshot create db@s{round}"));
    }
    session.logout().unwrap();
    run(&daemon, "tenant set acme --quota 4M");
    assert!(fails(&daemon, 6, "tenant assign acme db").contains("lose some"));
    run(&daemon, "tenant set acme --quota 100M");
    run(&daemon, "tenant assign acme db");
    run(&daemon, "volume create acme/next --size 4M --thin");
    let groups = run(&daemon, "pool space")["groups"].clone();
    let mut counts = Vec::from_iter(
        groups
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["volumes"].as_u64()),
    );
    counts.sort_unstable();
    assert_eq!(counts, [Some(1), Some(2)], "{groups}");
}
