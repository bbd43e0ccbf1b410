//! A pure function that decides from the headers of the replicas which content is current.
//!
//! **Why it is right.** A commit is acknowledged when a majority of the members has it. Before an opening writes, it *claims*
//! an epoch on a majority, above every claim that it has read. Its commits carry that epoch. So the opening with the higher of
//! two epochs has read every acknowledged commit of the lower. The greatest (epoch, sequence) among a majority of the replicas
//! therefore contains every acknowledged commit. It may contain one more, which was in flight at a crash; adopting and dropping
//! that commit are both correct. No crash can produce two contents under one number, or two writers in one epoch. Either is a
//! fork.

use uuid::Uuid;

use super::header::{Header, HeaderError};
use super::{ReplicaHealth, ReplicaInfo};

/// The result of reading the headers of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeaderRead {
    /// Its newest valid header.
    Valid(Box<Header>),
    /// No valid header, and why.
    Bad(HeaderError),
    /// The device did not answer.
    Unreadable(String),
}

/// The verdict on all replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreVerdict {
    /// The content of replica `best` is current.
    Current {
        /// Position of a replica that has it.
        best: usize,
        /// Positions of the members that do not have it and need a repair.
        repair: Vec<usize>,
        /// A majority of the members has it, and every member has a valid header, so no later opening can find a newer commit.
        /// Otherwise it must be committed again before it is served.
        settled: bool,
    },
    /// Too few replicas could be read to know what is current.
    LostQuorum {
        /// Members with a valid header.
        valid: usize,
        /// Members needed.
        need: usize,
        /// Members in all.
        of: usize,
    },
    /// Two replicas disagree in a way that no crash explains.
    Fork {
        /// Position of one.
        left: usize,
        /// Position of the other.
        right: usize,
    },
    /// The area holds another store.
    Foreign(Uuid),
    /// A version that this program does not know.
    Unsupported(u32),
    /// No replica has a valid header, at least one has a damaged one.
    Torn,
    /// Nothing was ever written.
    Empty,
}

/// Smallest majority of `members`.
pub fn majority(members: usize) -> usize {
    members / 2 + 1
}

/// The verdict if too few of a store's members have a valid header.
fn lost_quorum(valid: usize, of: usize) -> Option<StoreVerdict> {
    let need = majority(of);
    (valid < need).then_some(StoreVerdict::LostQuorum { valid, need, of })
}

/// Whether an open store with these members would open again on the devices that `is_there` accepts. A member that has missed a
/// write may have no valid header, so it does not count.
pub fn would_open(members: &[ReplicaInfo], is_there: impl Fn(Uuid) -> bool) -> bool {
    let current = members
        .iter()
        .filter(|it| it.health == ReplicaHealth::Current);
    let valid = current.filter(|it| it.device.is_some_and(&is_there));
    lost_quorum(valid.count(), members.len()).is_none()
}

/// Decides which content is current, from the headers of all reachable replicas.
pub fn verdict(reads: &[HeaderRead]) -> StoreVerdict {
    let valid: Vec<(usize, &Header)> = reads
        .iter()
        .enumerate()
        .filter_map(|(index, read)| match read {
            HeaderRead::Valid(header) => Some((index, header.as_ref())),
            _ => None,
        })
        .collect();
    let Some(&(best, newest)) = valid.iter().max_by_key(|(index, header)| {
        // Among equals, take the first. `max_by_key` alone would take the last.
        (
            header.content.epoch,
            header.content.sequence,
            std::cmp::Reverse(*index),
        )
    }) else {
        return nothing_valid(reads);
    };
    for (position, &(left, a)) in valid.iter().enumerate() {
        for &(right, b) in &valid[position + 1..] {
            let same_epoch = a.content.epoch == b.content.epoch;
            let same_number = same_epoch && a.content.sequence == b.content.sequence;
            if same_epoch && a.content.writer != b.content.writer
                || same_number && a.content != b.content
            {
                return StoreVerdict::Fork { left, right };
            }
        }
    }
    let members = &newest.content.members;
    let is_member = |header: &Header| members.contains(&header.replica);
    let votes = valid.iter().filter(|(_, header)| is_member(header)).count();
    if let Some(lost) = lost_quorum(votes, members.len()) {
        return lost;
    }
    let has_it = |header: &Header| is_member(header) && header.content == newest.content;
    let current = valid.iter().filter(|(_, header)| has_it(header)).count();
    let repair = reads
        .iter()
        .enumerate()
        .filter(|(_, read)| match read {
            HeaderRead::Valid(header) => is_member(header) && !has_it(header),
            HeaderRead::Bad(HeaderError::Empty | HeaderError::Torn) => true,
            HeaderRead::Bad(_) | HeaderRead::Unreadable(_) => false,
        })
        .map(|(index, _)| index)
        .collect();
    StoreVerdict::Current {
        best,
        repair,
        settled: current >= majority(members.len()) && votes == members.len(),
    }
}

