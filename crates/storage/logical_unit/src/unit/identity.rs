//! What counts as one registrant. An operator chooses it, and it is stored with the keys.
//!
//! By default a registrant is a nexus: an initiator name, an ISID and a relative target port. It keeps its registration across
//! logout, reconnect and restart. A volume can instead treat all sessions of an initiator as one registrant (decision 10). An
//! NVMe registrant is a host NQN and a host ID, on all portals.
//!
//! Each portal is a separate target port, and its portal group tag is its relative target port. The pool stores that number with
//! the portal's address, because it is part of a registrant's identity.
//!
//! libiscsi, and so QEMU, picks a new ISID at every reconnect, so its login does not end the session that it replaces. Two rules
//! keep a late write of that session from landing: `iscsi/src/target/abandoned.rs` and `portals/src/registry/challenge.rs`.

use block::BlockDevice;
use reservation::Identity;
use reservation::machine::{self, Ambiguous};
use thiserror::Error;

use super::LogicalUnit;
use super::keys::{NotPersisted, Undecided};

/// Why it was not changed.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum IdentifyError {
    /// No logical unit has the number.
    #[error("no logical unit has LUN {0}")]
    NoSuchUnit(u16),
    /// The existing registrations cannot be converted.
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
    /// The logical unit is not ready, for this reason.
    #[error("the logical unit is not ready: {0}")]
    NotReady(String),
    /// The private region could not be written; nothing has changed.
    #[error("the private region could not be written; nothing has changed")]
    NotPersisted,
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// What counts as one registrant. While the keys cannot be read, this is the last known value.
    pub fn identity(&self) -> Identity {
        let access = self.access.lock();
        access.current.reservations.persistent.identity
    }

    /// Sets what counts as one registrant, and converts the registrations. Returns false if nothing changed.
    pub(crate) async fn identify(&self, identity: Identity) -> Result<bool, IdentifyError> {
        let change = self.changing().await;
        let current = self.access.lock().current.clone();
        if current.unreadable || self.is_removed() {
            let reason = self.failure().unwrap_or_else(|| "it is not served".into());
            return Err(IdentifyError::NotReady(reason));
        }
        let step = machine::identify(&current.reservations, identity)?;
        if !step.effects.persist {
            return Ok(false);
        }
        match change.persist(&current.reservations, &step.state).await {
            Ok(()) => {}
            Err(NotPersisted::Unchanged) => return Err(IdentifyError::NotPersisted),
            Err(NotPersisted::Unknown(reason)) => {
                change.leave_undecided(Undecided::event(step));
                change.fail_closed(&current, reason.clone()).await;
                return Err(IdentifyError::NotReady(reason));
            }
        }
        change.adopt(&current, step, None).await;
        Ok(true)
    }
}
