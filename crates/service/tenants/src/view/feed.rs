//! The commands `overview` and `history` for a tenant. The overview is a feed of changes, which a client follows with a cursor. A
//! tenant's feed is filtered from the feed of the whole pool, and has its own cursors.

use api::commands;
use api::failure::{Code, Failure};
use api::model::{History, Overview, Summary};
use api::names::tenant;
use monitoring::feed::{Feed, Pace};

use super::View;
use super::answers::shorten;

/// How long a request for the overview waits while another request of the same tenant holds the feed.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct TenantFeed {
    feed: Feed,
    /// The position up to which this feed has read the provider's feed.
    cursor: Option<String>,
    summaries: Pace,
}

impl View<'_> {
    pub(super) fn overview(&self, cursor: Option<&str>) -> Result<Overview, Failure> {
        let uuid = self.tenants.get(self.name)?.uuid;
        let own = self.tenants.feeds.lock().entry(uuid).or_default().clone();
        let mut own = own.try_lock_for(PATIENCE).ok_or_else(|| {
            Failure::refused("the storage is slow to respond").with_code(Code::TryAgain)
        })?;
        let log =
            event_log::tenants::directory(self.tenants.parts.log.directory(), &uuid.to_string());
        let events = std::fs::metadata(event_log::writer::rotated_path(&log, 0))
            .map_or(0, |file| file.len());
        let mut all = self.ask(commands::Overview {
            cursor: own.cursor.clone(),
        })?;
        all.volumes
            .retain(|it| tenant::of(&it.name) == Some(self.name));
        for volume in &mut all.volumes {
            volume
                .domain
                .iter_mut()
                .chain([&mut volume.name])
                .for_each(shorten);
            volume.devices.clear();
        }
        // Keep only the removals of this tenant's objects, without the tenant's prefix. The key of a session does not name its
        // tenant, so keep all removed sessions. That reveals nothing: this feed ignores the removal of a session that it never
        // had.
        let removed = all
            .removed
            .iter()
            .filter_map(|key| match key.split_once('/')? {
                ("session", _) => Some(key.clone()),
                (kind, name) => (tenant::of(name) == Some(self.name))
                    .then(|| format!("{kind}/{}", tenant::split(name).1)),
            });
        let (removed, domains): (Vec<_>, _) = (removed.collect(), self.shown(all.domains)?);
        let news = cursor.is_none()
            || !all.volumes.is_empty()
            || !domains.is_empty()
            || removed.iter().any(|key| key.starts_with("volume/"));
        let summary = own.summaries.run(news, || self.summary()).transpose()?;
        let changes = Overview {
            summary,
            volumes: all.volumes,
            domains,
            sessions: self.shown(all.sessions)?,
            removed,
            ..Overview::default()
        };
        own.feed.apply(
            changes,
            if all.complete {
                &["volume/", "domain/", "session/"]
            } else {
                &[]
            },
        );
        own.cursor = Some(all.cursor);
        Ok(own.feed.since(cursor, events))
    }

    fn summary(&self) -> Result<Summary, Failure> {
        let (own, volumes) = (self.own_tenant()?, self.volumes()?);
        let combined_jobs = self.current_jobs()?;
        let mut more_jobs = combined_jobs.clone();
        let shown = Vec::from_iter(volumes.iter().filter_map(|it| Some(&it.job.as_ref()?.id)));
        more_jobs.retain(|job| !shown.contains(&&job.id));
        Ok(Summary {
            combined_jobs,
            more_jobs,
            health: self.health(&own, &volumes)?,
            pool: self.pool(own, &volumes)?,
            jobs: volumes
                .into_iter()
                .filter_map(|volume| volume.job)
                .collect(),
            devices: Vec::new(),
            servers: Vec::new(),
            computers: Vec::new(),
        })
    }

    pub(super) fn history(&self, wanted: commands::History) -> Result<History, Failure> {
        if wanted.device.is_some() {
            return Err(super::requests::only_provider("look at devices"));
        }
        let parts = &self.tenants.parts;
        let volumes = match wanted.volume {
            Some(name) => vec![
                parts
                    .pool
                    .own_volume(&self.full(&name)?)
                    .map_err(|error| disks::explain::explain(&error))?
                    .uuid(),
            ],
            None => parts
                .target
                .node(Some(self.name))
                .logical_units()
                .iter()
                .map(|unit| unit.volume().uuid())
                .collect(),
        };
        Ok(parts.history.of(Some(&volumes), wanted.recent))
    }
}
