//! An operator accepts the older data of a volume.
//!
//! The volume continues with exactly one plex. Plexes that were reverted to different moments may differ anywhere, and their
//! region logs do not say where, so all others become wholly stale. The log of the chosen plex is formatted first, and one
//! commit follows. After a crash between the two the volume still waits. Checksums are given up before both.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Change, Plex, PlexState, RolledBack, VolumeRecord};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;
use volume::regions::RegionTracker;
use volume::regions::complete::Complete;

use super::Handles;
use crate::pool::jobs::JobError;
use crate::pool::open::map_of;
use crate::pool::recover_pool::trust_only;
use crate::pool::{Inner, Pool, PoolError, thin};

/// Why the other plexes are detached.
const REASON: &str = "an operator accepted the older data of another copy";

impl<D: BlockDevice> Pool<D> {
    /// Accepts the data of a volume that is not served because a disk was reverted. It continues with the plex on device
    /// `believe`, or else with one that was complete. Returns the reopened volume, which still has a fault if its keys are
    /// doubtful. The reverted slabs of a thin volume are accepted with it, and the other volumes that read them wait afterwards.
    ///
    /// # Errors
    /// [`JobError::Nothing`], [`JobError::NoCopyToAccept`], [`JobError::NoSuchPlex`]; the volume still waits then.
    pub async fn volume_accept_rollback(
        &self,
        name: &str,
        believe: Option<&str>,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        let volume = self.volume(name)?;
        if volume.key().is_slab() {
            return Err(thin::is_slab_error(self, volume.lun()));
        }
        let has_accepted = thin::accept_reverted_slabs(self, &volume, believe).await?;
        let volume = self.volume(name)?;
        match (
            volume.record().rolled_back.is_some(),
            thin::trouble(self, &volume),
        ) {
            // Only its snapshots have read those slabs.
            (false, _) if has_accepted => Ok(volume),
            (false, Some(trouble)) => {
                let what = format!("{}; {}", trouble.reason, trouble.advice);
                Err(JobError::Undecided { what }.into())
            }
            _ => self.accept_copy(name, believe).await,
        }
    }

    /// Fails as [`Pool::accept_copy`] would for a slab, and changes nothing. Errors speak of the thin volume `name`.
    pub(in crate::pool) async fn check_acceptable(
        &self,
        slab: &Volume<D>,
        name: &str,
        believe: Option<&str>,
    ) -> Result<(), PoolError> {
        let (inner, record) = (self.settled().await?, slab.record());
        let hold = record.rolled_back.clone().unwrap_or_default();
        choose_plex(&inner, &record, &hold, name, believe)
            .await
            .map(drop)
    }

    /// Accepts the older data in the own copies of a volume or a store.
    pub(in crate::pool) async fn accept_copy(
        &self,
        name: &str,
        believe: Option<&str>,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        let mut inner = self.settled().await?;
        let volume = self.volume(name)?;
        self.contradictions.load().check(volume.uuid())?;
        let mut record = VolumeRecord::clone(&volume.record());
        let Some(hold) = record.rolled_back.take() else {
            let what = format!("volume {name} has no older data that waits to be accepted");
            if record.zeroing().is_some() && volume.origin().stall().is_some() {
                let what = format!("{what}; if the map of its zeroed chunks is lost, give --zero");
                return Err(JobError::Undecided { what }.into());
            }
            return Err(JobError::Nothing { what }.into());
        };
        record.distrust_stores_for(&hold);
        if record.plexes.len() > 1 {
            record.forget_zeroed_chunks();
        }
        let chosen = choose_plex(&inner, &record, &hold, name, believe).await?;
        if record.has_checksum_areas() {
            // Before the log is formatted, because only the log knows where the checksums are in doubt.
            let edit = self.edit(&inner, &volume, |waiting| {
                waiting.forget_checksums();
                Ok(())
            })?;
            self.commit(&mut inner, vec![edit], Vec::new()).await?;
            record.forget_checksums();
        }
        let mut devices = Vec::new();
        for plex in &mut record.plexes {
            if plex.uuid == chosen {
                plex.state = PlexState::Attached;
                let all = inner.config()?.devices.values();
                devices.extend(all.filter(|d| plex.is_on(d.uuid)).map(|d| d.name.clone()));
            } else {
                let reason = REASON.into();
                plex.state = PlexState::Detached { reason };
            }
        }
        let map = map_of(&record)?;
        RegionTracker::create_if_needed(&record, &map, &usable_devices(&inner)).await?;
        trust_only(&mut record, &[chosen], REASON);
        inner
            .commit(vec![Change::Volume(Box::new(record.clone()))])
            .await?;
        thin::follow(self, inner.config()?);
        devices.sort();
        self.keeper.record_event(PoolEvent::RollbackAccepted {
            volume: name.into(),
            devices,
        });
        self.keeper.forget_troubles(record.uuid);
        self.open_in_place(&mut inner, record).await
    }
}

