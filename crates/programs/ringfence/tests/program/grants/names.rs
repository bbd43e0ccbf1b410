//! Lists that are given as one name, and names that no guest has.

use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use super::{can, daemon, log_in, name, problem};
use crate::common::{BINARY, Daemon, text, wait_for, wait_until};

/// What a command that succeeds writes to stderr.
fn warnings(daemon: &Daemon, arguments: &[&str]) -> String {
    let output = daemon.run(arguments);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{arguments:?}: {stderr}");
    stderr
}

#[test]
fn a_revoke_acts_on_each_name_of_a_list() {
    let daemon = daemon();
    daemon.json(&["grant", "v", "*", "RW"]);
    let mut sessions = ["a", "b", "c"].map(|end| log_in(&daemon, end));
    let (a, b) = (name("a"), name("b"));
    for list in [
        vec![format!("{a},{b}")],
        vec![format!("{a} {b}")],
        vec![format!("{a}\n{b}\n")],
        vec![format!("{a},"), b.clone()],
    ] {
        assert_eq!(sessions.each_mut().map(can), ["rw"; 3]);
        let mut command = vec!["revoke"];
        command.extend(list.iter().map(String::as_str));
        assert_eq!(warnings(&daemon, &command), "");
        assert_eq!(
            sessions.each_mut().map(can),
            ["none", "none", "rw"],
            "{list:?}"
        );
        for one in [&a, &b] {
            daemon.json(&["grant", "v", one, "--remove"]);
        }
    }
    let unclear = daemon.fails(2, &["revoke", &format!("{a} and {b}")]);
    assert!(unclear.contains("several names"), "{unclear}");
}

#[test]
fn a_list_is_not_stored_as_a_name_unless_a_guest_has_that_name() {
    let daemon = daemon();
    daemon.json(&["domain", "create", "web", "--volumes", "v"]);
    let list = format!("{} {}", name("a"), name("b"));
    let secret = daemon.path("secret");
    std::fs::write(&secret, "a-secret-of-length\n").unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    for command in [
        &["grant", "v", &list, "none"][..],
        &["grants", "--initiator", &list],
        &["domain", "member", "add", "web", "m", "--initiator", &list],
        &[
            "chap",
            "add",
            "u",
            "--secret-file",
            text(&secret),
            "--initiator",
            &list,
        ],
    ] {
        let refusal = daemon.fails(2, command);
        assert!(refusal.contains("several names"), "{command:?}: {refusal}");
    }
    let _guest = log_in(&daemon, "vm1");
    assert!(
        daemon
            .fails(2, &["grant", "v", &name("v m1"), "none"])
            .contains("space")
    );

    daemon.json(&["grant", "v", "*", "rw"]);
    let mut odd = log_in(&daemon, &format!("a {}", name("b")));
    assert_eq!(can(&mut odd), "rw");
    daemon.json(&["revoke", &list]);
    assert_eq!(can(&mut odd), "none");
}

#[test]
fn a_revoke_or_fence_of_a_name_that_nobody_has_takes_effect_and_says_so() {
    let daemon = daemon();
    assert!(warnings(&daemon, &["revoke", &name("typo")]).contains("no grant or session"));
    assert!(warnings(&daemon, &["revoke", "domain:typo"]).contains("no grant or session"));
    daemon.json(&["grant", "v", "*", "rw"]);
    assert!(
        warnings(&daemon, &["revoke", &name("late"), "--json"]).contains("no grant or session")
    );
    assert_eq!(can(&mut log_in(&daemon, "late")), "none");
    assert_eq!(
        daemon.json(&["grant", "v", &name("other"), "none"])["unknown"],
        true
    );

    let _guest = log_in(&daemon, "here");
    daemon.json(&["domain", "create", "web", "--volumes", "v"]);
    for member in ["here", "absent", "absent2"] {
        daemon.json(&[
            "domain",
            "member",
            "add",
            "web",
            member,
            "--initiator",
            &name(member),
        ]);
    }
    assert_eq!(warnings(&daemon, &["fence", "web", "here"]), "");
    let warning = warnings(&daemon, &["fence", "web", "absent"]);
    assert!(
        warning.contains(&format!("{} had no session, and no key", name("absent"))),
        "{warning}"
    );
    assert_ne!(can(&mut log_in(&daemon, "absent")), "rw");
    assert_eq!(
        daemon.json(&["fence", "web", "absent2"])["unknown"],
        json!([name("absent2")])
    );
    assert!(warnings(&daemon, &["certificate", "refuse", "typo"]).contains("no certificate"));
}

#[test]
fn a_revoke_that_has_stopped_nobody_does_not_end_like_a_success() {
    let daemon = daemon();
    let (known, typo) = (name("a"), name("a,b"));
    let last_line = |arguments: &[&str]| {
        let output = daemon.run(arguments);
        assert!(output.status.success(), "{output:?}");
        let stdout = String::from_utf8(output.stdout).unwrap();
        stdout.lines().last().unwrap().to_owned()
    };
    daemon.json(&["grant", "v", &known, "rw"]);
    assert!(last_line(&["revoke", "*"]).ends_with("all other grants stay"));
    assert!(last_line(&["revoke", &typo, &known]).starts_with("nothing was revoked"));
    assert!(last_line(&["revoke", &known]).ends_with("has no access to any volume"));
    daemon.json(&["grant", "v", "*", "rw"]);
    assert!(last_line(&["revoke", &typo]).starts_with("no guest was stopped"));
}

