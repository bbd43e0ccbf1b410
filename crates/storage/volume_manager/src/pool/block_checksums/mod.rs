//! The checksums that every read verifies: the pool's settings, and which volumes get them.
//!
//! [`switch`] turns them on and off, and [`tables`] prepares their tables for changes of the plexes. Good data is never called
//! damaged as long as the rest of the pool keeps to these rules:
//!
//! 1. Within a volume's size, only the volume's own data path writes to a plex.
//! 2. New space is described before the commit that adds it: as zeroes only if it was zeroed durably.
//! 3. A plex that is attached has no valid checksums of its own. [`Pool::edit`](super::Pool::edit) sees to that.
//! 4. A volume that continues with older or other data [forgets](pool_config::VolumeRecord::forget_checksums) all its checksums.

mod switch;
mod tables;

use block::BlockDevice;
use pool_config::{Change, ChecksumSettings, Config};
use pool_model::PoolEvent;
use volume::checksums::MemoryUse;

use super::create::Purpose;
use super::{CreateVolume, Feature, Inner, Pool, PoolError};

pub use switch::{set, set_of};
pub use tables::start;
pub(super) use tables::{complete, complete_briefly, give_region_log, grow};

/// The reason why a volume gets its second copy without checksums. A copy is worth more than they are.
///
/// # Errors
/// `obstacle`, unless it is a lack of room or a server with an older version.
pub(super) fn reason_to_skip(obstacle: PoolError) -> Result<&'static str, PoolError> {
    Ok(match obstacle {
        PoolError::ServerTooOld { .. } => "a server runs an older version",
        PoolError::ConfigFull { .. } => "the pool's configuration has no room for them",
        // A device without room does not count as a place for a copy.
        PoolError::NoSpace { .. }
        | PoolError::Overcommitted(_)
        | PoolError::TooFewDevices { .. }
        | PoolError::Computers { .. } => "there is no room for them",
        other => return Err(other),
    })
}

/// Turns on the checksums of a thin volume whose slabs are getting their second copy. If they are skipped, it returns why.
///
/// # Errors
/// As for [`set`]. A lack of room or an older server is an event instead.
pub async fn add_to_mirror<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
) -> Result<Option<&'static str>, PoolError> {
    let Err(obstacle) = switch::set(pool, name, true).await else {
        return Ok(None);
    };
    let reason = reason_to_skip(obstacle)?;
    record_skipped(pool, name, reason);
    Ok(Some(reason))
}

pub(super) fn record_skipped<D: BlockDevice>(pool: &Pool<D>, volume: &str, reason: &str) {
    pool.keeper.record_event(PoolEvent::ChecksumsSkipped {
        volume: volume.into(),
        reason: reason.into(),
    });
}

/// The pool's settings.
pub async fn settings<D: BlockDevice>(pool: &Pool<D>) -> ChecksumSettings {
    let inner = pool.inner.lock_first().await;
    let settings = inner.config().map(|config| config.pool.checksums);
    settings.unwrap_or_default()
}

/// Changes the pool's settings. Existing volumes keep their checksums, or stay without them.
///
/// # Errors
/// The error of the commit.
pub async fn configure<D: BlockDevice>(
    pool: &Pool<D>,
    change: impl FnOnce(&mut ChecksumSettings),
) -> Result<(), PoolError> {
    let mut inner = pool.settled_first().await?;
    let mut pool_record = inner.config()?.pool.clone();
    change(&mut pool_record.checksums);
    let settings = pool_record.checksums;
    inner.commit(vec![Change::Pool(pool_record)]).await?;
    apply(pool, settings);
    Ok(())
}

/// Gives the cache the size that the settings name.
pub(super) fn apply<D: BlockDevice>(pool: &Pool<D>, settings: ChecksumSettings) {
    let memory = &pool.keeper.reports().checksum_memory;
    memory.set_cache_bytes(settings.cache_bytes.unwrap_or(default_cache_bytes(pool)));
}

/// The size of the cache on this server if the settings name none.
pub fn default_cache_bytes<D: BlockDevice>(pool: &Pool<D>) -> u64 {
    pool.keeper.reports().checksum_memory.default_cache_bytes()
}

/// Lets the default size of the cache follow the memory of this server.
pub async fn set_server_memory<D: BlockDevice>(pool: &Pool<D>, bytes: u64) {
    pool.keeper
        .reports()
        .checksum_memory
        .set_server_memory(bytes);
    apply(pool, settings(pool).await);
}

/// The memory that the checksums of all volumes use.
pub fn memory_use<D: BlockDevice>(pool: &Pool<D>) -> MemoryUse {
    pool.keeper.reports().checksum_memory.usage()
}

/// Whether a new volume with this many copies gets checksums by default. It does not while a server could not open it.
pub(super) fn are_default<D: BlockDevice>(pool: &Pool<D>, config: &Config, copies: usize) -> bool {
    config.pool.checksums.default.applies_to(copies) && pool.may_write(Feature::BlockChecksums)
}

/// Whether a new volume or store gets checksums. A clone gets them if its source has them, or if the pool's setting says so.
pub(super) fn of_new<D: BlockDevice>(
    pool: &Pool<D>,
    inner: &Inner<D>,
    request: &CreateVolume,
    purpose: &Purpose,
) -> Result<bool, PoolError> {
    let config = inner.config()?;
    let source = match purpose {
        Purpose::Store(_) => return Ok(request.checksums == Some(true)),
        // A view has no data of its own.
        Purpose::Reader(_, origin) if origin.is_view => return Ok(false),
        Purpose::Reader(_, origin) => origin.source,
        Purpose::Fork(source) => Some(*source),
        Purpose::Plain | Purpose::Import(_) => None,
    };
    match (
        request.checksums,
        source.and_then(|it| config.volumes.get(&it.volume)),
    ) {
        (Some(true), _) => pool
            .require(Feature::BlockChecksums, "checksums")
            .map(|()| true),
        (Some(false), _) => Ok(false),
        (None, Some(source)) if source.checksums.is_some() => Ok(true),
        // A fence must not wait for checksums, and a restore has planned no room for them.
        (None, None) if request.is_mailbox || inner.held.has_volume(&request.name) => Ok(false),
        (None, _) => {
            let are_default = are_default(pool, config, request.mirrors);
            if !are_default && config.pool.checksums.default.applies_to(request.mirrors) {
                tracing::warn!(
                    volume = request.name,
                    "it gets no checksums, because a server has an older version"
                );
            }
            Ok(are_default)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bug_is_no_reason_to_leave_the_checksums_out() {
        let problem = "a bug".into();
        assert!(reason_to_skip(PoolError::Inconsistent { problem }).is_err());
    }
}
