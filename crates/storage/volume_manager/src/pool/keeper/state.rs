//! What the keeper remembers between two looks; all of it can be lost by a restart.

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

/// Waits that grow while something goes on failing.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::pool) struct Backoff {
    /// Not before this.
    until: Duration,
    step: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_secs(1);
    const LONGEST: Duration = Duration::from_secs(300);

    /// It failed once more: the wait until the next try doubles.
    pub(in crate::pool) fn failed(&mut self, now: Duration) {
        self.step = if self.step.is_zero() {
            Self::FIRST
        } else {
            (self.step * 2).min(Self::LONGEST)
        };
        self.until = now.saturating_add(self.step);
    }

    /// It worked: the next failure waits shortly again.
    pub(in crate::pool) fn worked(&mut self) {
        *self = Backoff::default();
    }

    /// Whether it may be tried.
    pub(in crate::pool) fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }
}

/// What was reported of a plex.
#[derive(Clone, Debug)]
pub(in crate::pool) struct Trouble {
    /// The whole plex gives trouble, whatever regions were reported as well.
    pub(in crate::pool) whole: bool,
    /// The regions that gave trouble.
    pub(in crate::pool) regions: Vec<Range<u32>>,
    /// The first reason, for people.
    pub(in crate::pool) reason: String,
}

impl Trouble {
    /// Of the whole plex.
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

/// What the keeper knows of a volume. Others speak to it through `Keeper`.
#[derive(Default)]
pub(super) struct VolumeKeeper {
    /// Held by whoever changes which plexes there are or which of them take part.
    pub(super) plexes_change: Arc<Mutex<()>>,
    /// Held by whoever changes which replicas of the keys there are, from the look at the members to the commit of the
    /// record: a list of members that is older than the record would take new members for leftovers.
    pub(super) keys_change: Arc<Mutex<()>>,
    /// Held by whoever takes or deletes snapshots of the volume, or deletes their store.
    pub(super) snapshots_change: Arc<Mutex<()>>,
    /// When that store may next try to follow the volume.
    pub(super) store: Backoff,
    /// When the store of its checksums may next be looked after.
    pub(super) checksums: Backoff,
    /// Free space that is kept for the store of its snapshots, because clones depend on them, and its bytes for each copy.
    pub(super) earmark: Option<(Reserved, u64)>,
    /// The size to which that store may have to grow for clones. No quota refuses it.
    pub(super) promised_bytes: u64,
    /// Devices on which a new replica of the keys could not be made: others come first.
    pub(super) keys_refused: BTreeSet<Uuid>,
    pub(super) trouble: BTreeMap<Uuid, Trouble>,
    /// Plexes whose trouble nothing can be done about now, by plex.
    pub(super) hopeless: BTreeMap<Uuid, Backoff>,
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
    /// When it is tried next to end atomic writes that are stuck.
    pub(super) intents_at: Duration,
    pub(super) keys: Backoff,
    pub(super) keys_at: Duration,
    /// How often it was marked as changed, and how often that was when a look began that found nothing to do for its keys.
    pub(super) change_marks: u64,
    pub(super) keys_well_at: Option<u64>,
    /// Replicas of the keys that were told of as lost, and since when.
    pub(super) keys_lost: BTreeMap<Uuid, Duration>,
}

impl VolumeKeeper {
    /// Nothing holds up the job of the volume, or its end.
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
    /// It did not answer; when it was noticed.
    pub(super) hung_since: Option<Duration>,
    /// When it began to hang, the last few times.
    pub(super) hangs: Vec<Duration>,
    /// That was told of.
    pub(super) hung_told: bool,
    /// When it is asked again.
    pub(super) back: Backoff,
    /// It gave errors to writes, and the first of them.
    pub(super) suspect: Option<String>,
    /// A read of it failed: whether it still has its whole length is to be looked at.
    pub(super) check_end: bool,
    /// Its failure was told of.
    pub(super) told: bool,
    pub(super) config: Backoff,
    /// It is failed or missing; when that was noticed.
    pub(super) down_since: Option<Duration>,
    /// How long it was so before this opening of the pool.
    pub(super) down_before: Duration,
    /// When it may be tried again to take it out of the pool.
    pub(super) remove_replaced_device: Backoff,
}

/// Everything.
#[derive(Default)]
pub(super) struct State {
    pub(super) volumes: BTreeMap<Uuid, VolumeKeeper>,
    pub(super) awake: Awake,
    pub(super) notices: Notices,
    pub(super) repairs: RepairMemory,
    pub(super) devices: BTreeMap<Uuid, DeviceKeeper>,
    /// When the copies of the configuration are looked at next.
    pub(super) config_at: Duration,
    /// The configuration could not be changed; told of.
    pub(super) config_lost: bool,
    pub(super) closing: bool,
}
