//! `server maintenance`. The step `servers-paths` has it with guests that write.

use initiator::nvme_host::Host;
use nvme::command::opcode;

use super::paths::{log_in, with_paths};
use super::*;
use crate::common::await_events;
use crate::encryption::{computer, invitation};

#[test]
fn a_server_is_ready_when_its_guests_can_do_without_it_and_the_pool_notices_its_return() {
    let (storage, disks) = storage();
    assert!(
        storage
            .fails(6, &["server", "maintenance"])
            .contains("only server")
    );
    let [mut a, b] = with_paths(&disks, [49, 50]);
    let guest = log_in(&a, "vm1", 1);
    for options in [&["--dry-run"][..], &["--timeout", "1s"]] {
        let refusal = a
            .daemon
            .fails(6, &[&["server", "maintenance"], options].concat());
        assert!(
            refusal.contains("without a, iqn.x:vm1 would have no disks"),
            "{refusal}"
        );
    }
    assert_eq!(
        (events(&a.daemon, "maintenance-ended").len(), a.serves()),
        (1, true)
    );
    assert_eq!(
        b.daemon.json(&["server", "maintenance", "--dry-run"])["server"],
        "b"
    );
    a.daemon.fails(5, &["server", "maintenance", "c"]);

    let refusal = || a.daemon.fails(6, &["server", "maintenance", "--dry-run"]);
    crate::snapshots::log_out(&a.daemon, guest);
    assert!(refusal().contains("in the last minute"), "{}", refusal());
    let mut guest = log_in(&a, "vm1", 1);
    let mut second_path = log_in(&b, "vm1", 2);
    guest
        .register_and_ignore(Lun::default(), KEY, false)
        .unwrap();
    assert!(refusal().contains("registered only on their paths to a"));
    second_path
        .register_and_ignore(Lun::default(), KEY, false)
        .unwrap();
    // This initiator answers only while it is used.
    wait_until("the path is found silent", || {
        let output = a.daemon.run(&["server", "maintenance", "--dry-run"]);
        String::from_utf8_lossy(&output.stderr).contains("do not answer")
    });
    let (ready, _returned) = std::thread::scope(|scope| {
        let returning = scope.spawn(|| {
            while second_path.ping().is_ok() {
                std::thread::sleep(Duration::from_millis(100));
            }
            wait_until("b waits for the guest", || {
                let output = b.daemon.run(&["server", "maintenance", "a", "--dry-run"]);
                String::from_utf8_lossy(&output.stderr).contains("have not logged in at b")
            });
            assert_eq!(b.state("a")["maintenance"], "preparing");
            log_in(&b, "vm1", 2)
        });
        let ready = a.daemon.json(&["server", "maintenance", "--timeout", "5m"]);
        (ready, returning.join().unwrap())
    });
    assert_eq!(
        ready,
        json!({ "server": "a", "state": "ready", "safe": true, "obstacles": [] })
    );
    assert!(b.serves() && crate::alerts::problems(&b.daemon).contains(&"maintenance:a".to_owned()));
    let listed = String::from_utf8(b.daemon.run(&["server", "list"]).stdout).unwrap();
    assert!(listed.contains("a: it is in maintenance"), "{listed}");
    drop(guest);
    assert!(
        b.daemon
            .fails(6, &["server", "maintenance", "--timeout", "1s"])
            .contains("a is in maintenance")
    );
    assert!(
        b.daemon
            .fails(6, &["server", "switch", "a"])
            .contains("a is in maintenance")
    );

    a.daemon.kill();
    a.restart();
    await_events(&b.daemon, "maintenance-ended", 1);
    assert!(!crate::alerts::problems(&b.daemon).contains(&"maintenance:a".to_owned()));
    assert_eq!(a.daemon.json(&["server", "maintenance"])["state"], "ready");
    assert_eq!(
        a.daemon.json(&["server", "maintenance", "--cancel"])["state"],
        "none"
    );
}

