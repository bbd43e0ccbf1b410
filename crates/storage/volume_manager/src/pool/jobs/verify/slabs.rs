//! The verification of a thin volume. It compares the slabs that the volume and its snapshots read, one after the other.

use std::cell::RefCell;
use std::time::Duration;

use block::BlockDevice;
use job_engine::Stopped;
use pool_config::VerificationRecord;
use volume::Volume;
use volume::thin::SlabState;

use super::Verification;
use super::comparison::{Comparison, merge_part};
use crate::pool::jobs::error::JobError;
use crate::pool::{Pool, PoolError, thin};

/// How long a verification waits for the table of a slab.
const TABLE_PATIENCE: Duration = Duration::from_secs(60);

impl<D: BlockDevice> Verification<D> {
    /// Compares the slabs from `position` on, and advances it after each. Returns why it ended early.
    pub(super) async fn compare_slabs(
        &self,
        pool: &Pool<D>,
        position: &RefCell<VerificationRecord>,
    ) -> Result<Option<Stopped>, PoolError> {
        self.volume.thin().ready().await?;
        let mut slabs = thin::slabs_read_by(pool, &self.volume.record());
        slabs.sort_by_key(|slab| slab.uuid());
        let total_bytes = slabs.iter().map(|slab| slab.size_bytes()).sum();
        let (mut before_bytes, last) = (0, position.borrow().slab);
        for slab in slabs {
            let progress = (before_bytes, total_bytes);
            before_bytes += slab.size_bytes();
            if Some(slab.uuid()) <= last {
                continue;
            }
            let own = RefCell::new(VerificationRecord::default());
            let comparing = async {
                wait_for_table(pool, &slab).await;
                let comparison = Comparison::open(pool, &slab, &self.job, self.options())?
                    .into_part(progress, &self.volume);
                let used_bytes = comparison.used_bytes();
                Ok::<_, PoolError>((used_bytes, comparison.run(&own).await?))
            };
            match Box::pin(comparing).await {
                Ok((_, Some(stopped))) => return Ok(Some(stopped)),
                Ok((used_bytes, None)) => add(
                    &mut position.borrow_mut(),
                    &slab,
                    used_bytes,
                    own.into_inner(),
                ),
                // Its chunks have moved, and it was deleted.
                Err(_) if pool.volume_with(slab.uuid()).is_none() => {}
                Err(error) => {
                    let problem = match error {
                        // Its advice would stand there twice.
                        PoolError::Job(JobError::Copies { volume, problem }) => {
                            format!("{volume}: {problem}")
                        }
                        other => other.to_string(),
                    };
                    let volume = self.volume.record().name.clone();
                    return Err(JobError::Copies { volume, problem }.into());
                }
            }
        }
        Ok(None)
    }
}

/// Waits while the table of a slab is being read. A volume is served before that if it has no data in that slab yet.
async fn wait_for_table<D: BlockDevice>(pool: &Pool<D>, slab: &Volume<D>) {
    let is_loading = || {
        thin::map(pool)
            .slab(slab.lun())
            .is_some_and(|it| it.state == SlabState::Loading)
    };
    let deadline = pool.clock.now() + TABLE_PATIENCE;
    while is_loading() && pool.clock.now() < deadline {
        pool.clock.sleep(Duration::from_millis(50)).await;
    }
}

/// Adds what was found in a slab. Only its tables and the slots in use count.
fn add<D: BlockDevice>(
    position: &mut VerificationRecord,
    slab: &Volume<D>,
    used_bytes: u64,
    mut own: VerificationRecord,
) {
    let skipped_bytes = slab.size_bytes().saturating_sub(own.findings.checked_bytes);
    own.findings.checked_bytes = used_bytes.saturating_sub(skipped_bytes);
    merge_part(&mut position.findings, slab, own.findings);
    position.size_bytes += used_bytes;
    (position.done_bytes, position.slab) = (position.size_bytes, Some(slab.uuid()));
}
