//! What a domain with `--fence-on-preempt` requires of its volumes and of the pool.

use std::sync::{Arc, MutexGuard};

use api::events::domain::DomainEvent;
use api::events::{Event, Operator};
use api::failure::{Code, Failure};
use fencing::coordinator::Change;
use volume_manager::Feature;
use volume_manager::pool::documents;

use super::DomainOps;
use crate::domains::{KIND, parse};
use crate::explain::explain;
use crate::lookup;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    DomainSet { name, fence_on_preempt } => self.fence_domains.set_fence_on_preempt(&name, fence_on_preempt, operator),
}

impl DomainOps {
    fn set_fence_on_preempt(
        &self,
        name: &str,
        is_on: bool,
        operator: &Operator,
    ) -> Result<api::model::Domain, Failure> {
        let _shared = self.locks.shared()?;
        let _changing = self.hold_changes();
        let running = self.domains.find(name)?;
        let before = running.domain();
        self.check_stays(&before)?;
        if is_on {
            self.check_servers_fence_on_preempt()?;
            for volume in &before.volumes {
                self.prepare_for_preempts(&lookup::volume_name(&self.pool, *volume), operator)?;
            }
            let pool = Arc::clone(&self.pool);
            let need = move || async move { pool.set_needed(Feature::FenceOnPreempt, true).await };
            self.threads.run(need)?.map_err(|error| explain(&error))?;
        }
        let changed = self.change(&running, Change::FenceOnPreempt(is_on));
        if running.domain().fence_on_preempt != before.fence_on_preempt {
            let event = DomainEvent::DomainSet {
                domain: name.to_owned(),
                fence_on_preempt: is_on,
                by: operator.clone(),
            };
            self.audit.log().record(Event::Domain(event));
        }
        // On an error, return before `drop_unused_need` can clear the pool's feature flag `FenceOnPreempt`. If the error is a
        // timeout, the change may still take effect, and would then need the flag.
        let changed = changed?;
        self.drop_unused_need();
        Ok(changed)
    }

    /// Refuses `--fence-on-preempt` while a server of the pool runs a version without it.
    pub(super) fn check_servers_fence_on_preempt(&self) -> Result<(), Failure> {
        let allowed = self
            .pool
            .require(Feature::FenceOnPreempt, "--fence-on-preempt");
        allowed.map_err(|error| explain(&error))
    }

    /// Sets `--registrants initiator` and `--persist always` on a volume, as a domain with `--fence-on-preempt` requires.
    pub(super) fn prepare_for_preempts(
        &self,
        name: &str,
        operator: &Operator,
    ) -> Result<(), Failure> {
        // Refuse instead of waiting for the volume's lock. The caller blocks changes to all domains, and the wait could be long.
        if !self.locks.is_idle(&name.to_owned()) {
            let busy = Failure::refused(format!("another command is changing volume {name}"));
            return Err(busy
                .with_code(Code::TryAgain)
                .advise("try again when it has ended"));
        }
        self.volumes.keep_keys_by_initiator(name, operator)
    }

    /// Clears the pool's feature flag if no stored domain has `--fence-on-preempt`, so that older versions can open the pool
    /// again.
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

    /// Refuses `--registrants session` for a volume in a domain with `--fence-on-preempt`. On success, no domain can change until
    /// the returned guard is dropped.
    pub(in crate::operations) fn allow_session_registrants(
        &self,
        name: &str,
    ) -> Result<MutexGuard<'_, ()>, Failure> {
        // First wait for any long command on the volume, so that changes to domains are not blocked during that wait.
        drop(self.locks.change_volumes([name])?);
        let held = self.hold_changes();
        let volume = lookup::volume(&self.pool, name)?.uuid();
        match self.domains.of_volume(volume) {
            Some(domain) if domain.fence_on_preempt && domain.mailbox != volume => Err(Failure::wrong_state(format!(
                "volume {name} needs --registrants initiator, because fence domain {} has --fence-on-preempt", domain.name
            )).advise(format!(
                "take the volume out of that domain first, or run '{}'", advice::command!("domain set {} --fence-on-preempt off", domain.name)
            ))),
            _ => Ok(held),
        }
    }
}
