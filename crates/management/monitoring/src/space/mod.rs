//! Tracks the space of thin volumes: which thin groups are low on space or full, and when they will be full. It reads no clock.

mod growth;

use std::collections::BTreeMap;
use std::time::Duration;

use api::events::space::SpaceEvent;
use api::model::space::percent_of;
use api::model::{PoolSpace, Room, SlabTrouble, SpaceLevel, ThinGroup};
use api::names::first_few;
use uuid::Uuid;
use volume_manager::config::Overcommit;
use volume_manager::pool::{GroupSpace, SpaceReport};

use growth::Growth;

/// A thin group that is low on space keeps that level until its usage is this many percentage points below the warning threshold.
const HYSTERESIS_PERCENT: u8 = 2;
/// Enough free space for any write: the longest write, plus the keys and the log of a new slab.
const ROOM_FOR_A_WRITE_BYTES: u64 = 36 << 20;

#[derive(Debug, Default)]
struct Known {
    level: SpaceLevel,
    growth: Growth,
    /// A write has found no room, and the group has been full since.
    was_blocked: bool,
}

/// Whether a thin group has too little space for writes. A write needs space for all of its chunks, so a full group may have some
/// left. After a write was blocked, the group stays full until a quarter of its size is free, or [`ROOM_FOR_A_WRITE_BYTES`] if
/// that is less. The absence of further blocked writes proves nothing, because the guest may have been paused.
fn is_full(group: &GroupSpace, was_blocked: bool) -> bool {
    // The required free space scales with the group's size, so that a small group can recover.
    let share_bytes = group.size_bytes / if was_blocked { 4 } else { 100 };
    group.is_blocked || group.free_bytes < share_bytes.clamp(1, ROOM_FOR_A_WRITE_BYTES)
}

/// Tracks the level and the growth of each group of thin volumes, from one space report to the next.
#[derive(Debug, Default)]
pub struct SpaceWatch {
    groups: BTreeMap<Uuid, Known>,
    warn_at_percent: u8,
    full_devices: Vec<String>,
    /// The groups that had a job in the last report.
    with_jobs: Vec<Uuid>,
}

/// The figure by which a thin group's growth is measured: the thin data that must be stored on the group's devices, in bytes,
/// divided by the group's number of copies. It covers the group's own data, and that of the groups that can use only those
/// devices. Unlike the free space, this figure does not jump when a device, a slab or a thick volume is added. A group with a job
/// is left out, because the chunks that a job moves are not growth.
fn competing_bytes(group: &GroupSpace, all: &[GroupSpace]) -> u64 {
    let competes = |other: &&GroupSpace| {
        group.on.is_empty()
            || !other.on.is_empty() && other.on.iter().all(|it| group.on.contains(it))
    };
    let taken = all
        .iter()
        .filter(competes)
        .filter(|it| !it.has_job)
        .map(|it| it.used_bytes * it.copies as u64);
    taken.sum::<u64>() / group.copies.max(1) as u64
}

fn event(group: &ThinGroup) -> SpaceEvent {
    let (volumes, used_percent) = (group.volumes_in_words(), group.used_percent);
    let (free_bytes, group_level, group) = (group.free_bytes, group.level, group.uuid.clone());
    match group_level {
        SpaceLevel::Good => SpaceEvent::SpaceRecovered {
            group,
            volumes,
            used_percent,
        },
        SpaceLevel::Low => SpaceEvent::SpaceLow {
            group,
            volumes,
            used_percent,
            free_bytes,
        },
        SpaceLevel::Full => SpaceEvent::SpaceFull { group, volumes },
    }
}

impl SpaceWatch {
    /// Notes the names of the devices whose file system is full.
    pub fn set_full_devices(&mut self, names: Vec<String>) {
        self.full_devices = names;
    }

