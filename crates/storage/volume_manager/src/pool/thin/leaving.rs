//! A thin volume with one copy keeps all its data on its old devices until its move has ended.
//!
//! Such a volume consists of several parts: its slabs, and its own copy. An ordinary job copies each part, and guests write to
//! both sides. If each job ended alone, the death of the new disk would take the parts that have moved. So two rules hold:
//!
//! - No part drops its old copy before all parts of the group are copied.
//! - New slabs are made on the old devices, and are then copied like the others.
//!
//! That applies to an evacuation, a replacement, and a relocation with a [source](pool_config::RelocationSource).

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Config, Job, JobKind, QueuedJob, QueuedWork, StoredJob, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::Volume;

use super::groups::{Shape, group_of};
use super::supply::placement_of;
use crate::pool::jobs::{devices_of, is_filled};
use crate::pool::moves::slabs_in;
use crate::pool::stores::lasting_plexes;
use crate::pool::{Feature, Inner, Pool, PoolError};

/// The group of a slab or of a thin volume.
fn group_of_part(record: &VolumeRecord) -> Option<Uuid> {
    match record.is_slab() {
        true => record.store.as_ref().map(|store| store.owner),
        false => record.thin.map(|thin| thin.group),
    }
}

/// The job of a part, if it moves the only copy.
fn move_of_only_copy(record: &VolumeRecord) -> Option<&Job> {
    let job = record.job.as_ref()?;
    (!job.repair && !job.retire.is_empty() && lasting_plexes(record).count() == 1).then_some(job)
}

/// Whether the only copy of a part has still to be copied from `device`.
fn is_uncopied<D: BlockDevice>(part: &Volume<D>, device: Uuid) -> bool {
    let record = part.record();
    let leaves = |kind: JobKind| kind.leaves() == Some(device);
    match move_of_only_copy(&record) {
        // A job that is queued behind this one does not count, because the two could wait for each other.
        Some(job) => leaves(job.kind.clone()) && !is_filled(part, &record, job),
        None => {
            matches!(&record.plexes[..], [only] if only.is_on(device))
                && record.job_kinds().any(leaves)
        }
    }
}

fn slabs_of_group<D: BlockDevice>(pool: &Pool<D>, group: Uuid) -> Vec<Arc<Volume<D>>> {
    let slabs = super::slabs(pool).into_iter();
    slabs
        .filter(|slab| slab.group == group)
        .filter_map(|slab| super::slab(pool, slab.number))
        .collect()
}

/// Whether the job of a slab or of a thin volume must not end yet, because other parts are not copied.
pub fn keeps_old_copy<D: BlockDevice>(pool: &Pool<D>, part: &Volume<D>) -> bool {
    let record = part.record();
    let (Some(group), Some(job)) = (group_of_part(&record), move_of_only_copy(&record)) else {
        return false;
    };
    // The own copies of a volume do not wait for other volumes.
    let members = || {
        let mut volumes = match record.is_slab() {
            true => pool.volumes(),
            false => Vec::new(),
        };
        volumes.retain(|it| group_of_part(&it.record()) == Some(group));
        volumes
    };
    let Some(device) = job.kind.leaves() else {
        let is_kept = |it: &Arc<Volume<D>>| it.record().kept_source().is_some();
        return record.kept_source().is_some() || members().iter().any(is_kept);
    };
    let is_waited_for = |it: &Arc<Volume<D>>| it.fault().is_none() && is_uncopied(it, device);
    let mut old = record.plexes.iter();
    old.any(|plex| job.retire.contains(&plex.uuid) && plex.is_attached())
        && (slabs_of_group(pool, group).iter().any(is_waited_for)
            || members().iter().any(is_waited_for))
}

/// The volume of a group whose relocation keeps its source. That is the named one while it exists.
fn moving_member(config: &Config, group: Uuid) -> Option<&VolumeRecord> {
    let is_named = |it: &&VolumeRecord| {
        let relocation = it.resume.relocation.as_ref();
        relocation.is_some_and(|job| job.named == it.uuid)
    };
    let members = config.volumes.values();
    members
        .filter(|it| group_of(it) == Some(group) && it.kept_source().is_some())
        .max_by_key(is_named)
}

/// The shape of a group's next slab, if the group is leaving its devices. Its placement has those that can still be trusted.
pub(super) fn old_shape<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    group: Uuid,
) -> Result<Option<Shape>, PoolError> {
    let config = inner.config()?;
    let mut shape = match moving_member(config, group).and_then(Shape::of_source) {
        Some(shape) => Shape {
            placement: inner.data_devices(&shape.placement)?,
            ..shape
        },
        None => {
            let left = slabs_in(config, group).find_map(|slab| {
                let part = pool.volume_with(slab.uuid)?;
                let mut devices = slab.job_kinds().filter_map(|kind| kind.leaves());
                devices.find(|device| is_uncopied(&part, *device))
            });
            let left =
                left.filter(|it| inner.is_usable(*it) && pool.may_write(Feature::QueuedJobs));
            let shape = left.and_then(|_| Shape::of_group(config, group));
            let Some(shape) = shape.filter(|it| it.copies == 1) else {
                return Ok(None);
            };
            Shape {
                placement: Vec::from_iter(left),
                ..shape
            }
        }
    };
    let placing = inner.placing()?;
    shape.placement.retain(|it| !placing.is_failing(*it));
    Ok((!shape.placement.is_empty()).then_some(shape))
}

/// Gives a new slab its placement. If it lies on a device that is being emptied, it also gets the job that leaves that device.
pub(in crate::pool) fn prepare_slab<D: BlockDevice>(
    pool: &Pool<D>,
    config: &Config,
    group: Uuid,
    slab: &mut VolumeRecord,
) {
    slab.placement = match moving_member(config, group) {
        Some(member) => member.placement.clone(),
        None => placement_of(config, group),
    };
    for from in devices_of(&slab.plexes) {
        let device = config.devices.get(&from).filter(|it| !it.released);
        let Some(device) = device.filter(|it| it.closed && pool.may_write(Feature::QueuedJobs))
        else {
            continue;
        };
        let mut jobs = slabs_in(config, group).filter_map(|it| it.job.as_ref());
        let alike = jobs.find(|job| job.kind.leaves() == Some(from));
        slab.resume.queue.push(QueuedJob {
            job: StoredJob {
                rate_bytes_per_second: alike.and_then(|job| job.rate_bytes_per_second),
                ..StoredJob::new(fresh_uuid())
            },
            gives_up: device.replaced_by.is_some(),
            work: QueuedWork::Leave {
                from,
                to: device.replaced_by,
            },
            options: None,
        });
    }
}
