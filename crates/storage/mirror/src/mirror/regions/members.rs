//! Detaching and attaching plexes in the region log.

use std::sync::atomic::Ordering;

use thiserror::Error;
use uuid::Uuid;

use super::log::{Image, State};
use super::{RegionTracker, Regions};
use block::BlockDevice;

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

impl<D: BlockDevice> RegionTracker<D> {
    /// The first step of a detach: marks the plexes as leaving, and as stale in all dirty regions. Returns the change that must
    /// be durable on the other plexes before the detach is committed. It is idempotent.
    ///
    /// # Errors
    /// [`DetachError::LastCopy`], which changes nothing. The check and the change happen under one lock, so two plexes cannot
    /// both leave by relying on each other.
    pub(crate) fn begin_leaving(&self, plexes: &[Uuid]) -> Result<u64, DetachError> {
        let mut image = self.image.lock();
        self.check_other_copies(&image, plexes)?;
        let next = image.sequence + 1;
        let Image {
            sequence,
            dirty,
            members,
            ..
        } = &mut *image;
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
        drop(image);
        // Operations that wait for the log of a leaving plex can continue.
        self.notify();
        Ok(needed)
    }

    fn check_other_copies(&self, image: &Image<D>, plexes: &[Uuid]) -> Result<(), DetachError> {
        image.check_last_copies(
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
    pub(crate) fn before_publish(&self, attached: &[Uuid]) {
        let image = self.image.lock();
        for member in &image.members {
            if !attached.contains(&member.slot.uuid) {
                member.slot.stale.union(&member.stale.set);
                member.slot.stale.union(&image.dirty.set);
            }
        }
    }

    /// Runs after the layout with this number is published.
    pub(crate) fn after_publish(&self, number: u64, attached: &[Uuid], recorded: &[Uuid]) {
        let mut image = self.image.lock();
        let Image { dirty, members, .. } = &mut *image;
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
                member.left_at = log.newest.active;
            }
            member.trouble = None;
            let count = self.geometry.count;
            member.slot.copying.store(&Regions::new(count, false));
            member.slot.maybe_valid.store(&Regions::new(count, false));
            // Only now that the new layout is published: see "Ordering" in the parent module.
            member.slot.leaving.store(false, Ordering::SeqCst);
        }
        drop(image);
        self.notify();
    }

    /// Notes that no layout older than this number is in use. The plexes that joined up to it now receive every write.
    pub(crate) fn drained(&self, number: u64) {
        let mut image = self.image.lock();
        for member in &mut image.members {
            if matches!(member.state, State::Joining(Some(at)) if at <= number) {
                member.state = State::Attached;
                // A write in progress may have marked regions stale, and `Writing::show` would now skip this plex. Showing them
                // early is safe: no operation sees those regions as dirty until the change is durable.
                member.slot.stale.union(&member.stale.set);
            }
        }
        image
            .members
            .retain(|member| !matches!(member.state, State::Gone(at) if at <= number));
        image.forget_missed(0..self.geometry.count);
    }

    /// Whether the plex is attached, joining or leaving.
    pub(crate) fn is_member(&self, plex: Uuid) -> bool {
        let image = self.image.lock();
        image.members.iter().any(|member| {
            member.slot.uuid == plex && !matches!(member.state, State::Detached | State::Gone(_))
        })
    }

    /// Whether the plex may not receive every write yet.
    pub(crate) fn is_joining(&self, plex: Uuid) -> bool {
        let image = self.image.lock();
        image
            .members
            .iter()
            .any(|member| member.slot.uuid == plex && matches!(member.state, State::Joining(_)))
    }

    /// Makes regions of a plex stale in the image; see [`Self::show_stale`].
    ///
    /// # Errors
    /// [`DetachError::LastCopy`].
    pub(crate) fn mark_stale(&self, plex: Uuid, regions: &Regions) -> Result<u64, DetachError> {
        let mut image = self.image.lock();
        let mut only = regions.clone();
        for member in &image.members {
            if member.state == State::Attached && member.slot.uuid != plex {
                let mut valid = only.clone();
                valid.subtract(&member.stale.set);
                only.subtract(&valid);
            }
        }
        let next = image.sequence + 1;
        let Image {
            sequence, members, ..
        } = &mut *image;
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
        image.add_missed(self.geometry.ranges_of(regions));
        Ok(image.sequence)
    }

    /// Makes the change of [`Self::mark_stale`] visible, after it is durable in every log including the plex's own.
    pub(crate) fn show_stale(&self, plex: Uuid, regions: &Regions) {
        if let Some(slot) = self.slot(plex) {
            slot.stale.union(regions);
            for region in regions.iter() {
                slot.maybe_valid.clear(region);
            }
        }
        self.notify();
    }

    /// Undoes [`Self::mark_stale`], which could not be made durable.
    pub(crate) fn unmark_stale(&self, plex: Uuid, regions: &Regions) {
        let mut image = self.image.lock();
        let next = image.step();
        let dirty = image.dirty.set.clone();
        if let Some(member) = image.member(plex) {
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
        image.forget_missed(regions.iter());
    }

    /// Clears the stale bits of `regions` in the image, for each plex that they were copied to. Returns the pairs of plex and
    /// region, and the change. See [`Self::show_valid`].
    pub(crate) fn clear_stale(&self, regions: &[u32]) -> (Vec<(Uuid, u32)>, u64) {
        let mut image = self.image.lock();
        let next = image.sequence + 1;
        let mut cleared = Vec::new();
        for member in &mut image.members {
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
            image.sequence = next;
        }
        (cleared, next)
    }

    /// Makes the change of [`Self::clear_stale`] visible, after it is durable.
    pub(crate) fn show_valid(&self, cleared: &[(Uuid, u32)]) {
        let mut image = self.image.lock();
        for (plex, region) in cleared {
            let member = image.members.iter().find(|m| m.slot.uuid == *plex);
            // A plex that began to leave meanwhile may have missed a write there.
            if let Some(member) = member
                && !member.stale.set.get(*region)
            {
                member.slot.stale.clear(*region);
                member.slot.copying.clear(*region);
                member.slot.maybe_valid.clear(*region);
            }
        }
        image.forget_missed(cleared.iter().map(|(_, region)| *region));
        drop(image);
        self.notify();
    }

    /// Undoes [`Self::clear_stale`] in the image. Some logs may have that change, so the regions still take every write.
    pub(crate) fn restore_stale(&self, cleared: &[(Uuid, u32)]) {
        let mut image = self.image.lock();
        let next = image.step();
        for (plex, region) in cleared {
            if let Some(member) = image.member(*plex) {
                member.stale.set.set(*region);
                member.stale.sequence = next;
            }
        }
        drop(image);
        self.notify();
    }

    /// The plexes that must be detached before the volume is served, each with the reason.
    pub(crate) fn to_detach(&self) -> Vec<(Uuid, String)> {
        let image = self.image.lock();
        image
            .members
            .iter()
            .filter_map(|member| Some((member.slot.uuid, member.trouble.clone()?)))
            .collect()
    }

    /// Notes that a plex failed before the volume is served.
    pub(crate) fn fail_at_open(&self, plex: Uuid, reason: String) {
        let mut image = self.image.lock();
        // Its regions become stale only when it is detached, because it may have the only copy.
        if let Some(member) = image.member(plex) {
            member.state = State::Leaving;
            member.slot.leaving.store(true, Ordering::SeqCst);
            member.log = None;
            member.trouble.get_or_insert(reason);
        }
    }
}
