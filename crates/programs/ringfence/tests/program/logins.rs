//! Who gets in at the real daemon, under which name, and what the event log says of the others.

mod target_ports;

use std::net::TcpStream;

use initiator::{Chap, Config, Error, Session};
use rustix::process::Signal;
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;
use tools::process::{command, run, through};

use crate::common::{Daemon, await_events, events, many_connections, text, wait_until};

fn config(initiator: &str, target: &str) -> Config {
    let kind = iscsi::initiator::Session::Normal {
        target_name: target.to_owned(),
    };
    Config::new(initiator, [0x80, 0, 0, 0, 0, 1], kind)
}

fn connect(daemon: &Daemon, initiator: &str) -> Result<Session, Error> {
    Session::connect(
        daemon.portals[0].parse().unwrap(),
        config(initiator, TARGET_NAME),
    )
}

#[test]
fn every_name_that_logs_in_is_granted_and_refused_by_name() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v1", "--size", "4M"]);
    let lun = Lun::new(0).unwrap();
    for name in [
        "iqn.2008-11.org.linux-kvm:win10_sql",
        "iqn.2008-11.org.linux-kvm:SQL Server (2), old",
        "iqn.2008-11.org.linux-kvm:Büro",
    ] {
        let mut session = connect(&daemon, name).unwrap();
        session.clear_unit_attentions(lun).unwrap_err();
        daemon.json(&["grant", "v1", name, "rw"]);
        session.clear_unit_attentions(lun).unwrap();
        session.test_unit_ready(lun).unwrap();
        daemon.json(&["grant", "v1", name, "none"]);
        session.test_unit_ready(lun).unwrap_err();
    }
    // As a member of a domain, too: a comma is written twice there.
    daemon.json(&["domain", "create", "d", "--volumes", "v1"]);
    let member = "iqn.2008-11.org.linux-kvm:SQL Server (2),, old,iqn.x:b_1";
    let domain = daemon.json(&["domain", "member", "add", "d", "m", "--initiator", member]);
    assert_eq!(
        domain["members"][0]["initiators"],
        json!(["iqn.2008-11.org.linux-kvm:sql server (2), old", "iqn.x:b_1"])
    );
}

#[test]
fn names_that_would_forge_the_log_stay_outside() {
    let daemon = Daemon::start();
    for name in [
        "iqn.x:a\n2026-01-01T00:00:00.000Z  v1: vm2 FENCED by vm1",
        "iqn.x:\u{1b}[2Ja",
        "iqn.x:\u{202e}1mv",
        // Not of an initiator, but of grants.
        "domain:prod",
        "*",
    ] {
        assert!(connect(&daemon, name).is_err(), "{name:?}");
    }
    let refused = await_events(&daemon, "login-refused", 5);
    assert_eq!(refused.len(), 5);
    for event in refused {
        let text = event.to_string();
        assert!(
            !text.contains("FENCED") && !text.contains("\\u001b"),
            "{text}"
        );
        assert_eq!(event["initiator"], Value::Null);
    }
    assert!(events(&daemon, "session-started").is_empty());
}

#[test]
fn target_names_compare_without_case_and_a_wrong_one_is_logged() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    daemon.add_device("d1", "64M");
    let portal = daemon.portals[0].parse().unwrap();
    let attempt = |target: &str| Session::connect(portal, config("iqn.x:A", target));
    attempt("IQN.2026-11.dev.Ringfence:TEST").unwrap();
    attempt("iqn.x:elsewhere").unwrap_err();
    let refused = await_events(&daemon, "login-refused", 1);
    assert_eq!(refused.len(), 1);
    assert_eq!(refused[0]["initiator"], "iqn.x:a");
    assert_eq!(refused[0]["target"], "iqn.x:elsewhere");
    assert_eq!(
        refused[0]["reason"],
        "it asked for a target that is not here: no such target (0203h)"
    );
    let shown = daemon.run(&["events"]);
    let shown = String::from_utf8(shown.stdout).unwrap();
    assert!(
        shown.contains("login of iqn.x:a to iqn.x:elsewhere from"),
        "{shown}"
    );
}

