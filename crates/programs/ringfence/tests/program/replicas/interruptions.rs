//! Transfers and switches that are interrupted, and a site that hangs.

use rustix::process::Signal;

use super::{
    assert_same, await_first_point, empty_site, last_point, pair, problems, promote, refusal, run,
    sees_disks, sites, write,
};
use crate::common::{Daemon, await_events, held_address, wait_until};
use crate::shared_disks::{servers, storage};
use crate::snapshots::{MIB, PORTAL, TYPE, connect, daemon, fill, holds, log_in, log_out, lun};

fn received(daemon: &Daemon, group: &str) -> u64 {
    run(daemon, &format!("replica show {group}"))["received_bytes"]
        .as_u64()
        .unwrap()
}

#[test]
#[ignore = "further rounds: the gate runs them"]
fn a_transfer_continues_after_a_kill_at_either_site_and_half_of_it_is_never_served() {
    let (mut a, mut b) = (daemon("2G", "128M"), empty_site("2G"));
    pair(&a, &b);
    let mut guest = log_in(&a, "vm1");
    fill(&mut guest, 0, 128 * MIB, 1);
    run(
        &a,
        "replica create db,log --to b --every 1d --compress off --rate 4M",
    );
    // The sender asks the receiver to store its position after ten seconds. That request follows the first 64 MiB at the latest.
    wait_until("a part has arrived", || {
        received(&b, "db") >= 80 * MIB as u64
    });
    assert!(refusal(&b, "replica promote db --force").contains("no complete copy"));
    b.kill();
    await_events(&a, "replica-failed", 1);
    a.kill();
    b.restart(&PORTAL);
    a.restart(&PORTAL);
    run(&a, "replica set db --rate none");
    await_first_point(&a, "db");
    let group = run(&a, "replica sync db");
    assert!(received(&b, "db") < 128 * MIB as u64);
    assert_same([&a, &b], &format!("db@{}", last_point(&group)));

    run(&a, "replica set db --rate 2M");
    fill(&mut log_in(&a, "vm1"), 0, 64 * MIB, 2);
    let (before, mut sync) = (
        received(&b, "db"),
        a.cli(&["replica", "sync", "db"]).spawn().unwrap(),
    );
    wait_until("a part has arrived", || received(&b, "db") > before);
    a.kill();
    assert!(!sync.wait().unwrap().success());
    promote(&b, "db --force --members iqn.x:vm4");
    assert!(holds(&mut log_in(&b, "vm4"), 0, 128 * MIB, 1));
}

#[test]
fn guests_and_fences_do_not_wait_for_a_site_that_hangs_and_a_start_waits_only_briefly() {
    let (mut a, b) = sites();
    let (mut guest, mut victim) = (log_in(&a, "vm1"), log_in(&a, "vm2"));
    fill(&mut guest, 0, 32 * MIB, 1);
    run(
        &a,
        "replica create db,log --to b --every 1d --compress off --rate 1M",
    );
    wait_until("the transfer", || {
        run(&a, "replica show db")["left_bytes"].is_u64()
    });
    b.signal(Signal::STOP);
    fill(&mut guest, 0, 32 * MIB, 2);
    guest.register(lun(0), 0, 0xa, true).unwrap();
    victim.register(lun(0), 0, 0xb, true).unwrap();
    guest.preempt_and_abort(lun(0), 0xa, 0xb, TYPE).unwrap();
    a.kill();
    a.restart(&PORTAL);
    let mut guest = connect(&a, "vm1");
    wait_until("the volume is served", || write(&mut guest).is_ok());
    b.signal(Signal::CONT);
    run(&a, "replica set db --rate none");
    assert_same(
        [&a, &b],
        &format!("db@{}", last_point(&run(&a, "replica sync db"))),
    );
}

