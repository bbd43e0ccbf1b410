//! The rules of access to a logical unit, and their publication to the gates.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use reservation::access::{Column, column};
use reservation::machine::LuReservations;
use reservation::{Nexus, Registrant};
use scsi::unit_attention::UnitAttention;
use volume_manager::{Access as Granted, VolumeRecord};

use super::nexus_unit::NexusUnit;
use crate::attention::AttentionSet;
use crate::gate::{GateWord, Grant};
use crate::policy::UnitPolicy;

/// For how many logged-out nexuses a logical unit keeps unit attentions. The oldest is forgotten first.
pub(crate) const AWAY_MAX: usize = 4096;

const THRESHOLD: UnitAttention = UnitAttention::ThinProvisioningSoftThreshold;

/// Reservations and grants at one moment.
#[derive(Clone)]
pub(crate) struct Rules {
    pub(crate) reservations: LuReservations,
    pub(crate) record: Arc<VolumeRecord>,
    /// The domains' policy. `reservations` already has its fenced initiators.
    pub(crate) policy: Arc<UnitPolicy>,
    /// The reservations are not known: everything that needs them is refused with NOT READY.
    pub(crate) unreadable: bool,
}

impl Rules {
    /// Grant and column of `nexus`.
    pub(crate) fn word(&self, nexus: &Nexus) -> GateWord {
        let column = if self.unreadable {
            Column::NotReady
        } else {
            column(&self.reservations, nexus)
        };
        let registrants = &self.reservations.persistent.registrants;
        GateWord::new(self.grant(nexus), column)
            .with(GateWord::REGISTRATIONS, !registrants.is_empty())
            .with(GateWord::WINDOWED, self.policy.windows.is_some())
    }

    /// What the initiator of `nexus` may do.
    pub(crate) fn grant(&self, nexus: &Nexus) -> Grant {
        let granted = self.granted(&nexus.initiator.name);
        granted.map_or(Grant::None, Grant::from)
    }

    /// See [`UnitPolicy::granted`]. A fence overrides every grant, through the column.
    pub(crate) fn granted(&self, initiator: &str) -> Option<Granted> {
        self.policy.granted(&self.record, initiator)
    }

    /// Whether a SANITIZE that this initiator has begun may continue.
    pub(crate) fn may_sanitize(&self, initiator: &str) -> bool {
        !self.policy.is_fenced(initiator) && self.granted(initiator) == Some(Granted::Rw)
    }

    /// May some initiator write less of a mailbox in `next`?
    fn window_shrinks(&self, next: &Self, nexus: &Nexus) -> bool {
        let name = &nexus.initiator.name;
        match (self.policy.window(name), next.policy.window(name)) {
            (Some(before), Some(after)) => {
                !before.is_empty() && (before.start < after.start || before.end > after.end)
            }
            // The gate word covers a volume that becomes a mailbox or stops being one.
            _ => false,
        }
    }

    fn may_write(&self, initiator: &str, bytes: &Range<u64>) -> bool {
        self.policy
            .window(initiator)
            .is_none_or(|window| window.start <= bytes.start && bytes.end <= window.end)
    }
}

/// A map of bounded size that forgets its oldest entry.
pub(crate) struct Bounded<V> {
    map: HashMap<Nexus, V>,
    order: VecDeque<Nexus>,
    limit: usize,
}

impl<V> Bounded<V> {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            map: HashMap::new(),
            order: VecDeque::new(),
            limit,
        }
    }

    pub(crate) fn entry(&mut self, nexus: &Nexus, default: V) -> &mut V {
        if !self.map.contains_key(nexus) {
            if self.order.len() >= self.limit
                && let Some(oldest) = self.order.pop_front()
            {
                self.map.remove(&oldest);
            }
            self.order.push_back(nexus.clone());
        }
        self.map.entry(nexus.clone()).or_insert(default)
    }

    pub(crate) fn remove(&mut self, nexus: &Nexus) -> Option<V> {
        let value = self.map.remove(nexus)?;
        self.order.retain(|other| other != nexus);
        Some(value)
    }
}

/// The published access of a logical unit. Behind a mutex that is held for moments only.
pub(crate) struct Access {
    pub(crate) current: Arc<Rules>,
    /// The change that is draining. The access that it removes is published, and the access that it adds is not.
    next: Option<Arc<Rules>>,
    pub(crate) nexuses: BTreeMap<Nexus, Arc<NexusUnit>>,
    /// The registrations that existed while the intent of a failed atomic write did. They are reported until it is erased,
    /// because fence agents take a missing key as proof that no write can land.
    pub(super) unconfirmed: BTreeMap<Nexus, Registrant>,
    away: Bounded<AttentionSet>,
    /// The pool of this thin volume is at its threshold, and each nexus that is attached has got the warning.
    is_at_threshold: bool,
    marks: Arc<crate::shared::Marks>,
}

impl Access {
    pub(crate) fn new(rules: Rules, marks: Arc<crate::shared::Marks>) -> Self {
        Self {
            marks,
            current: Arc::new(rules),
            next: None,
            nexuses: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            away: Bounded::new(AWAY_MAX),
            is_at_threshold: false,
        }
    }

