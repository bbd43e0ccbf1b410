//! Decides which copy of a block is right. Reads, settling, resyncs and verifications all ask [`judge`], which does no I/O.
//!
//! The variants of [`VersionProof`] are its rules, in their order. The table in `judge/tests.rs` has an example of each case.

use smallvec::SmallVec;

use super::Plexes;
use super::checksums::Sum;
use crate::damage::is_mark;

/// What is known about a block without reading it.
#[derive(Clone, Debug)]
pub(super) struct Evidence {
    /// Its checksum in the table. After a crash, that may be older or newer than the data.
    pub(super) stored: Sum,
    /// The checksums that are certain, each with the plexes that must pass it. There are two only if a crash came when a write
    /// had reached one disk of this server and not another. Both versions are right then.
    pub(super) binding: SmallVec<[(Sum, Plexes); 1]>,
}

impl Evidence {
    /// The stored checksum is current.
    pub(super) fn certain(stored: Sum, plexes: Plexes) -> Evidence {
        Evidence {
            stored,
            binding: SmallVec::from_buf([(stored, plexes)]),
        }
    }

    /// The stored checksum may be out of date.
    pub(super) fn in_doubt(stored: Sum) -> Evidence {
        Evidence {
            stored,
            binding: SmallVec::new(),
        }
    }

    /// What the table is to have for the block, if that takes no read.
    pub(super) fn known(&self) -> Option<Sum> {
        let first = self.binding.first().map(|(sum, _)| *sum);
        first.filter(|sum| *sum != Sum::MISSING)
    }

    /// The plexes that are damaged if they fail a checksum.
    pub(super) fn bound(&self) -> Plexes {
        let checksums = self.binding.iter().filter(|(sum, _)| sum.is_checksum());
        checksums.fold(Plexes::NONE, |all, (_, plexes)| all | *plexes)
    }

    fn proves(&self, data: &[u8]) -> bool {
        self.binding.iter().any(|(sum, _)| sum.passes(data))
    }

    /// Whether a reader that got `data` from one of `copies` valid plexes can do without the others.
    pub(super) fn accepts(&self, data: &[u8], copies: usize) -> bool {
        match self.binding.is_empty() {
            true => copies == 1 && !self.stored.rejects(data),
            false => self.bound().is_empty() || self.proves(data),
        }
    }
}

/// What a plex counts for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It has got every acknowledged write.
    Valid,
    /// It is valid, and has the block in the same place as an earlier plex. One place on a disk has one vote.
    Shared,
    /// It may have missed writes, so only a binding checksum can speak for it.
    Stale,
}

/// The block as one plex has returned it.
#[derive(Clone, Copy)]
pub(super) struct Version<'a> {
    pub(super) plex: usize,
    pub(super) standing: Standing,
    pub(super) data: &'a [u8],
}

/// Why a version wins. The first rule that applies decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VersionProof {
    /// It passes a binding checksum. If none does, the block is damaged if one must, or if all valid plexes have a bad sector
    /// there. Only the next rule applies then.
    Checksum,
    /// The operator believes it.
    Operator,
    /// More than half of the valid plexes that can be read have it. An acknowledged write has reached all, so this undoes none.
    Majority,
    /// It passes the checksum that is in doubt.
    OldChecksum,
    /// Nothing decides, and it is the first.
    First,
}

/// The decision about a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BlockVerdict {
    /// The plex whose version all are to have. `None` if the block is damaged, or if no valid plex has answered.
    pub(super) winner: Option<(usize, VersionProof)>,
    /// The valid plexes that have that version.
    pub(super) agree: Plexes,
    /// The other valid plexes that could be read.
    pub(super) differ: Plexes,
    /// The valid plexes that fail a checksum which they must pass.
    pub(super) at_fault: Plexes,
    /// The valid plexes that have a bad sector there.
    pub(super) unreadable: Plexes,
    /// No reader may get it, unless the operator accepts it.
    pub(super) is_damaged: bool,
}

/// The valid plexes that have returned no version of a block.
#[derive(Clone, Copy, Default)]
pub(super) struct Unread {
    /// Those with a bad sector there.
    pub(super) bad_sector: Plexes,
    /// Those that are away or late, or whose whole disk fails. They may have the block.
    pub(super) unanswered: Plexes,
}

/// Judges the versions of a block that could be read. Stale ones come last. `believed` is the plex that the operator has named.
pub(super) fn judge(
    versions: &[Version<'_>],
    unread: Unread,
    evidence: &Evidence,
    believed: Option<usize>,
) -> BlockVerdict {
    let valid = &versions[..versions.partition_point(|it| it.standing != Standing::Stale)];
    let proven = versions.iter().find(|it| evidence.proves(it.data));
    let is_unreadable = valid.is_empty()
        && !unread.bad_sector.is_empty()
        && unread.unanswered.is_empty()
        && evidence.known() != Some(Sum::UNUSED);
    let is_damaged =
        proven.is_none() && (is_unreadable || valid.iter().any(|it| evidence.bound().has(it.plex)));
    let has_majority = |version: &&Version<'_>| {
        let votes = valid.iter().filter(|it| it.standing == Standing::Valid);
        2 * votes.clone().filter(|it| it.data == version.data).count() > votes.count()
    };
    let winner = if let Some(version) = proven {
        Some((version, VersionProof::Checksum))
    } else if let Some(version) = valid.iter().find(|it| Some(it.plex) == believed) {
        Some((version, VersionProof::Operator))
    } else if is_damaged {
        None
    } else if let Some(version) = valid.iter().find(has_majority) {
        Some((version, VersionProof::Majority))
    } else if let Some(version) = valid.iter().find(|it| evidence.stored.passes(it.data)) {
        Some((version, VersionProof::OldChecksum))
    } else {
        valid.first().map(|version| (version, VersionProof::First))
    };
    let right = winner.map(|(version, _)| version.data);
    let mut verdict = BlockVerdict {
        winner: winner.map(|(version, proof)| (version.plex, proof)),
        // A mark stays one in a range that is in doubt, unless a write has replaced it.
        is_damaged: is_damaged || evidence.stored == Sum::DAMAGED && right.is_some_and(is_mark),
        unreadable: unread.bad_sector,
        ..BlockVerdict::default()
    };
    for version in valid {
        if !is_damaged && right == Some(version.data) {
            verdict.agree.insert(version.plex);
            continue;
        }
        verdict.differ.insert(version.plex);
        // A marked block is the copy of a damaged one, so its devices have done nothing wrong.
        if evidence.bound().has(version.plex)
            && evidence.known() != Some(Sum::DAMAGED)
            && !evidence.proves(version.data)
        {
            verdict.at_fault.insert(version.plex);
        }
    }
    verdict
}

#[cfg(test)]
mod tests;
