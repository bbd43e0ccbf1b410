//! Keeps damage at the sending site from replacing good data in the replica.
//!
//! A lost block is fetched from the replica, and is used if it passes the checksum that this site has stored. Without checksums,
//! nothing says which site is right. The replica then gets this site's data, and holds its last point.

use std::ops::Range;

use block::BlockDevice;
use block::join::boxed;
use volume_manager::DamagedRange;
use volume_manager::pool::{integrity, thin};
use volume_manager::volume::damage::Salvaged;

use super::Transfer;
use crate::error::Result;
use crate::manifest::BLOCK_BYTES;
use crate::protocol::{Ask, Cursor, Reply};
use crate::send::unexpected;
use crate::services::{Peer, Services};

/// The most blocks that one round asks for before its transfer, and again during it. Each takes a round trip.
const FETCHED_BLOCKS: usize = 1024;
/// The most ranges that a comparison lists.
const LISTED_RANGES: usize = 16;

impl<D: BlockDevice, S: Services, P: Peer> Transfer<'_, D, S, P> {
    /// Heals what reads and verifications have found in the present data.
    pub(super) async fn heal_known_damage(&self) -> Result<()> {
        for (volume, source) in self.sources.iter().enumerate() {
            for it in integrity::damage_of(&self.link.replicator.pool, &source.volume) {
                if it.snapshot.is_none() && it.volume == source.volume.record().name {
                    self.heal(
                        volume,
                        it.offset_bytes..source.size_bytes.min(it.offset_bytes + it.length_bytes),
                    )
                    .await?;
                }
            }
        }
        // Blocks that are lost at both sites must not keep those of this point from being fetched.
        self.fetched.set(0);
        Ok(())
    }

    /// [`Transfer::read_healed`] for data that is sent as a whole.
    pub(super) async fn read(&self, volume: usize, range: &Range<u64>) -> Result<Salvaged> {
        let content = self.read_healed(volume, range).await?;
        self.sources[volume].check_loss(range, content)
    }

    /// [`Transfer::read_healed`] for a comparison. A replica that cannot mark a lost block can still keep its own version, unless
    /// a guest has written to the range since their common point. No checksum proves that version, so the range is disputed.
    pub(super) async fn read_to_compare(
        &self,
        volume: usize,
        range: &Range<u64>,
    ) -> Result<Salvaged> {
        let (source, content) = (
            &self.sources[volume],
            self.read_healed(volume, range).await?,
        );
        if content.damaged.is_empty()
            || source.plan.takes_lost
            || !source.is_unchanged(range).await?
        {
            return source.check_loss(range, content);
        }
        self.note_difference(volume, range).await?;
        Ok(content)
    }

    /// Reads a range of the point, and first heals the damaged blocks that the replica has intact.
    async fn read_healed(&self, volume: usize, range: &Range<u64>) -> Result<Salvaged> {
        let (source, mut has_healed) = (&self.sources[volume], false);
        let mut content = source.salvage(range).await?;
        for it in &content.damaged {
            has_healed |=
                boxed(self.heal(volume, range.start + it.start..range.start + it.end)).await?;
        }
        if has_healed {
            content = source.salvage(range).await?;
        }
        Ok(content)
    }

    /// Returns whether it has healed any block.
    async fn heal(&self, volume: usize, bytes: Range<u64>) -> Result<bool> {
        let (source, mut has_healed) = (&self.sources[volume], false);
        let record = source.volume.record();
        let holders = match record.thin {
            Some(_) => thin::slabs_read_by(&self.link.replicator.pool, &record),
            None => vec![source.volume.clone()],
        };
        for offset_bytes in bytes.step_by(BLOCK_BYTES as usize) {
            if !source.plan.helps_source
                || self.fetched.replace(self.fetched.get() + 1) >= FETCHED_BLOCKS
            {
                break;
            }
            let ask = Ask::Block {
                round: self.round,
                at: Cursor {
                    volume,
                    offset_bytes,
                },
            };
            let block = match self.link.call(self.group, ask, Vec::new()).await? {
                Reply::Block(Some(block)) if block.len() as u64 == BLOCK_BYTES => block,
                Reply::Block(None) => continue,
                other => return Err(unexpected(&other)),
            };
            for holder in &holders {
                let within = match record.thin {
                    Some(_) => 0..u64::MAX,
                    None => offset_bytes..offset_bytes + BLOCK_BYTES,
                };
                let pool = &self.link.replicator.pool;
                let is_here = |at| {
                    record.thin.is_none()
                        || integrity::is_read_at(pool, holder, at, &record, offset_bytes)
                };
                has_healed |= boxed(holder.mirror().heal(&block, within, &is_here)).await?;
            }
        }
        Ok(has_healed)
    }

    /// Notes a range that differs in the replica, unless a guest's write explains that. It comes before the range is sent.
    pub(super) async fn note_difference(&self, volume: usize, range: &Range<u64>) -> Result<()> {
        let source = &self.sources[volume];
        if !source.is_unchanged(range).await? {
            return Ok(());
        }
        let (record, offset_bytes, length_bytes) =
            (source.volume.record(), range.start, range.end - range.start);
        let is_unproven = record.checksums.is_none() || record.is_computing_checksums();
        if is_unproven && source.plan.helps_source && !self.held.borrow().contains(&volume) {
            let ask = Ask::Hold {
                round: self.round,
                at: Cursor {
                    volume,
                    offset_bytes,
                },
            };
            match self.link.call(self.group, ask, Vec::new()).await? {
                Reply::Held => self.held.borrow_mut().push(volume),
                Reply::Done => {}
                other => return Err(unexpected(&other)),
            }
        }
        let mut activity = self.link.slot.activity.lock();
        *activity.corrected_bytes.get_or_insert(0) += length_bytes;
        if is_unproven && activity.disputed.len() < LISTED_RANGES {
            activity.disputed.push(DamagedRange {
                volume: record.name.clone(),
                snapshot: None,
                offset_bytes,
                length_bytes,
            });
        }
        Ok(())
    }
}
