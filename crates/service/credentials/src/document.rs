//! The tokens, webhooks and CHAP accounts of a pool, as the pool stores them and servers exchange them.
//!
//! An entry never changes, and its id is never used again. The ids of removed entries are kept. Two copies are merged by taking
//! all entries of both that neither has removed. So the order of merges does not matter, and no old copy can bring an entry back.
//!
//! So that the list of removed ids does not grow forever, the pool clears that list from time to time. Each clearing begins a new
//! *generation* of the document. A copy of an earlier generation can remove entries, but cannot add any.

use std::collections::{BTreeMap, BTreeSet};

use api::alert::Alert;
use api::credentials::{ChapAccount, Digests, Webhook};
use host::token;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The size limit of the encoded document. A document of this size, once encrypted and encoded again, still fits into one line of
/// the protocol between servers.
pub const MAX_BYTES: usize = 180 << 10;
/// The length of an id in hexadecimal digits.
const ID_DIGITS: usize = 16;
/// When the document lists this many removed ids, the pool clears the list and begins a new generation. Older versions can read
/// only the first generation, so the limit is high enough that few pools reach it.
pub(super) const MAX_REMOVALS: usize = 4000;

/// All tokens, webhooks and CHAP accounts, by id. An unknown field is a parse error, because a newer version may have added the
/// field to restrict access, and ignoring it would allow too much.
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
    /// The ids of the entries that were removed in this generation.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<String>,
    /// How many times the pool has cleared `removed`. `None` if it never has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
}

/// A short hash of the JSON form of `content`. It serves as the id of an entry, or as the digest of a document.
pub fn id_of(content: &impl Serialize) -> String {
    // Strings, numbers and maps with string keys always serialize.
    let bytes = serde_json::to_vec(content).unwrap_or_default();
    hex::encode(&Sha256::digest(bytes)[..ID_DIGITS / 2])
}

/// The id of a token. It depends only on the token's secret. So a removed token stays removed, even if somebody edits its name or
/// role in `tokens.json`.
pub fn token_id(token: &token::Stored) -> String {
    id_of(&token.sha256)
}

impl Document {
    /// If `removed` has `MAX_REMOVALS` ids, clears it and begins the next generation. The pool must store the resulting document
    /// before any server uses it.
    pub fn forget_removals_if_many(&mut self) {
        if self.removed.len() >= MAX_REMOVALS {
            self.removed.clear();
            self.generation = Some(self.generation.unwrap_or(0).saturating_add(1));
        }
    }

    /// Drops the parts that are valid for one pool only: the generation, and the CHAP accounts, which protect that pool's
    /// volumes.
    pub(super) fn leave_pool(&mut self) {
        self.chap.clear();
        self.generation = None;
    }

    /// Whether the entry `id` was removed, or may have been removed in an earlier generation, whose removed ids are forgotten. If
    /// `tokens.json` or `alerts.json` still has such an entry, that file is treated as outdated.
    pub(super) fn may_have_removed(&self, id: &String) -> bool {
        self.removed.contains(id) || !self.has(id) && self.generation.is_some()
    }

    pub(super) fn has(&self, id: &String) -> bool {
        self.tokens.contains_key(id) || self.webhooks.contains_key(id) || self.chap.contains_key(id)
    }

    /// Keeps only the entries for whose id `is_kept` returns true.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&String) -> bool) {
        self.tokens.retain(|id, _| is_kept(id));
        self.webhooks.retain(|id, _| is_kept(id));
        self.chap.retain(|id, _| is_kept(id));
    }

    /// Merges another copy of the document into this one. If their generations differ, the older copy can add only the entries
    /// whose ids are in `new`: the entries that this process has just created.
    pub(super) fn merge(&mut self, other: &Document, new: &BTreeSet<String>) {
        let mut older = other.clone();
        if self.generation < older.generation {
            std::mem::swap(self, &mut older);
        }
        if older.generation < self.generation {
            older.retain(|id| new.contains(id));
            older.removed.retain(|id| self.has(id));
        }
        self.apply(&older);
    }

    /// Adds the entries and removals of `other`.
    pub(super) fn apply(&mut self, other: &Document) {
        fn merge<T: Clone + Ord>(
            ours: &mut BTreeMap<String, T>,
            theirs: &BTreeMap<String, T>,
            removed: &BTreeSet<String>,
        ) {
            for (id, entry) in theirs {
                // Two entries with the same id differ only if a file was edited. Taking the smaller one makes all servers agree.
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

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let tokens = self.tokens.values().map(|it| it.name.as_str());
        let webhooks = self.webhooks.values().map(|it| it.name.as_str());
        tokens
            .chain(webhooks)
            .chain(self.chap.values().map(|it| it.user.as_str()))
    }

    /// The digests of the whole document and of its removals. Servers compare them to detect that their copies differ.
    pub fn digests(&self) -> Digests {
        Digests {
            all: id_of(self),
            removed: match self.generation {
                Some(generation) => id_of(&(generation, &self.removed)),
                None => id_of(&self.removed),
            },
        }
    }

    /// Encodes the document as JSON, the form in which it is stored.
    pub fn encode(&self) -> Vec<u8> {
        // Strings, numbers and maps with string keys always serialize.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Converts the webhooks into alerts with unique names. A webhook is renamed if an older webhook or one of `commands` (this
    /// server's alerts that run a program) has its name.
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