    fn mark(&self) {
        self.marks.mark(self.current.record.lun);
    }

    /// The current word for `nexus`. During a change, it reflects only the access that is removed.
    pub(crate) fn word(&self, nexus: &Nexus) -> GateWord {
        let current = self.current.word(nexus);
        match &self.next {
            Some(next) if current.narrows_to(next.word(nexus)) => next.word(nexus),
            _ => current,
        }
    }

    /// Begins a change: publishes what it takes away, and returns the nexuses that lose something.
    pub(crate) fn begin(&mut self, next: Rules) -> Vec<Arc<NexusUnit>> {
        self.next = Some(Arc::new(next));
        self.mark();
        let mut narrowed = Vec::new();
        for (nexus, unit) in &self.nexuses {
            let (before, after) = (self.current.word(nexus), self.word(nexus));
            if before.narrows_to(after) {
                unit.gate.publish(after);
                if after.grant() != Grant::ReadWrite
                    || !reservation::access::Rights::WRITE.permits(after.column())
                {
                    unit.note_write_loss();
                }
                narrowed.push(unit.clone());
            } else if let Some(next) = &self.next
                && self.current.window_shrinks(next, nexus)
            {
                narrowed.push(unit.clone());
            }
        }
        narrowed
    }

    /// May an initiator write these bytes of a mailbox? While a change is under way, only if it may before and after.
    pub(crate) fn may_write(&self, initiator: &str, bytes: Range<u64>) -> bool {
        let next = self.next.as_ref();
        self.current.may_write(initiator, &bytes)
            && next.is_none_or(|next| next.may_write(initiator, &bytes))
    }

    /// Ends a change after the drain: publishes what it gives.
    pub(crate) fn finish(&mut self) {
        self.mark();
        if let Some(next) = self.next.take() {
            self.current = next;
        }
        for (nexus, unit) in &self.nexuses {
            unit.gate.publish(self.current.word(nexus));
        }
    }

    /// A registrant's attached sessions. There are several only if initiators are registrants.
    pub(crate) fn sessions_of(&self, registrant: &Nexus) -> Vec<Arc<NexusUnit>> {
        if !registrant.is_whole_initiator() {
            return self.nexuses.get(registrant).cloned().into_iter().collect();
        }
        let of_it = self.nexuses.values();
        of_it
            .filter(|unit| registrant.covers(&unit.nexus))
            .cloned()
            .collect()
    }

    /// Establishes a unit attention condition for a registrant, even if it is logged out. Each of its sessions gets it, because
    /// a migrating guest has two, and it is unknown which one it will use.
    pub(crate) fn attention(&mut self, nexus: &Nexus, attention: UnitAttention) {
        let reservations = &self.current.reservations;
        let registrant = reservations.persistent.registrant_of(nexus).into_owned();
        let units = self.sessions_of(&registrant);
        if units.is_empty() {
            let pending = self.away.entry(&registrant, AttentionSet::default());
            *pending = pending.with(attention);
        }
        for unit in units {
            unit.attention(attention);
        }
    }

    /// Warns each nexus once when the threshold is reached. Below the threshold, a warning that is still pending is dropped.
    pub(crate) fn set_at_threshold(&mut self, is_at_threshold: bool) {
        if std::mem::replace(&mut self.is_at_threshold, is_at_threshold) == is_at_threshold {
            return;
        }
        for unit in self.nexuses.values() {
            match is_at_threshold {
                true => unit.attention(THRESHOLD),
                false => unit.clear_attention(THRESHOLD),
            }
        }
    }

    /// Adds a nexus that has logged in.
    pub(crate) fn insert(&mut self, unit: Arc<NexusUnit>) {
        if self.is_at_threshold {
            unit.attention(THRESHOLD);
        }
        self.nexuses.insert(unit.nexus.clone(), unit);
        self.mark();
    }

    /// Conditions that were established for `nexus` while it was away.
    pub(crate) fn returning(&mut self, nexus: &Nexus) -> AttentionSet {
        let reservations = &self.current.reservations;
        let registrant = reservations.persistent.registrant_of(nexus).into_owned();
        let told = self.away.remove(&registrant);
        // The conditions may date from when each nexus was a registrant.
        told.or_else(|| self.away.remove(nexus)).unwrap_or_default()
    }

    /// Removes a nexus. Its pending conditions are kept for its return, or go to the registrant's other sessions. Resets, new
    /// ALUA states and the threshold warning are dropped, because each new nexus gets its own.
    pub(crate) fn remove(&mut self, unit: &Arc<NexusUnit>) {
        if self
            .nexuses
            .get(&unit.nexus)
            .is_some_and(|present| Arc::ptr_eq(present, unit))
        {
            self.nexuses.remove(&unit.nexus);
            self.mark();
        }
        for attention in UnitAttention::ALL {
            if !attention.is_reset()
                && attention != THRESHOLD
                && attention != UnitAttention::AsymmetricAccessStateChanged
                && unit.pending_attentions().contains(attention)
            {
                self.attention(&unit.nexus, attention);
            }
        }
    }
}