fn usable_devices<D: BlockDevice>(inner: &Inner<D>) -> Handles<D> {
    let mut usable = inner.devices.clone();
    usable.retain(|device, _| inner.is_usable(*device));
    usable
}

/// The plex that a volume continues with. Errors call the volume `name`.
async fn choose_plex<D: BlockDevice>(
    inner: &Inner<D>,
    record: &VolumeRecord,
    hold: &RolledBack,
    name: &str,
    believe: Option<&str>,
) -> Result<Uuid, PoolError> {
    let devices = &inner.config()?.devices;
    if let Some(believe) = believe {
        let device = devices.values().find(|device| device.name == believe);
        let device = device.ok_or_else(|| PoolError::NoSuchDevice {
            name: believe.into(),
        })?;
        let on_it = record.plexes.iter().filter(|plex| plex.is_on(device.uuid));
        match on_it.min_by_key(|plex| is_fresh(record, plex)) {
            Some(plex) => {
                plex.extents()
                    .try_for_each(|extent| inner.check_usable(extent.device))?;
                return Ok(plex.uuid);
            }
            // The parts of a thin volume need not all be on the same devices.
            None if record.thin.is_some() || record.is_slab() => {}
            None => {
                let (volume, which) = (name.into(), format!("on device {believe}"));
                return Err(JobError::NoSuchPlex { volume, which }.into());
            }
        }
    }
    let complete = complete_plex(record, hold, &usable_devices(inner)).await?;
    let complete = complete.ok_or_else(|| JobError::NoCopyToAccept {
        volume: name.into(),
    })?;
    let Some((older, other)) = may_be_newer(record, hold, complete) else {
        return Ok(complete);
    };
    let name_of = |device| devices.get(&device).ok_or(PoolError::NoDevice);
    Err(JobError::CopyMayBeNewer {
        volume: name.into(),
        older: name_of(older)?.name.clone(),
        other: name_of(other)?.name.clone(),
    }
    .into())
}

/// Whether a job is still filling the plex.
fn is_fresh(record: &VolumeRecord, plex: &Plex) -> bool {
    let job = record.job.as_ref();
    job.is_some_and(|job| job.fresh.contains(&plex.uuid))
}

/// If `chosen` was reverted and another plex was not, returns a device of each.
fn may_be_newer(record: &VolumeRecord, hold: &RolledBack, chosen: Uuid) -> Option<(Uuid, Uuid)> {
    let went_back = |plex: &Plex| hold.devices.iter().copied().find(|at| plex.is_on(*at));
    let older = went_back(record.plexes.iter().find(|plex| plex.uuid == chosen)?)?;
    let mut plexes = record.plexes.iter();
    let other = plexes.find(|plex| went_back(plex).is_none() && !is_fresh(record, plex))?;
    Some((older, other.extents().next()?.device))
}

/// An available plex that is complete according to its own region log. Plexes that were not reverted are preferred.
async fn complete_plex<D: BlockDevice>(
    record: &VolumeRecord,
    hold: &RolledBack,
    usable: &Handles<D>,
) -> Result<Option<Uuid>, PoolError> {
    let map = map_of(record)?;
    let mut plexes: Vec<&Plex> = record.plexes.iter().collect();
    let is_older = |plex: &Plex| hold.devices.iter().any(|device| plex.is_on(*device));
    plexes.sort_by_key(|plex| (is_older(plex), is_fresh(record, plex)));
    for plex in plexes {
        let mut own = usable.clone();
        own.retain(|device, _| plex.is_on(*device));
        let complete = RegionTracker::complete(record, &map, &own).await?;
        if complete == Complete::Here(vec![plex.uuid]) {
            return Ok(Some(plex.uuid));
        }
    }
    Ok(None)
}
