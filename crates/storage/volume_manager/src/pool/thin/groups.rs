//! Groups: the thin volumes that put their new chunks into the same slabs.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Config, DEFAULT_THIN_CHUNK_BYTES, PlexLayout, RelocationGoal, VolumeRecord};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;

use super::servers::is_beside;
use crate::pool::jobs::{devices_of, request_of};
use crate::pool::stores::{lasting_plexes, wanted_copies};
use crate::pool::{CreateVolume, Inner, LayoutRequest, PoolError};

/// What the volumes of a group have in common, and what its slabs are made like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::pool) struct Shape {
    pub(in crate::pool) tenant: Option<String>,
    pub(in crate::pool) copies: usize,
    pub(super) layout: LayoutRequest,
    /// The devices that it is restricted to, sorted; empty for any.
    pub(in crate::pool) placement: Vec<Uuid>,
    /// The placement ends with a move. The family has the group for itself until then, because its slabs lose the placement too.
    pub(super) is_temporary: bool,
    pub(in crate::pool) chunk_bytes: u32,
}

impl Shape {
    /// The shape that a volume has when its job is done.
    pub(super) fn of(record: &VolumeRecord, chunk_bytes: u32) -> Self {
        let (copies, layout, placement) = match record.relocation_goal() {
            Some(goal) => (goal.copies, layout_of(goal), &goal.placement),
            None => (
                wanted_copies(record),
                lasting_plexes(record)
                    .next()
                    .map(request_of)
                    .unwrap_or_default(),
                record
                    .job
                    .as_ref()
                    .map_or(&record.placement, |job| &job.placement),
            ),
        };
        let mut placement = placement.clone();
        placement.sort_unstable();
        Shape {
            tenant: record.tenant().map(str::to_owned),
            copies,
            layout,
            placement,
            is_temporary: record.relocation_goal().is_some_and(|it| it.is_temporary),
            chunk_bytes,
        }
    }

    /// The shape of a volume's chunks, if it has any.
    pub(in crate::pool) fn of_member(record: &VolumeRecord) -> Option<Self> {
        Some(Shape::of(record, record.written_branch()?.chunk_bytes))
    }

    /// The shape that a moving volume keeps until its new copy is complete.
    pub(in crate::pool) fn of_source(record: &VolumeRecord) -> Option<Self> {
        let source = record.kept_source()?;
        Some(Shape {
            copies: source.copies,
            layout: record.plexes.first().map(request_of).unwrap_or_default(),
            placement: source.devices.clone(),
            ..Shape::of_member(record)?
        })
    }

    /// The shape of a group's new slabs. If its volumes differ, one that is moving there decides, or else the one with the most
    /// copies.
    pub(super) fn of_group(config: &Config, group: Uuid) -> Option<Self> {
        let members = config
            .volumes
            .values()
            .filter(|it| group_of(it) == Some(group));
        Shape::of_member(
            members.max_by_key(|it| (it.relocation_goal().is_some(), wanted_copies(it)))?,
        )
    }
}

impl<D: BlockDevice> Inner<D> {
    /// Puts the devices first that the volumes of a group depend on anyway, so that small volumes do not stop with the loss of
    /// any disk. A device with less than half the room of the emptiest keeps its place, because mirrors need room on several.
    pub(super) fn prefer_home(&self, group: Uuid, on: &mut [Uuid]) -> Result<(), PoolError> {
        let home = self.totals()?.home_of(group).to_vec();
        let free = self.space.free_bytes(self.config()?)?;
        let room = |device: &Uuid| free.get(device).map_or(0, |it| it.for_data);
        let most_bytes = on.iter().map(room).max().unwrap_or(0);
        on.sort_by_key(|device| !home.contains(device) || room(device) < most_bytes / 2);
        Ok(())
    }

    /// [`Inner::prefer_home`] for the own copies of a new volume, if it is thin and will join a group.
    pub(in crate::pool) fn prefer_home_for(
        &self,
        request: &CreateVolume,
        placement: &[Uuid],
        on: &mut [Uuid],
    ) -> Result<(), PoolError> {
        if !request.thin {
            return Ok(());
        }
        let mut placement = placement.to_vec();
        placement.sort_unstable();
        let shape = Shape {
            tenant: iscsi_name::tenant::of(&request.name).map(str::to_owned),
            copies: request.mirrors.max(1),
            layout: request.layout,
            placement,
            is_temporary: false,
            chunk_bytes: request.chunk_bytes.unwrap_or(DEFAULT_THIN_CHUNK_BYTES),
        };
        let group = self.totals()?.group_with(&shape, |_| true);
        group.map_or(Ok(()), |group| self.prefer_home(group, on))
    }
}

/// The layout of a goal as a request.
pub(in crate::pool) fn layout_of(goal: &RelocationGoal) -> LayoutRequest {
    match goal.layout {
        PlexLayout::Linear => LayoutRequest::Linear,
        PlexLayout::Striped { stripe_unit_bytes } => LayoutRequest::Striped {
            columns: Some(goal.columns),
            stripe_unit_bytes: Some(stripe_unit_bytes),
        },
    }
}

/// The group whose slabs take the new chunks of a volume.
pub(super) fn group_of(record: &VolumeRecord) -> Option<Uuid> {
    record.written_branch().map(|thin| thin.group)
}

/// The groups with a volume that has checksums. Their slabs have checksums too.
pub(super) fn groups_with_checksums(config: &Config) -> BTreeSet<Uuid> {
    config
        .volumes
        .values()
        .filter(|it| it.checksums.is_some())
        .filter_map(group_of)
        .collect()
}

/// The group of the other thin volumes with the tenant, copies, layout and placement of `record`, or else a new one. A group
/// that has two owners, because one of its volumes was given to a tenant, takes no more volumes.
pub(in crate::pool) fn group_for(config: &Config, record: &VolumeRecord, chunk_bytes: u32) -> Uuid {
    let shape = Some(Shape::of(record, chunk_bytes));
    if shape.as_ref().is_some_and(|it| it.is_temporary) {
        return fresh_uuid();
    }
    let of_others = config
        .volumes
        .values()
        .filter(|it| it.tenant() != record.tenant());
    let of_others: BTreeSet<Uuid> = of_others.filter_map(group_of).collect();
    let own = config
        .volumes
        .values()
        .filter(|it| it.uuid != record.uuid && it.tenant() == record.tenant());
    own.filter(|other| Shape::of_member(other) == shape && !other.has_unfinished_slabs())
        // The own copies of a volume that moves follow its chunks.
        .filter(|other| {
            record.relocation_goal().is_some()
                || is_beside(config, record, devices_of(&other.plexes))
        })
        .filter_map(group_of)
        .find(|group| !of_others.contains(group))
        .unwrap_or_else(fresh_uuid)
}
