//! The cluster at a site. It makes one change at a time, so that each instant has a prefix of its writes.

use std::rc::Rc;

use fencing::{FenceCause, FencedMember, Method};
use reservation::{InitiatorPort, Key, Nexus, Registrant};
use volume_manager::pool::filling;

use super::check::{self, MEMBERS};
use super::life::{Cluster, Life, Overwrite, SLOTS, VOLUME_BYTES};
use super::site::Site;
use crate::thin::must;

pub async fn run(life: Rc<Life>, site: Rc<Site>) {
    loop {
        life.doze(life.plan.latency_us.max(300_000)).await;
        let _running = site.guest.lock().await;
        if check::role(&life, &site).await {
            change(&life, &site).await;
        }
    }
}

/// Writes, zeroes, registers or fences. The site must serve.
pub async fn change(life: &Life, site: &Site) {
    let mut next = life.model.borrow().sites[site.number].acknowledged.clone();
    let (volume, slot) = (
        life.chance(0..life.plan.volumes as u64) as usize,
        life.chance(0..SLOTS as u64) as usize,
    );
    let member = MEMBERS[life.chance(0..3) as usize];
    match life.chance(0..10) {
        0 => {
            let keys = &mut next.keys[volume];
            let nexus = Nexus {
                initiator: InitiatorPort {
                    name: format!("iqn.{member}").into(),
                    isid: [0; 6],
                    host: None,
                },
                target_port: 1,
            };
            (keys.generation, keys.aptpl, keys.lost) = (keys.generation + 1, true, None);
            keys.registrants.insert(
                nexus,
                Registrant {
                    key: Key(keys.generation.into()),
                    all_target_ports: false,
                },
            );
        }
        1 if life.plan.has_domain => {
            if !next.fenced.remove(member) {
                next.fenced.insert(member.to_owned());
            }
        }
        kind => {
            let states = &mut life.model.borrow_mut().states;
            Rc::make_mut(&mut next.data)[volume * SLOTS + slot] =
                if kind == 2 { 0 } else { states.len() as u32 };
            states.push(next.data.clone());
        }
    }
    life.model.borrow_mut().sites[site.number].pending = Some(next);
    complete(life, site).await;
    check::one_serves(life);
}

/// Carries the pending change out. After a crash the guest repeats it, as it would from its journal.
pub async fn complete(life: &Life, site: &Site) {
    let known = life.model.borrow().sites[site.number].clone();
    let Some(next) = known.pending else { return };
    must(
        "a change of the guest",
        life.attempt(site, "guest", apply(life, site, &known.acknowledged, &next))
            .await,
    );
    let model = &mut life.model.borrow_mut().sites[site.number];
    (model.acknowledged, model.pending) = (next, None);
}

async fn apply(
    life: &Life,
    site: &Site,
    before: &Cluster,
    next: &Cluster,
) -> Result<(), Box<dyn std::error::Error>> {
    for (number, volume) in site.volumes().iter().enumerate() {
        for slot in (0..SLOTS)
            .filter(|slot| before.data[number * SLOTS + slot] != next.data[number * SLOTS + slot])
        {
            let (range, name) = (life.plan.slot(slot), volume.record().name.clone());
            if range.end > volume.capacity_bytes() {
                Box::pin(filling::grow(
                    &site.pool,
                    &name,
                    VOLUME_BYTES + VOLUME_BYTES / 4,
                ))
                .await?;
            }
            let (volume, length) = (site.pool.volume(&name)?, range.end - range.start);
            let slot = number * SLOTS + slot;
            let overwrite = Overwrite {
                slot,
                old: before.data[slot],
                new: next.data[slot],
            };
            let newest = || volume.record().snapshots.last().map(|it| it.uuid);
            let newest_before = newest();
            life.model.borrow_mut().overlapping.push(overwrite);
            match overwrite.new {
                0 => volume.write_zeroes(range.start, length, true).await?,
                write => {
                    volume
                        .write(
                            range.start,
                            write.to_le_bytes().repeat(length as usize / 4).into(),
                        )
                        .await?
                }
            }
            let is_sending = life
                .active
                .borrow()
                .iter()
                .any(|kind| matches!(*kind, "step" | "sync"));
            if !is_sending && newest() == newest_before {
                let overlapping = &mut life.model.borrow_mut().overlapping;
                if let Some(at) = overlapping.iter().rposition(|it| *it == overwrite) {
                    overlapping.remove(at);
                }
            }
            volume.flush().await?;
        }
        if before.keys[number] != next.keys[number] {
            let region = volume.private_region()?;
            region.load().await?;
            region.commit(&next.keys[number]).await?;
        }
    }
    let daemon = site.replicator.services();
    let domain = daemon.running.borrow().clone();
    if let Some(mut domain) = domain.filter(|_| before.fenced != next.fenced) {
        domain.state.epoch += 1;
        let (epoch, methods) = (domain.state.epoch, vec![Method::Reservation]);
        let fence = FencedMember {
            epoch,
            cause: FenceCause::Request,
            heirs: Vec::new(),
            methods,
            proven: Some(Method::Reservation),
            incarnation: None,
        };
        domain.state.fenced = next
            .fenced
            .iter()
            .map(|name| (name.clone(), fence.clone()))
            .collect();
        daemon.store(domain).await?;
    }
    Ok(())
}
