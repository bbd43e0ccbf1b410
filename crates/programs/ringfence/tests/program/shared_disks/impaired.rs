//! Servers with local disks that lack a port, a file or a disk.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::FileExt;

use serde_json::{Value, json};

use crate::common::{Daemon, held_address, text, wait_until};

struct Server {
    daemon: Daemon,
    options: String,
}

impl Server {
    fn start(&mut self, more: &str) {
        let options = format!("{} {more}", self.options);
        self.daemon
            .restart(&Vec::from_iter(options.split_whitespace()));
    }

    fn says(&self, command: &str) -> String {
        let output = self.daemon.run(&Vec::from_iter(command.split_whitespace()));
        String::from_utf8(output.stdout).unwrap()
    }

    fn wait_for(&self, command: &str, words: &str) {
        wait_until(words, || self.says(command).contains(words));
    }

    fn wait_for_standby(&self, is_ready: bool) {
        wait_until("the verdict on b", || {
            let shown: Value =
                serde_json::from_str(&self.says("server show b --json")).unwrap_or_default();
            shown["failover"]["automatic"] == is_ready
        });
    }

    fn disk(&self, name: &str) -> File {
        File::options()
            .write(true)
            .open(self.daemon.path(name))
            .unwrap()
    }
}

/// The active server `a`, the standby `b` and a witness.
fn pool() -> [Server; 3] {
    let [a, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(name, host)| {
        let (portal, link) = (held_address(host), held_address(host));
        let options = format!("--server {name} --portal {portal} --link {link}");
        let mut server = Server {
            daemon: Daemon::without_process(),
            options,
        };
        server.start("");
        server
    });
    a.daemon.add_device("a1", "64M");
    for (joining, invite) in [(&b, "server invite"), (&c, "server invite --witness")] {
        let line = a.says(invite);
        let joined = joining
            .daemon
            .run(&Vec::from_iter(line.split_whitespace().skip(1)));
        assert!(joined.status.success(), "{joined:?}");
    }
    let on_b = format!("b:{}", text(&b.daemon.path("b1.img")));
    a.daemon
        .json(&["device", "add", "b1", &on_b, "--size", "64M"]);
    a.wait_for_standby(true);
    [a, b, c]
}

#[test]
fn a_standby_takes_over_without_its_certificate_and_one_portal() {
    let [mut a, mut b, _c] = pool();
    b.daemon.terminate();
    let (portal, gone) = (held_address(2), b.daemon.path("gone.pem"));
    let (other_program, gone) = (TcpListener::bind(&portal).unwrap(), text(&gone));
    b.start(&format!(
        "--portal {portal} --api 127.0.0.2:0 --tls-cert {gone} --tls-key {gone} --tls-ca {gone}"
    ));
    a.wait_for("health --json", "it has no certificate");
    a.daemon.kill();
    let closed = format!("listener:{portal}");
    b.wait_for("health --json", &closed);
    b.wait_for("health --json", "\"tls\"");
    drop(other_program);
    wait_until("the portal", || !b.says("health --json").contains(&closed));
    std::net::TcpStream::connect(&portal).unwrap();
}

#[test]
fn a_standby_is_not_ready_with_a_label_that_a_takeover_would_refuse() {
    let [a, b, _c] = pool();
    // The end of each copy is its checksum.
    for offset in [508, 65_536 + 508] {
        b.disk("b1.img").write_all_at(b"gone", offset).unwrap();
    }
    a.wait_for_standby(false);
}

#[test]
fn a_blank_disk_is_not_blamed_on_the_link() {
    let [a, mut b, _c] = pool();
    b.daemon.terminate();
    for size_bytes in [0, 64 << 20] {
        b.disk("b1.img").set_len(size_bytes).unwrap();
    }
    b.start("");
    a.wait_for("device show b1 --json", "b answers, but its disk");
    b.daemon.terminate();
    a.wait_for("device show b1 --json", "there is no connection to b");
}

#[test]
fn an_addition_that_a_restart_has_interrupted_can_be_repeated() {
    let [mut a, mut b, _c] = pool();
    b.daemon.terminate();
    a.daemon.terminate();
    let (list, new) = (
        a.daemon.state().join("devices.json"),
        b.daemon.path("b2.img"),
    );
    File::create(&new).unwrap().set_len(64 << 20).unwrap();
    let mut content: Value = serde_json::from_slice(&std::fs::read(&list).unwrap()).unwrap();
    let entry = json!({"path": format!("head://b{}", text(&new)), "unsettled": true});
    content["devices"].as_array_mut().unwrap().push(entry);
    std::fs::write(&list, content.to_string()).unwrap();
    a.start("");
    a.wait_for("device list", "a1");
    b.start("");
    a.wait_for_standby(true);
    a.daemon
        .json(&["device", "add", "b2", &format!("b:{}", text(&new))]);
}
