//! Stores the snapshot schedules in three documents of the pool.
//!
//! The first document has the schedules for named volumes and domains. An older version rewrites it after each snapshot, and
//! drops the fields that it does not know. So the calendars (time of day, time zone and months) are in a second document, which
//! an older version does not touch. While an older version is active, it ignores the calendar and uses only the length of the
//! period. An older version cannot parse schedules that select volumes by prefix or label, so those are in a third document.

use std::num::NonZeroU32;

use api::failure::Failure;
use api::model::Calendar;
use disks::disk::Disk;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use volume_manager::config::DocumentKind;
use volume_manager::{Feature, Pool};

use super::rules::{Schedules, Stored};
use crate::explain::explain;

/// The kind and the name of one of the three documents. All three have the kind `schedules`.
type Document<T> = (DocumentKind<T>, &'static str);
const SCHEDULES: Document<Schedules> = (
    DocumentKind::new("schedules").removed_when(Schedules::is_empty),
    "schedules",
);
const MATCHING: Document<Schedules> = (SCHEDULES.0, "matching");
const CALENDARS: Document<Vec<Entry>> = (
    DocumentKind::new("schedules").removed_when(Vec::is_empty),
    "calendars",
);

/// The stored calendar of a schedule. `created` and `every_s` must still match the schedule. Otherwise a server with an older
/// version has replaced the schedule or changed its period, and the calendar no longer applies.
#[derive(Clone, Serialize, Deserialize)]
struct Entry {
    schedule: String,
    created: Timestamp,
    every_s: NonZeroU32,
    calendar: Calendar,
}

impl Entry {
    fn is_for(&self, stored: &Stored) -> bool {
        (self.created, self.every_s) == (stored.created, stored.every_s)
    }
}

async fn read<T: Serialize + DeserializeOwned + Default>(
    pool: &Pool<Disk>,
    (kind, name): Document<T>,
) -> Result<T, Failure> {
    let content = pool.documents_of(kind).load(name).await;
    content
        .map(Option::unwrap_or_default)
        .map_err(|error| Failure::failed(format!("the pool's schedules cannot be read: {error}")))
}

async fn write<T: Serialize + DeserializeOwned>(
    pool: &Pool<Disk>,
    (kind, name): Document<T>,
    content: &T,
) -> Result<(), Failure> {
    let documents = pool.documents_of(kind);
    let written = block::join::boxed(documents.store(name, content)).await;
    written.map_err(|error| explain(&error))
}

pub(super) async fn load(pool: &Pool<Disk>) -> Result<Schedules, Failure> {
    let mut schedules: Schedules = read(pool, MATCHING).await?;
    schedules.extend(read(pool, SCHEDULES).await?);
    for entry in read(pool, CALENDARS).await? {
        if let Some(stored) = schedules
            .get_mut(&entry.schedule)
            .filter(|it| entry.is_for(it))
        {
            stored.calendar = Some(entry.calendar);
        }
    }
    Ok(schedules)
}

/// Stores the schedules in several commits. Their order ensures that every stored schedule has its calendar, even after a crash
/// between two commits.
pub(super) async fn save(pool: &Pool<Disk>, schedules: &Schedules) -> Result<(), Failure> {
    let entry = |(name, stored): (&String, &Stored)| {
        Some(Entry {
            schedule: name.clone(),
            created: stored.created,
            every_s: stored.every_s,
            calendar: stored.calendar.clone()?,
        })
    };
    let new: Vec<Entry> = schedules.iter().filter_map(entry).collect();
    let mut both: Vec<Entry> = read(pool, CALENDARS).await?;
    both.retain(|old| {
        !schedules
            .get(&old.schedule)
            .is_some_and(|it| old.is_for(it))
    });
    both.extend(new.iter().cloned());
    write(pool, CALENDARS, &both).await?;
    let all = schedules.clone().into_iter();
    let (matching, others) = all.partition(|(_, it)| it.of.matching().is_some());
    write(pool, MATCHING, &matching).await?;
    let needed = pool.set_needed(Feature::MatchingSchedules, !Schedules::is_empty(&matching));
    block::join::boxed(needed)
        .await
        .map_err(|error| explain(&error))?;
    write(pool, SCHEDULES, &others).await?;
    write(pool, CALENDARS, &new).await
}
