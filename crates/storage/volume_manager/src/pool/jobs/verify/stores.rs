//! The verification of a volume's snapshot store and map. The table and the map are always verified. Saved chunks without
//! checksums are compared only when the store is named.

use std::cell::RefCell;

use block::BlockDevice;
use job_engine::Stopped;
use pool_config::{Findings, VerificationRecord, VerifyOptions};

use super::Verification;
use super::comparison::{Comparison, add, merge_part};
use crate::pool::{Pool, PoolError, SnapshotError, maps, thin};

impl<D: BlockDevice> Verification<D> {
    /// Verifies and repairs the tables and maps of the volume, or that of the store itself. It runs before any comparison,
    /// because the checksum of a sector says which copy is right.
    pub(super) async fn verify_maps(&self, pool: &Pool<D>) -> Result<Findings, PoolError> {
        let mut findings = Findings::default();
        let mut stores = pool.stores_of(&self.volume);
        stores.extend(thin::slabs_read_by(pool, &self.volume.record()));
        for store in stores
            .iter()
            .filter(|_| !self.skips_slabs)
            .chain([&self.volume])
        {
            let all = std::slice::from_ref(&(0..u64::MAX));
            let bad = match maps::verify(pool, store, all, &self.job).await {
                // The last snapshot was deleted, or the volume is filled.
                Err(_) if pool.volume_with(store.uuid()).is_none() => continue,
                bad => bad?,
            };
            let mut found = Findings::default();
            for block in bad {
                let problem = match block.is_repaired {
                    true => "this block of its map was damaged or unreadable",
                    false => {
                        "this block of its map is damaged and cannot be repaired; copy the data that depends on it before the daemon stops"
                    }
                };
                add(
                    &mut found,
                    &block.bytes,
                    block.plexes,
                    block.is_repaired,
                    problem,
                );
            }
            merge_part(&mut findings, store, found);
        }
        Ok(findings)
    }

    /// Adds what is wrong in the stores to `findings`. Returns why it ended early.
    pub(super) async fn compare_stores(
        &self,
        pool: &Pool<D>,
        findings: &RefCell<Findings>,
    ) -> Result<Option<Stopped>, PoolError> {
        // A saved chunk has a checksum of its own. Accepting one block of it would cost all snapshots that read it.
        let options = VerifyOptions {
            believe: None,
            ..self.options().clone()
        };
        let own_bytes = self.volume.record().plex_bytes();
        for store in pool
            .stores_of(&self.volume)
            .iter()
            .filter(|it| it.record().has_checksum_areas())
        {
            let own = RefCell::new(VerificationRecord::default());
            let comparison = Comparison::open(pool, store, &self.job, &options)?;
            let progress = (own_bytes, own_bytes + store.size_bytes());
            match Box::pin(comparison.into_part(progress, &self.volume).run(&own)).await {
                Ok(None) => {}
                // The last snapshot was deleted, or the volume is filled.
                Err(_) if pool.volume_with(store.uuid()).is_none() => {}
                Err(PoolError::Snapshot(SnapshotError::Unreadable {
                    source: volume::SnapshotReadError::Deleted,
                    ..
                })) => {}
                ended => return ended,
            }
            let found = Findings {
                checked_bytes: 0,
                ..own.into_inner().findings
            };
            merge_part(&mut findings.borrow_mut(), store, found);
        }
        Ok(None)
    }
}
