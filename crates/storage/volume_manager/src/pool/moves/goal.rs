//! What `migrate` and `add-copy` mean for a thin volume, and the commit that starts its relocation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{
    Config, DeviceRole, MAX_PLEXES, PlexLayout, RelocationGoal, RelocationRecord, ThinRecord,
    VolumeRecord,
};
use pool_model::JobName;
use uuid::Uuid;
use volume::Volume;

use super::error::MoveError;
use super::{
    admission, check_not_converting, is_restricted, kind_of, returning, slabs_in, with_placement,
};
use crate::pool::create::place_plexes;
use crate::pool::jobs::{
    CommandKind, JobError, JobInfo, Migrate, Start, devices_of, draft_migration, request_of,
};
use crate::pool::placement::{Placing, PlexSize};
use crate::pool::stores::wanted_copies;
use crate::pool::thin::slabs_of;
use crate::pool::{Inner, Pool, PoolError};

/// The volumes that may share chunks with the readers of `branch`.
pub fn family_of(config: &Config, branch: u32) -> Vec<&VolumeRecord> {
    let mut roots = BTreeMap::new();
    // A parent has a lower number than its children.
    for record in config.branches.values() {
        let root = record
            .parent
            .and_then(|parent| roots.get(&parent.branch).copied());
        roots.insert(record.number, root.unwrap_or(record.number));
    }
    let is_member = |record: &&VolumeRecord| {
        record
            .thin
            .is_some_and(|thin| roots.get(&thin.branch) == roots.get(&branch))
    };
    config.volumes.values().filter(is_member).collect()
}

/// The devices that have a thin volume's data or its own copies.
pub(super) fn devices_in_use(config: &Config, record: &VolumeRecord) -> BTreeSet<Uuid> {
    let slabs = slabs_of(config, record.branches());
    let slabs = config
        .volumes
        .values()
        .filter(|it| it.is_slab() && slabs.contains(&it.lun));
    devices_of(slabs.chain([record]).flat_map(|it| &it.plexes))
}

/// The placement that keeps a volume on `devices`. A volume that may use any device stays so if no data device is left out.
pub(super) fn restricted_to(
    config: &Config,
    record: &VolumeRecord,
    devices: BTreeSet<Uuid>,
) -> Vec<Uuid> {
    let mut open = config
        .devices
        .values()
        .filter(|it| it.role == DeviceRole::Data && !it.closed);
    match record.placement.is_empty() && open.all(|it| devices.contains(&it.uuid)) {
        true => Vec::new(),
        false => devices.into_iter().collect(),
    }
}

/// The goal of a volume that changes only the number of its copies. It fails if the devices are too few.
pub(super) fn with_copies<D: BlockDevice>(
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    record: &VolumeRecord,
    copies: usize,
    placement: Vec<Uuid>,
) -> Result<RelocationGoal, PoolError> {
    // Its copies are not yet those of its family, so they are nothing to count from.
    if record.queued_copies() > record.plexes.len() {
        return Err(JobError::Busy {
            volume: record.name.clone(),
            job: JobName::AddMirror.to_string(),
        }
        .into());
    }
    let layout = record.plexes.first().map(request_of).unwrap_or_default();
    let plexes = place_plexes(
        placing,
        PlexSize::of(record),
        layout,
        copies,
        &inner.data_devices(&placement)?,
    )?;
    Ok(RelocationGoal {
        copies,
        layout: plexes
            .first()
            .map_or(PlexLayout::Linear, |plex| plex.layout),
        columns: plexes.first().map_or(1, |plex| plex.columns.len()),
        is_temporary: !placement.is_empty() && !is_restricted(inner.config()?, record),
        placement,
        keys_placement: None,
        adds_copy: copies > record.plexes.len(),
    })
}

/// The goal of a migration.
pub(super) fn goal_of<D: BlockDevice>(
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    record: &VolumeRecord,
    request: &Migrate,
) -> Result<RelocationGoal, PoolError> {
    let draft = draft_migration(inner, placing, record, request)?;
    let first = draft.fresh.first().map(|(plex, _)| plex);
    Ok(RelocationGoal {
        copies: draft.fresh.len(),
        layout: first.map_or(PlexLayout::Linear, |plex| plex.layout),
        columns: first.map_or(1, |plex| plex.columns.len()),
        placement: draft.job.placement.clone(),
        is_temporary: !is_restricted(inner.config()?, record),
        keys_placement: Some(draft.job.keys_placement.clone()),
        adds_copy: false,
    })
}

