//! What a domain with `--fence-on-preempt` requires of its volumes and of the pool.

use std::sync::{Arc, MutexGuard};

use api::events::Operator;
use api::failure::{Code, Failure};
use volume_manager::Feature;
use volume_manager::pool::documents;

use super::DomainOps;
use crate::domains::{KIND, parse};
use crate::explain::explain;
use crate::lookup;

impl DomainOps {
    /// Refuses the option while a server of the pool does not know it.
    pub(super) fn check_servers_fence_on_preempt(&self) -> Result<(), Failure> {
        let allowed = self
            .pool
            .require(Feature::FenceOnPreempt, "--fence-on-preempt");
        allowed.map_err(|error| explain(&error))
    }

    /// Gives a volume `--registrants initiator` and `--persist always`, before it joins such a domain.
    pub(super) fn prepare_for_preempts(
        &self,
        name: &str,
        operator: &Operator,
    ) -> Result<(), Failure> {
        // A long command on one volume must not hold up the changes of all domains.
        if !self.locks.is_idle(&name.to_owned()) {
            let busy = Failure::refused(format!("another command is changing volume {name}"));
            return Err(busy
                .with_code(Code::TryAgain)
                .advise("try again when it has ended"));
        }
        self.volumes.keep_keys_by_initiator(name, operator)
    }

    /// Lets older versions open the pool again, if no stored domain has the option any more.
    pub(super) fn drop_unused_need(&self) {
        let pool = Arc::clone(&self.pool);
        let dropped = self.threads.run(move || async move {
            let stored = documents::list_settled(&pool, KIND).await?;
            match stored
                .iter()
                .all(|it| parse(it).is_ok_and(|it| !it.fence_on_preempt))
            {
                true => pool.set_needed(Feature::FenceOnPreempt, false).await,
                false => Ok(()),
            }
        });
        if let Err(failure) = dropped.and_then(|it| it.map_err(|error| explain(&error))) {
            tracing::warn!(%failure, "the pool may need the feature fence-on-preempt until the next domain is deleted");
        }
    }

    /// Refuses `--registrants session` for a volume of such a domain. No domain changes until the result is dropped.
    pub(in crate::operations) fn allow_session_registrants(
        &self,
        name: &str,
    ) -> Result<MutexGuard<'_, ()>, Failure> {
        // It waits for a long command on the volume before it holds up the domains.
        drop(self.locks.change_volumes([name])?);
        let held = self.hold_changes();
        let volume = lookup::volume(&self.pool, name)?.uuid();
        match self.domains.of_volume(volume) {
            Some(domain) if domain.fence_on_preempt && domain.mailbox != volume => Err(Failure::wrong_state(format!(
                "volume {name} needs --registrants initiator, because fence domain {} has --fence-on-preempt", domain.name
            )).advise("take the volume out of that domain first, or delete the domain")),
            _ => Ok(held),
        }
    }
}
