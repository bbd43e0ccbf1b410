//! One bad sector in what the pool stores for itself. It excuses nothing: every other check applies as before.

use std::ops::Range;

use anyhow::{Context, Result};
use block::simulation::Damage;
use random::Random;
use serde_json::{Value, json};
use simulated_kernel::note;

use super::MIB;
use super::pool::{Pool, number, text};
use crate::guests::is_guest_data;
use crate::world::{Disk, Fault, Topology, items};

/// The label, the mark, the notice and the counter.
const FRONT: Range<u64> = 0..MIB;
const CONFIGURATION: Range<u64> = MIB..5 * MIB;

/// Flips a bit of this byte, or makes its sector unreadable.
pub fn damage(disk: &Disk, offset: u64, kind: Damage) {
    match kind {
        Damage::Rot => {
            note(format_args!(
                "a bit of byte {offset} rots on disk {}",
                disk.name
            ));
            disk.file.write(offset, &[disk.file.read(offset, 1)[0] ^ 1]);
        }
        Damage::Unreadable(delay) => {
            note(format_args!(
                "the sector with byte {offset} of disk {} becomes unreadable, and fails after {delay:?}",
                disk.name
            ));
            disk.file.make_unreadable_after(offset, delay);
        }
    }
}

/// Flips a bit of a sector, or makes the sector unreadable. Half of those sectors fail late.
pub fn spoil(pool: &Pool, disk: &Disk, sector: u64, random: &mut Random) {
    // The array would fail its whole device.
    if pool.site.plan.topology != Topology::SharedDisks && random.one_in(3) {
        damage(
            disk,
            sector,
            *random.one_of(&[Damage::PROMPT, Damage::LATE]),
        );
    } else {
        damage(disk, sector + random.below(512), Damage::Rot);
    }
}

/// Tells whether it has found a sector to spoil.
pub async fn strike(pool: &Pool, disk: &Disk, random: &mut Random) -> Result<bool> {
    let (Ok(start), Ok(mut areas)) = (
        pool.site.start_in_file(disk).await,
        areas(pool, disk, random).await,
    ) else {
        return Ok(false);
    };
    random.shuffle(&mut areas);
    let used = disk.file.used_sectors();
    for area in areas {
        let inside = used
            .iter()
            .filter(|it| (start + area.start..start + area.end).contains(it));
        let sectors =
            Vec::from_iter(inside.filter(|it| !is_guest_data(&disk.file.read(**it, 512))));
        if let Some(&&sector) = random.pick(&sectors) {
            let _fault = pool.world.fault(Fault::MetadataRot);
            note(format_args!(
                "metadata rots in {area:?}: {}",
                disk.file.read(sector, 8).escape_ascii()
            ));
            spoil(pool, disk, sector, random);
            pool.world.expect_problem("disk-checksum-errors");
            return Ok(true);
        }
    }
    Ok(false)
}

/// The pool's own areas on a disk, and those of one volume.
async fn areas(pool: &Pool, disk: &Disk, random: &mut Random) -> Result<Vec<Range<u64>>> {
    // A commit overwrites one of a disk's two copies. If the other has rotted, only further disks help against a crash.
    let mut areas = vec![FRONT];
    if pool.site.disks.len() > 1 {
        areas.push(CONFIGURATION);
    }
    let listed = pool.ask(json!({"op": "volume-list"})).await?;
    let volumes = Vec::from_iter(items(&listed).filter(|it| it["mailbox"] != true));
    let volume = random.pick(&volumes).context("there is no volume")?;
    let has_store = volume["thin"] != true && volume["snapshots"].is_object();
    let name = text(&volume["name"]).to_owned()
        + if has_store && random.one_in(2) {
            ":snapshots"
        } else {
            ""
        };
    let map = pool.ask(json!({"op": "volume-map", "name": name})).await?;
    let may_rot = |it: &&Value| it["region"] != "private" || items(&volume["keys_on"]).count() > 2;
    for extent in items(&map["extents"])
        .filter(|it| it["device"] == *disk.name)
        .filter(may_rot)
    {
        let start = number(&extent["device_offset_bytes"]);
        areas.push(start..start + number(&extent["length_bytes"]));
    }
    Ok(areas)
}
