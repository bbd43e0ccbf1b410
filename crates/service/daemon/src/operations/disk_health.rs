//! Watches the health of the disks below the devices, stores their checksum errors, and evacuates a device that keeps damaging
//! data. `monitoring::disk_health` makes the decisions.

mod inquiries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::events::device::DeviceEvent;
use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{Device, Symptom};
use daemon_process::timer::{Next, Task, Timer};
use disks::disk::Disk;
use disks::facts::DiskFacts;
use jiff::Timestamp;
use monitoring::disk_health::{DOCUMENT, DOCUMENT_NAME, DeviceLog, Evacuation, Records, symptoms};
use uuid::Uuid;
use volume_manager::config::DeviceRole;
use volume_manager::pool::{DisksBelow, devices, jobs, placement, repair};
use volume_manager::{DeviceInfo, Pool};

use self::inquiries::Inquiries;
use super::device::state::describe_briefly;
use super::{Operations, lock};
use crate::audit::Audit;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::threads::Threads;

/// How often the devices' counters of checksum errors are read.
const LOOK: Duration = Duration::from_secs(5);
/// The least time between two commits of the error counts to the pool. It is also the least time from a failed attempt to
/// evacuate a device to the next attempt.
const REST: Duration = Duration::from_secs(30);

api::handles! { Operations (self, operator, sink):
    DeviceClearErrors { name } => {
        self.disk_health.clear_errors(&name, operator)?;
        self.devices.device_show(&name)
    },
}

#[derive(Default)]
struct State {
    /// The UUID of the pool that the other fields describe.
    pool: Option<Uuid>,
    log: DeviceLog,
    /// The error counts of the devices, as they were last stored in the pool's document.
    stored: Records,
    /// Why a device that keeps damaging data is not evacuated.
    held: BTreeMap<Uuid, String>,
}

/// The state that the periodic task keeps between runs.
#[derive(Default)]
struct Rounds {
    /// The symptoms that have already been logged, by device and kind.
    logged: BTreeSet<(Uuid, String)>,
    stored_at: Option<Instant>,
    refused_at: Option<Instant>,
}

fn has_rested(since: Option<Instant>) -> bool {
    since.is_none_or(|since| since.elapsed() >= REST)
}

/// See the [module](self).
pub(crate) struct DiskHealthOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    timer: Timer,

    begun: Instant,
    inquiries: Inquiries,
    /// This lock is never held while waiting for the pool.
    state: Mutex<State>,
    /// Held while the error counters are read and added to the totals, so that an older reading is never applied after a newer
    /// one.
    counting: Mutex<()>,
    /// Held while the error counts are committed to the pool, so that older counts never overwrite newer ones.
    storing: Mutex<()>,
}

