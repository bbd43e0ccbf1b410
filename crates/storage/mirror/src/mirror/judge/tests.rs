//! The judge's cases as a table.
//!
//! | column | content |
//! | --- | --- |
//! | copies | One word for each plex. A letter is a content, and `M` is the mark of a lost block. `?` has a bad sector, and `~` has not answered. `(a)` is stale, `=a` shares its place with an earlier plex, and `a!` is believed by the operator |
//! | stored | The content whose checksum is in the table. `-` is none, and `M` is the entry of a marked block |
//! | binding | `all` if the stored checksum is certain. Otherwise what this server remembers, such as `0:b` for content `b` on plex 0 |
//! | result | The content that wins, and the rule |
//! | at fault | The plexes whose disks are blamed |

use super::*;
use crate::damage::fill_with_marks;

const CASES: &str = "
    case                                          | copies  | stored | binding | result             | at fault
    all is well                                   | a a     | a      | all     | a Checksum         |
    one copy has rotted                           | x a     | a      | all     | a Checksum         | 0
    a checksum beats a majority                   | x x a   | a      | all     | a Checksum         | 0 1
    a checksum beats the operator                 | x! a    | a      | all     | a Checksum         | 0
    a stale copy has the only intact block        | x (a)   | a      | all     | a Checksum         | 0
    a stale copy replaces an unreadable one       | ? (a)   | a      | all     | a Checksum         |
    a stale copy has missed the write             | ? (a)   | b      | all     | damaged            |
    one copy has a bad sector                     | ? a     | a      | all     | a Checksum         |
    every copy has a bad sector                   | ? ?     | a      | all     | damaged            |
    a bad sector, and rot                         | ? x     | a      | all     | damaged            | 1
    a bad sector, and a copy does not answer      | ? ~     | a      | all     | unreadable         |
    no copy answers                               | ~ ~     | a      | all     | unreadable         |
    no checksum, and one copy has a bad sector    | ? a     | -      | all     | a Majority         |
    no checksum, and only a stale copy is read    | ? (a)   | -      | all     | damaged            |
    a crash, and every copy has a bad sector      | ? ?     | a      |         | damaged            |
    every copy has rotted                         | x y     | a      | all     | damaged            | 0 1
    the copies agree on damage                    | x x     | a      | all     | damaged            | 0 1
    the operator accepts damage                   | x y!    | a      | all     | y Operator damaged | 0 1
    a marked block                                | M M     | M      | all     | damaged            |
    no checksum, and a majority                   | x a a   | -      | all     | a Majority         |
    no checksum, and the operator decides         | b! a a  | -      | all     | b Operator         |
    no checksum, and two copies differ            | a b     | -      | all     | a First            |
    one place has one vote                        | a b =b  | -      | all     | a First            |
    stale copies have no vote                     | a (b) (b) | -    | all     | a Majority         |
    a crash, and one disk has lost the write      | a b b   | a      |         | b Majority         |
    a crash, and the first disk has rotted        | x b b   | a      |         | b Majority         |
    a crash, and a write has reached one of three | b a a   | a      |         | a Majority         |
    a crash, and a write has reached one of two   | b a     | a      |         | a OldChecksum      |
    a crash, and the third copy is unreadable     | b a ?   | a      |         | a OldChecksum      |
    a crash, and nothing decides                  | c b     | a      |         | c First            |
    a crash, and a stale copy has the old data    | b (a)   | a      |         | b Majority         |
    a crash, and a mark                           | M M     | M      |         | M Majority damaged |
    a crash, and a write has replaced a mark      | b b     | M      |         | b Majority         |
    the standby has the last write                | a b     | a      | 1:b     | b Checksum         |
    the standby has not seen the last write       | b a     | a      | 1:a     | a Checksum         |
    the standby has lost the last write           | a       | a      | 0:b     | damaged            | 0
    and the other server returns with it          | a (b)   | a      | 0:b     | b Checksum         | 0
    the standby cannot read its copy              | c ?     | a      | 1:b     | c Majority         |
    a write has reached one of its two disks      | b a     | a      | 0:b 1:a | b Checksum         |
    and that disk has damaged it                  | x a     | a      | 0:b 1:a | a Checksum         | 0
";

fn content(word: &str) -> Option<Vec<u8>> {
    let letter = word.bytes().find(u8::is_ascii_alphabetic)?;
    let mut block = vec![letter; 4096];
    if letter == b'M' {
        fill_with_marks(&mut block);
    }
    Some(block)
}

fn sum(word: &str) -> Sum {
    match content(word) {
        _ if word == "M" => Sum::DAMAGED,
        Some(block) => Sum::of(&block),
        None => Sum::MISSING,
    }
}

#[test]
fn each_case_has_the_verdict_of_the_table() {
    for line in CASES.trim().lines().skip(1) {
        let [case, copies, stored, binding, result, at_fault] =
            Vec::from_iter(line.split('|').map(str::trim))[..]
        else {
            panic!("{line}");
        };
        let words = Vec::from_iter(copies.split(' '));
        let contents = Vec::from_iter(words.iter().map(|word| content(word)));
        let versions = Vec::from_iter(words.iter().enumerate().filter_map(|(plex, word)| {
            let standing = match &word[..1] {
                "(" => Standing::Stale,
                "=" => Standing::Shared,
                _ => Standing::Valid,
            };
            Some(Version {
                plex,
                standing,
                data: contents[plex].as_ref()?,
            })
        }));
        let binding = binding
            .split_whitespace()
            .map(|word| match word.split_once(':') {
                Some((plex, letter)) => (sum(letter), Plexes::only(plex.parse().unwrap())),
                None => (sum(stored), (0..words.len()).collect()),
            });
        let evidence = Evidence {
            stored: sum(stored),
            binding: binding.collect(),
        };
        let with = |word| (0..words.len()).filter(|it| words[*it] == word).collect();
        let unread = Unread {
            bad_sector: with("?"),
            unanswered: with("~"),
        };
        let verdict = judge(
            &versions,
            unread,
            &evidence,
            words.iter().position(|it| it.ends_with('!')),
        );
        let winner = verdict.winner.map(|(plex, proof)| {
            format!(
                "{} {proof:?}",
                words[plex].trim_matches(['(', ')', '=', '!'])
            )
        });
        let found = match (winner, verdict.is_damaged) {
            (Some(winner), true) => winner + " damaged",
            (Some(winner), false) => winner,
            (None, true) => "damaged".into(),
            (None, false) => "unreadable".into(),
        };
        let blamed = Vec::from_iter(verdict.at_fault.iter().map(|it| it.to_string())).join(" ");
        assert_eq!((&*found, &*blamed), (result, at_fault), "{case}");
    }
}
