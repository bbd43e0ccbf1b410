//! The overview that the web UI polls every second. Its cost depends on what has changed, not on the number of volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::failure::{Code, Failure};
use api::model::{Fencing, Overview, ServerStatus, Summary};
use logical_unit::ChangedUnits;
use monitoring::feed::{Feed, Pace};
use monitoring::fencing;
use volume_manager::pool::ChangedVolumes;

use super::HealthOps;
use crate::lookup;
use crate::operations::Operations;

/// How long a request waits for another overview request, which may be blocked by a device.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a client's first request, such as `pool status`, waits for another overview request. This is longer than
/// [`PATIENCE`], because that client has nothing to show yet.
const FIRST_PATIENCE: Duration = Duration::from_secs(20);

/// How many volumes are described at once.
const BATCH: usize = 128;

/// The state from which overviews are answered. The first request creates it.
pub(super) struct Watched {
    feed: Feed,
    changed: (ChangedVolumes, ChangedUnits),
    /// The LUNs of the volumes whose description in `feed` has to be updated.
    due: BTreeSet<u16>,
    /// For each LUN, the volume name that was last put into `feed`. It is needed to remove the entry after a rename or deletion.
    names: BTreeMap<u16, String>,
    /// The volumes that had a problem or a job in the last summary.
    unwell: Vec<u16>,
    summaries: Pace,
}

api::handles! { Operations (self, operator, sink):
    Overview { cursor } => self.health.overview(cursor.as_deref()),
    VolumeFencing { name } => self.health.volume_fencing(&name),
}

impl HealthOps {
    fn volume_fencing(&self, name: &str) -> Result<Fencing, Failure> {
        let unit = self
            .target
            .logical_unit(lookup::volume(&self.pool, name)?.lun());
        Ok(unit
            .map(|unit| fencing::describe(&unit))
            .unwrap_or_default())
    }

    fn overview(&self, cursor: Option<&str>) -> Result<Overview, Failure> {
        let busy = || Failure::refused("the pool is slow to respond").with_code(Code::TryAgain);
        let patience = cursor.map_or(FIRST_PATIENCE, |_| PATIENCE);
        let mut watched = self.watched.try_lock_for(patience).ok_or_else(busy)?;
        let watched = watched.get_or_insert_with(|| Watched {
            feed: Feed::default(),
            changed: (self.pool.watch_volumes(), self.target.watch_units()),
            due: BTreeSet::new(),
            names: BTreeMap::new(),
            unwell: Vec::new(),
            summaries: Pace::default(),
        });
        let events = self.audit.log().written();
        let summary = watched
            .summaries
            .run(cursor.is_none(), || self.summary())
            .transpose()?;
        let summary = summary.map(|(summary, unwell)| {
            watched.due.extend(watched.unwell.iter().chain(&unwell));
            watched.unwell = unwell;
            summary
        });
        let changes = Overview {
            summary,
            domains: self.fence_domains.domain_list()?,
            sessions: self.access.sessions(),
            ..Overview::default()
        };
        watched.feed.apply(changes, &["domain/", "session/"]);
        self.describe_changed(watched)?;
        Ok(watched.feed.since(cursor, events))
    }

    /// Returns the summary of the pool, and the LUNs of the volumes that have a problem or a job.
    fn summary(&self) -> Result<(Summary, Vec<u16>), Failure> {
        let (health, facts) = self.health_and_facts()?;
        let pool = facts
            .pool
            .clone()
            .ok_or_else(|| Failure::refused(health.line.clone()).with_code(Code::TryAgain))?;
        let unwell = facts
            .volumes
            .iter()
            .filter_map(|it| Some(self.pool.volume_with(it.uuid.parse().ok()?)?.lun()));
        let summary = Summary {
            health,
            pool,
            devices: facts.devices.clone(),
            more_jobs: facts.more_jobs.clone(),
            combined_jobs: self.jobs.known_combined(),
            jobs: facts
                .volumes
                .iter()
                .filter_map(|volume| volume.job.clone())
                .collect(),
            servers: facts
                .servers
                .iter()
                .map(|server| ServerStatus {
                    seen_ms: None,
                    tried_ms: None,
                    ..server.clone()
                })
                .collect(),
            computers: facts.computers.clone(),
        };
        Ok((summary, unwell.collect()))
    }

    fn describe_changed(&self, watched: &mut Watched) -> Result<(), Failure> {
        watched.due.extend(
            watched
                .changed
                .0
                .take()
                .into_iter()
                .chain(watched.changed.1.take()),
        );
        let (mut changes, due) = (
            Overview::default(),
            Vec::from_iter(watched.due.iter().copied()),
        );
        let mut names = Vec::new();
        for luns in due.chunks(BATCH) {
            let volumes: Vec<_> = luns
                .iter()
                .filter_map(|lun| self.pool.volume_at(*lun))
                .collect();
            let view = if volumes.is_empty() {
                continue;
            } else {
                self.volumes.view(&volumes)?
            };
            for volume in volumes {
                let unit = self.target.logical_unit(volume.lun());
                let summary = fencing::summarize(
                    self.volumes.describe_volume(&volume, &view),
                    unit.as_ref().map(Arc::as_ref),
                );
                names.push((volume.lun(), summary.name.clone()));
                changes.volumes.push(summary);
            }
        }
        changes.removed = due
            .iter()
            .filter_map(|lun| watched.names.remove(lun))
            .map(|name| format!("volume/{name}"))
            .collect();
        watched.names.extend(names);
        watched.feed.apply(changes, &[]);
        watched.due.clear();
        Ok(())
    }
}
