//! One pool with its servers and disks.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use simulated_kernel::{File, timeout};

use super::{CommandError, Reply, Server, SitePlan, Topology, eventually, items};

pub const ISCSI_PORT: u16 = 3260;
pub const NVME_PORT: u16 = 4420;

/// A device of the pool.
pub struct Disk {
    /// Its name in the pool.
    pub name: String,
    /// The computer that has the file.
    pub server: Rc<Server>,
    pub path: String,
    /// The URL of a shared disk.
    pub lun: Option<String>,
    /// For a shared disk, this is the array's own device. The LUN begins somewhere inside it.
    pub file: File,
}

pub struct Site {
    pub name: &'static str,
    pub plan: SitePlan,
    pub target_name: String,
    /// Each has an iSCSI and an NVMe portal at each of its addresses. The first one is active at the beginning.
    pub servers: Vec<Rc<Server>>,
    pub witness: Option<Rc<Server>>,
    pub array: Option<Rc<Server>>,
    /// It has both kinds of portal too.
    pub pool_address: Option<Ipv4Addr>,
    pub disks: Vec<Disk>,
    pub(super) last_active: Cell<usize>,
}

impl Site {
    /// The servers, and the witness or the array.
    pub fn computers(&self) -> impl Iterator<Item = &Rc<Server>> {
        self.servers.iter().chain(&self.witness).chain(&self.array)
    }

    /// The server that says that it serves the pool.
    pub async fn active(&self) -> Option<&Rc<Server>> {
        if self.plan.topology == Topology::Single {
            return self.servers.first().filter(|it| it.daemon().is_some());
        }
        let (first, count) = (self.last_active.get(), self.servers.len());
        for place in (first..first + count).map(|it| it % count) {
            let server = &self.servers[place];
            let list = timeout(
                Duration::from_secs(2),
                server.request(json!({"op": "head-list"})),
            );
            if let Some(Ok(list)) = list.await
                && items(&list).any(|it| it["head"] == *server.name && it["serving"] == true)
            {
                self.last_active.set(place);
                return Some(server);
            }
        }
        None
    }

    /// Sends a request to the active server, once.
    pub async fn request(&self, request: Value) -> Reply {
        let server = self.active().await.ok_or(CommandError::NotSent)?;
        server.request(request).await
    }

    /// Runs a command on the active server, once.
    pub async fn command(&self, line: &str) -> Reply {
        let server = self.active().await.ok_or(CommandError::NotSent)?;
        server.command(line).await
    }

    /// Where a disk begins in its file. A shared disk is a volume of the array.
    pub async fn start_in_file(&self, disk: &Disk) -> Result<u64> {
        let Some(array) = &self.array else {
            return Ok(0);
        };
        let map = array
            .request(json!({"op": "volume-map", "name": disk.name, "offset_bytes": 0}))
            .await?;
        map["extents"][0]["device_offset_bytes"]
            .as_u64()
            .context("a LUN has no extent")
    }

    /// Waits until a server is active and lists the volumes.
    pub async fn wait_until_open(&self) -> Result<()> {
        let listed = async || Ok(self.request(json!({"op": "volume-list"})).await.map(drop)?);
        eventually("a server opens the pool", listed).await
    }

    /// Waits until the standby says that it would take over.
    pub async fn wait_for_standby(&self) -> Result<()> {
        eventually("the standby is ready", async || {
            let list = self.request(json!({"op": "head-list"})).await?;
            let standby = items(&list)
                .find(|it| it["serving"] == false)
                .context("there is no standby")?;
            ensure!(standby["automatic"] == true, "{standby}");
            Ok(())
        })
        .await
    }
}
