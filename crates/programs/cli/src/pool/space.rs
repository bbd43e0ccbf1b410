//! `ringfence pool space`.

use api::commands;
use api::failure::Failure;
use api::model::space::{overcommit_text, percent_of};
use api::model::{Largest, PoolSpace, Room, SpaceLevel, ThinGroup};
use api::size::HumanSize;
use api::time::rough_seconds_text;

use crate::Context;
use crate::output::{counted, fields, table, under};

/// The end of the command's help.
pub const HELP: &str = "Used, shared, promised and free count all copies. Promised is what all volumes and reserved snapshots would take \
if they were full. In a pool with thin volumes, 'ringfence pool set --overcommit' limits it.

Thin volumes with the same tenant, copies, devices and chunk size form a group. A group can run out of space while the pool has \
room elsewhere. Its figures, and what can be written, count one copy. \
For a tenant, the quota is the pool, and a thin volume counts with its whole size.";

/// `pool space`.
#[derive(Debug, clap::Args)]
pub struct SpaceArgs {
    /// List only the N largest volumes and snapshots
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "20", conflicts_with = "details")]
    pub largest: Option<usize>,
    /// Show the slabs and the groups of thin volumes, and the largest new volumes
    #[arg(long)]
    pub details: bool,
}

/// Carries `pool space` out.
pub fn run(context: &Context, args: &SpaceArgs) -> Result<(), Failure> {
    if args.largest.is_some() {
        let found = context.ask(commands::PoolLargest {
            limit: args.largest,
        })?;
        return context.output.show(&found, largest);
    }
    let space = context.ask(commands::PoolSpace {})?;
    if args.details || space.is_quota || context.output.json {
        return context.output.show(&space, describe);
    }
    let mut parts = vec![fields(&[writable(&space), totals(&space, false)].concat())];
    let found = context.ask_if_known(commands::PoolLargest { limit: Some(5) })?;
    parts.extend(found.as_ref().map(largest));
    context.output.show(&space, |_| parts.join("\n\n"))
}

/// How much guests can write, which is less than what is free.
pub fn writable(space: &PoolSpace) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    let groups = || space.groups.iter().filter(|it| it.volumes > 0);
    if let Some(least) = groups().min_by_key(|it| it.free_bytes) {
        let (free, most) = (
            HumanSize(least.free_bytes),
            groups().map(|it| it.free_bytes).max(),
        );
        let full = match least.level {
            SpaceLevel::Full if space.free_out_of_use_bytes > 0 => {
                " (FULL while a device is out of use)"
            }
            SpaceLevel::Full => " (FULL)",
            SpaceLevel::Good | SpaceLevel::Low => "",
        };
        lines.push(match most.filter(|most| *most > least.free_bytes) {
            Some(most) => format!(
                "{free} to {}{full}, up to {} to other thin volumes",
                least.volumes_in_words(),
                HumanSize(most)
            ),
            None => format!("{free} to thin volumes{full}"),
        });
    }
    let rooms = space
        .room
        .iter()
        .filter(|it| it.size_bytes > 0 && it.copies >= space.default_copies);
    let lacks_devices = space.free_out_of_use_bytes > 0 || rooms.clone().next().is_none();
    let rooms = rooms.take(2).filter(|it| it.thick_bytes > 0).map(|it| {
        format!(
            "{} with {}",
            HumanSize(it.thick_bytes),
            counted(it.copies, "copy", "copies")
        )
    });
    lines.push(match Vec::from_iter(rooms).join(", or ") {
        sizes if sizes.is_empty() && lacks_devices => {
            "no new thick volume, because too few devices work".to_owned()
        }
        sizes if sizes.is_empty() => "no new thick volume".to_owned(),
        sizes => format!("a new thick volume of {sizes}"),
    });
    under("Can be written", lines)
}

fn largest(found: &Largest) -> String {
    if found.volumes.is_empty() {
        return "no volumes".to_owned();
    }
    let size = |bytes: u64| HumanSize(bytes).to_string();
    let volumes = found.volumes.iter().map(|it| {
        vec![
            it.volume.clone(),
            it.copies.to_string(),
            it.data_bytes.map_or("-".to_owned(), size),
            size(it.shared_bytes),
            size(it.snapshot_bytes),
        ]
    });
    let mut text = table(
        &["LARGEST VOLUMES", "COPIES", "USED", "SHARED", "SNAPSHOTS"],
        &[1, 2, 3, 4],
        volumes,
    );
    if !found.snapshots.is_empty() {
        let snapshots = found.snapshots.iter().map(|it| {
            let name = match &it.name {
                Some(name) => format!("{}@{name}", it.volume),
                None => format!("all of {} together", it.volume),
            };
            vec![name, size(it.own_bytes)]
        });
        text += "\n\n";
        text += &table(&["LARGEST SNAPSHOTS", "DELETING FREES"], &[1], snapshots);
    }
    text += "\n\nThe tables count all copies.";
    if found.volumes.iter().any(|it| it.snapshot_bytes > 0) {
        text += " SNAPSHOTS also has the data that several snapshots\nshare, and the room that a thick volume keeps ready for them.";
    }
    text
}

