//! How the lab's server answers the claims in the mailbox.

use std::cmp::Reverse;

use uuid::Uuid;

use super::{Lab, PROVE_MS, WINDOW_MS};
use crate::mailbox::{Answer, AnswerVerdict, LastVerdict};
use crate::slots::SlotSet;

impl Lab {
    pub(super) fn poll(&mut self) {
        if let Some((at, answers)) = self.proving.take() {
            if at > self.now {
                self.proving = Some((at, answers));
                return;
            }
            self.head.answers.extend(answers);
            for member in self.head.members.values_mut() {
                member.unproven = false;
            }
        }
        for (slot, said) in &self.slots {
            let incarnation = self.fenced_incarnation.get(slot);
            if said.wants_unfence && incarnation.is_some_and(|old| *old != said.incarnation) {
                self.fenced_incarnation.remove(slot);
                self.head.epoch += 1;
                self.head.members.get_mut(slot).unwrap().fenced = None;
            }
        }
        let open: Vec<_> = self
            .slots
            .iter()
            .filter_map(|(slot, said)| Some((*slot, said.claim?)))
            .collect();
        let mut groups: Vec<(u16, SlotSet)> = Vec::new();
        for (slot, claim) in open {
            if self
                .head
                .answers
                .get(&slot)
                .is_some_and(|answer| answer.claim == claim.id)
            {
                continue;
            }
            let members = &self.head.members;
            let rivals: SlotSet = members
                .iter()
                .filter(|(_, m)| m.registered && m.fenced.is_none())
                .map(|(s, _)| *s)
                .collect();
            let has_fenced = claim
                .group
                .iter()
                .any(|slot| members[&slot].fenced.is_some());
            let mut answer = Answer::refused(claim.id, self.head.epoch, "");
            if members[&slot].fenced.is_some() {
                answer.verdict = AnswerVerdict::Lost;
            } else if claim.epoch != self.head.epoch {
                answer.verdict = AnswerVerdict::Stale;
            } else if has_fenced || !members[&slot].registered {
                answer.verdict = AnswerVerdict::Refused;
            } else if rivals.is_subset(claim.group) {
                answer.verdict = AnswerVerdict::Won;
            } else {
                groups.push((slot, claim.group));
                continue;
            }
            self.head.answers.insert(slot, answer);
        }
        if groups.is_empty() {
            return;
        }
        let opened = *self.window.get_or_insert(self.now);
        if self.now - opened >= WINDOW_MS {
            self.window = None;
            self.decide(&groups);
        }
    }

    fn decide(&mut self, groups: &[(u16, SlotSet)]) {
        let voters: SlotSet = self
            .head
            .members
            .iter()
            .filter(|(_, m)| m.registered && m.fenced.is_none())
            .map(|(s, _)| *s)
            .collect();
        let vote_of = |slot: u16| {
            let own = groups.iter().find(|(claimer, _)| *claimer == slot);
            let mut naming: Vec<_> = groups
                .iter()
                .filter(|(_, group)| group.contains(slot))
                .map(|(_, group)| *group)
                .collect();
            naming.dedup();
            own.map(|(_, group)| *group)
                .or_else(|| (naming.len() == 1).then(|| naming[0]))
        };
        let tally = |group: SlotSet| {
            voters
                .iter()
                .filter(|slot| vote_of(*slot) == Some(group))
                .count()
        };
        let quorum_votes = if self.quorum {
            self.head.members.len() - 1
        } else {
            0
        };
        let best = groups
            .iter()
            .map(|(_, group)| *group)
            .max_by_key(|group| (tally(*group), Reverse(group.bits())))
            .unwrap();
        let total = voters.len() + quorum_votes;
        let winners = if 2 * (tally(best) + quorum_votes) > total {
            best
        } else {
            SlotSet::EMPTY
        };
        let losers = if winners.is_empty() {
            SlotSet::EMPTY
        } else {
            self.head.unfenced().minus(winners)
        };
        self.head.epoch += 1;
        let epoch = self.head.epoch;
        for slot in losers.iter() {
            let member = self.head.members.get_mut(&slot).unwrap();
            member.fenced = Some(epoch);
            member.registered = false;
            member.unproven = true;
            let incarnation = self
                .slots
                .get(&slot)
                .map_or(Uuid::nil(), |said| said.incarnation);
            self.fenced_incarnation.insert(slot, incarnation);
            self.fenced_since.insert(slot, self.now);
        }
        self.head.verdict = Some(LastVerdict {
            epoch,
            winners,
            fenced: losers,
        });
        let mut answers = Vec::new();
        for (slot, _) in groups {
            let claim = self.slots[slot].claim.unwrap().id;
            let verdict = if winners.contains(*slot) {
                AnswerVerdict::Won
            } else {
                AnswerVerdict::Lost
            };
            answers.push((
                *slot,
                Answer {
                    claim,
                    verdict,
                    epoch,
                    winners,
                    fenced: losers,
                    reason: None,
                },
            ));
        }
        let prove_ms = if losers.is_empty() {
            0
        } else {
            self.below(PROVE_MS)
        };
        self.proving = Some((self.now + prove_ms, answers));
    }
}
