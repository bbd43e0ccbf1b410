//! What a search finds, and how much it reads.

use std::io;
use std::path::Path;

use api::events::filter::{Filter, Selection};
use api::events::{Event, LogEntry, SessionEvent};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::reader::Reader;
use crate::writer::{LogFile, rotated_path};
use crate::{Limits, Query, index};

const LIMITS: Limits = Limits {
    file_bytes: 512 << 10,
    rotated_files: 8,
};

fn party(initiator: &str) -> Value {
    json!({"initiator": format!("iqn.2026-11.com.example:{initiator}"), "isid": "0x00023d000001", "target_port": 1, "address": "10.0.0.7:40000"})
}

pub(super) fn login(initiator: &str) -> Event {
    let fields = json!({"event": "session-started", "session": 1, "party": party(initiator), "portal": "10.0.0.1:3260"});
    serde_json::from_value(fields).unwrap()
}

pub(super) fn fence(volume: &str, initiator: &str) -> Event {
    let fields = json!({"event": "fenced", "volume": volume, "party": party(initiator), "aborted": true, "by": null});
    serde_json::from_value(fields).unwrap()
}

fn at(second: u64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second.cast_signed()).unwrap()
}

/// `words` is a list such as `last=3 kind=fenced`.
fn query(words: &str) -> Query {
    let mut query = Query::default();
    for (name, value) in words.split(' ').filter_map(|word| word.split_once('=')) {
        let Selection {
            after,
            last,
            filter,
        } = &mut query.selection;
        match name {
            "since" => query.since = Some(at(value.parse().unwrap())),
            "after" => *after = Some(value.parse().unwrap()),
            "last" => *last = Some(value.parse().unwrap()),
            "kind" => filter.kinds.push(value.to_owned()),
            "volume" => filter.volumes.push(value.to_owned()),
            "initiator" => filter.initiators.push(value.to_owned()),
            _ => panic!("{name}"),
        }
    }
    query
}

fn find(directory: &Path, words: &str) -> Vec<u64> {
    super::all(&mut Reader::of(directory, 8, query(words)))
}

/// The bytes that this thread has read, as the kernel counts them.
fn bytes_read() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    let mut counts = text.lines().filter_map(|line| line.strip_prefix("rchar: "));
    counts.next().unwrap().parse().unwrap()
}

fn update_index(directory: &Path) {
    index::update(directory, 8, &|| false).unwrap();
}

#[test]
fn a_search_reads_what_its_answer_needs() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path();
    let mut log = LogFile::open(state, LIMITS);
    let usual = login("vm1");
    let event = |n| match n {
        3000 => fence("db", "vm2"),
        9000 => login("rare"),
        _ => usual.clone(),
    };
    log.append((1..=20_000).map(|n| (at(n), event(n)))).unwrap();
    assert!(rotated_path(state, 8).exists(), "more than 4 MiB");
    let check = |words: &str, expected: &[u64]| {
        let before = bytes_read();
        assert_eq!(find(state, words), expected, "{words}");
        let read = bytes_read() - before;
        assert!(read < 200 << 10, "{words}: {read} bytes were read");
    };
    // These need no index.
    check("last=3", &[19_998, 19_999, 20_000]);
    check("after=19998", &[19_999, 20_000]);
    update_index(state);
    check("since=19999", &[19_999, 20_000]);
    check("since=30000", &[]);
    check("last=10 kind=fenced", &[3000]);
    check("last=500 since=1 kind=fenced kind=member", &[3000]);
    check("after=3000 last=500 since=1 kind=fenced", &[]);
    check("volume=db", &[3000]);
    check("last=10 volume=other", &[]);
    check("last=10 initiator=RARE", &[9000]);
}

/// The answer to a query, by looking at every event.
fn expected(events: &[LogEntry], query: &Query) -> Vec<u64> {
    let Filter {
        volumes,
        initiators,
        kinds,
    } = &query.selection.filter;
    let fits = |wanted: &[String], is: &dyn Fn(&str) -> bool| {
        wanted.is_empty() || wanted.iter().any(|one| is(one))
    };
    let matches = events.iter().filter(|entry| {
        let (kind, volume, party) = match &entry.event {
            Event::Fenced { volume, party, .. } => ("fenced", volume.as_str(), party),
            Event::Session(SessionEvent::SessionStarted { party, .. }) => ("session", "", party),
            other => panic!("{other:?}"),
        };
        query.since.is_none_or(|since| entry.time >= since)
            && entry.sequence > query.selection.after.unwrap_or(0)
            && fits(kinds, &|one| one == kind)
            && fits(volumes, &|one| one == volume)
            && fits(initiators, &|one| {
                party.initiator.ends_with(&format!(":{one}"))
            })
    });
    let found: Vec<u64> = matches.map(|entry| entry.sequence).collect();
    let skipped = query
        .selection
        .last
        .map_or(0, |last| found.len().saturating_sub(last));
    found[skipped..].to_vec()
}

