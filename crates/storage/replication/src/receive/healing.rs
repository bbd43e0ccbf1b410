//! Heals replicas from their source. Each round asks for the blocks that are known to be damaged.

use std::collections::BTreeSet;
use std::ops::Range;

use block::join::boxed;
use block::{BlockDevice, aligned_buffer};
use uuid::Uuid;
use volume_manager::config::{Arriving, Basis, ReplicaRecord};
use volume_manager::pool::{block_checksums, integrity};
use volume_manager::{DamagedRange, Volume, VolumeError, VolumeRecord};

use crate::error::Result;
use crate::group::Group;
use crate::manifest::{BLOCK_BYTES, Manifest};
use crate::protocol::{Lack, LackLevel};
use crate::replicator::{Replicator, Slot, Volumes};
use crate::services::Services;

/// The most ranges that one round asks for, so that they fit into its reply. The next round asks for the others.
const ASKED_RANGES: usize = 4096;
/// The most blocks of a group that are remembered as lost at the source.
const LOST_BLOCKS: usize = 1 << 16;
/// The most damaged replicas that are listed.
const LISTED: usize = 8;

/// What to do about a replica that cannot be used.
pub(super) fn lost_advice(volume: &str) -> String {
    format!(
        "bring its device back at the receiving site. If that is gone for good, run '{}' there, and the next point sends the volume again. Until then, the other volumes get points only if this one leaves the group",
        advice::command!("volume delete {} --snapshots --force", volume)
    )
}

/// Has all data of a replica compared for a point. A comparison for that point continues where it was.
fn compare_for(replica: &mut ReplicaRecord, point: Uuid) {
    if replica.basis != Basis::Unknown || replica.arriving.is_none_or(|it| it.point != point) {
        replica.basis = Basis::Unknown;
        replica.arriving = Some(Arriving {
            point,
            done_bytes: 0,
        });
    }
}

fn bytes_of(range: &DamagedRange) -> Range<u64> {
    range.offset_bytes..range.offset_bytes + range.length_bytes
}

impl<D: BlockDevice> Slot<D> {
    /// Notes that the source cannot heal these bytes.
    pub(super) fn note_lost(&self, volume: &Volume<D>, bytes: Range<u64>) {
        let mut lost = self.lost_at_source.lock();
        let blocks = bytes
            .step_by(BLOCK_BYTES as usize)
            .take(LOST_BLOCKS - lost.len());
        lost.extend(blocks.map(|at| (volume.uuid(), at)));
    }
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// The known damage in the present data of a replica.
    fn present_damage(&self, volume: &Volume<D>) -> Vec<DamagedRange> {
        if !planted::keeps(planted::Rule::HealedReplica) {
            return Vec::new();
        }
        let (record, mut ranges) = (volume.record(), integrity::damage_of(&self.pool, volume));
        ranges.retain(|it| it.snapshot.is_none() && it.volume == record.name);
        ranges
    }

    /// For each replica, the bytes that the source should send again.
    pub(super) async fn ranges_to_heal(
        &self,
        group: &Group,
        volumes: &Volumes<D>,
    ) -> Vec<Vec<Range<u64>>> {
        let (mut all, mut count) = (Vec::new(), 0);
        for volume in volumes {
            let mut ranges = Vec::new();
            for range in self
                .present_damage(volume)
                .iter()
                .take(ASKED_RANGES - count)
            {
                let reading =
                    volume.read_data(range.offset_bytes, aligned_buffer(BLOCK_BYTES as usize));
                let (read, _) = boxed(reading).await;
                // A block that a detached copy may have cannot be overwritten, and asking for it would stop the group.
                if !matches!(
                    read,
                    Err(VolumeError::Damaged {
                        may_return: true,
                        ..
                    })
                ) {
                    ranges.push(bytes_of(range));
                }
            }
            count += ranges.len();
            all.push(ranges);
        }
        if count == 0 {
            self.slot(&group.name).lost_at_source.lock().clear();
        }
        all
    }

