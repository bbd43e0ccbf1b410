//! The support file has what a bug report needs, and no secret.

use std::path::Path;

use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::alerts::{Receiver, http};
use crate::common::{Daemon, await_events, held_address, text, wait_until};
use crate::credentials::private_file;
use crate::tenants::run;

/// Every secret that the test can choose contains this.
const MARK: &str = "PLANTED";
const NVME_KEY: &str = "sFg1Of0qOHQNpRINQ3XMJClh5JxC4qbDQEKnXQHTLCFggck1";

fn start_with_full_log(daemon: &mut Daemon, options: &str) {
    let mut command = daemon.serve(&Vec::from_iter(options.split(' ')));
    command
        .env("RUST_LOG", "trace")
        .env("RINGFENCE_TOKEN", MARK);
    daemon.start_with(command);
}

fn string(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// The first line of the private key in a PEM file.
fn private_key(path: &Path) -> String {
    let pem = std::fs::read_to_string(path).unwrap();
    let mut lines = pem.lines().skip_while(|line| !line.contains("PRIVATE KEY"));
    lines.nth(1).unwrap().to_owned()
}

/// A daemon with a CHAP file, a certificate, a key for its links, and two invitations.
fn storage(secrets: &mut Vec<String>) -> Daemon {
    let mut daemon = Daemon::without_process();
    let folder = daemon.path("tls");
    let (tls, link) = (text(&folder), held_address(1));
    run(&daemon, &format!("certificate init {tls}"));
    run(
        &daemon,
        &format!("certificate issue {tls} a --role head --address 127.0.0.1"),
    );
    let chap = private_file(&daemon, "accounts", "client PLANTED-for-a-disk\n");
    let identity = format!("--tls-cert {tls}/a.pem --tls-key {tls}/a.key --tls-ca {tls}/ca.pem");
    start_with_full_log(
        &mut daemon,
        &format!("--server a --link {link} --chap-file {chap} --api 127.0.0.1:0 {identity}"),
    );
    daemon.add_device("d1", "256M");
    run(&daemon, "volume create disk --size 64M");
    run(&daemon, "grant disk * rw");
    let site = format!("site invite b --listen {}", held_address(1));
    secrets.extend(
        [site.as_str(), "server invite"].map(|invite| string(&run(&daemon, invite)["invitation"])),
    );
    secrets.extend(
        [folder.join("a.key"), daemon.state().join("link.pem")].map(|path| private_key(&path)),
    );
    daemon
}

/// A webhook and a fence agent that fail, and quote their secrets.
fn add_failing_programs(daemon: &Daemon) {
    let url = format!(
        "http://{}/PLANTED-path?key=PLANTED-query",
        Receiver::quoting().address
    );
    let request =
        r#"--header X-Key:PLANTED-header --template {"key":"PLANTED-template","text":"{{text}}"}"#;
    run(daemon, &format!("alert add hook --webhook {url} {request}"));
    assert!(!daemon.run(&["alert", "test", "hook"]).status.success());

    let agent = daemon.path("fence_test");
    let script = "#!/bin/sh\ninput=$(cat)\ncase $input in action=off*) echo cannot do $input; exit 1;; esac\n";
    tools::process::write_program(&agent, script).unwrap();
    let method = format!("stonith:{}?password=PLANTED-agent", text(&agent));
    run(daemon, "volume create shared --size 4M");
    run(daemon, "domain create web --volumes shared");
    run(daemon, "domain member add web vm1 --initiator iqn.x:vm1");
    run(
        daemon,
        &format!("domain member add web vm2 --initiator iqn.x:vm2 --method {method},fabric"),
    );
    run(daemon, "fence web vm2");
    await_events(daemon, "fence-attempt-failed", 1);
}

#[test]
fn the_support_file_has_no_kind_of_secret() {
    let mut secrets = vec![MARK.to_owned(), NVME_KEY.to_owned()];
    let (storage, mut daemon) = (storage(&mut secrets), Daemon::without_process());
    start_with_full_log(&mut daemon, "--http 127.0.0.1:0");
    daemon.add_device("d1", "256M");
    daemon.signal(rustix::process::Signal::HUP);
    wait_until("a line in the log", || {
        run(&daemon, "support -")["sections"]["log"]
            .to_string()
            .contains("SIGHUP")
    });
    add_failing_programs(&daemon);
    run(&daemon, "tenant create acme --quota 16M");
    let disk = format!(
        "device add san iscsi://client@{}/{TARGET_NAME}/0",
        storage.portals[0]
    );
    let mutual = private_file(&daemon, "mutual", "PLANTED-mutual");
    let account = format!("chap add vm1 --mutual-user target --mutual-secret-file {mutual}");
    let nvme_key = format!("DHHC-1:00:{NVME_KEY}:");
    for (command, secret) in [
        (disk.as_str(), "PLANTED-for-a-disk"),
        (account.as_str(), "PLANTED-account"),
        ("--tenant acme chap add vm", "PLANTED-tenant"),
        ("chap add nqn.2026-11.com.example:vm3", nvme_key.as_str()),
    ] {
        let file = private_file(&daemon, &format!("secret{}", secret.len()), secret);
        run(&daemon, &format!("{command} --secret-file {file}"));
    }
    let tokens = [
        "token add jo+storage@example.com --role admin",
        "token add desk --role operate",
        "--tenant acme token add jo@example.com --role admin",
    ];
    let tokens = tokens.map(|add| string(&run(&daemon, add)["token"]));
    let stored = std::fs::read(daemon.state().join("tokens.json")).unwrap();
    let stored: Value = serde_json::from_slice(&stored).unwrap();
    secrets.push(string(&stored["tokens"][0]["sha256"]));
    secrets.extend(tokens.clone());

    let [admin, operator, tenant] =
        tokens.map(|token| http(&daemon.http, "GET", "/api/v1/support", Some(&token)));
    assert_eq!([admin.0, operator.0, tenant.0], [200, 403, 403]);
    let path = daemon.path("support.json");
    assert_eq!(daemon.json(&["support", text(&path)])["missing"], json!([]));
    assert!(
        daemon
            .fails(1, &["support", text(&path)])
            .contains("exists")
    );
    let written = std::fs::read_to_string(&path).unwrap();
    let file: Value = serde_json::from_str(&written).unwrap();
    for (section, expected) in [
        ("system", "kernel"),
        ("configuration", "fence_test"),
        ("devices", "iscsi://"),
        ("alerts", "X-Key"),
        ("events", "cannot do action=off password=... plug=vm2"),
    ] {
        let content = file["sections"][section].to_string();
        assert!(content.contains(expected), "{section}: {content}");
    }
    daemon.kill();
    let without_daemon = run(&daemon, "support -").to_string();
    assert!(without_daemon.contains("jo+storage@example.com"));

    for file in [
        written,
        admin.1,
        without_daemon,
        run(&storage, "support -").to_string(),
    ] {
        for secret in &secrets {
            let found = file.split(',').find(|part| part.contains(secret));
            assert!(!file.contains(secret), "{secret} is in {found:?}");
        }
    }
}
