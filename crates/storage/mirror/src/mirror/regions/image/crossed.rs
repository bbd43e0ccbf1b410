//! Two logs that each mark the other's plex as stale.
//!
//! A server that cannot reach a plex marks it stale in the logs that it reaches, and then commits the detach. If the server
//! fails in between, the plex stays attached, and no write was acknowledged without it. Another server may then do the same
//! from the other side. Read together, the two logs say that no plex is valid in the regions that were dirty.
//!
//! An attached plex has all acknowledged writes wherever its own log calls it valid. A server that finds only this plex relies
//! on that too.

use uuid::Uuid;

use super::Image;
use crate::regions::log_page::{Geometry, Kind};
use crate::regions::merge::{LogPages, merge};
use pool_config::VolumeRecord;

/// Where no attached plex is valid, the first one whose own log calls it valid becomes valid. The others are copied from it.
pub(super) fn trust_own_log<D>(
    image: &mut Image<D>,
    logs: &[(Uuid, &LogPages)],
    record: &VolumeRecord,
    geometry: Geometry,
) {
    for (plex, log) in logs {
        let Some(stale) = merge(&[log], record, geometry)
            .sets
            .remove(&Kind::Stale(*plex))
        else {
            continue;
        };
        let mut believed = image.valid_nowhere();
        believed.subtract(&stale);
        let Some(member) = image.member(*plex) else {
            continue;
        };
        for region in believed.iter() {
            member.stale.set.clear(region);
            member.slot.stale.clear(region);
        }
    }
}