/// Makes a goal. The own copies of the volume are placed only to check the request. They move at the end of the job.
pub(super) fn checked_goal<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
    goal: impl Fn(&Inner<D>, &mut Placing<'_>, &VolumeRecord) -> Result<RelocationGoal, PoolError>,
) -> Result<RelocationGoal, PoolError> {
    let mut placing = inner.placing()?;
    let goal = goal(inner, &mut placing, record);
    placing.finish().freed();
    let goal = goal?;
    let plexes = record.plexes.len() + goal.copies;
    if plexes > MAX_PLEXES {
        return Err(JobError::TooManyPlexes {
            volume: record.name.clone(),
            plexes,
            max: MAX_PLEXES,
        }
        .into());
    }
    Ok(goal)
}

/// Refuses to take a copy from a volume that may share chunks with others, and names them.
pub(super) fn check_is_alone(config: &Config, record: &VolumeRecord) -> Result<(), MoveError> {
    let family = record
        .thin
        .iter()
        .flat_map(|thin| family_of(config, thin.branch));
    let mut others = Vec::from_iter(
        family
            .filter(|it| it.uuid != record.uuid)
            .map(|it| it.name.clone()),
    );
    others.sort();
    match others.is_empty() {
        true => Ok(()),
        false => Err(MoveError::Related {
            volume: record.name.clone(),
            others,
            has_snapshots: !record.snapshots.is_empty(),
        }),
    }
}

/// The goal of a migration or of a new copy. Named devices for a new copy restrict the job to those and to the ones that
/// the volume uses, because its slabs could lie anywhere otherwise.
fn goal_of_command<D: BlockDevice>(
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    record: &VolumeRecord,
    kind: CommandKind,
    request: &Migrate,
) -> Result<RelocationGoal, PoolError> {
    if kind == CommandKind::Migrate {
        return goal_of(inner, placing, record, request);
    }
    let (config, named) = (
        inner.config()?,
        inner.named(&request.to, Some(DeviceRole::Data))?,
    );
    let present = match record.placement.is_empty() {
        true => devices_in_use(config, record),
        false => record.placement.iter().copied().collect(),
    };
    let placement = match named.is_empty() {
        true => record.placement.clone(),
        false => restricted_to(config, record, present.into_iter().chain(named).collect()),
    };
    // Another volume of the family may have more copies, and must keep them.
    let family = record
        .thin
        .iter()
        .flat_map(|thin| family_of(config, thin.branch));
    let copies = family
        .map(wanted_copies)
        .fold(record.plexes.len() + 1, usize::max);
    with_copies(inner, placing, record, copies, placement)
}

/// Begins the migration or the new copy of a thin volume.
pub(in crate::pool) async fn begin_command<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    kind: CommandKind,
    request: &Migrate,
    start: Start,
) -> Result<JobInfo, PoolError> {
    begin_relocation(
        pool,
        volume,
        start,
        request.with_related,
        |inner, placing, record| goal_of_command(inner, placing, record, kind, request),
    )
    .await
}

/// Fails as [`begin_command`] would. It changes nothing.
pub(in crate::pool) fn try_command<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    volume: &Volume<D>,
    kind: CommandKind,
    request: &Migrate,
) -> Result<(), PoolError> {
    plan_relocation(
        pool,
        inner,
        volume,
        Start::New(None),
        request.with_related,
        |inner, placing, record| goal_of_command(inner, placing, record, kind, request),
    )
    .map(drop)
}

/// Gives all volumes of a family the group of a goal, and the job that moves their chunks there, with one commit. The
/// others may lose copies only `with_related`.
pub(super) async fn begin_relocation<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
    start: Start,
    with_related: bool,
    goal: impl Fn(&Inner<D>, &mut Placing<'_>, &VolumeRecord) -> Result<RelocationGoal, PoolError>,
) -> Result<JobInfo, PoolError> {
    volume.check_served()?;
    let present = volume.record().resume.relocation.clone();
    if let Some(returning) = present.filter(RelocationRecord::is_returning) {
        returning::cancel_own_moves(pool, returning.job.uuid).await?;
    }
    let mut inner = pool.settled().await?;
    let (thin, relocation) = plan_relocation(pool, &inner, volume, start, with_related, goal)?;
    let returning = super::job(pool, volume);
    commit_relocation(pool, &mut inner, thin.branch, thin.group, relocation).await?;
    drop(inner);
    if super::lacks_old_copy(pool, &volume.record()) {
        tracing::warn!(
            volume = volume.record().name,
            "there is no room to keep all data on the old devices, so the volume depends on the new ones during its move"
        );
    }
    returning
        .iter()
        .for_each(|job| job.end(job_engine::Outcome::Cancelled));
    super::announce(pool, volume)
}

