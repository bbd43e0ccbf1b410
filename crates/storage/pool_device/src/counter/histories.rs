//! Pure functions that decide whether the devices of a pool share one history, and which history counts if they do not.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::{Counters, Lineage, Slots, merge};
use crate::mark::ServingMark;

/// The result of comparing the counters on the devices with those that a server remembers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Histories {
    /// Nothing contradicts anything else.
    One,
    /// These devices contradict the server. The others agree with it and with each other.
    Foreign(BTreeSet<Uuid>),
    /// The devices agree with each other, and each contradicts the server.
    Replaced,
    /// The same, but another server has since handled a reverted disk. This server remembers the history that was discarded
    /// then.
    Outdated,
    /// The devices of each history. Nothing shows which one counts.
    Undecided(Vec<Vec<Uuid>>),
}

/// Judges the counters that were `found` on the devices. With `is_head`, other servers serve the pool too.
pub fn histories(
    remembered: &Counters,
    found: &BTreeMap<Uuid, Slots>,
    is_server: bool,
) -> Histories {
    let is_foreign = |(device, _): &(&Uuid, &Slots)| found[*device].contradicts(remembered);
    let found: BTreeMap<Uuid, Slots> = found
        .iter()
        .map(|(device, slots)| (*device, slots.without_leaps(remembered)))
        .collect();
    let (foreign, own): (Vec<_>, Vec<_>) = found.iter().partition(is_foreign);
    let all = groups(found.iter());
    let has_leapt = |(device, slots): &(&Uuid, &Slots)| {
        let known = remembered.get(*device).map_or(0, |known| known.value);
        slots.lineage().leapt_to > known
    };
    match (all.len(), foreign.is_empty()) {
        (0 | 1, true) => Histories::One,
        (1, false) if is_server && 2 * found.iter().filter(has_leapt).count() > found.len() => {
            Histories::Outdated
        }
        (1, false) if own.is_empty() => Histories::Replaced,
        (_, false) if groups(own.into_iter()).len() == 1 => {
            Histories::Foreign(foreign.into_iter().map(|(device, _)| *device).collect())
        }
        _ => Histories::Undecided(all),
    }
}

/// Sorts devices into groups in which none contradicts another. A device that fits several groups is in the first.
fn groups<'a>(found: impl Iterator<Item = (&'a Uuid, &'a Slots)>) -> Vec<Vec<Uuid>> {
    let mut groups: Vec<Vec<(Uuid, &Slots)>> = Vec::new();
    for (device, slots) in found {
        let mut fitting = groups.iter_mut();
        match fitting.find(|group| group.iter().all(|(_, other)| slots.agrees_with(other))) {
            Some(group) => group.push((*device, slots)),
            None => groups.push(vec![(*device, slots)]),
        }
    }
    let devices = |group: Vec<(Uuid, &Slots)>| group.iter().map(|(device, _)| *device).collect();
    groups.into_iter().map(devices).collect()
}

/// What a [`Follower`] has learned from one read of the devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learned {
    /// At most higher values. They are not worth a write to the state directory.
    Values,
    /// Another opening has written a counter, or a counter has leapt.
    Opening,
    /// The history that it remembered is not the one that is being served, and was replaced.
    History,
}

/// The counters as a standby remembers them.
///
/// It learns only from devices on which the heartbeat advances. The active server checks a device before each heartbeat, so
/// these devices have the history that is being served.
#[derive(Debug, Default)]
pub struct Follower {
    counters: Counters,
    marks: BTreeMap<Uuid, ServingMark>,
}

impl Follower {
    /// Starts with the counters that this server saved when it was active.
    pub fn new(counters: Counters) -> Self {
        Follower {
            counters,
            marks: BTreeMap::new(),
        }
    }

