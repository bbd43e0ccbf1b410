//! Passes a member's PREEMPT AND ABORT from its logical unit to its domain's coordinator (decision 33).

use std::sync::Weak;

use fencing::coordinator::{Reply, RequestError};
use logical_unit::{Arbiter, Arbitration, LocalFuture};
use uuid::Uuid;

use super::Domains;

/// Passes preempts from the SCSI target to the domains. The reference is weak, because the domains own the target.
pub(super) struct Preempts(pub(super) Weak<Domains>);

impl Arbiter for Preempts {
    fn fence(&self, volume: Uuid, sender: &str, member: &str) -> LocalFuture<Arbitration> {
        let mut all = self.0.upgrade().into_iter().flat_map(|it| it.all());
        let running = all.find(|it| it.domain().volumes.contains(&volume));
        let reply = running.map(|it| it.preempt(sender, member));
        Box::pin(async move {
            let Some(reply) = reply else {
                return Arbitration::Undecided;
            };
            match reply.await {
                Ok(Reply::Fenced(_)) => Arbitration::Won,
                Ok(Reply::Refused(RequestError::AskerFenced { .. })) => Arbitration::Lost,
                other => {
                    tracing::warn!(%volume, reply = ?other, "a member's preempt has fenced nobody");
                    Arbitration::Undecided
                }
            }
        })
    }
}
