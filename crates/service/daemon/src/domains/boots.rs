//! Remembers which boot of each member was last given access. A boot is one run of the member's operating system. The member
//! names its boot by an ID when it asks to be unfenced (`fence_ringfence`, action `on`).
//!
//! The boot of a fenced member is stored in the domain's document, where it is never forgotten. The boots of the members that
//! have access are stored in a separate kind of document, which older versions ignore. If that document is missing or outdated, a
//! returning member is admitted with a warning, as if its boot had never been named. While that document cannot be read, only an
//! operator can unfence members.

use std::collections::BTreeMap;

use fencing::coordinator::Input;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use volume_manager::PoolError;
use volume_manager::config::DocumentKind;

use super::Domains;
use super::running::Running;

/// The kind of pool document that stores the boots. Each domain has one such document, named by the domain's UUID.
pub(crate) const KIND: DocumentKind<Boots> = DocumentKind::new("domain-boots");

/// The content of a domain's document of boots.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boots {
    /// The ID of the boot (incarnation) that has access, by member name.
    members: BTreeMap<String, Uuid>,
}

/// Reads which boot of each member of `domain` has access.
pub(crate) async fn read(domains: &Domains, domain: Uuid) -> Result<Boots, PoolError> {
    let boots = domains
        .pool
        .documents_of(KIND)
        .load(&domain.to_string())
        .await;
    boots
        .map(Option::unwrap_or_default)
        .map_err(|error| PoolError::UnreadableRecord {
            record: "boots",
            problem: error.to_string(),
        })
}

/// Passes the stored boots of a domain's members to its coordinator.
pub(super) async fn recall(domains: &Domains, running: &Running) {
    let boots = match read(domains, running.uuid).await {
        Ok(boots) => boots,
        Err(error) => return tracing::error!(%error, "fence agents cannot unfence members"),
    };
    for (member, incarnation) in boots.members {
        running.input(Input::Admitted {
            member,
            incarnation,
        });
    }
}

/// Stores that the boot `incarnation` of a member has access. `None` means that the boot is not known. The change is durable when
/// this returns `Ok`.
///
/// # Errors
/// When the pool's configuration cannot be written.
pub(super) async fn remember(
    domains: &Domains,
    running: &Running,
    member: &str,
    incarnation: Option<Uuid>,
) -> Result<(), PoolError> {
    let _one = running.boots.lock().await;
    let mut boots = match read(domains, running.uuid).await {
        // The stored boots are unreadable. An operator's unfence names no boot, so it has nothing to store and may still succeed.
        Err(_) if incarnation.is_none() => return Ok(()),
        boots => boots?,
    };
    let before = match incarnation {
        Some(incarnation) => boots.members.insert(member.to_owned(), incarnation),
        None => boots.members.remove(member),
    };
    if before == incarnation {
        return Ok(());
    }
    let domain = running.domain();
    boots
        .members
        .retain(|member, _| domain.members.contains_key(member));
    let name = running.uuid.to_string();
    domains.pool.documents_of(KIND).store(&name, &boots).await
}

/// Forgets the boots of a domain that is deleted.
pub(super) async fn forget(domains: &Domains, domain: Uuid) -> Result<(), PoolError> {
    domains
        .pool
        .documents_of(KIND)
        .remove(&domain.to_string())
        .await
}
