//! The active server synchronizes its own copy of the credentials with the pool's document.

use std::sync::Arc;

use api::credentials::{Digests, Saved};
use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::SessionAuth;
use credentials::{Document, Sharing, exchange};
use disks::explain::explain;
use event_log::writer::EventLog;
use volume_manager::Feature;
use volume_manager::config::DocumentKind;

use super::ActiveServer;
use crate::active::still_serves;

/// Kind and name of the pool's document of credentials. Older versions leave it alone.
pub const KIND: DocumentKind<Document> = DocumentKind::new("credentials");
const NAME: &str = "credentials";

impl ActiveServer {
    /// Reads the pool's credentials and applies them. This must happen before anybody may log in. It writes nothing to the pool.
    pub fn read_credentials(&self) -> Result<(), Failure> {
        let (pool, stored) = self.stored_credentials()?;
        if let Err(failure) = self.parts.credentials.serve(pool, stored) {
            tracing::error!(%failure, "no token is accepted, and CHAP is required");
        }
        Ok(())
    }

    /// Puts the credentials of an imported pool in force. Sessions that logged in without CHAP end if the pool requires it.
    pub fn import_credentials(&self) -> Result<(), Failure> {
        self.read_credentials()?;
        if self.parts.credentials.chap().is_some() {
            let sessions = self.parts.service.sessions().into_iter();
            for session in sessions
                .filter(|session| session.auth == SessionAuth::None && session.tenant.is_none())
            {
                self.parts.service.drop_session(session.id);
            }
        }
        Ok(())
    }

    /// The pool's UUID, and its document of credentials.
    fn stored_credentials(
        &self,
    ) -> Result<(Option<uuid::Uuid>, serde_json::Result<Option<Document>>), Failure> {
        let pool = Arc::clone(&self.parts.pool);
        self.run(move || async move {
            let document = pool.documents_of(KIND).load(NAME).await;
            (pool.uuid().await, document)
        })
    }

    /// Merges this server's copy and the pool's document, in both directions.
    pub fn share_credentials(&self) -> Result<Sharing, Failure> {
        let _storing = self.parts.credentials.storing.lock();
        let _shared = self.parts.pool_lock.shared()?;
        let (uuid, stored) = self.stored_credentials()?;
        let is_stored = matches!(stored, Ok(Some(_)));
        let in_pool = self.parts.credentials.serve(uuid, stored)?;
        let differs = is_stored && in_pool != self.parts.credentials.document();
        let result = if uuid.is_none() {
            Ok(Sharing::NoPool)
        } else if !self.parts.pool.may_write(Feature::PoolCredentials) {
            Ok(Sharing::Withheld)
        } else {
            let (pool, mut document) = (
                Arc::clone(&self.parts.pool),
                self.parts.credentials.publish(),
            );
            if pool.may_write(Feature::CredentialGenerations) {
                document.forget_removals_if_many();
            }
            let kept = self.run(move || async move {
                // An older version ignores this document, and would serve the pool without CHAP. So the pool requires the feature
                // for as long as it stores an account, which makes that version refuse the pool.
                let has_accounts = !document.chap.is_empty();
                if has_accounts {
                    pool.set_needed(Feature::PoolCredentials, true).await?;
                }
                if document.generation.is_some() {
                    pool.set_needed(Feature::CredentialGenerations, true)
                        .await?;
                }
                if document != in_pool {
                    pool.documents_of(KIND).store(NAME, &document).await?;
                }
                pool.set_needed(Feature::PoolCredentials, has_accounts)
                    .await
                    .map(|()| document)
            })?;
            if let Ok(stored) = &kept {
                self.parts.credentials.merge(stored);
            }
            kept.map(|_| Sharing::Stored)
                .map_err(|error| explain(&error))
        };
        // Report an older server as a problem only if the pool already has a document, and it differs from this server's copy.
        // Without a document, each server has its own credentials, as in older versions.
        let is_behind = result == Ok(Sharing::Withheld) && differs;
        let older = is_behind.then(older_server);
        self.parts
            .credentials
            .note_sharing(result.as_ref().err().or(older.as_ref()));
        result
    }

    /// Stores changed credentials in the pool, and writes the notice so that the standbys see the change at once.
    pub fn share_and_tell(&self) -> Result<Sharing, Failure> {
        let shared = self.share_credentials();
        if self.is_shared() {
            self.write_notice()?;
        }
        shared
    }

