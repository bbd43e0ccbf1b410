//! Samples of several servers name their disks by paths below `/srv`, and each other by fixed ports. So their tests run in mount
//! and network namespaces of their own.

use std::path::Path;

use serde_json::Value;
use tools::daemon::Daemon;

use super::{TARGET, archive, extract};
use crate::common::{BINARY, text, wait_for};

/// Runs the body of the calling test in new namespaces, where `/srv` is empty.
pub(super) fn run_inside(body: fn()) {
    let folder = tempfile::tempdir().unwrap();
    let setup = r#"ip link set lo up && mount --bind "$0" /srv && exec "$@""#;
    tools::isolated::run(
        &[
            "unshare",
            "--mount",
            "--net",
            "sh",
            "-c",
            setup,
            text(folder.path()),
        ],
        body,
    );
}

/// Unpacks a sample in `folder`, and returns its `snap.json`.
pub(super) fn unpack(sample: &str, folder: &str) -> Value {
    extract(&archive(sample), Path::new(folder))
}

/// Starts the server `name` of the sample in `folder`.
pub(super) fn start(folder: &str, name: &str, link_port: u16, portal_port: u16) -> Daemon {
    let mut daemon = Daemon::new(Path::new(BINARY), &Path::new(folder).join(name)).among_many();
    let [link, portal] = [link_port, portal_port].map(|port| format!("127.0.0.1:{port}"));
    let mut serve = daemon.cli(&["serve", "--json", "--exit-with-parent", "--reactors", "1"]);
    serve.args(["--head", name, "--link", &link, "--portal", &portal]);
    serve.args(["--target-name", TARGET, "--nop-interval", "0"]);
    daemon
        .start(serve.env("RINGFENCE_SMARTCTL", "off"))
        .unwrap();
    daemon
}

/// Runs a command that must succeed, and returns its result.
pub(super) fn json(server: &Daemon, line: &str) -> Value {
    server.cli_json(&Vec::from_iter(line.split(' '))).unwrap()
}

/// Waits until all copies are current. Returns the lists of the servers and of the volumes.
pub(super) fn wait_until_redundant(server: &Daemon) -> (Value, Value) {
    wait_for("a pool that survives the loss of each server", || {
        let listed = server.cli_json(&["server", "list"]).ok()?;
        let volumes = server.cli_json(&["volume", "list"]).ok()?;
        let is_ready = listed
            .as_array()?
            .iter()
            .all(|it| it["local_disks"]["survives_loss"] == true)
            && volumes
                .as_array()?
                .iter()
                .all(|it| it["health"] == "good" && it["job"].is_null());
        is_ready.then_some((listed, volumes))
    })
}

/// Waits until a server is the active one. A standby has no reactors.
pub(super) fn await_active(server: &Daemon) {
    crate::common::wait_until("the server is active", || {
        server
            .cli_json(&["status"])
            .is_ok_and(|it| it["reactors"] == 1)
    });
}
