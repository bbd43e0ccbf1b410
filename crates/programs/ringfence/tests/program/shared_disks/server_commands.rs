//! The commands of `ringfence server`, and `SERVER:/path`. The other tests of servers use the released names.

use serde_json::{Value, json};

use super::{Server, storage};
use crate::common::{Daemon, held_address, text, wait_until};

fn printed(daemon: &Daemon, arguments: &[&str]) -> String {
    let output = daemon.run(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Waits until `server list` has these names and states, and returns the list.
fn wait_for_states(daemon: &Daemon, wanted: &Value) -> Value {
    let mut servers = Value::Null;
    wait_until(&format!("the states {wanted}"), || {
        let output = daemon.run(&["server", "list", "--json"]);
        servers = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let all = servers.as_array().into_iter().flatten();
        Value::from_iter(all.map(|it| json!([it["name"], it["state"]]))) == *wanted
    });
    servers
}

#[test]
fn servers_on_shared_disks() {
    let (_storage, disks) = storage();
    let (a, b) = (Server::start("a", 1), Server::start("b", 2));
    for (number, disk) in disks.iter().enumerate() {
        let name = format!("san{number}");
        a.daemon.json(&["device", "add", &name, disk]);
    }
    assert_eq!(a.daemon.json(&["server", "list"]), json!([]));
    let web = format!("http://{}/", a.http);
    assert_eq!(a.daemon.json(&["status"])["web"], json!([web]));
    assert!(printed(&a.daemon, &["status"]).contains(&web));

    let mut join = vec!["server", "join"];
    join.extend(disks.iter().map(String::as_str));
    b.daemon.json(&join);
    // A standby on shared disks lists them too.
    let servers = wait_for_states(&b.daemon, &json!([["a", "active"], ["b", "standby"]]));
    assert_eq!(servers[1]["local_disks"], Value::Null);
    wait_until("b to be ready", || {
        a.daemon.json(&["server", "show", "b"])["failover"]["automatic"] == true
    });
    a.daemon.fails(5, &["server", "show", "c"]);

    a.daemon.json(&["server", "switch", "b"]);
    wait_for_states(&b.daemon, &json!([["a", "standby"], ["b", "active"]]));
    wait_until("a to leave", || {
        a.daemon.run(&["server", "leave"]).status.success()
    });
    wait_for_states(&b.daemon, &json!([["b", "active"]]));
}

/// The active server `a` with the device `a1`, the standby `b`, and the witness `c`.
fn two_servers_and_a_witness() -> [Daemon; 3] {
    let [a, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(name, host)| {
        let mut daemon = Daemon::without_process();
        let (portal, link) = (held_address(host), held_address(host));
        daemon.restart(&["--server", name, "--portal", &portal, "--link", &link]);
        daemon
    });
    a.add_device("a1", "64M");
    for (joining, options) in [(&b, &[][..]), (&c, &["--witness"])] {
        let line = printed(&a, &[&["server", "invite"], options].concat());
        assert!(line.starts_with("ringfence server join "), "{line}");
        printed(joining, &Vec::from_iter(line.split_whitespace().skip(1)));
    }
    [a, b, c]
}

#[test]
fn a_mistyped_server_path_creates_no_file() {
    let [a, b, _c] = two_servers_and_a_witness();
    let here = a.path("here");
    for directory in ["b:", "b:srv", "x:"] {
        std::fs::create_dir_all(here.join(directory)).unwrap();
    }
    let add = |name: &str, path: &str| {
        a.cli(&["device", "add", name, path, "--size", "64M"])
            .current_dir(&here)
            .output()
            .unwrap()
    };
    for path in [
        "b:d.img",
        "b:srv/d.img",
        "b:/d.img",
        "b://d.img",
        "b::d.img",
        "root@b:d.img",
        "c:d.img",
    ] {
        let output = add("d", path);
        assert_eq!(output.status.code(), Some(2), "{path}: {output:?}");
        assert!(!here.join(path).exists(), "{path}");
    }
    for (name, path) in [
        ("d1", "./b:d.img"),
        ("d2", "disk:1.img"),
        ("d3", "x:/d.img"),
    ] {
        let output = add(name, path);
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(", at a:/"),
            "{output:?}"
        );
        assert!(here.join(path).is_file(), "{path}");
    }
    let on_b = format!("b:{}", text(&b.path("b1.img")));
    assert!(printed(&a, &["device", "add", "b1", &on_b, "--size", "64M"]).contains(&on_b));
}

#[test]
fn the_advice_on_copies_and_after_a_switch_works() {
    let [a, b, _c] = two_servers_and_a_witness();
    let on_b = format!("b:{}", text(&b.path("b1.img")));
    a.json(&["device", "add", "b1", &on_b, "--size", "64M"]);
    a.add_device("a2", "64M");
    a.json(&[
        "volume", "create", "v", "--size", "4M", "--copies", "2", "--on", "a1,b1",
    ]);
    let stderr = |arguments: &[&str]| String::from_utf8(a.run(arguments).stderr).unwrap();
    let refusal = stderr(&["volume", "add-copy", "v", "--on", "a2"]);
    assert!(refusal.contains("volume migrate v --to"), "{refusal}");
    printed(&a, &["volume", "migrate", "v", "--to", "a2,b1"]);
    let warning = stderr(&["volume", "remove-copy", "v", "--on", "b1"]);
    assert!(warning.contains("ringfence pool protect"), "{warning}");
    let protected = printed(&a, &["pool", "protect"]);
    assert!(protected.contains("add-copy of v done"), "{protected}");

    let refusal = a.fails(5, &["server", "switch", "c"]);
    assert!(refusal.starts_with("c is a witness"), "{refusal}");
    wait_until("the switch", || {
        b.run(&["server", "switch", "b"]).status.success()
    });
    // The command has returned only when `b` serves, so the next one works on both servers.
    printed(&a, &["snapshot", "create", "v@first"]);
    wait_until("the switch back", || {
        b.run(&["server", "switch", "a"]).status.success()
    });
    printed(&b, &["snapshot", "create", "v@second"]);
}

#[test]
fn servers_with_local_disks() {
    let [a, b, mut c] = two_servers_and_a_witness();
    let released = printed(&a, &["head", "invite"]);
    assert!(released.starts_with("ringfence pool join "), "{released}");

    let file = b.path("b1.img");
    let (on_a, on_b) = (format!("a:{}", text(&file)), format!("b:{}", text(&file)));
    let device = a.json(&["device", "add", "b1", &on_b, "--size", "64M"]);
    assert_eq!(json!([device["head"], device["path"]]), json!(["b", file]));
    let twice = a.fails(6, &["device", "add", "b2", &on_b]);
    assert!(twice.starts_with(&on_b), "{twice}");
    a.json(&["device", "online", "b1", "--path", &on_b]);
    for wrong in [
        &["device", "online", "b1", "--path", &on_a][..],
        &["device", "replace", "b1", "--path", &on_a],
        &["device", "add", "b2", &on_a, "--server", "b"],
        &["pool", "import", &on_a],
    ] {
        let refusal = a.fails(2, wrong);
        assert!(refusal.contains("names server a, but"), "{refusal}");
    }
    let events = printed(&a, &["events"]);
    assert!(events.contains(&on_b), "{events}");
    assert!(printed(&a, &["events", "--json"]).contains("head://b/"));

    let mut states = json!([["a", "active"], ["b", "standby"], ["c", "online"]]);
    let servers = wait_for_states(&b, &states);
    assert_eq!(servers[1]["local_disks"]["devices"], json!(["b1"]));
    assert_eq!(servers[2]["role"], "witness");
    c.kill();
    states[2][1] = json!("unreachable");
    wait_for_states(&a, &states);
}

#[test]
fn both_variables_name_the_server_and_the_released_one_wins() {
    for variables in [
        &[("RINGFENCE_SERVER", "right")][..],
        &[("RINGFENCE_HEAD", "right")],
        &[("RINGFENCE_HEAD", "right"), ("RINGFENCE_SERVER", "wrong")],
    ] {
        let mut daemon = Daemon::without_process();
        let mut serve = daemon.serve(&["--portal", "127.0.0.1:0"]);
        serve.envs(variables.iter().copied());
        daemon.start_with(serve);
        let add = |server: &str| {
            let path = format!("{server}:{}", text(&daemon.path("d.img")));
            daemon.run(&["device", "add", "d", &path, "--size", "64M"])
        };
        assert!(!add("wrong").status.success(), "{variables:?}");
        assert!(add("right").status.success(), "{variables:?}");
    }
}