impl DiskHealthOps {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            begun: Instant::now(),
            inquiries: Inquiries::new(Arc::clone(&context.links)),
            state: Mutex::default(),
            counting: Mutex::default(),
            storing: Mutex::default(),
        })
    }

    /// Starts the periodic task.
    pub(super) fn start(self: &Arc<Self>) -> std::io::Result<()> {
        let (this, mut rounds) = (Arc::clone(self), Rounds::default());
        self.timer
            .add(Task::DiskHealth, Next::After(Duration::ZERO), move |_| {
                if let Err(failure) = this.watch(&mut rounds) {
                    daemon_process::timer::report(&failure);
                }
                Next::After(LOOK)
            })
    }

    /// Stores the latest error counts in the pool at shutdown. The caller must have stopped the timer.
    pub(super) fn stop(&self) {
        self.timer.wait_for(Task::DiskHealth);
        if let Err(failure) = self.count().and_then(|()| self.store()) {
            tracing::warn!(%failure, "the latest checksum errors of the devices could not be stored");
        }
    }

    /// The last facts about the disks below a device.
    pub(super) fn facts_of(&self, device: Uuid) -> Option<DiskFacts> {
        self.inquiries.facts_of(device)
    }

    /// Updates the error counts and disk facts before `devices` are described. Waits briefly for a device that has no facts yet.
    pub(super) fn refresh(&self, devices: &[DeviceInfo]) -> Result<(), Failure> {
        self.count()?;
        self.inquire(devices)
    }

    /// Gets the facts about the disks below `devices`, and passes them to the pool. The pool uses them to place copies.
    fn inquire(&self, devices: &[DeviceInfo]) -> Result<(), Failure> {
        self.inquiries.refresh(devices);
        let disks = BTreeMap::from_iter(devices.iter().map(|info| {
            let device = self.describe(info.uuid, describe_briefly(info.clone(), None));
            let below = DisksBelow {
                is_failing: device.symptoms.iter().any(Symptom::is_failing),
                is_file: !device.path.starts_with("/dev"),
                names: device.disks.into_iter().map(|it| it.kernel_name).collect(),
            };
            (info.uuid, below)
        }));
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { placement::set_disks(&pool, disks).await })
    }

    /// Adds the health of its disks to the description of a device.
    pub(super) fn describe(&self, uuid: Uuid, mut device: Device) -> Device {
        let facts = self
            .facts_of(uuid)
            .unwrap_or_else(|| DiskFacts::unknown("its disks have not been read yet"));
        (device.disks, device.no_disks) = (facts.disks, facts.no_disks);
        device.encryption = facts.encryption;
        let state = lock(&self.state);
        state.log.describe(uuid, &mut device);
        device.symptoms = symptoms(
            &device,
            &state.log.record(uuid),
            state.held.get(&uuid).map(String::as_str),
        );
        device
    }

    /// Adds the new checksum errors of the devices to the totals. If the pool has just been opened, it first loads the stored
    /// totals.
    fn count(&self) -> Result<(), Failure> {
        let _counting = lock(&self.counting);
        let (pool, known) = (Arc::clone(&self.pool), lock(&self.state).pool);
        let (uuid, loaded, usage) = self.threads.run(move || async move {
            let usage = devices::usage(&pool).await;
            let uuid = pool.uuid().await;
            let loaded = match uuid == known {
                true => None,
                false => Some(pool.documents_of(DOCUMENT).load(DOCUMENT_NAME).await),
            };
            (uuid, loaded, usage)
        })?;
        let mut state = lock(&self.state);
        if let Some(loaded) = loaded {
            let stored = loaded.unwrap_or_else(|error| {
                tracing::warn!(%error, "the stored checksum errors of the devices cannot be read; the counts start at zero");
                None
            });
            let stored = stored.unwrap_or_default();
            *state = State {
                pool: uuid,
                log: DeviceLog::new(stored.clone()),
                stored,
                held: BTreeMap::new(),
            };
        }
        if uuid.is_some() {
            state
                .log
                .count(&usage, self.begun.elapsed(), Timestamp::now().as_second());
        }
        Ok(())
    }

    fn is_stored(&self) -> bool {
        let state = lock(&self.state);
        *state.log.records() == state.stored
    }

    /// Commits the error counts of the devices to the pool, if they have changed.
    fn store(&self) -> Result<(), Failure> {
        let _storing = lock(&self.storing);
        if self.is_stored() {
            return Ok(());
        }
        let _shared = self.locks.shared()?;
        let (uuid, records) = {
            let state = lock(&self.state);
            (state.pool, state.log.records().clone())
        };
        let (pool, content) = (Arc::clone(&self.pool), records.clone());
        let committed = self.threads.run(move || async move {
            // Store the counts only in the pool that they belong to. That pool may have been exported since they were read.
            match pool.uuid().await == uuid {
                true => {
                    pool.documents_of(DOCUMENT)
                        .store(DOCUMENT_NAME, &content)
                        .await
                }
                false => Ok(()),
            }
        })?;
        committed.map_err(|error| explain(&error))?;
        let mut state = lock(&self.state);
        if state.pool == uuid {
            state.stored = records;
        }
        Ok(())
    }

    fn clear_errors(&self, name: &str, operator: &Operator) -> Result<(), Failure> {
        let info = lookup::device_info(&self.pool, &self.threads, name)?;
        self.refresh(std::slice::from_ref(&info))?;
        let disks = self.facts_of(info.uuid).unwrap_or_default().disks;
        let before = {
            let mut state = lock(&self.state);
            let before = state.log.record(info.uuid);
            state.log.set(info.uuid, before.cleared(&disks));
            state.held.remove(&info.uuid);
            before
        };
        if let Err(failure) = self.store() {
            lock(&self.state).log.set(info.uuid, before);
            return Err(failure);
        }
        self.audit
            .log()
            .record(Event::Device(DeviceEvent::DeviceErrorsCleared {
                device: info.name,
                checksum_errors: before.checksum_errors,
                by: operator.clone(),
            }));
        self.timer.wake(Task::Health);
        Ok(())
    }

    fn infos(&self) -> Result<Vec<DeviceInfo>, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { devices::list_without_volumes(&pool).await })
    }

    /// One round of the periodic task.
    fn watch(&self, rounds: &mut Rounds) -> Result<(), Failure> {
        self.count()?;
        let infos = {
            // Hold this lock from listing the devices until `retain` has dropped the counts of unlisted devices. Otherwise
            // `count` could record errors for a device that was added in between, and `retain` would drop them.
            let _counting = lock(&self.counting);
            let infos = self.infos()?;
            let mut state = lock(&self.state);
            // Keep all counts if the list is empty. That means that the pool was exported, not that its devices were removed.
            if !infos.is_empty() {
                state
                    .log
                    .retain(|device| infos.iter().any(|info| info.uuid == device));
            }
            for info in infos.iter().filter(|info| info.closed.is_some()) {
                state.log.note_evacuation(info.uuid);
            }
            for info in &infos {
                let disks = self.facts_of(info.uuid).unwrap_or_default().disks;
                let record = state.log.record(info.uuid).lowered(&disks);
                state.log.set(info.uuid, record);
            }
            infos
        };
        self.inquiries.retain(&infos);
        self.inquire(&infos)?;
        self.log_symptoms(&infos, &mut rounds.logged);
        let has_begun = has_rested(rounds.refused_at) && self.evacuate(&infos, rounds)?;
        if !self.is_stored() && (has_begun || has_rested(rounds.stored_at)) {
            rounds.stored_at = Some(Instant::now());
            self.store()?;
        }
        Ok(())
    }

    /// Records an event for each symptom that is new.
    fn log_symptoms(&self, infos: &[DeviceInfo], logged: &mut BTreeSet<(Uuid, String)>) {
        let before = std::mem::take(logged);
        for info in infos {
            for symptom in self
                .describe(info.uuid, describe_briefly(info.clone(), None))
                .symptoms
            {
                let key = (info.uuid, symptom.kind.clone());
                if !before.contains(&key) {
                    self.warn(DeviceEvent::DeviceUnhealthy {
                        device: info.name.clone(),
                        symptom: symptom.kind,
                        reason: symptom.what,
                    });
                }
                logged.insert(key);
            }
        }
    }

    fn warn(&self, event: DeviceEvent) {
        tracing::warn!("{event}");
        self.audit.log().record(Event::Device(event));
        self.timer.wake(Task::Health);
    }

    /// Starts to evacuate each device that keeps damaging data, and returns whether it started any evacuation. The device is
    /// never marked as failed, because it may have the only good copy of some block. It stays in use until the jobs have ended.
    fn evacuate(&self, infos: &[DeviceInfo], rounds: &mut Rounds) -> Result<bool, Failure> {
        let (mut held, mut has_begun) = (BTreeMap::new(), false);
        let has_suspects = lock(&self.state).log.has_suspects();
        let pool = Arc::clone(&self.pool);
        let repair = match has_suspects {
            true => self
                .threads
                .run(move || async move { repair::status(&pool).await })?,
            false => None,
        };
        if let Some((delay, repair)) =
            repair.and_then(|repair| Some((repair.after.delay()?, repair)))
        {
            let in_service = infos
                .iter()
                .filter(|it| it.role == DeviceRole::Data && it.online && it.closed.is_none());
            let in_service = Vec::from_iter(in_service.map(|info| info.uuid));
            let verdicts: BTreeMap<Uuid, Evacuation> = lock(&self.state)
                .log
                .evacuations(&in_service, delay)
                .into_iter()
                .collect();
            for (info, verdict) in infos
                .iter()
                .filter_map(|info| Some((info, *verdicts.get(&info.uuid)?)))
            {
                let why_not = if verdict == Evacuation::SeveralDevices {
                    "other devices damage data too, so check the memory, the controller and the cables".to_owned()
                } else if repair.suspended_at_s.is_some() {
                    "repair is suspended".to_owned()
                } else if !repair.volumes.is_empty() {
                    // A volume can have only one job at a time, so an evacuation would delay the repair of lost copies.
                    "lost copies are rebuilt first".to_owned()
                } else if let Err(failure) = self.begin_evacuation(info) {
                    rounds.refused_at = Some(Instant::now());
                    failure.message
                } else {
                    has_begun = true;
                    continue;
                };
                held.insert(info.uuid, why_not);
            }
        }
        lock(&self.state).held = held;
        Ok(has_begun)
    }

    fn begin_evacuation(&self, info: &DeviceInfo) -> Result<(), Failure> {
        let _shared = self.locks.shared()?;
        let (pool, name) = (Arc::clone(&self.pool), info.name.clone());
        self.threads
            .run(move || async move { jobs::evacuate(&pool, &name, None).await })?
            .map_err(|error| explain(&error))?;
        let checksum_errors = {
            let mut state = lock(&self.state);
            state.log.note_evacuation(info.uuid);
            state.log.record(info.uuid).checksum_errors
        };
        self.warn(DeviceEvent::DeviceAutoEvacuated {
            device: info.name.clone(),
            checksum_errors,
        });
        Ok(())
    }
}
