//! The oracle of fences and keys: who may use a volume, and which keys it must have.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::rc::Rc;

use super::GUESTS;
use super::initiator::{Keys, Reservation, Session};

/// One of the things that can keep a guest out. A change lasts from its first try until one is acknowledged. Meanwhile the
/// guest may or may not have access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    Opening,
    Open,
    Closing,
    Closed,
}

/// A guest's standing on one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    pub grant: Gate,
    /// A closed grant is `ro`, and not `none`.
    pub keeps_reading: bool,
    pub registration: Gate,
    pub domain: Gate,
    /// A guest that was preempted comes back with a new key, so that a delayed PREEMPT does not hit it.
    pub key: u64,
    /// Where its registration was acknowledged.
    pub portals: BTreeSet<Ipv4Addr>,
    /// Counts the changes.
    pub revision: u64,
}

impl Standing {
    pub fn new(key: u64) -> Self {
        Self {
            grant: Gate::Opening,
            keeps_reading: false,
            registration: Gate::Opening,
            domain: Gate::Open,
            key,
            portals: BTreeSet::new(),
            revision: 0,
        }
    }

    pub fn has(&self, gate: Gate) -> bool {
        [self.grant, self.registration, self.domain].contains(&gate)
    }

    pub fn is_admitted(&self) -> bool {
        self.may_register() && self.registration == Gate::Open
    }

    pub fn is_admitted_on(&self, session: &Session) -> bool {
        self.is_admitted() && self.portals.contains(&session.portal)
    }

    pub fn may_register(&self) -> bool {
        [self.grant, self.domain] == [Gate::Open; 2]
            && matches!(self.registration, Gate::Opening | Gate::Open)
    }

    pub fn may_read(&self) -> bool {
        self.domain != Gate::Closed && (self.grant != Gate::Closed || self.keeps_reading)
    }

    /// Whether the volume has its key, if that is certain.
    fn has_key(&self) -> Option<bool> {
        match (self.domain, self.registration) {
            (Gate::Closed, _) | (Gate::Open, Gate::Closed) => Some(false),
            (Gate::Open, Gate::Open) => Some(true),
            _ => None,
        }
    }
}

pub struct Access {
    pub guests: [Standing; GUESTS],
    pub kind: Reservation,
    /// The key of a holder, while a reservation is known to exist.
    pub holder: Option<u64>,
    /// The last one that was read.
    pub generation: u32,
    /// The revision of each standing when a guest last read the keys.
    read_at: [u64; GUESTS],
    /// The sessions on which a REGISTER was lost. It may still arrive, and would rightly undo a PREEMPT.
    pub lost_registrations: Vec<Rc<Session>>,
    /// The PREEMPT that is under way may have been carried out.
    pub has_tried_to_preempt: bool,
}

impl Access {
    pub fn new(kind: Reservation, keys: [u64; GUESTS]) -> Self {
        Self {
            guests: keys.map(Standing::new),
            kind,
            holder: None,
            generation: 0,
            read_at: [0; GUESTS],
            lost_registrations: Vec::new(),
            has_tried_to_preempt: false,
        }
    }

    pub fn all_are_admitted(&self) -> bool {
        self.guests.iter().all(Standing::is_admitted)
    }

    pub fn keys_are_certain(&self) -> bool {
        self.guests.iter().all(|it| it.has_key().is_some())
    }

    /// Judges the keys on the disks at any moment. A change that is not acknowledged may be there or not.
    pub fn check_stored(&self, stored: &reservation::State) -> anyhow::Result<()> {
        let found = BTreeSet::from_iter(stored.registrants.values().map(|it| it.key.0));
        let present = self
            .guests
            .iter()
            .zip(self.read_at)
            .filter(|(it, read_at)| {
                // A domain removes the key from a volume that is not served only when that volume is served again.
                let may_be_pending = it.domain == Gate::Closed && it.revision != *read_at;
                it.has_key()
                    .filter(|_| !may_be_pending)
                    .unwrap_or(found.contains(&it.key))
            });
        let expected = BTreeSet::from_iter(present.map(|(it, _)| it.key));
        anyhow::ensure!(
            found == expected,
            "it has the keys {found:?}, and not {expected:?}"
        );
        let Some(key) = self.holder else {
            return Ok(());
        };
        // A PREEMPT that removes the holder's key also takes its reservation.
        let is_held = stored.reservation.as_ref().is_some_and(|it| {
            let holder = it.holder.as_ref().and_then(|nexus| stored.key_of(nexus));
            it.kind as u8 == self.kind as u8
                && (holder.is_none_or(|it| it.0 == key) || !found.contains(&key))
        });
        anyhow::ensure!(
            is_held,
            "key {key} has reserved it, and it has {:?}",
            stored.reservation
        );
        Ok(())
    }

    /// Judges keys that were read while they were certain, and learns from them.
    pub fn check(&mut self, found: &Keys) -> Result<(), String> {
        let expected = BTreeSet::from_iter(
            self.guests
                .iter()
                .filter(|it| it.has_key() == Some(true))
                .map(|it| it.key),
        );
        let (holder, generation) = (self.holder, self.generation);
        let is_held = holder.is_none_or(|key| match self.kind {
            Reservation::RegistrantsOnly => found.holders == [key].into(),
            Reservation::AllRegistrants => found.holders == expected,
        });
        if found.registered != expected || !is_held || found.generation < generation {
            return Err(format!(
                "a guest reads {found:?}, and not {expected:?} with holder {holder:?} and generation {generation} or later"
            ));
        }
        (self.holder, self.generation) = (found.holders.first().copied(), found.generation);
        self.read_at = self.guests.each_ref().map(|it| it.revision);
        Ok(())
    }
}
