//! The quorum device's register: which group got its votes, and which domains still rely on that grant.
//!
//! The rules are the same for a device of the pool and for a quorum server that several pools share. A change is durable before
//! it is answered, and a grant is never taken back.
//!
//! - The votes of an epoch go to one group. A repeated request for that group is granted, and any other is refused.
//! - A request for an old epoch is refused, and the answer has the latest one.
//! - A grant *stands* until the domain that got it reports that all its fences have ended. Meanwhile, other domains get the
//!   votes only for a subset of the winners. So two pools that serve one cluster cannot choose rival winners, whatever their
//!   epochs.
//! - A domain is not bound by its own grant. It knows which members it has fenced, and its server may have crashed before it
//!   used the grant.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::domain::DecidedRace;

/// How long the quorum device is waited for, in milliseconds; then it has no votes in this race.
pub const QUORUM_LIMIT_MS: u64 = 3_000;

/// The quorum device's stored state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuorumRegister {
    /// The epoch of the last grant; 0 before the first.
    pub epoch: u64,
    /// The group that it went to.
    pub group: BTreeSet<String>,
    /// The domains that may still have fenced members, each with the epoch of its last grant.
    pub standing: BTreeMap<Uuid, u64>,
    /// The last reported verdict, for an operator who has to rebuild a configuration.
    pub verdict: Option<DecidedRace>,
}

/// A server asks for the votes of an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuorumAsk {
    /// Identity of the domain that asks.
    pub by: Uuid,
    /// The epoch that the race would begin.
    pub epoch: u64,
    /// The group that would have the votes.
    pub group: BTreeSet<String>,
}

/// The answer of a quorum device.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuorumAnswer {
    /// The group has the votes of this epoch.
    Granted,
    /// An earlier grant conflicts with the request.
    Refused(QuorumRegister),
}

/// A request to a quorum device.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuorumRequest {
    /// Grant the votes of an epoch.
    Ask(QuorumAsk),
    /// Return the register.
    Read,
    /// Release the grants of the domain `by`, up to `epoch`.
    Close {
        /// The domain's UUID.
        by: Uuid,
        /// The epoch of its last grant for which somebody was fenced.
        epoch: u64,
    },
    /// Store a verdict.
    Tell(DecidedRace),
}

/// The answer to a [`QuorumRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuorumReply {
    /// The answer to [`QuorumRequest::Ask`].
    Answer(QuorumAnswer),
    /// The register after any other request.
    Register(QuorumRegister),
}

impl QuorumRegister {
    /// Returns the answer to a request, and the register that must be durable before the answer is sent.
    pub fn apply(&self, request: &QuorumRequest) -> (QuorumReply, Self) {
        let next = match request {
            QuorumRequest::Ask(ask) => {
                let (answer, next) = self.grant(ask);
                return (QuorumReply::Answer(answer), next);
            }
            QuorumRequest::Read => self.clone(),
            QuorumRequest::Close { by, epoch } => self.close(*by, *epoch),
            QuorumRequest::Tell(verdict) => self.tell(verdict),
        };
        (QuorumReply::Register(next.clone()), next)
    }

    /// Returns the answer to a request for votes, and the register that must be durable first. An empty group is refused.
    pub fn grant(&self, ask: &QuorumAsk) -> (QuorumAnswer, Self) {
        if !self.would_grant(ask) {
            return (QuorumAnswer::Refused(self.clone()), self.clone());
        }
        let mut next = self.clone();
        next.epoch = ask.epoch;
        next.group.clone_from(&ask.group);
        next.standing.insert(ask.by, ask.epoch);
        (QuorumAnswer::Granted, next)
    }

    /// Whether the votes would be given.
    pub fn would_grant(&self, ask: &QuorumAsk) -> bool {
        let again = ask.epoch == self.epoch && ask.group == self.group;
        let rivals = self.standing.keys().any(|domain| *domain != ask.by);
        let new = ask.epoch > self.epoch && (!rivals || ask.group.is_subset(&self.group));
        !ask.group.is_empty() && (again || new)
    }

