//! What the keeper remembers about the copier of a volume.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use job_engine::{Settings, Stall};
use pool_config::VolumeRecord;
use volume::regions::Regions;

use super::timers::Backoff;
use crate::pool::jobs::JobControl;
use crate::pool::keeper::pass::Pass;

/// The state of the copier in a volume.
pub struct CopyStatus {
    pub(in crate::pool) stall: Option<Stall>,
    /// What an operator has set for the resyncs of the volume.
    pub resync: Settings,
    /// The bytes that are copied of regions that are not valid yet, by region.
    ahead: BTreeMap<u32, u64>,
}

impl CopyStatus {
    /// The bytes that are copied already of these stale regions.
    pub(in crate::pool) fn ahead_in(&self, regions: &Regions) -> u64 {
        let ahead = self.ahead.iter().filter(|(at, _)| regions.get(**at));
        ahead.map(|(_, bytes)| bytes).sum()
    }
}

/// The running pass of a volume's copier, and what holds up the next pass or the end of the job.
#[derive(Default)]
pub struct Copying {
    /// The record of the layout that is known to be the only one in use.
    drained: Option<Arc<VolumeRecord>>,
    pass: Option<Arc<Pass>>,
    next_pass: Backoff,
    finish: Backoff,
    stall: Option<Stall>,
    resync: Settings,
}

impl Copying {
    pub(in crate::pool) fn status(&self) -> CopyStatus {
        CopyStatus {
            stall: self.stall.clone(),
            resync: self.resync,
            ahead: self.pass.as_ref().map(|it| it.ahead()).unwrap_or_default(),
        }
    }

    /// Why the last pass, or the end of the job, has failed.
    pub fn stall(&self) -> Option<Stall> {
        self.stall.clone()
    }

    /// Forgets why the copier has stalled.
    pub fn clear_stall(&mut self) {
        self.stall = None;
    }

    /// What an operator has set for the resyncs of the volume.
    pub fn resync_settings(&self) -> Settings {
        self.resync
    }

    /// Follows an operator's command for the resync or for the job.
    pub(in crate::pool) fn control(&mut self, control: JobControl, is_resync: bool) {
        if is_resync {
            control.apply(&mut self.resync.paused, &mut self.resync.rate);
        }
        match control {
            // The next pass does the work of the job that is not paused.
            JobControl::Pause | JobControl::Cancel => self.stop_pass(),
            JobControl::Resume => {
                self.retry_now();
                if is_resync {
                    self.stop_pass();
                }
            }
            JobControl::Rate(_) => {}
        }
    }

    /// Whether only the layout of this very record is in use.
    pub fn is_drained(&self, record: &VolumeRecord) -> bool {
        self.drained
            .as_ref()
            .is_some_and(|drained| std::ptr::eq(&raw const **drained, record))
    }

    /// Notes the record whose layout is the only one in use.
    pub fn set_drained(&mut self, record: Option<Arc<VolumeRecord>>) {
        self.drained = record;
    }

    /// Whether the next pass may begin.
    pub fn is_pass_due(&self, now: Duration) -> bool {
        self.next_pass.is_over(now)
    }

    /// Begins a pass, which commands can stop.
    pub fn begin_pass(&mut self) -> Arc<Pass> {
        self.pass.insert(Arc::default()).clone()
    }

    /// The running pass.
    pub fn pass(&self) -> Option<Arc<Pass>> {
        self.pass.clone()
    }

    /// Stops the copier after the pieces that are in flight.
    pub fn stop_pass(&self) {
        self.pass.iter().for_each(|pass| pass.stop());
    }

    /// Notes the end of the pass. `stall` says what it could not copy. `has_work` is true if something may be copied now.
    pub fn end_pass(&mut self, stall: Option<Stall>, has_work: bool, now: Duration) {
        let was_stopped = self.pass.take().is_some_and(|pass| pass.is_stopped());
        if stall.is_none() && was_stopped {
            return self.retry_pass();
        }
        // Without a stall, work is left only if a region became stale or unsettled again during the pass.
        match stall.is_some() || has_work {
            true => self.next_pass.failed(now),
            false => self.retry_pass(),
        }
        self.stall = stall;
    }

    /// Whether the next attempt to end the job is due.
    pub fn is_finish_due(&self, now: Duration) -> bool {
        self.finish.is_over(now)
    }

    /// Notes that the job could not end.
    pub fn finish_failed(&mut self, reason: String, now: Duration) {
        self.finish.failed(now);
        self.stall = Some(Stall {
            reason,
            ranges: Vec::new(),
        });
    }

    /// Makes the next pass due at once.
    pub fn retry_pass(&mut self) {
        self.next_pass.worked();
    }

    /// Makes the end of the job due at once.
    pub fn retry_finish(&mut self) {
        self.finish.worked();
    }

    /// Ends both delays.
    pub(in crate::pool) fn retry_now(&mut self) {
        self.retry_pass();
        self.retry_finish();
    }
}
