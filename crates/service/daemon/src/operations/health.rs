//! Collects the facts from which `monitoring` judges health.

mod load;
mod lost_fences;
mod metrics;
mod overview;
mod state_directory;
mod stored_data;
mod unfenceable;
mod unwell_volumes;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::events::Crash;
use api::failure::Failure;
use api::health::{Health, Level};
use api::model::{Device, Volume};
use api::size::HumanSize;
use cluster::active::ActiveServer;
use credentials::Credentials;
use daemon_process::timer::{Next, Task, Timer};
use disks::disk::Disk;
use host::state_file::worker::Reading;
use jiff::Timestamp;
use logical_unit::Target;
use monitoring::alert::Alerts;
use monitoring::health::{
    ChecksumFigures, Clock, Facts, Finding, Inspected, Inspections, Memory, guests, judge,
};
use monitoring::history::History;
use portals::Service;
use rustix::time::{ClockId, clock_gettime};
use tenants::Tenants;
use volume_manager::pool::{
    block_checksums, devices, forecast, integrity, maps, placement, region_logs, snapshots, stores,
    thin,
};
use volume_manager::{DeviceInfo, Pool};

use self::lost_fences::DroppedReservations;
use self::unwell_volumes::UnwellVolumes;
use super::access::AccessOps;
use super::access::names::MistakenGrants;
use super::device::DeviceOps;
use super::disk_health::DiskHealthOps;
use super::domain::DomainOps;
use super::encryption::EncryptionOps;
use super::jobs::JobOps;
use super::pool::PoolOps;
use super::replica::ReplicaOps;
use super::schedule::ScheduleOps;
use super::space::SpaceOps;
use super::verify::VerifyOps;
use super::volume::VolumeOps;
use super::{Operations, lock};
use crate::audit::Audit;
use crate::certificates::Certificates;
use crate::operations::context::Context;
use crate::operations::subjects::Subjects;
use crate::threads::Threads;

/// How often health is judged for the alerts.
const PERIOD: Duration = Duration::from_secs(5);
/// How long an inspection may take before health is reported without it. Monitoring plugins usually time out after 10 s.
const PATIENCE: Duration = Duration::from_secs(8);

/// A pool is nearly full when its free space is below both this percentage and `LOW_BYTES`.
const LOW_PERCENT: u64 = 5;
const LOW_BYTES: u64 = 64 << 30;

/// What an inspection of the pool has found.
#[derive(Clone, Debug, Default)]
struct Inspection {
    findings: Vec<Finding>,
    /// The summary that is shown when there is no problem.
    well: String,
    /// The facts behind the findings. They include only the volumes that have a problem or a job.
    facts: Arc<Facts>,
}

/// The state that the health check keeps between inspections, and the problems that occurred at startup.
#[derive(Debug)]
pub(crate) struct Watch {
    memory: Mutex<Memory>,
    crash: OnceLock<(Timestamp, Crash)>,
    /// Why nothing is served over HTTP.
    without_http: OnceLock<String>,
    /// Set if the server's own portals could not be opened at startup.
    without_portals: OnceLock<Finding>,
    /// Set if the certificate or the agent port could not be used.
    without_tls: OnceLock<Finding>,
    /// The time of the last event that was logged before this daemon started.
    last_event: Option<Timestamp>,
    clock: Mutex<Clock>,
    state_files: Reading<Vec<Finding>>,
    inspections: Inspections<Result<Inspection, Failure>>,
}

impl Watch {
    fn new(state: &Path, has_taken_over: bool) -> Self {
        let memory = match has_taken_over {
            true => Memory::new(state),
            false => Memory::load(state),
        };
        Self {
            memory: Mutex::new(memory),
            crash: OnceLock::new(),
            without_http: OnceLock::new(),
            without_portals: OnceLock::new(),
            without_tls: OnceLock::new(),
            last_event: event_log::last_time(state),
            clock: Mutex::default(),
            state_files: Reading::default(),
            inspections: Inspections::default(),
        }
    }
}

