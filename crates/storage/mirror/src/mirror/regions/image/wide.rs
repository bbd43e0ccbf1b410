//! *Wide* regions: those that are logged whole, because a load writes to more extents than the budget has.
//!
//! Writes to them wait for no log. The price is more work after a crash of all servers. `docs/decisions/0038-wide-regions.md`
//! has the reasons. A region that is too large for an ordinary extent is wide too, but leaves the log soon if none is allowed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use uuid::Uuid;

use super::active::{Active, Chosen, Entry, Extent, SECTOR_TIGHT};
use super::{Image, State};

/// Small regions become wide in aligned runs of this many bytes. Each alone would leave the log before its next write.
const RUN_BYTES: u64 = 256 << 20;
/// One sweep takes at most this much out of the log. It stores their checksums first, and writes may wait for the next sweep.
const SWEPT_BYTES: u64 = 16 << 30;

/// What the last sweep has found about wide regions.
#[derive(Clone, Copy, Default)]
pub(super) struct Widening {
    /// The volume has checksums, and all its data is on this server and on a standby that could take over exactly.
    is_protected: bool,
    /// The pool is about to be closed.
    is_suspended: bool,
    /// The sweep has left wide regions that should go too.
    pub(super) has_more_to_narrow: bool,
}

impl Active {
    /// The most that the wide regions of the pool may take while this volume keeps its own.
    fn wide_limit_bytes(&self) -> u64 {
        match self.widening.is_suspended {
            true => 0,
            false => self.share.wide_limit_bytes(self.widening.is_protected),
        }
    }

    fn keeps_wide(&self) -> bool {
        self.share.has_wide() && self.share.wide_bytes_of_pool() <= self.wide_limit_bytes()
    }

    /// Whether a region is wide, and may stay so.
    pub(super) fn stays_wide(&self, region: Extent) -> bool {
        self.keeps_wide() && self.entries.get(&region).is_some_and(|it| it.is_wide)
    }

    /// Whether a write should make its region wide instead of logging this extent. A sequential writer gains nothing by that.
    pub(super) fn should_widen(&self, extent: Extent) -> bool {
        let region = self.region_at(extent.start);
        let follows_full = |own: Extent| {
            let before = extent.start.checked_sub(own.length_bytes());
            let before = before.and_then(|start| self.entries.get(&Extent { start, ..own }));
            before.is_some_and(|it| it.written == u64::MAX)
        };
        self.share.wide_bytes_of_pool() + region.length_bytes() <= self.wide_limit_bytes()
            && (self.share.is_crowded() || self.neighbours(extent) >= SECTOR_TIGHT - 8)
            && !self.entries.contains_key(&extent)
            && !follows_full(extent)
            && !follows_full(region)
    }

    /// Moves a whole region from the ordinary extents of the budget to the wide regions.
    pub(super) fn make_wide(&mut self, region: Extent) {
        if let Some(entry) = self.entries.get_mut(&region).filter(|it| !it.is_wide) {
            entry.is_wide = true;
            self.share.give_back(region.length_bytes(), false);
            self.share.take(region.length_bytes(), true);
        }
    }

    /// Counts the regions that a crash has left in the log as wide, if writes would have to wait for them otherwise.
    pub(super) fn widen_adopted(&mut self) {
        if self.share.is_tight(0) {
            let adopted = self.entries.iter().filter(|it| it.1.used == 0);
            let regions = adopted
                .map(|it| *it.0)
                .filter(|it| self.number_of(*it).is_none());
            for region in Vec::from_iter(regions) {
                self.make_wide(region);
            }
        }
    }

    /// The first byte of the regions that become wide, and leave the log, together with this one.
    fn run_of(&self, region: Extent) -> u64 {
        match self.extent_shift {
            Some(_) => region.start,
            None => region.start - region.start % RUN_BYTES,
        }
    }

    /// Chooses the wide regions that are to leave the log now. `swept_uses` is [`Active::uses`] at the previous sweep.
    pub(super) fn choose_wide(
        &mut self,
        now: Duration,
        swept_uses: u64,
        is_settled: impl Fn(Range<u64>) -> bool,
    ) -> Chosen {
        let age = self.share.wide_age(now).filter(|_| self.keeps_wide());
        let wide = || self.entries.iter().filter(|it| it.1.is_wide);
        let is_recent =
            |it: &Entry| it.used > 0 && age.is_some_and(|age| now < it.idle_since + age);
        let recent = wide().filter(|it| is_recent(it.1));
        let busy_runs = BTreeSet::from_iter(recent.map(|it| self.run_of(*it.0)));
        let mut idle = wide().filter(|(region, entry)| {
            entry.writers == 0
                && entry.used <= swept_uses
                && !busy_runs.contains(&self.run_of(**region))
                && is_settled(region.bytes())
        });
        let most = (SWEPT_BYTES >> self.geometry.region_shift).max(1) as usize;
        let chosen = Vec::from_iter(idle.by_ref().take(most).map(|it| (it.1.used, *it.0)));
        self.widening.has_more_to_narrow = idle.next().is_some();
        chosen
    }
}

impl<D> Image<D> {
    /// Lets the log write for a new wide region cover the rest of its run. Runs take at most half of a limit, because the
    /// written regions may be far apart.
    pub(super) fn widen_run(&mut self, region: Extent) {
        let (active, start) = (&self.active, self.active.run_of(region));
        let has_room =
            active.share.wide_bytes_of_pool() + RUN_BYTES <= active.wide_limit_bytes() / 2;
        if active.extent_shift.is_none() && has_room {
            let end = active.geometry.end_bytes().min(start + RUN_BYTES);
            for start in (start..end).step_by(region.length_bytes() as usize) {
                self.activate(Extent { start, ..region }, true);
                self.active.make_wide(Extent { start, ..region });
            }
        }
    }

    /// Decides until the next sweep whether regions may be wide. `has_standby` says that the volume has checksums, and a plex
    /// on this server and on another one. From its first wide region on, such a volume announces its writes.
    pub(in crate::mirror::regions) fn review_widening(
        &mut self,
        volume: Uuid,
        now: Duration,
        has_standby: bool,
    ) {
        let (active, mut members) = (&mut self.active, self.members.iter());
        let can_announce = has_standby && active.share.servers_keep_lists();
        active.widening.is_suspended = active.share.wide_age(now).is_none();
        active.widening.is_protected = can_announce
            && members.all(|it| it.state == State::Attached && it.stale.set.is_empty());
        let is_wide =
            || active.keeps_wide() && active.entries.values().any(|it| it.is_wide && it.used > 0);
        if can_announce && self.unconfirmed.run.is_none() && is_wide() {
            self.unconfirmed.run = active.share.next_run(volume, true);
        }
    }

    /// Whether the next sweep should come at once, to take more wide regions out of the log.
    pub(in crate::mirror::regions) fn has_more_to_narrow(&self) -> bool {
        self.active.widening.has_more_to_narrow
    }
}
