//! Checks that a volume still has the data that an increment builds on.

use block::{BlockDevice, aligned_buffer};
use pool_config::SnapshotRecord;
use volume::{SnapshotReadError, Volume};

/// How much is compared at a time.
const PIECE_BYTES: u64 = 1 << 20;

/// Whether the volume has the data of a snapshot. It reads only what was written since, which an undone transfer or a rollback
/// may have restored.
pub(super) async fn is_unchanged<D: BlockDevice>(
    volume: &Volume<D>,
    base: &SnapshotRecord,
) -> Result<bool, SnapshotReadError> {
    let mut at = 0;
    while let ranges @ [.., last] = &volume.snapshot_changes(base.uuid, None, at, 256).await?[..] {
        for range in ranges {
            let mut start = range.start;
            while start < range.end {
                let hole = match start < base.size_bytes {
                    true => None,
                    false => Some(volume.allocation(start, range.end - start).await?)
                        .filter(|run| !run.allocated),
                };
                if let Some(hole) = hole {
                    start += hole.length_bytes;
                    continue;
                }
                let length = PIECE_BYTES.min(range.end - start);
                let (read, now) = volume
                    .read_data(start, aligned_buffer(length as usize))
                    .await;
                read?;
                let (within, beyond) =
                    now.split_at(base.size_bytes.saturating_sub(start).min(length) as usize);
                if !block::is_zero(beyond)
                    || !within.is_empty()
                        && volume.read_snapshot(base.uuid, start, within.len()).await? != within
                {
                    return Ok(false);
                }
                start += length;
            }
        }
        at = last.end;
    }
    Ok(true)
}