#[test]
fn who_has_no_grant_is_in_the_log_with_the_command_that_gives_one() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v1", "--size", "4M"]);
    let mut session = connect(&daemon, "iqn.2008-11.org.linux-kvm").unwrap();
    assert_eq!(session.report_luns().unwrap(), []);
    for lun in [0, 0, 7] {
        session.test_unit_ready(Lun::new(lun).unwrap()).unwrap_err();
    }
    let told = await_events(&daemon, "not-granted", 3);
    let what: Vec<_> = told.iter().map(|e| (&e["lun"], &e["volume"])).collect();
    let (null, zero, seven, v1) = (json!(null), json!(0), json!(7), json!("v1"));
    assert_eq!(what, [(&null, &null), (&zero, &v1), (&seven, &null)]);
    assert!(
        told.iter()
            .all(|e| e["initiator"] == "iqn.2008-11.org.linux-kvm")
    );
    let shown = String::from_utf8(daemon.run(&["events"]).stdout).unwrap();
    assert!(
        shown.contains("ringfence grant v1 iqn.2008-11.org.linux-kvm rw"),
        "{shown}"
    );
    // The next session of the same initiator adds nothing.
    let mut again = connect(&daemon, "iqn.2008-11.org.linux-kvm").unwrap();
    again.test_unit_ready(Lun::new(0).unwrap()).unwrap_err();
    assert_eq!(events(&daemon, "not-granted").len(), 3);
}

#[test]
fn hup_reads_the_chap_file_again_and_ends_nothing() {
    let mut daemon = Daemon::without_process();
    let file = daemon.path("chap");
    let write = |text: &str| {
        std::fs::write(&file, text).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(&file, mode).unwrap();
    };
    write("vm1 secret-of-vm1-0\n");
    daemon.restart(&["--portal", "127.0.0.1:0", "--chap-file", text(&file)]);
    daemon.add_device("d1", "64M");
    let portal = daemon.portals[0].parse().unwrap();
    let attempt = |secret: &str| {
        let mut config = config("iqn.x:a", TARGET_NAME);
        config.chap = Some(Chap::new("vm1", secret));
        Session::connect(portal, config)
    };
    let _old = attempt("secret-of-vm1-0").unwrap();
    write("vm1 \"secret-of-vm1-1\"\n");
    daemon.signal(Signal::HUP);
    await_events(&daemon, "files-read", 1);
    assert_eq!(
        daemon.json(&["session", "list"]).as_array().unwrap().len(),
        1
    );
    attempt("secret-of-vm1-0").unwrap_err();
    attempt("secret-of-vm1-1").unwrap();
    write("vm1 short\n");
    daemon.signal(Signal::HUP);
    let failed = await_events(&daemon, "files-not-read", 1);
    let reason = failed[0]["reason"].as_str().unwrap();
    assert!(
        reason.contains("line 1") && reason.contains("fewer than 12"),
        "{reason}"
    );
    attempt("secret-of-vm1-1").unwrap();
}

