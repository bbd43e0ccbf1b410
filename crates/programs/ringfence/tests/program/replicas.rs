//! Two real daemons as two sites: rounds, the planned switch, the forced promotion and the way back.

mod conflicts;
mod guards;
mod healing;
mod interruptions;
mod long_run;
mod plans;

use initiator::Session;
use serde_json::{Value, json};

use crate::common::{Daemon, events, held_address, wait_until};
use crate::snapshots::{MIB, PORTAL, TYPE, connect, daemon, fill, holds, log_in, log_out, lun};

/// Runs a command line. Commands with progress print several lines, and the last one is the result.
fn run(daemon: &Daemon, line: &str) -> Value {
    let output = daemon.run(&[&Vec::from_iter(line.split(' '))[..], &["--json"]].concat());
    assert!(
        output.status.success(),
        "{line}: {output:?}\n{}",
        daemon.log_tail()
    );
    serde_json::Deserializer::from_slice(&output.stdout)
        .into_iter()
        .last()
        .unwrap()
        .unwrap()
}

/// Promotes a group, and waits for the rollbacks of its thick volumes. Until then they refuse guests and new points.
fn promote(daemon: &Daemon, arguments: &str) -> Value {
    let promoted = run(daemon, &format!("replica promote {arguments}"));
    for volume in promoted["group"]["volumes"].as_array().unwrap() {
        let show = format!("volume show {}", volume.as_str().unwrap());
        wait_until("the rollback", || {
            run(daemon, &show)["snapshots"]["rollback"].is_null()
        });
    }
    promoted
}

/// Waits for the point that a new group sends by itself. A `replica sync` would interrupt it, and send some of its data twice.
fn await_first_point(daemon: &Daemon, group: &str) {
    wait_until("the first point", || {
        run(daemon, &format!("replica show {group}"))["last_point"].is_string()
    });
}

/// The message and the advice of a command that must fail with this exit code.
fn failure(daemon: &Daemon, code: i32, line: &str) -> String {
    let output = daemon.run(&Vec::from_iter(line.split(' ')));
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn refusal(daemon: &Daemon, line: &str) -> String {
    failure(daemon, 6, line)
}

fn problems(daemon: &Daemon) -> Vec<String> {
    let ids = crate::alerts::problems(daemon).into_iter();
    ids.filter(|id| id != "crash").collect()
}

fn empty_site(size: &str) -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", size);
    daemon
}

fn pair(a: &Daemon, b: &Daemon) {
    let invitation = run(b, &format!("site invite a --listen {}", held_address(1)));
    run(
        a,
        &format!(
            "site add b --listen {} --invitation {}",
            held_address(1),
            invitation["invitation"].as_str().unwrap()
        ),
    );
}

/// Site a has the volumes `db` and `log` of 32 MiB, and site b has nothing.
fn sites() -> (Daemon, Daemon) {
    let (a, b) = (daemon("2G", "32M"), empty_site("2G"));
    pair(&a, &b);
    (a, b)
}

/// The same, and the volumes are in the replicated domain `web` with the members vm1 to vm3.
fn sites_with_domain() -> (Daemon, Daemon) {
    let (a, b) = sites();
    run(&a, "domain create web --volumes db,log --quorum-device d1");
    for member in ["vm1", "vm2", "vm3"] {
        run(
            &a,
            &format!("domain member add web {member} --initiator iqn.x:{member}"),
        );
    }
    run(&a, "replica create domain:web --to b --every 1d");
    await_first_point(&a, "web");
    (a, b)
}

fn write(session: &mut Session) -> Result<(), initiator::Error> {
    session.write(lun(0), 60_000, vec![9; 512].into(), 512, false)
}

/// Whether an initiator finds any disk.
fn sees_disks(daemon: &Daemon) -> bool {
    let mut session = connect(daemon, "vm1");
    let sees = (0..3).any(|number| {
        session
            .vital_product_data(lun(number), 0x83)
            .is_ok_and(|page| page[0] == 0)
    });
    log_out(daemon, session);
    sees
}

/// Compares a snapshot at both sites, over iSCSI.
fn assert_same(sites: [&Daemon; 2], snapshot: &str) {
    let mut views = sites.map(|site| {
        let view = run(
            site,
            &format!("volume create view --from {snapshot} --view"),
        );
        run(site, "grant view * ro");
        let (mut session, lun) = (
            connect(site, "comparer"),
            lun(view["lun"].as_u64().unwrap() as u16),
        );
        session.clear_unit_attentions(lun).unwrap();
        (session, lun)
    });
    let [blocks, other] = views
        .each_mut()
        .map(|(session, lun)| session.read_capacity(*lun).unwrap().last_lba + 1);
    assert_eq!(blocks, other, "the size of {snapshot}");
    for lba in (0..blocks).step_by(2048) {
        let count = (blocks - lba).min(2048) as u32;
        let [one, two] = views
            .each_mut()
            .map(|(session, lun)| session.read(*lun, lba, count, 512).unwrap());
        assert!(one == two, "{snapshot} differs in the MiB at block {lba}");
    }
    for (site, (session, _)) in sites.into_iter().zip(views) {
        session.logout().unwrap();
        run(site, "volume delete view --force");
    }
}

