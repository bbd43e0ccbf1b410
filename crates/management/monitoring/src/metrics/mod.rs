//! Metrics for Prometheus and OpenMetrics: I/O counters, health, space, fences and jobs.

mod checksums;
mod computers;
mod disks;
mod encryption;
mod families;
mod repair;
mod replicas;
mod space;
mod tenants;

use std::collections::BTreeMap;
use std::fmt;

use api::failure::Failure;
use api::health::{Health, Level};
use api::model::{Job, JobStatus, MemberState, VolumeState};
use api::protocol::{MetricsDetail, MetricsFormat};
use event_log::Fences;
use families::{Families, name, name_in, seconds};
use figures::{Kind, Operations};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text, text};
use prometheus_client::registry::{Registry, Unit};

use crate::health::Facts;
use crate::usage::Sample;

/// The data for one scrape.
#[derive(Debug)]
pub struct Metrics {
    /// The I/O counters of the volumes and devices.
    pub sample: Sample,
    /// The state of the pool, its volumes and its servers.
    pub facts: Facts,
    /// The problems that were found in `facts`.
    pub health: Health,
    /// The number of fences since the daemon started. `None` in a tenant's view.
    pub fences: Option<Fences>,
    /// How many sessions there are.
    pub sessions: usize,
    /// How many of the sessions are forwarded by standbys.
    pub forwarded_sessions: usize,
}

impl Metrics {
    /// Encodes all metrics in `format`.
    ///
    /// # Errors
    /// None in practice, because writing to a string does not fail.
    pub fn text(self, format: MetricsFormat) -> Result<String, Failure> {
        self.text_without(format, Vec::new())
    }

    /// Like [`Metrics::text`], but leaves out the details in `without`.
    ///
    /// # Errors
    /// As for [`Metrics::text`].
    pub fn text_without(
        self,
        format: MetricsFormat,
        without: Vec<MetricsDetail>,
    ) -> Result<String, Failure> {
        let mut registry = Registry::with_prefix("ringfence");
        registry.register_collector(Box::new(Scrape {
            metrics: self,
            without,
        }));
        let mut text = String::new();
        let written = match format {
            MetricsFormat::Openmetrics => text::encode(&mut text, &registry),
            MetricsFormat::Prometheus => prometheus_text::encode(&mut text, &registry),
        };
        match written {
            Ok(()) => Ok(text),
            Err(error) => Err(Failure::failed(format!(
                "the metrics cannot be written: {error}"
            ))),
        }
    }
}

#[derive(Debug)]
struct Scrape {
    metrics: Metrics,
    without: Vec<MetricsDetail>,
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Self { metrics, without } = self;
        let mut families = Families {
            encoder,
            has_buckets: !without.contains(&MetricsDetail::Buckets),
        };
        metrics.daemon(&mut families)?;
        metrics.alerts(&mut families)?;
        metrics.pool(&mut families)?;
        metrics.space(&mut families)?;
        metrics.repair(&mut families)?;
        metrics.computers(&mut families)?;
        metrics.volumes(&mut families)?;
        metrics.checksums(&mut families)?;
        metrics.replicas(&mut families)?;
        metrics.limits(&mut families)?;
        metrics.tenants(&mut families)?;
        if !without.contains(&MetricsDetail::Initiators) {
            metrics.initiators(&mut families)?;
        }
        metrics.encryption(&mut families)?;
        metrics.devices(&mut families)?;
        metrics.disks(&mut families)
    }
}

/// What an operation is called in labels.
fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Read => "read",
        Kind::Write => "write",
        Kind::Flush => "flush",
        Kind::Other => "other",
    }
}

/// The counters of each kind of operation that has occurred, with the kind's label.
fn kinds(figures: &figures::Figures) -> impl Iterator<Item = (&'static str, Operations)> {
    let figures = *figures;
    let kinds = Kind::ALL.into_iter();
    let kinds = kinds.map(move |kind| (word(kind), *figures.of(kind)));
    kinds.filter(|(_, operations)| operations.count() > 0)
}

/// The kinds of operations that transfer data.
const MOVING: [Kind; 2] = [Kind::Read, Kind::Write];