fn nothing_valid(reads: &[HeaderRead]) -> StoreVerdict {
    if reads.is_empty() {
        // No replica was read, so the store is not known to be empty.
        return StoreVerdict::LostQuorum {
            valid: 0,
            need: 1,
            of: 0,
        };
    }
    let mut worst = StoreVerdict::Empty;
    for read in reads {
        match read {
            HeaderRead::Unreadable(_) => {
                return StoreVerdict::LostQuorum {
                    valid: 0,
                    need: majority(reads.len()),
                    of: reads.len(),
                };
            }
            HeaderRead::Bad(HeaderError::Foreign { uuid, .. }) => {
                worst = StoreVerdict::Foreign(*uuid);
            }
            HeaderRead::Bad(HeaderError::Unsupported { version })
                if worst == StoreVerdict::Empty =>
            {
                worst = StoreVerdict::Unsupported(*version);
            }
            HeaderRead::Bad(HeaderError::Torn | HeaderError::Invalid { .. })
                if worst == StoreVerdict::Empty =>
            {
                worst = StoreVerdict::Torn;
            }
            _ => {}
        }
    }
    worst
}

#[cfg(test)]
mod tests {
    use super::super::header::{Content, RECORD_BYTES};
    use super::*;

    /// A replica's state in the table: `EPOCH.SEQUENCE` with an optional other writer (`'`) or other content (`*`)
    /// and an optional member list (`/AB`; the row's default without), or one of the words.
    fn read(position: usize, text: &str, members: &str) -> HeaderRead {
        match text {
            "empty" => return HeaderRead::Bad(HeaderError::Empty),
            "torn" => return HeaderRead::Bad(HeaderError::Torn),
            "io" => return HeaderRead::Unreadable("input/output error".into()),
            "v2" => return HeaderRead::Bad(HeaderError::Unsupported { version: 2 }),
            "other" => {
                return HeaderRead::Bad(HeaderError::Foreign {
                    what: "store",
                    uuid: Uuid::from_u128(77),
                });
            }
            _ => {}
        }
        let (text, members) = text.split_once('/').unwrap_or((text, members));
        let numbers = text.trim_end_matches(['\'', '*']);
        let (epoch, sequence) = numbers.split_once('.').unwrap();
        let epoch = epoch.parse().unwrap();
        let id = |c: char| Uuid::from_u128(c as u128);
        HeaderRead::Valid(Box::new(Header {
            content: Content {
                epoch,
                sequence: sequence.parse().unwrap(),
                writer: Uuid::from_u128(
                    u128::from(epoch) + if text.ends_with('\'') { 1000 } else { 0 },
                ),
                members: members.chars().map(id).collect(),
                record: [u8::from(text.ends_with('*')); RECORD_BYTES],
                pages: Vec::new(),
            },
            claim: epoch,
            is_duplicated: true,
            replica: id((b'A' + position as u8) as char),
        }))
    }

    fn says(row: &str, members: &str) -> String {
        let reads: Vec<HeaderRead> = row
            .split_whitespace()
            .enumerate()
            .filter(|(_, text)| *text != "-")
            .map(|(position, text)| read(position, text, members))
            .collect();
        match verdict(&reads) {
            StoreVerdict::Current {
                best,
                repair,
                settled,
            } => format!(
                "{} {}{}",
                best,
                if settled { "settled" } else { "commit again" },
                repair
                    .iter()
                    .map(|index| format!(", repair {index}"))
                    .collect::<String>()
            ),
            StoreVerdict::LostQuorum { valid, need, of } => {
                format!("lost: {valid} of {of}, need {need}")
            }
            StoreVerdict::Fork { left, right } => format!("fork {left} {right}"),
            StoreVerdict::Foreign(_) => "foreign".into(),
            StoreVerdict::Unsupported(_) => "unsupported".into(),
            StoreVerdict::Torn => "torn".into(),
            StoreVerdict::Empty => "empty".into(),
        }
    }