    /// The digests of the credentials for the notice. `None` while some server's version does not share credentials.
    pub(super) fn credentials_digests(&self) -> Option<Digests> {
        let is_shared = self.parts.pool.may_write(Feature::PoolCredentials);
        is_shared.then(|| self.parts.credentials.digests())
    }

    /// Merges the credentials that a standby offers into this server's copy and into the pool. Returns the merged document.
    pub(crate) fn answer_credentials(&self, offer: &exchange::Offer) -> exchange::Reply {
        let servers = self.known_servers();
        let Some(server) = servers.into_iter().find(|server| server.key == offer.key) else {
            return Err(Failure::refused("the pool does not know this server"));
        };
        if !self.parts.pool.may_write(Feature::PoolCredentials) {
            return Err(older_server());
        }
        still_serves(&self.parts.pool)?;
        let changes = self.parts.credentials.merge(&offer.document);
        record_changes(
            &self.parts.log,
            &changes,
            &Operator::Server {
                server: server.name,
            },
        );
        self.share_and_tell()?;
        Ok(self.parts.credentials.document())
    }

    /// Restores the credentials of a backup, or only checks them. Returns warnings.
    pub fn restore_credentials(
        &self,
        saved: Option<&Saved>,
        dry_run: bool,
        by: &Operator,
    ) -> Result<Vec<String>, Failure> {
        let Some(saved) = saved else {
            return Ok(Vec::new());
        };
        if !saved.chap.is_empty() && !self.parts.pool.may_write(Feature::PoolCredentials) {
            return Err(older_server().about("the backup has CHAP accounts"));
        }
        // The pool may have just been created, so this server may still have the CHAP accounts of its previous pool. Reading the
        // pool's credentials drops them.
        self.read_credentials()?;
        let (change, warnings) = self.parts.credentials.plan_restore(saved, by)?;
        if !dry_run {
            record_changes(
                &self.parts.log,
                &self.parts.credentials.restore(&change),
                by,
            );
            self.share_and_tell()?;
        }
        Ok(warnings)
    }
}

/// The error for a change of credentials that cannot be stored in the pool, because one of its servers is too old.
pub fn older_server() -> Failure {
    Failure::refused("a server of the pool runs a version that does not share credentials")
        .with_code(api::failure::Code::ServerTooOld)
        .advise("upgrade all servers ('ringfence server list')")
}

/// Records in the event log how `new` differs from `old`.
fn record_changes(log: &EventLog, (old, new): &(Document, Document), by: &Operator) {
    let by = || by.clone();
    let mut events = Vec::new();
    for id in old.ids().filter(|id| new.removed.contains(*id)) {
        let token = old.tokens.get(id).map(|token| token.name.clone());
        events.extend(token.map(|token| ServiceEvent::TokenRemoved { token, by: by() }));
        let alert = old.webhooks.get(id).map(|webhook| webhook.name.clone());
        events.extend(alert.map(|alert| ServiceEvent::AlertRemoved { alert, by: by() }));
        let user = old.chap.get(id).map(|account| account.user.clone());
        events.extend(user.map(|user| ServiceEvent::ChapRemoved {
            user,
            by: by(),
            tenant: None,
        }));
    }
    for (_, token) in new
        .tokens
        .iter()
        .filter(|(id, _)| !old.tokens.contains_key(*id))
    {
        let (token, role) = (token.name.clone(), token.role);
        events.push(ServiceEvent::TokenAdded {
            token,
            role,
            by: by(),
        });
    }
    for (_, webhook) in new
        .webhooks
        .iter()
        .filter(|(id, _)| !old.webhooks.contains_key(*id))
    {
        let (alert, to) = (
            webhook.name.clone(),
            api::alert::address::shown(&webhook.url),
        );
        events.push(ServiceEvent::AlertAdded {
            alert,
            to,
            by: by(),
        });
    }
    for (_, account) in new
        .chap
        .iter()
        .filter(|(id, _)| !old.chap.contains_key(*id))
    {
        let user = account.user.clone();
        events.push(ServiceEvent::ChapAdded {
            user,
            by: by(),
            tenant: None,
        });
    }
    events
        .into_iter()
        .for_each(|event| log.record(Event::Service(event)));
}
