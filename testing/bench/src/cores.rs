//! Whether the rate grows with a second processor. The client shares that one, so that it sleeps when it has nothing to do.

use std::path::Path;

use anyhow::Result;

use super::data_path::WORKLOADS;
use super::load;
use super::pinned::{Client, Place, SPAN_BYTES, filled};
use super::plan::Plan;
use super::session::Pattern;
use super::table::{Bar, Row};

/// Measures in alternating runs, on files in memory.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let start = |processors: usize| {
        let folder = folder.join(processors.to_string());
        filled(&folder, binary, Place::Memory, processors, 256 << 10)
    };
    let ((_one, one), (_two, two)) = (start(1)?, start(2)?);
    let _client = Client::pin()?;
    let mut rows = Vec::new();
    // A session stays with one reactor: each workload is that of several.
    for (name, pattern, ..) in WORKLOADS
        .into_iter()
        .filter(|(name, pattern, ..)| pattern.depth >= 8 && plan.wants(name))
    {
        let pattern = Pattern {
            span_bytes: SPAN_BYTES,
            ..pattern
        };
        let rate = |subject| Ok(load::run(subject, pattern, 4, plan.run)?.per_second);
        let measure = format!("{name}, in each of 4 sessions, IOPS");
        rows.push(plan.compare(
            &measure,
            "one processor",
            Bar::None,
            || rate(&two),
            || rate(&one),
        )?);
    }
    Ok(rows)
}
