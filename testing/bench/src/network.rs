//! A volume on a disk over the network, beside that disk itself: what one more server in between costs.

use std::path::Path;

use anyhow::Result;

use super::load;
use super::plan::Plan;
use super::session::Pattern;
use super::table::{Bar, Row};
use super::volumes::{add_direct_device, create_volume};
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};

const VOLUME_MIB: u64 = 256;
const SPAN_BYTES: u64 = VOLUME_MIB << 20;

/// One more round trip takes twice the time, and so half the rate, where only one command is outstanding.
const WORKLOADS: [(&str, bool, u32, Bar); 4] = [
    ("4 KiB reads, depth 1", false, 1, Bar::RatioAtLeast(0.5)),
    (
        "4 KiB durable writes, depth 1",
        true,
        1,
        Bar::RatioAtLeast(0.5),
    ),
    ("4 KiB reads, depth 32", false, 32, Bar::None),
    ("4 KiB durable writes, depth 32", true, 32, Bar::None),
];

/// Measures in alternating runs.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let mut below = Ringfence::new(binary, &folder.join("below"), loopback_portals(1)?)?;
    below.start()?;
    add_direct_device(&below, "file", 4 * VOLUME_MIB)?;
    create_volume(&below, "disk", 2 * VOLUME_MIB, &[])?;
    let plain = create_volume(&below, "plain", VOLUME_MIB, &[])?;
    let mut above = Ringfence::new(binary, &folder.join("above"), loopback_portals(1)?)?;
    above.start()?;
    let disk = format!("iscsi://{}/{}/0", below.portals()[0], below.name());
    above.cli_ok(&["device", "add", "disk", &disk])?;
    let ours = create_volume(&above, "bench", VOLUME_MIB, &[])?;
    for subject in [&ours, &plain] {
        load::fill(subject, 256 << 10, 8, SPAN_BYTES)?;
    }
    let mut rows = Vec::new();
    for (name, write, depth, bar) in WORKLOADS.into_iter().filter(|it| plan.wants(it.0)) {
        let pattern = Pattern {
            write,
            depth,
            ..Pattern::reads(SPAN_BYTES)
        };
        let rate = |subject| Ok(load::run(subject, pattern, 1, plan.run)?.per_second);
        rows.push(plan.compare(
            &format!("{name}, IOPS"),
            "the LUN itself",
            bar,
            || rate(&ours),
            || rate(&plain),
        )?);
    }
    above.kill()?;
    below.kill()?;
    Ok(rows)
}
