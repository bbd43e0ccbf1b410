//! Thin volumes that run out of space, and slabs that cannot be used.

use api::health::Level;
use api::health::incident::{some, volumes};
use api::model::space::percent_of;
use api::model::{PoolSpace, SlabTrouble, SpaceLevel, ThinGroup};
use api::size::HumanSize;
use api::time::rough_seconds_text;

use super::Finding;

/// If all thin groups are short of space, one finding for the whole pool replaces theirs. That requires the pool's usage to be at
/// most this many percentage points below the threshold. The margin allows for the space that thin volumes leave free for keys.
const NEAR_PERCENT: u64 = 5;

const FREE_SPACE: &str = "delete volumes or snapshots, or run fstrim in the guests; 'ringfence pool space' shows what takes the space";

pub(super) fn findings(space: &PoolSpace) -> Vec<Finding> {
    let used_percent = percent_of(space.used_bytes, space.size_bytes);
    let is_of_pool = |level: SpaceLevel, percent: u8| {
        used_percent + NEAR_PERCENT >= percent.into()
            && !space.groups.is_empty()
            && space.groups.iter().all(|group| group.level >= level)
    };
    let is_full = is_of_pool(SpaceLevel::Full, 100);
    let is_low = is_of_pool(SpaceLevel::Low, space.warn_at_percent)
        && space
            .groups
            .iter()
            .any(|it| it.level == SpaceLevel::Low && !is_special(it));
    let mut found = Vec::new();
    if is_full || is_low {
        found.push(of_pool(space, is_full));
    }
    let own = space.groups.iter().filter(|group| match group.level {
        SpaceLevel::Good => false,
        SpaceLevel::Low => !is_low || is_special(group),
        SpaceLevel::Full => !is_full,
    });
    found.extend(own.map(of_group));
    found.extend(space.slab_troubles.iter().map(of_slab));
    if space.reclaim_held {
        let what = "no space of thin volumes is given back, because the pool was recovered and its slabs may have newer data";
        found.push(Finding::new("reclaim-held", "", Level::Warning, what.to_owned()).advise(
            "check that the thin volumes and their snapshots are complete, then run 'ringfence pool reclaim'",
        ));
    }
    found
}

/// Whether the group is mirrored or restricted to certain devices, so that adding one device may not help it.
fn is_special(group: &ThinGroup) -> bool {
    group.copies > 1 || !group.on.is_empty()
}

fn forecast(full_in_s: Option<u64>) -> String {
    full_in_s.map_or_else(String::new, |seconds| {
        format!(
            "; at the present rate it will be full in {}",
            rough_seconds_text(seconds)
        )
    })
}

fn effect(is_blocked: bool) -> &'static str {
    match is_blocked {
        true => "writes to new space are waiting or failing",
        false => "writes to new space will fail",
    }
}

/// The advice for giving these groups more space.
fn more_room<'a>(groups: impl Iterator<Item = &'a ThinGroup>) -> String {
    match groups.map(|group| group.copies).max() {
        Some(copies @ 2..) => format!(
            "add devices ('ringfence device add NAME PATH') so that {copies} of them have free space, on different servers if \
             several have disks"
        ),
        _ => "add a device ('ringfence device add NAME PATH')".to_owned(),
    }
}

