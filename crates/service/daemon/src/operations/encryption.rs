//! Encryption at rest: the rule that devices must be encrypted, and the devices that are waiting to be unlocked.
//!
//! dm-crypt does the work, below ringfence. Each server reports on its own disks: see [`disks::encryption`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use api::events::encryption::EncryptionEvent;
use api::events::{Event, Operator};
use api::failure::{Failure, FailureKind};
use api::health::Level;
use api::model::{Device, DeviceStatus, Encryption};
use api::server_path::for_people;
use daemon_process::timer::{Task, Timer};
use disks::device_list::DeviceList;
use disks::disk::Disk;
use disks::facts::{DiskFacts, Smart};
use links::Links;
use monitoring::health::Finding;
use uuid::Uuid;
use volume_manager::pool::{devices, repair};
use volume_manager::{DeviceInfo, Feature, Pool};

use super::lock;
use crate::audit::Audit;
use crate::explain::explain;
use crate::lookup;
use crate::operations::context::Context;
use crate::threads::Threads;

const GUIDE: &str = "see docs/operators/encryption.md";
const TURN_OFF: &str = "'ringfence pool set --require-encryption off' allows plain devices";
const WHEN_KNOWN: &str = "a device counts as encrypted only if it is there, lies on dm-crypt, and its server has dmsetup and a version \
                          that reports encryption";

/// Enforces `--require-encryption`, and knows which devices are locked.
pub(crate) struct EncryptionOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    audit: Arc<Audit>,
    timer: Timer,
    /// The state directory.
    state: PathBuf,
    links: Arc<Links>,

    /// The devices that wait to be unlocked, each with the reason that operators see.
    locked: Mutex<BTreeMap<Uuid, String>>,
}