impl Metrics {
    fn daemon(&self, families: &mut Families<'_>) -> fmt::Result {
        let version = env!("CARGO_PKG_VERSION");
        families.gauge(
            name("build_info", "The version of the daemon."),
            [([("version", version)], 1_u64)],
        )?;
        let problems = &self.health.problems;
        let count = |level| problems.iter().filter(|p| p.level == level).count() as u64;
        let severities = [(Level::Critical, "critical"), (Level::Warning, "warning")];
        families.gauge(
            name(
                "problems",
                "Current problems, as 'ringfence status' lists them.",
            ),
            severities.map(|(level, word)| ([("severity", word)], count(level))),
        )?;
        families.gauge(
            name_in(
                Unit::Seconds,
                "problem_start_timestamp",
                "Each problem, and when it began.",
            ),
            problems.iter().map(|problem| {
                let severities = severities.iter().find(|(level, _)| *level == problem.level);
                let severity = severities.map_or("ok", |(_, word)| word);
                let labels = [("problem", &*problem.id), ("severity", severity)];
                (labels, problem.since.as_second())
            }),
        )?;
        families.gauge(
            name("sessions", "iSCSI sessions and NVMe controllers."),
            [(NO_LABELS, self.sessions as u64)],
        )?;
        families.gauge(
            name(
                "sessions_forwarded",
                "Sessions and controllers that reach this server through a standby.",
            ),
            [(NO_LABELS, self.forwarded_sessions as u64)],
        )?;
        families.counter(
            name(
                "fences",
                "Initiators that lost a volume to a reservation, and members of fence domains that were fenced.",
            ),
            self.fences.iter().flat_map(|fences| [([("of", "initiator")], fences.initiators), ([("of", "member")], fences.members)]),
        )?;
        let members = self.facts.domains.iter().flat_map(|domain| {
            let mut states = BTreeMap::from(
                [
                    MemberState::Member,
                    MemberState::Suspect,
                    MemberState::Fencing,
                    MemberState::Fenced,
                ]
                .map(|state| (state.as_str(), 0_u64)),
            );
            for member in &domain.members {
                *states.entry(member.state.as_str()).or_default() += 1;
            }
            let labels = |state| [("domain", &*domain.name), ("state", state)];
            states
                .into_iter()
                .map(move |(state, count)| (labels(state), count))
        });
        families.gauge(
            name("domain_members", "Members of fence domains by state."),
            members,
        )
    }

    fn alerts(&self, families: &mut Families<'_>) -> fmt::Result {
        let receivers = || self.facts.alerts.receivers.iter();
        families.gauge(
            name(
                "alert_up",
                "1 unless the receiver of the alert is known to be down or to refuse messages.",
            ),
            receivers().map(|to| ([("alert", &*to.alert)], u64::from(to.failure.is_none()))),
        )?;
        families.gauge(
            name(
                "alert_queued_messages",
                "Messages queued for the receiver of the alert.",
            ),
            receivers().map(|to| ([("alert", &*to.alert)], to.queued as u64)),
        )
    }

    fn pool(&self, families: &mut Families<'_>) -> fmt::Result {
        let pool = self.facts.pool.as_ref().filter(|pool| pool.uuid.is_some());
        let space = |bytes: u64| pool.map(|_| (NO_LABELS, bytes));
        let (size, free) = pool.map_or((0, 0), |pool| (pool.size_bytes, pool.free_bytes));
        families.gauge(
            name_in(Unit::Bytes, "pool_size", "Space of all data devices."),
            space(size),
        )?;
        families.gauge(
            name_in(
                Unit::Bytes,
                "pool_free",
                "Space that is not allocated to a volume or a slab.",
            ),
            space(free),
        )?;
        let backups = pool.into_iter().flat_map(|it| &it.backups);
        families.gauge(
            name_in(
                Unit::Seconds,
                "backup_last_good_timestamp",
                "When the last backup began that succeeded for all its volumes, or 0 if none has.",
            ),
            backups.map(|it| {
                let labels = [("directory", &*it.directory), ("volumes", &*it.volumes)];
                (labels, it.last_good.map_or(0, |time| time.as_second()))
            }),
        )?;
        let volumes = &self.facts.volumes;
        let jobs: Vec<&Job> = volumes
            .iter()
            .filter_map(|v| v.job.as_ref())
            .chain(&self.facts.more_jobs)
            .collect();
        let count = |state| jobs.iter().filter(|job| job.exact_state() == state).count() as u64;
        // A volume can have several jobs of one kind.
        let mut remaining = std::collections::BTreeMap::<_, u64>::new();
        for job in &jobs {
            let left_bytes = job.total_bytes.saturating_sub(job.done_bytes);
            *remaining
                .entry((&*job.volume, job.job.as_str()))
                .or_default() += left_bytes;
        }
        families.gauge(
            name(
                "jobs",
                "Migrations, resyncs and other long-running jobs on volumes, by state.",
            ),
            [
                JobStatus::Running,
                JobStatus::Paused,
                JobStatus::Stalled,
                JobStatus::Queued,
            ]
            .map(|state| ([("state", state.as_str())], count(state))),
        )?;
        families.gauge(
            name_in(Unit::Bytes, "job_remaining", "Remaining work of a job."),
            remaining
                .iter()
                .map(|(&(volume, job), &bytes)| ([("volume", volume), ("job", job)], bytes)),
        )
    }