fn of_pool(space: &PoolSpace, is_full: bool) -> Finding {
    let finding = if is_full {
        let effect = effect(space.groups.iter().any(|group| group.writes_blocked));
        let what = format!(
            "the pool is full: on {}, {effect}",
            volumes(space.thin_volumes).replacen(' ', " thin ", 1)
        );
        Finding::new("thin-full", "", Level::Critical, what)
    } else {
        // Report the figures of the thin group with the least free space, because the warning threshold applies to groups. The
        // pool's own figures include space that thin volumes cannot use.
        let low = space
            .groups
            .iter()
            .filter(|it| it.level == SpaceLevel::Low && !is_special(it));
        let fullest = low.min_by_key(|it| it.free_bytes);
        let (percent, free_bytes) = fullest.map_or((100, 0), |it| (it.used_percent, it.free_bytes));
        let what = format!(
            "the pool is {percent}% full for thin volumes, with {} free for them and {} promised to volumes{}",
            HumanSize(free_bytes),
            HumanSize(space.promised_bytes),
            forecast(space.full_in_s)
        );
        Finding::new("thin-space", "", Level::Warning, what)
    };
    let groups = space.groups.iter().filter(|it| is_full || !is_special(it));
    let restricted = match groups.clone().any(|group| !group.on.is_empty()) {
        true => {
            ", and move the volumes that are restricted to full devices ('ringfence volume migrate')"
        }
        false => "",
    };
    finding.advise(format!(
        "{}{restricted}; or {FREE_SPACE}",
        more_room(groups)
    ))
}

fn of_group(group: &ThinGroup) -> Finding {
    let whose = match group.volumes {
        1 => "thin volume",
        _ => "thin volumes",
    };
    let copies = match group.copies {
        1 => String::new(),
        copies => format!(" with {copies} copies"),
    };
    let on = match group.on.as_slice() {
        [] => String::new(),
        devices => format!(" on {}", devices.join(", ")),
    };
    let subject = format!(
        "the space for {whose} {}{copies}{on}",
        group.volumes_in_words()
    );
    let finding = if group.level == SpaceLevel::Full {
        let what = format!("{subject} is full: {}", effect(group.writes_blocked));
        Finding::new("thin-full", &group.uuid, Level::Critical, what)
    } else {
        let (percent, free) = (group.used_percent, HumanSize(group.free_bytes));
        let what = format!(
            "{subject} is {percent}% full, with {free} free{}",
            forecast(group.full_in_s)
        );
        Finding::new("thin-space", &group.uuid, Level::Warning, what)
    };
    let more_room = match group.on.is_empty() {
        true => more_room(std::iter::once(group)),
        false => format!(
            "move volumes to devices with free space ('{}')",
            advice::command!("volume migrate {} --to DEVICE,...", group.first_volume)
        ),
    };
    finding.advise(format!("{more_room}; or {FREE_SPACE}"))
}

