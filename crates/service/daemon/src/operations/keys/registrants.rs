//! The setting `--registrants` of a volume: whether a registration belongs to one session, or to all sessions of an initiator.
//! The setting is stored with the volume's keys.

use std::sync::Arc;

use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::Registrants;
use logical_unit::IdentifyError;
use reservation::machine::Ambiguous;

use super::KeyOps;
use crate::lookup;

impl KeyOps {
    /// Sets whether the volume's registrants are sessions or initiators. The caller must hold the volume's lock.
    pub(in crate::operations) fn set_registrants(
        &self,
        name: &str,
        registrants: Registrants,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let lun = lookup::volume(&self.pool, name)?.lun();
        let target = Arc::clone(&self.target);
        let changed = self
            .threads
            .on_control(move || async move { target.identify(lun, registrants.into()).await })?;
        if changed.map_err(|error| explain(name, &error))? {
            let event = Event::VolumeRegistrantsChanged {
                volume: name.to_owned(),
                registrants,
                by: operator.clone(),
            };
            self.audit.log().record(event);
        }
        Ok(())
    }
}

fn explain(volume: &str, error: &IdentifyError) -> Failure {
    let advice = match error {
        IdentifyError::Ambiguous(Ambiguous::Keys(_) | Ambiguous::Sessions(_)) => format!(
            "'{}' shows the registrations; make the initiators unregister, or remove them with 'ringfence keys remove'",
            advice::command!("keys {}", volume)
        ),
        IdentifyError::Ambiguous(Ambiguous::Lost) => {
            format!("see '{}'", advice::command!("keys {}", volume))
        }
        _ => format!("see '{}'", advice::command!("volume show {}", volume)),
    };
    let message = format!("the registrant mode of volume {volume} is unchanged: {error}");
    match error {
        IdentifyError::Ambiguous(_) => Failure::wrong_state(message),
        _ => Failure::refused(message),
    }
    .advise(advice)
}