    fn volumes(&self, families: &mut Families<'_>) -> fmt::Result {
        let volumes = &self.facts.volumes;
        families.gauge(
            name("volume_up", "1 while the volume is served."),
            volumes.iter().map(|volume| {
                let is_served = volume.state == VolumeState::Online;
                ([("volume", &*volume.name)], u64::from(is_served))
            }),
        )?;
        families.gauge(
            name_in(Unit::Bytes, "volume_size", "Capacity of the volume."),
            volumes
                .iter()
                .map(|volume| ([("volume", &*volume.name)], volume.size_bytes)),
        )?;
        families.gauge(
            name_in(
                Unit::Bytes,
                "volume_allocated",
                "How much of one copy of the volume takes space on its devices.",
            ),
            volumes
                .iter()
                .filter_map(|it| Some(([("volume", &*it.name)], it.allocated_bytes?))),
        )?;
        let verified = || {
            volumes
                .iter()
                .filter_map(|it| Some(([("volume", &*it.name)], it.verify.as_ref()?)))
        };
        families.gauge(
            name_in(
                Unit::Seconds,
                "volume_verify_last_timestamp",
                "When the last scheduled verification of the volume ended.",
            ),
            verified().filter_map(|(labels, it)| Some((labels, it.last?.as_second()))),
        )?;
        self.snapshots(families)?;
        let volumes = self.sample.volumes.values();
        let used: Vec<_> = volumes
            .map(|volume| (&*volume.name, volume.all()))
            .collect();
        let operations = || {
            used.iter().flat_map(|(volume, usage)| {
                kinds(&usage.figures)
                    .map(move |(kind, done)| ([("volume", *volume), ("operation", kind)], done))
            })
        };
        families.histogram(
            name_in(
                Unit::Seconds,
                "volume_operation_duration",
                "Latency of operations on the volume, from the arrival of their data to the response.",
            ),
            operations().map(|(labels, done)| (labels, done.latency)),
        )?;
        families.counter(
            name_in(Unit::Bytes, "volume", "Data that was read and written."),
            used.iter().flat_map(|(volume, usage)| {
                MOVING.map(|kind| {
                    let labels = [("volume", *volume), ("operation", word(kind))];
                    (labels, usage.figures.of(kind).bytes)
                })
            }),
        )?;
        let all = |count: fn(&Operations) -> u64| {
            used.iter()
                .map(move |(volume, usage)| ([("volume", *volume)], count(&usage.figures.all())))
        };
        families.counter(
            name(
                "volume_reservation_conflicts",
                "Operations that were refused because of a reservation.",
            ),
            all(|done| done.conflicts),
        )?;
        families.counter(
            name(
                "volume_errors",
                "Operations that failed with a storage error.",
            ),
            all(|done| done.errors),
        )?;
        families.gauge(
            name("volume_operations_in_flight", "Operations in progress."),
            used.iter()
                .map(|(volume, usage)| ([("volume", *volume)], usage.in_flight)),
        )
    }

