//! Marks that keep a snapshot from being deleted.

use block::BlockDevice;

use super::named;
use crate::pool::parts::Snapshots;
use crate::pool::{Feature, PoolError};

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

impl<D: BlockDevice> Snapshots<'_, D> {
    /// Changes the marks of the snapshot `name` of each volume, with one commit. Deletions of snapshots check these marks.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn keep(
        self,
        volumes: &[String],
        name: &str,
        keep: &KeepSnapshot,
    ) -> Result<(), PoolError> {
        if keep.held == Some(true) {
            self.pool.require(Feature::Holds, "holds on snapshots")?;
        }
        let change = self.change_snapshots(volumes).await?;
        let mut inner = self.pool.settled().await?;
        let edits = change.volumes.iter().map(|volume| {
            self.pool.edit(&inner, volume, |record| {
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
        self.pool.commit(&mut inner, edits, Vec::new()).await
    }
}