#[test]
fn a_full_receiver_pauses_the_transfer_and_keeps_its_last_point() {
    let (a, b) = (daemon("2G", "64M"), empty_site("128M"));
    pair(&a, &b);
    let mut guest = log_in(&a, "vm1");
    fill(&mut guest, 0, 64 * MIB, 1);
    run(&a, "replica create db --to b --every 1d");
    run(&b, "replica set db --keep none");
    let first = last_point(&run(&a, "replica sync db")).to_owned();
    fill(&mut guest, 0, 64 * MIB, 2);
    assert!(refusal(&a, "replica sync db").contains("full"));
    assert_eq!(
        run(&b, &format!("snapshot show db@{first}"))["state"],
        "good"
    );
    assert!(
        run(&b, "replica show db")["failure"]
            .as_str()
            .unwrap()
            .contains("full")
    );
    b.add_device("d2", "1G");
    wait_until("the transfer", || {
        a.run(&["replica", "sync", "db"]).status.success()
    });
    assert_same(
        [&a, &b],
        &format!("db@{}", last_point(&run(&a, "replica show db"))),
    );
    assert_eq!(problems(&b), [""; 0]);
}

#[test]
#[ignore = "further rounds: the gate runs them"]
fn a_site_of_two_servers_fails_over_while_it_sends_and_while_it_receives() {
    let (_storage, disks) = storage();
    let ([mut one, mut two], other) = (servers(&disks, [31, 32]), empty_site("1G"));
    let (invitation, port) = (
        run(
            &other,
            &format!("site invite a --listen {}", held_address(1)),
        ),
        held_address(1),
    );
    let line = format!(
        "site add b --listen {port} --invitation {}",
        invitation["invitation"].as_str().unwrap()
    );
    wait_until("both servers know replication", || {
        one.daemon
            .run(&Vec::from_iter(line.split(' ')))
            .status
            .success()
    });
    let fill_at = |site: &Daemon, byte| {
        let mut guest = connect(site, "writer");
        guest.clear_unit_attentions(lun(0)).unwrap();
        fill(&mut guest, 0, 32 * MIB, byte);
        log_out(site, guest);
    };
    run(&one.daemon, "grant v iqn.x:writer rw");
    fill_at(&one.daemon, 1);
    run(
        &one.daemon,
        "replica create v --to b --every 1d --compress off --rate 2M",
    );
    wait_until("a part has arrived", || received(&other, "v") > 0);
    one.daemon.kill();
    wait_until("the takeover", || two.serves());
    run(&two.daemon, "replica set v --rate none");
    assert_eq!(run(&two.daemon, "replica switch v")["role"], "replica");
    one.restart();
    wait_until("a would take over", || two.state("a")["automatic"] == true);

    fill_at(&other, 2);
    let mut sync = other.cli(&["replica", "sync", "v"]).spawn().unwrap();
    wait_until("a part has arrived", || received(&two.daemon, "v") > 0);
    two.daemon.kill();
    sync.wait().unwrap();
    wait_until("the takeover", || one.serves());
    assert!(!sees_disks(&one.daemon));
    run(&other, "replica set v --rate none");
    wait_until("the switch", || {
        other.run(&["replica", "switch", "v"]).status.success()
    });
    let mut guest = connect(&one.daemon, "writer");
    guest.clear_unit_attentions(lun(0)).unwrap();
    assert!(holds(&mut guest, 0, 32 * MIB, 2));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_replica_on_a_hard_disk_has_zeroes_where_its_volume_has_them() {
    let folder = tempfile::tempdir().unwrap();
    let files = failing_files::FailingFiles::mount(folder.path()).unwrap();
    let path = files
        .create_hard_disk("d1", 1 << 10, failing_files::HARD_DISK_RATE)
        .unwrap();
    let (a, b) = (daemon("1G", "32M"), Daemon::start());
    b.json(&["device", "add", "d1", crate::common::text(&path)]);
    // The replica gets space that a deleted volume has filled.
    run(&b, "volume create old --size 64M");
    run(&b, "grant old * rw");
    let mut guest = connect(&b, "vm1");
    guest.clear_unit_attentions(lun(0)).unwrap();
    fill(&mut guest, 0, 48 * MIB, 9);
    log_out(&b, guest);
    run(&b, "volume delete old --force");
    pair(&a, &b);

    let mut guest = log_in(&a, "vm1");
    fill(&mut guest, 0, 8 * MIB, 1);
    run(&a, "replica create db --to b --every 1d");
    assert_same(
        [&a, &b],
        &format!("db@{}", last_point(&run(&a, "replica sync db"))),
    );
    guest.clear_unit_attentions(lun(0)).unwrap();
    fill(&mut guest, 0, 4 * MIB, 0);
    assert_same(
        [&a, &b],
        &format!("db@{}", last_point(&run(&a, "replica sync db"))),
    );
}
