//! The real daemon: a computer that was fenced comes back by a restart, not by asking again.

use api::commands;
use client::connection::Client;
use uuid::Uuid;

use crate::common::Daemon;

/// What `fence_ringfence on` asks for on the computer itself; the reason where it is refused.
pub(crate) fn come_back(daemon: &Daemon, boot: Uuid) -> Result<(), String> {
    let request = commands::Unfence {
        domain: "web".into(),
        member: "vm1".into(),
        boot: Some(boot),
        only_if: None,
    };
    let answer = Client::connect(&daemon.state()).unwrap().ask(request);
    answer.map(drop).map_err(|failure| failure.message)
}

#[test]
fn the_boot_that_was_fenced_is_refused_also_after_restarts_of_the_daemon() {
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "128M");
    daemon.json(&["volume", "create", "v", "--size", "16M"]);
    daemon.json(&["domain", "create", "web", "--volumes", "v"]);
    let member = ["--initiator", "iqn.2026-11.com.example:vm1"];
    daemon.json(&[&["domain", "member", "add", "web", "vm1"], &member[..]].concat());
    let restart = |daemon: &mut Daemon| {
        daemon.kill();
        daemon.restart(&["--portal", "127.0.0.1:0"]);
    };
    let is_fenced = |daemon: &Daemon| {
        let domain = daemon.json(&["domain", "show", "web"]);
        domain["members"][0]["fence"].is_object()
    };

    let [first, second] = [1, 2].map(Uuid::from_u128);
    come_back(&daemon, first).unwrap();
    restart(&mut daemon);
    daemon.json(&["fence", "web", "vm1"]);
    restart(&mut daemon);
    let refused = come_back(&daemon, first).unwrap_err();
    assert!(refused.contains("restart the guest"), "{refused}");
    assert!(is_fenced(&daemon));
    come_back(&daemon, second).unwrap();
    assert!(!is_fenced(&daemon));
    let events = || String::from_utf8(daemon.run(&["events", "--json"]).stdout).unwrap();
    assert!(!events().contains("boot-unknown"), "{}", events());

    // A person is not asked for a boot, and the log says what that means.
    daemon.json(&["fence", "web", "vm1"]);
    daemon.json(&["unfence", "web", "vm1"]);
    assert!(events().contains("boot-unknown"), "{}", events());
    daemon.json(&["domain", "delete", "web"]);
}

#[test]
fn of_two_members_that_fence_each_other_one_keeps_its_access() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "128M");
    daemon.json(&["volume", "create", "v", "--size", "16M"]);
    daemon.json(&["domain", "create", "web", "--volumes", "v"]);
    let initiator = |member: &str| format!("iqn.2026-11.com.example:{member}");
    for member in ["vm1", "vm2"] {
        daemon.json(&[
            "domain",
            "member",
            "add",
            "web",
            member,
            "--initiator",
            &initiator(member),
        ]);
    }
    let requests = [("VM1", "vm2"), ("VM2", "vm1")].map(|(by, member)| {
        let request = commands::Fence {
            domain: "web".into(),
            member: member.into(),
            methods: Vec::new(),
            wait_ms: 60_000,
            asked_by: vec![initiator(by)],
        };
        let state = daemon.state();
        std::thread::spawn(move || Client::connect(&state).unwrap().ask(request).is_ok())
    });
    let has_won = requests.map(|it| it.join().unwrap());
    let domain = daemon.json(&["domain", "show", "web"]);
    assert_ne!(has_won[0], has_won[1]);
    assert_eq!(
        [1, 0].map(|it| domain["members"][it]["fence"].is_object()),
        has_won
    );
}
