//! The change feed of the web UI's overview. It stores each object with the version at which the object last changed. A reader is
//! sent only what is newer than its cursor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::model::{Domain, Overview, Session, Summary, VolumeSummary};
use uuid::Uuid;

/// How many removed objects are remembered. Beyond that, all cursors become invalid, and every reader gets the full state again.
const REMOVED_MAX: usize = 4096;

const SUMMARY: &str = "summary";

#[derive(Clone, Debug, PartialEq)]
enum Item {
    Summary(Box<Summary>),
    Volume(Box<VolumeSummary>),
    Domain(Box<Domain>),
    Session(Box<Session>),
}

/// The feed for one audience: the pool's operators, or one tenant. Its cursors reveal nothing about other feeds.
#[derive(Debug)]
pub struct Feed {
    id: Uuid,
    version: u64,
    /// Each object by key, with the version of its last change. `None` marks an object that was removed.
    items: BTreeMap<String, (u64, Option<Item>)>,
    by_version: BTreeMap<u64, String>,
    removed: usize,
}

impl Default for Feed {
    fn default() -> Self {
        Self {
            id: Uuid::new_v4(),
            version: 0,
            items: BTreeMap::new(),
            by_version: BTreeMap::new(),
            removed: 0,
        }
    }
}

impl Feed {
    fn put(&mut self, key: String, item: Option<Item>) {
        let old = self.items.get(&key);
        if old.and_then(|(_, old)| old.as_ref()) == item.as_ref() {
            return;
        }
        if let Some((version, old)) = old {
            self.by_version.remove(version);
            self.removed -= usize::from(old.is_none());
        }
        self.version += 1;
        self.removed += usize::from(item.is_none());
        self.by_version.insert(self.version, key.clone());
        self.items.insert(key, (self.version, item));
        if self.removed > REMOVED_MAX {
            self.items.retain(|_, (_, item)| item.is_some());
            self.by_version
                .retain(|_, key| self.items.contains_key(key));
            (self.id, self.removed) = (Uuid::new_v4(), 0);
        }
    }

    /// Stores the objects in `changes`. `whole` lists key prefixes, such as `volume/`, for which `changes` has all objects. Any
    /// other stored object with such a prefix is removed.
    pub fn apply(&mut self, changes: Overview, whole: &[&str]) {
        let volumes = changes
            .volumes
            .into_iter()
            .map(|it| (format!("volume/{}", it.name), Item::Volume(it.into())));
        let domains = changes
            .domains
            .into_iter()
            .map(|it| (format!("domain/{}", it.name), Item::Domain(it.into())));
        let sessions = changes
            .sessions
            .into_iter()
            .map(|it| (format!("session/{}", it.id), Item::Session(it.into())));
        let summary = changes
            .summary
            .map(|it| (SUMMARY.to_owned(), Item::Summary(it.into())));
        let new: BTreeMap<String, Item> = volumes
            .chain(domains)
            .chain(sessions)
            .chain(summary)
            .collect();
        let mut gone = BTreeSet::from_iter(changes.removed);
        for prefix in whole {
            let keys = self.items.range((*prefix).to_owned()..).map(|(key, _)| key);
            gone.extend(keys.take_while(|key| key.starts_with(prefix)).cloned());
        }
        for key in gone.into_iter().filter(|key| !new.contains_key(key)) {
            self.put(key, None);
        }
        for (key, item) in new {
            self.put(key, Some(item));
        }
    }

    /// The changes since `cursor`. Returns the full state if the cursor is missing or no longer valid.
    pub fn since(&self, cursor: Option<&str>, events: u64) -> Overview {
        let prefix = format!("{}.", self.id.simple());
        let seen = cursor
            .and_then(|cursor| cursor.strip_prefix(&prefix)?.parse::<u64>().ok())
            .filter(|seen| *seen <= self.version);
        let mut changes = Overview {
            cursor: format!("{prefix}{}", self.version),
            complete: seen.is_none(),
            events,
            ..Overview::default()
        };
        for key in self
            .by_version
            .range(seen.unwrap_or(0) + 1..)
            .map(|(_, key)| key)
        {
            match self.items[key].1.clone() {
                Some(Item::Summary(it)) => changes.summary = Some(*it),
                Some(Item::Volume(it)) => changes.volumes.push(*it),
                Some(Item::Domain(it)) => changes.domains.push(*it),
                Some(Item::Session(it)) => changes.sessions.push(*it),
                None if seen.is_some() => changes.removed.push(key.clone()),
                None => {}
            }
        }
        changes
    }
}

