//! The serving head keeps the pool's document of credentials and its own copy the same.

use std::sync::Arc;

use api::credentials::{Digests, Saved};
use api::events::Operator;
use api::failure::Failure;
use api::model::SessionAuth;
use credentials::{Document, Sharing, exchange};
use volume_manager::Feature;

use super::{Operations, ServerOps};
use crate::credentials::{
    Commands, KIND, NAME, Role, handles_credentials, older_head, record_changes,
};
use crate::explain::explain;

handles_credentials!(Operations);

impl ServerOps {
    /// Puts the pool's credentials in force, before anybody may log in. It writes nothing to the pool.
    pub(crate) fn read_credentials(&self) -> Result<(), Failure> {
        let (pool, stored) = self.stored_credentials()?;
        if let Err(failure) = self.credentials.serve(pool, stored) {
            tracing::error!(%failure, "no token is accepted, and CHAP is required");
        }
        Ok(())
    }

    /// Puts the credentials of an imported pool in force. Sessions that logged in without CHAP end if the pool requires it.
    pub(super) fn import_credentials(&self) -> Result<(), Failure> {
        self.read_credentials()?;
        if self.credentials.chap().is_some() {
            let sessions = self.service.sessions().into_iter();
            for session in sessions
                .filter(|session| session.auth == SessionAuth::None && session.tenant.is_none())
            {
                self.service.drop_session(session.id);
            }
        }
        Ok(())
    }

    /// The identity of the pool, and its document.
    fn stored_credentials(
        &self,
    ) -> Result<(Option<uuid::Uuid>, serde_json::Result<Option<Document>>), Failure> {
        let pool = Arc::clone(&self.pool);
        self.run(move || async move {
            let document = pool.documents_of(KIND).load(NAME).await;
            (pool.uuid().await, document)
        })
    }

    /// Merges this head's copy and the pool's document, in both directions.
    pub(super) fn share_credentials(&self) -> Result<Sharing, Failure> {
        let _storing = self.credentials.storing.lock();
        let _shared = self.shared()?;
        let (uuid, stored) = self.stored_credentials()?;
        let is_stored = matches!(stored, Ok(Some(_)));
        let in_pool = self.credentials.serve(uuid, stored)?;
        let differs = is_stored && in_pool != self.credentials.document();
        let result = if uuid.is_none() {
            Ok(Sharing::NoPool)
        } else if !self.pool.may_write(Feature::PoolCredentials) {
            Ok(Sharing::Withheld)
        } else {
            let (pool, document) = (Arc::clone(&self.pool), self.credentials.publish());
            let kept = self.run(move || async move {
                // An older version would serve the pool without CHAP. It must refuse the pool for as long as an account is
                // stored.
                let has_accounts = !document.chap.is_empty();
                if has_accounts {
                    pool.set_needed(Feature::PoolCredentials, true).await?;
                }
                if document != in_pool {
                    pool.documents_of(KIND).store(NAME, &document).await?;
                }
                pool.set_needed(Feature::PoolCredentials, has_accounts)
                    .await
            })?;
            kept.map(|()| Sharing::Stored)
                .map_err(|error| explain(&error))
        };
        // Before the pool has a document, each head has its own credentials, as in older versions.
        let is_behind = result == Ok(Sharing::Withheld) && differs;
        let older = is_behind.then(older_head);
        self.credentials
            .note_sharing(result.as_ref().err().or(older.as_ref()));
        result
    }

    /// Shares a change, and has the standbys notice it at once.
    fn share_and_tell(&self) -> Result<Sharing, Failure> {
        let shared = self.share_credentials();
        if self.is_shared() {
            self.tell_heads()?;
        }
        shared
    }

    /// What the notice says of the credentials; `None` while a head does not know them.
    pub(super) fn credentials_digests(&self) -> Option<Digests> {
        let is_shared = self.pool.may_write(Feature::PoolCredentials);
        is_shared.then(|| self.credentials.digests())
    }

    /// Answers a standby that exchanges credentials.
    pub(super) fn answer_credentials(&self, offer: &exchange::Offer) -> exchange::Reply {
        let heads = self.known_heads();
        let Some(head) = heads.into_iter().find(|head| head.key == offer.key) else {
            return Err(Failure::refused("the pool does not know this server"));
        };
        if !self.pool.may_write(Feature::PoolCredentials) {
            return Err(older_head());
        }
        self.still_serves()?;
        let changes = self.credentials.merge(&offer.document);
        record_changes(
            self.audit.log(),
            &changes,
            &Operator::Head { head: head.name },
        );
        self.share_and_tell()?;
        Ok(self.credentials.document())
    }

    /// Restores the credentials of a backup, or only checks them. Returns warnings.
    pub(super) fn restore_credentials(
        &self,
        saved: Option<&Saved>,
        dry_run: bool,
        by: &Operator,
    ) -> Result<Vec<String>, Failure> {
        let Some(saved) = saved else {
            return Ok(Vec::new());
        };
        if !saved.chap.is_empty() && !self.pool.may_write(Feature::PoolCredentials) {
            return Err(older_head().about("the backup has CHAP accounts"));
        }
        // The pool may be so new that this head still has the CHAP accounts of the one before.
        self.read_credentials()?;
        let (change, warnings) = self.credentials.plan_restore(saved, by)?;
        if !dry_run {
            record_changes(self.audit.log(), &self.credentials.merge(&change), by);
            self.share_and_tell()?;
        }
        Ok(warnings)
    }
}

impl Operations {
    /// Runs a command on alerts, tokens or CHAP accounts.
    fn with_credentials<T>(&self, command: impl FnOnce(&Commands<'_>) -> T) -> T {
        let commands = Commands {
            credentials: &self.credentials,
            share: &|| self.servers.share_and_tell(),
            role: if self.servers.is_shared() {
                Role::Serving {
                    knows_templates: self.pool.may_write(volume_manager::Feature::AlertTemplates),
                }
            } else {
                Role::Alone
            },
            log: self.audit.log(),
        };
        command(&commands)
    }
}