#[test]
fn health_names_a_guest_that_is_registered_on_one_of_its_paths() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [55, 56]);
    let mut paths = [log_in(&a, "vm1", 1), log_in(&b, "vm1", 2)];
    for (number, is_named) in [(0, true), (1, false)] {
        paths[number]
            .register_and_ignore(Lun::default(), KEY, false)
            .unwrap();
        wait_until("health follows the registrations", || {
            paths.iter_mut().for_each(|path| path.ping().unwrap());
            crate::alerts::problems(&a.daemon).contains(&"guests-registered-once:a".to_owned())
                == is_named
        });
    }
}

/// Repeats `server maintenance` with these options until it prints `text`.
fn until_said(daemon: &Daemon, options: &[&str], text: &str) {
    wait_until(text, || {
        let output = daemon.run(&[&["server", "maintenance"], options].concat());
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        println!("{said}");
        said.contains(text)
    });
}

#[test]
fn a_guest_needs_a_path_that_writes_and_lives_unless_it_is_accepted_or_fenced() {
    let (_storage, disks) = storage();
    let [a, b] = with_paths(&disks, [171, 172]);
    let mut paths = [log_in(&a, "vm1", 1), log_in(&b, "vm1", 2)];
    for path in &mut paths {
        path.register_and_ignore(Lun::default(), KEY, false)
            .unwrap();
    }
    paths[0]
        .reserve(Lun::default(), KEY, ReservationType::WriteExclusive)
        .unwrap();
    let said = a.daemon.fails(6, &["server", "maintenance", "--dry-run"]);
    assert!(said.contains("only their path to a write"), "{said}");
    until_said(
        &a.daemon,
        &["--dry-run", "--accept-pause", "iqn.x:vm1"],
        "could be shut down",
    );

    a.daemon
        .json(&["domain", "create", "web", "--volumes", "v"]);
    a.daemon.json(&[
        "domain",
        "member",
        "add",
        "web",
        "vm1",
        "--initiator",
        "iqn.x:vm1",
    ]);
    a.daemon.json(&["fence", "web", "vm1"]);
    // Its sessions are open, and answer no ping.
    until_said(&a.daemon, &["--dry-run"], "could be shut down");

    let mut hosts = [&a, &b].map(|server| {
        let mut host = None;
        wait_until("the connection", || {
            host = Host::connect(&server.daemon.nvme_host("nqn.2026-11.com.example:vm2")).ok();
            host.is_some()
        });
        host.unwrap()
    });
    until_said(&a.daemon, &["b", "--timeout", "1s"], "no Keep Alive yet");
    std::thread::scope(|scope| {
        let asking = scope.spawn(|| a.daemon.json(&["server", "maintenance", "b", "--dry-run"]));
        while !asking.is_finished() {
            hosts[0]
                .admin
                .execute(nvme::Command::new(opcode::KEEP_ALIVE, 0), &[])
                .unwrap();
            std::thread::sleep(Duration::from_millis(100));
        }
    });
}

#[test]
fn a_volume_with_its_only_copy_there_stops_a_maintenance_at_once_until_its_pause_is_accepted() {
    let [a, b, c] = [("a", 173), ("b", 174), ("c", 175)].map(|(name, host)| computer(name, host).0);
    a.add_device("a1", "64M");
    b.json(&["server", "join", "--invitation", &invitation(&a, "")]);
    c.json(&[
        "server",
        "join",
        "--invitation",
        &invitation(&a, "--witness"),
    ]);
    let on_b = format!("b:{}", b.path("b1.img").display());
    a.json(&["device", "add", "b1", &on_b, "--size", "64M"]);
    for name in ["one", "two"] {
        a.json(&[
            "volume",
            "create",
            name,
            "--size=1M",
            "--mirrors=1",
            "--on=a1",
        ]);
    }
    let accepting = |names| {
        [
            "server",
            "maintenance",
            "--timeout=5m",
            "--accept-pause",
            names,
        ]
    };
    let said = a.fails(6, &accepting("one"));
    assert!(
        said.contains("serve volume two") && said.contains("waiting cannot help"),
        "{said}"
    );
    assert_eq!(a.json(&accepting("one,two"))["state"], "ready");
    assert_eq!(b.json(&["server", "show", "b"])["state"], "active");
    let said = b.fails(6, &["device", "fail", "b1"]);
    assert!(said.contains("a is in maintenance"), "{said}");
}
