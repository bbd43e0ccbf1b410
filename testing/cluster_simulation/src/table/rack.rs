//! The pool of a cell: two servers with unequal disks, and guests on a thick and a thin volume.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use simulated_kernel::{File, sleep};

use crate::forecast::{survives_loss, wait_until_served};
use crate::guests::{self, Content, Disk, Place};
use crate::world::{Fault, Server, Site, World, eventually, items};

/// The disks beside the first one of each server, with their MiB. The third gets filled, and the fourth is not in the pool.
const DISKS: [(u8, u64); 3] = [(2, 512), (3, 64), (4, 768)];

pub struct Rack {
    pub world: Rc<World>,
    /// The volumes `db` and `vm`.
    pub volumes: Vec<Disk>,
    invitation: RefCell<String>,
}

impl Rack {
    /// Only the disks of the plan, and no volume.
    pub fn empty(world: &Rc<World>) -> Self {
        Self {
            world: Rc::clone(world),
            volumes: Vec::new(),
            invitation: RefCell::default(),
        }
    }

    pub async fn new(world: &Rc<World>) -> Result<Self> {
        let mut rack = Self::empty(world);
        if rack.site().witness.is_some() {
            rack.add_disks().await?;
            rack.attach("db", "--size 4M --on a2,b2").await?;
        } else {
            rack.attach("db", "--size 4M --copies 2").await?;
        }
        rack.attach("vm", "--size 8M --copies 2 --thin").await?;
        rack.volumes.iter().for_each(Disk::resume);
        wait_until_served(world).await?;
        Ok(rack)
    }

    async fn add_disks(&self) -> Result<()> {
        for server in &self.site().servers {
            for (number, mib) in DISKS {
                server
                    .host
                    .create_file(&format!("/d{number}/disk"), &[])
                    .set_size(mib << 20);
            }
            for number in [2, 3] {
                self.run(&format!(
                    "device add {0}{number} {0}:/d{number}/disk",
                    server.name
                ))
                .await?;
            }
        }
        self.fill("--on a3,b3").await
    }

    /// Creates the largest volume that fits on small disks.
    pub async fn fill(&self, options: &str) -> Result<()> {
        let devices = self.run("device list").await?;
        let free = items(&devices)
            .find(|it| it["name"] == "a3")
            .and_then(|it| it["free_bytes"].as_u64());
        let mut mib = free.context("there is no small disk")? >> 20;
        while let Err(error) = self
            .run(&format!("volume create filler --size {mib}M {options}"))
            .await
        {
            mib = mib.checked_sub(1).ok_or(error)?;
        }
        Ok(())
    }

    /// Creates a volume, and gives it to guests that do not work yet.
    pub async fn attach(&mut self, name: &str, options: &str) -> Result<Disk> {
        self.run(&format!("volume create {name} {options}")).await?;
        let disk =
            guests::attach_paused(&self.world, Place::new(0, name), Content::default()).await;
        disk.keep_out_of_domains();
        self.volumes.push(disk.clone());
        Ok(disk)
    }

    pub fn site(&self) -> &Site {
        self.world.site()
    }

    pub fn computer(&self, name: &str) -> &Rc<Server> {
        self.world
            .computers()
            .find(|it| it.name == name)
            .expect("the scripts name computers of their plans")
    }

    /// The file of a disk such as `a2`.
    pub fn file(&self, disk: &str) -> File {
        crate::sick::file_of(&self.world, disk)
    }

    /// Runs a command line on the active server, or with `b: ` before it on that computer. `INVITATION` is the last one.
    pub async fn run(&self, line: &str) -> Result<Value> {
        let words = line.replace("INVITATION", &self.invitation.borrow());
        let reply = match words.split_once(": ") {
            Some((name, words)) => self.computer(name).command(words).await,
            None => self.site().command(&words).await,
        };
        let reply = reply.with_context(|| line.to_owned())?;
        if let Some(invitation) = reply["invitation"].as_str() {
            self.invitation.replace(invitation.to_owned());
        }
        Ok(reply)
    }

    pub async fn ask(&self, op: &str) -> Result<Value> {
        Ok(self.site().request(json!({"op": op})).await?)
    }

    /// Whether the pool says that it survives the loss of each of its computers.
    pub async fn forecasts_survival(&self) -> Result<()> {
        for computer in self.site().servers.iter().chain(&self.site().witness) {
            survives_loss(self.site(), computer).await?;
        }
        Ok(())
    }

    pub async fn wait_until_sound(&self) -> Result<()> {
        eventually("the pool forecasts survival", async || {
            self.forecasts_survival().await
        })
        .await
    }

    /// The guests go on working for a while, and must be served.
    pub async fn let_guests_work(&self) -> Result<()> {
        wait_until_served(&self.world).await?;
        sleep(Duration::from_secs(3)).await;
        Ok(())
    }

    /// The active server dies, and the other one must have all data and serve strict guests.
    pub async fn lose_active_server(&self) -> Result<()> {
        wait_until_served(&self.world).await?;
        let active = self.site().active().await.context("no server is active")?;
        let (_strict, _fault) = (
            guests::be_strict(&self.world),
            self.world.fault(Fault::PowerCut),
        );
        active.cut_power();
        self.let_guests_work().await?;
        self.check_data().await
    }

    /// Stops the guests, and compares the volumes with what they have written.
    pub async fn check_data(&self) -> Result<()> {
        for volume in &self.volumes {
            volume.pause().await;
            ensure!(
                volume.verify().await.is_some(),
                "volume {} cannot be read",
                volume.place()
            );
        }
        Ok(())
    }
}
