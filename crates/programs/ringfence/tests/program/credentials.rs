//! Tokens, webhooks and CHAP accounts follow the pool: to other servers, to other computers, and over damaged files.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use initiator::{Chap, Config, Session};
use serde_json::Value;
use tools::daemon::TARGET_NAME;

use crate::alerts::{Receiver, WITH_HTTP, http, problems};
use crate::common::{Daemon, events, held_address, text, wait_until};

const SECRET: &str = "correct-horse-battery";

fn start() -> Daemon {
    let mut daemon = Daemon::without_process();
    daemon.restart(&WITH_HTTP);
    daemon
}

fn add_token(daemon: &Daemon, name: &str) -> String {
    let added = daemon.json(&["token", "add", name, "--role", "operate"]);
    added["token"].as_str().unwrap().to_owned()
}

fn status(address: &str, token: &str) -> u16 {
    http(address, "GET", "/api/v1/health", Some(token)).0
}

pub fn private_file(daemon: &Daemon, name: &str, content: &str) -> String {
    let path = daemon.path(name);
    fs::write(&path, content).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    text(&path).to_owned()
}

fn add_chap(daemon: &Daemon, user: &str) {
    let file = private_file(daemon, "secret", SECRET);
    daemon.json(&["chap", "add", user, "--secret-file", &file]);
}

fn log_in(portal: &str, user: Option<&str>) -> Option<Session> {
    let target_name = TARGET_NAME.to_owned();
    let target = iscsi::initiator::Session::Normal { target_name };
    let mut config = Config::new("iqn.x:vm", [0x80, 0, 0, 0, 0, 1], target);
    config.chap = user.map(|user| Chap::new(user, SECRET.as_bytes()));
    Session::connect(portal.parse().unwrap(), config).ok()
}

/// Who of nobody, `vm1` and `vm2` can log in.
fn logins(portal: &str) -> [bool; 3] {
    [None, Some("vm1"), Some("vm2")].map(|user| log_in(portal, user).is_some())
}

fn names(daemon: &Daemon, what: &str) -> Vec<String> {
    let list = daemon.json(&[what, "list"]);
    let name = |entry: &Value| entry["name"].as_str().unwrap().to_owned();
    list.as_array().unwrap().iter().map(name).collect()
}

#[test]
fn files_that_are_empty_after_a_crash_stop_nothing_and_open_nothing() {
    let mut daemon = start();
    daemon.add_device("d1", "64M");
    let (kept, removed) = (add_token(&daemon, "kept"), add_token(&daemon, "removed"));
    daemon.json(&["token", "remove", "removed"]);
    let receiver = Receiver::start();
    daemon.json(&["alert", "add", "hook", "--webhook", &receiver.url("/")]);
    add_chap(&daemon, "vm1");
    daemon.kill();
    let files = ["alerts.json", "credentials.json", "tokens.json"];
    for file in files {
        fs::write(daemon.state().join(file), "").unwrap();
    }
    daemon.restart(&WITH_HTTP);
    assert_eq!(
        [&kept, &removed].map(|token| status(&daemon.http, token)),
        [200, 401]
    );
    assert_eq!(logins(&daemon.portals[0]), [false, true, false]);
    receiver.until("tokens.json could not be used (it is empty)");
    for file in files {
        assert!(problems(&daemon).contains(&format!("state-file:{file}")));
        fs::remove_file(daemon.state().join(format!("{file}.damaged"))).unwrap();
    }
    assert_eq!(problems(&daemon), ["crash"]);
}

#[test]
fn a_token_cannot_remove_an_alert_that_runs_a_program() {
    let (daemon, receiver) = (start(), Receiver::start());
    let token = add_token(&daemon, "desk");
    daemon.json(&["alert", "add", "mail", "--command", "/bin/true"]);
    daemon.json(&["alert", "add", "hook", "--webhook", &receiver.url("/")]);
    let remove = |name: &str| {
        http(
            &daemon.http,
            "DELETE",
            &format!("/api/v1/alerts/{name}"),
            Some(&token),
        )
    };
    assert!(remove("mail").1.contains("only on the server"));
    remove("hook");
    assert_eq!(names(&daemon, "alert"), ["mail"]);
}

