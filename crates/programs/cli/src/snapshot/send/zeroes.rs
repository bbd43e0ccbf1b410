//! Finds the zeroes of a thick volume before its image is written. The tables of an image precede its data, and a disk without
//! holes does not say which ranges were ever written.

use std::ops::Range;

use api::failure::Failure;
use api::model::{SNAPSHOT_READ_BYTES, Snapshot};
use images::sent::CLUSTER_BYTES;

use super::reader::{Part, Sending};
use super::target::ZEROES;
use crate::Context;
use crate::progress::Copying;

/// The clusters of `allocated` that may have data. A part that begins with data is not read further, so a full volume is not read
/// twice. Zeroes within such a part become holes of the file.
pub(super) fn leave_out(
    context: &Context,
    snapshot: &Snapshot,
    allocated: &[Range<u64>],
    skip_damaged: bool,
) -> Result<Vec<Range<u64>>, Failure> {
    let total_bytes = allocated
        .iter()
        .map(|it| (it.end - it.start) * CLUSTER_BYTES)
        .sum();
    let sending = Sending::new(context, snapshot, total_bytes, skip_damaged);
    let mut progress = Copying::new(context.output, &snapshot.volume, "scan", total_bytes);
    let (mut connection, mut done_bytes, mut found) = (None, 0, Vec::<Range<u64>>::new());
    let mut add = |clusters: Range<u64>| match found.last_mut() {
        Some(last) if last.end == clusters.start => last.end = clusters.end,
        _ => found.push(clusters),
    };
    let step = SNAPSHOT_READ_BYTES / CLUSTER_BYTES;
    for range in allocated {
        for first in range.clone().step_by(step as usize) {
            let (end, offset_bytes) = (range.end.min(first + step), first * CLUSTER_BYTES);
            let mut has_data_until = |end: u64| {
                let length_bytes = snapshot.size_bytes.min(end * CLUSTER_BYTES) - offset_bytes;
                let (data, _) = sending.read(
                    &mut connection,
                    Part {
                        offset_bytes,
                        length_bytes,
                        done_bytes,
                    },
                )?;
                let clusters = data.chunks(CLUSTER_BYTES as usize);
                Ok::<_, Failure>(Vec::from_iter(clusters.map(|it| *it != ZEROES[..it.len()])))
            };
            if has_data_until(first + 1)? == [true] {
                add(first..end);
            } else {
                let clusters = (first..).zip(has_data_until(end)?);
                clusters
                    .filter(|it| it.1)
                    .for_each(|(at, _)| add(at..at + 1));
            }
            done_bytes += (end - first) * CLUSTER_BYTES;
            progress.reach(done_bytes)?;
        }
    }
    sending.finish();
    Ok(found)
}
