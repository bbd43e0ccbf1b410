//! The credentials that follow a pool, as the pool stores them and heads exchange them.
//!
//! An entry never changes, and its id is never used again. The ids of removed entries are kept. Two copies are merged by taking
//! all entries of both that neither has removed. So the order of merges does not matter, and no old copy can bring an entry back.

use std::collections::{BTreeMap, BTreeSet};

use api::alert::Alert;
use api::credentials::{ChapAccount, Digests, Webhook};
use host::token;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Nothing is added to a document of this size. Encrypted and encoded, it fits into a line between heads.
pub const MAX_BYTES: usize = 180 << 10;
/// The length of an id in hexadecimal digits.
const ID_DIGITS: usize = 16;

/// All entries, by id. A field that this version does not know may restrict an entry, so it is an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Document {
    /// The tokens.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<String, token::Stored>,
    /// The webhooks.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub webhooks: BTreeMap<String, Webhook>,
    /// The CHAP accounts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub chap: BTreeMap<String, ChapAccount>,
    /// The ids of all entries that were removed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<String>,
}

/// The id of an entry, or the digest of a document.
pub fn id_of(content: &impl Serialize) -> String {
    // Strings, numbers and maps with string keys always serialize.
    let bytes = serde_json::to_vec(content).unwrap_or_default();
    hex::encode(&Sha256::digest(bytes)[..ID_DIGITS / 2])
}

/// The id of a token. It depends only on the secret, so editing a file cannot bring a removed token back.
pub fn token_id(token: &token::Stored) -> String {
    id_of(&token.sha256)
}

impl Document {
    /// Adds the entries and removals of `other`.
    pub fn merge(&mut self, other: &Document) {
        fn merge<T: Clone + Ord>(
            ours: &mut BTreeMap<String, T>,
            theirs: &BTreeMap<String, T>,
            removed: &BTreeSet<String>,
        ) {
            for (id, entry) in theirs {
                // They differ only if a file was edited. All heads must choose the same one.
                if ours.get(id).is_none_or(|known| entry < known) {
                    ours.insert(id.clone(), entry.clone());
                }
            }
            ours.retain(|id, _| !removed.contains(id));
        }
        self.removed.extend(other.removed.iter().cloned());
        merge(&mut self.tokens, &other.tokens, &self.removed);
        merge(&mut self.webhooks, &other.webhooks, &self.removed);
        merge(&mut self.chap, &other.chap, &self.removed);
    }

    /// The ids of all entries.
    pub fn ids(&self) -> impl Iterator<Item = &String> {
        let tokens = self.tokens.keys();
        tokens.chain(self.webhooks.keys()).chain(self.chap.keys())
    }

    /// Its digests.
    pub fn digests(&self) -> Digests {
        Digests {
            all: id_of(self),
            removed: id_of(&self.removed),
        }
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        // Strings, numbers and maps with string keys always serialize.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// The webhooks as alerts, with names that differ from each other and from those of `commands`.
    pub fn alerts(&self, commands: &[Alert]) -> Vec<Alert> {
        let mut names: BTreeSet<&str> = commands.iter().map(|alert| alert.name.as_str()).collect();
        let mut webhooks: Vec<_> = self.webhooks.iter().collect();
        webhooks.sort_by_key(|(_, webhook)| webhook.added);
        let alerts = webhooks.into_iter().map(|(id, webhook)| {
            let mut alert = webhook.alert(id);
            if !names.insert(&webhook.name) {
                alert.name = webhook.second_name(id);
            }
            alert
        });
        alerts.collect()
    }
}
