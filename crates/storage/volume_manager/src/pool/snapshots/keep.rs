//! What keeps a snapshot from being deleted.

use block::BlockDevice;
use pool_config::VolumeRecord;

use super::error::SnapshotError;
use super::named;
use crate::pool::{Feature, Pool, PoolError};

/// Which marks of a snapshot change.
#[derive(Clone, Debug, Default)]
pub struct KeepSnapshot {
    /// Whether the operator holds it.
    pub held: Option<bool>,
    /// Whether the next increment builds on it. Setting this takes the mark from all older snapshots but `base`.
    pub last_sent: Option<bool>,
    /// An older snapshot that has the mark too, because the increment may not have arrived.
    pub base: Option<String>,
}

/// Checks that neither its protection nor its snapshots keep a volume. `with_snapshots` allows deleting those too.
///
/// # Errors
/// [`SnapshotError`], which says what to do first.
pub fn check_deletion<D: BlockDevice>(
    pool: &Pool<D>,
    record: &VolumeRecord,
    with_snapshots: bool,
) -> Result<(), SnapshotError> {
    SnapshotError::check_unprotected(record)?;
    let volume = record.name.clone();
    if let (count @ 1.., false) = (record.snapshots.len(), with_snapshots) {
        return Err(SnapshotError::VolumeHasSnapshots { volume, count });
    }
    for snapshot in &record.snapshots {
        let name = format!("{volume}@{}", snapshot.name);
        let reader = snapshot
            .readers
            .keys()
            .find_map(|uuid| pool.volume_with(*uuid));
        let why = match reader.map(|reader| reader.record()) {
            Some(view) if view.is_view() => format!(
                "volume {} is a view of {name}; delete the view first",
                view.name
            ),
            Some(clone) => format!(
                "clone {} is still being filled from {name}; wait with `{}`",
                clone.name,
                advice::command!("job wait {}", clone.name)
            ),
            None if snapshot.held => {
                format!(
                    "{name} is held; release it first: `{}`",
                    advice::command!("snapshot release {}", name)
                )
            }
            None if record.restoring == Some(snapshot.uuid) => {
                "it is being rolled back or receives an image; wait until that has ended".to_owned()
            }
            None => continue,
        };
        return Err(SnapshotError::StillNeeded { volume, why });
    }
    Ok(())
}

/// Changes the marks of the snapshot `name` of each volume, with one commit. Deletions of snapshots check these marks.
///
/// # Errors
/// [`PoolError`].
pub async fn keep<D: BlockDevice>(
    pool: &Pool<D>,
    volumes: &[String],
    name: &str,
    keep: &KeepSnapshot,
) -> Result<(), PoolError> {
    if keep.held == Some(true) {
        pool.require(Feature::Holds, "holds on snapshots")?;
    }
    let change = super::change_snapshots(pool, volumes).await?;
    let mut inner = pool.settled().await?;
    let edits = change.volumes.iter().map(|volume| {
        pool.edit(&inner, volume, |record| {
            let generation = named(record, name)?.generation;
            for snapshot in &mut record.snapshots {
                if snapshot.name == name {
                    snapshot.held = keep.held.unwrap_or(snapshot.held);
                    snapshot.last_sent = keep.last_sent.unwrap_or(snapshot.last_sent);
                } else if keep.last_sent == Some(true) && snapshot.generation < generation {
                    snapshot.last_sent = keep.base.as_ref() == Some(&snapshot.name);
                }
            }
            Ok(())
        })
    });
    let edits = edits.collect::<Result<_, _>>()?;
    pool.commit(&mut inner, edits, Vec::new()).await
}
