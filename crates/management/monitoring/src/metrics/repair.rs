//! The metrics of automatic repair.

use std::collections::BTreeMap;
use std::fmt;

use api::model::{RepairMode, VolumeRepairState};

use super::families::{Families, name};
use super::{Metrics, NO_LABELS};

impl Metrics {
    pub(super) fn repair(&self, families: &mut Families<'_>) -> fmt::Result {
        let pool = self.facts.pool.as_ref();
        let Some(repair) = pool.and_then(|pool| pool.repair.as_ref()) else {
            return Ok(());
        };
        families.gauge(
            name(
                "repair_enabled",
                "1 when lost copies are rebuilt automatically, 0 when that is off or suspended.",
            ),
            [(NO_LABELS, u64::from(repair.state == RepairMode::On))],
        )?;
        // Report the usual states even with a count of zero, so that graphs have no gaps.
        let usual = [
            VolumeRepairState::Waiting,
            VolumeRepairState::Queued,
            VolumeRepairState::Running,
            VolumeRepairState::NoDevice,
            VolumeRepairState::NoRoom,
        ];
        let mut states = BTreeMap::from(usual.map(|state| (state.as_str(), 0_u64)));
        for volume in &repair.volumes {
            *states.entry(volume.state.as_str()).or_default() += 1;
        }
        families.gauge(
            name(
                "repair_volumes",
                "Volumes that have lost a copy, by the state of their repair.",
            ),
            states
                .into_iter()
                .map(|(state, count)| ([("state", state)], count)),
        )
    }
}