fn of_slab(trouble: &SlabTrouble) -> Finding {
    let SlabTrouble { slab, reason, .. } = trouble;
    let names: Vec<&str> = trouble.volumes.iter().map(String::as_str).collect();
    let (level, stopped) = match trouble.volume_count {
        0 => (Level::Warning, "no volume uses it".to_owned()),
        count => (
            Level::Critical,
            format!("this stops {} ({})", volumes(count), some(&names)),
        ),
    };
    let devices = trouble.devices.join(", ");
    let first = names.first().unwrap_or(&"VOLUME");
    let accept = advice::command!("volume accept-older-data {}", first);
    let give_up = format!(
        "delete its volumes, or continue each of them without the lost chunks: '{}'",
        advice::command!("volume accept-older-data {} --without-lost-slabs", first)
    );
    let (kind, state, advice) = if trouble.reverted {
        let advice = format!(
            "put the current disk back if you still have it; in any case stop the guests, and run this for each volume, which \
             loses its snapshots: '{accept}'"
        );
        ("slab-reverted", "is out of date", advice)
    } else if trouble.damaged {
        let advice =
            format!("check its devices ('ringfence device list'); if the damage stays, {give_up}");
        ("slab-damaged", "is damaged", advice)
    } else {
        let advice = format!(
            "bring its devices back ('ringfence device list'); if they are lost for good, {give_up}"
        );
        ("slab-missing", "is missing", advice)
    };
    let what = format!("{slab} on {devices} {state} ({reason}); {stopped}");
    Finding::new(kind, slab, level, what).advise(advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(name: &str, copies: usize, on: &[&str], level: SpaceLevel) -> ThinGroup {
        ThinGroup {
            uuid: format!("of-{name}"),
            first_volume: name.to_owned(),
            volumes: copies,
            copies,
            on: on.iter().map(|name| (*name).to_owned()).collect(),
            used_percent: 90,
            free_bytes: 1 << 30,
            level,
            ..ThinGroup::default()
        }
    }

    fn space(used_percent: u64, groups: Vec<ThinGroup>) -> PoolSpace {
        PoolSpace {
            size_bytes: 100 << 30,
            used_bytes: used_percent << 30,
            free_bytes: (100 - used_percent) << 30,
            promised_bytes: 250 << 30,
            warn_at_percent: 80,
            thin_volumes: groups.iter().map(|it| it.volumes).sum(),
            groups,
            ..PoolSpace::default()
        }
    }

    fn ids(space: &PoolSpace) -> Vec<String> {
        findings(space).into_iter().map(|it| it.id).collect()
    }

    #[test]
    fn a_pool_without_thin_volumes_may_be_full() {
        assert!(ids(&space(100, Vec::new())).is_empty());
    }

    #[test]
    fn a_low_pool_is_one_problem_that_says_when_it_will_be_full() {
        let groups = ["a", "b"].map(|name| group(name, 1, &[], SpaceLevel::Low));
        let mut space = space(83, groups.to_vec());
        space.full_in_s = Some(3 * 86_400 + 100);
        let [only] = &findings(&space)[..] else {
            panic!("{:?}", ids(&space));
        };
        assert_eq!((&*only.id, only.level), ("thin-space", Level::Warning));
        assert_eq!(
            only.what,
            "the pool is 90% full for thin volumes, with 1 GiB free for them and 250 GiB promised to volumes; at the present rate it \
             will be full in 3 days"
        );
    }

    #[test]
    fn a_group_that_runs_out_alone_is_named_with_what_helps_it() {
        let mut groups = vec![
            group("a", 1, &[], SpaceLevel::Good),
            group("b", 2, &[], SpaceLevel::Low),
            group("c", 1, &["d3"], SpaceLevel::Full),
        ];
        groups[2].writes_blocked = true;
        let found = findings(&space(30, groups));
        let text = |it: &Finding| {
            format!(
                "{} {}: {}",
                it.level,
                it.what,
                it.advice.as_ref().unwrap().split("; or ").next().unwrap()
            )
        };
        assert_eq!(
            Vec::from_iter(found.iter().map(text)),
            [
                "WARNING the space for thin volumes b and 1 more with 2 copies is 90% full, with 1 GiB free: add devices ('ringfence \
                 device add NAME PATH') so that 2 of them have free space, on different servers if several have disks",
                "CRITICAL the space for thin volume c on d3 is full: writes to new space are waiting or failing: move volumes to \
                 devices with free space ('ringfence volume migrate c --to DEVICE,...')",
            ]
        );
    }

    #[test]
    fn a_full_group_does_not_hide_behind_a_low_pool() {
        let groups = |level| {
            vec![
                group("a", 1, &[], level),
                group("b", 2, &[], SpaceLevel::Full),
            ]
        };
        assert_eq!(
            ids(&space(85, groups(SpaceLevel::Low))),
            ["thin-space", "thin-full:of-b"]
        );
        assert_eq!(ids(&space(99, groups(SpaceLevel::Full))), ["thin-full"]);
    }

    #[test]
    fn a_slab_is_reported_with_its_volumes() {
        let mut space = space(10, Vec::new());
        space.slab_troubles.push(SlabTrouble {
            slab: "slab:3".into(),
            damaged: true,
            reverted: false,
            reason: "sector 7".into(),
            devices: vec!["d1".into()],
            volume_count: 2,
            volumes: vec!["a".into(), "b".into()],
        });
        let found = findings(&space).remove(0);
        assert_eq!(
            (&*found.id, found.level),
            ("slab-damaged:slab:3", Level::Critical)
        );
        assert_eq!(
            found.what,
            "slab:3 on d1 is damaged (sector 7); this stops 2 volumes (a, b)"
        );
        (space.slab_troubles[0].damaged, space.reclaim_held) = (false, true);
        assert_eq!(ids(&space), ["slab-missing:slab:3", "reclaim-held"]);
    }
}