    /// Why I/O to the volumes of a thin group fails, if the cause is something other than the group's own lack of space.
    fn trouble(&self, group: &GroupSpace) -> Option<String> {
        if !group.unusable_slabs.is_empty() {
            let slabs = first_few(group.unusable_slabs.iter().map(String::as_str));
            return Some(format!("{slabs} cannot be used"));
        }
        if group.is_cut_off {
            return Some("its devices are out of use".to_owned());
        }
        let mut devices = group.slab_devices.iter();
        let full = devices.find(|name| self.full_devices.contains(name))?;
        Some(format!("the file system of {full} is full"))
    }

    /// Converts a space report that was made at `now` to its API form, with each group's level and forecast. Also returns an
    /// event for each group whose level has changed.
    pub fn note(&mut self, report: &SpaceReport, now: Duration) -> (PoolSpace, Vec<SpaceEvent>) {
        let mut before = std::mem::take(&mut self.groups);
        let is_same_threshold =
            std::mem::replace(&mut self.warn_at_percent, report.warn_at_percent)
                == report.warn_at_percent;
        // A slab counts as full until its table was read. Take no growth sample meanwhile, because the jump would look like
        // growth.
        let is_exact =
            report.unusable_slabs.is_empty() && !report.groups.iter().any(|group| group.is_loading);
        let with_jobs = Vec::from_iter(
            report
                .groups
                .iter()
                .filter(|it| it.has_job)
                .map(|it| it.uuid),
        );
        if with_jobs != self.with_jobs {
            // The set of groups that `competing_bytes` sums has changed, so earlier samples are not comparable.
            for known in before.values_mut() {
                known.growth = Growth::default();
            }
            self.with_jobs = with_jobs;
        }
        let (mut groups, mut events) = (Vec::new(), Vec::new());
        for group in &report.groups {
            let mut known = before.remove(&group.uuid).unwrap_or_default();
            let mut described = describe_group(group);
            described.trouble = self.trouble(group);
            let was_low = known.level != SpaceLevel::Good && is_same_threshold;
            let margin = if was_low { HYSTERESIS_PERCENT } else { 0 };
            described.level = if group.is_cut_off || group.is_loading && !group.is_blocked {
                // The group's free space is not known at the moment, so keep its level.
                known.level
            } else if is_full(group, known.was_blocked) {
                SpaceLevel::Full
            } else if described.used_percent >= report.warn_at_percent.saturating_sub(margin).max(1)
            {
                SpaceLevel::Low
            } else {
                SpaceLevel::Good
            };
            let has_room = described.level != SpaceLevel::Full;
            known.was_blocked = !has_room && (known.was_blocked || group.is_blocked);
            if is_exact {
                let used_bytes = competing_bytes(group, &report.groups);
                known.growth.note(now, used_bytes);
                described.full_in_s = known
                    .growth
                    .full_in_s(now, used_bytes, group.free_bytes)
                    .filter(|_| has_room);
            }
            if std::mem::replace(&mut known.level, described.level) != described.level {
                events.push(event(&described));
            }
            self.groups.insert(group.uuid, known);
            groups.push(described);
        }
        (describe(report, groups, &self.full_devices), events)
    }
}

fn describe_group(group: &GroupSpace) -> ThinGroup {
    let taken_bytes = group.size_bytes.saturating_sub(group.free_bytes);
    ThinGroup {
        uuid: group.uuid.to_string(),
        tenant: group.tenant.clone(),
        copies: group.copies,
        on: group.on.clone(),
        chunk_bytes: group.chunk_bytes,
        volumes: group.volumes,
        first_volume: group.first_volume.clone(),
        slabs: group.slabs,
        used_bytes: group.used_bytes,
        free_bytes: group.free_bytes,
        used_percent: match group.free_bytes {
            0 => 100,
            _ => percent_of(taken_bytes, group.size_bytes) as u8,
        },
        level: SpaceLevel::Good,
        full_in_s: None,
        writes_blocked: group.is_blocked,
        trouble: None,
    }
}

