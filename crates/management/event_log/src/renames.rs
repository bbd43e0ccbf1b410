//! Follows volumes back through their renames. An event knows a volume only by the name that it had at the time.
//!
//! A name stands for the volume that had it last, with that volume's earlier names. It also stands for the volumes that were
//! deleted under it, because no other name leads to their events.

use std::io;
use std::ops::RangeInclusive;

use api::events::filter::{Key, keys_of};
use api::events::{Event, LogEntry};

use crate::Query;
use crate::search::Snapshot;

/// The names of some volumes, each with the sequence numbers for which it applies.
#[derive(Default)]
pub(super) struct Names(Vec<(String, RangeInclusive<u64>)>);

/// How a name has changed its owner.
enum Change {
    Created,
    RenamedFrom(String),
    RenamedAway,
    Deleted,
}

impl Names {
    /// The names of `volumes` in the events after the sequence number `after`.
    pub(super) fn of(log: &Snapshot, volumes: &[String], after: Option<u64>) -> io::Result<Self> {
        let mut names = Self::default();
        for name in volumes {
            // `None` while the name belongs to a volume that is known by another one now.
            let mut end = Some(u64::MAX);
            for (age, (sequence, change)) in changes(log, name, after)?.into_iter().enumerate() {
                match (change, end) {
                    (Change::RenamedAway, Some(last)) if age > 0 => {
                        names
                            .0
                            .push((name.clone(), sequence.saturating_add(1)..=last));
                        end = None;
                    }
                    (Change::RenamedFrom(old), Some(_)) => {
                        names.add_earlier(log, old, sequence, after)?
                    }
                    (Change::Deleted, None) => end = Some(sequence),
                    _ => {}
                }
            }
            names.0.extend(end.map(|last| (name.clone(), 0..=last)));
        }
        Ok(names)
    }

    /// Adds the name that a volume had until the event `end`, and its names before that.
    fn add_earlier(
        &mut self,
        log: &Snapshot,
        mut name: String,
        mut end: u64,
        after: Option<u64>,
    ) -> io::Result<()> {
        loop {
            let mut changes = changes(log, &name, after)?.into_iter();
            let (start, earlier) = match changes.find(|(sequence, _)| *sequence < end) {
                Some((sequence, Change::RenamedFrom(old))) => (sequence, Some(old)),
                Some((sequence, Change::Created)) => (sequence, None),
                Some((sequence, Change::RenamedAway | Change::Deleted)) => (sequence + 1, None),
                None => (0, None),
            };
            self.0.push((name, start..=end));
            let Some(earlier) = earlier else {
                return Ok(());
            };
            (name, end) = (earlier, start);
        }
    }

    /// All names, for the search in the index.
    pub(super) fn all(&self) -> Vec<String> {
        self.0.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Whether an event that was found by one of the names is about one of the volumes.
    pub(super) fn include(&self, entry: &LogEntry) -> bool {
        let applies = |range: &RangeInclusive<u64>| range.contains(&entry.sequence);
        let is_meant = |key: &Key| match key {
            Key::Volume(volume) => self
                .0
                .iter()
                .any(|(name, range)| name == volume && applies(range)),
            other => *other == Key::AllVolumes,
        };
        self.0.iter().all(|(_, range)| applies(range))
            || serde_json::to_value(&entry.event)
                .is_ok_and(|fields| keys_of(&fields).iter().any(is_meant))
    }
}

/// The changes of a name with their sequence numbers, newest first.
fn changes(log: &Snapshot, name: &str, after: Option<u64>) -> io::Result<Vec<(u64, Change)>> {
    let mut query = Query::default();
    query.selection.after = after;
    query.selection.filter.volumes = vec![name.to_owned()];
    query.selection.filter.kinds = ["volume-created", "volume-renamed", "volume-deleted"]
        .map(str::to_owned)
        .into();
    let mut changes = Vec::new();
    log.read(&query, |entry| {
        let change = match entry.event {
            Event::VolumeRenamed {
                volume, name: new, ..
            } if new == name => Change::RenamedFrom(volume),
            Event::VolumeRenamed { .. } => Change::RenamedAway,
            Event::VolumeDeleted { .. } => Change::Deleted,
            _ => Change::Created,
        };
        changes.push((entry.sequence, change));
        Ok::<(), io::Error>(())
    })?;
    changes.reverse();
    Ok(changes)
}
