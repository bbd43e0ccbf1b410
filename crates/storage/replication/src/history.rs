//! The recovery points that a site has received, and their ages.
//!
//! A history has its own time. That time advances only when a point has reached the other end, by what the monotonic clock has
//! measured since the point before. A long pause counts for little more than one period. So points do not age while the other
//! site is silent, or when a wall clock jumps.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use uuid::Uuid;
use volume_manager::{Volume, VolumeRecord};

use crate::group::{Counted, Group, Point, Settings, Span, point_name};
use crate::manifest::Manifest;
use crate::replicator::Replicator;
use crate::retention;
use crate::services::Services;

/// The other site cannot cause a further hold on a replica that has so many held snapshots.
pub(crate) const HELD_POINTS: usize = 8;
const DAY_S: u64 = 86_400;

fn between(earlier_ms: i64, later_ms: i64) -> u64 {
    later_ms.saturating_sub(earlier_ms).max(0).unsigned_abs()
}

/// Holds a volume's snapshot of a point, so that only an operator deletes it.
pub(crate) fn hold(record: &mut VolumeRecord, point: Option<Uuid>) {
    for snapshot in &mut record.snapshots {
        snapshot.held |= point.is_some() && snapshot.group == point && snapshot.is_good();
    }
}

impl Group {
    fn keep_ms(&self) -> u64 {
        self.settings.keep_s.saturating_mul(1000)
    }

    fn received(&self) -> impl DoubleEndedIterator<Item = (&Point, &Span)> {
        self.points
            .iter()
            .filter_map(|point| Some((point, point.span.as_ref()?)))
    }

    /// The arrivals of the received points and the present, in the time of the history.
    fn timeline(&self) -> (Vec<u64>, u64) {
        let spans = Vec::from_iter(self.received().map(|(_, span)| span));
        if let Some(Counted { now_ms, .. }) = spans.iter().find_map(|span| span.counted) {
            let arrivals = spans
                .iter()
                .map(|span| span.counted.map_or(now_ms, |it| it.arrival_ms));
            return (arrivals.collect(), now_ms);
        }
        // Points of an older version or of a removed group have only dates. A wide gap may be a silence, or a jump of the clock.
        let (mut arrivals, mut now_ms, mut latest_ms) = (Vec::new(), 0, None);
        for &Span { since_ms, .. } in spans {
            now_ms += between(latest_ms.unwrap_or(since_ms), since_ms).min(self.keep_ms() / 8);
            latest_ms = latest_ms.max(Some(since_ms));
            arrivals.push(now_ms);
        }
        (arrivals, now_ms)
    }

    /// The points that this site no longer needs.
    pub(crate) fn old_points(&self) -> Vec<Point> {
        let ((arrivals, now_ms), keep_ms) = (self.timeline(), self.keep_ms());
        let smallest = self.received().map(|(point, _)| point.volumes).min();
        let mut is_kept =
            retention::kept(&arrivals, now_ms, keep_ms, smallest.unwrap_or(1)).into_iter();
        // At a site that serves the group, even the last received point expires.
        let is_over = self.role.has_own_data()
            && arrivals
                .last()
                .is_some_and(|ms| now_ms.saturating_sub(*ms) >= keep_ms);
        // The newest point stays until the next one is taken, because its number shows how far this site has come.
        let newest = self.sending.or(self.points.last().map(|point| point.uuid));
        let mut old = self.points.clone();
        old.retain(|point| is_over || point.span.is_none() || is_kept.next() != Some(true));
        old.retain(|point| ![self.base, newest].contains(&Some(point.uuid)));
        old
    }

    /// The newest point, if a promotion serves an older one. No other site may have its data.
    pub(crate) fn abandoned_for(&self, served: Option<&Point>) -> Option<Uuid> {
        let newest = self.points.last()?.uuid;
        (newest != self.point(served?.uuid)?.uuid).then_some(newest)
    }