fn describe(report: &SpaceReport, groups: Vec<ThinGroup>, full_devices: &[String]) -> PoolSpace {
    let level = groups
        .iter()
        .map(|group| group.level)
        .max()
        .unwrap_or_default();
    let free_bytes = report.unallocated_bytes + report.free_in_slabs_bytes;
    let used_bytes = report.size_bytes.saturating_sub(free_bytes);
    let data_bytes = report.thick_bytes + report.snapshot_store_bytes + report.thin_bytes;
    let rooms = report.rooms.iter().map(|room| Room {
        copies: room.copies,
        size_bytes: room.size_bytes,
        free_bytes: room.free_bytes,
        thick_bytes: room.thick_bytes,
        thin_bytes: room.thin_bytes,
        degraded: room
            .degraded
            .map(|(thick_bytes, thin_bytes)| api::model::DegradedRoom {
                thick_bytes,
                thin_bytes,
            }),
    });
    let troubles = report.unusable_slabs.iter().map(|slab| SlabTrouble {
        slab: slab.name.clone(),
        damaged: slab.is_damaged,
        reverted: slab.is_reverted,
        reason: slab.reason.clone(),
        devices: slab.devices.clone(),
        volume_count: slab.users.count,
        volumes: slab.users.names.clone(),
    });
    PoolSpace {
        size_bytes: report.size_bytes,
        used_bytes,
        thick_bytes: report.thick_bytes,
        snapshot_store_bytes: report.snapshot_store_bytes,
        thin_bytes: report.thin_bytes,
        shared_bytes: report.shared_bytes,
        overhead_bytes: used_bytes.saturating_sub(data_bytes),
        free_bytes,
        free_in_slabs_bytes: report.free_in_slabs_bytes,
        free_for_keys_bytes: report.spare_bytes,
        free_out_of_use_bytes: report.out_of_use_bytes,
        full_devices: full_devices.to_vec(),
        is_quota: false,
        promised_bytes: report.promised_bytes,
        promise_limit_bytes: report.promise_limit_bytes,
        overcommit_percent: match report.overcommit {
            Overcommit::Percent(percent) => Some(percent),
            Overcommit::Unlimited => None,
        },
        warn_at_percent: report.warn_at_percent,
        give_up_snapshots: Some(report.give_up_snapshots.unwrap_or_default().into()),
        thin_volumes: groups.iter().map(|group| group.volumes).sum(),
        level,
        full_in_s: groups
            .iter()
            .filter_map(|group| group.full_in_s)
            .min()
            .filter(|_| level != SpaceLevel::Full),
        default_copies: report.default_copies,
        room: rooms.collect(),
        groups,
        slab_troubles: troubles.collect(),
        reclaim_held: report.is_reclaim_held,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A group whose devices hold 1,000 bytes.
    fn group(number: u128, on: &[&str], copies: usize, used_bytes: u64) -> GroupSpace {
        GroupSpace {
            uuid: Uuid::from_u128(number),
            on: on.iter().map(|name| (*name).to_owned()).collect(),
            copies,
            used_bytes,
            free_bytes: 1000 - used_bytes,
            size_bytes: 1000,
            ..GroupSpace::default()
        }
    }

    fn report(groups: Vec<GroupSpace>) -> SpaceReport {
        SpaceReport {
            warn_at_percent: 80,
            groups,
            ..SpaceReport::default()
        }
    }

    #[test]
    fn a_level_has_one_event_and_does_not_flap_at_the_threshold() {
        use SpaceLevel::{Full, Good, Low};
        let mut watch = SpaceWatch::default();
        let mut step = |used_bytes, change: fn(&mut SpaceReport)| {
            let mut report = report(vec![group(1, &[], 1, used_bytes), group(2, &[], 1, 0)]);
            change(&mut report);
            let (space, events) = watch.note(&report, Duration::ZERO);
            (space.level, events.len())
        };
        assert_eq!(step(1000, |it| it.groups[0].is_loading = true), (Good, 0));
        assert_eq!(step(1000, |it| it.groups[0].is_cut_off = true), (Good, 0));
        let steps = [799, 800, 790, 801, 779, 790, 1000, 990].map(|used| step(used, |_| ()));
        assert_eq!(
            steps,
            [
                (Good, 0),
                (Low, 1),
                (Low, 0),
                (Low, 0),
                (Good, 1),
                (Good, 0),
                (Full, 1),
                (Low, 1)
            ]
        );
        assert_eq!(step(800, |it| it.warn_at_percent = 81), (Good, 1));
        assert_eq!(step(100, |it| it.groups[0].is_blocked = true), (Full, 1));
    }

    #[test]
    fn a_group_fills_with_the_data_that_must_go_to_its_devices() {
        let mut watch = SpaceWatch::default();
        let groups = |mirrored| {
            vec![
                group(1, &[], 1, 0),
                group(2, &["a", "b"], 2, mirrored),
                group(3, &["c"], 1, 0),
            ]
        };
        watch.note(&report(groups(0)), Duration::ZERO);
        let mut later = report(groups(100));
        // A new thick volume takes room, but is no growth.
        later.groups[2].free_bytes = 10;
        let (space, _) = watch.note(&later, Duration::from_secs(100));
        let times = Vec::from_iter(space.groups.iter().map(|it| it.full_in_s));
        assert_eq!(
            (times, space.full_in_s),
            (vec![Some(500), Some(900), None], Some(500))
        );
    }

    #[test]
    fn a_group_stays_full_until_the_write_that_failed_has_room() {
        use SpaceLevel::{Full, Low};
        let (mut watch, mut now) = (SpaceWatch::default(), Duration::ZERO);
        let mut step = |free_mib: u64, is_blocked| {
            let group = GroupSpace {
                used_bytes: (1000 - free_mib) << 20,
                free_bytes: free_mib << 20,
                size_bytes: 1000 << 20,
                is_blocked,
                ..group(1, &[], 1, 0)
            };
            now += Duration::from_secs(10);
            let (space, _) = watch.note(&report(vec![group]), now);
            assert_eq!(space.full_in_s, space.groups[0].full_in_s);
            (space.level, space.full_in_s.is_some())
        };
        assert_eq!(step(100, false), (Low, false));
        assert_eq!(step(20, false), (Low, true));
        assert_eq!(step(20, true), (Full, false));
        assert_eq!(step(20, false), (Full, false), "the guest was paused");
        assert_eq!(step(31, false), (Full, false));
        assert_eq!(step(40, false), (Low, true));
        assert_eq!(step(20, false), (Low, true));
        assert_eq!(step(1, false), (Full, false), "no write has waited yet");
    }

    #[test]
    fn a_group_with_free_space_shows_why_its_io_fails() {
        let mut watch = SpaceWatch::default();
        watch.set_full_devices(vec!["d2".to_owned()]);
        let mut groups = [1, 2, 3, 4].map(|number| group(number, &[], 1, 0));
        groups[0].slab_devices = vec!["d1".to_owned()];
        groups[1].slab_devices = vec!["d1".to_owned(), "d2".to_owned()];
        groups[2].unusable_slabs = vec!["slab:2".to_owned()];
        groups[3].is_cut_off = true;
        let (space, _) = watch.note(&report(groups.to_vec()), Duration::ZERO);
        assert_eq!(
            Vec::from_iter(space.groups.iter().map(|it| it.trouble.as_deref())),
            [
                None,
                Some("the file system of d2 is full"),
                Some("slab:2 cannot be used"),
                Some("its devices are out of use")
            ]
        );
    }

    #[test]
    fn chunks_that_a_job_moves_are_no_growth() {
        let (mut watch, mut now) = (SpaceWatch::default(), Duration::ZERO);
        let mut step = |written, moved, has_job| {
            let target = GroupSpace {
                has_job,
                ..group(2, &[], 2, moved)
            };
            now += Duration::from_secs(10);
            watch
                .note(&report(vec![group(1, &[], 1, written), target]), now)
                .0
                .full_in_s
        };
        assert_eq!(
            [step(0, 0, false), step(0, 50, true), step(0, 100, true)],
            [None; 3]
        );
        assert_eq!(
            [step(0, 150, false), step(0, 150, false)],
            [None; 2],
            "after the job"
        );
        assert_eq!(step(0, 200, true), None);
        assert_eq!(
            step(100, 250, true),
            Some(90),
            "the guests of another group still count"
        );
    }
}
