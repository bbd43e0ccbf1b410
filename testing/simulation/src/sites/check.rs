//! The oracle: it reads volumes, points, keys and fences, and compares them with what guests were told.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use block::aligned_buffer;
use replication::{Point, SiteRole};
use uuid::Uuid;

use super::life::{Cluster, Data, Forced, HANG, Life, SLOTS};
use super::site::Site;
use crate::thin::must;
use crate::volumes::violation::violation;

pub const MEMBERS: [&str; 3] = ["vm1", "vm2", "vm3"];

/// The number of the write whose data this is.
fn whole_write_in(data: &[u8]) -> Option<u32> {
    let first = data.first_chunk()?;
    (data[4..] == data[..data.len() - 4]).then(|| u32::from_le_bytes(*first))
}

/// The same for a slot. A part of a write that was under way when a point was taken counts as not written.
fn write_in(life: &Life, slot: usize, data: &[u8], what: &str) -> u32 {
    whole_write_in(data).unwrap_or_else(|| {
        let found = BTreeSet::from_iter(data.chunks(512).map(whole_write_in));
        let model = life.model.borrow();
        let mut overlapping = model.overlapping.iter().filter(|it| it.slot == slot);
        match overlapping.find(|it| found == [Some(it.old), Some(it.new)].into()) {
            Some(torn) => torn.old,
            None => violation(&format!("{what} has the writes {found:?} in slot {slot}")),
        }
    })
}

/// Reads the snapshots with this group, or else the volumes.
async fn read(life: &Life, site: &Site, group: Option<Uuid>) -> Data {
    let mut data = Vec::new();
    for volume in site.volumes() {
        let record = volume.record();
        let what = format!(
            "{} at site {}, snapshot {group:?},",
            record.name, site.number
        );
        let snapshot = group.map(|_| {
            record
                .snapshots
                .iter()
                .find(|it| it.group == group)
                .unwrap_or_else(|| violation(&format!("{what} is missing")))
        });
        for range in (0..SLOTS).map(|slot| life.plan.slot(slot)) {
            let length = (range.end - range.start) as usize;
            let bytes = match snapshot {
                _ if range.start >= snapshot.map_or(record.size_bytes, |it| it.size_bytes) => {
                    aligned_buffer(4096)
                }
                Some(snapshot) => must(
                    &what,
                    volume
                        .read_snapshot(snapshot.uuid, range.start, length)
                        .await,
                ),
                None => {
                    let (result, bytes) =
                        volume.read_data(range.start, aligned_buffer(length)).await;
                    must(&what, result.map(|()| bytes))
                }
            };
            data.push(write_in(life, data.len(), &bytes, &what));
        }
    }
    Rc::new(data)
}

/// A point must be a prefix of the writes across all volumes, and must be the same wherever and whenever it is read.
pub async fn point(life: &Life, site: &Site, point: &Point) -> Data {
    let data = read(life, site, Some(point.uuid)).await;
    let model = &mut *life.model.borrow_mut();
    if !model.states.contains(&data) {
        violation(&format!(
            "point {} at site {} is no prefix of the writes: {data:?}",
            point.name, site.number
        ));
    }
    let before = model
        .points
        .entry(point.uuid)
        .or_insert_with(|| data.clone());
    if *before != data {
        violation(&format!(
            "point {} at site {} has {data:?}, and had {before:?}",
            point.name, site.number
        ));
    }
    data
}

/// Whether guests would see the volumes. A site serves all of them or none.
pub fn serves(site: &Site) -> bool {
    let open = BTreeSet::from_iter(
        site.volumes()
            .iter()
            .map(|it| it.record().replica.is_none()),
    );
    if open.len() > 1 {
        violation(&format!("site {} serves a part of the group", site.number));
    }
    open.contains(&true)
}

/// Without force, at most one site serves.
pub fn one_serves(life: &Life) {
    if !life.model.borrow().may_be_split
        && life
            .sites
            .borrow()
            .iter()
            .filter(|site| serves(site))
            .count()
            > 1
    {
        violation("both sites serve the group");
    }
}

