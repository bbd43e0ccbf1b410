//! Snapshots and group snapshots. A snapshot's ID is its volume's UUID, `@` and its name. A group's ID is its snapshots' name.

use std::collections::{BTreeMap, BTreeSet};

use api::commands::{SnapshotCreate, SnapshotDelete};
use api::model::{self, SnapshotState};
use tonic::Status;

use super::parameters::reserves;
use super::volumes::FOR_CLONE;
use super::{Controller, NAME_LABEL, pool_name};
use crate::grpc::{Result, required, signed};
use crate::messages::{
    ById, CreateGroupRequest, CreateSnapshotRequest, Empty, Group, GroupRequest, GroupResponse,
    Map, OneSnapshot, Snapshot, Timestamp,
};

fn describe(snapshot: &model::Snapshot, volume_id: &str) -> Snapshot {
    let prefix = volume_id
        .split_inclusive('/')
        .find(|it| it.ends_with('/'))
        .unwrap_or_default();
    Snapshot {
        size_bytes: signed(snapshot.size_bytes),
        snapshot_id: format!("{volume_id}@{}", snapshot.name),
        source_volume_id: volume_id.to_owned(),
        creation_time: Some(Timestamp {
            seconds: snapshot.time.as_second(),
            nanos: snapshot.time.subsec_nanosecond(),
        }),
        ready_to_use: snapshot.state == SnapshotState::Good,
        group_snapshot_id: snapshot
            .group
            .as_ref()
            .map(|_| format!("{prefix}{}", snapshot.name))
            .unwrap_or_default(),
    }
}

fn group(id: &str, mut snapshots: Vec<Snapshot>) -> GroupResponse {
    for snapshot in &mut snapshots {
        id.clone_into(&mut snapshot.group_snapshot_id);
    }
    let creation_time = snapshots
        .first()
        .and_then(|snapshot| snapshot.creation_time);
    let ready_to_use = snapshots.iter().all(|snapshot| snapshot.ready_to_use);
    GroupResponse {
        group_snapshot: Some(Group {
            group_snapshot_id: id.to_owned(),
            snapshots,
            creation_time,
            ready_to_use,
        }),
    }
}

impl Controller {
    fn find_snapshot(&self, id: &str) -> Result<Option<model::Snapshot>> {
        let Some((volume_id, name)) = required("the snapshot ID", id)?.split_once('@') else {
            return Ok(None);
        };
        let Some(volume) = self.find(volume_id)? else {
            return Ok(None);
        };
        Ok(self
            .snapshots_of(Some(&volume.name))?
            .into_iter()
            .find(|snapshot| snapshot.name == name))
    }

    pub(super) fn snapshot(&self, id: &str) -> Result<model::Snapshot> {
        self.find_snapshot(id)?
            .ok_or_else(|| Status::not_found(format!("the pool has no snapshot {id}")))
    }

    /// The snapshots of the driver's volumes, all of them or those with this name.
    pub(super) fn all_snapshots(&self, name: Option<&str>) -> Result<Vec<Snapshot>> {
        let mut snapshots = self.snapshots_of(None)?;
        snapshots.retain(|it| {
            name.is_none_or(|name| it.name == name) && !it.name.starts_with(FOR_CLONE)
        });
        if snapshots.is_empty() {
            return Ok(Vec::new());
        }
        let volumes = self.labelled(NAME_LABEL.to_owned())?.into_iter();
        let ids: BTreeMap<String, String> = volumes
            .map(|volume| (volume.name, self.id(&volume.uuid)))
            .collect();
        Ok(snapshots
            .iter()
            .filter_map(|it| Some(describe(it, ids.get(&it.volume)?)))
            .collect())
    }

