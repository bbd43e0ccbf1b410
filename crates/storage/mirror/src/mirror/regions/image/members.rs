//! Detaching and attaching plexes in the region log.

use std::sync::atomic::Ordering;

use thiserror::Error;
use uuid::Uuid;

use super::{Image, LogPlace, PlexLog, State, new_member};
use crate::regions::{Ranges, Regions};
use block::BlockDevice;
use pool_config::{MAX_PLEXES, VolumeRecord};
use pool_device::error::VolumeError;

/// Why a plex cannot be detached.
#[derive(Debug, Error)]
pub enum DetachError {
    /// It has the only valid copy of some regions.
    #[error("copy {plex} is the only valid one in {} regions", regions.count_ones())]
    LastCopy {
        /// The plex.
        plex: Uuid,
        /// The regions.
        regions: Regions,
    },
    /// Other plexes failed or hung while their logs were written; they are reported.
    #[error("the region log of {} other copies could not be written", .0.len())]
    Logs(Vec<(Uuid, String)>),
}

impl<D: BlockDevice> Image<D> {
    /// Adds plexes whose logs were formatted, each with its stale regions and missed ranges. Returns the change.
    pub(in crate::mirror::regions) fn join(
        &mut self,
        next: &VolumeRecord,
        coming: Vec<(Uuid, Regions, Ranges, LogPlace<D>)>,
    ) -> Result<u64, VolumeError> {
        let count = self.geometry.count;
        for (uuid, set, missed, (device, offset_bytes)) in coming {
            let id = self.step();
            let sequence = self.step();
            let page = match self.members.iter().find(|m| m.slot.uuid == uuid) {
                Some(member) => member.page,
                None => self.free_page().ok_or_else(|| VolumeError::NotServed {
                    volume: next.name.clone(),
                    reason: format!("a volume has at most {MAX_PLEXES} copies"),
                })?,
            };
            let known = self
                .members
                .iter()
                .position(|member| member.slot.uuid == uuid)
                .map(|at| self.members.remove(at));
            let mut all = set;
            if let Some(known) = &known {
                all.union(&known.stale.set);
            }
            // Writers rely on every dirty region being stale in every plex that does not take part.
            all.union(&self.dirty.set);
            let mut member = new_member(uuid, page, State::Joining(None), all, sequence);
            if let Some(known) = known {
                // Operations may still hold the old slot.
                known.slot.stale.union(&member.stale.set);
                member.slot = known.slot;
                member.slot.copying.store(&Regions::new(count, false));
            }
            member.log = Some(PlexLog::new(id, device, offset_bytes));
            self.members.push(member);
            self.add_missed_where_stale(&missed);
        }
        self.follow_overflow(next);
        Ok(self.touch_all())
    }

    /// Adds what the log of a returning plex knows about it.
    pub(in crate::mirror::regions) fn add_stale_of_detached(
        &mut self,
        plex: Uuid,
        regions: &Regions,
        missed: &Ranges,
    ) {
        let sequence = self.step();
        if let Some(member) = self.member(plex) {
            member.stale.set.union(regions);
            member.stale.sequence = sequence;
        }
        self.add_missed_where_stale(missed);
    }

    /// Undoes [`Self::join`] after its commit has definitely failed.
    pub(in crate::mirror) fn abort_join(&mut self, plexes: &[Uuid], recorded: &[Uuid]) {
        for member in &mut self.members {
            if plexes.contains(&member.slot.uuid) && member.state == State::Joining(None) {
                member.state = State::Detached;
                member.log = None;
            }
        }
        self.members.retain(|member| {
            !plexes.contains(&member.slot.uuid) || recorded.contains(&member.slot.uuid)
        });
        self.forget_missed(0..self.geometry.count);
    }

