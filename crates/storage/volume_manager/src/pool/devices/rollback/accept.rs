//! An operator accepts the older data of a volume.
//!
//! The volume continues with exactly one plex. Plexes that were reverted to different moments may differ anywhere, and their
//! region logs do not say where, so all others become wholly stale. The log of the chosen plex is formatted first, and one
//! commit follows. After a crash between the two the volume still waits.

use std::sync::Arc;

use uuid::Uuid;

use super::Handles;
use crate::pool::jobs::JobError;
use crate::pool::keeper::PoolEvent;
use crate::pool::open::map_of;
use crate::pool::recover_pool::trust_only;
use crate::pool::{Pool, PoolError};
use block::BlockDevice;
use pool_config::{Change, Plex, PlexState, RolledBack, VolumeRecord};
use volume::Volume;
use volume::regions::RegionTracker;
use volume::regions::complete::Complete;

/// Why the other plexes are detached.
const REASON: &str = "an operator accepted the older data of another copy";

impl<D: BlockDevice> Pool<D> {
    /// Accepts the data of a volume that is not served because a disk was reverted. It continues with the plex on device
    /// `believe`, or else with one that was complete. Returns the reopened volume, which still has a fault if its keys are
    /// doubtful.
    ///
    /// # Errors
    /// [`JobError::Nothing`], [`JobError::NoCopyToAccept`], [`JobError::NoSuchPlex`]; the volume still waits then.
    pub async fn volume_accept_rollback(
        &self,
        name: &str,
        believe: Option<&str>,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        let believe = match believe {
            Some(device) => Some(self.devices().record(device).await?),
            None => None,
        };
        let mut inner = self.settled().await?;
        let volume = self.volume(name)?;
        let mut record = VolumeRecord::clone(&volume.record());
        let Some(hold) = record.rolled_back.take() else {
            let what = format!("volume {name} has no older data that waits to be accepted");
            if record.zeroing().is_some() && volume.origin().stall().is_some() {
                let what = format!("{what}; if the map of its zeroed chunks is lost, give --zero");
                return Err(JobError::Undecided { what }.into());
            }
            return Err(JobError::Nothing { what }.into());
        };
        record.distrust_stores();
        if record.plexes.len() > 1 {
            record.forget_zeroed_chunks();
        }
        let mut usable = inner.devices.clone();
        usable.retain(|device, _| inner.is_usable(*device));
        let chosen = match believe {
            Some(device) => {
                let on_it = record.plexes.iter().filter(|plex| plex.is_on(device.uuid));
                let plex = on_it.min_by_key(|plex| is_fresh(&record, plex));
                let plex = plex.ok_or_else(|| JobError::NoSuchPlex {
                    volume: name.into(),
                    which: format!("on device {}", device.name),
                })?;
                plex.extents()
                    .try_for_each(|extent| inner.check_usable(extent.device))?;
                plex.uuid
            }
            None => {
                let complete = complete_plex(&record, &hold, &usable).await?;
                let complete = complete.ok_or_else(|| JobError::NoCopyToAccept {
                    volume: name.into(),
                })?;
                if let Some((older, other)) = may_be_newer(&record, &hold, complete) {
                    let devices = &inner.config()?.devices;
                    let name_of = |device| devices.get(&device).ok_or(PoolError::NoDevice);
                    return Err(JobError::CopyMayBeNewer {
                        volume: name.into(),
                        older: name_of(older)?.name.clone(),
                        other: name_of(other)?.name.clone(),
                    }
                    .into());
                }
                complete
            }
        };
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
        let formatting = RegionTracker::create_if_needed(&record, &map, &usable);
        formatting.await?;
        trust_only(&mut record, &[chosen], REASON);
        inner
            .commit(vec![Change::Volume(Box::new(record.clone()))])
            .await?;
        devices.sort();
        self.keeper.record_event(PoolEvent::RollbackAccepted {
            volume: name.into(),
            devices,
        });
        self.keeper.forget_troubles(record.uuid);
        self.open_in_place(&mut inner, record).await
    }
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
