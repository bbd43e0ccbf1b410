//! Two servers and a witness on loopback, set up with the commands of the guide.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use e2e::Namespace;
use e2e::targets::Target;
use e2e::targets::ringfence::Ringfence;
use failing_files::FailingFiles;
use serde_json::Value;
use tools::process::wait_paced;

use super::delay::Delay;

/// The size of a device with room for the configuration and the keys of thousands of volumes.
pub(super) const POOL_MIB: u64 = 128 << 10;
/// Only a hang takes this long.
pub(super) const LIMIT: Duration = Duration::from_secs(600);
const NAMES: [&str; 3] = ["a", "b", "c"];
const DEVICE_FILE: &str = "disk.img";

/// How the first server reaches the second.
#[derive(Clone, Copy)]
pub(super) enum Link<'a> {
    Encrypted,
    Unencrypted,
    /// Encrypted, and through a relay.
    Delayed(&'a Delay),
}

/// The servers a and b, each with a device of its own name, and the witness c.
pub(super) struct Pool {
    computers: Vec<Ringfence>,
    /// The index of the active server.
    active: usize,
    /// The real files of the three devices.
    voters: [PathBuf; 3],
    _namespace: Option<Namespace>,
}

impl Pool {
    pub(super) fn start(
        folder: &Path,
        binary: &Path,
        link: Link<'_>,
        device_mib: u64,
    ) -> Result<Self> {
        let pool = Self::without_second_device(folder, binary, link, device_mib)?;
        pool.add_device(1, "b", device_mib, &["--head", "b"])?;
        pool.wait_for_votes().map(|()| pool)
    }

    /// The device of the standby is the file `b` of `files`.
    pub(super) fn start_on_failing_disk(
        folder: &Path,
        binary: &Path,
        files: &FailingFiles,
    ) -> Result<Self> {
        let mut pool = Self::without_second_device(folder, binary, Link::Encrypted, POOL_MIB)?;
        let path = files.create("b", POOL_MIB)?;
        pool.active()
            .cli_ok(&["device", "add", "b", &path.to_string_lossy(), "--head", "b"])?;
        pool.voters[1] = files.backing("b");
        pool.wait_for_votes().map(|()| pool)
    }

    /// The two servers have these files or block devices.
    pub(super) fn start_on(folder: &Path, binary: &Path, [a, b]: [PathBuf; 2]) -> Result<Self> {
        let mut pool = Self::apart(folder, binary, Link::Encrypted)?;
        pool.active()
            .cli_ok(&["device", "add", "a", &a.to_string_lossy()])?;
        pool.join_all(Link::Encrypted)?;
        pool.active()
            .cli_ok(&["device", "add", "b", &b.to_string_lossy(), "--head", "b"])?;
        (pool.voters[0], pool.voters[1]) = (a, b);
        pool.wait_for_votes().map(|()| pool)
    }

    fn without_second_device(
        folder: &Path,
        binary: &Path,
        link: Link<'_>,
        device_mib: u64,
    ) -> Result<Self> {
        let pool = Self::apart(folder, binary, link)?;
        pool.add_device(0, "a", device_mib, &[])?;
        pool.join_all(link).map(|()| pool)
    }

    /// Three daemons without devices, which do not know each other yet.
    fn apart(folder: &Path, binary: &Path, link: Link<'_>) -> Result<Self> {
        let [a, b, c] = [hold_addresses(1)?, hold_addresses(2)?, hold_addresses(3)?];
        let namespace = match link {
            // Server b has a network of its own. The relays listen at the addresses that are not in the caller's network.
            Link::Delayed(delay) => {
                let namespace = Namespace::create_beside("-b")?;
                delay.relay_into(&namespace, b.link)?;
                for other in [&a, &c] {
                    delay.relay_out_of(&namespace, other.link)?;
                }
                Some(namespace)
            }
            Link::Encrypted | Link::Unencrypted => None,
        };
        let mut computers = Vec::new();
        for (name, addresses) in NAMES.into_iter().zip([a, b, c]) {
            let mut computer = Ringfence::new(binary, &folder.join(name), vec![addresses.portal])?
                .with_arguments(&["--head", name, "--link", &addresses.link.to_string()]);
            if let Some(namespace) = namespace.as_ref().filter(|_| name == "b") {
                computer = computer.in_namespace(namespace.name());
            }
            computer.start()?;
            computers.push(computer);
        }
        Ok(Self {
            active: 0,
            voters: [
                computers[0].path(DEVICE_FILE),
                computers[1].path(DEVICE_FILE),
                computers[2].state().join("pool-witness.disk"),
            ],
            computers,
            _namespace: namespace,
        })
    }

