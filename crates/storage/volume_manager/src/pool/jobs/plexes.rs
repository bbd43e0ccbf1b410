//! Adding, moving and removing copies of one volume.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Config, DeviceRole, Job, JobKind, KeysReplica, Plex, PlexLayout, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::regions::Regions;

use super::command::{self, CommandKind, Start};
use super::error::JobError;
use super::progress::{JobInfo, devices_by_name};
use super::start::Draft;
use super::{Migrate, WhichPlex};
use crate::pool::change::PlexesChange;
use crate::pool::create::{place_plexes, twice};
use crate::pool::integrity::{self, Dropping};
use crate::pool::keeper::region_count;
use crate::pool::moves::{self, check_not_converting};
use crate::pool::placement::{Placing, PlexRequest, PlexSize, keys_wanted, keys_wanted_after};
use crate::pool::stores::wanted_copies;
use crate::pool::thin::servers::in_own_servers;
use crate::pool::{Inner, LayoutRequest, Pool, PoolError, block_checksums};

/// The layout of a plex as a request.
pub(in crate::pool) fn request_of(plex: &Plex) -> LayoutRequest {
    match plex.layout {
        PlexLayout::Linear => LayoutRequest::Linear,
        PlexLayout::Striped { stripe_unit_bytes } => LayoutRequest::Striped {
            columns: Some(plex.columns.len()),
            stripe_unit_bytes: Some(stripe_unit_bytes),
        },
    }
}

/// Devices of plexes.
pub(in crate::pool) fn devices_of<'a>(
    plexes: impl IntoIterator<Item = &'a Plex>,
) -> BTreeSet<Uuid> {
    plexes
        .into_iter()
        .flat_map(|plex| plex.extents().map(|extent| extent.device))
        .collect()
}

/// What a request to remove a copy has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyRemoval {
    /// The copy is gone. Each volume that has lost one is listed with the devices that it was on.
    Done(Vec<(String, Vec<String>)>),
    /// This job has begun to move the data to fewer copies. It records its own events.
    Begun(Box<JobInfo>),
}

/// An empty job.
pub(in crate::pool) fn new_job(kind: JobKind, record: &VolumeRecord, rate: Option<u64>) -> Job {
    Job {
        uuid: fresh_uuid(),
        kind,
        fresh: Vec::new(),
        retire: Vec::new(),
        keys_fresh: Vec::new(),
        keys_retire: Vec::new(),
        rate_bytes_per_second: rate,
        paused: false,
        repair: false,
        gives_up: false,
        placement: record.placement.clone(),
        keys_placement: record.keys_placement.clone(),
    }
}

/// Adds a copy to a volume, on the named devices or on any that no other copy is on. A thin volume gets it together with all
/// that share its chunks. Returns when the job is durable.
///
/// # Errors
/// [`PoolError`]; the volume is as before then.
pub async fn add_mirror<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    on: &[String],
    rate: Option<u64>,
) -> Result<JobInfo, PoolError> {
    command::begin_command(
        pool,
        volume,
        CommandKind::AddCopy,
        &Migrate::onto(on, rate),
        Start::New(rate),
    )
    .await
}

/// Adds a plex to a volume or a slab. A thin volume's chunks stay where they are, because its slabs get their own plexes.
///
/// # Errors
/// [`PoolError`]; the volume is as before then.
pub async fn add_plex<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    on: &[String],
    rate: Option<u64>,
) -> Result<JobInfo, PoolError> {
    command::begin_command(
        pool,
        volume,
        CommandKind::AddPlex,
        &Migrate::onto(on, rate),
        Start::New(rate),
    )
    .await
}

/// Moves a volume to other devices or to another layout, its keys too. A thin volume moves together with all that share its
/// chunks. Returns when the job is durable.
///
/// # Errors
/// [`PoolError`]; the volume is as before then.
pub async fn migrate<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    request: Migrate,
) -> Result<JobInfo, PoolError> {
    command::begin_command(
        pool,
        volume,
        CommandKind::Migrate,
        &request,
        Start::New(request.rate),
    )
    .await
}

