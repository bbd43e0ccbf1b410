//! The checks that a history asks for: that the guests are served, and that whole volumes have the right data.

use anyhow::{Context, Error, Result, ensure};

use super::access::Gate;
use super::content::{Content, Instants};
use super::disk::{Disk, Excuse};
use super::initiator::{Guest, Initiator, Request};
use super::volume::{Place, Volume, insist};
use super::{GUESTS, Guests};
use crate::world::{World, eventually};

fn disks_to_serve(world: &World) -> impl Iterator<Item = Disk> {
    Guests::of(world)
        .running_disks()
        .into_iter()
        .filter(|it| !it.has_excuse(Excuse::Unserved))
}

/// Tries once whether each guest that is not fenced can use each disk. No fence or registration may be waiting either.
pub async fn served(world: &World) -> Result<(), String> {
    others_are_served(world, &mut Vec::new()).await
}

/// Waits until each guest has passed the check of [`served`] on each disk. They need not pass in the same round, because the
/// guests keep fencing each other, and over a bad cable one of them is nearly always waiting for that.
pub async fn each_is_served(world: &World) -> Result<()> {
    let mut passed = Vec::new();
    let check = async || {
        others_are_served(world, &mut passed)
            .await
            .map_err(Error::msg)
    };
    eventually("the guests are served", check).await
}

/// [`served`] for the guests and disks that have not `passed` yet. It adds those that pass.
async fn others_are_served(world: &World, passed: &mut Vec<(usize, Place)>) -> Result<(), String> {
    for disk in disks_to_serve(world) {
        let Some(_activity) = disk.try_activity() else {
            continue;
        };
        for guest in 0..GUESTS {
            let (place, standing) = (disk.place(), disk.standing(guest));
            if passed.contains(&(guest, place.clone())) {
                continue;
            }
            if !standing.is_admitted() && !standing.has(Gate::Closed) {
                return Err(format!(
                    "vm{guest} on volume {place} is waiting: {standing:?}"
                ));
            }
            disk.probe(guest)
                .await
                .map_err(|refusal| format!("vm{guest} on volume {place}: {refusal}"))?;
            passed.push((guest, place));
        }
    }
    Ok(())
}

/// After the last fault, all data must be right and all guests must be served on all their paths. Then the disks are paused.
pub async fn finish(world: &World) {
    Guests::of(world).is_finishing.set(true);
    for disk in disks_to_serve(world) {
        let check = async || check_everything(&disk).await;
        if let Err(error) = eventually("all guests have all their paths and data", check).await {
            disk.violation(format_args!("{error:#}"));
        }
        disk.pause().await;
    }
}

async fn check_everything(disk: &Disk) -> Result<()> {
    for guest in 0..GUESTS {
        let standing = disk.standing(guest);
        ensure!(
            standing.is_admitted(),
            "vm{guest} is not let in: {standing:?}"
        );
        ensure!(
            disk.initiator(guest).has_all_paths(),
            "vm{guest} lacks a path"
        );
    }
    ensure!(
        disk.check_keys().await.context("reading the keys")?,
        "it is not reserved"
    );
    disk.read_all().await.context("reading all data")?;
    for guest in 0..GUESTS {
        for _ in disk.initiator(guest).sessions() {
            disk.probe(guest)
                .await
                .with_context(|| format!("vm{guest}"))?;
            disk.initiator(guest).change_path();
        }
    }
    Ok(())
}

/// Compares a volume that nobody writes to with a content, and returns when its source had this data. `None` means that some of
/// it cannot be read.
pub async fn read_volume(world: &World, place: &Place, content: &Content) -> Option<Instants> {
    let (guests, volume) = (Guests::of(world), Volume::look_up(world, place).await);
    let name = format!("reader{}", guests.new_number());
    let reader = Guest {
        name,
        ..world.random().one_of(&guests.all).clone()
    };
    insist(world, "a grant", async || {
        place.grant(world, &reader, "ro").await
    })
    .await;
    let initiator = Initiator::start(&reader, &world.sites[place.site], &volume.target);
    let read = async |range| {
        initiator
            .session()
            .await?
            .execute(volume.unit, &Request::Read(range))
            .await
    };
    let parts = volume.read_all(content, read).await;
    insist(world, "a grant", async || {
        place.grant(world, &reader, "none").await
    })
    .await;
    let instants = content.check(&parts.ok()?);
    instants
        .inspect_err(|wrong| world.violation(format_args!("volume {place}: {wrong}")))
        .ok()
}