    fn join_all(&self, link: Link<'_>) -> Result<()> {
        self.join(
            1,
            if matches!(link, Link::Unencrypted) {
                &["--no-encryption"]
            } else {
                &[]
            },
        )?;
        self.join(2, &["--witness"])
    }

    fn wait_for_votes(&self) -> Result<()> {
        self.wait_for_all("machine", "three votes", |it| it["votes"] == true)
    }

    /// The server that serves.
    pub(super) fn active(&self) -> &Ringfence {
        &self.computers[self.active]
    }

    pub(super) fn active_name(&self) -> &'static str {
        NAMES[self.active]
    }

    pub(super) fn standby(&self) -> &Ringfence {
        &self.computers[1 - self.active]
    }

    pub(super) fn voters(&self) -> &[PathBuf; 3] {
        &self.voters
    }

    /// Kills the active server. The other one counts as active from now on.
    pub(super) fn kill_active(&mut self) -> Result<()> {
        self.active = 1 - self.active;
        self.computers[1 - self.active].kill()
    }

    /// Runs `server switch`. The other server counts as active afterwards.
    pub(super) fn switch(&mut self) -> Result<()> {
        // A server with a hung disk cannot restart, and so cannot report the result.
        self.standby()
            .cli_ok(&["server", "switch", NAMES[1 - self.active]])?;
        self.active = 1 - self.active;
        Ok(())
    }

    pub(super) fn witness(&self) -> &Ringfence {
        &self.computers[2]
    }

    pub(super) fn start_standby(&mut self) -> Result<()> {
        self.computers[1 - self.active].start()
    }

    pub(super) fn kill_standby(&mut self) -> Result<()> {
        self.computers[1 - self.active].kill()
    }

    pub(super) fn restart_standby(&mut self) -> Result<()> {
        self.kill_standby()?;
        self.start_standby()
    }

    /// Waits until all copies are current, and the pool would survive the loss of any of the three.
    pub(super) fn wait_until_well(&self) -> Result<()> {
        self.wait_for_all("volume", "current copies", |it| it["health"] == "good")?;
        self.wait_for_all("machine", "a pool that survives a loss", |it| {
            it["state"] == "online" && it["votes"] == true && it["survives_loss"] == true
        })
    }

    /// Waits until every volume has a detached copy.
    pub(super) fn wait_until_detached(&self) -> Result<()> {
        self.wait_for_all("volume", "detached copies", |volume| {
            let mut copies = volume["plexes"].as_array().into_iter().flatten();
            copies.any(|it| it["state"] == "detached")
        })
    }

    /// Waits until all items of `ringfence SUBJECT list` are as wanted.
    pub(super) fn wait_for_all(
        &self,
        subject: &str,
        what: &str,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        let mut other = None;
        let found = wait_paced(what, LIMIT, Duration::from_millis(200), || {
            let list = self.active().cli_json(&[subject, "list"]).ok()?;
            other = list.as_array()?.iter().find(|it| !is_wanted(it)).cloned();
            other.is_none().then_some(())
        });
        found.with_context(|| format!("{subject} list shows {}", other.unwrap_or_default()))
    }

    fn add_device(
        &self,
        computer: usize,
        name: &str,
        size_mib: u64,
        options: &[&str],
    ) -> Result<()> {
        let path = self.computers[computer].path(DEVICE_FILE);
        let path = path.to_str().context("a path in UTF-8")?;
        let add = [
            "device",
            "add",
            name,
            path,
            "--size",
            &format!("{size_mib}M"),
        ];
        self.active().cli_ok(&[&add, options].concat()).map(drop)
    }

    fn join(&self, computer: usize, options: &[&str]) -> Result<()> {
        let line = self
            .active()
            .cli_ok(&[&["head", "invite"], options].concat())?;
        let arguments: Vec<&str> = line.split_whitespace().skip(1).collect();
        self.computers[computer].cli_ok(&arguments).map(drop)
    }
}

struct Addresses {
    portal: SocketAddr,
    link: SocketAddr,
}

/// Daemons restart when they join, so their ports are held.
fn hold_addresses(host: u8) -> Result<Addresses> {
    let hold = || tools::ports::hold_port([127, 0, 35, host]);
    Ok(Addresses {
        portal: hold()?,
        link: hold()?,
    })
}
