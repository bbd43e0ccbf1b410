//! Writes that are on the disk when they are acknowledged: a volume with `--writes durable`, tgt with the same promise, and fio.
//! SPDK's iSCSI target cannot make that promise: it opens no file with `O_DSYNC`, and ignores FUA.

use std::path::Path;

use anyhow::Result;
use e2e::targets::ringfence::Ringfence;
use e2e::targets::tgt::Tgt;
use e2e::targets::{Target, loopback_portals};
use tools::packages::ensure_installed;

use crate::load::{self, Subject};
use crate::plan::Plan;
use crate::session::Pattern;
use crate::table::{Bar, Row};
use crate::volumes::{add_direct_device, create_volume};
use crate::{fio, locked};

const VOLUME_MIB: u64 = 256;
const SPAN_BYTES: u64 = VOLUME_MIB << 20;

/// Name, length in KiB, sessions, depth, and the bar beside tgt.
const WORKLOADS: [(&str, u32, u32, u32, Bar); 4] = [
    ("4 KiB writes, depth 1", 4, 1, 1, Bar::None),
    ("4 KiB writes, depth 32", 4, 1, 32, Bar::RatioAtLeast(2.0)),
    ("4 KiB writes, 8 sessions of depth 4", 4, 8, 4, Bar::None),
    ("64 KiB writes, depth 8", 64, 1, 8, Bar::None),
];

/// Measures in alternating runs.
///
/// # Errors
/// When a target does not start or refuses a command.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    ensure_installed("fio")?;
    let mut daemon = Ringfence::new(binary, &folder.join("ringfence"), loopback_portals(1)?)?;
    daemon.start()?;
    add_direct_device(&daemon, "disk", VOLUME_MIB + 64)?;
    let ours = create_volume(&daemon, "bench", VOLUME_MIB, &["--writes", "durable"])?;
    load::fill(&ours, 256 << 10, 8, SPAN_BYTES)?;

    let files = ["direct", "cached"].map(|name| folder.join(format!("{name}.img")));
    let tgt = |file: &Path, flags| {
        let mut tgt =
            Tgt::new(&file.with_extension("tgt"), loopback_portals(1)?)?.with_backing_flags(flags);
        tgt.start()?;
        std::fs::File::create(file)?.set_len(SPAN_BYTES)?;
        let lun = tgt.add_backing_file(file, 512)?;
        let subject = Subject::of(&tgt, lun)?;
        load::fill(&subject, 256 << 10, 8, SPAN_BYTES)?;
        anyhow::Ok((tgt, subject))
    };
    let (_direct, direct) = tgt(&files[0], "direct:sync")?;
    let (_cached, cached) = tgt(&files[1], "sync")?;
    let _locked = locked::lock(&files[1])?;

    let mut rows = Vec::new();
    for (name, length_kib, sessions, depth, bar) in WORKLOADS {
        if !plan.wants(name) {
            continue;
        }
        eprintln!("{name}");
        let pattern = Pattern {
            write: true,
            length_bytes: length_kib << 10,
            depth,
            ..Pattern::reads(SPAN_BYTES)
        };
        let rates = plan.in_turn(4, |side| match [&ours, &direct, &cached].get(side) {
            Some(subject) => Ok(load::run(subject, pattern, sessions, plan.run)?.per_second),
            None => fio::rate(&files[0], pattern, sessions, plan.run, "--sync=dsync"),
        })?;
        let measure = format!("{name}, IOPS");
        let peers = ["tgt (direct)", "tgt (page cache)"]
            .into_iter()
            .zip(&rates[1..]);
        rows.push(Row::beside_fastest(&measure, &rates[0], peers).with_bar(bar));
        let disk = Row::beside(&measure, &rates[0], "fio, no network", &rates[3]);
        rows.push(disk.with_bar(Bar::RatioAtLeast(0.95)));
    }
    Ok(rows)
}