fn last_point(group: &Value) -> &str {
    group["points"].as_array().unwrap().last().unwrap()["name"]
        .as_str()
        .unwrap()
}

#[test]
fn a_lost_block_is_marked_in_the_replica_and_stops_no_point() {
    let (a, b) = sites();
    run(&a, "volume set db --checksums on");
    wait_until("the checksums", || {
        run(&a, "volume show db")["checksums"]["computing"] == false
    });
    let mut guest = log_in(&a, "vm1");
    fill(&mut guest, 0, MIB, 1);
    run(&a, "replica create db,log --to b --every 1d");
    let intact = format!("db@{}", last_point(&run(&a, "replica sync db")));
    // The replica has only an older version of the block, so it cannot heal it.
    fill(&mut guest, 0, MIB, 9);
    crate::clones::rot(&a, "db", 0, 5000);
    run(&a, "replica sync db");
    assert_eq!(run(&b, &format!("snapshot show {intact}"))["held"], true);
    let lacks = run(&b, "replica show db")["lacks"].to_string();
    assert!(lacks.contains(&intact), "{lacks}");
    assert_eq!(
        run(&b, "volume show db")["damaged"][0],
        json!({"volume": "db", "offset_bytes": 4096, "length_bytes": 4096})
    );
    fill(&mut guest, 0, MIB, 2);
    let point = format!("db@{}", last_point(&run(&a, "replica sync db")));
    let image = b.run(&["snapshot", "send", &point, "-", "--format", "raw"]);
    assert!(
        image.status.success(),
        "{point}: {}",
        String::from_utf8_lossy(&image.stderr)
    );
    assert!(
        image.stdout[..MIB] == vec![2; MIB],
        "{point} begins with {}; the first point was {intact}",
        image.stdout[0]
    );
    run(&b, &format!("snapshot release {intact}"));
}

#[test]
fn each_point_has_the_data_of_the_source_and_only_changes_are_sent() {
    let (a, b) = sites();
    let size = if random::is_long() { "1G" } else { "16M" };
    run(&a, &format!("volume create thin --size {size} --thin"));
    run(&a, "grant thin * rw");
    let mut guest = log_in(&a, "vm1");
    guest.clear_unit_attentions(lun(2)).unwrap();
    fill(&mut guest, 0, 32 * MIB, 1);
    run(&a, "replica create db,thin --to b --every 1d");
    let mut sent = run(&a, "replica sync db")["sent_bytes"].as_u64().unwrap();
    assert!(!sees_disks(&b) && run(&b, "volume show db")["replica_of"] == "a");
    for (round, length) in [(2, 5 * MIB), (3, MIB), (4, 0)] {
        for number in [0, 2] {
            guest.clear_unit_attentions(lun(number)).unwrap();
            fill(&mut guest, number, length, round);
        }
        let group = run(&a, "replica sync db");
        let before = std::mem::replace(&mut sent, group["sent_bytes"].as_u64().unwrap());
        assert_eq!(sent - before, 2 * length as u64);
        assert!(
            group["wire_bytes"].as_u64().unwrap() < MIB as u64,
            "{group}"
        );
        ["db", "thin"]
            .iter()
            .for_each(|volume| assert_same([&a, &b], &format!("{volume}@{}", last_point(&group))));
    }
    run(&a, "volume grow db +16M");
    run(&a, "volume rename thin lean");
    run(&a, "replica set db --add log");
    let group = run(&a, "replica sync db");
    assert_eq!(
        run(&b, "replica show db")["volumes"],
        json!(["db", "lean", "log"])
    );
    assert_same([&a, &b], &format!("db@{}", last_point(&group)));

    // Without a common point, the sites compare hashes.
    run(&a, &format!("snapshot delete db@{}", last_point(&group)));
    guest.clear_unit_attentions(lun(0)).unwrap();
    fill(&mut guest, 0, MIB, 5);
    let compared = run(&a, "replica sync db");
    assert_eq!(
        compared["sent_bytes"].as_u64().unwrap() - group["sent_bytes"].as_u64().unwrap(),
        MIB as u64
    );
    assert_same([&a, &b], &format!("db@{}", last_point(&compared)));
    assert_eq!(
        (
            problems(&a),
            problems(&b),
            events(&a, "replica-compared").len()
        ),
        (vec![], vec![], 1)
    );
}

