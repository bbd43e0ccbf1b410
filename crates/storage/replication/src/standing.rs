//! What the sites learn about each other besides their epochs: whether one serves, how their clocks differ, and whether the
//! primary went back in time.
//!
//! The identity of a point contains its epoch and a rising number. A primary stores each point before it sends it. So if the
//! receiver has a point of the newest epoch with a higher number than all of the primary's, the primary was restored.
//! The sites find that out again before each round, and store only the hold on that point.

use block::BlockDevice;
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume_manager::VolumeRecord;

use crate::error::{ReplicaError, Result};
use crate::group::{Group, SiteRole, Standing};
use crate::history::{HELD_POINTS, hold};
use crate::replicator::{Activity, Replicator};
use crate::services::{Happening, Services};

/// The version of the UUIDs that have a number. The points of ringfence 0.2.0 have random ones.
const NUMBERED: usize = 8;

fn number_of(point: Uuid) -> u32 {
    match point.get_version_num() {
        NUMBERED => point.as_fields().0,
        _ => 0,
    }
}

fn is_of_epoch(point: Uuid, epoch: u64) -> bool {
    point.as_fields().1 == epoch as u16
}

impl Group {
    fn highest_number(&self) -> u32 {
        let numbers = self.points.iter().map(|point| number_of(point.uuid));
        numbers.max().unwrap_or(0)
    }

    /// The identity of the next point that this site takes.
    pub(crate) fn next_point(&self) -> Uuid {
        let mut bytes = fresh_uuid().into_bytes();
        bytes[..4].copy_from_slice(&self.highest_number().saturating_add(1).to_be_bytes());
        bytes[4..6].copy_from_slice(&(self.epoch as u16).to_be_bytes());
        uuid::Builder::from_custom_bytes(bytes).into_uuid()
    }
}

impl Activity {
    /// Whether the receiver has a newer point than the primary knows, and no operator has chosen between them.
    pub fn source_went_back(&self, group: &Group) -> bool {
        self.forgotten_point.is_some_and(|point| {
            // A primary that went back to an earlier epoch has the receiver's as that of a rival.
            group
                .rival
                .is_none_or(|epoch| epoch > group.epoch && self.other_is_replica == Some(true))
                && is_of_epoch(point, group.rival.unwrap_or(group.epoch))
                && (group.role.has_own_data() || group.base == Some(point))
        })
    }
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// What this site says about itself.
    pub(crate) fn standing(&self, group: &Group) -> Standing {
        Standing {
            epoch: group.epoch,
            has_own_data: group.role.has_own_data(),
            is_offering: group.role == SiteRole::Offering,
            now_ms: Some(self.services.now_ms()),
            point: match group.role {
                SiteRole::Replica => group.base,
                _ => self.activity(&group.name).forgotten_point,
            },
        }
    }

    /// Notes that a group is served although the other site has not answered since the start.
    pub fn note_unconfirmed(&self, name: &str) {
        self.slot(name).activity.lock().is_unconfirmed = true;
    }

    /// Whether the first answer to this daemon shows that its keys and fences are old. A later answer stops no primary, because
    /// the other site could then stop production at will.
    pub(crate) fn started_behind(&self, group: &Group) -> bool {
        let activity = self.activity(&group.name);
        group.role == SiteRole::Primary
            && !activity.has_answered
            && activity.source_went_back(group)
    }

    /// Whether this site serves a group of which the other site is known to have newer data.
    pub fn is_outdated(&self, group: &Group) -> bool {
        group.role == SiteRole::Primary && group.is_superseded() || self.started_behind(group)
    }

    /// Notes what the other site has said. The group has its new role already.
    pub(crate) async fn hear(&self, group: &Group, other: Standing, is_answer: bool) -> Result<()> {
        let (slot, before) = (
            self.slot(&group.name),
            self.activity(&group.name).forgotten_point,
        );
        let named = other
            .point
            .filter(|point| is_of_epoch(*point, other.epoch.max(group.epoch)));
        let forgotten = match (group.role.has_own_data(), other.has_own_data) {
            (true, false) if is_answer => {
                named.filter(|point| number_of(*point) > group.highest_number())
            }
            (false, true) => named.filter(|point| group.base == Some(*point)).or(before),
            _ => before,
        };
        let is_new = forgotten.is_some() && forgotten != before;
        if is_new && !group.role.has_own_data() {
            let keep = |record: &mut VolumeRecord| {
                if record.snapshots.iter().filter(|it| it.held).count() < HELD_POINTS {
                    hold(record, forgotten);
                } else {
                    tracing::warn!(
                        volume = record.name,
                        "the last point is not held, because the replica has too many holds"
                    );
                }
                Ok(())
            };
            self.store_with(group, &self.volumes(group), &keep).await?;
        }
        {
            let mut activity = slot.activity.lock();
            let is_replica = !other.has_own_data && !other.is_offering;
            // A request may be older than a promotion, so only an answer shows that the other site is a replica.
            let is_certain = is_answer || !is_replica || activity.other_is_replica == Some(true);
            activity.other_is_replica = is_certain.then_some(is_replica);
            activity.is_unconfirmed &= !is_certain || group.is_superseded();
            activity.forgotten_point = forgotten;
            activity.clock_ahead_ms = other
                .now_ms
                .map(|ms| ms.saturating_sub(self.services.now_ms()));
        }
        if is_new {
            self.services.record(group, Happening::RivalFound);
        }
        Ok(())
    }
}

/// Why a primary that went back in time sends nothing.
pub(crate) fn went_back(group: &Group) -> ReplicaError {
    let (name, site) = (&group.name, &group.site);
    ReplicaError::refused(
        format!("this site went back in time, and site {site} has newer data of group {name}"),
        format!(
            "run '{}' at the site whose data is to be served",
            advice::command!("replica promote {} --force --members ...", name)
        ),
    )
}