#[test]
fn the_answer_is_the_same_with_any_index_and_a_clock_that_is_set_back() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path();
    let limits = Limits {
        file_bytes: 100 << 10,
        ..LIMITS
    };
    let mut log = LogFile::open(state, limits);
    let events: Vec<LogEntry> = (1..=1200)
        .map(|n| LogEntry {
            copied_from: None,
            sequence: n,
            time: at(if (500..900).contains(&n) { n - 500 } else { n }),
            event: match n % 97 {
                0 => fence(&format!("v{}", n % 5), &format!("vm{}", n % 3)),
                _ => login(&format!("vm{}", n / 100)),
            },
        })
        .collect();
    let mut written = 0;
    let mut append = |count: usize| {
        let more = events[written..written + count].iter();
        log.append(more.map(|entry| (entry.time, entry.event.clone())))
            .unwrap();
        written += count;
        &events[..written]
    };
    let check = |events: &[LogEntry], index: &str| {
        for words in [
            "last=0",
            "last=200",
            "after=431 last=5",
            "after=1190",
            "since=450 kind=session initiator=vm4",
            "since=490 last=320",
            "kind=fenced",
            "kind=fenced last=2 since=700",
            "volume=v1 volume=v2",
            "initiator=vm2 last=110",
            "initiator=vm7 after=750",
            "initiator=nobody",
        ] {
            assert_eq!(
                find(state, words),
                expected(events, &query(words)),
                "{words}, {index}"
            );
        }
    };
    check(append(700), "no index");
    update_index(state);
    let events = append(500);
    check(events, "an index of the first part");
    update_index(state);
    check(events, "a full index");
    for file in std::fs::read_dir(state.join("events/index")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        // Parts of the summaries are lost, as after a power cut.
        bytes.chunks_mut(512).for_each(|pair| pair[8..120].fill(0));
        std::fs::write(path, bytes).unwrap();
    }
    check(events, "a damaged index");
}

const TINY: Limits = Limits {
    file_bytes: 8 << 10,
    rotated_files: 2,
};

fn flood(log: &mut LogFile, event: &Event) {
    log.append((0..400).map(|n| (at(n), event.clone())))
        .unwrap();
}

#[test]
fn routine_events_push_out_no_change_and_changes_push_out_no_fence() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path();
    let mut log = LogFile::open(state, TINY);
    log.append([(at(0), fence("db", "vm2")), super::stopped("once")])
        .unwrap();
    flood(&mut log, &login("vm1"));
    let all = find(state, "");
    assert!(
        all[..2] == [1, 2] && all[2] > 200 && all.is_sorted(),
        "{all:?}"
    );
    flood(&mut log, &super::stopped("again").1);
    let all = find(state, "");
    assert!(all[0] == 1 && all[1] > 402, "{all:?}");
    assert_eq!(find(state, "volume=db last=1"), [1]);
}

#[test]
fn fences_that_an_older_version_wrote_are_kept_too() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path();
    let events = [login("vm1"), fence("db", "vm2"), login("vm1")];
    let mut log = LogFile::open(state, TINY);
    log.append(events.map(|event| (at(0), event))).unwrap();
    std::fs::remove_dir_all(state.join("events")).unwrap();
    for _ in 0..2 {
        log = LogFile::open(state, TINY);
        log.catch_up().unwrap();
    }
    let kept = std::fs::read_to_string(state.join("events/fences.jsonl")).unwrap();
    assert_eq!(kept.lines().count(), 1, "it is copied once");
    flood(&mut log, &login("vm1"));
    assert_eq!(find(state, "kind=fenced"), [2]);
}

#[test]
fn a_follower_gets_the_last_events_and_then_all_new_ones() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = LogFile::open(directory.path(), TINY);
    let mut reader = Reader::of(directory.path(), 2, query("last=1 kind=fenced"));
    for expected in [&[3][..], &[4, 6]] {
        let events = [fence("a", "vm1"), login("vm1"), fence("b", "vm1")];
        log.append(events.map(|event| (at(0), event))).unwrap();
        assert_eq!(super::all(&mut reader), expected);
    }
    let nothing = reader.poll(|_| Err(io::Error::other("an event is given twice")));
    nothing.unwrap();
}

#[test]
fn a_volume_is_followed_through_its_renames() {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path();
    let event = |mut fields: Value| -> Event {
        fields["by"] = json!({"uid": 0, "pid": 1});
        serde_json::from_value(fields).unwrap()
    };
    let created = |name: &str| {
        event(json!({"event": "volume-created", "volume": name, "lun": 0, "size_bytes": 512}))
    };
    let deleted =
        |name: &str| event(json!({"event": "volume-deleted", "volume": name, "forced": false}));
    let renamed = |old: &str, new: &str| {
        event(json!({"event": "volume-renamed", "volume": old, "name": new}))
    };
    let events = [
        created("new"),            // 1
        deleted("new"),            // 2
        created("new"),            // 3
        fence("new", "vm1"),       // 4
        renamed("new", "test"),    // 5
        created("new"),            // 6
        renamed("test", "orders"), // 7
        fence("orders", "vm1"),    // 8
        fence("new", "vm1"),       // 9
    ];
    let mut log = LogFile::open(state, LIMITS);
    log.append(events.map(|event| (at(0), event))).unwrap();
    assert_eq!(find(state, "volume=orders"), [3, 4, 5, 7, 8]);
    assert_eq!(find(state, "volume=orders kind=fenced last=2"), [4, 8]);
    assert_eq!(find(state, "volume=orders after=4"), [5, 7, 8]);
    assert_eq!(find(state, "volume=new"), [1, 2, 6, 9]);
    assert_eq!(find(state, "volume=test"), [3, 4, 5, 7]);
}