/// Checks a relocation, and returns what its commit stores.
fn plan_relocation<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    volume: &Volume<D>,
    start: Start,
    with_related: bool,
    goal: impl Fn(&Inner<D>, &mut Placing<'_>, &VolumeRecord) -> Result<RelocationGoal, PoolError>,
) -> Result<(ThinRecord, Option<RelocationRecord>), PoolError> {
    let (config, name) = (inner.config()?, volume.record().name.clone());
    let record = config.volumes.get(&volume.uuid());
    let mut record = record
        .cloned()
        .ok_or_else(|| PoolError::NoSuchVolume { name: name.clone() })?;
    let thin = record.thin.ok_or_else(|| JobError::Changed {
        volume: name.clone(),
    })?;
    if config.pool.reclaim_held {
        return Err(MoveError::ReclaimHeld.into());
    }
    let family = family_of(config, thin.branch);
    for member in &family {
        check_not_converting(member)?;
        if let Some(member) = pool.volume_with(member.uuid) {
            super::check_not_stopped(pool, &member)?;
        }
        // Chunks that return after a cancellation may as well go to the new goal.
        let relocation = member
            .resume
            .relocation
            .as_ref()
            .filter(|it| !it.is_returning());
        if let Some(job) = relocation
            .map(|_| kind_of(member))
            .or(member.job.as_ref().map(JobName::from))
        {
            return Err(JobError::Busy {
                volume: member.name.clone(),
                job: job.to_string(),
            }
            .into());
        }
    }
    let goal = checked_goal(inner, &record, goal)?;
    let loses_copies =
        |it: &&VolumeRecord| it.uuid != record.uuid && wanted_copies(it) > goal.copies;
    if !with_related && family.iter().any(loses_copies) {
        check_is_alone(config, &record)?;
    }
    record.resume.relocation = Some(RelocationRecord {
        job: start.stored(&record)?,
        named: record.uuid,
        goal: Some(goal),
        previous_group: Some(thin.group),
        source: None,
    });
    let group = admission::admit_relocation(pool, inner, &mut record, thin)?;
    Ok((ThinRecord { group, ..thin }, record.resume.relocation))
}

/// Sets the group and the relocation of all volumes of a family. A temporary placement ends with the relocation.
pub(super) async fn commit_relocation<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &mut Inner<D>,
    branch: u32,
    group: Uuid,
    relocation: Option<RelocationRecord>,
) -> Result<(), PoolError> {
    let (mut edits, mut of_slabs) = (Vec::new(), None);
    for volume in family_of(inner.config()?, branch)
        .into_iter()
        .filter_map(|it| pool.volume_with(it.uuid))
    {
        edits.push(pool.edit(inner, &volume, |record| {
            debug_assert!(record.resume.conversion.is_none(), "{record:?}");
            record.thin.iter_mut().for_each(|thin| thin.group = group);
            if relocation.is_none() && record.relocation_goal().is_some_and(|it| it.is_temporary) {
                record.placement.clear();
                record.job.iter_mut().for_each(|job| job.placement.clear());
                of_slabs = Some(Vec::new());
            }
            let ending = record.resume.relocation.as_ref();
            if relocation.is_none() && ending.is_some_and(|it| it.source.is_some()) {
                of_slabs = Some(record.lasting_placement().to_vec());
            }
            record.resume.relocation.clone_from(&relocation);
            let begun = relocation.as_ref().map(|it| it.job.uuid);
            record.resume.queue.retain(|it| Some(it.job.uuid) != begun);
            Ok(())
        })?);
    }
    if let Some(placement) = of_slabs {
        let slabs = Vec::from_iter(slabs_in(inner.config()?, group).map(|it| it.uuid));
        edits.extend(with_placement(pool, inner, &slabs, &placement)?);
    }
    pool.commit(inner, edits, Vec::new()).await
}