/// [`remove_mirror_with`], if no other volume loses a copy.
///
/// # Errors
/// Those of [`remove_mirror_with`].
pub async fn remove_mirror<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    which: WhichPlex,
) -> Result<CopyRemoval, PoolError> {
    remove_mirror_with(pool, volume, which, false).await
}

/// Removes a copy of a volume. For a thin volume that is usually a job. All that share its chunks lose a copy too, which is
/// refused without `with_related`.
///
/// # Errors
/// [`JobError::LastCopy`] when it holds the only valid copy of some data, [`JobError::Busy`] while a job involves it, and
/// [`VolumeError::NotServed`](crate::VolumeError::NotServed) when the state of the other copies is unknown. The volume is
/// unchanged then.
pub async fn remove_mirror_with<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    which: WhichPlex,
    with_related: bool,
) -> Result<CopyRemoval, PoolError> {
    let found = pool.volume(volume)?;
    check_not_converting(&found.record())?;
    if found.record().thin.is_some() {
        return Box::pin(moves::remove_copy(pool, &found, &which, with_related)).await;
    }
    let devices = remove_plex(pool, volume, which).await?;
    Ok(CopyRemoval::Done(vec![(volume.to_owned(), devices)]))
}

/// Removes a plex of a volume or a slab, and returns its devices. A thin volume's chunks stay where they are.
pub async fn remove_plex<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    which: WhichPlex,
) -> Result<Vec<String>, PoolError> {
    let forget = |record: &mut VolumeRecord| record.resume.remembered_copies = 0;
    remove_plex_and(pool, volume, which, forget).await
}

/// The same, and changes the record with the same commit. `also` sees it with that plex.
pub(in crate::pool) async fn remove_plex_and<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &str,
    which: WhichPlex,
    also: fn(&mut VolumeRecord),
) -> Result<Vec<String>, PoolError> {
    let found = pool.volume(volume)?;
    let (plexes, plex, rescued) = loop {
        // The lock is not kept, because the keeper must be able to detach a plex during the verification.
        let plex = removable(pool, &pool.change_plexes(&found).await, &which).await?;
        let rescued = Box::pin(integrity::rescue(
            pool,
            &found,
            &[plex.uuid],
            &[],
            Dropping::Removed,
        ))
        .await?;
        if plex.is_attached() {
            block_checksums::complete_briefly(pool, &found).await;
        }
        let plexes = pool.change_plexes(&found).await;
        if removable(pool, &plexes, &which).await?.uuid == plex.uuid
            && rescued.holds_for(&found.record())
        {
            break (plexes, plex, rescued);
        }
    };
    plexes
        .commit(|record| {
            also(record);
            record.plexes.retain(|p| p.uuid != plex.uuid);
            Ok(())
        })
        .await?;
    integrity::note_dropped(pool, rescued);
    Ok(devices_by_name(&pool.device_view().await.records, [&plex]))
}

/// The plex that `which` names, if the volume can do without it.
async fn removable<D: BlockDevice>(
    pool: &Pool<D>,
    plexes: &PlexesChange<'_, D>,
    which: &WhichPlex,
) -> Result<Plex, PoolError> {
    let snapshot = pool.device_view().await;
    let record = plexes.record();
    let volume = record.name.as_str();
    let wanted = match which {
        WhichPlex::Any => record
            .plexes
            .iter()
            .find(|plex| !plex.is_attached())
            .or(record.plexes.last()),
        WhichPlex::Position(at) => record.plexes.get(*at),
        WhichPlex::On(name) => {
            let device = snapshot.records.values().find(|d| d.name == *name);
            let device = device.ok_or_else(|| PoolError::NoSuchDevice { name: name.clone() })?;
            record.plexes.iter().find(|plex| plex.is_on(device.uuid))
        }
    };
    let plex = wanted.cloned().ok_or_else(|| JobError::NoSuchPlex {
        volume: volume.into(),
        which: match which {
            WhichPlex::Any => "at all".into(),
            WhichPlex::Position(at) => format!("{at}"),
            WhichPlex::On(name) => format!("on device {name}"),
        },
    })?;
    if let Some(job) = &record.job {
        return Err(JobError::Busy {
            volume: volume.into(),
            job: pool_model::JobName::from(job).to_string(),
        }
        .into());
    }
    if record.plexes.iter().filter(|p| p.is_attached()).count() == 1 && plex.is_attached() {
        return Err(JobError::LastCopy {
            volume: volume.into(),
            what: "that copy".into(),
            ranges: "everything".into(),
            advice: match record.plexes.len() {
                1 => "add another copy first, or delete the volume",
                _ => "bring the other copies back first",
            },
        }
        .into());
    }
    plexes
        .check_others_answer(&[plex.uuid], "that copy")
        .await?;
    Ok(plex)
}