#[test]
fn a_clone_gets_no_grant_to_a_list() {
    let daemon = daemon();
    daemon.json(&["snapshot", "create", "v@s"]);
    let list = format!("{} {}", name("a"), name("b"));
    let new = json!({ "name": "clone", "size_bytes": 0, "grants": { &list: "none" } });
    let clone = api::commands::SnapshotClone {
        volume: "v".to_owned(),
        name: "s".to_owned(),
        new: serde_json::from_value(new).unwrap(),
        view: false,
        no_reserve: false,
    };
    let mut client = client::connection::Client::connect(&daemon.state()).unwrap();
    let refusal = client.ask(clone).unwrap_err().message;
    assert!(refusal.contains("several names"), "{refusal}");
    daemon.fails(5, &["volume", "show", "clone"]);
}

/// Runs the commands at the end of a problem's advice in a shell, and waits until the problem is gone.
fn follow_advice(daemon: &Daemon, id: &str) {
    let told = wait_for(id, || problem(daemon, id));
    let advice = told["advice"].as_str().unwrap();
    let commands =
        advice[advice.find("ringfence ").unwrap()..].replace("ringfence ", &format!("{BINARY} "));
    let output = tools::process::through("sh", &["-ec", &commands], &daemon.cli(&[]))
        .output()
        .unwrap();
    assert!(output.status.success(), "{commands}: {output:?}");
    wait_until("the end of the problem", || problem(daemon, id).is_none());
}

#[test]
fn stored_lists_load_are_fenced_name_by_name_and_are_reported() {
    let first = daemon();
    first.json(&["domain", "create", "web", "--volumes", "v"]);
    for member in ["m", "c"] {
        first.json(&[
            "domain",
            "member",
            "add",
            "web",
            member,
            "--initiator",
            &name(member),
        ]);
    }
    let file = first.path("backup.json");
    first.json(&["pool", "backup", text(&file)]);
    // As an older version stored them.
    let list = ["a", "b", "c"].map(name).join(" ");
    let mut backup: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    backup["volumes"][0]["grants"] = json!({ "*": "rw", &list: "none" });
    backup["domains"][0]["members"]["m"]["initiators"] = json!([
        format!("{} {}", name("a"), name("b")),
        format!("{},", name("c"))
    ]);
    std::fs::write(&file, backup.to_string()).unwrap();

    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["pool", "restore", text(&file), "--yes"]);
    let mut sessions = ["a", "b", "c"].map(|end| log_in(&daemon, end));
    assert_eq!(sessions.each_mut().map(can), ["rw"; 3]);
    let writes = |session: &mut initiator::Session| can(session) == "rw";
    daemon.json(&["fence", "web", "m"]);
    // c is another member.
    assert_eq!(sessions.each_mut().map(writes), [false, false, true]);
    daemon.kill();
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    let mut sessions = ["a", "b", "c"].map(|end| log_in(&daemon, end));
    assert_eq!(sessions.each_mut().map(writes), [false, false, true]);
    daemon.json(&["unfence", "web", "m"]);
    assert_eq!(sessions.each_mut().map(writes), [true; 3]);

    daemon.fails(2, &["grant", "v", &list, "none"]);
    follow_advice(&daemon, "grant-name");
    daemon.json(&["domain", "member", "remove", "web", "c"]);
    follow_advice(&daemon, "member-name:web/m");
    let members = daemon.json(&["domain", "member", "list", "web"]);
    assert_eq!(members[0]["initiators"], json!(["a", "b", "c"].map(name)));
}

#[test]
fn an_alias_is_shown_beside_the_name_and_is_in_the_backup() {
    let mut first = daemon();
    let guest = name("8f3a2b1c9d4e");
    first.json(&["alias", &guest.to_uppercase(), "db1"]);
    first.fails(2, &["alias", &guest]);
    first.kill();
    first.restart(&["--portal", "127.0.0.1:0"]);
    let _session = log_in(&first, "8f3a2b1c9d4e");
    let list = String::from_utf8(first.run(&["session", "list"]).stdout).unwrap();
    assert!(list.contains(&format!("{guest} (db1)")), "{list}");
    assert_eq!(first.json(&["session", "list"])[0]["initiator"], guest);

    let file = first.path("backup.json");
    first.json(&["pool", "backup", text(&file)]);
    let second = Daemon::start();
    second.add_device("d1", "64M");
    second.json(&["pool", "restore", text(&file), "--yes"]);
    assert_eq!(
        second.json(&["alias"]),
        json!([{ "initiator": guest, "alias": "db1" }])
    );
    assert_eq!(second.json(&["alias", &guest, "--remove"]), json!([]));
    second.fails(5, &["alias", &guest, "--remove"]);
}
