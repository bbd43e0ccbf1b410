//! `remove-copy` of a thin volume. A relocation moves the chunks of its family to slabs that have one copy less.
//!
//! If the pool has no room for that, one commit drops a copy of the slabs and of the volumes. That needs slabs which no other
//! family uses. It is only the second choice, because a mirrored slab of 0.2.0 stores its table only once.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use block::join::{boxed, join_all};
use pool_config::{Config, Plex, VolumeRecord};
use uuid::Uuid;
use volume::Volume;

use super::error::MoveError;
use super::goal::{self, check_is_alone, devices_in_use, family_of, restricted_to, with_copies};
use crate::pool::integrity::{self, Dropping};
use crate::pool::jobs::{CopyRemoval, JobError, Start, WhichPlex, devices_by_name, devices_of};
use crate::pool::keeper::stale_in;
use crate::pool::thin::{self, reading, slabs_of};
use crate::pool::{Pool, PoolError};

/// The devices for the remaining copies of a volume; empty for any.
fn placement_without(
    config: &Config,
    record: &VolumeRecord,
    which: &WhichPlex,
) -> Result<Vec<Uuid>, PoolError> {
    let (volume, mut present) = (record.name.clone(), devices_in_use(config, record));
    let (leaving, which) = match which {
        WhichPlex::Any => (Some(BTreeSet::new()), String::new()),
        WhichPlex::Position(at) => (
            record.plexes.get(*at).map(|plex| devices_of([plex])),
            at.to_string(),
        ),
        WhichPlex::On(name) => {
            let found = config.devices.values().find(|it| it.name == *name);
            let uuid = found
                .ok_or_else(|| PoolError::NoSuchDevice { name: name.clone() })?
                .uuid;
            (
                present.contains(&uuid).then(|| [uuid].into()),
                format!("on device {name}"),
            )
        }
    };
    let Some(leaving) = leaving else {
        return Err(JobError::NoSuchPlex { volume, which }.into());
    };
    if record.plexes.len() == 1 {
        return Err(JobError::LastCopy {
            volume,
            what: "that copy".into(),
            ranges: "everything".into(),
            advice: "add another copy first, or delete the volume",
        }
        .into());
    }
    present.extend(&record.placement);
    Ok(match leaving.is_empty() {
        true => record.placement.clone(),
        false => restricted_to(config, record, &present - &leaving),
    })
}

/// The family of a volume and its slabs. It fails with a reason if other volumes use those slabs.
pub fn own_parts(config: &Config, volume: Uuid) -> Result<Vec<&VolumeRecord>, String> {
    let thin = config.volumes.get(&volume).and_then(|it| it.thin);
    let thin = thin.ok_or("it has changed meanwhile")?;
    let mut parts = family_of(config, thin.branch);
    let read = slabs_of(config, parts.iter().flat_map(|it| it.branches()));
    let (family, readers) = (
        BTreeSet::from_iter(parts.iter().map(|it| it.uuid)),
        reading(config, &read),
    );
    for other in config
        .volumes
        .values()
        .filter(|it| !family.contains(&it.uuid))
    {
        if other.is_slab() {
            let is_of_group = other
                .store
                .as_ref()
                .is_some_and(|it| it.owner == thin.group);
            parts.extend((is_of_group || read.contains(&other.lun)).then_some(other));
        } else if other
            .written_branch()
            .is_some_and(|it| it.group == thin.group)
            || other.branches().any(|it| readers.contains(&it))
        {
            return Err(format!("volume {} uses the same slabs", other.name));
        }
    }
    Ok(parts)
}

/// The family of a volume and its slabs, by their identities. The error says why they cannot lose a copy in place.
fn parts_of(config: &Config, volume: Uuid) -> Result<Vec<&VolumeRecord>, String> {
    let mut parts = own_parts(config, volume)?;
    if let Some(busy) = parts
        .iter()
        .find(|it| it.job.is_some() || it.thin_job().is_some())
    {
        return Err(format!("{} has a job", busy.name));
    }
    parts.sort_by_key(|it| it.uuid);
    Ok(parts)
}

/// The plexes of a volume or a slab that `placement` allows. Complete ones come first, and then those that lie near `device`.
pub fn by_preference<D: BlockDevice>(
    config: &Config,
    part: &Volume<D>,
    placement: &[Uuid],
    device: Option<Uuid>,
) -> Vec<Plex> {
    let (record, server_of) = (part.record(), |device: Uuid| {
        config.devices.get(&device).map(|it| &it.computer)
    });
    let mut plexes = record.plexes.clone();
    plexes.retain(|plex| {
        placement.is_empty() || plex.extents().all(|it| placement.contains(&it.device))
    });
    plexes.sort_by_key(|plex| {
        (
            !plex.is_attached() || !stale_in(part, &record, plex.uuid).is_empty(),
            device.is_some_and(|it| server_of(it) != server_of(plex.log.device)),
            device.is_some_and(|it| !plex.is_on(it)),
        )
    });
    plexes
}

