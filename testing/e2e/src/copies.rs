//! Every kind of work on snapshots at once, for a server to die in: a clone is filled, a view is open, an image is half received,
//! a rollback has begun, and a mirror is verified. Whichever server serves afterwards must have the right data.

use std::io::Write;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tools::daemon::Daemon;
use tools::process::wait_for;

const PATIENCE: Duration = Duration::from_secs(180);

/// The work that is under way.
pub struct Copies {
    source: String,
    /// The data of the first snapshot.
    expected: Vec<u8>,
    receiver: Child,
}

fn image(server: &Daemon, snapshot: &str, options: &[&str]) -> Result<Vec<u8>> {
    let sent = server
        .cli(&[&["snapshot", "send", snapshot, "-"], options].concat())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .output()?;
    ensure!(
        sent.status.success(),
        "{snapshot} cannot be sent: {}",
        String::from_utf8_lossy(&sent.stderr)
    );
    Ok(sent.stdout)
}

/// Gives some bytes to `snapshot receive`, and leaves its input open.
fn receive(server: &Daemon, volume: &str, bytes: &[u8]) -> Result<Child> {
    let mut command = server.cli(&["snapshot", "receive", volume, "-"]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    child.stdin.as_mut().context("a pipe")?.write_all(bytes)?;
    Ok(child)
}

impl Copies {
    /// Begins it with snapshots of `source`, which a guest keeps writing to.
    ///
    /// # Errors
    /// The server refuses a command.
    pub fn begin(server: &Daemon, source: &str) -> Result<Self> {
        let (first, second) = (format!("{source}@first"), format!("{source}@second"));
        server.cli_ok(&["snapshot", "create", &first])?;
        wait_for("the guest to write", PATIENCE, || {
            (server.cli_json(&["snapshot", "show", &first]).ok()?["saved_bytes"].as_u64()? > 0)
                .then_some(())
        })?;
        server.cli_ok(&["snapshot", "create", &second])?;
        let (expected, whole) = (
            image(server, &first, &["--format", "raw"])?,
            image(server, &first, &[])?,
        );
        for bytes in [&whole, &image(server, &second, &["--since", "first"])?] {
            let received = receive(server, "received", bytes)?.wait_with_output()?;
            ensure!(
                received.status.success(),
                "{}",
                String::from_utf8_lossy(&received.stderr)
            );
        }
        server.cli_ok(&["volume", "create", "view", "--from", &first, "--view"])?;
        // Larger than its snapshot, so that it is not filled before its rate is set.
        let size = (expected.len() * 8).to_string();
        server.cli_ok(&[
            "volume", "create", "clone", "--from", &first, "--size", &size,
        ])?;
        server.cli_finish(&["job", "rate", "clone", "16K"])?;
        server.cli_ok(&["volume", "set", source, "--verify-every", "1s"])?;
        let receiver = receive(server, "half", &whole[..whole.len() - 1])?;
        wait_for("the transfer to begin", PATIENCE, || {
            server.cli_json(&["volume", "show", "half"]).ok()
        })?;
        server.cli_ok(&["snapshot", "rollback", "received@first", "--detach"])?;
        Ok(Copies {
            source: source.to_owned(),
            expected,
            receiver,
        })
    }

    /// Waits for the work to end, compares the data, and deletes everything.
    ///
    /// # Errors
    /// Some work does not end, or some data is wrong.
    pub fn finish(mut self, server: &Daemon) -> Result<()> {
        ensure!(
            !self.receiver.wait()?.success(),
            "a truncated image was received"
        );
        // Without a rate, the job would yield to the guest. On an emulated LUN, it then takes minutes.
        server.cli_finish(&["job", "rate", "clone", "1G"])?;
        wait_for(
            "the clone to be filled, the rollback to end and the transfer to be undone",
            PATIENCE,
            || {
                let volumes = server.cli_json(&["volume", "list"]).ok()?;
                let is_busy = |it: &serde_json::Value| {
                    it["name"] == "half"
                        || it["origin"]["view"] == false
                        || it["snapshots"]["rollback"].is_object()
                };
                (!volumes.as_array()?.iter().any(is_busy)).then_some(())
            },
        )?;
        let view = server.cli_json(&["volume", "show", "view"])?;
        ensure!(
            view["origin"]["view"] == true && view["origin"]["trouble"].is_null(),
            "{view}"
        );
        server.cli_ok(&["snapshot", "create", "clone,received@last"])?;
        for snapshot in [
            "clone@last",
            "received@last",
            &format!("{}@first", self.source),
        ] {
            let found = image(server, snapshot, &["--format", "raw"])?;
            let (data, rest) = found.split_at(self.expected.len());
            ensure!(
                data == self.expected && rest.chunks(4096).all(|block| block == [0; 4096]),
                "{snapshot} has wrong data"
            );
        }
        server.cli_ok(&["volume", "set", &self.source, "--verify-every", "never"])?;
        server.cli_ok(&["volume", "verify", &self.source])?;
        server.cli_ok(&["volume", "delete", "view"])?;
        let own = [
            "clone,received@last",
            "received@first",
            "received@second",
            "received@before-rollback-1",
        ]
        .map(String::from);
        for snapshot in own
            .into_iter()
            .chain(["first", "second"].map(|name| format!("{}@{name}", self.source)))
        {
            server.cli_ok(&["snapshot", "delete", &snapshot])?;
        }
        ["clone", "received"]
            .into_iter()
            .try_for_each(|volume| server.cli_ok(&["volume", "delete", volume]).map(drop))
    }
}
