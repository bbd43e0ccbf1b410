//! Pure functions that change a volume's record after its pool was recovered.

use pool_config::{PlexState, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;

/// Why a volume with [`VolumeRecord::keys_doubtful`] is not served.
pub(in crate::pool) fn doubtful(volume: &str) -> String {
    format!(
        "the pool was recovered without a majority of its configuration, or a device went back to an older state: check the grants, then \
         choose the keys with `{}`",
        advice::command!("keys recover {} --from DEV", volume)
    )
}

/// Makes `trusted_plexes` the only trusted plexes. The others are detached, and get an identity that no region log knows. So
/// their data is ignored when they return, whatever happened to them elsewhere.
pub(in crate::pool) fn trust_only(
    record: &mut VolumeRecord,
    trusted_plexes: &[Uuid],
    reason: &str,
) {
    if record.plexes.len() < 2 {
        return;
    }
    let VolumeRecord { plexes, job, .. } = record;
    let doubted: Vec<Uuid> = plexes.iter().map(|plex| plex.uuid).collect();
    for old in doubted
        .into_iter()
        .filter(|plex| !trusted_plexes.contains(plex))
    {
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