    /// Releases the grants of the domain `by` up to `epoch`, because their fences have ended.
    pub fn close(&self, by: Uuid, epoch: u64) -> Self {
        let mut next = self.clone();
        next.standing
            .retain(|domain, granted| *domain != by || *granted > epoch);
        next
    }

    /// Stores a verdict, unless a newer one is stored.
    pub fn tell(&self, verdict: &DecidedRace) -> Self {
        let mut next = self.clone();
        let known = self.verdict.as_ref().map_or(0, |known| known.epoch);
        if verdict.epoch > known {
            next.verdict = Some(verdict.clone());
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HERE: Uuid = Uuid::from_u128(1);
    const THERE: Uuid = Uuid::from_u128(2);

    fn group(members: &str) -> BTreeSet<String> {
        members.chars().map(String::from).collect()
    }

    fn ask(by: Uuid, epoch: u64, members: &str) -> QuorumAsk {
        let group = group(members);
        QuorumAsk { by, epoch, group }
    }

    #[test]
    fn votes_are_granted_only_if_no_earlier_grant_conflicts() {
        let start = QuorumRegister::default();
        let (answer, one) = start.grant(&ask(HERE, 1, "ab"));
        assert_eq!(answer, QuorumAnswer::Granted);
        // (who, epoch, group, granted)
        let table = [
            (HERE, 1, "ab", true), // again
            (THERE, 1, "ab", true),
            (HERE, 1, "a", false), // another group of the epoch
            (HERE, 1, "c", false),
            (HERE, 0, "ab", false), // an old epoch
            (THERE, 2, "ab", true),
            (THERE, 2, "b", true),   // within the winners
            (THERE, 2, "bc", false), // a loser is in it
            (THERE, 9, "c", false),
            (HERE, 2, "c", true), // the domain itself knows whom it has fenced
            (HERE, 2, "", false),
        ];
        for (by, epoch, who, granted) in table {
            let (answer, next) = one.grant(&ask(by, epoch, who));
            assert_eq!(answer == QuorumAnswer::Granted, granted, "{epoch} {who}");
            assert!(granted || next == one);
        }
        assert_eq!(one.close(HERE, 0), one, "that was before");
        assert_eq!(one.close(THERE, 1), one, "it has asked for nothing");
        let whole = one.close(HERE, 1);
        assert_eq!(whole.grant(&ask(THERE, 2, "c")).0, QuorumAnswer::Granted);
        assert_ne!(whole.grant(&ask(THERE, 1, "c")).0, QuorumAnswer::Granted);
    }

    proptest! {
        /// Two domains ask in a random order. The oracle remembers every grant.
        #[test]
        fn an_epoch_has_one_winner_and_a_standing_grant_excludes_rivals(
            asks in prop::collection::vec((any::<bool>(), 0u64..6, "[abc]{0,3}", any::<bool>()), 0..40),
        ) {
            let mut register = QuorumRegister::default();
            let mut granted: Vec<(Uuid, u64, BTreeSet<String>)> = Vec::new();
            let mut open: BTreeMap<Uuid, u64> = BTreeMap::new();
            for (here, epoch, members, close) in asks {
                let by = if here { HERE } else { THERE };
                if close {
                    register = register.close(by, epoch);
                    if open.get(&by).is_some_and(|last| *last <= epoch) {
                        open.remove(&by);
                    }
                    continue;
                }
                let members = group(&members);
                let (answer, next) = register.grant(&QuorumAsk { by, epoch, group: members.clone() });
                let last = granted.last().cloned();
                let same = last.as_ref().is_some_and(|last| (last.1, &last.2) == (epoch, &members));
                let rivals = open.keys().any(|domain| *domain != by);
                let within = last.as_ref().is_none_or(|last| members.is_subset(&last.2));
                let newer = last.as_ref().is_none_or(|last| last.1 < epoch) && epoch > 0;
                let expected = !members.is_empty() && (same || newer && (!rivals || within));
                prop_assert_eq!(answer == QuorumAnswer::Granted, expected);
                if expected {
                    for (_, other, others) in &granted {
                        prop_assert!(*other <= epoch);
                        prop_assert!(*other != epoch || *others == members);
                    }
                    granted.push((by, epoch, members));
                    open.insert(by, epoch);
                }
                register = next;
            }
        }
    }
}
