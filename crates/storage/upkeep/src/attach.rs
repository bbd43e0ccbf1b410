//! Reattaching detached plexes when their devices work again.

use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Plex, PlexState, VolumeRecord};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::Volume;
use volume::regions::Regions;
use volume_manager::Pool;
use volume_manager::pool::keeper::{self, DeviceView, position, region_count};

use crate::copier;

/// Whether every device of a plex is usable, has no abandoned (timed-out) operations in flight, and is not being kept out of use
/// for having delayed writes.
pub(super) fn is_ready<D: BlockDevice>(
    pool: &Pool<D>,
    snapshot: &DeviceView<D>,
    plex: &Plex,
) -> bool {
    plex.extents().all(|extent| {
        snapshot.unusable(extent.device).is_none()
            && snapshot
                .devices
                .get(&extent.device)
                .is_some_and(|device| device.abandoned() == 0)
            && !pool.keeper().is_left_out(extent.device)
    })
}

/// Attaches the detached plexes of a volume whose devices are ready.
///
/// It erases the intents of atomic writes on those plexes, and writes their region logs with the current stale regions. Only then
/// does it commit the plexes as `attached`. The copier resynchronizes their data afterwards.
pub(super) async fn attach_ready<D: BlockDevice>(pool: &Pool<D>, volume: &Arc<Volume<D>>) {
    let announced = pool.keeper().announce_change(pool.clock().now());
    let plexes = pool.change_plexes(volume).await;
    let snapshot = pool.device_view().await;
    if !snapshot.has_pool() {
        return;
    }
    let record = volume.record();
    let ready: Vec<&Plex> = record
        .plexes
        .iter()
        .filter(|plex| !plex.is_attached() && is_ready(pool, &snapshot, plex))
        .collect();
    let coming: Vec<Uuid> = ready.iter().map(|plex| plex.uuid).collect();
    if coming.is_empty() {
        return;
    }
    let attached = coming.clone();
    let attach = move |record: &mut VolumeRecord| {
        for plex in &mut record.plexes {
            if attached.contains(&plex.uuid) {
                plex.state = PlexState::Attached;
            }
        }
    };
    let mut next = VolumeRecord::clone(&record);
    attach(&mut next);
    // Pass an empty set of additional stale regions for each plex. The volume has already tracked the writes that these plexes
    // missed while they were detached.
    let stale: Vec<_> = coming
        .iter()
        .map(|plex| (*plex, Regions::new(region_count(&record), false)))
        .collect();
    let mut done = volume
        .mirror()
        .prepare_attach(&next, &snapshot.devices, &stale)
        .await
        .map_err(|error| error.to_string());
    drop(announced);
    if done.is_ok() {
        // No operation from before the detach is still in flight, so all failure reports about these plexes are obsolete.
        keeper::note_reports(pool, pool.clock().now());
        pool.keeper()
            .volume(volume.uuid())
            .plexes
            .forget_reports(&coming);
        done = plexes
            .commit_shared(attach)
            .await
            .map_err(|error| error.to_string());
        if done.is_err() {
            let known = plexes.known_record().await;
            let attached = known
                .plexes
                .iter()
                .any(|plex| coming.contains(&plex.uuid) && plex.is_attached());
            if attached {
                done = Ok(());
            } else {
                volume.mirror().abort_attach(&coming);
            }
        }
    }
    let mut known = pool.keeper().volume(volume.uuid());
    for plex in &coming {
        known.plexes.note_attach(*plex, pool.clock().now());
    }
    known.copying.retry_pass();
    if done.is_ok() && record.job.as_ref().is_some_and(|job| job.repair) {
        // The copier copies each region only once in one run (a pass). Stop the current pass, so that the next one begins with
        // the writes that the returning copy has missed. That is far less work than finishing the new copy that the repair job is
        // making.
        known.copying.stop_pass();
    }
    drop(known);
    match done {
        Ok(()) => {
            copier::extend_resync(pool, volume);
            for plex in ready {
                pool.keeper().record_event(PoolEvent::PlexAttached {
                    volume: record.name.clone(),
                    plex: position(&record, plex.uuid),
                    devices: snapshot.names(plex),
                });
            }
        }
        Err(error) => {
            tracing::warn!(
                volume = record.name,
                error,
                "a copy could not be attached yet"
            );
        }
    }
    pool.keeper().wake();
}
