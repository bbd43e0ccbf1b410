//! Which recovery points a site keeps.
//!
//! The time to keep is divided into steps, and its last twelfth into finer ones. For each step, the site keeps the point that was
//! its newest one then. Only its own clock counts. So no number of later points can displace an older one.

use serde::{Deserialize, Serialize};

/// The most steps of each kind.
const STEPS: i64 = 24;
/// How many of the newest points are kept besides.
const RECENT: usize = 8;
/// A large group has fewer steps, so that it has about this many snapshots.
const SNAPSHOTS: usize = 8192;

/// When a point was the newest one, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// When it arrived.
    pub since_ms: i64,
    /// When the next one arrived, or the site began to serve.
    pub until_ms: Option<i64>,
}

impl From<i64> for Span {
    fn from(since_ms: i64) -> Self {
        Span {
            since_ms,
            until_ms: None,
        }
    }
}

/// Whether each of the points is kept. `spans` are oldest first, and `volumes` is the size of the smallest of those points.
pub(crate) fn kept(spans: &[Span], volumes: usize, keep_s: u64, now_ms: i64) -> Vec<bool> {
    let keep_ms = i64::try_from(keep_s.saturating_mul(1000)).unwrap_or(i64::MAX);
    let room = (SNAPSHOTS / volumes.max(1) / 3).max(1);
    let steps = STEPS.min(room as i64);
    let has_step = |since_ms: i64, until_ms: i64, window_ms: i64| {
        let step_ms = (window_ms / steps).max(1);
        let last = (until_ms - 1).div_euclid(step_ms) * step_ms;
        window_ms > 0
            && last >= since_ms
            && last > now_ms.saturating_sub(window_ms).saturating_sub(step_ms)
    };
    let is_kept = |(number, span): (usize, &Span)| {
        span.until_ms.is_none_or(|until_ms| {
            let is_recent = spans.len() - number <= RECENT.min(room)
                && until_ms > now_ms.saturating_sub(keep_ms);
            is_recent
                || has_step(span.since_ms, until_ms, keep_ms)
                || has_step(span.since_ms, until_ms, keep_ms / 12)
        })
    };
    spans.iter().enumerate().map(is_kept).collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600_000;
    const DAY_S: u64 = 24 * 3600;

    /// The points that are left after points have arrived with these pauses, and the time of the last.
    fn left_after(
        pauses: impl IntoIterator<Item = i64>,
        volumes: usize,
        keep_s: u64,
    ) -> (Vec<Span>, i64) {
        let (mut spans, mut now) = (Vec::<Span>::new(), 1000 * HOUR + 17);
        for pause in pauses {
            now += pause;
            spans
                .iter_mut()
                .for_each(|span| span.until_ms = span.until_ms.or(Some(now)));
            spans.push(now.into());
            let mut is_kept = kept(&spans, volumes, keep_s, now).into_iter();
            spans.retain(|_| is_kept.next() == Some(true));
        }
        (spans, now)
    }

    #[test]
    fn a_flood_of_points_displaces_no_older_one() {
        let calm = || std::iter::repeat_n(5 * 60_000, 600);
        let (before, then) = left_after(calm(), 3, DAY_S);
        let (after, _) = left_after(calm().chain(std::iter::repeat_n(1, 2000)), 3, DAY_S);
        let older = |spans: &[Span]| {
            Vec::from_iter(
                spans
                    .iter()
                    .map(|it| it.since_ms)
                    .filter(|ms| *ms < then - HOUR),
            )
        };
        assert_eq!(older(&before), older(&after));
        assert!(older(&after).len() > 24 && after[0].since_ms <= then - 24 * HOUR);
    }

    #[test]
    fn a_point_is_kept_from_the_arrival_of_the_next_one() {
        let (spans, _) = left_after([0, 100 * HOUR], 1, DAY_S);
        assert_eq!(spans.len(), 2);
        assert_eq!(left_after([0, HOUR, HOUR], 1, 0).0.len(), 1);
    }

    #[test]
    fn a_large_group_keeps_fewer_points() {
        let (spans, now) = left_after(std::iter::repeat_n(5 * 60_000, 600), 2000, DAY_S);
        assert!(spans.len() <= 5 && spans[0].since_ms <= now - 24 * HOUR);
    }

    proptest! {
        #[test]
        fn each_hour_of_the_last_day_has_its_point(pauses in vec(prop_oneof![1..1000i64, 1..HOUR, 1..30 * HOUR], 1..300)) {
            let (spans, now) = left_after(pauses.clone(), 1, DAY_S);
            prop_assert!(spans.len() <= 2 * 25 + RECENT);
            let mut arrivals = vec![now];
            for pause in pauses[1..].iter().rev() {
                arrivals.push(arrivals[arrivals.len() - 1] - pause);
            }
            for hour in (0..=24).map(|back| (now / HOUR - back) * HOUR) {
                if let Some(newest) = arrivals.iter().find(|arrival| **arrival <= hour) {
                    prop_assert!(spans.iter().any(|span| span.since_ms == *newest));
                }
            }
        }
    }
}
