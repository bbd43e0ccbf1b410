//! Two servers and three targets with a LUN each, in namespaces of their own. Several labs can run at the same time.
//!
//! Each server has its own host name, initiator name and boot identity, as separate computers have.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use scsi::Lun;

use super::guest::{BLOCK, TARGET, block_with, disk, number_in};
use super::network::{Network, POOL_ADDRESS};
use super::{DEVICES, NAMES, PATIENCE, pool_portal};
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;
use crate::vm::network::enter;
use crate::wait::{SLOWLY, poll};

/// The server that serves first.
pub const A: usize = 0;
/// The server that stands by first.
pub const B: usize = 1;
/// The guest's initiator name.
const GUEST: &str = "iqn.2026-11.com.example:guest";

/// What `health` and `head list` say on one server.
#[derive(Clone, Debug)]
pub struct Said {
    /// `ok`, `warning` or `critical`.
    pub level: String,
    /// All problems of both commands, as text.
    pub words: String,
    /// The server that serves.
    pub serving: Option<usize>,
    /// A standby would take over automatically.
    pub automatic: bool,
}

/// Processes are dropped before the network.
pub struct Lab {
    /// The servers, by [`A`] and [`B`].
    pub servers: Vec<Ringfence>,
    /// The targets, in the order of the devices.
    pub targets: Vec<Ringfence>,
    /// Their networks.
    pub network: Network,
    /// Where the guest finds the pool.
    pub portals: Vec<SocketAddr>,
    binary: PathBuf,
    folder: PathBuf,
    /// The LUN of each volume, and the last value that was written to it.
    volumes: Vec<(u16, u64)>,
}

impl Lab {
    /// Starts the computers. There is no pool yet, and no target.
    pub fn without_pool(binary: &Path, folder: &Path, name: &str) -> Result<Self> {
        let mut lab = Lab {
            servers: Vec::new(),
            targets: Vec::new(),
            network: Network::create_lab(name, &NAMES)?,
            portals: vec![pool_portal()],
            binary: binary.to_owned(),
            folder: folder.join(name),
            volumes: Vec::new(),
        };
        for (server, name) in NAMES.iter().enumerate() {
            let daemon = lab.start_daemon(name, server, lab.network.server_portal(server))?;
            lab.servers.push(daemon);
        }
        Ok(lab)
    }

    /// Server a serves a plain volume on the first LUN and a mirror on the other two. Server b stands by, and all is well.
    pub fn start(binary: &Path, folder: &Path, name: &str) -> Result<Self> {
        let mut lab = Self::without_pool(binary, folder, name)?;
        lab.share_pool(true)?;
        lab.use_volumes()?;
        lab.wait_until_well()?;
        Ok(lab)
    }

    /// Starts the targets, creates the pool and its volumes on server a, and lets server b join.
    pub fn share_pool(&mut self, has_address: bool) -> Result<()> {
        let mut disks = Vec::new();
        for device in DEVICES {
            let disk = self.add_target(None)?;
            self.servers[A].cli_ok(&["device", "add", device, &disk])?;
            disks.push(disk);
        }
        if has_address {
            let address = format!("{POOL_ADDRESS}/24");
            self.servers[A].cli_ok(&["pool", "address", "add", &address, "--force"])?;
        }
        self.add_volume("plain", &["--on", "san0"])?;
        self.add_volume("mirror", &["--mirrors", "2", "--on", "san1,san2"])?;
        let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
        self.servers[B]
            .cli_ok(&[&["pool", "join"], &disks[..]].concat())
            .map(drop)
    }

    /// Starts a new daemon as the server `name`, in the network and with the host name of `machine`.
    pub fn start_daemon(
        &self,
        name: &str,
        computer: usize,
        portal: SocketAddr,
    ) -> Result<Ringfence> {
        let mut daemon = Ringfence::new(&self.binary, &self.folder.join(name), vec![portal])?
            .among_many()
            .in_namespace(&self.network.of_server(NAMES[computer]))
            .on_host(NAMES[computer])
            .with_arguments(&["--head", name, "--reactors", "1"]);
        daemon.start()?;
        Ok(daemon)
    }

    /// The initiator name of a server.
    pub fn initiator(server: usize) -> String {
        format!("iqn.2026-11.dev.ringfence.initiator:{}", NAMES[server])
    }

    /// The address of a target.
    pub fn target_ip(number: usize) -> String {
        format!("10.79.1.{}", 20 + number)
    }

