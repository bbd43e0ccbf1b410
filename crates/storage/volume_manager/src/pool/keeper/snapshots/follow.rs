//! A store follows its volume: it gets as many copies, on the devices that the volume may use. It does so after the volume's job
//! has ended, by a job of its own. So a crash in between loses nothing, and a cancelled job leaves the store alone.

use std::sync::Arc;

use block::BlockDevice;

use crate::pool::PoolError;
use crate::pool::jobs::{Migrate, WhichPlex};
use crate::pool::parts::Snapshots;
use pool_config::{Plex, StoreKind, VolumeRecord};
use volume::Volume;

/// What is to be done with a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing needs it.
    Delete,
    /// The volume itself is to go, with its stores.
    DeleteIncomplete,
    /// The volume's transfer must no longer be resumed, so that it can be undone.
    ForgetTransfer,
    /// It lies on a device that the volume may not use.
    Migrate,
    /// It may use other devices than the volume.
    TakePlacement,
    AddMirror,
    RemoveMirror,
}

pub(super) fn next_step<D: BlockDevice>(owner: &Volume<D>, store: &Volume<D>) -> Option<Step> {
    let is_served = owner.fault().is_none() && store.fault().is_none();
    let (owner, store) = (owner.record(), store.record());
    if !is_served || owner.job.is_some() || store.job.is_some() {
        return None;
    }
    let mut devices = store
        .plexes
        .iter()
        .flat_map(Plex::extents)
        .map(|extent| extent.device);
    let attached = owner
        .plexes
        .iter()
        .filter(|plex| plex.is_attached())
        .count();
    if store.placement != owner.placement {
        let is_outside =
            !owner.placement.is_empty() && devices.any(|device| !owner.placement.contains(&device));
        Some(if is_outside {
            Step::Migrate
        } else {
            Step::TakePlacement
        })
    } else if store
        .plexes
        .iter()
        .filter(|plex| plex.is_attached() || is_beside(plex, &owner))
        .count()
        < attached
    {
        Some(Step::AddMirror)
    } else {
        (store.plexes.len() > owner.plexes.len()).then_some(Step::RemoveMirror)
    }
}

/// Whether a copy of a store lies only on devices that its volume uses now. If it is detached, it is about to return.
fn is_beside(plex: &Plex, owner: &VolumeRecord) -> bool {
    plex.extents().all(|extent| {
        owner
            .plexes
            .iter()
            .any(|own| own.is_attached() && own.is_on(extent.device))
    })
}

/// The copy of a store that is least like a copy of its volume.
fn surplus(owner: &VolumeRecord, store: &VolumeRecord) -> WhichPlex {
    let plexes = store.plexes.iter().enumerate().rev();
    let least = plexes.min_by_key(|(_, plex)| (plex.is_attached(), is_beside(plex, owner)));
    least.map_or(WhichPlex::Any, |(position, _)| {
        WhichPlex::Position(position)
    })
}

impl<D: BlockDevice> Snapshots<'_, D> {
    pub(super) async fn adjust_store(
        self,
        owner: Arc<Volume<D>>,
        store: Arc<Volume<D>>,
        step: Step,
    ) {
        let done = self.take_step(&owner, &store, step).await;
        let mut known = self.pool.keeper.volume(owner.uuid());
        match done {
            Ok(()) => known.store.worked(),
            Err(error) => {
                tracing::warn!(store = store.record().name, ?step, %error, "a snapshot store cannot follow its volume yet");
                known.store.failed(self.pool.clock.now());
            }
        }
    }

    async fn take_step(
        self,
        owner: &Volume<D>,
        store: &Arc<Volume<D>>,
        step: Step,
    ) -> Result<(), PoolError> {
        let (wanted, record) = (owner.record(), store.record());
        match step {
            Step::Delete => {
                let _turn = self
                    .pool
                    .keeper
                    .snapshots_change(owner.uuid())
                    .lock_arc()
                    .await;
                match record.store_kind() {
                    Some(StoreKind::Snapshots) => self.delete_unused_store(owner).await,
                    // The volume has grown meanwhile, or was opened again.
                    Some(StoreKind::Zeroing)
                        if self
                            .pool
                            .volume_with(owner.uuid())
                            .is_none_or(|now| now.record().zeroing().is_some()) =>
                    {
                        Ok(())
                    }
                    _ => self.pool.delete(store.uuid(), &record.name).await,
                }
            }
            Step::DeleteIncomplete => self.pool.transfers().delete_incomplete(owner).await,
            Step::ForgetTransfer => {
                self.pool
                    .change_settings(store, |record| {
                        record.resume.transfer = None;
                        Ok(())
                    })
                    .await
            }
            Step::Migrate => {
                let devices = self.pool.device_view().await;
                let names =
                    |uuids: &[uuid::Uuid]| uuids.iter().map(|uuid| devices.name(*uuid)).collect();
                let request = Migrate {
                    to: names(&wanted.placement),
                    keys_to: names(&wanted.keys_placement),
                    mirrors: Some(wanted.plexes.len()),
                    ..Migrate::default()
                };
                self.pool
                    .jobs()
                    .migrate(&record.name, request)
                    .await
                    .map(drop)
            }
            Step::TakePlacement => {
                self.pool
                    .change_settings(store, |record| {
                        record.placement.clone_from(&wanted.placement);
                        Ok(())
                    })
                    .await
            }
            Step::AddMirror => self
                .pool
                .jobs()
                .add_mirror(&record.name, &[], None)
                .await
                .map(drop),
            Step::RemoveMirror => {
                self.pool
                    .jobs()
                    .remove_mirror(&record.name, surplus(&wanted, &record))
                    .await
            }
        }
    }
}
