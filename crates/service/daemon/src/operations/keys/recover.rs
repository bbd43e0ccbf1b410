//! `keys recover`: an operator chooses one copy of a volume's keys when the copies have no quorum.

use std::sync::Arc;

use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{Keys, KeysCopy, KeysRecovery, LostUntil};
use volume_manager::pool::{KeysInspection, KeysVersion, recover_keys};

use super::{KeyOps, lost_until, registrations, replicas, reservation};
use crate::explain::explain;
use crate::lookup;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    KeysRecoverShow { volume, from } => self.reservations.keys_recover_show(&volume, &from),
    KeysRecover { volume, from, proof, clear, until } => {
        self.reservations.keys_recover(&volume, &from, proof, (!clear).then_some(until), operator)
    },
    KeysClearLost { volume } => self.reservations.keys_clear_lost(&volume, operator),
}

impl KeyOps {
    /// The copies of the keys of `volume`, whether or not it is served.
    pub(in crate::operations) fn keys_inspect(
        &self,
        volume: &str,
    ) -> Result<KeysInspection, Failure> {
        let (pool, owned) = (Arc::clone(&self.pool), volume.to_owned());
        self.threads
            .run(move || async move { recover_keys::inspect(&pool, &owned).await })?
            .map_err(|error| explain(&error))
    }

    /// Shows what recovering the keys of `volume` from the device `from` would do. Changes nothing.
    pub(super) fn keys_recover_show(
        &self,
        volume: &str,
        from: &str,
    ) -> Result<KeysRecovery, Failure> {
        let inspection = self.keys_inspect(volume)?;
        lookup::device_info(&self.pool, &self.threads, from)?;
        present(volume, from, inspection)
    }

    /// Recovers the keys of `volume` from the copy on the device `from`. Guests are then told that reservation information was
    /// lost, until the condition in `until` is met. If `until` is `None`, that state is cleared at once. `proof` is the token
    /// that `keys_recover_show` returned, which identifies the copy that the operator has seen.
    pub(in crate::operations) fn keys_recover(
        &self,
        volume: &str,
        from: &str,
        proof: u64,
        until: Option<LostUntil>,
        operator: &Operator,
    ) -> Result<Keys, Failure> {
        let _shared = self.locks.shared()?;
        let held = self.serving.hold_named(volume)?;
        let shown = self.keys_recover_show(volume, from)?;
        let _acting = self.audit.acting(volume, operator);
        let (pool, owned, device) = (Arc::clone(&self.pool), volume.to_owned(), from.to_owned());
        held.withdraw()?;
        // If `until` is `None`, `end_lost_information` below clears the state "reservation information lost". Use `Replaced`
        // until then, so that a guest's registration cannot end that state earlier.
        let lost_until = match until {
            Some(LostUntil::Registered) => reservation::LostUntil::Registered,
            Some(LostUntil::Replaced) | None => reservation::LostUntil::Replaced,
        };
        // The pool reads the copies again, and refuses if they differ from what the operator was shown.
        let recovered = self.threads.run(move || async move {
            recover_keys::recover(&pool, &owned, &device, proof, lost_until).await
        })?;
        if recovered.is_ok() {
            self.audit.log().record(Event::KeysRecovered {
                volume: volume.to_owned(),
                device: from.to_owned(),
                copy_sequence: shown.chosen.sequence,
                until,
                by: operator.clone(),
            });
        }
        let served = held.bring_in_line();
        if let Err(error) = recovered {
            let failure = explain(&error);
            return Err(match served {
                Ok(_) => failure,
                Err(again) => failure.advise(format!("restart the daemon ({again})")),
            });
        }
        served.map_err(|failure| {
            Failure::failed(format!(
                "the keys of volume {volume} are recovered, but it cannot be served: {failure}"
            ))
            .advise("restart the daemon")
        })?;
        if until.is_none() {
            self.end_lost_information(volume)?;
        }
        self.keys(volume)
    }

    pub(super) fn keys_clear_lost(
        &self,
        volume: &str,
        operator: &Operator,
    ) -> Result<Keys, Failure> {
        let _shared = self.locks.shared()?;
        let _held = self.serving.hold_named(volume)?;
        let _acting = self.audit.acting(volume, operator);
        self.end_lost_information(volume)?;
        self.keys(volume)
    }

    fn end_lost_information(&self, name: &str) -> Result<(), Failure> {
        let (target, lun) = (
            Arc::clone(&self.target),
            lookup::volume(&self.pool, name)?.lun(),
        );
        self.threads
            .on_control(move || async move { target.end_lost_information(lun).await })?
            .map_err(|error| {
                Failure::refused(format!(
                    "the keys of volume {name} are not cleared: {error}"
                ))
            })
    }
}

fn present(volume: &str, from: &str, inspection: KeysInspection) -> Result<KeysRecovery, Failure> {
    let Some(reason) = inspection.problem else {
        return Err(Failure::refused(format!(
            "the keys of volume {volume} have their quorum: there is nothing to recover"
        ))
        .advise("'ringfence keys' shows them; an outdated copy is repaired automatically"));
    };
    let is_chosen = |version: &KeysVersion| version.devices.iter().any(|device| device == from);
    let chosen = inspection
        .versions
        .iter()
        .find(|version| is_chosen(version));
    let Some(chosen) = chosen else {
        let readable: Vec<String> = inspection
            .versions
            .iter()
            .flat_map(|version| version.devices.clone())
            .collect();
        return Err(Failure::refused(format!(
            "device {from} has no readable copy of the keys of volume {volume}"
        ))
        .advise(match readable.as_slice() {
            [] => "no device has a readable copy: bring a device with a copy back first".to_owned(),
            devices => format!("there is a readable copy on {}", devices.join(", ")),
        }));
    };
    let others = inspection
        .versions
        .iter()
        .filter(|version| !is_chosen(version));
    Ok(KeysRecovery {
        volume: volume.to_owned(),
        reason,
        proof: chosen.token,
        chosen: copy(chosen)?,
        others: others.map(copy).collect::<Result<_, _>>()?,
        unreadable: replicas(inspection.replicas)
            .into_iter()
            .filter(|replica| replica.sequence.is_none())
            .collect(),
    })
}

fn copy(version: &KeysVersion) -> Result<KeysCopy, Failure> {
    let state = version.state.as_ref().map_err(|why| {
        Failure::failed(format!(
            "the copy of the keys on {} cannot be understood: {why}",
            version.devices.join(", ")
        ))
    })?;
    Ok(KeysCopy {
        devices: version.devices.clone(),
        sequence: version.sequence,
        generation: state.generation,
        lost_until: lost_until(state),
        reservation: reservation(state),
        registrations: registrations(state),
    })
}