/// A job that adds a plex, on the named devices or on any that the volume may use.
pub(super) fn draft_copy<D: BlockDevice>(
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    record: &VolumeRecord,
    on: &[String],
    rate: Option<u64>,
) -> Result<Draft, PoolError> {
    let mut job = new_job(JobKind::AddMirror, record, rate);
    let allowed = if on.is_empty() {
        inner.data_devices(&record.placement)?
    } else {
        let named = inner.named(on, Some(DeviceRole::Data))?;
        if !job.placement.is_empty() {
            job.placement.extend(&named);
            job.placement.sort_unstable();
            job.placement.dedup();
        }
        named
    };
    let layout = record.plexes.first().map(request_of).unwrap_or_default();
    let request = PlexRequest {
        size: PlexSize::of(record),
        layout,
        on: &allowed,
        avoid: &devices_of(&record.plexes),
    };
    let plex = match placing.plex(&request) {
        // The other server, or the devices that have returned, may be too few for the columns of the stripe.
        Err(PoolError::TooFewDevices { .. })
            if placing.computers.separates_copies() || record.queued_copies() > 0 =>
        {
            placing.plex(&PlexRequest {
                layout: LayoutRequest::Linear,
                ..request
            })?
        }
        placed => placed?,
    };
    Ok(Draft {
        fresh: vec![(plex, Regions::new(region_count(record), true))],
        keys: Vec::new(),
        job,
    })
}

/// Refuses a volume that is being converted, or has become thin since the command looked at it.
pub(super) fn check_is_thick(record: &VolumeRecord) -> Result<(), PoolError> {
    check_not_converting(record)?;
    match record.thin {
        Some(_) => Err(JobError::Changed {
            volume: record.name.clone(),
        }
        .into()),
        None => Ok(()),
    }
}

/// A job that replaces all plexes of a volume by new ones on the devices `on`, and gives it another placement.
pub(in crate::pool) fn draft_new_plexes(
    placing: &mut Placing<'_>,
    record: &VolumeRecord,
    layout: LayoutRequest,
    copies: usize,
    on: &[Uuid],
    placement: Vec<Uuid>,
) -> Result<Draft, PoolError> {
    // The own copies of a thin volume go to the servers of its slabs, if they fit there.
    let beside = record
        .thin
        .map(|thin| in_own_servers(placing.config, thin.group, copies, on));
    let mut place = |on: &[Uuid]| {
        placing.together(|it| place_plexes(it, PlexSize::of(record), layout, copies, on))
    };
    let plexes = match beside.map(|on| place(&on)) {
        Some(Ok(plexes)) => plexes,
        _ => place(on)?,
    };
    let stale = || Regions::new(region_count(record), true);
    Ok(Draft {
        fresh: plexes.into_iter().map(|plex| (plex, stale())).collect(),
        keys: Vec::new(),
        job: Job {
            retire: record.plexes.iter().map(|plex| plex.uuid).collect(),
            placement,
            ..new_job(JobKind::Migrate, record, None)
        },
    })
}

