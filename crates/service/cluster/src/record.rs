//! The pool's record of its servers and its pool addresses. It is stored as a document in the pool's configuration.

use std::collections::BTreeSet;

use api::failure::Failure;
use api::model::PoolAddress;
use disks::disk::Disk;
use jiff::Timestamp;
use links::Roster;
use serde::{Deserialize, Serialize};
use volume_manager::config::{Config, DocumentKind};
use volume_manager::{Feature, Pool};

use crate::notice::KnownServer;
use crate::proof::missing_features;

/// The kind of the document. A daemon that does not know it leaves it alone.
const KIND: DocumentKind<Record> = DocumentKind::new("heads");
const NAME: &str = "heads";

const REMOVED_ADDRESSES_MAX: usize = 64;

/// The content of the document. Later versions add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The servers, by name.
    #[serde(rename = "heads")]
    pub servers: Vec<KnownServer>,
    /// The pool addresses.
    pub addresses: Vec<PoolAddress>,
    /// The keys of the servers that were removed, the latest last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<u64>,
    /// The IP addresses of the removed servers, the latest last. A fence agent need not wait for an answer from those addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed_addresses: Vec<std::net::IpAddr>,
    /// The computers, if the pool is made of local disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roster: Option<Roster>,
    /// The guests that are, or were, logged in only at the own addresses of a server.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_guests: Vec<LocalGuest>,
    /// The pool was handed over because a pool address gave no answer, and no standby has had an answer since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub moved_for_network: bool,
    /// The server or the witness that an operator is about to stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<crate::maintenance::Stored>,
    /// HTTPS with the pool's own CA, if it was ever turned on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https: Option<crate::https::Settings>,
}

/// A guest that is logged in only at one server's own addresses, and so loses its disks if that server fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalGuest {
    /// Its initiator name; `TENANT/NAME` for a tenant's guest.
    pub name: String,
    /// The server at whose address it was logged in.
    #[serde(rename = "head")]
    pub server: String,
    /// Since when another server has been active without this guest logging in.
    #[serde(default)]
    pub missed_since: Option<Timestamp>,
}

/// The document exists, and this version cannot read it.
#[derive(Debug)]
pub struct Unreadable(serde_json::Error);

impl Unreadable {
    /// The advice that accompanies this error.
    pub const ADVICE: &str =
        "run the version of ringfence that has written it, or restore a backup into a new pool";
}

impl std::fmt::Display for Unreadable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Show only the column. The parser's own message may quote the document, whose fence methods may contain passwords.
        write!(
            f,
            "the pool's record of its servers and addresses is damaged at column {}, or a newer version has written it",
            self.0.column()
        )
    }
}

impl From<Unreadable> for Failure {
    fn from(error: Unreadable) -> Self {
        Failure::failed(error.to_string()).advise(Unreadable::ADVICE)
    }
}

impl Record {
    /// The pool's record. It is empty if the pool has no such document.
    ///
    /// # Errors
    /// [`Unreadable`].
    pub async fn load(pool: &Pool<Disk>) -> Result<Record, Unreadable> {
        let stored = pool.documents_of(KIND).load(NAME).await;
        stored.map(Option::unwrap_or_default).map_err(Unreadable)
    }

    /// As [`Record::load`], for a pool that is not open.
    ///
    /// # Errors
    /// [`Unreadable`].
    pub fn of(config: &Config) -> Result<Record, Unreadable> {
        KIND.read(config, NAME)
            .map(Option::unwrap_or_default)
            .map_err(Unreadable)
    }

    /// Adds a server, or replaces the one with its name or key.
    pub fn put(&mut self, server: &KnownServer) {
        self.removed_addresses
            .retain(|it| !server.addresses.contains(it));
        self.servers
            .retain(|other| other.name != server.name && other.key != server.key);
        self.servers.push(server.clone());
        self.servers.sort_by(|a, b| a.name.cmp(&b.name));
    }

    /// Removes the server with this key, and remembers its addresses.
    pub fn forget_server(&mut self, key: u64) {
        for server in self.servers.extract_if(.., |it| it.key == key) {
            self.removed_addresses.extend(server.addresses);
        }
        let surplus = self
            .removed_addresses
            .len()
            .saturating_sub(REMOVED_ADDRESSES_MAX);
        self.removed_addresses.drain(..surplus);
    }

    /// The features that some server does not understand, whether that server is running or not. The server with the key `own` is
    /// skipped, because it runs this version.
    pub fn withheld(&self, own: u64) -> BTreeSet<Feature> {
        let others = self.servers.iter().filter(|server| server.key != own);
        others
            .flat_map(|server| missing_features(&server.features))
            .collect()
    }

    /// Stores the record in the pool. It is durable when this returns `Ok`.
    ///
    /// # Errors
    /// A message. The previously stored record stays. A document that cannot be read is never replaced.
    pub async fn keep(&self, pool: &Pool<Disk>) -> Result<(), String> {
        Record::load(pool)
            .await
            .map_err(|error| format!("{error}; {}", Unreadable::ADVICE))?;
        let kept = pool.documents_of(KIND).store(NAME, self).await;
        kept.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proof::own_features;

    #[test]
    fn the_address_of_a_removed_server_is_remembered_until_another_server_has_it() {
        let stored = r#"{"heads":[{"name":"a","key":1},{"name":"b","key":2}],"addresses":[]}"#;
        let mut record: Record = serde_json::from_str(stored).unwrap();
        let addresses = vec!["10.0.1.12".parse().unwrap()];
        record.servers[1].addresses.clone_from(&addresses);
        let removed = record.servers[1].clone();
        record.forget_server(2);
        assert_eq!(
            (record.servers.len(), &record.removed_addresses),
            (1, &addresses)
        );
        record.put(&KnownServer { key: 3, ..removed });
        assert!(record.removed_addresses.is_empty());
    }

    #[test]
    fn features_are_withheld_until_the_last_older_server_is_upgraded() {
        // The record as a version without features wrote it.
        let stored = r#"{"heads":[{"name":"a","key":1},{"name":"b","key":2}],"addresses":[]}"#;
        let mut record: Record = serde_json::from_str(stored).unwrap();
        assert_eq!(record.withheld(1), Feature::ALL.into());
        record.put(&KnownServer {
            features: own_features(),
            ..record.servers[1].clone()
        });
        let record: Record = serde_json::from_slice(&serde_json::to_vec(&record).unwrap()).unwrap();
        assert!(record.withheld(1).is_empty());
        assert_eq!(record.withheld(2), Feature::ALL.into());
    }
}
