//! Passes requests to the operations that carry them out. Each operation's file lists the commands that it handles.

use std::sync::Arc;

use api::events::Operator;
use api::failure::{Code, Failure};
use api::protocol::{Answer, Call, Handler, Request, Sink, WantedPool};

use super::Operations;
use crate::credentials::{Commands, SharingRole, handles_credentials};

impl Handler for Operations {
    fn handle(
        &self,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        self.check_anonymous(operator)?;
        self.wait_for_volumes(&request, operator)?;
        let needs_lease = request.needs_lease();
        let answer = self
            .take_topic(&request, None)
            .and_then(|_turn| request.dispatch(self, Call { operator, sink }));
        if needs_lease {
            cluster::active::still_serves(&self.pool)?;
        }
        answer
    }

    fn handle_in(
        &self,
        wanted: WantedPool,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        self.check_anonymous(operator)?;
        let staying = self.locks.shared()?;
        let pool = Arc::clone(&self.pool);
        let own = self
            .threads
            .on_control(move || async move { pool.uuid().await })?;
        // Tenants never see the pool's UUID. They are shown the tenant's UUID in its place, so a tenant's request is compared
        // with that UUID.
        let uuid = match (own, request.tenant()) {
            (None, _) => None,
            (Some(own), None) => Some(own.to_string()),
            (Some(_), Some(tenant)) => Some(self.tenants.uuid(tenant)?),
        };
        wanted.check(uuid.as_deref())?;
        // The shared pool lock keeps the checked pool from being exported while the request runs. Release it for the requests
        // below. The first four take the lock exclusively. The last two only wait, and must not block an export.
        let lets_go = matches!(
            request.innermost(),
            Request::PoolImport(_)
                | Request::PoolExport(_)
                | Request::PoolJoin(_)
                | Request::PoolAccept(_)
                | Request::Events(_)
                | Request::JobWait(_)
        );
        let _staying = (!lets_go).then_some(staying);
        self.handle(request, operator, sink)
    }
}

impl Operations {
    /// Runs a command on alerts, tokens or CHAP accounts.
    fn with_credentials<T>(&self, command: impl FnOnce(&Commands<'_>) -> T) -> T {
        let commands = Commands {
            credentials: &self.credentials,
            share: &|| self.servers.share_and_tell(),
            role: if self.servers.is_shared() {
                SharingRole::Serving {
                    knows_templates: self.pool.may_write(volume_manager::Feature::AlertTemplates),
                }
            } else {
                SharingRole::Alone
            },
            log: self.audit.log(),
        };
        command(&commands)
    }

    /// Refuses a request without a token if the pool has tenants. A standby does not know whether the pool has tenants, so it
    /// forwards such requests from programs on its own server. The active server therefore has to check them here.
    fn check_anonymous(&self, operator: &Operator) -> Result<(), Failure> {
        let is_anonymous = matches!(operator, Operator::Token { token, .. } if token == "none");
        match is_anonymous
            && !self.tenants.is_empty()
            && !self.credentials.tokens.has("none", |_| true)
        {
            true => {
                Err(Failure::refused("this request requires a token").with_code(Code::NotPermitted))
            }
            false => Ok(()),
        }
    }
}

handles_credentials!(Operations);