    fn snapshots(&self, families: &mut Families<'_>) -> fmt::Result {
        let all = || {
            self.facts
                .volumes
                .iter()
                .filter_map(|volume| Some((&*volume.name, volume.snapshots.as_ref()?)))
        };
        families.gauge(
            name_in(
                Unit::Seconds,
                "snapshot_schedule_last_timestamp",
                "When the schedule last took a snapshot.",
            ),
            self.facts
                .schedules
                .iter()
                .filter_map(|it| Some(([("schedule", &*it.name)], it.last?.as_second()))),
        )?;
        families.gauge(
            name("snapshots", "Snapshots of the volume, by state."),
            all().flat_map(|(volume, it)| {
                [("good", it.count - it.lost.len()), ("lost", it.lost.len())]
                    .map(|(state, count)| ([("volume", volume), ("state", state)], count as u64))
            }),
        )?;
        families.gauge(
            name_in(
                Unit::Bytes,
                "snapshot_store_size",
                "Size of one copy of the volume's snapshot store.",
            ),
            all().map(|(volume, it)| ([("volume", volume)], it.store_bytes)),
        )?;
        families.gauge(
            name_in(
                Unit::Bytes,
                "snapshot_store_free",
                "Free space in the snapshot store, without what is kept for reserved snapshots.",
            ),
            all().filter_map(|(volume, it)| {
                Some((
                    [("volume", volume)],
                    it.free_bytes?.saturating_sub(it.reserved_bytes),
                ))
            }),
        )
    }

    fn initiators(&self, families: &mut Families<'_>) -> fmt::Result {
        let initiators = || {
            self.sample.volumes.values().flat_map(|volume| {
                let initiators = volume.initiators();
                initiators.map(|(initiator, usage)| (&*volume.name, initiator, usage))
            })
        };
        let operations = || {
            initiators().flat_map(|(volume, initiator, usage)| {
                kinds(&usage.figures).map(move |(kind, done)| {
                    let labels = [
                        ("volume", volume),
                        ("initiator", initiator),
                        ("operation", kind),
                    ];
                    (labels, done)
                })
            })
        };
        families.counter(
            name(
                "initiator_operations",
                "Operations of the initiator on the volume.",
            ),
            operations().map(|(labels, done)| (labels, done.count())),
        )?;
        families.counter(
            name_in(
                Unit::Seconds,
                "initiator_operation",
                "Total time of the initiator's operations on the volume.",
            ),
            operations().map(|(labels, done)| (labels, seconds(done.latency.sum_ns))),
        )?;
        families.counter(
            name_in(
                Unit::Bytes,
                "initiator",
                "Data that the initiator read and wrote.",
            ),
            operations()
                .filter(|(_, done)| done.bytes > 0)
                .map(|(labels, done)| (labels, done.bytes)),
        )?;
        families.counter(
            name(
                "initiator_reservation_conflicts",
                "Operations of the initiator that were refused because of a reservation.",
            ),
            initiators().map(|(volume, initiator, usage)| {
                let labels = [("volume", volume), ("initiator", initiator)];
                (labels, usage.figures.all().conflicts)
            }),
        )
    }

    fn devices(&self, families: &mut Families<'_>) -> fmt::Result {
        families.gauge(
            name("device_up", "1 while the device is healthy."),
            self.facts.devices.iter().map(|device| {
                let labels = [("device", &*device.name)];
                (labels, u64::from(device.is_well()))
            }),
        )?;
        let devices = &self.sample.devices;
        let operations = || {
            devices.iter().flat_map(|device| {
                kinds(&device.figures).map(|(kind, done)| {
                    let labels = [("device", &*device.name), ("operation", kind)];
                    (labels, done)
                })
            })
        };
        families.histogram(
            name_in(
                Unit::Seconds,
                "device_operation_duration",
                "Latency of operations on the device, excluding those served from the page cache.",
            ),
            operations()
                .filter(|(_, done)| done.latency.count() > 0)
                .map(|(labels, done)| (labels, done.latency)),
        )?;
        families.counter(
            name(
                "device_cached_operations",
                "Operations served immediately from the page cache.",
            ),
            operations().map(|(labels, done)| (labels, done.cached)),
        )?;
        families.counter(
            name_in(
                Unit::Bytes,
                "device",
                "Data that was read and written, the page cache included.",
            ),
            devices.iter().flat_map(|device| {
                MOVING.map(|kind| {
                    let labels = [("device", &*device.name), ("operation", word(kind))];
                    (labels, device.figures.of(kind).bytes)
                })
            }),
        )?;
        families.counter(
            name(
                "device_errors",
                "Operations that failed, or were abandoned because the device did not respond.",
            ),
            devices
                .iter()
                .map(|device| ([("device", &*device.name)], device.figures.all().errors)),
        )?;
        families.gauge(
            name("device_operations_in_flight", "Operations in progress."),
            devices
                .iter()
                .map(|device| ([("device", &*device.name)], device.in_flight)),
        )
    }
}

const NO_LABELS: [(&str, &str); 0] = [];

#[cfg(test)]
mod tests;
