//! How much data a thick volume or a snapshot has. Most disks cannot tell, so a sample of its chunks is read.

use std::ops::Range;

use block::join::{boxed, join_all};
use block::{BlockDevice, aligned_buffer, is_zero};
use pool_config::SnapshotRecord;
use pool_device::error::VolumeError;
use volume::chunks::{ChunkSet, push_range};
use volume::{Layer, Volume, Writer};

use crate::pool::PoolError;

/// How many chunks are read, and how many of a snapshot at a time.
const SAMPLES: u64 = 256;
const TOGETHER: usize = 16;
/// How many allocated ranges of a snapshot are listed. The sample is taken from those, and from everything behind them.
const RANGES: usize = 16384;

/// One chunk of each equal part of some sorted runs of chunks, with the number of chunks in that part.
fn sample(runs: &[Range<u64>]) -> Vec<(u64, u64)> {
    let chunks: u64 = runs.iter().map(|run| run.end - run.start).sum();
    let (parts, mut run, mut passed) = (chunks.min(SAMPLES), 0, 0);
    let choose = |part: u64| {
        let (first, end) = (part * chunks / parts, (part + 1) * chunks / parts);
        // File systems have their metadata at regular distances, so the samples must not.
        let scattered = part.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let nth = first + scattered % (end - first);
        while runs[run].start + (nth - passed) >= runs[run].end {
            passed += runs[run].end - runs[run].start;
            run += 1;
        }
        (runs[run].start + (nth - passed), end - first)
    };
    (0..parts).map(choose).collect()
}

/// About how much of a thick volume is not zeroes.
pub(super) async fn estimate_data<D: BlockDevice>(
    volume: &Volume<D>,
    chunk_bytes: u64,
) -> Result<u64, PoolError> {
    let (size_bytes, mut data_chunks) = (volume.size_bytes(), 0);
    let all = 0..size_bytes.div_ceil(chunk_bytes);
    for (chunk, weight) in sample(&[all]) {
        let at = chunk * chunk_bytes;
        let buffer = aligned_buffer(chunk_bytes.min(size_bytes - at) as usize);
        match volume.thin().read(at, buffer, Writer::Patient).await {
            (Ok(()), data) if is_zero(&data) => {}
            (Ok(()) | Err(VolumeError::Damaged { .. }), _) => data_chunks += weight,
            (Err(error), _) => return Err(error.into()),
        }
    }
    Ok(data_chunks * chunk_bytes)
}

/// About how much of a snapshot is not zeroes. What cannot be read counts as data, and the job that copies it reports the error.
/// The chunks that a clone has `filled` do not count.
pub async fn estimate_snapshot<D: BlockDevice>(
    owner: &Volume<D>,
    snapshot: &SnapshotRecord,
    chunk_bytes: u64,
    filled: Option<&ChunkSet>,
) -> u64 {
    let (uuid, size_bytes) = (snapshot.uuid, snapshot.size_bytes);
    let first_missing = move |bytes: Range<u64>| match filled {
        Some(filled) => filled.missing_ranges(bytes).next().map(|it| it.start),
        None => Some(bytes.start),
    };
    let (mut allocated, mut unknown_from) = (Vec::new(), first_missing(0..size_bytes));
    while let Some(from) = unknown_from.filter(|_| allocated.len() < RANGES) {
        let Ok((ranges, next)) = owner
            .snapshot_allocation_within(uuid, from..size_bytes, RANGES)
            .await
        else {
            break;
        };
        allocated.extend(ranges);
        unknown_from = next;
    }
    allocated.extend(unknown_from.map(|from| from..size_bytes));
    let mut runs = Vec::new();
    for bytes in allocated {
        push_range(
            &mut runs,
            bytes.start / chunk_bytes..bytes.end.div_ceil(chunk_bytes),
        );
    }
    let weigh = |(chunk, weight): (u64, u64)| async move {
        let at = chunk * chunk_bytes;
        if first_missing(at..at + 1).is_none() {
            return 0;
        }
        match owner
            .salvage_snapshot(uuid, at..size_bytes.min(at + chunk_bytes))
            .await
        {
            Ok(read) if read.damaged.is_empty() && is_zero(&read.data) => 0,
            _ => weight,
        }
    };
    let mut data_chunks = 0;
    for group in sample(&runs).chunks(TOGETHER) {
        let weights = join_all(group.iter().map(|it| boxed(weigh(*it)))).await;
        data_chunks += weights.into_iter().sum::<u64>();
    }
    data_chunks * chunk_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_lies_in_the_runs_and_stands_for_all_their_chunks() {
        assert!(sample(&[]).is_empty());
        assert_eq!(sample(&[2..4, 9..10]), [(2, 1), (3, 1), (9, 1)]);
        let runs = [5..6, 100..1100, 5000..9000];
        let taken = sample(&runs);
        assert!(
            taken
                .iter()
                .all(|it| runs.iter().any(|run| run.contains(&it.0)))
        );
        assert_eq!(taken.iter().map(|it| it.1).sum::<u64>(), 5001);
    }
}
