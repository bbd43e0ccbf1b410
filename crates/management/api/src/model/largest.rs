//! The volumes and snapshots that take the most space.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Snapshot, Volume};

/// The largest users of the pool's space, the largest first. The figures count all copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Largest {
    /// The volumes, by the space that they take together with their snapshots.
    pub volumes: Vec<LargeVolume>,
    /// The snapshots, by the space that deleting them frees.
    pub snapshots: Vec<LargeSnapshot>,
}

/// The space of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LargeVolume {
    /// Its name.
    pub volume: String,
    /// The number of its copies.
    pub copies: usize,
    /// What its present data takes. Null for a thin volume whose tables have not been read.
    pub data_bytes: Option<u64>,
    /// The part of that which snapshots or other volumes read too.
    pub shared_bytes: u64,
    /// What its snapshots take in addition. For a thin volume, it is at least this much.
    pub snapshot_bytes: u64,
}

/// The space of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LargeSnapshot {
    /// Its volume.
    pub volume: String,
    /// Its name. Null stands for all snapshots of a thick volume, because their store may keep the room of a single one.
    pub name: Option<String>,
    /// What the pool gets back when it is deleted.
    pub own_bytes: u64,
}

impl Largest {
    /// The first `limit` of each list.
    pub fn among(volumes: &[Volume], snapshots: &[Snapshot], limit: usize) -> Self {
        let mut by_volume = BTreeMap::<&str, Vec<&Snapshot>>::new();
        for snapshot in snapshots {
            by_volume
                .entry(&snapshot.volume)
                .or_default()
                .push(snapshot);
        }
        let mut all = Self::default();
        let is_view = |volume: &Volume| volume.origin.as_ref().is_some_and(|it| it.view);
        for volume in volumes.iter().filter(|it| !is_view(it)) {
            let own = by_volume.remove(volume.name.as_str()).unwrap_or_default();
            let copies = volume.mirrors.saturating_sub(volume.missing_copies);
            let on_all = |bytes: u64| bytes.saturating_mul(copies as u64);
            let shared_bytes = volume.shared_bytes.unwrap_or(0);
            let (data_bytes, snapshot_bytes) = match volume.thin {
                true => (volume.used_bytes, only_in_snapshots(&own, shared_bytes)),
                false => (
                    Some(volume.size_bytes),
                    volume.snapshots.as_ref().map_or(0, |it| it.store_bytes),
                ),
            };
            all.volumes.push(LargeVolume {
                volume: volume.name.clone(),
                copies,
                data_bytes: data_bytes.map(on_all),
                shared_bytes: on_all(shared_bytes),
                snapshot_bytes: on_all(snapshot_bytes),
            });
            if !volume.thin {
                all.snapshots
                    .extend((snapshot_bytes > 0).then(|| LargeSnapshot {
                        volume: volume.name.clone(),
                        name: None,
                        own_bytes: on_all(snapshot_bytes),
                    }));
                continue;
            }
            all.snapshots.extend(own.iter().filter_map(|it| {
                Some(LargeSnapshot {
                    own_bytes: on_all(it.own_bytes.filter(|bytes| *bytes > 0)?),
                    volume: it.volume.clone(),
                    name: Some(it.name.clone()),
                })
            }));
        }
        all.volumes.sort_by_key(|it| {
            Reverse(it.snapshot_bytes.saturating_add(it.data_bytes.unwrap_or(0)))
        });
        all.snapshots.sort_by_key(|it| Reverse(it.own_bytes));
        all.volumes.truncate(limit);
        all.snapshots.truncate(limit);
        all
    }
}

/// The least that the snapshots of a thin volume have beyond its present data. What two snapshots share is the own data of
/// neither, so the size of the largest counts too.
fn only_in_snapshots(snapshots: &[&Snapshot], shared_bytes: u64) -> u64 {
    let own_bytes: u64 = snapshots.iter().filter_map(|it| it.own_bytes).sum();
    let largest = snapshots.iter().filter_map(|it| it.saved_bytes).max();
    own_bytes.max(largest.unwrap_or(0).saturating_sub(shared_bytes))
}