/// A job that moves the plexes and the keys of a volume.
pub(in crate::pool) fn draft_migration<D: BlockDevice>(
    inner: &Inner<D>,
    placing: &mut Placing<'_>,
    record: &VolumeRecord,
    request: &Migrate,
) -> Result<Draft, PoolError> {
    let to = inner.named(&request.to, Some(DeviceRole::Data))?;
    if to.is_empty() {
        let what = "no device to migrate to was named".into();
        return Err(JobError::Nothing { what }.into());
    }
    let layout = request
        .layout
        .or_else(|| record.plexes.first().map(request_of))
        .unwrap_or_default();
    let mirrors = request.mirrors.unwrap_or(wanted_copies(record)).max(1);
    let Draft { fresh, mut job, .. } =
        draft_new_plexes(placing, record, layout, mirrors, &to, to.clone())?;
    job.rate_bytes_per_second = request.rate;
    placing.computers.check_named_keys(&request.keys_to)?;
    job.keys_placement = inner.named(&request.keys_to, None)?;
    if job.keys_placement.len() < request.keys_to.len() {
        let name = twice(&request.keys_to);
        return Err(PoolError::KeysTwice { name });
    }
    keys_wanted(job.keys_placement.len())?;
    let others = keys_beside(inner, record, &to)?;
    let keys = move_keys(placing, record, &others, &mut job)?;
    let after = record.keys.len() + keys.len() - job.keys_retire.len();
    placing.computers.check_keys(mirrors, after)?;
    Ok(Draft { fresh, keys, job })
}

/// The one job that was started.
pub(super) fn first(infos: Vec<JobInfo>, volume: &str) -> Result<JobInfo, PoolError> {
    infos.into_iter().next().ok_or_else(|| {
        let volume = volume.into();
        JobError::NoJob { volume }.into()
    })
}

/// The devices for the keys of a volume that moves to `to`, in order: those devices, tiebreakers, other devices without its
/// data, and last the devices that it leaves. Those are included because the keeper would add missing copies there anyway.
fn keys_beside<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
    to: &[Uuid],
) -> Result<Vec<Uuid>, PoolError> {
    // A copy stays where one already is, if it can.
    let has = |device: &Uuid| record.keys.iter().any(|keys| keys.extent.device == *device);
    let config: &Config = inner.config()?;
    let leaving = devices_of(&record.plexes);
    let rank = |device: &Uuid| {
        if to.contains(device) {
            0
        } else if config
            .devices
            .get(device)
            .is_some_and(|record| record.role == DeviceRole::Witness)
        {
            1
        } else if leaving.contains(device) {
            3
        } else {
            2
        }
    };
    let mut devices = inner.keys_devices_and(&[], to, to)?;
    devices.sort_by_key(|device| (rank(device), !has(device)));
    Ok(devices)
}

/// Places the replicas on the devices that the job names, and then on `others`. Existing replicas on the chosen devices stay,
/// and the job retires the rest. Returns the new ones.
fn move_keys(
    placing: &mut Placing<'_>,
    record: &VolumeRecord,
    others: &[Uuid],
    job: &mut Job,
) -> Result<Vec<KeysReplica>, PoolError> {
    let wanted = keys_wanted_after(record, job);
    let keys = placing.all_keys(&record.keys, &job.keys_placement, others, wanted)?;
    if let [last] = keys[..]
        && record.keys.len() > 2
        && !placing.has_room_for_keys(last.extent.device)?
    {
        // Without it, the keys would depend on a device that they are leaving.
        let what = "a temporary second copy of the keys";
        return Err(placing.no_space(
            what,
            private_region::MIN_REGION_BYTES,
            &[last.extent.device],
        ));
    }
    let (stay, fresh): (Vec<KeysReplica>, Vec<KeysReplica>) = keys
        .into_iter()
        .partition(|keys| record.keys.contains(keys));
    let gone = record.keys.iter().filter(|keys| !stay.contains(keys));
    job.keys_retire = gone.map(|keys| keys.uuid).collect();
    Ok(fresh)
}