    /// Takes a snapshot of each volume at one instant, unless an earlier call has.
    fn take(&self, name: &str, volume_ids: &[String], parameters: &Map) -> Result<Vec<Snapshot>> {
        let reserve = reserves(parameters)?;
        let wanted: BTreeSet<&str> = volume_ids
            .iter()
            .map(|id| required("the source volume ID", id))
            .collect::<Result<_>>()?;
        if wanted.is_empty() {
            return Err(Status::invalid_argument("a source volume is required"));
        }
        let _claim = self.busy.claim(name)?;
        // The deletion of a volume would take a snapshot with it that it has not seen.
        let sources = wanted
            .iter()
            .filter(|id| **id != name)
            .map(|id| self.busy.claim(id));
        let _sources = sources.collect::<Result<Vec<_>>>()?;
        let old = self.all_snapshots(Some(name))?;
        if !old.is_empty() {
            let sources: BTreeSet<&str> = old
                .iter()
                .map(|snapshot| &*snapshot.source_volume_id)
                .collect();
            return match sources == wanted {
                true => Ok(old),
                false => Err(Status::already_exists(format!(
                    "the snapshot {name} is of other volumes"
                ))),
            };
        }
        let volumes = wanted.iter().map(|id| Ok((self.volume(id)?.name, *id)));
        let ids: BTreeMap<String, &str> = volumes.collect::<Result<_>>()?;
        let taken = self.ask(SnapshotCreate {
            name: name.to_owned(),
            volumes: ids.keys().cloned().collect(),
            domain: None,
            reserve,
        })?;
        Ok(taken
            .iter()
            .filter_map(|it| Some(describe(it, ids.get(&it.volume)?)))
            .collect())
    }

    pub(super) fn remove_snapshot(&self, snapshot: &model::Snapshot) -> Result<()> {
        self.ask(SnapshotDelete {
            name: snapshot.name.clone(),
            volumes: vec![snapshot.volume.clone()],
            domain: None,
            force: false,
        })
    }

    pub(super) fn create_snapshot(&self, request: CreateSnapshotRequest) -> Result<OneSnapshot> {
        let mut taken = self.take(
            &pool_name(&request.name)?,
            &[request.source_volume_id],
            &request.parameters,
        )?;
        Ok(OneSnapshot {
            snapshot: taken.pop(),
        })
    }

    pub(super) fn delete_snapshot(&self, request: ById) -> Result<Empty> {
        let _claim = self.busy.claim(&request.id)?;
        match self.find_snapshot(&request.id)? {
            Some(snapshot) if snapshot.group.is_some() => {
                return Err(Status::invalid_argument(format!(
                    "the snapshot is part of the group snapshot {}; delete that",
                    snapshot.name
                )));
            }
            Some(snapshot) => self.remove_snapshot(&snapshot)?,
            None => {}
        }
        Ok(Empty {})
    }

    pub(super) fn create_group(&self, request: CreateGroupRequest) -> Result<GroupResponse> {
        let name = pool_name(&request.name)?;
        Ok(group(
            &self.id(&name),
            self.take(&name, &request.source_volume_ids, &request.parameters)?,
        ))
    }

    /// The snapshots that a group still has. The request must name them all, if it names any.
    fn members(&self, request: &GroupRequest) -> Result<Vec<Snapshot>> {
        let members = self.all_snapshots(Some(self.without_prefix(required(
            "the group snapshot ID",
            &request.group_snapshot_id,
        )?)?))?;
        match members.iter().find(|it| {
            !request.snapshot_ids.is_empty() && !request.snapshot_ids.contains(&it.snapshot_id)
        }) {
            Some(other) => Err(Status::invalid_argument(format!(
                "the group also has the snapshot {}",
                other.snapshot_id
            ))),
            None => Ok(members),
        }
    }

    pub(super) fn get_group(&self, request: GroupRequest) -> Result<GroupResponse> {
        let members = self.members(&request)?;
        match members.len() < request.snapshot_ids.len().max(1) {
            true => Err(Status::not_found(format!(
                "snapshots of the group {} are missing",
                request.group_snapshot_id
            ))),
            false => Ok(group(&request.group_snapshot_id, members)),
        }
    }

    pub(super) fn delete_group(&self, request: GroupRequest) -> Result<Empty> {
        let _claim = self.busy.claim(&request.group_snapshot_id)?;
        let members = self.members(&request)?;
        if members.is_empty() {
            self.confirm_pool()?;
        }
        for member in members {
            if let Some(snapshot) = self.find_snapshot(&member.snapshot_id)? {
                self.remove_snapshot(&snapshot)?;
            }
        }
        Ok(Empty {})
    }
}
