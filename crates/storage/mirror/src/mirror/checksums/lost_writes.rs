//! Keeps a disk that has lost acknowledged writes from overwriting the copy that has them.
//!
//! After a crash, a block is *disputed* if its copies differ, and neither a binding checksum nor a majority decides. The
//! [judge](crate::mirror::judge) prefers the version that passes the old checksum. That is right for rot and for a write that
//! was in flight. But a disk that has lost writes passes the old checksums too, and it does so in many blocks.
//!
//! So settling counts the writes that each disk lacks. A disk that lacks more than a few, and far more than the other disk,
//! loses all disputed blocks. The count can mislead, so the first versions that it overrules are saved. While a disk lacks few
//! writes, the version that the old checksum replaces is saved.
//!
//! The job counts the whole volume before it decides a disputed block. A guest's read cannot wait for that, and uses the counts
//! so far.
//!
//! The count needs to know which plex had an older directory at the crash, also after another restart. So until its ranges are
//! settled, that plex gets its directory pages with an odd sequence number. All other pages are written with an even one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::AtomicBool;

use block::join::boxed;
use block::{BlockDevice, Ranges};
use bytes::Bytes;
use parking_lot::Mutex;
use uuid::Uuid;

use super::format::BLOCK_BYTES;
use super::table::Table;
use crate::mirror::examine::{Examined, offsets};
use crate::mirror::judge::{BlockVerdict, Evidence, VersionProof};
use crate::mirror::regions::RegionTracker;
use crate::mirror::{Layout, Mirror, Plexes};
use crate::reports::FEW_BLOCKS;

/// The most blocks of a volume that are saved. Guests may be waiting for each of these files.
const MOST_SAVED: usize = 256;

/// What settling has learned about the disputed blocks of a volume.
#[derive(Default)]
pub(in crate::mirror) struct Disputes {
    /// The job has counted all chunks.
    pub(in crate::mirror) are_counted: AtomicBool,
    /// Held while the job counts.
    pub(in crate::mirror) turn: async_lock::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// For each plex, the bytes for which another plex had newer checksums at the opening.
    outdated: BTreeMap<Uuid, Ranges>,
    /// The first bytes of the disputed chunks that are counted.
    counted: BTreeSet<u64>,
    /// The file of each block that was saved, so that another attempt does not save it again.
    saved: BTreeMap<u64, Option<String>>,
}

impl Disputes {
    /// Notes that a plex lacks the newest checksums of a range.
    pub(super) fn note_outdated(&self, plex: Uuid, bytes: Range<u64>) {
        let mut state = self.state.lock();
        state.outdated.entry(plex).or_default().insert(bytes);
    }

    /// Whether a plex lacked the newest checksums of some part of `bytes` that is still in doubt.
    pub(super) fn is_outdated_in<D>(
        &self,
        plex: Uuid,
        bytes: &Range<u64>,
        tracker: &RegionTracker<D>,
    ) -> bool {
        let state = self.state.lock();
        let outdated = state.outdated.get(&plex);
        outdated.is_some_and(|it| it.within(bytes).any(|part| tracker.is_in_doubt(&part)))
    }

    /// Whether the chunk that begins at `start` is disputed and counted.
    pub(in crate::mirror) fn has_counted(&self, start: u64) -> bool {
        self.state.lock().counted.contains(&start)
    }

    /// The plexes that lack a write to a disputed block, if its checksum shows that.
    ///
    /// Usually the checksum is older than the write, so the plexes that pass it lack the write. But if the other plexes have not
    /// stored this checksum, they have missed later writes than those that pass it.
    fn lacking<D>(&self, layout: &Layout<D>, at: u64, verdict: BlockVerdict) -> Plexes {
        if !matches!(verdict.winner, Some((_, VersionProof::OldChecksum))) {
            return Plexes::NONE;
        }
        let state = self.state.lock();
        let is_outdated = |plex: usize| {
            let outdated = state.outdated.get(&layout.plexes[plex].uuid);
            outdated.is_some_and(|it| it.covers(&(at..at + BLOCK_BYTES)))
        };
        match verdict.differ.iter().all(is_outdated) {
            true => verdict.differ,
            false => verdict.agree,
        }
    }
}

