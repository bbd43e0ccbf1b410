//! Status, health, space, load, metrics and events of a tenant. They are made from the tenant's own objects alone.

use std::time::{Duration, Instant};

use api::commands;
use api::failure::Failure;
use api::health::{Health, Level, Problem};
use api::model::{
    Load, Pool, PoolState, Quorum, SpaceLevel, Status, StatusWrites, Tenant, Volume, VolumeHealth,
    Writes,
};
use api::names::tenant;
use api::protocol::{MetricsDetail, MetricsFormat, Sink};
use jiff::Timestamp;
use monitoring::health::Facts;
use monitoring::metrics::Metrics;
use monitoring::usage::{Sample, VolumeUsage};

use super::View;

impl View<'_> {
    pub(super) fn volumes(&self) -> Result<Vec<Volume>, Failure> {
        self.seen(commands::VolumeList {
            tenant: Some(self.name.to_owned()),
            ..Default::default()
        })
    }

    pub(super) fn status(&self) -> Result<Status, Failure> {
        let (all, own, volumes) = (
            self.ask(commands::Status {})?,
            self.own_tenant()?,
            self.volumes()?,
        );
        let durable = volumes
            .iter()
            .filter(|volume| volume.writes == Writes::Durable)
            .count();
        let mut domains = all.domains;
        domains.retain(|it| tenant::of(&it.domain) == Some(self.name));
        domains
            .iter_mut()
            .for_each(|it| super::answers::shorten(&mut it.domain));
        let health = self.health_beside(
            &own,
            &volumes,
            all.health.map(|it| it.problems).unwrap_or_default(),
        )?;
        Ok(Status {
            version: all.version,
            unoptimized: all.unoptimized,
            pid: 0,
            state: Default::default(),
            target_name: own.target,
            portals: all.portals,
            nvme: all.nvme.map(|nvme| api::model::NvmeStatus {
                nqn: own.nqn,
                portals: nvme.portals,
            }),
            io: String::new(),
            reactors: 0,
            domains,
            certificates: Vec::new(),
            writes: StatusWrites {
                durable,
                cached: volumes.len() - durable,
            },
            health: Some(health),
            servers: Vec::new(),
            computers: Vec::new(),
            web: None,
        })
    }

    pub(super) fn health(&self, own: &Tenant, volumes: &[Volume]) -> Result<Health, Failure> {
        self.health_beside(own, volumes, self.ask(commands::Health {})?.problems)
    }

    fn health_beside(
        &self,
        own: &Tenant,
        volumes: &[Volume],
        of_provider: Vec<Problem>,
    ) -> Result<Health, Failure> {
        let now = Timestamp::now();
        let mut found = Vec::new();
        let mut add = |id: String, level, what: String, advice: &str| {
            found.push(Problem {
                id,
                level,
                what,
                advice: Some(advice.to_owned()),
                since: now,
            })
        };
        let stuck = self
            .tenants
            .parts
            .target
            .stuck(monitoring::health::guests::STUCK_AFTER, Instant::now());
        for unit in stuck
            .keys()
            .filter_map(|lun| self.tenants.parts.target.logical_unit(*lun))
        {
            if let (Some(owner), name) = tenant::split(&unit.volume().record().name)
                && owner == self.name
            {
                add(
                    format!("io-stuck:{name}"),
                    Level::Critical,
                    format!("I/O to volume {name} does not complete"),
                    "ask your provider",
                );
            }
        }
        for volume @ Volume {
            name,
            health,
            snapshots,
            keys_lost,
            ..
        } in volumes
        {
            let state = match health {
                VolumeHealth::Good => None,
                VolumeHealth::Resync | VolumeHealth::Degraded => {
                    Some((Level::Warning, "has fewer good copies than it should"))
                }
                VolumeHealth::Failed | VolumeHealth::NotServed => {
                    Some((Level::Critical, "cannot be used"))
                }
            };
            if let Some((level, what)) = state {
                add(
                    format!("volume-{health}:{name}"),
                    level,
                    format!("volume {name} {what}"),
                    "ask your provider",
                );
            }
            if let Some(ranges) = volume.damage_in_words() {
                add(
                    format!("volume-damaged:{name}"),
                    Level::Critical,
                    format!("volume {name} has damaged blocks, and reading them fails: {ranges}"),
                    "overwrite them from a backup, and delete the snapshots that have them; or ask your provider",
                );
            }
            if let Some((level, what, advice)) = volume.sanitize_problem() {
                add(format!("sanitize:{name}"), level, what, &advice);
            }
            if *keys_lost {
                add(
                    format!("keys-lost:{name}"),
                    Level::Critical,
                    format!("the keys of volume {name} were lost"),
                    "its initiators must register again",
                );
            }
            if snapshots.as_ref().is_some_and(|it| !it.lost.is_empty()) {
                add(
                    format!("snapshots-lost:{name}"),
                    Level::Warning,
                    format!("volume {name} has lost snapshots"),
                    "delete them",
                );
            }
            if snapshots.as_ref().is_some_and(|it| it.trouble.is_some()) {
                add(
                    format!("snapshots-at-risk:{name}"),
                    Level::Critical,
                    format!(
                        "the snapshots of volume {name} are not available, so writes to it wait or lose them"
                    ),
                    "ask your provider, or delete its snapshots",
                );
            } else if snapshots.as_ref().is_some_and(|it| it.shortage.is_some()) {
                add(
                    format!("snapshots-at-risk:{name}"),
                    Level::Warning,
                    format!("the snapshots of volume {name} may be lost"),
                    "delete volumes or snapshots, or ask your provider",
                );
            }
        }
        for domain in self
            .seen(commands::DomainList {})?
            .iter()
            .filter(|it| it.state != api::model::DomainState::Good)
        {
            add(
                format!("domain-{}:{}", domain.state, domain.name),
                Level::Warning,
                format!(
                    "fence domain {} is in the state '{}'",
                    domain.name, domain.state
                ),
                "see 'ringfence domain show'",
            );
        }
        for schedule in self
            .seen(commands::ScheduleList {})?
            .iter()
            .filter(|it| it.failure.is_some())
        {
            add(
                format!("schedule:{}", schedule.name),
                Level::Warning,
                match api::names::first_few(schedule.skipped.iter().map(String::as_str)).as_str() {
                    "" => format!("schedule {} takes no snapshots", schedule.name),
                    skipped => format!("schedule {} skips {skipped}", schedule.name),
                },
                "take one by hand to see why",
            );
        }
        // Show the tenant the problems of these kinds from the pool's health. The tenant's own grants and guests cause them, and
        // their messages name only the tenant's objects.
        let prefix = format!("{}/", self.name);
        for problem in of_provider {
            if problem.id.split_once(':').is_some_and(|(kind, of)| {
                [
                    "fence-bypass",
                    "key-shared",
                    "member-missing",
                    "member-unregistered",
                    "member-waits",
                    "nqn-case",
                    "qemu-registrants",
                    "registered-again",
                    "reservation-dropped",
                ]
                .contains(&kind)
                    && of.starts_with(&prefix)
            }) {
                let short = |text: &str| text.replace(&prefix, "");
                add(
                    short(&problem.id),
                    problem.level,
                    short(&problem.what),
                    &short(&problem.advice.unwrap_or_default()),
                );
            }
        }
        if volumes.iter().any(|it| it.thin) && self.space(own, volumes)?.level == SpaceLevel::Full {
            add(
                "thin-full".to_owned(),
                Level::Critical,
                "the storage is full, so writes to new space of thin volumes fail".to_owned(),
                "ask your provider, or delete volumes or snapshots",
            );
        }
        if own.suspended {
            add(
                "suspended".to_owned(),
                Level::Critical,
                "the tenant is suspended, so no initiator can log in".to_owned(),
                "ask your provider",
            );
        }
        if own.used_bytes > own.quota_bytes {
            add(
                "over-quota".to_owned(),
                Level::Warning,
                "the tenant uses more than its quota, so its snapshots may be lost".to_owned(),
                "delete volumes or snapshots, or ask your provider",
            );
        }
        if !volumes.is_empty() && own.from.is_empty() && own.chap_accounts == 0 {
            add(
                "no-logins".to_owned(),
                Level::Warning,
                "no initiator can log in, because the tenant has no CHAP account and no network"
                    .to_owned(),
                "add an account with 'ringfence chap add'",
            );
        }
        let mut all = self.tenants.problems.lock();
        let first_seen = all.entry(self.name.to_owned()).or_default();
        found.iter_mut().for_each(|problem| {
            problem.since = first_seen.get(&problem.id).copied().unwrap_or(now)
        });
        *first_seen = found
            .iter()
            .map(|problem| (problem.id.clone(), problem.since))
            .collect();
        let count = volumes.len();
        Ok(Health::new(
            found,
            &format!("{count} volume{}", if count == 1 { "" } else { "s" }),
        ))
    }

    fn sample(&self) -> Sample {
        let units = self
            .tenants
            .parts
            .target
            .node(Some(self.name))
            .logical_units();
        let volumes = units.iter().map(|unit| {
            let record = unit.volume().record();
            (
                record.uuid,
                VolumeUsage::of(tenant::split(&record.name).1.to_owned(), unit),
            )
        });
        Sample {
            at: Instant::now(),
            volumes: volumes.collect(),
            devices: Vec::new(),
        }
    }

    pub(super) fn load(&self) -> Load {
        let before = self.sample();
        std::thread::sleep(Duration::from_secs(1));
        self.sample().since(&before)
    }

    pub(super) fn metrics(
        &self,
        format: MetricsFormat,
        without: Vec<MetricsDetail>,
    ) -> Result<String, Failure> {
        let (own, volumes) = (self.own_tenant()?, self.volumes()?);
        Metrics {
            sample: self.sample(),
            health: self.health(&own, &volumes)?,
            fences: None,
            sessions: self.seen(commands::SessionList {})?.len(),
            forwarded_sessions: self
                .seen(commands::SessionList {})?
                .iter()
                .filter(|it| it.via.is_some())
                .count(),
            facts: Facts {
                volumes,
                domains: self.seen(commands::DomainList {})?,
                schedules: self.seen(commands::ScheduleList {})?,
                tenants: vec![own],
                ..Facts::default()
            },
        }
        .text_without(format, without)
    }

    pub(super) fn events(
        &self,
        events: commands::Events,
        sink: &mut dyn Sink,
    ) -> Result<(), Failure> {
        let log = &self.tenants.parts.log;
        let directory = event_log::tenants::directory(
            log.directory(),
            &self.tenants.get(self.name)?.uuid.to_string(),
        );
        let query = event_log::Query {
            since: events.since,
            selection: events.selection,
        };
        let reader = event_log::reader::Reader::of(
            &directory,
            event_log::tenants::LIMITS.rotated_files,
            query,
        );
        event_log::stream::send(log, reader, events.follow, sink)
    }

    /// The pool as a tenant sees it: its own volumes, with its quota as the size of the pool.
    pub(super) fn pool(&self, own: Tenant, volumes: &[Volume]) -> Result<Pool, Failure> {
        let with = |health| {
            volumes
                .iter()
                .filter(|it| it.health == health)
                .map(|it| it.name.clone())
                .collect()
        };
        let is_all =
            |healths: &[VolumeHealth]| volumes.iter().all(|it| healths.contains(&it.health));
        Ok(Pool {
            space: Some(self.space(&own, volumes)?),
            backups: Vec::new(),
            uuid: Some(own.uuid),
            state: match (
                is_all(&[VolumeHealth::Good]),
                is_all(&[VolumeHealth::Good, VolumeHealth::Resync]),
            ) {
                (true, _) => PoolState::Online,
                (_, true) => PoolState::Resync,
                _ => PoolState::Degraded,
            },
            devices: Vec::new(),
            devices_missing: Vec::new(),
            volumes: volumes.len(),
            volumes_not_served: with(VolumeHealth::NotServed),
            volumes_failed: with(VolumeHealth::Failed),
            volumes_degraded: with(VolumeHealth::Degraded),
            volumes_resync: with(VolumeHealth::Resync),
            size_bytes: own.quota_bytes,
            used_bytes: own.used_bytes,
            free_bytes: own.quota_bytes.saturating_sub(own.used_bytes),
            config: Quorum::default(),
            config_space: None,
            dirty_limit_bytes: None,
            dirty_unlimited: false,
            repair: None,
            require_encryption: false,
            checksums: None,
        })
    }
}
