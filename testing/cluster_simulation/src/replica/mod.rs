//! The operator of a group that is replicated between two sites. Each rule of decision 25 has an oracle:
//!
//! | rule | checked by |
//! | --- | --- |
//! | 1. Nothing waits for the other site | `Group::work_alone` |
//! | 2. No mixture is served | `Group::check_point`, `Group::drill`, and the guests after each move |
//! | 3. One site serves, and 4. nobody sees a replica | `Group::check_hidden`, also in the middle of a switch |
//! | 5. Old keys let nobody in | `Group::check_access`, `Group::check_keys_are_closed`, and the guests after a switch |
//! | 6. No site's own writes are dropped | `Group::rejoin`, and the guests after a switch |
//! | 7. Points and other volumes stay | `Group::points`, and a volume of the second site |

mod group;
mod moves;
mod points;

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use block::simulation::Damage;
pub use group::pair;
use group::{Group, NAME, VOLUMES};
use serde_json::{Value, json};
use simulated_kernel::{Task, now, sleep, spawn};

use crate::guests::{self, Content, Disk, Place, insist, is_guest_data};
use crate::storage::damage;
use crate::world::{Fault, RECOVERY_TIME, World, items};

const BLOCK: u64 = 4096;

/// Sets replication up, if there is a second site. The task ends after the faults, when the sites agree.
pub async fn start(world: &Rc<World>) -> Result<Option<Task<()>>> {
    let Some(second) = world.sites.get(1) else {
        return Ok(None);
    };
    second
        .request(json!({"op": "volume-create", "name": "bystander", "size_bytes": 1 << 20}))
        .await?;
    let bystander =
        guests::attach_paused(world, Place::new(1, "bystander"), Content::default()).await;
    bystander.write(0, 4 * BLOCK).await?;
    let mut group = Group::create(world, world.random().one_in(2)).await?;
    Ok(Some(spawn(async move {
        if let Err(error) = work(&mut group).await {
            group.world.violation(error);
        }
        // The guests check all running disks at the end.
        bystander.resume();
    })))
}

async fn work(group: &mut Group) -> Result<()> {
    let world = Rc::clone(&group.world);
    let random = &mut world.random();
    group.disks.iter().for_each(Disk::resume);
    loop {
        sleep(Duration::from_millis(random.below(3000))).await;
        if !world.continues().await {
            break;
        }
        match random.below(12) {
            0..3 => group.switch(random.one_in(3)).await?,
            3 | 4 => group.promote(random).await?,
            5 => group.drill().await?,
            6 => drop(group.work_alone().await),
            7 => group.change_fence().await,
            _ => drop(group.sync(random.one_in(5)).await),
        }
        group.check_hidden(group.receiver()).await?;
        group.check_last_point().await?;
    }
    insist(&world, "the last point", async || group.sync(false).await).await;
    let begun = now();
    while !group.check_last_point().await? {
        ensure!(
            now() < begun + RECOVERY_TIME,
            "the last point cannot be read"
        );
        sleep(Duration::from_secs(1)).await;
    }
    group.check_access().await
}

/// Ends the group, and deletes its volumes at both sites. No fault may occur.
pub async fn remove(world: &World) -> Result<()> {
    for site in world.sites.iter().filter(|_| world.sites.len() > 1) {
        let delete = async |request: Value| {
            insist(world, &request.to_string(), async || {
                match site.request(request.clone()).await {
                    Err(error) if error.code() != "not-found" => Err(error),
                    _ => Ok(()),
                }
            })
            .await
        };
        delete(json!({"op": "replica-remove", "name": NAME})).await;
        delete(json!({"op": "unfence", "domain": NAME, "member": "outsider"})).await;
        delete(json!({"op": "domain-delete", "name": NAME})).await;
        for volume in VOLUMES {
            let snapshots = site
                .request(json!({"op": "snapshot-list", "volume": volume}))
                .await?;
            for held in items(&snapshots)
                .filter(|it| it["held"] == true)
                .filter_map(|it| it["name"].as_str())
            {
                site.command(&format!("snapshot release {volume}@{held}"))
                    .await?;
            }
            delete(
                json!({"op": "volume-delete", "name": volume, "force": true, "snapshots": true}),
            )
            .await;
        }
    }
    Ok(())
}

/// A block of the replica is damaged, and a verification finds it. After the next point and a switch, the guests must read it.
pub async fn damaged_replica(world: Rc<World>, kind: Damage) -> Result<()> {
    let mut group = Group::create(&world, true).await?;
    group.disks[0].write(BLOCK, BLOCK).await?;
    group.sync(false).await?;
    let disk = &world.sites[1].disks[0];
    let file = &disk.file;
    let sector = file
        .used_sectors()
        .into_iter()
        .find(|it| is_guest_data(&file.read(*it, 512)));
    drop(world.fault(Fault::DataRot));
    damage(disk, sector.context("the replica has no data")?, kind);
    let found = world.sites[1]
        .request(json!({"op": "volume-verify", "name": VOLUMES[0]}))
        .await?;
    ensure!(
        items(&found["damaged"]).count() > 0,
        "the verification has found {found}"
    );
    group.sync(false).await?;
    group.switch(false).await?;
    ensure!(group.primary == 1, "group {NAME} has not changed sites");
    Ok(group.disks[0].read(BLOCK, BLOCK).await?)
}

/// An initiator that was fenced at the first site stays out after a switch.
pub async fn fence_and_switch(world: Rc<World>) -> Result<()> {
    let mut group = Group::create(&world, true).await?;
    for number in 0..16 {
        group.disks[0].write(number * 16 * BLOCK, BLOCK).await?;
    }
    group.change_fence().await;
    group.sync(false).await?;
    group.switch(false).await?;
    ensure!(group.primary == 1, "group {NAME} has not changed sites");
    group.disks[0]
        .verify()
        .await
        .context("the data cannot be read")?;
    group.check_access().await
}
