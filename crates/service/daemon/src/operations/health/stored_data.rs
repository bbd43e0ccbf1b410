//! Problems of stored data that the description of a volume does not show.

use std::time::Duration;

use api::health::Level;
use disks::disk::Disk;
use monitoring::health::Finding;
use volume_manager::Pool;
use volume_manager::config::StoreKind;
use volume_manager::pool::thin;

/// How long the lack of room to replace an old slab must last before it is reported. The room may be missing only briefly, while
/// the pool replaces another slab.
const PASSING: Duration = Duration::from_secs(60);

pub(super) fn findings(pool: &Pool<Disk>) -> Option<Finding> {
    let slabs = thin::unrenewed_slabs(pool);
    let first = StoreKind::slab_name(*slabs.first()?);
    let which = match slabs.len() - 1 {
        0 => first,
        more => format!("{first} and {more} more"),
    };
    let what = format!(
        "slabs of version 0.2.0 have only one table, and there is no room to replace them: {which}"
    );
    let finding = Finding::new("slabs-not-renewed", "", Level::Warning, what)
        .advise("free twice the size of a slab on their disks ('ringfence pool space'); the pool then replaces them automatically");
    Some(finding.after(PASSING))
}
