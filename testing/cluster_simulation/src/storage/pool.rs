//! Commands to the pool of the first site, while faults can take their answers away.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use simulated_kernel::sleep;

use super::{BLOCK, MIB};
use crate::world::{CommandError, Reply, Site, Topology, World, eventually, items};

/// What has become of a change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Refused,
    /// It may have been made. If it was not, it never will be.
    Unknown,
}

pub struct Pool {
    pub world: Rc<World>,
    pub site: Rc<Site>,
    pub faults_have_ended: Cell<bool>,
    /// A file system below a device has been full.
    pub was_full: Cell<bool>,
    /// A pool of local disks forecasts a takeover only if all its volumes are mirrored.
    pub fewest_copies: u64,
    last_number: Cell<u64>,
}

/// The text of a field. It is empty if the reply omits the field.
pub fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

/// The number in a field. It is zero if the reply omits the field.
pub fn number(field: &Value) -> u64 {
    field.as_u64().unwrap_or_default()
}

impl Pool {
    pub fn new(world: &Rc<World>) -> Rc<Self> {
        Rc::new(Self {
            world: Rc::clone(world),
            site: Rc::clone(world.site()),
            faults_have_ended: Cell::default(),
            was_full: Cell::default(),
            fewest_copies: world.random().within(1..=2),
            last_number: Cell::default(),
        })
    }

    /// No name is used twice, so that a command cannot reach a later object.
    pub fn new_name(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.new_number())
    }

    fn new_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    /// Whether the volumes of a history can fill it.
    pub fn is_small(&self) -> bool {
        self.site.plan.disk_bytes <= 256 * MIB
    }

    pub fn may_lack_room(&self) -> bool {
        self.is_small() || self.was_full.get()
    }

    pub fn most_copies(&self) -> u64 {
        match self.site.plan.topology {
            Topology::LocalDisks => 2,
            Topology::Single | Topology::SharedDisks => self.site.disks.len().min(3) as u64,
        }
    }

    pub fn report(&self, result: Result<()>) {
        if let Err(error) = result {
            self.world.violation(error);
        }
    }

    /// Repeats a check until it succeeds. Its time begins to count when the faults have ended.
    pub async fn until<T>(
        &self,
        what: &str,
        mut check: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        while !self.faults_have_ended.get() {
            match check().await {
                Ok(result) => return Ok(result),
                Err(_) => sleep(Duration::from_millis(500)).await,
            }
        }
        eventually(what, check).await
    }

    /// Sends a request once.
    pub async fn ask(&self, request: Value) -> Reply {
        let reply = self.site.request(request.clone()).await;
        if let Err(CommandError::Failure(failure)) = &reply
            && text(&failure["message"]).contains("contradict")
        {
            self.world
                .violation(format_args!("{request} failed with {failure}"));
        }
        reply
    }

    /// Repeats a request until it succeeds.
    pub async fn insist(&self, request: Value) -> Result<Value> {
        self.until(&format!("{request} succeeds"), async || {
            Ok(self.ask(request.clone()).await?)
        })
        .await
    }

    /// Tries a change once.
    pub async fn change(&self, request: Value) -> Result<Outcome> {
        Ok(match self.ask(request).await {
            Ok(_) => Outcome::Done,
            Err(CommandError::NotSent) => Outcome::Refused,
            Err(CommandError::Failure(it))
                if it["kind"] != "failed" && it["kind"] != "unreachable" =>
            {
                Outcome::Refused
            }
            Err(_) => {
                self.until("the configuration can be changed", async || {
                    self.commit().await
                })
                .await?;
                Outcome::Unknown
            }
        })
    }

    /// A commit that succeeds decides all earlier ones. This one also keeps the cache for checksums small.
    async fn commit(&self) -> Result<()> {
        let bytes = MIB / 4 + BLOCK * self.new_number();
        self.ask(json!({"op": "pool-set", "checksum_cache_bytes": bytes}))
            .await?;
        Ok(())
    }

    /// Tries a request that creates the volume `name`, and tells whether that volume exists now.
    pub async fn create(&self, name: &str, request: Value) -> Result<bool> {
        let outcome = self.change(request).await?;
        let exists = items(&self.volumes().await?).any(|it| it["name"] == name);
        ensure!(
            exists || outcome != Outcome::Done,
            "volume {name} was created, and is gone"
        );
        ensure!(
            !exists || outcome != Outcome::Refused,
            "volume {name} was refused, and exists"
        );
        Ok(exists)
    }

    /// Deletes a volume with its snapshots.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let request =
            json!({"op": "volume-delete", "name": name, "force": true, "snapshots": true});
        self.until(&format!("volume {name} is deleted"), async || {
            match self.ask(request.clone()).await {
                Err(error) if error.code() != "not-found" => Err(error.into()),
                _ => Ok(()),
            }
        })
        .await
    }

    pub async fn volumes(&self) -> Result<Value> {
        self.insist(json!({"op": "volume-list"})).await
    }

    pub async fn jobs(&self) -> Result<Value> {
        self.insist(json!({"op": "job-list", "show": "current"}))
            .await
    }

    /// A device that has failed or was evacuated waits for an operator.
    pub async fn bring_devices_back(&self) -> Result<()> {
        self.until("all devices are in use", async || self.try_devices().await)
            .await
    }

    pub async fn try_devices(&self) -> Result<()> {
        let active = self.site.active().await;
        let mut result = active.map(drop).ok_or(CommandError::NotSent);
        for server in self.site.array.iter().chain(active) {
            for device in items(&server.request(json!({"op": "device-list"})).await?) {
                if matches!(text(&device["state"]), "failed" | "missing" | "evacuated")
                    || device["cause"] == "slow"
                {
                    let reply = server
                        .request(json!({"op": "device-online", "name": device["name"]}))
                        .await;
                    result = result.and(reply.map(drop));
                }
            }
        }
        Ok(result?)
    }
}
