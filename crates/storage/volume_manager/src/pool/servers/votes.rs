//! Which devices vote in a pool of local disks. A device votes if its copy of the configuration counts. The lease and a
//! takeover count the same devices.
//!
//! With three or more computers, one device of each votes. With fewer, all devices of one computer vote, as in a pool on a single
//! server. [`next`] is pure, and changes one voter at a time.

use std::collections::BTreeSet;

use page_store::verdict::majority;
use uuid::Uuid;

/// From this many computers on, each has one vote.
pub(super) const SPREAD: usize = 3;

/// What is known of a device.
#[derive(Clone, Copy, Debug)]
pub(in crate::pool) struct Candidate<'a> {
    pub(in crate::pool) device: Uuid,
    pub(in crate::pool) computer: &'a str,
    /// It is in the active server.
    pub(in crate::pool) is_local: bool,
    pub(in crate::pool) is_witness: bool,
    /// It is being emptied, or is about to leave the pool.
    pub(in crate::pool) is_closed: bool,
    /// It is recorded as failed, so it does not return without an operator.
    pub(in crate::pool) has_failed: bool,
    pub(in crate::pool) works: bool,
    pub(in crate::pool) votes: bool,
}

/// One change of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pool) enum Step {
    Add(Uuid),
    Remove(Uuid),
}

/// The next change; `None` if the voters are right, or nothing can be improved now.
///
/// New voters are added before old ones are removed. So the first server keeps its majority for as long as possible.
pub(in crate::pool) fn next(devices: &[Candidate<'_>]) -> Option<Step> {
    let wanted = wanted(devices)?;
    let missing = devices
        .iter()
        .find(|it| !it.votes && it.works && wanted.contains(&it.device));
    if let Some(missing) = missing {
        return Some(Step::Add(missing.device));
    }
    let voters = devices.iter().filter(|it| it.votes);
    let (all, working) = (
        voters.clone().count(),
        voters.clone().filter(|it| it.works).count(),
    );
    let surplus = voters.filter(|it| !wanted.contains(&it.device));
    // A server that is being removed may already be gone, unnoticed. It must not be among the last two.
    let going = surplus.min_by_key(|it| (it.works, !it.is_closed, !it.is_witness))?;
    (working - usize::from(going.works) >= majority(all - 1)).then_some(Step::Remove(going.device))
}

/// The devices that should vote.
fn wanted(devices: &[Candidate<'_>]) -> Option<BTreeSet<Uuid>> {
    let in_computer = |computer| devices.iter().filter(move |it| it.computer == computer);
    let open = devices
        .iter()
        .filter(|it| !it.is_closed)
        .map(|it| it.computer);
    let open: BTreeSet<&str> = open.collect();
    // A computer keeps its vote while it is down, but does not get one then.
    let voter_of = |computer| {
        let able = in_computer(computer).filter(|it| it.votes || it.works && !it.is_closed);
        able.max_by_key(|it| (it.works, !it.is_closed, !it.is_witness, it.votes, it.device))
    };
    let mut spread: Vec<&Candidate<'_>> = open.iter().copied().filter_map(voter_of).collect();
    // A failed voter only makes the majority larger, if enough computers are left without it.
    if spread.iter().filter(|it| !it.has_failed).count() >= SPREAD {
        spread.retain(|it| !it.has_failed);
    }
    if spread.len() >= SPREAD {
        return Some(spread.iter().map(|it| it.device).collect());
    }
    let has_disk = |computer: &&str| {
        let mut disks = devices.iter().filter(|it| it.computer == *computer);
        disks.any(|it| !it.is_witness && !it.is_closed && it.works)
    };
    let home = open
        .iter()
        .copied()
        .filter(has_disk)
        .max_by_key(|computer| {
            let votes = in_computer(computer).filter(|it| it.votes).count();
            (votes, in_computer(computer).any(|it| it.is_local))
        })?;
    // A dead disk of that computer must not keep the votes of the others from ending.
    let is_alone = devices.iter().all(|it| !it.votes || it.computer == home);
    let own = in_computer(home).filter(|it| it.works || is_alone);
    Some(own.map(|it| it.device).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One word for each device: its computer, then `*` if it votes, `!` if it is down, `!!` if it has failed and `-` if it is
    /// closed. Computer `a` serves, and `w` is a witness.
    fn parse(text: &str) -> Vec<Candidate<'_>> {
        let words = text.split(' ').zip(0..);
        words
            .map(|(word, number)| Candidate {
                device: Uuid::from_u128(number),
                computer: &word[..1],
                is_local: word.starts_with('a'),
                is_witness: word.starts_with('w'),
                is_closed: word.contains('-'),
                has_failed: word.contains("!!"),
                works: !word.contains('!'),
                votes: word.contains('*'),
            })
            .collect()
    }

    fn has_quorum(devices: &[Candidate<'_>], without: &str) -> bool {
        let voters = devices.iter().filter(|it| it.votes);
        let left = voters
            .clone()
            .filter(|it| it.works && it.computer != without);
        2 * left.count() > voters.count()
    }

    /// Takes all steps. Each must keep the quorum.
    fn settle(devices: &mut [Candidate<'_>]) {
        for _ in 0..=2 * devices.len() {
            let (device, votes) = match next(devices) {
                None => return,
                Some(Step::Add(device)) => (device, true),
                Some(Step::Remove(device)) => (device, false),
            };
            let changed = &mut devices[device.as_u128() as usize];
            assert_ne!(std::mem::replace(&mut changed.votes, votes), votes);
            assert!(has_quorum(devices, ""), "{devices:?}");
        }
        panic!("the voters keep changing: {devices:?}");
    }

    #[test]
    fn the_voters_follow_the_computers() {
        for (before, after) in [
            ("a* b", "a"),
            ("a* a* a b b w!", "aaa"),
            ("a* b w", "abw"),
            ("a* a* a* b b w", "abw"),
            ("a* b c d", "abcd"),
            ("a* b*! b! w*", "abw"),
            ("a* b*! b w*", "abw"),
            ("a* b* w*!-", "a"),
            ("a* b*!- w*", "a"),
            ("a* b* w*!- c", "abc"),
            ("a* b* c*! w*", "abcw"),
            ("a* b* c*!! w*", "abw"),
            ("a* b*!! w*", "abw"),
            ("a*! a b*- w*", "a"),
            ("a*- b", "b"),
            ("a b*", "b"),
        ] {
            let mut devices = parse(before);
            settle(&mut devices);
            let voters = devices.iter().filter(|it| it.votes).map(|it| it.computer);
            assert_eq!(voters.collect::<String>(), after, "{before}");
        }
    }

    #[test]
    fn from_every_state_with_a_quorum_the_steps_end_and_three_healthy_computers_survive_any_loss() {
        let computers = ["a", "a", "b", "b", "w"];
        for state in 0..8_u32.pow(5) {
            let mut devices = parse("a a b b w");
            for (at, device) in devices.iter_mut().enumerate() {
                let bits = state >> (3 * at);
                (device.votes, device.works, device.is_closed) =
                    (bits & 1 != 0, bits & 2 != 0, bits & 4 != 0);
            }
            if !has_quorum(&devices, "") {
                continue;
            }
            settle(&mut devices);
            let is_healthy = |computer: &&str| {
                devices
                    .iter()
                    .any(|it| it.computer == *computer && it.works && !it.is_closed)
            };
            if computers.iter().all(is_healthy) {
                assert!(
                    computers.iter().all(|lost| has_quorum(&devices, lost)),
                    "{devices:?}"
                );
            }
        }
    }
}