    /// Each column is a replica, and `-` is a missing one. Positions in the verdict count only the replicas that are present.
    #[test]
    fn truth_table() {
        #[rustfmt::skip]
        let table = [
            // no replica is present
            ("A",   "-",                  "lost: 0 of 0, need 1"),
            // one replica
            ("A",   "1.5",                "0 settled"),
            ("A",   "empty",              "empty"),
            ("A",   "torn",               "torn"),
            ("A",   "other",              "foreign"),
            ("A",   "v2",                 "unsupported"),
            ("A",   "io",                 "lost: 0 of 1, need 1"),
            // three replicas, all there
            ("ABC", "1.5 1.5 1.5",        "0 settled"),
            ("ABC", "1.6 1.5 1.5",        "0 commit again, repair 1, repair 2"), // in flight at a crash
            ("ABC", "1.5 1.6 1.6",        "1 settled, repair 0"),                // A was away
            ("ABC", "1.5 1.6 2.6",        "2 commit again, repair 0, repair 1"),
            ("ABC", "1.9 2.6 2.6",        "1 settled, repair 0"),                // A never had a majority for 9
            ("ABC", "1.5 1.5 torn",       "0 commit again, repair 2"),           // C's content is unknown
            ("ABC", "1.5 1.5 empty",      "0 commit again, repair 2"),
            ("ABC", "1.5 1.5 other",      "0 commit again"),                     // never overwritten
            ("ABC", "1.5 1.5 v2",         "0 commit again"),                     // never overwritten
            ("ABC", "1.5 1.5 io",         "0 commit again"),                     // C may have 1.6: not after this
            // a minority is missing
            ("ABC", "1.5 1.5 -",          "0 commit again"),
            ("ABC", "1.6 1.5 -",          "0 commit again, repair 1"),
            ("ABC", "1.6 - 2.6",          "1 commit again, repair 0"),
            // a majority is missing
            ("ABC", "1.5 - -",            "lost: 1 of 3, need 2"),
            ("ABC", "1.5 torn torn",      "lost: 1 of 3, need 2"),
            ("ABC", "1.5 io other",       "lost: 1 of 3, need 2"),
            ("ABC", "torn torn empty",    "torn"),
            ("ABC", "torn io empty",      "lost: 0 of 3, need 2"),
            // two replicas need each other
            ("AB",  "1.5 1.5",            "0 settled"),
            ("AB",  "1.6 1.5",            "0 commit again, repair 1"),
            ("AB",  "1.5 -",              "lost: 1 of 2, need 2"),
            // two of five away, and the epochs of openings that died
            ("ABCDE", "1.5 1.5 1.5 - -",  "0 commit again"),
            ("ABCDE", "1.5 1.5 2.6 - -",  "2 commit again, repair 0, repair 1"),
            ("ABCDE", "3.7 1.5 2.6 - -",  "0 commit again, repair 1, repair 2"),
            ("ABCDE", "1.5 1.5 - - -",    "lost: 2 of 5, need 3"),
            ("ABCDE", "3.7 3.7 3.7 1.5 2.6", "0 settled, repair 3, repair 4"),
            // no crash explains these
            ("ABC", "1.5 1.5* 1.5",       "fork 0 1"),
            ("ABC", "1.5 1.4' 1.5",       "fork 0 1"),
            ("ABC", "1.5 1.5 1.6'",       "fork 0 2"),
            // members come and go, one at a time
            ("A",   "1.5 1.6/AB",         "1 commit again, repair 0"),           // adding B was in flight
            ("A",   "1.5 -",              "0 settled"),
            ("AB",  "1.6/A 1.5",          "0 settled"),                          // B was removed
            ("AB",  "- 1.5",              "lost: 1 of 2, need 2"),
            ("ABC", "1.6/AB 1.5 1.5",     "0 commit again, repair 1"),           // removing C was in flight
            ("ABC", "- 1.5 1.5",          "0 commit again"),
            ("ABC", "1.6/AB 1.6/AB 1.5",  "0 settled"),
            ("ABC", "1.6/AB - 1.5",       "lost: 1 of 2, need 2"),               // C does not count any more
            ("ABC", "1.6/AB 1.6/AB empty", "0 settled, repair 2"),               // a candidate, not a member
            ("ABC", "1.5/AB 1.6/ABC -",   "1 commit again, repair 0"),           // adding C was in flight
            ("ABC", "1.5/AB - 1.6/ABC",   "1 commit again, repair 0"),
            ("ABC", "- - 1.6/ABC",        "lost: 1 of 3, need 2"),
            ("ABCD", "- 2.6/BCD 2.6/BCD 1.6/ABCD", "0 settled, repair 2"),       // A was removed
            // an operator continued from a minority (`recover.rs`); the others cannot reach its epoch
            ("ABC", "90.6/A - -",         "0 settled"),
            ("ABC", "90.6/A 1.5 1.5",     "0 settled"),                          // they are back, and do not count
            ("ABC", "90.6/A 7.80 7.80",   "0 settled"),                          // nor what they did alone
            ("ABC", "- 7.80 7.80",        "0 commit again"),                     // they know nothing of it
            ("ABC", "90.6/A 90.6'/B -",   "fork 0 1"),                           // two did, each from another copy
            ("ABC", "90.6/A 90.9'/BC 90.9'/BC", "fork 0 1"),
            ("ABCDE", "90.6/AB 1.5 - - -", "0 commit again, repair 1"),          // a crash between its two headers
            ("ABCDE", "- 1.5 - - -",      "lost: 1 of 5, need 3"),
            ("ABCDE", "90.6/AB - 1.5 1.5 1.5", "lost: 1 of 2, need 2"),          // B is needed now, the old majority is not
            ("ABC", "90.7/AB 90.7/AB 1.5", "0 settled"),                         // B was taken in again
        ];
        for (members, row, expected) in table {
            assert_eq!(says(row, members), expected, "{members}: {row}");
        }
    }
}
