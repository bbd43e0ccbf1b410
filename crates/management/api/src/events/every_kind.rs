//! Every kind of event as it stands in the log (`kinds.jsonl`): what was written once is read for ever, and reads the same.

use std::collections::BTreeSet;

use super::{EXAMPLES as LINES, LogEntry};

fn entries() -> Vec<LogEntry> {
    let read = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    LINES.lines().map(read).collect()
}

#[test]
fn every_event_is_written_again_as_it_was_read() {
    for (line, entry) in LINES.lines().zip(entries()) {
        assert_eq!(serde_json::to_string(&entry).unwrap(), line);
    }
}

#[test]
fn a_kind_of_a_newer_version_is_no_event() {
    let unknown = LINES.replace(r#""event":""#, r#""event":"new-"#);
    let read = |line| serde_json::from_str::<LogEntry>(line);
    assert!(unknown.lines().all(|line| read(line).is_err()));
}

/// A client of 00fb285 gives up at a kind that it does not know, so `Event::revision` must list each new one.
#[test]
fn older_clients_get_only_the_kinds_that_they_know() {
    let sent = entries()
        .into_iter()
        .filter(|entry| !entry.event.needs_all_jobs());
    let kind = |entry| {
        serde_json::to_value(entry).unwrap()["event"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let sent: BTreeSet<String> = sent.map(kind).collect();
    let known: BTreeSet<String> = include_str!("released_kinds.txt")
        .lines()
        .map(str::to_owned)
        .collect();
    assert_eq!(
        Vec::from_iter(sent.symmetric_difference(&known)),
        [] as [&String; 0]
    );
}

#[test]
fn every_event_in_words() {
    let lines: Vec<String> = entries().iter().map(ToString::to_string).collect();
    insta::assert_snapshot!(lines.join("\n"));
}

#[test]
fn events_that_are_durable_at_once() {
    let durable: BTreeSet<String> = entries()
        .iter()
        .filter(|entry| entry.event.is_fencing())
        .map(|entry| {
            let fields = serde_json::to_value(entry).unwrap();
            fields["event"].as_str().unwrap().to_owned()
        })
        .collect();
    let durable: Vec<String> = durable.into_iter().collect();
    insta::assert_snapshot!(durable.join("\n"));
}

#[test]
fn clients_of_0_2_0_get_only_the_kinds_that_they_know() {
    let known = concat!(
        include_str!("released_kinds.txt"),
        include_str!("released_kinds_0_2.txt")
    );
    for entry in entries() {
        let kind = &serde_json::to_value(&entry).unwrap()["event"];
        assert_eq!(
            entry.event.revision() == 0,
            known.lines().any(|it| kind == it),
            "{kind}"
        );
    }
}
