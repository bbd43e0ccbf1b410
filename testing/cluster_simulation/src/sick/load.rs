//! Guests that keep many requests in flight.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use simulated_kernel::{note, now, spawn};

use crate::guests::{BESIDE_A_SICK_PART, Client};
use crate::world::World;

const DEPTH: usize = 32;
const MIB: u64 = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub enum Work {
    Reads,
    Writes,
    Unmaps,
}

/// Guests of the first server, each with its own volume.
pub struct Load {
    world: Rc<World>,
    clients: Vec<Rc<Client>>,
}

impl Load {
    pub async fn new(world: &Rc<World>, guests: usize) -> Result<Self> {
        let (site, mut clients) = (world.site(), Vec::new());
        for name in (0..guests).map(|it| format!("load{it}")) {
            site.command(&format!("volume create {name} --size 16M"))
                .await?;
            clients.push(Rc::new(
                Client::start(world, &name, &name, &site.servers[0]).await?,
            ));
        }
        Ok(Self {
            world: Rc::clone(world),
            clients,
        })
    }

    /// Each guest keeps 32 requests in flight for this long. None may fail, or wait longer than is promised.
    pub async fn run(&self, work: Work, time: Duration) -> Result<()> {
        let (end, slowest) = (now() + time, Rc::new(Cell::new(Duration::ZERO)));
        let start = |client: &Rc<Client>| {
            let (client, slowest, mut random) =
                (Rc::clone(client), Rc::clone(&slowest), self.world.random());
            spawn(async move {
                while now() < end {
                    let (sent, at) = (now(), random.below(15) * MIB);
                    let block = at + random.below(256) * 4096;
                    let answer = match work {
                        Work::Reads => client.read(block..block + 4096).await.map(drop),
                        Work::Writes => client.fill(block..block + 4096, 1).await,
                        Work::Unmaps => client.unmap(at..at + MIB).await,
                    };
                    answer.with_context(|| format!("one of the {work:?}, sent at {sent:.3?}"))?;
                    slowest.set(slowest.get().max(now() - sent));
                    // Fast disks would otherwise take most of the simulation's time.
                    simulated_kernel::sleep(Duration::from_secs(1).saturating_sub(now() - sent))
                        .await;
                }
                anyhow::Ok(())
            })
        };
        let tasks = Vec::from_iter(self.clients.iter().flat_map(|it| [it; DEPTH]).map(start));
        for task in tasks {
            task.await?;
        }
        let found = format!("the slowest of the {work:?} took {:.1?}", slowest.get());
        note(&found);
        ensure!(slowest.get() <= BESIDE_A_SICK_PART, found);
        Ok(())
    }
}