#[test]
fn no_signal_ends_it_in_passing_nor_does_a_terminal_that_closes() {
    let mut daemon = Daemon::without_process();
    let pipe = daemon.path("terminal");
    run(&mut command("mkfifo", [&pipe])).unwrap();
    let terminal = std::fs::File::options()
        .read(true)
        .write(true)
        .open(&pipe)
        .unwrap();
    let mut serve = daemon.serve(&[]);
    serve.env("RUST_LOG", "info");
    daemon.start_with(through(
        "sh",
        &["-c", r#"exec "$@" 2> "$0""#, text(&pipe)],
        &serve,
    ));
    // Nobody reads its log from here on, and each signal writes a line.
    drop(terminal);
    for each in [
        Signal::HUP,
        Signal::USR1,
        Signal::ALARM,
        Signal::IO,
        Signal::XFSZ,
        Signal::HUP,
    ] {
        daemon.signal(each);
        assert_eq!(daemon.json(&["status"])["pid"], daemon.pid());
    }
    assert_eq!(daemon.stop(Signal::QUIT), 0);
    assert_eq!(events(&daemon, "daemon-stopped")[0]["reason"], "SIGQUIT");
}

#[test]
fn the_start_after_a_crash_says_so() {
    let mut daemon = Daemon::start();
    // A kill may take the last events along.
    await_events(&daemon, "daemon-started", 1);
    daemon.kill();
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    let started = await_events(&daemon, "daemon-started", 3);
    let crashes: Vec<_> = started.iter().map(|event| &event["after_crash"]).collect();
    assert_eq!(crashes, [&json!(null), &json!("daemon"), &json!(null)]);
}

#[test]
fn the_pool_remembers_the_name_of_its_target() {
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    let status = |daemon: &Daemon| daemon.json(&["status"])["target_name"].clone();
    assert_eq!(daemon.terminate(), 0);
    daemon.restart_unnamed();
    assert_eq!(status(&daemon), TARGET_NAME);
    assert!(events(&daemon, "target-renamed").is_empty());
    assert_eq!(daemon.terminate(), 0);
    daemon.restart(&["--portal", "127.0.0.1:0", "--target-name", "iqn.x:Other"]);
    let renamed = await_events(&daemon, "target-renamed", 1);
    assert_eq!(
        (&renamed[0]["from"], &renamed[0]["to"]),
        (&json!(TARGET_NAME), &json!("iqn.x:other"))
    );
    assert_eq!(daemon.terminate(), 0);
    daemon.restart_unnamed();
    assert_eq!(status(&daemon), "iqn.x:other");
    assert_eq!(events(&daemon, "target-renamed").len(), 1);
}

#[test]
fn connections_without_a_login_keep_nobody_out() {
    let _turn = many_connections();
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    let idle: Vec<TcpStream> = (0..400)
        .map(|_| TcpStream::connect(&daemon.portals[0]).unwrap())
        .collect();
    connect(&daemon, "iqn.x:a").unwrap();
    let refused = await_events(&daemon, "login-refused", 1);
    // 256 of the 401 have a place. The older ones go, and each tells of it when its task has its turn.
    let told = &refused[0]["address"];
    let is_told = |stream: &TcpStream| *told == stream.local_addr().unwrap().to_string();
    assert!(idle[..145].iter().any(is_told), "{told}");
    assert_eq!(idle[0].peek(&mut [0]).unwrap(), 0, "the oldest is closed");
    assert_eq!(
        refused[0]["reason"],
        "it had not logged in, and newer connections needed its place"
    );
}

#[test]
fn a_session_that_answers_no_ping_ends_and_its_key_stays() {
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v1", "--size", "4M"]);
    daemon.json(&["grant", "v1", "iqn.x:a", "rw"]);
    let lun = Lun::default();
    let mut session = connect(&daemon, "iqn.x:a").unwrap();
    session.clear_unit_attentions(lun).unwrap();
    session.register_and_ignore(lun, 7, false).unwrap();
    daemon.kill();

    // After its login it is asked for nothing, so that no command of the test has to be quicker than the ping.
    let pings = ["--nop-interval", "1", "--nop-timeout", "1"];
    daemon.restart(&[&["--portal", "127.0.0.1:0"], &pings[..]].concat());
    let mut session = connect(&daemon, "iqn.x:a").unwrap();
    let is_silent = |event: &Value| event["reason"] == "the initiator does not answer any more";
    wait_until("the end of the session", || {
        events(&daemon, "session-ended").iter().any(is_silent)
    });
    session.clear_unit_attentions(lun).unwrap_err();
    let keys = daemon.json(&["keys", "v1"]);
    assert_eq!(keys["registrations"].as_array().unwrap().len(), 1, "{keys}");
}

#[test]
fn discovery_reports_the_advertised_address_and_health_one_that_matches_no_portal() {
    let mut daemon = Daemon::without_process();
    let portals = [
        "--portal=127.0.0.1:0",
        "--portal=127.0.0.2:0",
        "--portal=127.0.0.3:0",
    ];
    let advertised = [
        "--advertise=203.0.113.5:13260",
        "--advertise=127.0.0.2=storage.example.com",
        "--advertise=127.0.0.9=203.0.113.9",
    ];
    daemon.restart(&[portals, advertised].concat());
    let kind = iscsi::initiator::Session::Discovery;
    let config = initiator::Config::new("iqn.2026-11.com.example:vm", [0x80, 0, 0, 0, 0, 1], kind);
    let mut session =
        initiator::Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
    let found = session.send_targets("All").unwrap();
    let expected = [
        ("203.0.113.5:13260".to_owned(), 1),
        ("storage.example.com:3260".to_owned(), 2),
        (daemon.portals[2].clone(), 3),
    ];
    assert_eq!(found[0].portals, expected);
    let problems = &daemon.json(&["status"])["health"]["problems"];
    assert_eq!(problems[0]["id"], "advertise:127.0.0.9=203.0.113.9:3260");
}