    /// Starts another target, with CHAP if there is an `account`; gives the address of its LUN.
    pub fn add_target(&mut self, account: Option<(&str, &str)>) -> Result<String> {
        let number = self.targets.len();
        let ip = Self::target_ip(number);
        self.network.ip(
            "storage",
            &["address", "add", &format!("{ip}/24"), "dev", "san"],
        )?;
        let portal = SocketAddr::new(ip.parse()?, 3260);
        let mut target = Ringfence::new(
            &self.binary,
            &self.folder.join(format!("t{number}")),
            vec![portal],
        )?
        .in_namespace(&self.network.of_storage())
        .with_arguments(&["--reactors", "1"]);
        if let Some((user, secret)) = account {
            target =
                target.with_chap_file(&self.secret_file("accounts", &format!("{user} {secret}"))?);
        }
        target.start()?;
        target.add_device("d", "256M")?;
        target.cli_ok(&["volume", "create", "disk", "--size", "128M"])?;
        target.cli_ok(&["grant", "disk", "*", "rw"])?;
        self.targets.push(target);
        let user = account.map_or_else(String::new, |(user, _)| format!("{user}@"));
        Ok(format!("iscsi://{user}{portal}/{TARGET}/0"))
    }

    /// Writes a file that only its owner may read.
    pub fn secret_file(&self, name: &str, line: &str) -> Result<PathBuf> {
        let path = self.path(name);
        std::fs::write(&path, format!("{line}\n"))?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
        Ok(path)
    }

    /// A path in its folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Makes a small volume on server a, which the guest uses from now on.
    pub fn add_volume(&mut self, name: &str, layout: &[&str]) -> Result<()> {
        let created = self.servers[A]
            .cli_json(&[&["volume", "create", name, "--size", "4M"], layout].concat())?;
        self.servers[A].cli_ok(&["grant", name, "*", "rw"])?;
        let lun = created["lun"].as_u64().context("a LUN")?;
        self.volumes.push((u16::try_from(lun)?, 0));
        Ok(())
    }

    /// At every pool address, every volume has its last value, takes a new one, and registers a key.
    pub fn use_volumes(&mut self) -> Result<()> {
        let (portals, volumes) = (&self.portals, &mut self.volumes);
        self.network.as_guest(|| {
            for portal in portals {
                for (lun, value) in volumes.iter_mut() {
                    use_volume(*portal, *lun, value)
                        .with_context(|| format!("LUN {lun} at {portal}"))?;
                }
            }
            Ok(())
        })
    }

    /// Starts a write to the plain volume. The thread ends when the write is answered, or after a minute.
    pub fn begin_write(&mut self) -> Result<std::thread::JoinHandle<Result<()>>> {
        let hub = self.network.hub().hub()?;
        Ok(std::thread::spawn(move || {
            enter(&hub)?;
            let (lun, data) = (Lun::default(), Bytes::from(block_with(1)));
            let mut disk = disk(vec![pool_portal()], lun, "iqn.2026-11.com.example:stuck");
            disk.insist(|session| session.write(lun, 8, data.clone(), BLOCK, false))?;
            Ok(())
        }))
    }

    /// What a server says now.
    pub fn ask(&self, server: usize) -> Result<Said> {
        let health = self.servers[server].health()?;
        let list = self.servers[server].cli_json(&["head", "list"])?;
        let listed = list.as_array().context("a list of servers")?;
        let serving = listed.iter().find(|server| server["serving"] == true);
        Ok(Said {
            level: health["level"].as_str().context("a level")?.to_owned(),
            words: format!("{} {list}", health["problems"]),
            serving: NAMES
                .iter()
                .position(|name| serving.is_some_and(|server| server["head"] == *name)),
            automatic: listed
                .iter()
                .any(|server| server["serving"] == false && server["automatic"] == true),
        })
    }

    /// Waits until a server says something of which `is` holds.
    pub fn wait_until(
        &self,
        server: usize,
        what: &str,
        is: impl Fn(&Said) -> bool,
    ) -> Result<Said> {
        // Asking costs two processes.
        poll(what, PATIENCE, SLOWLY * 2, || {
            let said = self.ask(server)?;
            ensure!(is(&said), "{} says {said:?}", NAMES[server]);
            Ok(said)
        })
    }

    /// Waits until both servers say "OK" and "automatic"; gives the one that serves.
    pub fn wait_until_well(&self) -> Result<usize> {
        let is_well = |said: &Said| said.level == "ok" && said.automatic && said.serving.is_some();
        self.wait_until(A, "OK and automatic", is_well)?;
        self.wait_until(B, "OK and automatic", is_well)?
            .serving
            .context("an active server")
    }

    /// The ends of the servers' logs.
    pub fn logs(&self) -> String {
        format!(
            "a: {}\nb: {}",
            self.servers[A].log_tail(),
            self.servers[B].log_tail()
        )
    }
}

fn use_volume(portal: SocketAddr, lun: u16, value: &mut u64) -> Result<()> {
    let lun = Lun::new(lun).context("a LUN")?;
    let mut disk = disk(vec![portal], lun, GUEST);
    let found = number_in(&disk.insist(|session| session.read(lun, 0, 1, BLOCK))?);
    ensure!(found == *value, "{value} was written, and {found} is there");
    *value += 1;
    let data = Bytes::from(block_with(*value));
    disk.insist(|session| session.write(lun, 0, data.clone(), BLOCK, false))?;
    disk.insist(|session| session.register_and_ignore(lun, *value, false))?;
    Ok(())
}
