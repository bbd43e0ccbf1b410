//! Reads a locked range from each plex, and has its blocks [judged](super::judge).

use std::ops::Range;

use block::BlockDevice;
use block::join::{boxed, join_all};
use smallvec::SmallVec;

use super::checksums::probes::{self, RangeVerdict, Rule, keeps};
use super::checksums::{BLOCK_BYTES, Sum};
use super::judge::{BlockVerdict, Evidence, Standing, Unread, Version, VersionProof, judge};
use super::regions::found::Found;
use super::{Layout, LayoutGuard, Mirror, Plexes};
use crate::translate::Area;

/// The first bytes of the blocks of a range.
pub(super) fn offsets(range: &Range<u64>) -> impl Iterator<Item = u64> + use<> {
    range.clone().step_by(BLOCK_BYTES as usize)
}

/// What the plexes have in a range within one region.
pub(super) struct Examined {
    pub(super) range: Range<u64>,
    valid: Plexes,
    /// The plexes that were readable there when the reads began.
    readable: Plexes,
    /// Some block looks damaged, but a plex has returned or become valid during the reads, and was not asked.
    pub(super) lacks_new_plex: bool,
    /// What each plex has returned. Stale ones come last.
    pub(super) contents: Vec<(usize, Found)>,
    /// One for each block, after [`Mirror::decide`].
    pub(super) verdicts: Vec<BlockVerdict>,
}

impl Examined {
    pub(super) fn of(&self, plex: usize) -> Option<&Found> {
        let content = self.contents.iter().find(|(index, _)| *index == plex);
        content.map(|(_, found)| found)
    }

    pub(super) fn verdict(&self, at: u64) -> BlockVerdict {
        self.verdicts[((at - self.range.start) / BLOCK_BYTES) as usize]
    }

    /// The version of a block that has won.
    pub(super) fn winner(&self, at: u64) -> Option<&[u8]> {
        self.of(self.verdict(at).winner?.0)?.block(at)
    }

    /// The runs of blocks with the same verdict.
    pub(super) fn runs(&self) -> impl Iterator<Item = (Range<u64>, BlockVerdict)> {
        let mut at = self.range.start;
        self.verdicts
            .chunk_by(|one, next| one == next)
            .map(move |run| {
                let start = at;
                at = self.range.end.min(at + run.len() as u64 * BLOCK_BYTES);
                (start..at, run[0])
            })
    }

    /// Whether a plex was away or late, so that it may have a version which was not judged.
    pub(super) fn is_unanswered(&self) -> bool {
        self.lacks_new_plex || self.contents.iter().any(|(_, found)| found.is_unanswered)
    }

    /// Whether a block would be called damaged without the answer of some plex.
    pub(super) fn lacks_answer(&self) -> bool {
        self.is_unanswered()
            && self
                .verdicts
                .iter()
                .any(|it| it.is_damaged && !(it.at_fault | it.unreadable).is_empty())
    }