fn with_percent(bytes: u64, space: &PoolSpace) -> String {
    format!(
        "{} ({}%)",
        HumanSize(bytes),
        percent_of(bytes, space.size_bytes)
    )
}

/// The lines about the promises and the settings.
pub fn settings(space: &PoolSpace) -> Vec<(&'static str, String)> {
    let limit = space.promise_limit_bytes;
    let limit = limit.map_or_else(String::new, |bytes| {
        format!(", at most {}", HumanSize(bytes))
    });
    let mut rows = vec![
        ("Promised", with_percent(space.promised_bytes, space)),
        (
            "Overcommit",
            overcommit_text(space.overcommit_percent) + &limit,
        ),
        ("Warn at", format!("{}%", space.warn_at_percent)),
    ];
    rows.extend(
        space
            .give_up_snapshots
            .map(|whose| ("Give up snapshots", whose.to_string())),
    );
    rows
}

/// The figures of the whole pool, or of a tenant's quota.
fn totals(space: &PoolSpace, details: bool) -> Vec<(&'static str, String)> {
    let size = |bytes| HumanSize(bytes).to_string();
    let present = |(name, bytes): (&'static str, u64)| (bytes > 0).then(|| (name, size(bytes)));
    let (whole, snapshots) = match space.is_quota {
        true => ("Quota", "  snapshots"),
        false => ("Size", "  snapshot stores"),
    };
    let parts = [
        ("  thick volumes", space.thick_bytes),
        (snapshots, space.snapshot_store_bytes),
        ("  thin volumes", space.thin_bytes),
        (
            if details {
                "  keys and tables"
            } else {
                "  metadata, jobs"
            },
            space.overhead_bytes,
        ),
    ];
    let mut rows = vec![
        (whole, size(space.size_bytes)),
        ("Used", with_percent(space.used_bytes, space)),
    ];
    rows.extend(parts.into_iter().filter_map(present));
    if space.is_quota {
        rows.push(("Free", size(space.free_bytes)));
        if space.thin_volumes > 0 {
            rows.push((
                "Counted",
                "the whole size of a thin volume, and of its reserved and held snapshots"
                    .to_owned(),
            ));
        }
        if space.level == SpaceLevel::Full {
            rows.push((
                "Warning",
                "the storage is full, so writes to new space of thin volumes fail".to_owned(),
            ));
        }
        return rows;
    }
    rows.extend([
        ("Shared", size(space.shared_bytes)),
        ("Free", size(space.free_bytes)),
    ]);
    let parts = [
        (
            if details {
                "  in slabs"
            } else {
                "  set aside for thin"
            },
            space.free_in_slabs_bytes,
        ),
        ("  kept for keys", space.free_for_keys_bytes),
        ("  on failed devices", space.free_out_of_use_bytes),
    ];
    rows.extend(parts.into_iter().filter_map(present));
    rows.extend(settings(space));
    rows.extend(space.full_in_s.map(|it| {
        (
            "Full in",
            format!("{} at the present rate", rough_seconds_text(it)),
        )
    }));
    rows.extend(space.slab_troubles.iter().map(|it| {
        let volumes = api::names::first_few(it.volumes.iter().map(String::as_str));
        (
            "Unusable",
            format!("{} of {volumes}: {}", it.slab, it.reason),
        )
    }));
    rows.extend(space.full_devices.iter().map(|name| {
        (
            "Warning",
            format!("the file system of device {name} is full, so writes to its free space fail"),
        )
    }));
    rows
}

fn describe(space: &PoolSpace) -> String {
    let mut parts = vec![fields(&totals(space, true))];
    if !space.groups.is_empty() {
        let header = [
            "THIN VOLUMES",
            "COPIES",
            "DEVICES",
            "USED",
            "FREE",
            "FULL",
            "STATE",
        ];
        parts.push(table(
            &header,
            &[1, 3, 4, 5],
            space.groups.iter().map(group),
        ));
    }
    let rooms = space
        .room
        .iter()
        .filter(|room| room.size_bytes > 0)
        .map(room);
    parts.push(table(
        &["COPIES", "LARGEST NEW THICK", "LARGEST NEW THIN"],
        &[0, 1, 2],
        rooms,
    ));
    parts.join("\n\n")
}

fn group(group: &ThinGroup) -> Vec<String> {
    let state = match (&group.trouble, group.level, group.full_in_s) {
        (Some(trouble), SpaceLevel::Good, _) => trouble.clone(),
        (Some(trouble), level, _) => format!("{level}, {trouble}"),
        (None, level, None) => level.to_string(),
        (None, level, Some(seconds)) => format!("{level}, full in {}", rough_seconds_text(seconds)),
    };
    vec![
        group.volumes_in_words(),
        group.copies.to_string(),
        if group.on.is_empty() {
            "any".to_owned()
        } else {
            group.on.join(",")
        },
        HumanSize(group.used_bytes).to_string(),
        HumanSize(group.free_bytes).to_string(),
        format!("{}%", group.used_percent),
        state,
    ]
}

fn room(room: &Room) -> Vec<String> {
    vec![
        room.copies.to_string(),
        HumanSize(room.thick_bytes).to_string(),
        room.thin_bytes.map_or_else(
            || "unlimited".to_owned(),
            |bytes| HumanSize(bytes).to_string(),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_in_words() {
        let room = |copies: usize, size: u64, thick: u64, thin: u64| Room {
            copies,
            size_bytes: size << 30,
            free_bytes: 0,
            thick_bytes: thick << 30,
            thin_bytes: Some(thin << 30),
            degraded: None,
        };
        let space = PoolSpace {
            size_bytes: 1000 << 30,
            used_bytes: 821 << 30,
            thick_bytes: 200 << 30,
            thin_bytes: 620 << 30,
            overhead_bytes: 1 << 30,
            shared_bytes: 24 << 30,
            free_bytes: 179 << 30,
            free_in_slabs_bytes: 19 << 30,
            promised_bytes: 2600 << 30,
            promise_limit_bytes: Some(3000 << 30),
            overcommit_percent: Some(300),
            warn_at_percent: 80,
            full_in_s: Some(9 * 86_400),
            room: vec![
                room(1, 1000, 160, 400),
                room(2, 500, 80, 200),
                room(3, 0, 0, 0),
            ],
            groups: vec![ThinGroup {
                first_volume: "vm1".to_owned(),
                volumes: 12,
                copies: 2,
                used_bytes: 310 << 30,
                free_bytes: 89 << 30,
                used_percent: 82,
                level: SpaceLevel::Low,
                full_in_s: Some(9 * 86_400),
                ..ThinGroup::default()
            }],
            ..PoolSpace::default()
        };
        insta::assert_snapshot!(describe(&space), @r"
        Size               1000 GiB
        Used               821 GiB (82%)
          thick volumes    200 GiB
          thin volumes     620 GiB
          keys and tables  1 GiB
        Shared             24 GiB
        Free               179 GiB
          in slabs         19 GiB
        Promised           2.53 TiB (260%)
        Overcommit         300%, at most 2.92 TiB
        Warn at            80%
        Full in            9 days at the present rate

        THIN VOLUMES     COPIES  DEVICES     USED    FREE  FULL  STATE
        vm1 and 11 more       2  any      310 GiB  89 GiB   82%  low, full in 9 days

        COPIES  LARGEST NEW THICK  LARGEST NEW THIN
             1            160 GiB           400 GiB
             2             80 GiB           200 GiB
        ");
    }

    #[test]
    fn space_that_cannot_be_used_does_not_look_free() {
        let text = describe(&PoolSpace {
            free_for_keys_bytes: 8 << 20,
            free_out_of_use_bytes: 200 << 20,
            full_devices: vec!["d1".to_owned()],
            groups: vec![ThinGroup {
                trouble: Some("slab:2 cannot be used".to_owned()),
                ..ThinGroup::default()
            }],
            ..PoolSpace::default()
        });
        for words in [
            "kept for keys      8 MiB",
            "on failed devices  200 MiB",
            "device d1 is full",
            "slab:2 cannot be used",
        ] {
            assert!(text.contains(words), "{text}");
        }
        assert!(!text.contains("good"), "{text}");
    }

    #[test]
    fn a_missing_device_is_named_as_the_reason_why_nothing_can_be_written() {
        let space = PoolSpace {
            free_out_of_use_bytes: 200 << 20,
            groups: vec![ThinGroup {
                volumes: 1,
                level: SpaceLevel::Full,
                ..ThinGroup::default()
            }],
            ..PoolSpace::default()
        };
        insta::assert_snapshot!(fields(&writable(&space)), @r"
        Can be written  0 B to thin volumes (FULL while a device is out of use)
                        no new thick volume, because too few devices work
        ");
    }

    #[test]
    fn a_tenant_sees_no_setting_of_the_pool() {
        let rows = totals(
            &PoolSpace {
                is_quota: true,
                snapshot_store_bytes: 1,
                thin_volumes: 1,
                ..PoolSpace::default()
            },
            true,
        );
        let names = Vec::from_iter(rows.iter().map(|(name, _)| name.trim()));
        assert_eq!(names, ["Quota", "Used", "snapshots", "Free", "Counted"]);
    }
}
