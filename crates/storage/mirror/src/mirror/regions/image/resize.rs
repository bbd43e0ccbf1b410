//! The image of a volume that changes its size.

use block::BlockDevice;

use super::{Image, Member, PlexLog, new_member};
use crate::regions::{Geometry, Regions};

impl<D: BlockDevice> Image<D> {
    /// The same content for another size. The new regions are stale on plexes that take no part.
    pub(in crate::mirror::regions) fn with_geometry(&mut self, geometry: Geometry) -> Image<D> {
        // The volume may end within its last region, which then grows too. Mark it in this image as well, in case a grow that
        // seemed to fail is found committed later.
        let last = self.geometry.count.saturating_sub(1);
        for member in self.members.iter_mut().filter(|m| m.misses_writes()) {
            member.stale.set.set(last);
        }
        if self.members.iter().any(Member::misses_writes) {
            let end = geometry.end_bytes().max(self.geometry.end_bytes());
            self.add_missed(std::iter::once(self.geometry.bytes_of(last).start..end));
        }
        let (old, new) = (self.geometry.region_bytes(), geometry.region_bytes());
        let old_bytes = u64::from(self.geometry.count) * old;
        let convert = |set: &Regions| set.resized(old, new, geometry.count);
        let members = self
            .members
            .iter()
            .map(|member| {
                let mut stale = convert(&member.stale.set);
                if member.misses_writes() {
                    stale.set_range((old_bytes / new) as u32..geometry.count);
                }
                let mut copy = new_member(member.slot.uuid, member.page, member.state, stale, 0);
                copy.slot.leaving.store(
                    member.slot.is_leaving(),
                    std::sync::atomic::Ordering::SeqCst,
                );
                copy.trouble.clone_from(&member.trouble);
                copy.known_from = member.known_from;
                copy.log = member.log.as_ref().map(|log| {
                    let mut new =
                        PlexLog::new(self.sequence + 1, log.device.clone(), log.offset_bytes);
                    new.incarnation = log.incarnation;
                    new.newest = log.newest;
                    new.overflow = log.overflow;
                    new.is_abandoned = log.is_abandoned;
                    new
                });
                copy
            })
            .collect();
        let mut new_image = Image {
            members,
            unconfirmed: self.unconfirmed.clone(),
            missed: self.missed.clone(),
            ..Image::new(geometry, self.active.extent_shift, self.sequence + 1)
        };
        new_image.adopt_all(&self.active);
        new_image.store_missed();
        new_image
    }

    /// Makes the next write of this image newer than all writes of `theirs`, which has written the logs for another size.
    pub(in crate::mirror::regions) fn continue_from(&mut self, theirs: &Image<D>) {
        self.sequence = self.sequence.max(theirs.sequence);
        self.store_missed();
        for member in &mut self.members {
            let other = theirs
                .members
                .iter()
                .find(|other| other.slot.uuid == member.slot.uuid)
                .and_then(|other| other.log.as_ref());
            if let (Some(log), Some(other)) = (&mut member.log, other) {
                log.newest = other.newest;
                log.durable = 0;
                log.is_abandoned |= other.is_abandoned;
            }
        }
    }
}
