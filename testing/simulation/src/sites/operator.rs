//! The schedule and the operator of a site, and how they bring both sites back to normal.

use std::rc::Rc;

use replication::{Promotion, ReplicaError, SiteRole};
use volume_manager::pool::snapshots;

use super::check::{self, MEMBERS};
use super::life::{Data, Forced, GROUP, Life, YEAR_MS};
use super::network::Way;
use super::site::Site;
use super::{Plant, guest};
use crate::volumes::violation::violation;

/// How often each site is given a turn before it counts as stuck.
const HEALING_TURNS: usize = 12;

fn way(life: &Rc<Life>, from: &Site) -> Way {
    Way(life.clone(), 1 - from.number)
}

async fn step(life: &Rc<Life>, site: &Site) -> Result<(), ReplicaError> {
    life.attempt(site, "step", site.replicator.step(GROUP, &way(life, site)))
        .await
}

/// The daemon's schedule. It asks the other site first, as after a cold start.
pub async fn schedule(life: Rc<Life>, site: Rc<Site>) {
    if life.rarely(2) {
        let _stopped = site.guest.lock().await;
        check::role(&life, &site).await;
        // The group is served if the other site does not answer.
        let _ = life
            .attempt(
                &site,
                "ask",
                site.replicator.ask_standing(GROUP, &way(&life, &site)),
            )
            .await;
        let _ = life
            .attempt(&site, "close", site.replicator.close_if_outdated(GROUP))
            .await;
    }
    loop {
        life.doze(life.plan.latency_us.max(500_000) * 6).await;
        if life.rarely(8) {
            let years = life.chance(0..3) as i64 - 1;
            site.replicator
                .services()
                .clock_error_ms
                .set(years * YEAR_MS);
        }
        // The next step continues.
        let _ = step(&life, &site).await;
    }
}

/// Gives commands. Any of them may be refused or fail.
pub async fn run(life: Rc<Life>, site: Rc<Site>) {
    loop {
        life.doze(life.plan.latency_us.max(500_000) * 12).await;
        let group = site.group();
        let _ = match (life.chance(0..8), group.role) {
            (0..4, _) if group.rival.is_some() => rejoin(&life, &site).await,
            (0 | 1, SiteRole::Primary) => switch(&life, &site).await,
            (2, SiteRole::Primary) => {
                life.attempt(
                    &site,
                    "sync",
                    site.replicator.sync(GROUP, &way(&life, &site), false),
                )
                .await
            }
            (3, SiteRole::Primary) => lose_points(&life, &site).await,
            (0..4, SiteRole::Leaving { .. } | SiteRole::Superseded) => cancel(&life, &site).await,
            (4, _)
                if life.plan.forces
                    && (group.role != SiteRole::Primary || group.rival.is_some()) =>
            {
                force(&life, &site).await
            }
            _ => Ok(()),
        };
    }
}

async fn switch(life: &Rc<Life>, site: &Site) -> Result<(), ReplicaError> {
    {
        let _stopped = site.guest.lock().await;
        if !check::role(life, site).await {
            return Ok(());
        }
        let epoch = site.group().epoch + 1;
        let acknowledged = life.model.borrow().sites[site.number].acknowledged.clone();
        life.model.borrow_mut().sites[site.number]
            .offers
            .insert(epoch, acknowledged);
        life.attempt(site, "leave", site.replicator.leave(GROUP))
            .await?;
    }
    if life.rarely(2) {
        step(life, site).await
    } else {
        Ok(())
    }
}

async fn cancel(life: &Life, site: &Site) -> Result<(), ReplicaError> {
    life.attempt(
        site,
        "cancel",
        site.replicator.promote(GROUP, &Promotion::default()),
    )
    .await
    .map(drop)
}

/// Deletes the points of one volume at the primary, as a full pool does.
async fn lose_points(life: &Life, site: &Site) -> Result<(), ReplicaError> {
    let (_stopped, volume) = (
        site.guest.lock().await,
        &site.volumes()[life.chance(0..life.plan.volumes as u64) as usize],
    );
    check::role(life, site).await;
    let record = volume.record();
    for snapshot in record
        .snapshots
        .iter()
        .filter(|it| !it.held && site.group().role == SiteRole::Primary)
    {
        life.attempt(
            site,
            "lose a point",
            snapshots::delete(
                &site.pool,
                std::slice::from_ref(&record.name),
                &snapshot.name,
                false,
            ),
        )
        .await?;
    }
    Ok(())
}