#[test]
fn a_cluster_moves_there_and_back_with_its_identities_keys_and_fences() {
    let (a, b) = sites_with_domain();
    let mut guest = log_in(&a, "vm1");
    fill(&mut guest, 0, 8 * MIB, 1);
    guest.register(lun(0), 0, 0xa, false).unwrap();
    guest.reserve(lun(0), 0xa, TYPE).unwrap();
    run(&a, "replica sync web");
    assert_eq!(
        [problems(&a), problems(&b)],
        [["replica-lacks:web"], ["replica-lacks:web"]]
    );
    run(&b, "replica set web --quorum-device d1");
    run(&a, "fence web vm2");
    fill(&mut guest, 1, MIB, 2);
    let identity = |session: &mut Session| {
        [0, 1, 2].map(|number| {
            [0x80, 0x83].map(|page| session.vital_product_data(lun(number), page).unwrap())
        })
    };
    let before = (
        identity(&mut guest),
        guest.read_full_status(lun(0)).unwrap(),
    );
    assert!(refusal(&a, "replica switch web").contains("iqn.x:vm1"));
    log_out(&a, guest);

    for (round, (from, to)) in [(&a, &b), (&b, &a), (&a, &b)].into_iter().enumerate() {
        assert_eq!(run(from, "replica switch web")["role"], "replica");
        assert!(!sees_disks(from) && run(from, "domain list") == json!([]));
        assert_eq!(run(to, "domain show web")["quorum"]["device"], "d1");
        let mut guest = log_in(to, "vm1");
        assert_eq!(
            (
                identity(&mut guest),
                guest.read_full_status(lun(0)).unwrap()
            ),
            before
        );
        assert!(holds(&mut guest, 0, 8 * MIB, 1) && holds(&mut guest, 1, MIB, 2 + round as u8));
        fill(&mut guest, 1, MIB, 3 + round as u8);
        let mut fenced = connect(to, "vm2");
        assert!((0..4).all(|_| {
            fenced
                .write(lun(1), 0, vec![9; 512].into(), 512, false)
                .is_err()
        }));
        fenced.logout().unwrap();
        log_out(to, guest);
    }
    run(&b, "unfence web vm2");
    log_in(&b, "vm2")
        .write(lun(1), 0, vec![9; 512].into(), 512, false)
        .unwrap();
    assert!(run(&a, "replica show web")["sent_bytes"].as_u64().unwrap() < 16 * MIB as u64);
    wait_until("both sites are well", || {
        problems(&a).is_empty() && problems(&b).is_empty()
    });
}

#[test]
fn a_forced_promotion_starts_closed_and_the_old_site_keeps_what_only_it_had() {
    let (mut a, mut b) = sites_with_domain();
    let (mut first, mut second) = (log_in(&a, "vm1"), log_in(&a, "vm2"));
    fill(&mut first, 1, 16 * MIB, 1);
    first.register(lun(0), 0, 0xa, true).unwrap();
    second.register(lun(0), 0, 0xb, true).unwrap();
    first.reserve(lun(0), 0xa, TYPE).unwrap();
    run(&a, "replica sync web");
    run(&a, "fence web vm2");
    fill(&mut first, 1, 2 * MIB, 2);
    a.kill();

    assert!(refusal(&b, "replica promote web").contains("--force"));
    assert!(
        refusal(&b, "replica promote web --force --members vm9").contains("vm9") && !sees_disks(&b)
    );
    let promoted = promote(&b, "web --force --members vm1");
    assert_eq!(
        (&promoted["fenced"], &promoted["recovered"]),
        (&json!(["vm2", "vm3"]), &json!(["db"]))
    );
    for is_restarted in [false, true] {
        if is_restarted {
            b.kill();
            b.restart(&PORTAL);
        }
        let mut fenced = connect(&b, "vm2");
        assert!(
            (0..4).all(|_| fenced.register_and_ignore(lun(0), 0xb, true).is_err()
                && write(&mut fenced).is_err())
        );
    }
    let mut guest = connect(&b, "vm1");
    assert!((0..4).all(|_| write(&mut guest).is_err()));
    wait_until("a registration", || {
        guest.register_and_ignore(lun(0), 0xa, true).is_ok()
    });
    wait_until("a write", || write(&mut guest).is_ok());
    guest.clear_unit_attentions(lun(1)).unwrap();
    assert!(holds(&mut guest, 1, 16 * MIB, 1));
    fill(&mut guest, 1, MIB, 3);

    a.restart(&PORTAL);
    wait_until("the old site closes", || {
        run(&a, "replica show web")["role"] == "superseded"
    });
    wait_until("its disks are gone", || !sees_disks(&a));
    wait_until("its domain and its mailbox are gone", || {
        !a.run(&["volume", "show", "web-mailbox"]).status.success()
    });
    assert_eq!(problems(&a), ["replica-conflict:web"]);
    // Only the command sends data, so that none is sent twice.
    run(&b, "replica set web --pause on");
    let rejoined = run(&a, "replica rejoin web");
    assert_eq!(rejoined["diverged_bytes"], 2 * MIB);
    let group = run(&b, "replica sync web");
    assert!(
        group["sent_bytes"].as_u64().unwrap() < 2 * MIB as u64,
        "{group}"
    );
    assert_same([&a, &b], &format!("log@{}", last_point(&group)));
    let kept = run(
        &a,
        &format!(
            "volume create kept --from log@{} --view",
            rejoined["snapshot"].as_str().unwrap()
        ),
    );
    run(&a, "grant kept * ro");
    let (mut reader, number) = (connect(&a, "reader"), kept["lun"].as_u64().unwrap() as u16);
    reader.clear_unit_attentions(lun(number)).unwrap();
    assert!(holds(&mut reader, number, 2 * MIB, 2));
}

