//! Helpers of the filler that have no state.

use std::ops::Range;

use futures_lite::future::or;

/// The value of `wanted`. `None` if it fails, or `stop` ends first.
pub(super) async fn unless<T, E>(
    stop: impl Future<Output = ()>,
    wanted: impl Future<Output = Result<T, E>>,
) -> Option<T> {
    let stopped = async {
        stop.await;
        None
    };
    or(stopped, async { wanted.await.ok() }).await
}

/// Cuts a range into the parts inside and outside the sorted ranges `data`. A part inside is paired with `true`.
pub(super) fn split(range: Range<u64>, data: &[Range<u64>]) -> Vec<(Range<u64>, bool)> {
    let (mut parts, mut at) = (Vec::new(), range.start);
    let after = &data[data.partition_point(|run| run.end <= range.start)..];
    for run in after.iter().take_while(|run| run.start < range.end) {
        let inside = run.start.max(at)..run.end.min(range.end);
        parts.extend([(at..inside.start, false), (inside.clone(), true)]);
        at = inside.end;
    }
    parts.push((at..range.end, false));
    parts.retain(|(part, _)| !part.is_empty());
    parts
}
