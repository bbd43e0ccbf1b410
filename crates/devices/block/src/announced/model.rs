//! Explores every order of a few writes, with every lost, late and repeated message. The active server may die in each state,
//! so each state is checked: where the copies differ, a complete list must say so.

use std::collections::HashSet;

use super::*;

const VOLUME: u128 = 1;
/// Each write has a byte of its own.
const COUNT: usize = 3;

/// The traps that the rules avoid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The local copy is written before the answer.
    LocalWriteAtOnce,
    /// Without an answer, the local copy is written before the detach is committed.
    LocalWriteBeforeDetach,
    /// The standby gets the data before the announcement.
    DataOvertakes,
    /// A write counts as durable when the standby has it.
    DurableOnOneCopy,
    /// A list is called complete as soon as it has answered.
    CompleteAtOnce,
    /// The lists outlast their term.
    ListOfEarlierTerm,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Write {
    /// `None` if it began before the announcements did. It may arrive at any time, and several times.
    announcement: Option<Announcement>,
    /// The answer that is on its way.
    answer: Option<ListName>,
    may_write_locally: bool,
    /// Whether the local and the standby's copy have it durably.
    is_on: [bool; 2],
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct World {
    writes: Vec<Write>,
    is_announcing: bool,
    known: KnownList,
    lists: Lists,
    /// The standby has lost its lists once.
    has_had_gap: bool,
    /// Another term has begun, whose server announces nothing.
    is_later_term: bool,
}

impl World {
    fn begin_write(&mut self, bug: Option<Bug>) {
        let is_durable =
            |it: &Write| it.is_on[1] && (it.is_on[0] || bug == Some(Bug::DurableOnOneCopy));
        let number = self.writes.len() as u64;
        let oldest = self.writes.iter().take_while(|it| is_durable(it)).count() as u64;
        let announcement = self.is_announcing.then(|| Announcement {
            volume: VOLUME,
            run: 0,
            range: number..number + 1,
            number,
            oldest,
            complete: match bug {
                Some(Bug::CompleteAtOnce) => self.known.name,
                _ => self.known.complete_from(oldest),
            },
        });
        self.writes.push(Write {
            may_write_locally: announcement.is_none() || bug == Some(Bug::LocalWriteAtOnce),
            announcement,
            ..Write::default()
        });
    }

    /// The states that one step leads to. A message that is lost is one whose step never comes.
    fn successors(&self, bug: Option<Bug>) -> Vec<World> {
        let mut all = Vec::new();
        let mut step = |is_possible: bool, change: &dyn Fn(&mut World)| {
            if is_possible {
                let mut next = self.clone();
                change(&mut next);
                all.push(next);
            }
        };
        step(self.writes.len() < COUNT, &|it| it.begin_write(bug));
        step(!self.is_later_term, &|it| it.is_announcing = true);
        step(!self.has_had_gap, &|it| {
            it.has_had_gap = true;
            it.lists.by_volume.clear();
        });
        step(!self.is_later_term, &|it| {
            (it.is_later_term, it.is_announcing) = (true, false);
            if bug != Some(Bug::ListOfEarlierTerm) {
                it.lists.by_volume.clear();
            }
        });
        for (at, write) in self.writes.iter().enumerate() {
            // After the commit of a detach, the standby cannot take over. So those states need no check.
            let may_go_on = bug == Some(Bug::LocalWriteBeforeDetach);
            step(write.may_write_locally || may_go_on, &|it| {
                it.writes[at].is_on[0] = true;
            });
            let Some(announcement) = &write.announcement else {
                step(true, &|it| it.writes[at].is_on[1] = true);
                continue;
            };
            // The fence refuses the messages of an earlier term.
            if self.is_later_term {
                continue;
            }
            step(true, &|it| {
                it.writes[at].answer = Some(it.lists.announce(announcement));
                // A repeated announcement adds an equal entry, which must not make the states endless.
                let writes = &mut it.lists.by_volume.get_mut(&VOLUME).unwrap().writes;
                if writes.iter().filter(|it| it.0 == at as u64).count() > 1 {
                    writes.pop_back();
                }
            });
            step(
                write.answer.is_some() || bug == Some(Bug::DataOvertakes),
                &|it| {
                    it.writes[at].is_on[1] = true;
                },
            );
            if let Some(name) = write.answer {
                step(true, &|it| {
                    it.known.note_answer(name, || self.writes.len() as u64);
                    it.writes[at].may_write_locally = true;
                });
            }
        }
        all
    }
}

/// Returns whether some list has missed a difference, and whether some list has proven a write to be equal.
fn explore(bug: Option<Bug>) -> (bool, bool) {
    let (mut seen, mut open, mut has_proven) = (HashSet::new(), vec![World::default()], false);
    while let Some(world) = open.pop() {
        if let Some(listed) = world.lists.clone().take(VOLUME) {
            for (number, write) in (0..).zip(&world.writes) {
                match (listed.covers(&(number..number + 1)), write.is_on) {
                    (false, [true, false] | [false, true]) => return (true, has_proven),
                    (false, [true, true]) => has_proven = true,
                    _ => {}
                }
            }
        }
        let next = world.successors(bug).into_iter();
        open.extend(next.filter(|it| seen.insert(it.clone())));
    }
    (false, has_proven)
}

#[test]
fn a_complete_list_has_every_difference_whenever_the_active_server_dies() {
    assert_eq!(explore(None), (false, true));
}

#[test]
fn each_trap_loses_a_difference() {
    for bug in [
        Bug::LocalWriteAtOnce,
        Bug::LocalWriteBeforeDetach,
        Bug::DataOvertakes,
        Bug::DurableOnOneCopy,
        Bug::CompleteAtOnce,
        Bug::ListOfEarlierTerm,
    ] {
        assert!(explore(Some(bug)).0, "{bug:?}");
    }
}

#[test]
fn a_list_that_overflows_or_meets_another_run_begins_again() {
    for (count, run) in [(WRITES, 0), (1, 1)] {
        let (mut lists, mut write) = (Lists::default(), Announcement::default());
        write.complete = lists.announce(&write);
        (1..count).for_each(|_| _ = lists.announce(&write));
        assert_ne!(
            lists.announce(&Announcement {
                run,
                ..write.clone()
            }),
            write.complete
        );
        assert_eq!(lists.take(0), None);
    }
}
