//! Keeps what a tenant stores within its quota.
//!
//! The quota counts a thin volume with its whole size, but most of its snapshots not at all. A full pool takes no snapshot of
//! one tenant for the write of another. So when a tenant's data grows beyond its quota, its own snapshots are given up, as they
//! are when the snapshot store of a thick volume cannot grow. No write waits for that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Config, ConfigStore, SnapshotRecord, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume::thin::FamilyUsage;

use super::full::{self, is_free, is_worth_losing};
use crate::pool::stores::lasting_plexes;
use crate::pool::{Pool, PoolError, tenants};

const REASON: &str = "the volumes and snapshots of its tenant have grown beyond the quota";

/// What each tenant stored at the last check, for one copy. Only growth beyond that costs snapshots, so a quota that is lowered,
/// or a copy that the provider adds, takes nothing away.
#[derive(Default)]
pub(super) struct Levels(BTreeMap<String, u64>);

/// What a tenant stores.
struct Stored<D> {
    all_copies_bytes: u64,
    one_copy_bytes: u64,
    families: Vec<Family<D>>,
}

/// The volumes of a tenant that may share chunks.
struct Family<D> {
    usage: Arc<FamilyUsage>,
    volumes: Vec<Arc<Volume<D>>>,
}

/// The tenants that have snapshots which their quota does not count.
pub(super) fn tenants_with_free_snapshots(config: &Config) -> BTreeSet<String> {
    let has_any = |record: &&VolumeRecord| record.snapshots.iter().any(|it| is_free(record, it));
    let records = config.volumes.values().filter(has_any);
    records
        .filter_map(|record| record.tenant().map(str::to_owned))
        .collect()
}

impl<D: BlockDevice> Family<D> {
    fn read_bytes(&self) -> u64 {
        let usage = &self.usage;
        usage.stored_bytes.saturating_sub(usage.unread_bytes)
    }

    /// Its snapshots whose loss frees chunks. There is one whenever it stores more than the quota counts for it.
    fn candidates(&self) -> Vec<(SnapshotRecord, &Arc<Volume<D>>)> {
        let mut free = Vec::new();
        for volume in &self.volumes {
            let record = volume.record();
            let snapshots = record.snapshots.iter().filter(|it| is_free(&record, it));
            free.extend(snapshots.map(|snapshot| (snapshot.clone(), volume)));
        }
        let uuids = BTreeSet::from_iter(free.iter().map(|(it, _)| it.uuid));
        free.retain(|(it, _)| is_worth_losing(&self.usage, it.uuid, &uuids));
        free
    }
}

/// Whether [`enforce_quotas`] has anything to do.
pub fn has_quotas_to_watch<D: BlockDevice>(pool: &Pool<D>) -> bool {
    let memory = super::memory(pool);
    !memory.found.with_free_snapshots.is_empty() || !memory.levels.0.is_empty()
}

/// Gives up snapshots of the tenants that have grown beyond their quota.
pub async fn enforce_quotas<D: BlockDevice>(pool: &Pool<D>) -> Result<(), PoolError> {
    let tenants = super::memory(pool).found.with_free_snapshots.clone();
    super::memory(pool)
        .levels
        .0
        .retain(|it, _| tenants.contains(it));
    if tenants.is_empty() || super::is_reclaim_held(pool) {
        return Ok(());
    }
    let mut owned: BTreeMap<String, Vec<Arc<Volume<D>>>> = BTreeMap::new();
    for volume in pool.volumes_and_stores() {
        let record = volume.record();
        if let Some(tenant) = record.tenant().filter(|it| tenants.contains(*it)) {
            owned.entry(tenant.to_owned()).or_default().push(volume);
        }
    }
    for (tenant, volumes) in owned {
        enforce_quota(pool, &tenant, &volumes).await?;
    }
    Ok(())
}

