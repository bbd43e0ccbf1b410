//! Which requests of a queue may be at the disks. It reads no clock.
//!
//! The *window* is the cost that may be at the disks together. It follows the time that requests take there, as the window of
//! TCP follows congestion.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Poll, Waker};
use std::time::Duration;

use slab::Slab;
use uuid::Uuid;

/// The window of disks whose speed is not known.
const FIRST_WINDOW: f64 = 16.0;
const LEAST_WINDOW: f64 = 4.0;
/// A window that was not half used for this long says nothing about the next load.
const WINDOW_LIFE: Duration = Duration::from_secs(1);
/// The cost that a volume starts in one turn. Its writes then share a log write and a flush.
const TURN: u64 = 16;
/// Fewer volumes than this cannot keep out a short request of another one. They may be waiting for a snapshot, not for the disks.
const FEW_VOLUMES: usize = 4;
/// If no request has ended for this long, each volume starts one. So each finds out whether one of its copies hangs.
const STALLED: Duration = Duration::from_secs(1);
/// After this long all requests start, because those at the disks may never end.
const HUNG: Duration = Duration::from_secs(5);

struct Request {
    volume: Uuid,
    cost: u64,
    entered: Duration,
    started: Option<Duration>,
    waker: Option<Waker>,
}

/// The requests of one volume.
#[derive(Default)]
struct Lane {
    started: usize,
    /// The keys of those that wait, oldest first.
    waiting: VecDeque<usize>,
}

#[derive(Default)]
pub(super) struct State {
    requests: Slab<Request>,
    lanes: BTreeMap<Uuid, Lane>,
    /// Each volume with waiting requests is in one of these lists. The first has those that had no turn yet, such as a volume
    /// with a cluster's heartbeats. The lists are served alternately.
    turns: [VecDeque<Uuid>; 2],
    next_list: usize,
    /// The cost of the started requests, and the number of their volumes.
    load: u64,
    volumes: usize,
    window: f64,
    window_expires: Duration,
    /// When a request has last ended, or has found the disks idle.
    progress: Duration,
}

impl State {
    fn has_room(&self) -> bool {
        (self.load as f64) < self.window
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.turns.iter().any(|it| !it.is_empty())
    }

    /// When the oldest request has entered.
    pub(super) fn oldest(&self) -> Option<Duration> {
        self.requests.iter().map(|(_, it)| it.entered).min()
    }

    /// Returns the key of the new request, and whether it has started.
    pub(super) fn enter(&mut self, volume: Uuid, cost: u64, now: Duration) -> (usize, bool) {
        if now >= self.window_expires && !self.has_waiting() {
            self.window = FIRST_WINDOW;
        }
        if self.load == 0 {
            self.progress = now;
        }
        let key = self.requests.insert(Request {
            volume,
            cost,
            entered: now,
            started: None,
            waker: None,
        });
        let starts = self.has_room() || self.lets_pass(key) && !self.lanes.contains_key(&volume);
        if starts {
            self.start(key, now);
        } else {
            let waiting = &mut self.lanes.entry(volume).or_default().waiting;
            self.turns[0].extend(waiting.is_empty().then_some(volume));
            waiting.push_back(key);
        }
        (key, starts)
    }

    fn start(&mut self, key: usize, now: Duration) -> Option<Waker> {
        let request = &mut self.requests[key];
        let lane = self.lanes.entry(request.volume).or_default();
        self.volumes += usize::from(lane.started == 0);
        lane.started += 1;
        self.load += request.cost;
        if self.load as f64 >= self.window / 2.0 {
            self.window_expires = now + WINDOW_LIFE;
        }
        request.started = Some(now);
        request.waker.take()
    }

    fn stop_waiting(&mut self, key: usize, volume: Uuid) {
        let waiting = &mut self.lanes.entry(volume).or_default().waiting;
        waiting.retain(|it| *it != key);
        if waiting.is_empty() {
            self.turns
                .iter_mut()
                .for_each(|list| list.retain(|it| *it != volume));
        }
    }