pub async fn force(life: &Life, site: &Site) -> Result<(), ReplicaError> {
    let _stopped = site.guest.lock().await;
    check::role(life, site).await;
    let group = site.group();
    // Only a point that was read before is named, because an arriving point may push it out during a read.
    let older = group
        .points
        .get(life.chance(0..8) as usize)
        .filter(|_| !group.role.has_own_data());
    let older = older.and_then(|it| {
        Some((
            it.name.clone(),
            life.model.borrow().points.get(&it.uuid)?.clone(),
        ))
    });
    force_at(life, site, older).await
}

/// Forces a promotion. If its refusal names the snapshots of a rejoin, these must serve the site's last own data.
async fn force_as_advised(life: &Life, site: &Site) -> Result<(), ReplicaError> {
    let Err(refusal) = force(life, site).await else {
        return Ok(());
    };
    let advice = refusal.in_full();
    let (_, name) = advice.split_once("add --at ").ok_or(refusal)?;
    let own = life.model.borrow().sites[site.number]
        .acknowledged
        .data
        .clone();
    force_at(life, site, Some((name.to_owned(), own))).await
}

/// `point` has a name, and the data that the site must then serve. The caller keeps the guest stopped.
async fn force_at(
    life: &Life,
    site: &Site,
    point: Option<(String, Data)>,
) -> Result<(), ReplicaError> {
    let (name, at) = point.unzip();
    let members = Vec::from_iter(
        MEMBERS
            .iter()
            .filter(|_| life.plan.has_domain && life.rarely(2))
            .map(|it| (*it).to_owned()),
    );
    life.model.borrow_mut().sites[site.number].forced = Some(Forced {
        at,
        members: members.clone(),
    });
    life.model.borrow_mut().may_be_split |= life.plan.plant != Some(Plant::SecretForce);
    let wanted = Promotion {
        force: true,
        at: name,
        members,
        ..Promotion::default()
    };
    life.attempt(site, "force", site.replicator.promote(GROUP, &wanted))
        .await?;
    check::role(life, site).await;
    Ok(())
}

async fn rejoin(life: &Life, site: &Site) -> Result<(), ReplicaError> {
    let _stopped = site.guest.lock().await;
    check::role(life, site).await;
    life.attempt(site, "rejoin", site.replicator.rejoin(GROUP))
        .await?;
    check::role(life, site).await;
    Ok(())
}

/// Follows the advice of `health` until one site serves, and the other has its last write. Nothing else may be running.
pub async fn heal(life: &Rc<Life>) {
    life.is_calm.set(true);
    let mut last_error = None;
    for site in [0, 1]
        .repeat(HEALING_TURNS)
        .into_iter()
        .map(|number| life.site(number))
    {
        let (stepped, other) = (step(life, &site).await, life.site(1 - site.number));
        let (is_serving, group) = (check::role(life, &site).await, site.group());
        let result = match (group.role, other.group().role) {
            _ if group.is_superseded() => rejoin(life, &site).await,
            (SiteRole::Superseded, _) if group.rival.is_none() => cancel(life, &site).await,
            (SiteRole::Replica, SiteRole::Replica) => force_as_advised(life, &site).await,
            (SiteRole::Primary, SiteRole::Replica) if is_serving && stepped.is_ok() => {
                return last_write_arrives(life, &site, &other).await;
            }
            _ => stepped,
        };
        last_error = result.err().or(last_error);
    }
    violation(&format!(
        "the sites never agree: {}; {}; {last_error:?}",
        life.site(0).standing(),
        life.site(1).standing()
    ));
}

async fn last_write_arrives(life: &Rc<Life>, primary: &Site, replica: &Site) {
    check::role(life, replica).await;
    guest::change(life, primary).await;
    crate::thin::must(
        "the last sync",
        life.attempt(
            primary,
            "sync",
            primary.replicator.sync(GROUP, &way(life, primary), false),
        )
        .await,
    );
    let group = replica.group();
    let Some(last) = group.last_point() else {
        violation("the replica has no point after a sync")
    };
    if check::point(life, replica, last).await
        != life.model.borrow().sites[primary.number].acknowledged.data
    {
        violation("the last point lacks a write that was acknowledged before the sync");
    }
    life.model.borrow_mut().may_be_split = false;
}