    /// Gives a new group the points that an earlier one has left on its replicas, and that group's time to keep. If that is not
    /// known, the time covers all those points.
    pub(crate) fn inherit_points<D: BlockDevice>(
        &mut self,
        volumes: &[Arc<Volume<D>>],
        keep_s: Option<u64>,
    ) {
        let (mut found, mut joined_ms) = (BTreeMap::new(), Vec::new());
        for record in volumes.iter().map(|volume| volume.record()) {
            let points = Vec::from_iter(record.snapshots.iter().filter_map(|it| {
                let is_point = it.name.starts_with(&point_name("replica", it.time_ms));
                Some(Point {
                    uuid: it.group.filter(|_| is_point)?,
                    name: it.name.clone(),
                    taken_ms: it.time_ms,
                    volumes: 0,
                    span: Some(it.time_ms.into()),
                })
            }));
            joined_ms.extend(points.iter().map(|it| it.taken_ms).min());
            found.extend(points.into_iter().map(|it| (it.uuid, it)));
        }
        self.points = found.into_values().collect();
        self.points.sort_by_key(|point| point.taken_ms);
        for point in &mut self.points {
            // A point is incomplete without a volume that has an older one.
            point.volumes = joined_ms.iter().filter(|ms| **ms <= point.taken_ms).count();
        }
        let ends = self.points.first().zip(self.points.last());
        let covered_s = ends.map_or(0, |(first, last)| {
            between(first.taken_ms, last.taken_ms) / 1000
        });
        self.settings.keep_s = keep_s.unwrap_or(
            covered_s
                .next_multiple_of(DAY_S)
                .clamp(Settings::DEFAULT_KEEP_S, 365 * DAY_S),
        );
        self.keep_own_points(self.created_ms);
    }
}

impl<D: BlockDevice, S: Services> Replicator<D, S> {
    /// Advances the history, because a point has reached the other end. A receiver gives the instant of that point, and adds the
    /// point afterwards. The caller stores the document.
    pub(crate) fn age_points(&self, group: &mut Group, taken_ms: Option<i64>) {
        let (now, slack_ms) = (self.clock.now(), group.keep_ms() / 24);
        let before = self.slot(&group.name).activity.lock().aged.replace((
            group.epoch,
            now,
            group.settings.every_s,
        ));
        let passed_ms = match (before, taken_ms.zip(group.received().next_back())) {
            (Some((epoch, then, every_s)), _) if epoch == group.epoch => {
                // The source cannot declare a longer period after its silence, and no period lets one pause expire all points.
                let period_ms = every_s.saturating_mul(1000).min(group.keep_ms() / 2);
                (now.saturating_sub(then).as_millis() as u64)
                    .min(period_ms.saturating_add(slack_ms))
            }
            // Across a restart, only the time counts that the wall clocks of both sites have seen.
            (None, Some((taken_ms, (last, span)))) => between(last.taken_ms, taken_ms)
                .min(between(span.since_ms, self.services.now_ms()))
                .min(slack_ms),
            _ => 0,
        };
        let (arrivals, now_ms) = group.timeline();
        let spans = group
            .points
            .iter_mut()
            .filter_map(|point| point.span.as_mut());
        for (span, arrival_ms) in spans.zip(arrivals) {
            span.counted = Some(Counted {
                arrival_ms,
                now_ms: now_ms + passed_ms,
            });
        }
    }

    /// The time to keep of the removed group whose replicas a new group will get.
    pub(crate) fn inherited_keep_s(&self, site: &str, manifest: &Manifest) -> Option<u64> {
        let keep_of = |volume: &Arc<Volume<D>>| {
            let record = volume.record();
            let keep_s = record
                .replica
                .as_ref()
                .filter(|it| it.site == site)?
                .keep_s?;
            let is_wanted = manifest
                .volumes
                .iter()
                .any(|it| it.naa == record.naa || it.name == record.name);
            is_wanted.then_some(keep_s)
        };
        self.pool.volumes().iter().filter_map(keep_of).max()
    }
}