/// No history lasts as long as the time to keep. So the first point stays, however many follow and whatever the clocks say.
fn keeps_first_point(life: &Life, site: &Site) {
    let group = site.group();
    let first = group
        .points
        .iter()
        .find(|it| it.span.is_some())
        .map(|it| it.uuid);
    let before = std::mem::replace(
        &mut life.model.borrow_mut().sites[site.number].first_point,
        first,
    );
    if before.is_some() && before != first {
        violation(&format!("site {} has deleted its first point", site.number));
    }
}

/// What a site that serves has, once its rollbacks have ended.
async fn cluster(life: &Life, site: &Site) -> Cluster {
    let begun = life.world.time();
    while site.volumes().iter().any(|it| it.is_restoring()) {
        if life.world.time() - begun > HANG {
            violation(&format!("a rollback at site {} never ends", site.number));
        }
        life.world.clock().sleep(Duration::from_millis(50)).await;
    }
    let mut keys = Vec::new();
    for volume in site.volumes() {
        keys.push(must(
            "reading the keys",
            must("finding the keys", volume.private_region())
                .load()
                .await,
        ));
    }
    let domain = site.replicator.services().running.borrow().clone();
    if domain.is_some() != life.plan.has_domain {
        violation(&format!(
            "site {} serves without its fence domain",
            site.number
        ));
    }
    Cluster {
        data: read(life, site, None).await,
        keys,
        fenced: domain
            .iter()
            .flat_map(|it| it.state.fenced.keys().cloned())
            .collect(),
    }
}

/// Whether this is how a forced promotion has to start: with one point or with its own data, and closed to old keys.
async fn is_promoted(
    life: &Life,
    site: &Site,
    found: &Cluster,
    forced: &Forced,
    own: Option<&Data>,
) -> bool {
    let others = MEMBERS
        .iter()
        .filter(|it| life.plan.has_domain && !forced.members.iter().any(|named| named == *it));
    let is_closed = found.keys.iter().all(|keys| {
        keys.registrants
            .keys()
            .all(|nexus| keys.is_recovered(nexus))
    }) && others.eq(&found.fenced);
    let group = site.group();
    is_closed
        && match (&forced.at, group.points.last()) {
            (Some(at), _) => *at == found.data,
            _ if own == Some(&found.data) => true,
            (None, Some(last)) => point(life, site, last).await == found.data,
            (None, None) => false,
        }
}

/// Whether `found` is an offer with the effects of a forced promotion that has crashed at the offering site. That promotion may
/// have closed the keys and fenced the members that it did not name. It cannot have removed a key or a fence.
fn is_half_promoted(found: &Cluster, offer: &Cluster, forced: &Forced) -> bool {
    let mut more = found.fenced.difference(&offer.fenced);
    let mut keys = found.keys.iter().zip(&offer.keys);
    found.data == offer.data
        && found.fenced.is_superset(&offer.fenced)
        && more.all(|member| !forced.members.contains(member))
        && keys.all(|(found, offered)| found.registrants == offered.registrants)
}

