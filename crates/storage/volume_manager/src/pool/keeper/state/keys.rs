//! What the keeper remembers about the replicas of a volume's keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use page_store::{ReplicaHealth, ReplicaInfo};
use uuid::Uuid;

use super::timers::{Backoff, Timer};

/// When the keys of a volume are checked, and what the last checks have found.
#[derive(Default)]
pub struct KeysCare {
    backoff: Backoff,
    check: Timer,
    /// How often the volume was marked as changed.
    change_marks: u64,
    /// That count at the start of the last check that found the keys healthy.
    well_at: Option<u64>,
    /// The replicas that were reported as lost, and since when.
    lost: BTreeMap<Uuid, Duration>,
    /// Devices on which a new replica could not be created.
    refused: BTreeSet<Uuid>,
}

impl KeysCare {
    /// Makes the keys need another check.
    pub fn mark_changed(&mut self) {
        self.change_marks += 1;
    }

    /// How often the volume was marked as changed.
    pub fn change_marks(&self) -> u64 {
        self.change_marks
    }

    /// Whether the keys were found healthy, and the volume was not marked as changed since.
    pub fn are_well(&self) -> bool {
        self.well_at == Some(self.change_marks)
    }

    /// Whether a check is due. If so, the next one is due after `interval`.
    pub fn begin_check(&mut self, now: Duration, interval: Duration) -> bool {
        self.backoff.is_over(now) && self.check.fires(now, interval)
    }

    /// Notes the result of a check that began at this count of [`KeysCare::change_marks`].
    pub fn end_check(&mut self, change_marks: u64, are_well: bool) {
        self.well_at = are_well.then_some(change_marks);
    }

    /// Notes a failed repair, which delays the next check.
    pub fn failed(&mut self, now: Duration) {
        self.backoff.failed(now);
    }

    /// Ends the delay after failed repairs. The interval between two checks still applies.
    pub fn forget_failures(&mut self) {
        self.backoff.worked();
    }

    /// Makes the next check due at once.
    pub fn check_now(&mut self) {
        self.forget_failures();
        self.check.advance_to(Duration::ZERO);
    }

    /// Notes which replicas are stale. Returns those that were not stale before, each with its reason.
    pub fn note_health<'a>(
        &mut self,
        health: &'a [ReplicaInfo],
        now: Duration,
    ) -> Vec<(&'a ReplicaInfo, &'a str)> {
        let is_lost = |uuid: Uuid| {
            health
                .iter()
                .any(|it| it.uuid == uuid && it.health != ReplicaHealth::Current)
        };
        self.lost.retain(|uuid, _| is_lost(*uuid));
        let mut new = Vec::new();
        for info in health {
            if let ReplicaHealth::Stale(reason) = &info.health {
                self.lost.entry(info.uuid).or_insert_with(|| {
                    new.push((info, reason.as_str()));
                    now
                });
            }
        }
        new
    }

    /// How long each stale replica has been stale.
    pub fn stale_for(&self, now: Duration) -> BTreeMap<Uuid, Duration> {
        let lost = self.lost.iter();
        lost.map(|(uuid, since)| (*uuid, now.saturating_sub(*since)))
            .collect()
    }

    /// Notes whether a new replica could be created on a device.
    pub fn note_added(&mut self, device: Uuid, has_worked: bool) {
        if has_worked {
            self.refused.clear();
        } else {
            self.refused.insert(device);
        }
    }

    /// Splits devices into those that are tried first, and those that have refused a replica. If all have refused, all are tried.
    pub(in crate::pool) fn split_by_refusal(
        &mut self,
        devices: Vec<Uuid>,
    ) -> (Vec<Uuid>, Vec<Uuid>) {
        if devices.iter().all(|device| self.refused.contains(device)) {
            self.refused.clear();
        }
        devices
            .into_iter()
            .partition(|device| !self.refused.contains(device))
    }
}