async fn enforce_quota<D: BlockDevice>(
    pool: &Pool<D>,
    tenant: &str,
    volumes: &[Arc<Volume<D>>],
) -> Result<(), PoolError> {
    // The last measurement only raises a suspicion. A snapshot is given up after a new one.
    let (mut is_exact, mut sequence) = (false, None);
    while !pool.keeper.is_closing() {
        let measured_at = is_exact.then_some(sequence);
        let Some(stored) = stored_in(pool, volumes, is_exact).await else {
            break;
        };
        let level = super::memory(pool).levels.0.get(tenant).copied();
        if level == Some(stored.one_copy_bytes) {
            break;
        }
        let inner = pool.settled().await?;
        let is_over = stored.all_copies_bytes > tenants::quota_of(&inner, tenant)?;
        sequence = inner.config.as_ref().map(ConfigStore::sequence);
        drop(inner);
        if is_over && level.is_some_and(|it| stored.one_copy_bytes > it) {
            // A commit during the measurement may have deleted enough.
            if measured_at != Some(sequence) {
                is_exact = true;
                continue;
            }
            let candidates = stored.families.iter().flat_map(Family::candidates);
            let first = candidates.min_by_key(|(it, _)| (it.last_sent, it.time_ms, it.generation));
            if let Some((snapshot, volume)) = first {
                full::give_up(pool, volume, snapshot.uuid, is_free, REASON).await?;
                continue;
            }
        }
        // Beyond its quota, a tenant may use again what a lost snapshot has freed.
        let level = stored
            .one_copy_bytes
            .max(level.filter(|_| is_over).unwrap_or(0));
        super::memory(pool)
            .levels
            .0
            .insert(tenant.to_owned(), level);
        break;
    }
    Ok(())
}

/// Refuses to give `volume` to a tenant if that would cost either of them a snapshot.
pub(in crate::pool) async fn check_snapshots_fit<D: BlockDevice>(
    pool: &Pool<D>,
    tenant: &str,
    volume: &Volume<D>,
) -> Result<(), PoolError> {
    let mut all = pool.volumes_and_stores();
    all.retain(|it| {
        let record = it.record();
        let owner = record
            .store
            .as_ref()
            .map_or(record.uuid, |store| store.owner);
        record.tenant() == Some(tenant) || owner == volume.uuid()
    });
    let records = Vec::from_iter(all.iter().map(|it| it.record()));
    if !records
        .iter()
        .any(|record| record.snapshots.iter().any(|it| is_free(record, it)))
    {
        return Ok(());
    }
    let stored = stored_in(pool, &all, true)
        .await
        .ok_or_else(|| PoolError::UnderWay {
            what: format!("the thin volumes of tenant {tenant} cannot be measured now"),
        })?;
    // The volume is not the tenant's yet, so a thick one has not been counted.
    let record = volume.record();
    let thick_bytes = if record.thin.is_some() {
        0
    } else {
        record.size_bytes * record.plexes.len() as u64
    };
    let needed = stored.all_copies_bytes + thick_bytes;
    match needed > tenants::quota_of(&*pool.settled().await?, tenant)? {
        true => Err(PoolError::OverQuota {
            tenant: tenant.to_owned(),
            problem: format!(
                "would store {} with all thin snapshots, and lose some of them; raise its quota",
                pool_model::HumanSize(needed)
            ),
        }),
        false => Ok(()),
    }
}

/// What the volumes and stores of a tenant hold. `None` while a table is not read, or if a volume was deleted meanwhile.
async fn stored_in<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[Arc<Volume<D>>],
    is_exact: bool,
) -> Option<Stored<D>> {
    let mut stored = Stored {
        all_copies_bytes: 0,
        one_copy_bytes: 0,
        families: Vec::new(),
    };
    let (map, mut family_of) = (super::map(pool), BTreeMap::<Uuid, usize>::new());
    for volume in volumes {
        let record = pool.volume_with(volume.uuid())?.record();
        if let Some(at) = family_of.get(&record.uuid) {
            stored.families[*at].volumes.push(volume.clone());
            continue;
        }
        let copies = lasting_plexes(&record).count().max(1) as u64;
        let bytes = match record.thin.filter(|_| record.resume.conversion.is_none()) {
            None => tenants::counted_bytes(pool, &record) / copies,
            Some(thin) => {
                let last = map.last_usage(thin.branch).filter(|_| !is_exact);
                let usage = match last.filter(|it| it.readers.contains_key(&record.uuid)) {
                    Some(usage) => usage,
                    None => map.usage(thin.branch).await.ok()?,
                };
                let at = stored.families.len();
                family_of.extend(usage.readers.keys().map(|reader| (*reader, at)));
                let volumes = vec![volume.clone()];
                stored.families.push(Family { usage, volumes });
                stored.families[at].read_bytes()
            }
        };
        stored.one_copy_bytes += bytes;
        stored.all_copies_bytes += bytes * copies;
    }
    Some(stored)
}
