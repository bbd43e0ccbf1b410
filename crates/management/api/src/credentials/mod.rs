//! CHAP accounts and webhooks, as commands and backups carry them.

use std::collections::BTreeMap;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alert::{Alert, Destination, Options};
use crate::health::Level;

mod chap;

pub use chap::{ChapAccount, ChapUser};

/// The shortest secret in bytes: 96 bits (RFC 7143 9.2.1).
pub const SECRET_MIN_BYTES: usize = 12;

/// A webhook. The type has no room for a program, so a pool cannot make a server run one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Webhook {
    /// The name of the alert.
    pub name: String,
    /// The address, with its secrets.
    pub url: String,
    /// Less severe problems are not reported.
    pub from: Level,
    /// How often a heartbeat is sent.
    pub heartbeat_seconds: Option<u64>,
    /// Its other settings.
    pub options: Options,
    /// When it was added; null if an older version added it.
    pub added: Option<Timestamp>,
}

impl Webhook {
    /// The settings of `alert`, unless it runs a program.
    pub fn of(alert: &Alert, added: Option<Timestamp>) -> Option<Self> {
        Some(Self {
            name: alert.name.clone(),
            url: alert.to.url()?.to_owned(),
            from: alert.from,
            heartbeat_seconds: alert.heartbeat_seconds,
            options: alert.options.clone(),
            added,
        })
    }

    /// An alert with these settings.
    pub fn alert(&self, id: &str) -> Alert {
        let to = Destination::Webhook(self.url.clone());
        let mut alert = Alert::new(self.name.clone(), to, self.from, self.heartbeat_seconds);
        alert.options = self.options.clone();
        alert.id = Some(id.to_owned());
        alert
    }

    /// Its name where another alert has the same one.
    pub fn second_name(&self, id: &str) -> String {
        let (name, id) = (&self.name, id.get(..6).unwrap_or(id));
        format!("{name:.56}-{id}")
    }
}

/// The webhooks and CHAP accounts of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Saved {
    /// The webhooks by id; only in a backup with secrets.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub webhooks: BTreeMap<String, Webhook>,
    /// The CHAP accounts by id; only in a backup with secrets.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub chap: BTreeMap<String, ChapAccount>,
    /// The users of the CHAP accounts, in a backup without secrets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chap_left_out: Vec<String>,
}

impl Saved {
    /// Whether it has anything to restore.
    pub fn has_secrets(&self) -> bool {
        !self.webhooks.is_empty() || !self.chap.is_empty()
    }
}

/// What the active server writes on the devices, so that a standby can tell whether its copy is current.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// Of the whole document.
    pub all: String,
    /// Of the removed ids.
    pub removed: String,
}
