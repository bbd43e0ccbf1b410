//! Pure functions that build what the server writes into a mailbox.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use disks::disk::Disk;
use fencing::coordinator::Reply;
use fencing::mailbox::{
    Answer, AnswerVerdict, Directory, DirectoryMember, LastVerdict, MemberEntry, ServerArea,
};
use fencing::{ClaimVerdict, Domain, SlotSet};
use uuid::Uuid;

use crate::domains::running::Observed;

/// The slots of the named members. Names that are not members are skipped.
fn slots<'a>(domain: &Domain, names: impl IntoIterator<Item = &'a String>) -> SlotSet {
    let names = names.into_iter();
    names
        .filter_map(|name| Some(domain.members.get(name)?.slot))
        .collect()
}

/// Builds the server's area of the mailbox. The caller fills in `incarnation`, `beat` and `directory_sequence`.
pub(super) fn server_area(
    domain: &Domain,
    registered: &BTreeSet<String>,
    observed: &Observed,
) -> ServerArea {
    let members = domain.members.iter().map(|(name, member)| {
        let fenced = domain.state.fenced.get(name);
        let said = MemberEntry {
            name: name.clone(),
            votes: member.votes,
            registered: registered.contains(name),
            suspect: observed.suspects.contains(name),
            fenced: fenced.map(|fenced| fenced.epoch),
            unproven: fenced.is_some_and(|fenced| fenced.proven.is_none()),
        };
        (member.slot, said)
    });
    let answers = observed.answers.iter().filter_map(|(name, (id, reply))| {
        let slot = domain.members.get(name)?.slot;
        Some((slot, answer(domain, *id, reply)?))
    });
    ServerArea {
        name: domain.name.clone(),
        incarnation: Uuid::nil(),
        beat: 0,
        epoch: domain.state.epoch,
        secret: domain.secret.clone(),
        directory_sequence: 0,
        members: members.collect(),
        verdict: domain.state.verdict.as_ref().map(|verdict| LastVerdict {
            epoch: verdict.epoch,
            winners: slots(domain, &verdict.winners),
            fenced: slots(domain, &verdict.fenced),
        }),
        answers: answers.collect(),
    }
}

/// Converts the coordinator's reply to a claim into the mailbox's format.
fn answer(domain: &Domain, claim: Uuid, reply: &Reply) -> Option<Answer> {
    match reply {
        Reply::Claim(answer) => Some(Answer {
            claim,
            verdict: match answer.verdict {
                ClaimVerdict::Won => AnswerVerdict::Won,
                ClaimVerdict::Lost => AnswerVerdict::Lost,
                ClaimVerdict::Stale => AnswerVerdict::Stale,
            },
            epoch: answer.epoch,
            winners: slots(domain, &answer.winners),
            fenced: slots(domain, &answer.fenced),
            reason: None,
        }),
        Reply::ClaimRefused(refusal) => Some(Answer::refused(
            claim,
            domain.state.epoch,
            &refusal.to_string(),
        )),
        // The coordinator never sends these replies for a claim.
        Reply::Fenced(_) | Reply::Unfenced { .. } | Reply::Changed | Reply::Refused(_) => None,
    }
}

/// Builds the mailbox's directory, which lists the domain's members with their initiators, and the identifiers of `volumes`.
pub(super) fn directory(
    domain: &Domain,
    volumes: &[Arc<volume_manager::Volume<Disk>>],
) -> Directory {
    let members: BTreeMap<u16, DirectoryMember> = domain
        .members
        .iter()
        .map(|(name, member)| {
            let initiators = member.initiators.iter().cloned().collect();
            let name = name.clone();
            (member.slot, DirectoryMember { name, initiators })
        })
        .collect();
    let volumes = volumes
        .iter()
        .map(|volume| volume.record().designator_digits().to_ascii_lowercase());
    Directory {
        members,
        volumes: volumes.collect(),
        fence_on_preempt: domain.fence_on_preempt,
    }
}
