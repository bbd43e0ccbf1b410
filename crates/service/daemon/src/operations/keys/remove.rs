//! `keys remove` and `keys clear`: an operator removes registrations that no guest will remove any more.

use std::sync::Arc;

use api::events::Operator;
use api::failure::Failure;
use api::model::{Keys, registration_key};
use api::protocol::WhichKeys;
use logical_unit::{Removal, RemovalError};
use reservation::Key;

use super::KeyOps;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    KeysRemove { volume, which, generation } => self.reservations.keys_remove(&volume, &which, generation, operator),
}

impl KeyOps {
    /// Removes registrations. Returns only when the removal is durable and their owners' I/O has ended.
    pub(super) fn keys_remove(
        &self,
        name: &str,
        which: &WhichKeys,
        generation: u32,
        operator: &Operator,
    ) -> Result<Keys, Failure> {
        let which = match which {
            WhichKeys::Key(key) => {
                Removal::Key(Key(registration_key(key).map_err(Failure::usage)?))
            }
            WhichKeys::Initiator(name) => {
                Removal::Initiator(api::names::fold(api::pasted::pasted_initiator(name)))
            }
            WhichKeys::All => Removal::All,
        };
        let _shared = self.locks.shared()?;
        let held = self.serving.hold_named(name)?;
        let lun = held.volume().lun();
        let _acting = self.audit.acting(name, operator);
        let target = Arc::clone(&self.target);
        self.threads
            .on_control(move || async move {
                target.remove_registrations(lun, &which, generation).await
            })?
            .map_err(|error| explain(name, error))?;
        self.keys(name)
    }
}

fn explain(name: &str, error: RemovalError) -> Failure {
    let message = format!("the keys of volume {name} are unchanged: {error}");
    match error {
        RemovalError::NotRegistered => Failure::not_found(message).advise(format!(
            "'{}' shows who is registered",
            advice::command!("keys {}", name)
        )),
        RemovalError::Changed => Failure::wrong_state(message).advise(format!(
            "check again: {}",
            advice::command!("keys {}", name)
        )),
        RemovalError::NotServed(_) => Failure::refused(message).advise(format!(
            "bring its devices back ('ringfence device list'), or see: {}",
            advice::command!("keys recover {}", name)
        )),
        RemovalError::NotPersisted => {
            Failure::failed(message).advise("'ringfence device list' shows which device has errors")
        }
        RemovalError::WriteMayLand(_) => Failure::failed(format!(
            "the keys of volume {name} are removed, but {error}"
        ))
        .advise("fix the devices of the volume before you rely on the removal"),
    }
}