api::handles! { Operations (self, operator, sink):
    Health {} => self.health_while_opening()?.map_or_else(|| self.health.health(), Ok),
}

/// Answers the requests for health, and for the figures that monitoring systems and the web UI show.
pub(crate) struct HealthOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    audit: Arc<Audit>,
    timer: Timer,
    /// The state directory.
    state: PathBuf,
    target: Arc<Target<Disk>>,
    service: Arc<Service<Disk>>,
    tenants: Arc<Tenants>,
    alerts: Arc<Alerts>,
    credentials: Arc<Credentials>,
    certificates: Arc<Certificates>,
    history: Arc<History>,
    servers: Arc<ActiveServer>,
    jobs: Arc<JobOps>,
    access: Arc<AccessOps>,
    volumes: Arc<VolumeOps>,
    verification: Arc<VerifyOps>,
    fence_domains: Arc<DomainOps>,
    replicas: Arc<ReplicaOps>,
    schedules: Arc<ScheduleOps>,
    disk_health: Arc<DiskHealthOps>,
    encryption: Arc<EncryptionOps>,
    devices: Arc<DeviceOps>,
    space: Arc<SpaceOps>,
    whole_pool: Arc<PoolOps>,

    /// The inputs of the health check that do not come from the pool.
    watch: Watch,
    watched: parking_lot::Mutex<Option<overview::Watched>>,
}

