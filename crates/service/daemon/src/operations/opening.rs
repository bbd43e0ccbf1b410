//! Commands that arrive while the [volumes are being opened](volume_manager::pool::opening).
//!
//! Fences, grants and the other commands that fence agents need run at once. `health` reports the progress. All other commands
//! wait until all volumes are open, so that none mistakes an unopened volume for a failed one.

use std::sync::Arc;
use std::time::Duration;

use api::events::Operator;
use api::failure::{Code, Failure};
use api::health::{Health, Level, Problem};
use api::protocol::Request;
use api::protocol::commands::{DomainRace, DomainShow, Fence, MemberList, Unfence};
use jiff::Timestamp;
use volume_manager::pool::opening;

use super::Operations;

/// How long `health` waits for the volumes to open before it reports that they are still being opened.
const HEALTH_PATIENCE: Duration = Duration::from_secs(3);
/// How long a command from the network waits for the volumes to open before it is refused. Without a limit, programs that poll
/// would use up the connections that a fence request needs.
const NETWORK_PATIENCE: Duration = Duration::from_secs(10);

impl Operations {
    /// Waits until each volume is open or has a fault, and until its logical unit has been updated accordingly. The sites and the
    /// replica groups are loaded by then too, because commands check them before they change a volume.
    pub(crate) fn wait_until_open(&self) -> Result<(), Failure> {
        let (pool, target) = (Arc::clone(&self.pool), Arc::clone(&self.target));
        self.threads.on_control(move || async move {
            opening::ended(&pool).await;
            for unit in target.logical_units() {
                unit.opening_ended().await;
            }
        })?;
        self.is_open.get_or_init(|| self.replicas.refresh());
        Ok(())
    }

    /// Like [`Self::wait_until_open`], but waits for at most `patience`. Returns whether all volumes are open.
    pub(crate) fn opens_within(&self, patience: Duration) -> Result<bool, Failure> {
        let pool = Arc::clone(&self.pool);
        let ended = move || async move {
            reactor::timeout(patience, opening::ended(&pool))
                .await
                .is_ok()
        };
        match self.threads.on_control(ended)? {
            true => self.wait_until_open().map(|()| true),
            false => Ok(false),
        }
    }

    /// Waits until the volumes that `request` needs are open.
    pub(super) fn wait_for_volumes(
        &self,
        request: &Request,
        operator: &Operator,
    ) -> Result<(), Failure> {
        if self.is_open.get().is_some() {
            return Ok(());
        }
        match request.innermost() {
            Request::Fence(Fence { domain, .. })
            | Request::Unfence(Unfence { domain, .. })
            | Request::DomainRace(DomainRace { domain, .. })
            | Request::MemberList(MemberList { domain })
            | Request::DomainShow(DomainShow { name: domain }) => {
                let name = api::names::tenant::join(request.tenant(), domain);
                let (domains, found) = (Arc::clone(&self.domains), self.domains.named(&name));
                self.threads.on_control(move || async move {
                    if let Some(running) = found {
                        domains.open_first(&running.domain()).await;
                    }
                })
            }
            Request::Warnings(it) => self.wait_for_volumes(&it.request, operator),
            Request::Grant(_)
            | Request::GrantRemove(_)
            | Request::GrantsTo(_)
            | Request::SessionList(_)
            | Request::SessionDrop(_)
            | Request::Quorum(_)
            | Request::HeadList(_)
            | Request::Events(_)
            | Request::Health(_) => Ok(()),
            _ if matches!(operator, Operator::Token { .. } | Operator::Remote { .. }) => {
                match self.opens_within(NETWORK_PATIENCE)? {
                    true => Ok(()),
                    false => Err(Failure::refused("this server is still opening the volumes")
                        .with_code(Code::TryAgain)
                        .advise("try again; 'ringfence health' shows how far it is")),
                }
            }
            _ => self.wait_until_open(),
        }
    }

    /// Waits up to [`HEALTH_PATIENCE`] for the volumes to open. Returns `None` if they are all open by then, and otherwise a
    /// health report that says how many are open.
    pub(super) fn health_while_opening(&self) -> Result<Option<Health>, Failure> {
        let since = Timestamp::now();
        if self.is_open.get().is_some() || self.opens_within(HEALTH_PATIENCE)? {
            return Ok(None);
        }
        let volumes = self.pool.volumes();
        let open = volumes.iter().filter(|it| !it.is_unopened()).count();
        let problem = Problem {
            id: "volumes-opening".into(),
            level: Level::Warning,
            what: format!(
                "this server has opened {open} of {} volumes, and the pool is not checked yet",
                volumes.len()
            ),
            advice: Some("wait; a volume that a guest asks for is opened first".into()),
            since,
        };
        Ok(Some(Health::new(vec![problem], "")))
    }
}
