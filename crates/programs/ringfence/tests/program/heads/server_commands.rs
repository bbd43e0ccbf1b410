//! The commands of `ringfence server`, and `SERVER:/path`. The other tests of servers use the released names.

use serde_json::{Value, json};

use super::{Head, storage};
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
    let (a, b) = (Head::start("a", 1), Head::start("b", 2));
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

#[test]
fn servers_with_local_disks() {
    let [a, b, mut c] = [("a", 1), ("b", 2), ("c", 3)].map(|(name, host)| {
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