impl HealthOps {
    pub(super) fn new(context: &Context, subjects: &Subjects) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            state: context.state.clone(),
            target: Arc::clone(&context.target),
            service: Arc::clone(&context.service),
            tenants: Arc::clone(&context.tenants),
            alerts: Arc::clone(&context.alerts),
            credentials: Arc::clone(&context.credentials),
            certificates: Arc::clone(&context.certificates),
            history: Arc::clone(&context.history),
            servers: Arc::clone(&context.servers),
            jobs: Arc::clone(&subjects.jobs),
            access: Arc::clone(&subjects.access),
            volumes: Arc::clone(&subjects.volumes),
            verification: Arc::clone(&subjects.verification),
            fence_domains: Arc::clone(&subjects.fence_domains),
            replicas: Arc::clone(&subjects.replicas),
            schedules: Arc::clone(&subjects.schedules),
            disk_health: Arc::clone(&subjects.disk_health),
            encryption: Arc::clone(&subjects.encryption),
            devices: Arc::clone(&subjects.devices),
            space: Arc::clone(&subjects.space),
            whole_pool: Arc::clone(&subjects.whole_pool),
            watch: Watch::new(&context.state, context.servers.predecessor().is_some()),
            watched: Default::default(),
        })
    }

    /// Records that the previous run of the daemon ended without a clean shutdown.
    pub(crate) fn started_after(&self, crash: Crash) {
        self.watch.crash.get_or_init(|| (Timestamp::now(), crash));
    }

    /// Records a health problem: this server's own iSCSI portals are closed, because the pool's record of target ports could not
    /// be read at startup. The portals stay closed until the daemon restarts, even if an operator discards that record.
    pub(crate) fn without_portals(&self) {
        let what = "this server's own iSCSI portals are closed, because their target ports could not be read at the start";
        let finding = Finding::new(
            "portals-closed",
            "",
            api::health::Level::Critical,
            what.to_owned(),
        );
        self.watch.without_portals.get_or_init(|| {
            finding.advise("restart the daemon when that record can be read or is discarded")
        });
    }

    /// Records that the configured certificate or agent port cannot be used.
    pub(crate) fn without_tls(&self, failure: &Failure) {
        let what =
            format!("fence agents, quorum servers or HTTPS do not work on this server: {failure}");
        let finding = Finding::new("tls", "", Level::Critical, what)
            .advise("restore the file or free the port, then restart the daemon");
        self.watch.without_tls.get_or_init(|| finding);
    }

    /// Records that HTTP is configured but cannot be served.
    pub(crate) fn without_http(&self, failure: &Failure) {
        self.watch.without_http.get_or_init(|| failure.to_string());
    }

    /// Starts the thread that inspects the pool on request, and the task that informs the alerts.
    pub(super) fn start_watching_health(self: &Arc<Self>) -> std::io::Result<()> {
        let thread = std::thread::Builder::new().name("inspections".to_owned());
        let this = Arc::clone(self);
        thread.spawn(move || {
            let mut unwell = UnwellVolumes::new(this.pool.watch_volumes());
            let mut mistaken = MistakenGrants::new(this.pool.watch_volumes());
            let mut dropped = DroppedReservations::new(&this.pool, &lock(&this.watch.memory));
            this.watch
                .inspections
                .serve(|| this.inspect(&mut unwell, &mut mistaken, &mut dropped));
        })?;
        let this = Arc::clone(self);
        self.timer.add(Task::Health, Next::After(PERIOD), move |_| {
            if let Err(failure) = this.watch_health() {
                tracing::warn!(%failure, "health");
            }
            Next::After(PERIOD)
        })
    }

    /// Ends the thread that inspects the pool.
    pub(super) fn stop_watching_health(&self) {
        self.watch.inspections.stop();
    }

    /// Passes the current health to the alerts.
    fn watch_health(&self) -> Result<(), Failure> {
        let (health, facts) = self.health_and_facts()?;
        self.alerts.follow_with(&health, &facts.volumes);
        Ok(())
    }

    /// The current health. It answers even while the pool hangs.
    pub(super) fn health(&self) -> Result<Health, Failure> {
        self.health_and_facts().map(|(health, _)| health)
    }

    pub(super) fn health_and_facts(&self) -> Result<(Health, Arc<Facts>), Failure> {
        let inspected = self.watch.inspections.ask(PATIENCE);
        let now = Timestamp::now();
        let Inspection {
            mut findings,
            well,
            facts,
        } = match inspected {
            Inspected::Fresh(inspection) => inspection?,
            Inspected::Late(waited, last) => {
                let mut last = last.and_then(Result::ok).unwrap_or_default();
                let since = now.checked_sub(waited).unwrap_or(now);
                last.findings.push(guests::unresponsive(since, waited));
                last
            }
            Inspected::Stopped => return Err(Failure::refused("the daemon is stopping")),
        };
        // Check the state directory here and not as a part of the inspection. A hung state directory can make the inspection
        // hang, and must still be reported.
        findings.extend(state_directory::findings(
            (&self.state, self.servers.name()),
            !facts.devices.is_empty(),
            &self.watch.state_files,
        ));
        findings.extend(self.access.stuck_io(now).iter().map(guests::stuck));
        let problems = lock(&self.watch.memory).note(findings, now);
        let causes =
            monitoring::health::causes(&problems, &facts.servers, &facts.computers, &facts.volumes);
        Ok((Health::with_causes(problems, &causes, &well), facts))
    }

    /// Inspects the pool. It examines only the volumes that have changed or had a problem, so idle volumes cost nothing.
    fn inspect(
        &self,
        unwell: &mut UnwellVolumes,
        mistaken: &mut MistakenGrants,
        dropped: &mut DroppedReservations,
    ) -> Result<Inspection, Failure> {
        let pool = Arc::clone(&self.pool);
        let (infos, conditions) = self.threads.run(move || async move {
            (
                devices::list_without_volumes(&pool).await,
                devices::conditions(&pool).await,
            )
        })?;
        let volumes = self.unwell_volumes(unwell, &infos)?;
        self.disk_health.refresh(&infos)?;
        let describe = |info: DeviceInfo| {
            let condition = conditions.get(&info.uuid);
            self.devices.describe_for_health(info, condition)
        };
        let devices: Vec<Device> = infos.into_iter().map(describe).collect();
        self.space.note_devices(&devices);
        let facts = self.facts(devices, volumes)?;
        let mut findings = judge(&facts, Timestamp::now());
        findings.extend(self.verification.difference_findings());
        findings.extend(stored_data::findings(&self.pool));
        findings.extend(lost_fences::returned_guests(&self.target));
        findings.extend(dropped.findings(&self.pool, &self.target, &facts.domains));
        for domain in &facts.domains {
            findings.extend(unfenceable::in_domain(domain, &self.pool, &self.target));
        }
        findings.extend(unfenceable::outside(&facts.domains, &self.target));
        let https = self.servers.https_show();
        findings.extend(unfenceable::agents(
            self.certificates.unable_to_fence(&https, None),
        ));
        let single_maps = maps::without_duplicate(&self.pool).into_iter();
        findings.extend(
            single_maps.map(|(store, reason)| monitoring::health::single_map(&store, &reason)),
        );
        let pool = Arc::clone(&self.pool);
        let misplaced = self
            .threads
            .run(move || async move { stores::misplaced(&pool).await })?;
        findings.extend(misplaced.iter().map(monitoring::health::misplaced_store));
        let old_logs = region_logs::unconverted(&self.pool).into_iter();
        findings
            .extend(old_logs.map(|(volume, reason)| monitoring::health::old_log(&volume, &reason)));
        for (volume, reason) in region_logs::overflow::refused(&self.pool) {
            findings.push(monitoring::health::full_missed_list(&volume, &reason));
        }
        findings.extend(self.verification.verification_findings(Timestamp::now()));
        findings.extend(self.encryption.tiebreaker_finding()?);
        findings.extend(self.vital_disks_finding()?);
        findings.extend(self.servers.address_findings());
        self.servers.add_maintenance(&mut findings);
        findings.extend(self.servers.record_finding());
        findings.extend(
            facts
                .pool
                .iter()
                .filter_map(|it| self.pool_space_finding(it)),
        );
        findings.extend(self.whole_pool.record_findings()?);
        findings.extend(self.watch.without_portals.get().cloned());
        findings.extend(self.watch.without_tls.get().cloned());
        findings.extend(self.access.nvme_findings(&facts.domains));
        findings.extend(self.access.name_findings(mistaken, &facts.domains));
        findings.extend(self.tenants.findings(self.credentials.chap().is_some()));
        Ok(Inspection {
            findings,
            well: well(&facts),
            facts: Arc::new(facts),
        })
    }

    fn vital_disks_finding(&self) -> Result<Option<Finding>, Failure> {
        let pool = Arc::clone(&self.pool);
        let vital = move || async move { forecast::vital_disks(&pool).await };
        let vital = self.threads.run(vital)?;
        let what = format!("the whole pool would stop if {} failed", vital.join(" or "));
        let finding = Finding::new("disk-stops-pool", "", Level::Warning, what).advise(
            "give the pool two servers and a witness ('ringfence server invite'), or add a disk to the server that has the votes",
        );
        // Report this only after 30 s, because the daemon may be about to add a tiebreaker, which solves the problem.
        Ok((!vital.is_empty()).then(|| finding.after(Duration::from_secs(30))))
    }

    /// Warns if the pool is nearly full and has snapshots, whose stores grow while guests write. There is no warning for a pool
    /// without snapshots.
    fn pool_space_finding(&self, pool: &api::model::Pool) -> Option<Finding> {
        let is_low = pool.free_bytes < LOW_BYTES.min(pool.size_bytes / 100 * LOW_PERCENT);
        (is_low && snapshots::exist(&self.pool)).then(|| {
            let what = format!(
                "the pool has only {} of {} free, and snapshots are lost when their snapshot stores cannot grow",
                HumanSize(pool.free_bytes),
                HumanSize(pool.size_bytes)
            );
            Finding::new("pool-space", "", Level::Warning, what)
                .advise("delete snapshots or volumes, or add a device ('ringfence device add')")
        })
    }

    /// Returns the facts about all volumes and devices, and the current health. Unlike an inspection, it includes the volumes
    /// that have no problem.
    pub(super) fn look(&self) -> Result<(Facts, Health), Failure> {
        self.volumes.measure_allocation(None);
        let facts = Facts {
            tenants: self.tenants.list(),
            ..self.facts(self.devices.device_list()?, self.volumes.volume_list()?)?
        };
        Ok((facts, self.health()?))
    }

    fn facts(&self, devices: Vec<Device>, volumes: Vec<Volume>) -> Result<Facts, Failure> {
        let now = Timestamp::now();
        let pool = self.whole_pool.describe_pool(&devices, &volumes)?;
        let manager = Arc::clone(&self.pool);
        let on_two_servers = self
            .threads
            .run(move || async move { thin::on_two_servers(&manager).await })?;
        let manager = Arc::clone(&self.pool);
        let shared_disks = self
            .threads
            .run(move || async move { placement::shared_disks(&manager).await })?;
        let manager = Arc::clone(&self.pool);
        let schedules = self.schedules.schedule_list();
        let facts = Facts {
            more_jobs: self.jobs.jobs_beside(&volumes),
            volumes,
            dirty_bytes: Some(region_logs::dirty_bytes(&self.pool)),
            checksums: Some(ChecksumFigures {
                found: integrity::counters(&self.pool),
                memory: block_checksums::memory_use(&self.pool),
            }),
            tenants: Vec::new(),
            replicas: self.replicas.replica_list(),
            sites_failure: self.replicas.sites.failure(),
            qemu_registrants: self.access.qemu_registrants(),
            advertised_in_vain: self.service.advertised_in_vain(),
            literal_grants: self.pool.literal_grants(),
            keys_shortage: self
                .threads
                .run(move || async move { manager.keys_shortage().await })?,
            on_two_servers,
            contradictions: self.pool.contradictions(),
            shared_disks: shared_disks.map_err(|error| crate::explain::explain(&error))?,
            pool: Some(pool),
            devices,
            domains: self.fence_domains.domain_list()?,
            without_schedules: schedules
                .as_ref()
                .err()
                .map(|failure| failure.message.clone()),
            schedules: schedules.unwrap_or_default(),
            servers: self.servers.server_list()?,
            computers: self.servers.computer_list()?,
            state_directories: self.servers.sick_state_directories(),
            sharing: self.servers.sharing()?,
            certificates: self.certificates.list(),
            alerts: self.credentials.facts(),
            crash: self.watch.crash.get().copied(),
            without_http: self.watch.without_http.get().cloned(),
            https_problems: self.servers.https_problems(),
            event_ahead: self.watch.last_event.filter(|event| *event > now),
            // Detect a change of the wall clock by comparing it with the time since boot. Read the wall clock again instead of
            // using `now`, because computing the fields above may have waited for the pool.
            clock_set: lock(&self.watch.clock).note(Timestamp::now(), since_boot()),
        };
        Ok(facts)
    }
}

/// The time since the server was booted, sleep included.
pub(crate) fn since_boot() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    // The boot clock is never negative, so the conversion cannot fail.
    Duration::try_from(time).unwrap_or_default()
}

/// The summary of a healthy pool.
fn well(facts: &Facts) -> String {
    let count = |number: usize, what: &str| match number {
        1 => format!("1 {what}"),
        number => format!("{number} {what}s"),
    };
    let no_pool = facts
        .devices
        .is_empty()
        .then_some("; this server has no pool yet: see 'ringfence pool status'");
    format!(
        "{}, {}{}",
        count(facts.devices.len(), "device"),
        count(facts.pool.as_ref().map_or(0, |pool| pool.volumes), "volume"),
        no_pool.unwrap_or_default()
    )
}
