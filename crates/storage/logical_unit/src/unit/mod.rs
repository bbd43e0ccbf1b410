//! A logical unit: a volume as SCSI sees it.

mod changing;
pub(crate) mod condition;
mod ending;
pub(crate) mod identity;
mod keys;
pub(crate) mod mode;
pub(crate) mod nexus_unit;
mod opening;
pub(crate) mod outline;
mod patience;
mod policy;
mod provisioning;
mod removal;
pub(crate) mod reserve;
pub(crate) mod returns;
pub(crate) mod rules;
pub(crate) mod sanitizing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

use block::BlockDevice;
use parking_lot::Mutex;
use reservation::machine::LuReservations;
use reservation::{Nexus, State};
use scsi::Sense;
use scsi::sense::{AdditionalSense, SenseFormat};
use scsi::unit_attention::UnitAttention;
use uuid::Uuid;
use volume_manager::Volume;
use volume_manager::private_region::MediumState;

use crate::attention::AttentionSet;
use crate::gate::{GateWord, Grant};
use crate::policy::PolicyCell;
use crate::range_lock::RangeLock;
use crate::response::{Failure, Response};
use crate::runtime::{Event, EventKind};
use crate::shared::Shared;
use crate::usage::{UnitCounters, Usage};
use condition::Condition;
use keys::Undecided;
use mode::ModeParameters;
use nexus_unit::NexusUnit;
use rules::{Access, Rules};

pub use ending::RemoveError;
pub use keys::EndLostError;
pub use removal::{Removal, RemovalError};

/// A logical unit. Shared by all reactors.
pub struct LogicalUnit<D> {
    /// The LUN in its node.
    pub(crate) lun: u16,
    /// Its own rate limits.
    pub limiter: crate::limiter::Limiter,
    /// Identity of the volume.
    pub(crate) uuid: Uuid,
    /// The policy of the volume; the one in force is in `access`.
    pub(crate) policy: Arc<PolicyCell>,
    pub(crate) counters: UnitCounters,
    pub(crate) volume: Arc<Volume<D>>,
    pub(crate) shared: Arc<Shared>,
    /// log2 of the logical block size.
    pub(crate) block_shift: u32,
    capacity_blocks: AtomicU64,
    /// Initiators are told that unmapped blocks read as zeroes.
    deallocates: AtomicBool,
    /// The size of the chunks as initiators know it, or 0 for a thick volume.
    chunk_bytes: AtomicU32,
    pub(crate) access: Mutex<Access>,
    /// See [`changing::Changing`].
    change: async_lock::Mutex<()>,
    /// The changes with an unknown outcome, in order, while the keys cannot be read.
    undecided: Mutex<Vec<Undecided>>,
    pub(crate) ranges: RangeLock,
    pub(crate) condition: Condition,
    pub(crate) mode: ModeParameters,
    pub(crate) removed: AtomicBool,
    opening: opening::Opening,
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// Opens a logical unit. If its keys cannot be read, it exists but is not ready. It must stay hidden until
    /// [`LogicalUnit::refresh`] has applied its policy.
    pub(crate) async fn open(
        volume: Arc<Volume<D>>,
        shared: Arc<Shared>,
        policy: Arc<PolicyCell>,
    ) -> Self {
        let condition = Condition::default();
        let is_unopened = volume.is_unopened();
        let (reservations, write_cache_off) = match Self::load(&volume).await {
            _ if is_unopened => (None, false),
            Ok((state, medium)) => {
                let reservations = LuReservations {
                    persistent: state,
                    ..LuReservations::default()
                };
                (Some(reservations), medium.write_cache_off)
            }
            Err(reason) => {
                tracing::error!(volume = volume.record().name, reason, "not served");
                condition.fail(reason, &shared.runtime);
                (None, false)
            }
        };
        volume.make_durable(write_cache_off);
        let block_bytes = u64::from(volume.block_size().bytes());
        let rules = Rules {
            unreadable: reservations.is_none(),
            reservations: reservations.unwrap_or_default(),
            record: volume.record(),
            policy: Arc::default(),
        };
        let mode = ModeParameters::of(rules.record.writes, write_cache_off);
        let limiter = crate::limiter::Limiter::default();
        limiter.set(rules.record.limits);
        Self {
            lun: rules.record.public_lun(),
            limiter,
            uuid: volume.record().uuid,
            policy,
            counters: UnitCounters::default(),
            block_shift: block_bytes.trailing_zeros(),
            capacity_blocks: AtomicU64::new(volume.capacity_bytes() / block_bytes),
            deallocates: AtomicBool::new(
                volume.deallocates().unwrap_or(rules.record.thin.is_some()),
            ),
            chunk_bytes: AtomicU32::new(provisioning::chunk_bytes_of(&rules.record)),
            access: Mutex::new(Access::new(rules, shared.marks.clone())),
            change: async_lock::Mutex::new(()),
            undecided: Mutex::default(),
            ranges: RangeLock::default(),
            condition,
            mode,
            removed: AtomicBool::new(false),
            opening: opening::Opening::new(is_unopened),
            volume,
            shared,
        }
    }