    fn judge_all<D>(
        &mut self,
        layout: &Layout<D>,
        evidence: &[Evidence],
        believed: &dyn Fn(u64) -> Option<usize>,
    ) {
        let place = |plex: usize, at: u64| {
            let area = Area::Public {
                plex: layout.plexes[plex].position,
            };
            let places = layout.map.translate(area, at, 1).ok()?;
            places.first().map(|it| (it.device, it.device_offset_bytes))
        };
        let mut versions = SmallVec::<[Version<'_>; 4]>::new();
        self.verdicts.clear();
        for (at, evidence) in offsets(&self.range).zip(evidence) {
            versions.clear();
            let mut unread = Unread::default();
            for &(plex, ref found) in &self.contents {
                let Some(data) = found.block(at) else {
                    match found.is_unanswered {
                        _ if !self.valid.has(plex) => {}
                        true => unread.unanswered.insert(plex),
                        false => unread.bad_sector.insert(plex),
                    }
                    continue;
                };
                let standing = if !self.valid.has(plex) {
                    Standing::Stale
                } else if layout.shares
                    && versions
                        .iter()
                        .any(|it| place(it.plex, at) == place(plex, at))
                {
                    Standing::Shared
                } else {
                    Standing::Valid
                };
                versions.push(Version {
                    plex,
                    standing,
                    data,
                });
            }
            self.verdicts
                .push(judge(&versions, unread, evidence, believed(at)));
        }
    }

    /// The range around the blocks that one read would call damaged, or would give another checksum.
    fn unconfirmed(&self, evidence: &[Evidence]) -> Option<Range<u64>> {
        let blocks = offsets(&self.range).zip(evidence).zip(&self.verdicts);
        let mut unconfirmed = blocks.filter_map(|((at, evidence), verdict)| {
            let is_confirmed = match verdict.winner {
                // A bad sector has been read several times already.
                _ if verdict.is_damaged => (verdict.agree | verdict.differ).is_empty(),
                None | Some((_, VersionProof::Checksum)) => true,
                Some(_) => {
                    verdict.agree.len() > 1
                        || evidence.known() == Some(Sum::UNUSED)
                        || evidence.stored.passes(self.winner(at)?)
                }
            };
            (!is_confirmed).then_some(at)
        });
        let first = unconfirmed.next()?;
        Some(
            first
                ..self
                    .range
                    .end
                    .min(unconfirmed.last().unwrap_or(first) + BLOCK_BYTES),
        )
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Reads a range from the `valid` plexes, and judges each block by its `evidence`.
    pub(super) async fn examine(
        &self,
        layout: &Layout<D>,
        valid: Plexes,
        range: &Range<u64>,
        evidence: &[Evidence],
    ) -> Examined {
        let mut examined = self.read_each(layout, valid, range).await;
        let is_lacking = |at| {
            examined
                .contents
                .iter()
                .all(|(_, it)| it.block(at).is_none())
        };
        if valid.len() > 1 && examined.is_unanswered() && offsets(range).any(is_lacking) {
            boxed(self.await_late_plexes(layout, &mut examined)).await;
        }
        boxed(self.decide(layout, &mut examined, evidence, &|_| None)).await;
        examined
    }

    /// Reads the plexes again that were late, and waits for them. They are the last copies of a block that no other has returned.
    async fn await_late_plexes(&self, layout: &Layout<D>, examined: &mut Examined) {
        let (late, range) = (self.late_plexes(layout), &examined.range);
        let contents = examined.contents.iter_mut();
        let unanswered = contents.filter(|(plex, found)| found.is_unanswered && late.has(*plex));
        let reads = unanswered.map(|(plex, found)| {
            let only = Plexes::only(*plex);
            boxed(async move { *found = self.read_awaiting(layout, only, only, range).await })
        });
        join_all(Vec::from_iter(reads)).await;
    }

    /// The first half of [`Mirror::examine`]. It reads all plexes at the same time.
    pub(super) async fn read_each(
        &self,
        layout: &Layout<D>,
        valid: Plexes,
        range: &Range<u64>,
    ) -> Examined {
        let read = |plex| {
            boxed(async move { (plex, self.read_any(layout, Plexes::only(plex), range).await) })
        };
        Examined {
            range: range.clone(),
            valid,
            readable: layout.readable_in(range),
            lacks_new_plex: false,
            contents: join_all(valid.iter().map(read)).await,
            verdicts: Vec::new(),
        }
    }

    /// The second half. It judges each block. `believed` gives the operator's choice for a block.
    pub(super) async fn decide(
        &self,
        layout: &Layout<D>,
        examined: &mut Examined,
        evidence: &[Evidence],
        believed: &dyn Fn(u64) -> Option<usize>,
    ) {
        examined.judge_all(layout, evidence, believed);
        if layout.active_checksums().is_some() {
            self.look_further(layout, examined, evidence, believed)
                .await;
        }
        examined.lacks_new_plex = examined.verdicts.iter().any(|it| it.is_damaged)
            && self.has_new_plex(layout, &examined.range, examined.readable);
    }

    /// Whether a range has a plex now that a reader has not asked. That reader has taken `layout`, in which these plexes were
    /// `readable`. It may have waited for late errors since.
    pub(super) fn has_new_plex(
        &self,
        layout: &Layout<D>,
        range: &Range<u64>,
        readable: Plexes,
    ) -> bool {
        let is_attached_since =
            |now: LayoutGuard<D>| now.plexes.iter().any(|it| layout.plex(it.uuid).is_none());
        let has_one = !(layout.readable_in(range) - readable).is_empty()
            || self.layout().is_ok_and(is_attached_since);
        if has_one {
            probes::show(self, range, RangeVerdict::Raced);
        }
        has_one
    }

    /// Reads blocks again that may have been damaged on their way, and asks the stale plexes for those that no valid one has
    /// intact.
    async fn look_further(
        &self,
        layout: &Layout<D>,
        examined: &mut Examined,
        evidence: &[Evidence],
        believed: &dyn Fn(u64) -> Option<usize>,
    ) {
        if let Some(range) = examined
            .unconfirmed(evidence)
            .filter(|_| keeps(Rule::SecondRead))
        {
            for (plex, found) in examined
                .contents
                .iter_mut()
                .filter(|(_, it)| !it.is_unanswered)
            {
                self.read_again(layout, *plex, &range, found).await;
            }
            examined.judge_all(layout, evidence, believed);
        }
        let is_wanted = |(verdict, evidence): (&BlockVerdict, &Evidence)| {
            !matches!(verdict.winner, Some((_, VersionProof::Checksum)))
                && !evidence.bound().is_empty()
                && evidence.known() != Some(Sum::DAMAGED)
        };
        let stale = layout.all() - examined.valid;
        if !stale.is_empty() && examined.verdicts.iter().zip(evidence).any(is_wanted) {
            let stale = self.read_each(layout, stale, &examined.range).await;
            examined.contents.extend(stale.contents);
            examined.judge_all(layout, evidence, believed);
        }
    }

    /// Reads a part of `found` again, until two reads agree. After three, the last one counts.
    async fn read_again(
        &self,
        layout: &Layout<D>,
        plex: usize,
        range: &Range<u64>,
        found: &mut Found,
    ) {
        for _ in 0..2 {
            let again = self.read_any(layout, Plexes::only(plex), range).await;
            found.is_unanswered |= again.is_unanswered;
            let blocks = offsets(range).filter_map(|at| Some((at, again.block(at)?)));
            let changed =
                Vec::from_iter(blocks.filter(|(at, block)| found.block(*at) != Some(block)));
            if changed.is_empty() {
                return;
            }
            found.replace(changed);
        }
    }
}