/// The offsets and the verdicts of the disputed blocks.
fn disputed(examined: &Examined, evidence: &[Evidence]) -> Vec<(u64, BlockVerdict)> {
    let blocks = offsets(&examined.range).zip(evidence);
    let in_doubt = blocks.filter(|(_, evidence)| evidence.binding.is_empty());
    let verdicts = in_doubt.map(|(at, _)| (at, examined.verdict(at)));
    Vec::from_iter(verdicts.filter(|(_, verdict)| {
        matches!(
            verdict.winner,
            Some((_, VersionProof::OldChecksum | VersionProof::First))
        ) && !verdict.differ.is_empty()
            && !verdict.is_damaged
    }))
}

impl<D: BlockDevice> Mirror<D> {
    /// Counts the writes that each disk lacks in a chunk, unless they are counted. Returns whether the chunk is disputed.
    pub(in crate::mirror) fn count_disputed(
        &self,
        layout: &Layout<D>,
        table: &Table,
        examined: &Examined,
        evidence: &[Evidence],
    ) -> bool {
        let (blocks, disputes) = (disputed(examined, evidence), &table.disputes);
        if !blocks.is_empty() && disputes.state.lock().counted.insert(examined.range.start) {
            for (at, verdict) in &blocks {
                let plexes = disputes.lacking(layout, *at, *verdict);
                for device in plexes.iter().filter_map(|it| layout.device_at(it, *at)) {
                    self.reports.count_lacking_write(device);
                }
            }
        }
        !blocks.is_empty()
    }

    /// How many writes the disk lacks on which a plex has a block.
    fn lacking_writes(&self, layout: &Layout<D>, plex: usize, at: u64) -> usize {
        layout
            .device_at(plex, at)
            .map_or(0, |device| self.reports.lacking_writes(device))
    }

    /// Decides the disputed blocks of a chunk that is counted. Returns the files with the versions that it has saved.
    pub(in crate::mirror) async fn decide_disputed(
        &self,
        layout: &Layout<D>,
        table: &Table,
        examined: &mut Examined,
        evidence: &[Evidence],
    ) -> Vec<String> {
        let overruled = disputed(examined, evidence).into_iter();
        let overruled = BTreeMap::from_iter(overruled.filter_map(|(at, verdict)| {
            let lacks = |plex: usize| self.lacking_writes(layout, plex, at);
            let other = verdict.differ.iter().min_by_key(|plex| lacks(*plex))?;
            let most = FEW_BLOCKS.max(2 * lacks(other));
            (lacks(verdict.winner?.0) > most).then_some((at, other))
        }));
        let disputes = &table.disputes;
        let losers = disputed(examined, evidence).into_iter();
        let losers = losers.filter_map(|(at, verdict)| {
            let lacking = disputes.lacking(layout, at, verdict).first()?;
            let are_few = self.lacking_writes(layout, lacking, at) <= FEW_BLOCKS;
            match overruled.contains_key(&at) {
                true => Some((at, verdict.winner?.0)),
                false => Some((at, verdict.differ.first().filter(|_| are_few)?)),
            }
        });
        let files = self.save(disputes, examined, losers.collect()).await;
        if !overruled.is_empty() {
            let believed = |at: u64| overruled.get(&at).copied();
            boxed(self.decide(layout, examined, evidence, &believed)).await;
        }
        files
    }

    /// Saves the version that a plex has of a block, for each of these pairs. Returns the files.
    async fn save(
        &self,
        disputes: &Disputes,
        examined: &Examined,
        losers: Vec<(u64, usize)>,
    ) -> Vec<String> {
        let mut files = Vec::new();
        for (at, plex) in losers {
            let Some(data) = examined.of(plex).and_then(|it| it.block(at)) else {
                continue;
            };
            let is_due = {
                let saved = &disputes.state.lock().saved;
                !saved.contains_key(&at) && saved.len() < MOST_SAVED
            };
            if is_due {
                let data = Bytes::copy_from_slice(data);
                match self.reports.save_displaced(self.uuid, at, data).await {
                    Ok(file) => _ = disputes.state.lock().saved.insert(at, file),
                    // Guests may be waiting for this chunk, and a full state directory must not let rot win.
                    Err(error) => {
                        tracing::warn!(volume = self.record().name, at, %error, "blocks are replaced although they cannot be saved");
                        break;
                    }
                }
            }
            files.extend(disputes.state.lock().saved.get(&at).cloned().flatten());
        }
        files
    }
}