#[test]
fn they_move_with_an_exported_pool_and_programs_do_not() {
    let (first, second, receiver) = (start(), start(), Receiver::start());
    // Made before there is a pool.
    let (kept, removed) = (add_token(&first, "kept"), add_token(&first, "removed"));
    let device = first.add_device("d1", "64M");
    let import = ["pool", "import", device["path"].as_str().unwrap()];
    first.json(&["alert", "add", "hook", "--webhook", &receiver.url("/")]);
    first.json(&["alert", "add", "mail", "--command", "/bin/true"]);
    add_chap(&first, "vm1");
    first.json(&["pool", "export"]);

    // A session outlasts the pool that it has logged in to.
    second.add_device("own", "64M");
    let _early = log_in(&second.portals[0], None).unwrap();
    second.json(&["device", "remove", "own"]);
    second.json(&import);
    wait_until("the end of the session without CHAP", || {
        second.json(&["session", "list"]) == Value::Array(Vec::new())
    });
    assert_eq!(logins(&second.portals[0]), [false, true, false]);
    assert_eq!(names(&second, "alert"), ["hook"]);
    assert_eq!(status(&second.http, &removed), 200);
    second.json(&["token", "remove", "removed"]);
    second.json(&["pool", "export", "--force"]);

    first.json(&import);
    assert_eq!(
        [&kept, &removed].map(|token| status(&first.http, token)),
        [200, 401]
    );
    // They do not keep the pool from ending.
    first.json(&["device", "remove", "d1"]);
    assert_eq!(status(&first.http, &kept), 200);
}

#[test]
fn accounts_of_the_pool_and_of_the_file_work_together() {
    let mut daemon = Daemon::without_process();
    let file = private_file(&daemon, "chap", &format!("vm1 {SECRET}\n"));
    daemon.restart(&["--portal", "127.0.0.1:0", "--chap-file", &file]);
    daemon.add_device("d1", "64M");
    assert_eq!(logins(&daemon.portals[0]), [false, true, false]);
    add_chap(&daemon, "vm2");
    assert_eq!(logins(&daemon.portals[0]), [false, true, true]);
    daemon.json(&["chap", "import", &file]);
    daemon.fails(6, &["chap", "import", &file]);
    daemon.terminate();
    daemon.restart(&WITH_HTTP);
    assert!(!daemon.json(&["chap", "list"]).to_string().contains(SECRET));
    daemon.json(&["chap", "remove", "vm2"]);
    assert_eq!(logins(&daemon.portals[0]), [false, true, false]);
    daemon.fails(6, &["chap", "remove", "vm1"]);
    daemon.json(&["chap", "remove", "vm1", "--force"]);
    assert!(logins(&daemon.portals[0])[0]);
}

#[test]
fn a_backup_has_secrets_only_on_request_and_never_a_token() {
    let (old, receiver) = (start(), Receiver::start());
    old.add_device("d1", "64M");
    let token = add_token(&old, "desk");
    old.json(&[
        "alert",
        "add",
        "hook",
        "--webhook",
        &receiver.url(&format!("/{SECRET}")),
    ]);
    add_chap(&old, "vm1");
    let (plain, whole) = (old.path("plain.json"), old.path("whole.json"));
    old.json(&["pool", "backup", text(&plain)]);
    old.json(&["pool", "backup", text(&whole), "--secrets"]);
    assert!(!fs::read_to_string(&plain).unwrap().contains(SECRET));

    let new = start();
    new.add_device("d1", "64M");
    let planned = new.json(&["pool", "restore", text(&plain), "--dry-run"]);
    assert!(
        planned["warnings"]
            .to_string()
            .contains("CHAP accounts vm1"),
        "{planned}"
    );
    new.json(&["pool", "restore", text(&whole), "--yes"]);
    assert_eq!(logins(&new.portals[0]), [false, true, false]);
    new.json(&["alert", "test", "hook"]);
    assert_eq!(status(&new.http, &token), 401);
    new.json(&["alert", "remove", "hook"]);
    new.json(&["pool", "restore", text(&whole), "--yes"]);
    assert!(names(&new, "alert").is_empty());
}

/// A server keeps its addresses when it starts again.
struct Server {
    name: &'static str,
    portal: String,
    http: String,
    daemon: Daemon,
}

impl Server {
    fn start(name: &'static str, number: u8) -> Self {
        let mut server = Server {
            name,
            portal: held_address(number),
            http: held_address(number),
            daemon: Daemon::without_process(),
        };
        server.restart();
        server
    }