    /// Gives checksums to the replicas whose volumes have got them. They are computed from data that nothing has protected so
    /// far. So all data of such a replica is compared for `point`.
    pub(super) async fn follow_checksums(
        &self,
        group: &Group,
        volumes: &Volumes<D>,
        manifest: &Manifest,
        point: Uuid,
    ) -> Result<()> {
        let mark = |record: &mut VolumeRecord| {
            record
                .replica
                .iter_mut()
                .for_each(|it| it.is_unverified = true);
            Ok(())
        };
        let distrust = |record: &mut VolumeRecord| {
            record
                .replica
                .iter_mut()
                .for_each(|it| compare_for(it, point));
            Ok(())
        };
        for (volume, wanted) in volumes.iter().zip(&manifest.volumes) {
            let (record, one) = (volume.record(), std::slice::from_ref(volume));
            if wanted.has_checksums && record.checksums.is_none() {
                // The mark comes first, and stays through crashes and dropped points until a point is complete.
                self.store_with(group, one, &mark).await?;
                if let Err(error) =
                    boxed(block_checksums::set(&self.pool, &record.name, true)).await
                {
                    // The group lists it as a difference, and the next round tries again.
                    tracing::warn!(volume = record.name, %error, "the replica gets no checksums");
                }
            }
            let record = volume.record();
            if record.checksums.is_some()
                && record.replica.as_ref().is_some_and(|it| it.is_unverified)
            {
                self.store_with(group, one, &distrust).await?;
            }
        }
        Ok(())
    }

    /// The names of the snapshots of a group's volumes that are known to have damaged blocks.
    pub fn damaged_points(&self, group: &Group) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for volume in self.find(&(&group.volumes | &group.others)) {
            let record = volume.record();
            let present = record.replica.as_ref().and_then(|it| match it.basis {
                Basis::Point(uuid) if it.arriving.is_none() => group.point(uuid),
                _ => None,
            });
            for range in integrity::damage_of(&self.pool, &volume) {
                if range.volume == record.name {
                    names.extend(range.snapshot.or_else(|| present.map(|it| it.name.clone())));
                }
            }
        }
        names
    }

    /// The replicas that are damaged or were deleted. Damage that the source has too does not block a switch.
    pub(crate) fn damage_lacks(&self, group: &Group) -> Vec<Lack> {
        let (volumes, slot) = (self.volumes(group), self.slot(&group.name));
        let sync = format!(
            "run '{}' at the primary",
            advice::command!("replica sync {}", group.name)
        );
        let mut lacks = Vec::from_iter((volumes.len() < group.volumes.len()).then(|| Lack {
            level: LackLevel::Blocking,
            what: format!("a deleted replica has not been sent again yet ({sync})"),
        }));
        let had_data = volumes.iter().any(|volume| {
            volume
                .record()
                .replica
                .as_ref()
                .is_some_and(|it| it.basis != Basis::Zeroes)
        });
        lacks.extend((group.points.is_empty() && had_data).then(|| Lack {
            level: LackLevel::Warning,
            what: format!("it has no recovery point ({sync})"),
        }));
        for volume in &volumes {
            let ranges = self.present_damage(volume);
            if ranges.is_empty() {
                continue;
            }
            let (record, lost) = (volume.record(), slot.lost_at_source.lock());
            let mut blocks = ranges
                .iter()
                .flat_map(|it| bytes_of(it).step_by(BLOCK_BYTES as usize));
            let name = &record.name;
            lacks.push(match blocks.all(|at| lost.contains(&(record.uuid, at))) {
                true => Lack {
                    level: LackLevel::Note,
                    what: match record.good_snapshots().filter(|it| it.held).last() {
                        Some(held) => format!("the primary has lost blocks of volume {name}, and the held snapshot {name}@{} may have them (read it through a view)", held.name),
                        None => format!("volume {name} has blocks that are lost at both sites"),
                    },
                },
                false => Lack {
                    level: LackLevel::Blocking,
                    what: format!("volume {name} has damaged blocks (bring back any missing copy of it, and {sync})"),
                },
            });
        }
        lacks.sort_by_key(|lack| std::cmp::Reverse(lack.level));
        lacks.truncate(LISTED);
        lacks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_comparison_for_the_same_point_is_continued() {
        let (point, dropped) = (Uuid::from_u128(1), Uuid::from_u128(2));
        for (basis, arriving, done_bytes) in [
            (Basis::Unknown, point, 4096),
            (Basis::Unknown, dropped, 0),
            (Basis::Zeroes, point, 0),
        ] {
            let mut replica = ReplicaRecord::new("a", None, basis);
            replica.arriving = Some(Arriving {
                point: arriving,
                done_bytes: 4096,
            });
            compare_for(&mut replica, point);
            assert_eq!(
                (replica.basis, replica.arriving),
                (Basis::Unknown, Some(Arriving { point, done_bytes }))
            );
        }
    }
}
