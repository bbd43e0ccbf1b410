//! The setup of `docs/operators/start.md`, one command after the other as a script would give them.

use anyhow::{Context as _, Result, ensure};
use tools::loops::LoopDevice;

use super::lab::{Lab, NAMES, items};
use super::{seconds, with_qemu};
use crate::shared_disks::guest::Guest;
use crate::shared_disks::network::POOL_ADDRESS;

/// The first server.
pub const A: usize = 0;
/// The second server.
pub const B: usize = 1;
const C: usize = 2;
/// The size of each disk.
pub const DEVICE_MIB: u64 = 256;
/// A witness uses this file of its state directory if it exists already.
const WITNESS_FILE: (&str, u64) = ("pool-witness.disk", 32 << 10);
/// The volumes of the guest, of the fences that are under way, and of the ledger; their LUNs are 0, 1 and 2.
pub const VOLUMES: [(&str, &str); 3] = [
    ("shared", "4M"),
    ("fenced", "4M"),
    ("ledger", super::ledger::SIZE),
];

impl Lab {
    /// Invites a computer on the server `on`, and runs the printed line there.
    pub fn join(&self, on: usize, computer: usize, options: &[&str]) -> Result<()> {
        if let (Some(disks), ["--witness"]) = (&self.disks, options) {
            let (name, size_mib) = WITNESS_FILE;
            let file = self.computers[computer].state().join(name);
            std::os::unix::fs::symlink(disks.plug(computer, size_mib)?, file)?;
        }
        let line = self.computers[on].cli_ok(&[&["head", "invite"], options].concat())?;
        let line = line
            .trim()
            .strip_prefix("ringfence ")
            .with_context(|| format!("head invite printed {line}"))?;
        self.computers[computer]
            .cli_ok(&line.split(' ').collect::<Vec<_>>())
            .map(drop)
    }

    /// On the server `on`, adds a new file of another server as its first device.
    pub fn add_device_of(&self, on: usize, server: usize) -> Result<()> {
        let name = format!("{}1", NAMES[server]);
        self.add_disk(on, server, &name, DEVICE_MIB)
    }

    /// On the server `on`, adds a new disk of `server`.
    pub fn add_disk(&self, on: usize, server: usize, name: &str, size_mib: u64) -> Result<()> {
        let (mut add, size) = (vec!["device", "add", name], format!("{size_mib}M"));
        let file = self.computers[server].path(&format!("{name}.img"));
        let path = match (&self.disks, &self.loops) {
            (Some(disks), _) => disks.plug(server, size_mib)?,
            (None, Some(loops)) => {
                let disk = LoopDevice::create(&file, size_mib)?;
                let path = disk.path().to_owned();
                loops
                    .lock()
                    .ok()
                    .context("a thread has panicked")?
                    .push(disk);
                path
            }
            (None, None) => {
                add.extend(["--size", &size]);
                file
            }
        };
        add.push(path.to_str().context("a path in UTF-8")?);
        if server != on {
            add.extend(["--head", NAMES[server]]);
        }
        self.computers[on].cli_ok(&add).map(drop)
    }

    /// Server a has three devices. They would be a majority if devices were counted, and could hold both copies of a volume.
    pub fn add_first_devices(&self) -> Result<()> {
        ["a1", "a2", "a3"]
            .iter()
            .try_for_each(|name| self.add_disk(A, A, name, DEVICE_MIB))
    }

    /// The second server with its device, the witness, and the pool's address.
    pub fn add_computers(&self) -> Result<()> {
        self.add_computers_without_address()?;
        self.computers[A]
            .cli_ok(&["pool", "address", "add", &POOL_ADDRESS.to_string()])
            .map(drop)
    }

    fn add_computers_without_address(&self) -> Result<()> {
        self.join(A, B, &[])?;
        self.join(A, C, &["--witness"])?;
        self.add_device_of(A, B)
    }

    /// The same pool and volumes as [`Lab::set_up`], for guests with a path to each server.
    pub fn set_up_without_address(&self) -> Result<()> {
        self.add_first_devices()?;
        self.add_computers_without_address()?;
        self.create_volumes()?;
        self.check_placement(self.wait_until_well()?)
    }

    fn create_volumes(&self) -> Result<()> {
        for (name, size) in VOLUMES {
            self.computers[A].cli_ok(&["volume", "create", name, "--size", size])?;
            self.computers[A].cli_ok(&["grant", name, "*", "rw"])?;
        }
        Ok(())
    }

    /// The section "Set it up", without any volume.
    pub fn set_up_pool(&self) -> Result<()> {
        self.add_first_devices()?;
        self.add_computers()
    }

    /// The section "Set it up".
    pub fn set_up(&self) -> Result<()> {
        self.set_up_pool()?;
        self.create_volumes()?;
        self.check_placement(self.wait_until_well()?)
    }

    /// The section "From a single server", while a guest writes. Then the first server dies, and the other one has the data.
    pub fn grow_from_single_server(&mut self) -> Result<String> {
        self.add_first_devices()?;
        self.create_volumes()?;
        with_qemu(self, "write", self.network.server_address(A, "front"))?;
        let mut guest = Guest::start_at(
            self.network.hub().hub()?,
            vec![self.network.server_portal(A)],
        )?;
        guest.check()?;
        self.add_computers()?;
        let joining = guest.check()?;
        ensure!(
            self.health(A)?["level"] != "ok",
            "health is OK, although all volumes are on one server"
        );
        self.computers[A].cli_ok(&["pool", "protect"])?;
        super::lab::eventually("only the guest's address to be a problem", || {
            let problems = self.problems(A)?;
            let is_guest = matches!(&problems[..], [it] if it["id"] == "guests-at-own-address");
            ensure!(is_guest, "{problems:?}");
            Ok(())
        })?;
        let protecting = guest.check()?;
        guest.end()?;
        let roles = self.wait_until_well()?;
        ensure!(roles.active == A, "the first server no longer serves");
        self.check_placement(roles)?;
        self.verify(A)?;
        let keys = |lab: &Lab, server: usize| -> Result<_> {
            let keys = lab.computers[server].cli_json(&["keys", VOLUMES[0].0])?;
            let registered: Vec<_> = items(&keys["registrations"])
                .map(|it| it["key"].clone())
                .collect();
            Ok((
                registered,
                keys["generation"].clone(),
                keys["reservation"].clone(),
            ))
        };
        let before = keys(self, A)?;
        ensure!(before.0.len() == 1, "the guest's keys are {before:?}");
        self.kill(A)?;
        self.wait_until_serving(B)?;
        super::lab::eventually("the data on b", || with_qemu(self, "read", POOL_ADDRESS))?;
        let after = keys(self, B)?;
        ensure!(
            after == before,
            "the keys were {before:?} and are {after:?}"
        );
        Ok(format!(
            "a single server: pause {} while computers join, {} during pool protect",
            seconds(joining),
            seconds(protecting)
        ))
    }
}
