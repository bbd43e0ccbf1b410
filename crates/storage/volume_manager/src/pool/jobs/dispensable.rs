//! Checks that the remaining copies are complete and answer, before a copy is removed.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Plex, VolumeRecord};
use pool_device::error::VolumeError;
use pool_model::ByteRange;
use uuid::Uuid;
use volume::Volume;
use volume::regions::Regions;

use super::error::JobError;
use super::progress::ranges_of;
use crate::pool::PoolError;
use crate::pool::change::PlexesChange;
use crate::pool::keeper::{self, Decision, Trouble, region_count, stale_in};

impl<D: BlockDevice> PlexesChange<'_, D> {
    /// The attached plexes of a volume that fail or do not answer now. It probes them, because the device of an idle volume can
    /// die unnoticed.
    pub(in crate::pool) async fn plexes_in_trouble(&self) -> BTreeSet<Uuid> {
        let (pool, volume) = (self.pool, &self.volume);
        let mut in_trouble: BTreeSet<Uuid> = volume
            .mirror()
            .unresponsive_plexes()
            .await
            .into_iter()
            .map(|f| f.0)
            .collect();
        let snapshot = pool.device_view().await;
        keeper::note_reports(pool, pool.clock.now());
        let record = volume.record();
        in_trouble.extend(pool.keeper.troubled_plexes(record.uuid));
        let unusable = |plex: &&Plex| snapshot.plex_unusable(plex).is_some();
        in_trouble.extend(record.plexes.iter().filter(unusable).map(|plex| plex.uuid));
        pool.keeper.wake();
        in_trouble
    }

    /// Refuses when plexes hold the only valid copy of something, or the only one that answers.
    pub async fn check_others_answer(&self, going: &[Uuid], what: &str) -> Result<(), PoolError> {
        let volume = &self.volume;
        if let Some(reason) = volume.fault() {
            // Its region log was not read, so a remaining copy may be incomplete.
            let volume = volume.record().name.clone();
            return Err(VolumeError::NotServed { volume, reason }.into());
        }
        check_dispensable(volume, &volume.record(), going, what)?;
        let in_trouble = self.plexes_in_trouble().await;
        let record = volume.record();
        let (mut held, mut elsewhere) = (
            Regions::new(region_count(&record), false),
            Regions::new(region_count(&record), false),
        );
        for plex in record.plexes.iter().filter(|plex| plex.is_attached()) {
            let mut valid = Regions::new(region_count(&record), true);
            valid.subtract(&stale_in(volume, &record, plex.uuid));
            if going.contains(&plex.uuid) {
                held.union(&valid);
            } else if !in_trouble.contains(&plex.uuid) {
                elsewhere.union(&valid);
            }
        }
        held.subtract(&elsewhere);
        if held.is_empty() {
            return Ok(());
        }
        let ranges = ranges_of(&held, record.region_bytes, record.plex_bytes());
        Err(JobError::LastCopy {
            volume: record.name.clone(),
            what: what.into(),
            ranges: ByteRange::list(&ranges),
            advice: "another copy does not answer: bring its device back first",
        }
        .into())
    }
}

/// The ranges of which these plexes have, or may have, the only valid copy. `None` when they can be removed.
pub(super) fn indispensable<D: BlockDevice>(
    volume: &Volume<D>,
    record: &VolumeRecord,
    plexes: &[Uuid],
) -> Option<Vec<ByteRange>> {
    let trouble = plexes
        .iter()
        .map(|plex| (*plex, Trouble::of_all("")))
        .collect();
    keeper::decisions(volume, record, &trouble)
        .into_values()
        .any(|decision| !matches!(decision, Decision::Detach | Decision::Nothing))
        .then(|| only_in(volume, record, plexes))
}

/// Refuses when plexes hold the only valid copy of something.
fn check_dispensable<D: BlockDevice>(
    volume: &Volume<D>,
    record: &VolumeRecord,
    plexes: &[Uuid],
    what: &str,
) -> Result<(), PoolError> {
    let Some(ranges) = indispensable(volume, record, plexes) else {
        return Ok(());
    };
    Err(JobError::LastCopy {
        volume: record.name.clone(),
        what: what.into(),
        ranges: ByteRange::list(&ranges),
        advice: "bring other copies back or wait until they are complete",
    }
    .into())
}

/// The ranges of which only `plexes` have a valid copy.
pub(in crate::pool) fn only_in<D: BlockDevice>(
    volume: &Volume<D>,
    record: &VolumeRecord,
    plexes: &[Uuid],
) -> Vec<ByteRange> {
    let mut regions = Regions::new(region_count(record), true);
    for plex in record.plexes.iter().filter(|plex| plex.is_attached()) {
        if !plexes.contains(&plex.uuid) {
            let mut valid = Regions::new(region_count(record), true);
            valid.subtract(&stale_in(volume, record, plex.uuid));
            regions.subtract(&valid);
        }
    }
    ranges_of(&regions, record.region_bytes, record.plex_bytes())
}
