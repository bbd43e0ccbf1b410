//! The model of what a volume and its snapshots may hold. It is computed only from the clients' writes and the operator's
//! commands, and knows nothing of how snapshots are stored.
//!
//! Each sector belongs to one writer, and a writer has only one write in flight across all volumes. So snapshots that are taken
//! together must show, for each writer, all of its writes up to some point and none after it.

use std::collections::BTreeMap;
use std::ops::Range;

pub(super) const WRITERS: usize = 4;
/// How many consecutive sectors belong to one writer. A chunk has the sectors of several writers.
pub(super) const RUN: usize = 4;

/// The number in each sector, by volume.
pub(super) type Content = BTreeMap<&'static str, Vec<u64>>;

#[derive(Clone)]
pub(super) struct Write {
    pub(super) volume: &'static str,
    pub(super) sectors: Range<usize>,
    pub(super) number: u64,
}

/// The model of the snapshots that one command takes: one of each of `volumes`, all with the same name.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) volumes: Vec<&'static str>,
    pub(super) is_reserved: bool,
    /// True if the snapshots were taken and no deletion has begun. Otherwise they may exist on all of their volumes, or on none.
    pub(super) must_exist: bool,
    /// How many writes of each writer were acknowledged when the snapshots were requested.
    pub(super) at_least: [usize; WRITERS],
    /// How many writes of each writer had begun when the snapshots were taken.
    pub(super) at_most: Option<[usize; WRITERS]>,
    /// The content of the snapshots when they were first read.
    pub(super) shadow: Option<Content>,
}

#[derive(Clone, Default)]
pub(super) struct Oracle {
    /// The content before the first of `writes`. Sectors beyond it are zero.
    base: Content,
    /// The writes that have begun, by writer.
    pub(super) writes: [Vec<Write>; WRITERS],
    pub(super) acknowledged: [usize; WRITERS],
    pub(super) groups: BTreeMap<String, Group>,
    /// While a rollback is requested or running: the name of the snapshot that it restores, and the name of the snapshot that
    /// keeps the data from before the rollback.
    pub(super) rollback: Option<(String, String)>,
    /// The volume and the bytes that have gone bad on all copies: one block, or without checksums its chunk.
    pub(super) excused: Option<(&'static str, Range<u64>)>,
}

impl Oracle {
    pub(super) fn begun(&self) -> [usize; WRITERS] {
        std::array::from_fn(|writer| self.writes[writer].len())
    }

    /// Whether the snapshots of `volume` are allowed to have lost the block at this offset. That holds only within `excused`.
    pub(super) fn excuses(&self, volume: &str, offset_bytes: u64) -> bool {
        let excused = self.excused.as_ref();
        excused.is_some_and(|(name, bytes)| *name == volume && bytes.contains(&offset_bytes))
    }

    /// Restarts the model from `content`. No write may be in flight, and every snapshot must have its `shadow`.
    pub(super) fn start_from(&mut self, content: Content) {
        (self.base, self.writes, self.acknowledged) = (content, Default::default(), [0; WRITERS]);
    }

    /// Whether `found` shows one instant. That is so if each writer's sectors hold the result of exactly its first n writes, for
    /// some n from `at_least` to `at_most` of that writer.
    pub(super) fn is_instant(
        &self,
        found: &Content,
        at_least: [usize; WRITERS],
        at_most: [usize; WRITERS],
    ) -> bool {
        let sized = |(volume, found): (&&'static str, &Vec<u64>)| {
            let mut base = self.base.get(volume).cloned().unwrap_or_default();
            base.resize(found.len(), 0);
            (*volume, base)
        };
        let mut state: Content = found.iter().map(sized).collect();
        (0..WRITERS).all(|writer| {
            for count in 0..=at_most[writer] {
                let is_equal = |(found, state): (&Vec<u64>, &Vec<u64>)| {
                    found
                        .chunks(RUN)
                        .zip(state.chunks(RUN))
                        .skip(writer)
                        .step_by(WRITERS)
                        .all(|(found, state)| found == state)
                };
                if count >= at_least[writer] && found.values().zip(state.values()).all(is_equal) {
                    return true;
                }
                if let Some(write) = self.writes[writer].get(count)
                    && let Some(sectors) = state
                        .get_mut(write.volume)
                        .and_then(|it| it.get_mut(write.sectors.clone()))
                {
                    sectors.fill(write.number);
                }
            }
            false
        })
    }

    /// Whether `found` is allowed as the current data of `volume`. Each sector must hold its last acknowledged write, or the
    /// write that is in flight.
    pub(super) fn may_be_live(&self, volume: &str, found: &[u64]) -> bool {
        let mut old = self.base.get(volume).cloned().unwrap_or_default();
        old.resize(found.len(), 0);
        let mut new = old.clone();
        for (writes, acknowledged) in self.writes.iter().zip(self.acknowledged) {
            for (count, write) in writes
                .iter()
                .enumerate()
                .filter(|(_, write)| write.volume == volume)
            {
                new[write.sectors.clone()].fill(write.number);
                if count < acknowledged {
                    old[write.sectors.clone()].fill(write.number);
                }
            }
        }
        found
            .iter()
            .zip(old.iter().zip(&new))
            .all(|(found, (old, new))| found == old || found == new)
    }
}

#[test]
fn a_later_write_without_an_earlier_one_is_no_instant() {
    let mut oracle = Oracle::default();
    oracle.writes[0] = ["x", "y"]
        .map(|volume| Write {
            volume,
            sectors: 0..1,
            number: 7,
        })
        .into();
    let is_instant = |x, y, least| {
        oracle.is_instant(
            &[("x", vec![x]), ("y", vec![y])].into(),
            [least, 0, 0, 0],
            oracle.begun(),
        )
    };
    assert!(is_instant(0, 0, 0) && is_instant(7, 0, 1) && is_instant(7, 7, 1));
    assert!(!is_instant(0, 7, 0) && !is_instant(0, 0, 1) && !is_instant(8, 0, 0));
}