impl EncryptionOps {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            audit: Arc::clone(&context.audit),
            timer: context.timer.clone(),
            state: context.state.clone(),
            links: Arc::clone(&context.links),
            locked: Mutex::default(),
        })
    }

    /// Gets the facts about the disk at `place` from the server that has it. They are "unknown" if that server does not answer.
    fn look(&self, place: &Path) -> DiskFacts {
        let facts = cluster::local_disks::files::facts(&self.links, place, Smart::Skip);
        facts.unwrap_or_else(|failure| DiskFacts::unknown(failure.to_string()))
    }

    /// Whether only encrypted devices may be added.
    pub(super) fn is_required(&self) -> Result<bool, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { pool.is_needed(Feature::RequiredEncryption).await })
    }

    /// Turns `--require-encryption` on or off. The caller has locked the list of devices, so no device is added meanwhile.
    pub(super) fn set_required(
        &self,
        _list: &DeviceList,
        required: bool,
        operator: &Operator,
    ) -> Result<(), Failure> {
        if required == self.is_required()? {
            return Ok(());
        }
        if required {
            self.check_can_require()?;
        }
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move {
                pool.set_needed(Feature::RequiredEncryption, required)
                    .await?;
                // Check again, because a server with an older version may have joined the pool since `check_can_require`.
                if required
                    && let Err(error) =
                        pool.require(Feature::RequiredEncryption, "required encryption")
                {
                    pool.set_needed(Feature::RequiredEncryption, false).await?;
                    return Err(error);
                }
                Ok(())
            })?
            .map_err(|error| explain(&error))?;
        let by = operator.clone();
        self.record(EncryptionEvent::EncryptionSet { required, by });
        Ok(())
    }

    /// Fails unless all servers support `--require-encryption`, and all devices are encrypted.
    pub(super) fn check_can_require(&self) -> Result<(), Failure> {
        let understood = self
            .pool
            .require(Feature::RequiredEncryption, "required encryption");
        understood.map_err(|error| explain(&error))?;
        let (mut plain, mut unknown) = (Vec::new(), Vec::new());
        for info in lookup::device_infos(&self.pool, &self.threads)? {
            let named = format!("{} ({})", info.name, for_people(&info.path));
            match self.look(Path::new(&info.path)).encryption {
                Encryption::Encrypted if info.present => {}
                Encryption::Plain if info.present => plain.push(named),
                _ => unknown.push(named),
            }
        }
        let (mut reasons, mut advice) = (Vec::new(), Vec::new());
        if !plain.is_empty() {
            reasons.push(format!(
                "these devices are not encrypted: {}",
                plain.join(", ")
            ));
            advice.push("replace plain disks with encrypted ones, and encrypt the state directory that holds a tiebreaker or a witness");
        }
        if !unknown.is_empty() {
            reasons.push(format!(
                "it is not known whether these devices are encrypted: {}",
                unknown.join(", ")
            ));
            advice.push(WHEN_KNOWN);
        }
        match reasons.is_empty() {
            true => Ok(()),
            false => Err(Failure::refused(reasons.join("; "))
                .advise(format!("{}; {GUIDE}", advice.join("; ")))),
        }
    }

    /// Refuses a LUKS container as a new device, and says whether `place` is encrypted.
    pub(super) fn examine_new(&self, place: &Path, force: bool) -> Result<Encryption, Failure> {
        let facts = match cluster::local_disks::files::facts(&self.links, place, Smart::Skip) {
            // A server with an older version refuses the request for disk facts, and that refusal is ignored. After any other
            // error it is unknown whether the disk is a LUKS container. Fail then if `force` is set, because the command could
            // erase such a container.
            Err(failure) if force && failure.kind != FailureKind::Refused => return Err(failure),
            facts => facts.unwrap_or_default(),
        };
        let refusal = facts
            .container
            .and_then(|it| it.refusal(&for_people(&place.display().to_string()), force));
        refusal.map_or(Ok(facts.encryption), Err)
    }

    /// Refuses the device `what` if the pool requires encryption and the device is not known to be encrypted.
    pub(super) fn admit(&self, what: &str, encryption: Encryption) -> Result<(), Failure> {
        let what = for_people(what);
        let (fact, advice) = match encryption {
            Encryption::Encrypted => return Ok(()),
            Encryption::Plain => (format!("{what} is not encrypted"), "put it on dm-crypt"),
            Encryption::Unknown => (
                format!("it is not known whether {what} is encrypted"),
                WHEN_KNOWN,
            ),
        };
        match self.is_required()? {
            true => Err(
                Failure::refused(format!("the pool requires encryption, and {fact}"))
                    .advise(format!("{advice} ({GUIDE}); {TURN_OFF}")),
            ),
            false => Ok(()),
        }
    }

    /// Like [`EncryptionOps::admit`], but asks the device's server whether `place` is encrypted. It asks only if the pool
    /// requires encryption.
    pub(super) fn admit_path(&self, place: &Path) -> Result<(), Failure> {
        match self.is_required()? {
            true => self.admit(&place.display().to_string(), self.look(place).encryption),
            false => Ok(()),
        }
    }

    /// Whether the daemon may create a tiebreaker in its state directory.
    pub(super) fn allows_tiebreaker(&self) -> Result<bool, Failure> {
        Ok(!self.is_required()? || self.look(&self.state).encryption == Encryption::Encrypted)
    }

    /// Returns a health warning if the pool needs a tiebreaker, but cannot have one because the state directory is not encrypted.
    pub(super) fn tiebreaker_finding(&self) -> Result<Option<Finding>, Failure> {
        let pool = Arc::clone(&self.pool);
        if !self
            .threads
            .run(move || async move { devices::witness_needed(&pool).await })?
            || self.allows_tiebreaker()?
        {
            return Ok(None);
        }
        let what = format!(
            "the pool has no tiebreaker, and stops if it loses either disk: it requires encryption, and {} is not known to be encrypted",
            self.state.display()
        );
        let finding = Finding::new("unencrypted-tiebreaker", "", Level::Warning, what);
        Ok(Some(finding.advise(format!(
            "encrypt the state directory ({GUIDE}), or add a third encrypted device"
        ))))
    }

    /// Returns those missing `devices` that are encrypted and not unlocked yet, and records them as locked. While a device is
    /// recorded as locked, automatic repair does not rebuild its copies on other devices.
    pub(super) fn find_locked<'a>(
        &self,
        devices: impl IntoIterator<Item = &'a DeviceInfo>,
    ) -> BTreeSet<Uuid> {
        let mut found = BTreeSet::new();
        for info in devices
            .into_iter()
            .filter(|it| !it.present && it.failed.is_none())
        {
            let Some(reason) = self.look(Path::new(&info.path)).locked else {
                continue;
            };
            found.insert(info.uuid);
            if self
                .change_locked(|locked| locked.insert(info.uuid, reason.clone()))
                .is_none()
            {
                let path = for_people(&info.path).into_owned();
                self.record(EncryptionEvent::DeviceLocked { path, reason });
            }
        }
        found
    }

    /// Stops treating devices as locked, except `devices`. The caller must first try to bring the unlocked devices online.
    /// Otherwise the pool would see them as missing, and start to rebuild their copies elsewhere.
    pub(super) fn keep_locked(&self, devices: &BTreeSet<Uuid>) {
        self.change_locked(|locked| locked.retain(|uuid, _| devices.contains(uuid)));
    }

    fn change_locked<T>(&self, change: impl FnOnce(&mut BTreeMap<Uuid, String>) -> T) -> T {
        let mut locked = lock(&self.locked);
        let result = change(&mut locked);
        repair::wait_for_locked(&self.pool, locked.keys().copied().collect());
        result
    }

    /// Returns the description `device`, with the flag `locked` and the reason set if the device is missing because it is not
    /// unlocked yet.
    pub(super) fn describe(&self, uuid: Uuid, device: Device) -> Device {
        match lock(&self.locked).get(&uuid) {
            Some(reason) if device.state == DeviceStatus::Missing => Device {
                locked: true,
                encryption: Encryption::Encrypted,
                reason: Some(reason.clone()),
                ..device
            },
            _ => device,
        }
    }

    fn record(&self, event: EncryptionEvent) {
        self.audit.log().record(Event::Encryption(event));
        self.timer.wake(Task::Health);
    }
}