    /// Ready when the request has started.
    pub(super) fn poll(&mut self, key: usize, waker: &Waker) -> Poll<()> {
        let request = &mut self.requests[key];
        if request.started.is_some() {
            return Poll::Ready(());
        }
        request.waker = Some(waker.clone());
        Poll::Pending
    }

    /// Starts a request beyond the window if the others make no progress. Returns whether it has started by now.
    pub(super) fn start_if_stalled(&mut self, key: usize, now: Duration) -> bool {
        let Request {
            volume, started, ..
        } = self.requests[key];
        let patience = if self.lanes[&volume].started == 0 {
            STALLED
        } else {
            HUNG
        };
        if started.is_none() && now >= self.progress + patience {
            self.stop_waiting(key, volume);
            self.start(key, now);
        }
        self.requests[key].started.is_some()
    }

    /// Removes a request. Returns the wakers of those that start in its place. Without a `target`, it has not used the disks.
    pub(super) fn leave(
        &mut self,
        key: usize,
        now: Duration,
        target: Option<Duration>,
    ) -> Vec<Waker> {
        let Request {
            volume,
            cost,
            started,
            ..
        } = self.requests.remove(key);
        match started {
            Some(started) => {
                if let Some(target) = target {
                    self.adapt(cost as f64, started, now, target);
                }
                (self.load, self.progress) = (self.load - cost, now);
            }
            None => self.stop_waiting(key, volume),
        }
        let lane = self.lanes.entry(volume).or_default();
        if started.is_some() {
            lane.started -= 1;
            self.volumes -= usize::from(lane.started == 0);
        }
        let next = lane.waiting.front().copied().filter(|_| lane.started == 0);
        if lane.started == 0 && lane.waiting.is_empty() {
            self.lanes.remove(&volume);
        }
        let mut wakers = Vec::new();
        // A request that has overtaken others shows that those may not be at the disks.
        if let Some(next) = next.filter(|it| !self.has_room() && self.lets_pass(*it))
            && self
                .requests
                .iter()
                .any(|(_, it)| it.started.is_some() && it.started <= started)
        {
            self.stop_waiting(next, volume);
            wakers.extend(self.start(next, now));
        }
        while self.has_room() && self.has_waiting() {
            self.give_turn(now, &mut wakers);
        }
        wakers
    }

    /// A whole window of slow requests halves it. While it holds requests back, one of other requests adds one. It doubles only
    /// if all requests are fast, because a read of a hole is fast on any disk.
    fn adapt(&mut self, cost: f64, started: Duration, now: Duration, target: Duration) {
        if now > started + target {
            self.window = (self.window - cost / 2.0).max(LEAST_WINDOW);
        } else if self.has_waiting() {
            let others = self.requests.iter().filter_map(|(_, it)| it.started);
            let are_fast = [started]
                .into_iter()
                .chain(others)
                .all(|it| now < it + target / 8);
            self.window += if are_fast { cost } else { cost / self.window };
        }
    }

    /// Whether the only request of a volume may start beyond the window.
    fn lets_pass(&self, key: usize) -> bool {
        self.requests[key].cost <= TURN && self.volumes < FEW_VOLUMES
    }

    fn give_turn(&mut self, now: Duration, wakers: &mut Vec<Waker>) {
        let (list, end) = (self.next_list, self.load + TURN);
        self.next_list = 1 - list;
        while self.load < end
            && let Some(volume) = self.turns[list].pop_front()
        {
            while self.load < end
                && let Some(key) = self
                    .lanes
                    .get_mut(&volume)
                    .and_then(|it| it.waiting.pop_front())
            {
                wakers.extend(self.start(key, now));
            }
            if !self.lanes[&volume].waiting.is_empty() {
                self.turns[1].push_back(volume);
            }
        }
    }
}