    async fn load(volume: &Volume<D>) -> Result<(State, MediumState), String> {
        if let Some(fault) = volume.fault() {
            return Err(fault.to_string());
        }
        let region = volume.private_region().map_err(|error| error.to_string())?;
        let state = region.load().await.map_err(|error| error.to_string())?;
        let medium = region.medium().await.map_err(|error| error.to_string())?;
        Ok((state, medium))
    }

    /// The LUN that initiators see.
    pub fn lun(&self) -> u16 {
        self.lun
    }

    /// The volume below.
    pub fn volume(&self) -> &Arc<Volume<D>> {
        &self.volume
    }

    /// Logical block size in bytes.
    pub fn block_bytes(&self) -> u64 {
        1 << self.block_shift
    }

    /// Capacity in logical blocks.
    pub fn capacity_blocks(&self) -> u64 {
        self.capacity_blocks.load(SeqCst)
    }

    /// Whether initiators are told that unmapped blocks read as zeroes (LBPRZ).
    pub(crate) fn deallocates(&self) -> bool {
        self.deallocates.load(SeqCst)
    }

    /// Updates whether the volume deallocates. Returns true if it has stopped doing so, because initiators must learn that. The
    /// opposite change is harmless to them.
    pub(crate) fn refresh_deallocation(&self) -> bool {
        let now = self.volume.deallocates();
        now.is_some_and(|now| self.deallocates.swap(now, SeqCst) && !now)
    }

    /// Updates the data of READ CAPACITY. Returns true if initiators must be told of a change.
    pub(crate) fn refresh_capacity(&self) -> bool {
        let now = self.volume.capacity_bytes() >> self.block_shift;
        let is_resized = self.capacity_blocks.swap(now, SeqCst) != now;
        self.refresh_deallocation() || is_resized
    }

    /// Whether the unit has the volume's current grants, size and write mode. After a change, this is false until
    /// [`Target::set_policy`](crate::Target::set_policy), [`Target::capacity_changed`](crate::Target::capacity_changed) or
    /// [`Target::writes_changed`](crate::Target::writes_changed) has run.
    pub fn is_current(&self) -> bool {
        let followed = self.access.lock().current.record.clone();
        let now = self.volume.record();
        followed.grants == now.grants
            && followed.prefix_grants == now.prefix_grants
            && self.capacity_blocks() == now.capacity_bytes() >> self.block_shift
            && self
                .volume
                .deallocates()
                .is_none_or(|now| now == self.deallocates())
            && self.chunk_bytes.load(SeqCst) == provisioning::chunk_bytes_of(&now)
            && self.follows_writes()
            && self.limiter.limits() == now.limits
    }

    /// The reservations as published, for the command line; `None` while they are not known.
    pub fn reservations(&self) -> Option<LuReservations> {
        let rules = self.access.lock().current.clone();
        (!rules.unreadable).then(|| rules.reservations.clone())
    }

    /// Whether `nexus` may see it, and initiators could fence each other here: it has a key or a reservation, or a fence
    /// domain uses it.
    pub(crate) fn is_clustered_for(&self, nexus: &Nexus) -> bool {
        let rules = self.access.lock().current.clone();
        let is_clustered = !rules.reservations.persistent.registrants.is_empty()
            || rules.reservations.scsi2.is_some()
            || !rules.policy.is_empty()
            || self.is_unopened();
        is_clustered && rules.grant(nexus) != Grant::None
    }

    /// Why the logical unit is not ready, if it has failed.
    pub fn failure(&self) -> Option<String> {
        self.condition.failure()
    }

    /// Format of sense data for all nexuses.
    pub(crate) fn sense_format(&self) -> SenseFormat {
        SenseFormat::from_bit(self.mode.descriptor_sense())
    }