    /// The first step of a detach: marks the plexes as leaving, and as stale in all dirty regions. Returns the change that must
    /// be durable on the other plexes before the detach is committed. It is idempotent.
    ///
    /// # Errors
    /// [`DetachError::LastCopy`], which changes nothing. The check and the change happen under one lock, so two plexes cannot
    /// both leave by relying on each other.
    pub(in crate::mirror) fn begin_leaving(&mut self, plexes: &[Uuid]) -> Result<u64, DetachError> {
        self.check_other_copies(plexes)?;
        let next = self.sequence + 1;
        let Image {
            sequence,
            dirty,
            members,
            ..
        } = self;
        let mut needed = dirty.sequence;
        for member in members {
            if !plexes.contains(&member.slot.uuid) {
                continue;
            }
            if member.is_logged() {
                member.state = State::Leaving;
                // Set before the change is durable. From here on, an operation that fails on this plex waits for the detach.
                member.slot.leaving.store(true, Ordering::SeqCst);
            }
            if member.state == State::Leaving {
                for region in dirty.set.iter() {
                    if member.stale.set.set(region) {
                        member.stale.sequence = next;
                        *sequence = next;
                    }
                }
            }
            needed = needed.max(member.stale.sequence);
        }
        Ok(needed)
    }

    fn check_other_copies(&self, plexes: &[Uuid]) -> Result<(), DetachError> {
        self.check_last_copies(
            |it| it.state == State::Attached && !plexes.contains(&it.slot.uuid),
            |it| {
                // This includes plexes that failed while the volume was being opened.
                let holds = it.state == State::Attached
                    || it.state == State::Leaving && it.trouble.is_some();
                holds && plexes.contains(&it.slot.uuid)
            },
        )
    }

    /// Runs before a layout is published. It makes the stale regions of the plexes that are not in it visible, so that no
    /// operation on an older layout reads or copies data that they missed. Dirty regions are included, because later writes to
    /// them mark nothing.
    pub(in crate::mirror) fn before_publish(&mut self, attached: &[Uuid]) {
        for member in &self.members {
            if !attached.contains(&member.slot.uuid) {
                member.slot.stale.union(&member.stale.set);
                member.slot.stale.union(&self.dirty.set);
            }
        }
    }

    /// Runs after the layout with this number is published.
    pub(in crate::mirror) fn after_publish(
        &mut self,
        number: u64,
        attached: &[Uuid],
        recorded: &[Uuid],
    ) {
        let Image { dirty, members, .. } = self;
        for member in members {
            let uuid = member.slot.uuid;
            if attached.contains(&uuid) {
                if member.state == State::Joining(None) {
                    member.state = State::Joining(Some(number));
                }
                continue;
            }
            let gone = !recorded.contains(&uuid);
            match member.state {
                State::Gone(_) => continue,
                // A later commit attaches it.
                State::Joining(None) => continue,
                State::Attached | State::Joining(Some(_)) | State::Leaving | State::Detached => {
                    member.state = if gone {
                        State::Gone(number)
                    } else {
                        State::Detached
                    };
                }
            }
            member.stale.set.union(&dirty.set);
            // This adds the regions that became dirty since `before_publish`.
            member.slot.stale.union(&member.stale.set);
            if let Some(log) = member.log.take() {
                member.known_from = log.newest.written.or(member.known_from);
            }
            member.trouble = None;
            let count = self.geometry.count;
            member.slot.copying.store(&Regions::new(count, false));
            member.slot.maybe_valid.store(&Regions::new(count, false));
            // Only now that the new layout is published: see "Ordering" in the parent module.
            member.slot.leaving.store(false, Ordering::SeqCst);
        }
    }

    /// Notes that no layout older than this number is in use. The plexes that joined up to it now receive every write.
    pub(in crate::mirror) fn drained(&mut self, number: u64) {
        for member in &mut self.members {
            if matches!(member.state, State::Joining(Some(at)) if at <= number) {
                member.state = State::Attached;
                // A write in progress may have marked regions stale, and `Writing::show` would now skip this plex. Showing them
                // early is safe: no operation sees those regions as dirty until the change is durable.
                member.slot.stale.union(&member.stale.set);
            }
        }
        self.members
            .retain(|member| !matches!(member.state, State::Gone(at) if at <= number));
        self.forget_missed(0..self.geometry.count);
    }