/// `remove_mirror` for a thin volume.
pub(in crate::pool) async fn remove_copy<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    which: &WhichPlex,
    with_related: bool,
) -> Result<CopyRemoval, PoolError> {
    // A relocation would wait for the detached copy that it is to remove.
    for slab in thin::slabs_read_by(pool, &volume.record()) {
        let awaited = boxed(integrity::awaited_damage(pool, &slab)).await?;
        if !awaited.is_empty() {
            return match boxed(drop_copy(pool, volume, which, with_related)).await {
                Err(PoolError::Move(MoveError::NoRoomToRemove { .. })) => {
                    Err(integrity::awaits_copy(
                        pool,
                        volume::damage::absent_copies(&slab.record()),
                        &awaited,
                    ))
                }
                dropped => dropped,
            };
        }
    }
    let begun = goal::begin_relocation(
        pool,
        volume,
        Start::New(None),
        with_related,
        |inner, placing, record| {
            let placement = placement_without(inner.config()?, record, which)?;
            with_copies(inner, placing, record, record.plexes.len() - 1, placement)
        },
    );
    match boxed(begun).await {
        Err(PoolError::NoSpace { .. }) => boxed(drop_copy(pool, volume, which, with_related)).await,
        begun => begun.map(|job| CopyRemoval::Begun(Box::new(job))),
    }
}

/// Drops a copy of each volume of a family and of each of its slabs, with one commit.
async fn drop_copy<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    which: &WhichPlex,
    with_related: bool,
) -> Result<CopyRemoval, PoolError> {
    let name = volume.record().name.clone();
    let refusal = |why| MoveError::NoRoomToRemove {
        volume: name.clone(),
        why,
    };
    let changed = || refusal("it has changed meanwhile".into());
    let inner = pool.settled().await?;
    if !with_related {
        check_is_alone(inner.config()?, &volume.record())?;
    }
    let found = parts_of(inner.config()?, volume.uuid()).map_err(refusal)?;
    let parts = Vec::from_iter(found.into_iter().filter_map(|it| pool.volume_with(it.uuid)));
    let (config, record) = (inner.config()?, volume.record());
    let (placement, copies) = (
        placement_without(config, &record, which)?,
        record.plexes.len() - 1,
    );
    let near = by_preference(config, volume, &placement, None)
        .first()
        .map(|plex| plex.log.device);
    let planned = Vec::from_iter(parts.iter().map(|it| it.record().plexes.clone()));
    let mut going: Vec<Vec<Uuid>> = Vec::new();
    for part in &parts {
        let (mut kept, record) = (by_preference(config, part, &placement, near), part.record());
        if kept.len() < copies.min(record.plexes.len()) {
            return Err(refusal(format!(
                "{} has too few copies on the other devices",
                record.name
            ))
            .into());
        }
        kept.truncate(copies);
        going.push(
            record
                .plexes
                .iter()
                .filter(|it| !kept.contains(it))
                .map(|it| it.uuid)
                .collect(),
        );
    }
    drop(inner);
    let (mut rescued, mut locked) = (Vec::new(), Vec::new());
    for (part, going) in parts.iter().zip(&going) {
        rescued.push(boxed(integrity::rescue(pool, part, going, &[], Dropping::Removed)).await?);
    }
    for part in &parts {
        locked.push(pool.change_plexes(part).await);
    }
    // Together, because no slab can detach a failed copy meanwhile.
    let probes = locked.iter().zip(&going);
    let probes = probes.map(|(part, going)| boxed(part.check_others_answer(going, "that copy")));
    join_all(probes).await.into_iter().try_for_each(|it| it)?;

    let mut inner = pool.settled().await?;
    let config = inner.config()?;
    let now = parts_of(config, volume.uuid()).map_err(refusal)?;
    if !now
        .iter()
        .map(|it| it.uuid)
        .eq(parts.iter().map(|it| it.uuid()))
        || parts
            .iter()
            .zip(&planned)
            .any(|(part, plexes)| part.record().plexes != *plexes)
    {
        return Err(changed().into());
    }
    let (mut edits, mut removed) = (Vec::new(), Vec::new());
    for (part, going) in parts.iter().zip(&going) {
        edits.push(pool.edit(&inner, part, |record| {
            if !record.is_slab() && !going.is_empty() {
                let gone = record.plexes.iter().filter(|it| going.contains(&it.uuid));
                removed.push((record.name.clone(), devices_by_name(&config.devices, gone)));
            }
            record.plexes.retain(|it| !going.contains(&it.uuid));
            if super::is_restricted(config, &volume.record()) {
                record.placement.clone_from(&placement);
            }
            Ok(())
        })?);
    }
    pool.commit(&mut inner, edits, Vec::new()).await?;
    for rescued in rescued {
        integrity::note_dropped(pool, rescued);
    }
    removed.sort();
    Ok(CopyRemoval::Done(removed))
}
