//! Promotions that the other site learns of late, and conflicts that end badly.

use super::{empty_site, pair, problems, promote, refusal, run, sees_disks, sites, write};
use crate::common::{Daemon, wait_until};
use crate::snapshots::{PORTAL, connect, daemon, log_out, lun};

fn replicated() -> (Daemon, Daemon) {
    let (a, b) = sites();
    run(&a, "replica create db,log --to b --every 1d");
    run(&a, "replica sync db");
    (a, b)
}

#[test]
fn a_site_that_started_without_its_link_closes_later_and_serves_at_once_after_a_mistake() {
    let (mut a, mut b) = replicated();
    a.kill();
    promote(&b, "db --force");
    b.kill();
    a.restart(&PORTAL);
    let mut guest = connect(&a, "vm1");
    // A guest that is logged in and has only read does not keep the group open.
    wait_until("the volume is served", || {
        guest.read(lun(0), 0, 1, 512).is_ok()
    });
    wait_until("the warning", || {
        problems(&a).iter().any(|id| id == "replica-unconfirmed:db")
    });
    b.restart(&PORTAL);
    wait_until("the old site closes", || {
        run(&a, "replica show db")["role"] == "superseded"
    });
    log_out(&a, guest);
    wait_until("its disks are gone", || !sees_disks(&a));

    run(&b, "volume set db --protected");
    assert!(refusal(&b, "replica rejoin db").contains("is protected"));
    run(&b, "volume set db --protected off");
    run(&b, "replica rejoin db");
    assert_eq!(run(&a, "replica promote db")["group"]["role"], "primary");
}

#[test]
fn two_sites_that_have_both_rejoined_report_that_none_serves() {
    let (mut a, mut b) = replicated();
    promote(&b, "db --force");
    wait_until("both know", || {
        [&a, &b]
            .iter()
            .all(|site| !run(site, "replica show db")["conflict"].is_null())
    });
    b.kill();
    run(&a, "replica rejoin db");
    a.kill();
    b.restart(&PORTAL);
    run(&b, "replica rejoin db");
    a.restart(&PORTAL);
    let reports = |site: &Daemon| problems(site).iter().any(|id| id == "replica-switch:db");
    wait_until("both report it", || reports(&a) && reports(&b));
    promote(&b, "db --force");
    run(&b, "replica sync db");
    wait_until("neither reports it", || !reports(&a) && !reports(&b));
}

#[test]
fn a_restored_site_is_a_conflict_and_its_promotion_fences_the_members_that_are_not_named() {
    let (mut a, b) = (daemon("192M", "32M"), empty_site("2G"));
    pair(&a, &b);
    run(&a, "domain create web --volumes db");
    for name in ["vm1", "vm2"] {
        run(
            &a,
            &format!("domain member add web {name} --initiator iqn.x:{name}"),
        );
    }
    run(&a, "replica create domain:web --to b --every 1d");
    run(&a, "replica sync web");
    a.kill();
    let files_of = |site: &Daemon| {
        let state = std::fs::read_dir(site.state()).unwrap();
        let state = state.map(|it| it.unwrap().path()).filter(|it| it.is_file());
        Vec::from_iter(state.chain([site.path("d1.img")]))
    };
    let files = files_of(&a);
    let copies = tempfile::tempdir().unwrap();
    let copy_of = |file: &std::path::Path| copies.path().join(file.file_name().unwrap());
    for file in &files {
        std::fs::copy(file, copy_of(file)).unwrap();
    }
    let await_service = |site: &Daemon| {
        let mut guest = connect(site, "vm1");
        wait_until("the volume is served", || write(&mut guest).is_ok());
        log_out(site, guest);
    };
    a.restart(&PORTAL);
    await_service(&a);
    run(&a, "fence web vm2");
    run(&a, "replica sync web");
    a.kill();
    // A file that the daemon first wrote after the copy would show that the disk went back.
    for file in files_of(&a).iter().filter(|it| !files.contains(it)) {
        std::fs::remove_file(file).unwrap();
    }
    for file in &files {
        std::fs::copy(copy_of(file), file).unwrap();
    }
    a.restart(&PORTAL);
    let reports = |site: &Daemon| problems(site).iter().any(|id| id == "replica-conflict:web");
    wait_until("both report it", || reports(&a) && reports(&b));
    wait_until("the restored site closes", || {
        run(&a, "volume show db")["replica_of"] == "b"
    });
    for option in [" --dry-run", ""] {
        let promoted = run(
            &a,
            &format!("replica promote web --force --members vm1{option}"),
        );
        assert_eq!(promoted["fenced"], serde_json::json!(["vm2"]));
    }
    await_service(&a);
    let mut fenced = connect(&a, "vm2");
    assert!((0..4).all(|_| write(&mut fenced).is_err()));
    run(&a, "replica sync web");
    wait_until("neither reports it", || !reports(&a) && !reports(&b));
}
