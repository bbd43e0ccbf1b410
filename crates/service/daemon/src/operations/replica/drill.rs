//! `replica test`: a *drill* creates clones of a recovery point, so that guests can test them while replication continues.

use std::collections::BTreeMap;

use api::events::Operator;
use api::events::replica::ReplicaEvent;
use api::failure::{Code, Failure};
use api::model::{AccessRight, ReplicaGroup};
use api::protocol::{Shape, VolumeCreate};
use replication::Group;
use volume_manager::config::Reader;
use volume_manager::pool::{NewClone, snapshots};

use super::ReplicaOps;
use crate::lookup;
use crate::operations::Operations;
use crate::operations::access::names::check_new;
use crate::operations::volume::{Content, with_prefixes};

/// The key of the volume label that marks a clone as belonging to a drill. The label's value is the name of the replica group.
const LABEL: &str = "ringfence/drill";
/// The suffix in the name of a drill's clone. A clone that is renamed to a name without it no longer belongs to the drill.
const SUFFIX: &str = "-test";
const FULL_COPY: &str = "the clone of a thick replica is a full copy of its data";

api::handles! { Operations (self, operator, sink):
    ReplicaTest { name, at, initiators } => self.replicas.begin_drill(name, at, &initiators, operator),
    ReplicaTestEnd { name, force } => self.replicas.end_drill(&name, force, operator),
}

impl ReplicaOps {
    /// The names of the clones of all drills, by group.
    pub(super) fn drills(&self) -> BTreeMap<String, Vec<String>> {
        let mut drills = BTreeMap::<String, Vec<String>>::new();
        for record in self
            .pool
            .volumes()
            .iter()
            .map(|volume| volume.record())
            .filter(|it| it.replica.is_none() && it.name.ends_with(SUFFIX))
        {
            if let Some(group) = record.labels.get(LABEL) {
                drills
                    .entry(group.clone())
                    .or_default()
                    .push(record.name.clone());
            }
        }
        drills.values_mut().for_each(|clones| clones.sort());
        drills
    }

    fn clones_of(&self, group: &Group) -> Vec<String> {
        let mut clones = self.drills().remove(&group.name).unwrap_or_default();
        // Exclude volumes that are in a replica group. Their labels are copied from the other site, so they may have the drill's
        // label without being clones of a drill here.
        let groups = self.replicator.groups();
        clones.retain(|name| {
            lookup::volume(&self.pool, name).is_ok_and(|volume| {
                groups
                    .iter()
                    .all(|it| !it.volumes.contains(&volume.record().public_uuid()))
            })
        });
        clones
    }

    fn begin_drill(
        &self,
        name: String,
        at: Option<String>,
        initiators: &[String],
        operator: &Operator,
    ) -> Result<ReplicaGroup, Failure> {
        check_new(initiators.iter())?;
        let group = self.group(&name)?;
        if !self.clones_of(&group).is_empty() {
            return Err(
                Failure::exists(format!("a drill of group {name} is running")).advise(format!(
                    "end it with '{}'",
                    advice::command!("replica test {} --end", name)
                )),
            );
        }
        let point = at.as_ref().map_or(group.last_point(), |at| {
            group.points.iter().find(|it| it.name == *at)
        });
        let (point, volumes) = point
            .and_then(|point| Some((point, self.replicator.volumes_at(&group, point)?)))
            .ok_or_else(|| {
                Failure::not_found(format!(
                    "group {name} has no usable recovery point{}",
                    at.map(|at| format!(" {at}")).unwrap_or_default()
                ))
                .advise(format!(
                    "'{}' lists its points",
                    advice::command!("replica show {}", name)
                ))
            })?;
        let is_thick = volumes.iter().any(|it| it.record().thin.is_none());
        for volume in volumes {
            let record = volume.record();
            let new = VolumeCreate {
                name: format!("{:.58}{SUFFIX}", record.name),
                thin: Some(true),
                // Allow a clone with fewer copies while a disk or server is down. That is acceptable, because the clones are
                // deleted after the drill.
                allow_degraded: true,
                shape: Shape {
                    mirrors: Some(snapshots::thin_copies(&self.pool, &record.name).unwrap_or(1)),
                    ..Shape::default()
                },
                block_size_bytes: record.block_size.bytes(),
                writes: volume_manager::Writes::Durable.into(),
                labels: [(LABEL.to_owned(), name.clone())].into(),
                grants: initiators
                    .iter()
                    .map(|it| (it.clone(), AccessRight::ReadWrite))
                    .collect(),
                size_bytes: 0,
                on: Vec::new(),
                keys_on: Vec::new(),
                persist_always: record.persist == volume_manager::Persist::Always,
                chunk_bytes: None,
                lun: None,
                iops: None,
                rate_bytes_per_second: None,
                provider_limits: None,
                uuid: None,
                checksums: None,
                verify_every: None,
                identity: None,
                registrants: None,
                prefix_grants: BTreeMap::new(),
            };
            let clone = NewClone {
                volume: record.name.clone(),
                snapshot: point.name.clone(),
                reader: Reader::Clone,
            };
            if let Err(failure) =
                self.volumes
                    .create_volume(with_prefixes(new), Content::Clone(clone), operator)
            {
                self.end_drill(&name, true, operator)?;
                return Err(match failure.code {
                    Code::Exists => {
                        failure.advise("the drill needs that name; rename the volume that has it")
                    }
                    Code::NoSpace if is_thick => failure.advise(format!(
                        "{FULL_COPY}; add a device, or read the point with '{}'",
                        advice::command!(
                            "volume create NAME --from {}@{} --view",
                            record.name,
                            point.name
                        )
                    )),
                    _ => failure,
                });
            }
        }
        self.record_of_replica(ReplicaEvent::ReplicaTested {
            group: name.clone(),
            point: point.name.clone(),
            by: operator.clone(),
        });
        Ok(ReplicaGroup {
            warnings: Vec::from_iter(is_thick.then(|| FULL_COPY.to_owned())),
            ..self.replica_show(&name)?
        })
    }

    fn end_drill(
        &self,
        name: &str,
        force: bool,
        operator: &Operator,
    ) -> Result<ReplicaGroup, Failure> {
        let clones = self.clones_of(&*self.group(name)?);
        for clone in &clones {
            if !force
                && !lookup::volume(&self.pool, clone)?
                    .record()
                    .snapshots
                    .is_empty()
            {
                return Err(Failure::refused(format!("clone {clone} has snapshots"))
                    .with_code(Code::InUse)
                    .advise(
                        "to keep it, rename it; to delete it with its snapshots, add --force",
                    ));
            }
        }
        for clone in clones {
            self.volumes
                .volume_delete(&clone, force, true, None, operator)
                .map_err(|failure| match failure.code {
                    Code::InUse if !force => failure.advise(
                        "stop the guests of the drill and delete its fence domain, or add --force",
                    ),
                    _ => failure,
                })?;
        }
        self.replica_show(name)
    }
}