/// Follows a change of a site's role, and checks what the site has then. The caller keeps the guest stopped. Returns whether the
/// site serves.
pub async fn role(life: &Life, site: &Site) -> bool {
    keeps_first_point(life, site);
    let (group, known) = (site.group(), life.model.borrow().sites[site.number].clone());
    if !serves(site) {
        if known.served_in.is_some() && !group.role.has_own_data() {
            kept(life, site, &known.acknowledged.data).await;
            let model = &mut life.model.borrow_mut().sites[site.number];
            (model.served_in, model.has_served) = (None, true);
        }
        return false;
    }
    one_serves(life);
    // The document in memory follows the commit a moment later.
    if group.role != SiteRole::Primary || known.served_in == Some(group.epoch) {
        return group.role == SiteRole::Primary;
    }
    let found = cluster(life, site).await;
    let offer = life.model.borrow().sites[1 - site.number]
        .offers
        .get(&group.epoch)
        .cloned();
    let own = known.served_in.map(|_| &known.acknowledged);
    let forced_there = life.model.borrow().sites[1 - site.number].forced.clone();
    let is_offer = |offer: &Cluster| {
        *offer == found
            || forced_there.is_some_and(|forced| is_half_promoted(&found, offer, &forced))
    };
    let is_right = match &known.forced {
        _ if offer.as_ref().is_some_and(is_offer) => {
            life.model.borrow_mut().sites[1 - site.number].handed_over = Some(found.data.clone());
            true
        }
        // A site that serves already only gets a higher epoch. A promotion that has crashed may have closed the keys of an offer.
        Some(forced) => {
            own == Some(&found)
                || offer
                    .as_ref()
                    .is_some_and(|it| (&it.data, &it.fenced) == (&found.data, &found.fenced))
                || is_promoted(life, site, &found, forced, own.map(|it| &it.data)).await
        }
        None => false,
    };
    if !is_right {
        violation(&format!(
            "site {} begins to serve {found:?}; offered was {offer:?}, and forced {:?}",
            site.number, known.forced
        ));
    }
    let model = &mut life.model.borrow_mut().sites[site.number];
    (model.acknowledged, model.served_in, model.forced) = (found, Some(group.epoch), None);
    true
}

/// A site that has become the replica must still have its last data in a snapshot. After a switch, that snapshot is an ordinary
/// recovery point, so a later point may have replaced it before this check.
async fn kept(life: &Life, site: &Site, data: &Data) {
    let follows_switch = |found: &Data| {
        let model = life.model.borrow();
        let mut later = model.states.iter().skip_while(|it| *it != data);
        model.sites[site.number].handed_over.as_ref() == Some(data) && later.any(|it| it == found)
    };
    let record = site.volumes()[0].record();
    let is_complete = |group: &Uuid| {
        site.volumes().iter().all(|volume| {
            volume
                .record()
                .snapshots
                .iter()
                .any(|it| it.group == Some(*group))
        })
    };
    for group in record
        .snapshots
        .iter()
        .rev()
        .filter_map(|it| it.group)
        .filter(is_complete)
    {
        let found = read(life, site, Some(group)).await;
        if found == *data || follows_switch(&found) {
            return;
        }
    }
    violation(&format!(
        "site {} has dropped its own data {data:?}",
        site.number
    ));
}

/// Checks a site on which nothing is running.
pub async fn all(life: &Life, site: &Site) {
    let (is_serving, group) = (role(life, site).await, site.group());
    let acknowledged = life.model.borrow().sites[site.number].acknowledged.clone();
    if is_serving && life.model.borrow().sites[site.number].forced.is_none() {
        let found = cluster(life, site).await;
        if found != acknowledged {
            violation(&format!(
                "site {} has {found:?}, and has acknowledged {acknowledged:?}",
                site.number
            ));
        }
    }
    if group.role == SiteRole::Replica
        && group
            .points
            .last()
            .is_some_and(|last| last.span.as_ref().is_some_and(|it| it.until_ms.is_some()))
    {
        violation("the newest point of a replica may expire");
    }
    let usable = Vec::from_iter(
        group
            .points
            .iter()
            .filter(|it| site.replicator.volumes_at(&group, it).is_some()),
    );
    let is_received = |it: &&Point| {
        let known = &life.model.borrow().sites[site.number];
        it.span.is_some() && known.offers.is_empty() && !known.has_served && group.epoch == 1
    };
    if group
        .points
        .last()
        .filter(is_received)
        .is_some_and(|last| !usable.contains(&last))
    {
        violation("the last point of a replica is incomplete");
    }
    for one in usable
        .last()
        .into_iter()
        .chain(usable.get(life.chance(0..8) as usize))
    {
        point(life, site, one).await;
    }
}
