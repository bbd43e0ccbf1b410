//! Says why a copy stalls at unreadable blocks, and what ends that.

use std::ops::Range;

use block::BlockDevice;
use pool_model::DamagedRange;
use volume::Volume;

use super::locate;
use crate::pool::Pool;

/// The reason of a job that has copied everything but some sorted `ranges`, which no valid copy can read.
pub fn explain_unreadable<D: BlockDevice>(
    pool: &Pool<D>,
    part: &Volume<D>,
    ranges: &[Range<u64>],
) -> String {
    let (record, mut places) = (part.record(), locate(pool, part, ranges, None, None));
    let mut ways = vec!["check the disks and their cables".to_owned()];
    // A guest's write may go to another place of a slab or a store.
    if !part.is_store() {
        places.retain(|it| it.snapshot.is_none());
        ways.push("overwrite those bytes in a guest".into());
    }
    let is_filling = record
        .plexes
        .iter()
        .any(|it| it.is_attached() && part.mirror().stale_count(it.uuid) > 0);
    if is_filling && record.checksums.is_none() {
        let reader = places
            .iter()
            .map(|it| &it.volume)
            .find(|name| !part.is_store() || **name != record.name);
        let how = match reader {
            Some(name) => format!(
                "run '{}'",
                advice::command!("volume set {} --checksums on", name)
            ),
            None => format!("turn checksums on for a volume that uses {}", record.name),
        };
        ways.push(match record.job {
            // A volume gets no checksums while it has a job.
            Some(_) => format!(
                "cancel the job, {how}, and start the job again, which then lists the blocks as damaged"
            ),
            None => format!("{how}, which lists the blocks as damaged and lets the job end"),
        });
    }
    let what = match places.is_empty() {
        true => format!("unused blocks of {}", record.name),
        false => DamagedRange::list(&places),
    };
    format!("no current copy can read {what}; {}", ways.join(", or "))
}