/// Limits how often periodic work runs: the longer a run takes, the longer the pause before the next one.
#[derive(Debug, Default)]
pub struct Pace(Option<Instant>);

impl Pace {
    /// The pause after a run is this many times as long as the run, so the work takes about 0.5% of the time at most.
    const SHARE: u32 = 200;
    /// The longest pause.
    const REST_MAX: Duration = Duration::from_secs(10);
    /// This much of each run's duration is not counted. So work that takes less time causes no pause, and runs at every call.
    const CHEAP: Duration = Duration::from_millis(5);

    /// Runs `work` if the pause after its previous run is over, or if `news` forces a run. Returns `None` if it did not run.
    pub fn run<T>(&mut self, news: bool, work: impl FnOnce() -> T) -> Option<T> {
        let begun = Instant::now();
        (news || self.0.is_none_or(|due| due <= begun)).then(|| {
            let result = work();
            self.0 = Some(
                Instant::now()
                    + (begun.elapsed().saturating_sub(Self::CHEAP) * Self::SHARE)
                        .min(Self::REST_MAX),
            );
            result
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn change(number: u16, size: Option<u64>) -> Overview {
        let volume = |size| {
            serde_json::from_value(serde_json::json!({
                "name": number.to_string(), "lun": 0, "size_bytes": size, "health": "good", "mirrors": 1, "devices": [],
                "snapshots": 0, "users": 0, "registered": 0,
            })).unwrap()
        };
        Overview {
            volumes: size.map(volume).into_iter().collect(),
            removed: size
                .is_none()
                .then(|| format!("volume/{number}"))
                .into_iter()
                .collect(),
            ..Overview::default()
        }
    }

    proptest! {
        #[test]
        fn a_reader_has_the_truth_and_is_sent_only_what_was_touched(
            steps in prop::collection::vec((0..6u16, prop::option::of(0..3u64), any::<bool>()), 0..60),
        ) {
            let (mut feed, mut cursor) = (Feed::default(), None);
            let (mut truth, mut copy, mut touched) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
            for (number, size, reads) in steps {
                feed.apply(change(number, size), &[]);
                let key = format!("volume/{number}");
                let before = match size {
                    Some(size) => truth.insert(key.clone(), size),
                    None => truth.remove(&key),
                };
                touched.extend((before != size).then_some(key));
                if reads {
                    let told = feed.since(cursor.as_deref(), 0);
                    prop_assert_eq!(told.complete, cursor.is_none());
                    prop_assert!(told.volumes.len() + told.removed.len() <= touched.len());
                    copy.retain(|key, _| !told.removed.contains(key));
                    copy.extend(told.volumes.iter().map(|it| (format!("volume/{}", it.name), it.size_bytes)));
                    prop_assert_eq!(&copy, &truth);
                    (cursor, touched) = (Some(told.cursor), BTreeSet::new());
                }
            }
        }
    }

    #[test]
    fn removals_are_bounded_and_a_reader_that_missed_them_starts_again() {
        let mut feed = Feed::default();
        let cursor = feed.since(None, 0).cursor;
        for number in 0..5000 {
            // Every hundredth change removes all other volumes.
            let whole = (number % 100 == 99).then_some("volume/");
            feed.apply(change(number, Some(1)), whole.as_slice());
        }
        assert!(feed.items.len() < 1000 && feed.by_version.len() == feed.items.len());
        for cursor in [&*cursor, "", "x.1", &Feed::default().since(None, 0).cursor] {
            let told = feed.since(Some(cursor), 0);
            assert_eq!(
                (told.complete, told.volumes.len(), told.removed.len()),
                (true, 1, 0)
            );
        }
    }
}