    /// Makes regions of a plex stale in the image; see [`Self::show_stale`].
    ///
    /// # Errors
    /// [`DetachError::LastCopy`].
    pub(in crate::mirror) fn mark_stale(
        &mut self,
        plex: Uuid,
        regions: &Regions,
    ) -> Result<u64, DetachError> {
        let mut only = regions.clone();
        for member in &self.members {
            if member.state == State::Attached && member.slot.uuid != plex {
                let mut valid = only.clone();
                valid.subtract(&member.stale.set);
                only.subtract(&valid);
            }
        }
        let next = self.sequence + 1;
        let Image {
            sequence, members, ..
        } = self;
        let Some(member) = members.iter_mut().find(|m| m.slot.uuid == plex) else {
            return Ok(0);
        };
        only.subtract(&member.stale.set);
        if !only.is_empty() {
            return Err(DetachError::LastCopy {
                plex,
                regions: only,
            });
        }
        // A filling that is under way has chosen its ranges already.
        for region in regions.iter() {
            member.slot.copying.clear(region);
        }
        if member.stale.set.union(regions) {
            member.stale.sequence = next;
            *sequence = next;
        }
        self.add_missed(self.geometry.ranges_of(regions));
        Ok(self.sequence)
    }

    /// Makes the change of [`Self::mark_stale`] visible, after it is durable in every log including the plex's own.
    pub(in crate::mirror) fn show_stale(&mut self, plex: Uuid, regions: &Regions) {
        if let Some(slot) = self.slot(plex) {
            slot.stale.union(regions);
            for region in regions.iter() {
                slot.maybe_valid.clear(region);
            }
        }
    }

    /// Undoes [`Self::mark_stale`], which could not be made durable.
    pub(in crate::mirror) fn unmark_stale(&mut self, plex: Uuid, regions: &Regions) {
        let next = self.step();
        let dirty = self.dirty.set.clone();
        if let Some(member) = self.member(plex) {
            let mut new = regions.clone();
            if member.misses_writes() {
                // A write that has begun meanwhile relies on the mark.
                new.subtract(&dirty);
            }
            for region in regions.iter() {
                if member.slot.stale.get(region) {
                    new.clear(region);
                }
            }
            member.stale.set.subtract(&new);
            member.stale.sequence = next;
        }
        self.forget_missed(regions.iter());
    }

    /// Clears the stale bits of `regions` in the image, for each plex that they were copied to. Returns the pairs of plex and
    /// region, and the change. See [`Self::show_valid`].
    pub(in crate::mirror) fn clear_stale(&mut self, regions: &[u32]) -> (Vec<(Uuid, u32)>, u64) {
        let next = self.sequence + 1;
        let mut cleared = Vec::new();
        for member in &mut self.members {
            if member.state != State::Attached {
                continue;
            }
            for region in regions {
                if member.slot.copying.get(*region) && member.stale.set.clear(*region) {
                    member.slot.maybe_valid.set(*region);
                    cleared.push((member.slot.uuid, *region));
                    member.stale.sequence = next;
                }
            }
        }
        if !cleared.is_empty() {
            self.sequence = next;
        }
        (cleared, next)
    }

    /// Makes the change of [`Self::clear_stale`] visible, after it is durable.
    pub(in crate::mirror) fn show_valid(&mut self, cleared: &[(Uuid, u32)]) {
        for (plex, region) in cleared {
            let member = self.members.iter().find(|m| m.slot.uuid == *plex);
            // A plex that began to leave meanwhile may have missed a write there.
            if let Some(member) = member
                && !member.stale.set.get(*region)
            {
                member.slot.stale.clear(*region);
                member.slot.copying.clear(*region);
                member.slot.maybe_valid.clear(*region);
            }
        }
        for (_, region) in cleared {
            if !self.is_any_stale(*region) {
                let bytes = self.geometry.bytes_of(*region);
                self.unconfirmed.differing.remove(&bytes);
            }
        }
        self.forget_missed(cleared.iter().map(|(_, region)| *region));
    }

    /// Undoes [`Self::clear_stale`] in the image. Some logs may have that change, so the regions still take every write.
    pub(in crate::mirror) fn restore_stale(&mut self, cleared: &[(Uuid, u32)]) {
        let next = self.step();
        for (plex, region) in cleared {
            if let Some(member) = self.member(*plex) {
                member.stale.set.set(*region);
                member.stale.sequence = next;
            }
        }
    }

    /// Notes that a plex failed before the volume is served.
    pub(in crate::mirror) fn fail_at_open(&mut self, plex: Uuid, reason: String) {
        // Its regions become stale only when it is detached, because it may have the only copy.
        if let Some(member) = self.member(plex) {
            member.state = State::Leaving;
            member.slot.leaving.store(true, Ordering::SeqCst);
            member.log = None;
            member.trouble.get_or_insert(reason);
        }
    }
}