    /// What it remembers.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Takes the counters of the devices, each with the mark that was read after it.
    pub fn observe(&mut self, mut read: Vec<(Slots, ServingMark)>) -> Learned {
        read.retain(|(slots, mark)| {
            let before = self.marks.insert(slots.device, mark.clone());
            before.is_some_and(|before| {
                let is_same = (&before.server, before.opening) == (&mark.server, mark.opening);
                is_same && mark.serving && before.counter < mark.counter
            })
        });
        let contradicts = |(slots, _): &(Slots, ServingMark)| slots.contradicts(&self.counters);
        let is_replaced = !read.is_empty() && read.iter().all(contradicts);
        if is_replaced {
            self.counters.clear();
        }
        let before = self.counters.clone();
        for (slots, _) in read {
            if !slots.contradicts(&self.counters) {
                merge(&mut self.counters, slots.recorded);
            }
        }
        let is_known = |(device, now): (&Uuid, &Lineage)| {
            let before = before.get(device);
            before.is_some_and(|was| was.spans == now.spans && was.leapt_to == now.leapt_to)
        };
        match (is_replaced, self.counters.iter().all(is_known)) {
            (true, _) => Learned::History,
            (false, false) => Learned::Opening,
            (false, true) => Learned::Values,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mark::Server;

    const DEVICES: [Uuid; 3] = [Uuid::from_u128(1), Uuid::from_u128(2), Uuid::from_u128(3)];
    const BEFORE: &[u64] = &[1];
    const OURS: &[u64] = &[1, 2];
    const THEIRS: &[u64] = &[1, 3, 3];

    fn lineage(writers: &[u64]) -> Lineage {
        let values = writers.iter().zip(1..);
        values.fold(Lineage::default(), |lineage, (opening, value)| {
            lineage.then(*opening, value)
        })
    }

    fn counters(writers: &[u64]) -> Counters {
        DEVICES.map(|device| (device, lineage(writers))).into()
    }

    fn slots(device: Uuid, writers: &[u64]) -> Slots {
        Slots {
            device,
            slots: [Some(lineage(writers)), None],
            recorded: counters(writers),
        }
    }

    fn found(of: [&[u64]; 3]) -> BTreeMap<Uuid, Slots> {
        let each = DEVICES.into_iter().zip(of);
        each.map(|(device, of)| (device, slots(device, of)))
            .collect()
    }

    #[test]
    fn only_the_counters_of_the_server_decide_between_two_histories() {
        let [a, b, c] = DEVICES;
        let undecided = Histories::Undecided(vec![vec![a], vec![b, c]]);
        for (remembered, of, expected) in [
            (OURS, [OURS, BEFORE, OURS], Histories::One),
            (BEFORE, [THEIRS, THEIRS, BEFORE], Histories::One),
            (OURS, [THEIRS, OURS, OURS], Histories::Foreign([a].into())),
            (
                OURS,
                [THEIRS, THEIRS, BEFORE],
                Histories::Foreign([a, b].into()),
            ),
            (OURS, [THEIRS, THEIRS, THEIRS], Histories::Replaced),
            (BEFORE, [THEIRS, OURS, OURS], undecided.clone()),
            (&[1, 4], [THEIRS, OURS, OURS], undecided),
        ] {
            for is_server in [false, true] {
                let judged = histories(&counters(remembered), &found(of), is_server);
                assert_eq!(judged, expected, "{remembered:?}, {of:?}");
            }
        }
    }

    #[test]
    fn a_standby_learns_only_where_the_heartbeat_advances() {
        let mark = |opening, counter| ServingMark {
            server: Server {
                computer: "stor1".into(),
                boot: Uuid::nil(),
                daemon: Uuid::nil(),
            },
            pool: Uuid::nil(),
            opening,
            counter,
            serving: true,
            key: 1,
            heir: 0,
            notice: 0,
        };
        let mut follower = Follower::new(counters(BEFORE));
        for (of, mark, learned, remembered) in [
            (OURS, mark(1, 1), Learned::Values, BEFORE),
            (OURS, mark(1, 2), Learned::Opening, OURS),
            (THEIRS, mark(2, 9), Learned::Values, OURS),
            (THEIRS, mark(2, 9), Learned::Values, OURS),
            (THEIRS, mark(2, 10), Learned::History, THEIRS),
            (&[1, 3, 3, 3], mark(2, 11), Learned::Values, &[1, 3, 3, 3]),
        ] {
            let read = vec![(slots(DEVICES[0], of), mark)];
            assert_eq!(follower.observe(read), learned);
            assert_eq!(*follower.counters(), counters(remembered));
        }
    }
}
