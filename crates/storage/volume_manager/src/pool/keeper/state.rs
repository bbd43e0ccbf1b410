//! What the keeper remembers between two scans. A restart may lose all of it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_lock::Mutex;
use uuid::Uuid;

use super::awake::Awake;
use super::notices::Notices;
use super::pass::Pass;
use super::pending_free::Release;
use super::repair::RepairMemory;
use crate::pool::jobs::JobInfo;
use crate::pool::space::Reserved;
use job_engine::{Settings, Stall};
use pool_config::VolumeRecord;

/// A delay that grows while something keeps failing.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::pool) struct Backoff {
    /// The earliest time of the next attempt.
    until: Duration,
    step: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_secs(1);
    const LONGEST: Duration = Duration::from_secs(300);

    /// Notes a failure, which doubles the delay.
    pub(in crate::pool) fn failed(&mut self, now: Duration) {
        self.step = if self.step.is_zero() {
            Self::FIRST
        } else {
            (self.step * 2).min(Self::LONGEST)
        };
        self.until = now.saturating_add(self.step);
    }

    /// Notes a success, which resets the delay.
    pub(in crate::pool) fn worked(&mut self) {
        *self = Backoff::default();
    }

    /// Whether the next attempt is due.
    pub(in crate::pool) fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }
}

/// The reported failures of a plex.
#[derive(Clone, Debug)]
pub(in crate::pool) struct Trouble {
    /// The whole plex has failed, whichever regions were also reported.
    pub(in crate::pool) whole: bool,
    /// The regions that failed.
    pub(in crate::pool) regions: Vec<Range<u32>>,
    /// The first reason, for people.
    pub(in crate::pool) reason: String,
}

impl Trouble {
    /// A failure of the whole plex.
    pub(in crate::pool) fn of_all(reason: impl Into<String>) -> Trouble {
        Trouble {
            whole: true,
            regions: Vec::new(),
            reason: reason.into(),
        }
    }

    pub(in crate::pool) fn concerns(&self, region: u32) -> bool {
        self.whole || self.regions.iter().any(|range| range.contains(&region))
    }
}

/// The keeper's state of a volume. The rest of the pool reaches it through `Keeper`.
#[derive(Default)]
pub(super) struct VolumeKeeper {
    /// Held while the plexes change, or are attached or detached.
    pub(super) plexes_change: Arc<Mutex<()>>,
    /// Held while the replicas of the keys change, from reading the members to committing the record. With a member list older
    /// than the record, new members would look like leftovers.
    pub(super) keys_change: Arc<Mutex<()>>,
    /// Held while snapshots of the volume are taken or deleted, or their store is deleted.
    pub(super) snapshots_change: Arc<Mutex<()>>,
    /// When that store may next try to follow the volume.
    pub(super) store: Backoff,
    /// When the map of its zeroed chunks may next try to move to the volume's devices.
    pub(super) map_move: Backoff,
    /// When the store of its checksums may next be updated.
    pub(super) checksums: Backoff,
    /// Free space that is kept for the store of its snapshots, because clones depend on them, and its bytes for each copy.
    pub(super) earmark: Option<(Reserved, u64)>,
    /// The size to which that store may have to grow for clones. No quota refuses it.
    pub(super) promised_bytes: u64,
    /// Devices on which a new replica of the keys could not be created. Others are tried first.
    pub(super) keys_refused: BTreeSet<Uuid>,
    pub(super) trouble: BTreeMap<Uuid, Trouble>,
    /// Failing plexes that cannot be detached now, and when to decide again.
    pub(super) undetachable: BTreeMap<Uuid, Backoff>,
    /// The record of the layout that is known to be the only one in use.
    pub(super) drained: Option<Arc<VolumeRecord>>,
    /// Detached plexes, and when to attach them again.
    pub(super) attach: BTreeMap<Uuid, Backoff>,
    pub(super) pass: Option<Arc<Pass>>,
    pub(super) copy: Backoff,
    pub(super) stall: Option<Stall>,
    pub(super) finish: Backoff,
    /// The return of the extents that a commit last took from the volume.
    pub(super) release: Weak<Release>,
    /// A job that has ended, and the return of the extents that it left.
    pub(super) ending: Option<Box<(JobInfo, Weak<Release>)>>,
    /// What an operator has set for the resyncs of the volume.
    pub(super) resync: Settings,
    pub(super) sweep_at: Duration,
    /// The time of the next attempt to finish stuck atomic writes.
    pub(super) intents_at: Duration,
    pub(super) keys: Backoff,
    pub(super) keys_at: Duration,
    /// How often it was marked as changed. `keys_well_at` is that count at the start of the last check that found its keys
    /// healthy.
    pub(super) change_marks: u64,
    pub(super) keys_well_at: Option<u64>,
    /// The replicas of the keys that were reported as lost, and since when.
    pub(super) keys_lost: BTreeMap<Uuid, Duration>,
}

impl VolumeKeeper {
    /// Notes that nothing holds up the volume's job or its end.
    pub(super) fn clear_stall(&mut self) {
        self.finish.worked();
        self.stall = None;
    }

    /// Stops the copier after the pieces that are in flight.
    pub(super) fn stop_pass(&self) {
        self.pass.iter().for_each(|pass| pass.stop());
    }
}

/// What the keeper knows of a device.
#[derive(Default)]
pub(super) struct DeviceKeeper {
    /// When it was first seen not to answer.
    pub(super) hung_since: Option<Duration>,
    /// When it began to hang, the last few times.
    pub(super) hangs: Vec<Duration>,
    /// The event for this hang was recorded.
    pub(super) is_hang_reported: bool,
    /// When it is probed again.
    pub(super) back: Backoff,
    /// The first error, if writes to it have failed.
    pub(super) suspect: Option<String>,
    /// A read has failed, so the keeper must check that the device has not shrunk.
    pub(super) check_end: bool,
    /// The event for its failure was recorded.
    pub(super) is_failure_reported: bool,
    pub(super) config: Backoff,
    /// When it was first seen to be failed or missing.
    pub(super) down_since: Option<Duration>,
    /// How long it was down before this opening of the pool.
    pub(super) down_before: Duration,
    /// When its removal from the pool may be retried.
    pub(super) remove_replaced_device: Backoff,
}

/// All state of the keeper.
#[derive(Default)]
pub(super) struct State {
    pub(super) volumes: BTreeMap<Uuid, VolumeKeeper>,
    pub(super) awake: Awake,
    pub(super) notices: Notices,
    pub(super) repairs: RepairMemory,
    pub(super) devices: BTreeMap<Uuid, DeviceKeeper>,
    /// When the copies of the configuration are checked next.
    pub(super) config_at: Duration,
    /// A commit of the configuration has failed, and the event was recorded.
    pub(super) config_lost: bool,
    pub(super) closing: bool,
}