#[test]
fn an_older_point_is_drilled_and_promoted_and_only_named_initiators_keep_access() {
    let (a, b) = sites();
    let mut guest = log_in(&a, "vm1");
    fill(&mut guest, 0, 4 * MIB, 1);
    run(&a, "replica create db,log --to b --every 1d");
    let good = last_point(&run(&a, "replica sync db")).to_owned();
    assert_eq!(
        run(&b, "replica test db --grant iqn.x:tester")["test_volumes"],
        json!(["db-test", "log-test"])
    );
    fill(&mut guest, 0, 4 * MIB, 0xba);
    let newer = last_point(&run(&a, "replica sync db")).to_owned();
    let (clone, mut tester) = (run(&b, "volume show db-test"), connect(&b, "tester"));
    let number = clone["lun"].as_u64().unwrap() as u16;
    tester.clear_unit_attentions(lun(number)).unwrap();
    assert!(
        holds(&mut tester, number, 4 * MIB, 1) && clone["naa"] != run(&a, "volume show db")["naa"]
    );
    fill(&mut tester, number, MIB, 7);
    assert!(refusal(&b, "replica test db --end").contains("--force"));
    assert_eq!(
        run(&b, "replica test db --end --force")["test_volumes"],
        json!([])
    );
    log_out(&b, tester);

    let promoted = promote(&b, &format!("db --force --at {good} --members iqn.x:vm4"));
    assert_eq!(promoted["suspended"][0]["initiator"], "*");
    assert!(!sees_disks(&b) && run(&b, &format!("snapshot show db@{newer}"))["state"] == "good");
    assert!(holds(&mut log_in(&b, "vm4"), 0, 4 * MIB, 1));

    // The site that was serving continues, and both say what to do.
    wait_until("both know", || {
        [&a, &b]
            .iter()
            .all(|site| problems(site) == ["replica-conflict:db"])
    });
    write(&mut guest).unwrap();
    assert!(refusal(&a, "replica remove db").contains("both sites"));
    assert!(refusal(&a, "replica switch db --cancel").contains("no switch"));
    assert!(
        refusal(&a, "replica rejoin db").contains("iqn.x:vm1")
            && refusal(&a, "replica sync db").contains("rejoin")
    );
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    a_lost_block_is_marked_in_the_replica_and_stops_no_point,
}

#[test]
fn certificates_are_prepared_at_the_other_site_and_the_dry_run_names_who_has_none() {
    let (_a, b) = sites_with_domain();
    let [_, agents] = crate::https::turn_on(&b);
    let node = run(&b, "client pacemaker vm1 --domain web");
    let plan = run(
        &b,
        "replica promote web --force --members vm1,vm2 --dry-run",
    )
    .to_string();
    assert!(plan.contains("site: vm2, vm3 got no certificate"), "{plan}");
    promote(&b, "web --force --members vm1,vm2");
    let agent = client::agent_port::RemoteClient::new(&crate::https::identity(&b, &node)).unwrap();
    let fence = api::commands::Fence {
        domain: "web".into(),
        member: "vm2".into(),
        methods: Default::default(),
        wait_ms: 20_000,
        asked_by: Default::default(),
    };
    let patience = std::time::Duration::from_secs(30);
    agent.ask(&agents, fence.into(), patience).unwrap();
}