    /// Adds a nexus; `None` when it is not granted anything or the logical unit is being removed.
    pub(crate) fn attach(
        &self,
        nexus: &Nexus,
        new: impl FnOnce(GateWord, AttentionSet) -> NexusUnit,
    ) -> Option<Arc<NexusUnit>> {
        let mut access = self.access.lock();
        let word = access.word(nexus);
        if self.removed.load(SeqCst) || word.grant() == Grant::None {
            return None;
        }
        access.set_at_threshold(self.is_at_threshold());
        // Power on and I_T nexus loss both get the most general code, because real initiators know no other.
        let attentions = access
            .returning(nexus)
            .with(UnitAttention::PowerOnResetOrBusDeviceReset);
        let word = word
            .with(GateWord::NOT_READY, self.condition.is_not_ready())
            .with(GateWord::WRITE_PROTECTED, self.mode.write_protected());
        let unit = Arc::new(new(word, attentions));
        access.insert(unit.clone());
        Some(unit)
    }

    /// The response to a failed command. While the volume is unavailable, initiators are first told to wait, and later that an
    /// operator is needed.
    pub(crate) fn refusing(&self, failure: Failure) -> Response {
        let waits = Sense::not_ready(AdditionalSense::BECOMING_READY);
        let failure = if failure == waits.into() && self.failure().is_none() {
            self.condition.refusing.begin(&self.shared.runtime);
            self.condition.refusing.sense().into()
        } else {
            failure
        };
        failure.into_response(self.sense_format())
    }

    /// The access that grants give to an initiator, whose name is in lower case. `None` if no grant applies.
    pub fn granted(&self, initiator: &str) -> Option<volume_manager::Access> {
        self.access.lock().current.granted(initiator)
    }

    /// What the initiator of `nexus` is granted, as published.
    pub(crate) fn grant(&self, nexus: &Nexus) -> Grant {
        self.access.lock().word(nexus).grant()
    }

    /// Is the logical unit being removed?
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(SeqCst)
    }

    /// Brings the gates in line with the condition of the logical unit.
    pub(crate) fn refresh_readiness(&self) {
        let access = self.access.lock();
        let not_ready = self.condition.is_not_ready();
        self.shared.marks.mark(self.volume.lun());
        if not_ready {
            self.shared.failed.lock().insert(self.volume.lun());
        }
        for unit in access.nexuses.values() {
            unit.gate.set(GateWord::NOT_READY, not_ready);
        }
    }

    /// Sets or clears bits in the gate of every nexus.
    pub(crate) fn set_gates(&self, bits: u32, set: bool) {
        for unit in self.access.lock().nexuses.values() {
            unit.gate.set(bits, set);
        }
    }

    /// Establishes a unit attention condition for every nexus that is attached, but `except`.
    pub(crate) fn attention_all(&self, attention: UnitAttention, except: Option<&Nexus>) {
        for (nexus, unit) in &self.access.lock().nexuses {
            if Some(nexus) != except {
                unit.attention(attention);
            }
        }
    }

    /// Number of tasks that are past the gate now.
    #[cfg(test)]
    pub(crate) fn in_flight(&self) -> u64 {
        let access = self.access.lock();
        let gates = access.nexuses.values().map(|unit| unit.gate.in_flight());
        gates.sum()
    }

    /// Writes to the event log.
    pub(crate) fn record(&self, by: Option<&NexusUnit>, kind: EventKind) {
        self.shared.events.record(Event {
            tenant: self.volume.record().tenant().map(str::to_owned),
            volume: Some(self.volume.record().name.clone()),
            nexus: by.map(|unit| unit.nexus.clone()),
            peer: by.map(|unit| unit.peer.to_string()),
            kind,
        });
    }

    /// The events for the nexuses that were fenced, each with whether its commands were aborted.
    /// An NVMe host is named once for all of its queues.
    pub(crate) fn fenced_events(fenced: impl Iterator<Item = (Nexus, bool)>) -> Vec<EventKind> {
        let mut events = Vec::new();
        for (nexus, aborted) in fenced {
            let is_host = nexus.is_host();
            let nexus = if is_host { nexus.whole() } else { nexus };
            let event = EventKind::Fenced { nexus, aborted };
            if !is_host || !events.contains(&event) {
                events.push(event);
            }
        }
        events
    }

    /// What each nexus that has sent it commands may do now.
    pub fn standings(&self) -> Vec<crate::Standing> {
        let access = self.access.lock();
        let there = access.nexuses.values().filter(|unit| !unit.is_gone());
        there
            .map(|unit| crate::Standing::of(&unit.nexus.initiator.name, unit.gate.word()))
            .collect()
    }

    /// Each initiator's I/O since the unit was opened, by its name in lower case. `None` has the sum of those that left long
    /// ago.
    pub fn usage(&self) -> BTreeMap<Option<Arc<str>>, Usage> {
        let mut usage = self.counters.read();
        for unit in self.access.lock().nexuses.values() {
            let initiator = Some(unit.nexus.initiator.name.clone());
            usage.entry(initiator).or_default().in_flight += unit.gate.in_flight();
        }
        usage
    }
}