    fn restart(&mut self) {
        self.daemon.restart(&[
            "--portal",
            &self.portal,
            "--head",
            self.name,
            "--http",
            &self.http,
        ]);
    }

    fn await_standby(&self) {
        wait_until("a standby that would take over", || {
            let servers: Value =
                serde_json::from_slice(&self.daemon.run(&["head", "list", "--json"]).stdout)
                    .unwrap_or_default();
            let mut servers = servers.as_array().into_iter().flatten();
            servers.any(|server| server["serving"] == false && server["automatic"] == true)
        });
    }
}

#[test]
fn they_work_on_every_server_and_a_removed_token_on_none() {
    let storage = Daemon::start();
    storage.add_device("d1", "1G");
    let mut a = Server::start("a", 201);
    let disks = [0, 1, 2].map(|number| {
        let name = format!("disk{number}");
        storage.json(&["volume", "create", &name, "--size", "128M"]);
        storage.json(&["grant", &name, "*", "rw"]);
        let disk = format!("iscsi://{}/{TARGET_NAME}/{number}", storage.portals[0]);
        a.daemon.json(&["device", "add", &name, &disk]);
        disk
    });
    let removed = add_token(&a.daemon, "removed");
    let b = Server::start("b", 202);
    b.daemon
        .json(&["pool", "join", &disks[0], &disks[1], &disks[2]]);
    a.await_standby();
    wait_until("the standby knows the token", || {
        status(&b.http, &removed) == 200
    });

    // Given on the standby, they are in force on the serving server when the command returns.
    let kept = add_token(&b.daemon, "kept");
    assert_eq!(
        [&a, &b].map(|server| status(&server.http, &kept)),
        [200, 200]
    );
    assert_eq!(events(&a.daemon, "token-added")[1]["by"]["head"], "b");
    b.daemon
        .fails(6, &["token", "add", "removed", "--role", "read"]);
    add_chap(&b.daemon, "vm1");
    assert_eq!(logins(&a.portal), [false, true, false]);
    let receiver = Receiver::start();
    a.daemon
        .json(&["alert", "add", "hook", "--webhook", &receiver.url("/")]);

    a.daemon.kill();
    wait_until("the takeover", || {
        b.daemon.run(&["pool", "show"]).status.success()
    });
    assert_eq!(
        [&kept, &removed].map(|token| status(&b.http, token)),
        [200, 200]
    );
    wait_until("the portal", || log_in(&b.portal, Some("vm1")).is_some());
    assert_eq!(logins(&b.portal), [false, true, false]);
    b.daemon.json(&["alert", "test", "hook"]);

    // The first server returns with files that still have the token.
    b.daemon.json(&["token", "remove", "removed"]);
    a.restart();
    wait_until("the returned server accepts tokens", || {
        assert_ne!(status(&a.http, &removed), 200);
        status(&a.http, &kept) == 200
    });
    assert_eq!(
        [&a, &b].map(|server| status(&server.http, &removed)),
        [401, 401]
    );
    a.daemon.json(&["token", "remove", "kept"]);
    assert_eq!(status(&b.http, &kept), 401);
}

#[test]
fn a_pool_that_removals_have_filled_takes_tokens_again() {
    let mut daemon = start();
    daemon.add_device("d1", "64M");
    let (kept, removed) = (add_token(&daemon, "kept"), add_token(&daemon, "removed"));
    let files = ["credentials.json", "tokens.json"].map(|it| daemon.state().join(it));
    let old = files.each_ref().map(|it| fs::read(it).unwrap());
    daemon.json(&["token", "remove", "removed"]);
    daemon.kill();
    let mut copy: Value = serde_json::from_slice(&fs::read(&files[0]).unwrap()).unwrap();
    copy["document"]["removed"] = (0..9700).map(|it| format!("{it:016x}")).collect();
    fs::write(&files[0], copy.to_string()).unwrap();
    daemon.restart(&WITH_HTTP);
    wait_until("the removals are forgotten", || {
        fs::read(&files[0]).unwrap().len() < 2000
    });
    let added = add_token(&daemon, "added");

    daemon.kill();
    for (file, content) in files.iter().zip(old) {
        fs::write(file, content).unwrap();
    }
    daemon.restart(&WITH_HTTP);
    let answers = [&kept, &added, &removed].map(|token| status(&daemon.http, token));
    assert_eq!(answers, [200, 200, 401]);
}
