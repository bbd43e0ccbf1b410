//! What becomes of a volume's record when its pool was recovered: pure functions.

use uuid::Uuid;

use pool_config::{PlexState, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;

/// Why a volume with [`VolumeRecord::keys_doubtful`] is not served.
pub(in crate::pool) fn doubtful(volume: &str) -> String {
    format!(
        "the pool was recovered without a majority of its configuration, or a device went back to an older state: check the grants, then \
         choose the keys with `ringfence keys recover {volume} --from DEV`"
    )
}

/// Makes `believed` the only plexes in which anything is believed. The others take no part, and get an identity that no
/// region log knows: what they have, and whatever happened to them elsewhere, counts for nothing when they come back.
pub(in crate::pool) fn believe_only(record: &mut VolumeRecord, believed: &[Uuid], reason: &str) {
    if record.plexes.len() < 2 {
        return;
    }
    let VolumeRecord { plexes, job, .. } = record;
    let doubted: Vec<Uuid> = plexes.iter().map(|plex| plex.uuid).collect();
    for old in doubted.into_iter().filter(|plex| !believed.contains(plex)) {
        let new = fresh_uuid();
        for plex in plexes.iter_mut() {
            if plex.uuid == old {
                plex.uuid = new;
                if plex.is_attached() {
                    plex.state = PlexState::Detached {
                        reason: reason.to_owned(),
                    };
                }
            }
            if plex.replaces == Some(old) {
                plex.replaces = Some(new);
            }
        }
        for job in job.iter_mut() {
            for plex in job.fresh.iter_mut().chain(&mut job.retire) {
                if *plex == old {
                    *plex = new;
                }
            }
        }
    }
}
