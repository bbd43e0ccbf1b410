//! The volumes of a domain, and fencing all of them at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::names::tenant;
use block::join::{boxed, join_all};
use disks::disk::Disk;
use fencing::Domain;
use logical_unit::{FenceError, FenceOrder};
use uuid::Uuid;

use super::{Domains, policy};

type PoolVolume = Arc<volume_manager::Volume<Disk>>;

/// The volumes of a domain that are in the pool.
pub(super) fn volumes(domains: &Domains, domain: &Domain) -> Vec<PoolVolume> {
    let uuids = domain.volumes.iter();
    let mut volumes: Vec<PoolVolume> = uuids
        .filter_map(|uuid| domains.pool.volume_with(*uuid))
        .collect();
    volumes.sort_by_key(|volume| volume.lun());
    volumes
}

/// Carries out `order` on all volumes of a domain at once. Returns each volume's name and result.
pub(super) async fn fence_all(
    domains: &Domains,
    domain: &Domain,
    order: &FenceOrder,
) -> Vec<(String, Result<logical_unit::FenceDone, FenceError>)> {
    let names: BTreeMap<Uuid, String> = volumes(domains, domain)
        .iter()
        .map(|volume| (volume.uuid(), volume.record().name.clone()))
        .collect();
    // Also fence the domain's volumes that the pool does not have at the moment. No initiator can use them, so they count as
    // fenced.
    let mut all: Vec<Uuid> = domain.volumes.iter().copied().collect();
    if !planted::keeps(planted::Rule::FenceOnEveryVolume) {
        all.pop();
    }
    let results = domains.target.fence_all(&all, order).await.into_iter();
    let named = results.map(|(volume, result)| {
        let name = names.get(&volume).cloned();
        (name.unwrap_or_else(|| volume.to_string()), result)
    });
    named.collect()
}

/// Applies the fences of a domain to the other volumes that its members reach through a grant to the domain. Returns each
/// volume's name and result.
pub(super) async fn follow_fences_on_granted(
    domains: &Domains,
    domain: &Domain,
) -> Vec<(String, Result<logical_unit::FenceDone, FenceError>)> {
    let grantee = policy::grantee_of(&domain.name);
    let mut granted = domains.pool.volumes();
    granted.retain(|volume| {
        let (uuid, record) = (volume.uuid(), volume.record());
        // Whether the logical unit still grants access to a member. This finds a grant that is being removed: it is already gone
        // from the volume's record, but the logical unit keeps it until the I/O that it allowed has ended.
        let is_in_force = || {
            let unit = domains.target.logical_unit(record.lun);
            unit.is_some_and(|it| {
                it.policy()
                    .grants
                    .keys()
                    .any(|it| domain.member_of(it).is_some())
            })
        };
        tenant::of(&record.name) == tenant::of(&domain.name)
            && uuid != domain.mailbox
            && !domain.volumes.contains(&uuid)
            && record.replica.is_none()
            && (record.grants.contains_key(&grantee) || is_in_force())
    });
    let follow = async |volume: &PoolVolume| {
        (
            volume.record().name.clone(),
            domains.apply_policy(volume).await,
        )
    };
    join_all(granted.iter().map(|it| boxed(follow(it)))).await
}
