//! Changes the format of a volume's region log.
//!
//! A region log gains two optional parts. It gets lists of the extents that are being written and of the ranges that a copy has
//! missed, once all servers run a version that reads those lists. It gets overflow areas when a long outage of a copy needs more
//! room for missed ranges. When a volume no longer has a log, both parts are removed from its record, so that older versions can
//! read the record again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use job_engine::Tasks;
use uuid::Uuid;
use volume::Volume;
use volume_manager::pool::keeper::Backoff;
use volume_manager::pool::region_logs::{self, overflow};
use volume_manager::{Pool, PoolError};

use crate::task::Key;

/// For each volume whose change of format has failed: when it is tried again.
#[derive(Default)]
pub(super) struct FormatDelays(RefCell<BTreeMap<Uuid, Backoff>>);

impl FormatDelays {
    pub(super) fn retain(&self, exists: &dyn Fn(Uuid) -> bool) {
        self.0.borrow_mut().retain(|volume, _| exists(*volume));
    }
}

/// Starts a change of the log's format, if one is needed and due. Returns true if the log already has the right format.
pub(super) fn scan<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    delays: &'a FormatDelays,
    tasks: &mut Tasks<'a, Key>,
    volume: &Arc<Volume<D>>,
    now: Duration,
) -> bool {
    let (uuid, wanted) = (
        volume.uuid(),
        region_logs::wanted_extent_bytes(pool, volume),
    );
    if wanted == volume.record().extent_bytes && overflow::lacking(volume).is_empty() {
        return true;
    }
    if delays
        .0
        .borrow()
        .get(&uuid)
        .is_none_or(|it| it.is_over(now))
    {
        tasks.start(
            Key::LogFormat(uuid),
            change_log_format(pool, delays, volume.clone()),
        );
    }
    false
}

async fn change_log_format<D: BlockDevice>(
    pool: &Pool<D>,
    delays: &FormatDelays,
    volume: Arc<Volume<D>>,
) {
    let outcome = change(pool, &volume).await;
    let (uuid, mut delays) = (volume.uuid(), delays.0.borrow_mut());
    match outcome {
        Ok(()) => _ = delays.remove(&uuid),
        Err(_) => delays.entry(uuid).or_default().failed(pool.clock().now()),
    }
    pool.keeper().volume(uuid).log_format_failure = outcome.err().map(|error| error.to_string());
}

async fn change<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Arc<Volume<D>>,
) -> Result<(), Arc<PoolError>> {
    if !overflow::lacking(volume).is_empty() {
        return Ok(overflow::add(pool, volume).await?);
    }
    // Lock the volume's plexes, so that its region log is neither created nor dropped until the commit is done.
    let plexes = pool.change_plexes(volume).await;
    let wanted = region_logs::wanted_extent_bytes(pool, volume);
    let commit = plexes.commit_shared(move |record| {
        record.extent_bytes = wanted;
        if wanted.is_none() {
            record.plexes.iter_mut().for_each(|it| it.overflow = None);
        }
    });
    commit.await
}
