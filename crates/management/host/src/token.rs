//! The tokens of the HTTP API. Only their hashes are stored, so reading the file or the pool gives no access.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use api::failure::Failure;
use api::model::{Token, TokenRole};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::random_bytes::random_bytes;
use crate::state_file::{StateFile, Unusable};

/// The file in the state directory.
pub const FILE: &str = "tokens.json";
const VERSION: u32 = 1;
const TOKENS: StateFile<Content> = StateFile::new(FILE).version(VERSION).queued();
/// The beginning of every token, by which a leaked one is recognized.
const PREFIX: &str = "ringfence_";
/// Random bytes in each token. It cannot be guessed, so a plain hash protects it.
const SECRET_BYTES: usize = 32;

const DAY: SignedDuration = SignedDuration::from_hours(24);

/// A token that is in use, and that expires soon or has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiring {
    /// Its name.
    pub name: String,
    /// When it stops working.
    pub expires: Timestamp,
    /// Whether a client has presented it after that.
    pub was_refused: bool,
}

/// A token as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stored {
    /// Its name. Tokens that were made on different servers may have the same one.
    pub name: String,
    /// What it allows.
    pub role: TokenRole,
    /// When it was made.
    pub added: Timestamp,
    /// When it stops working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// Its hash.
    pub sha256: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    version: u32,
    tokens: Vec<Stored>,
}

/// The tokens that a daemon accepts.
pub struct Tokens {
    directory: PathBuf,
    /// Sorted by name.
    tokens: Mutex<Vec<Stored>>,
    suspended: AtomicBool,
    /// The tokens of tenants were read from the pool, which only the serving server does.
    knows_tenants: AtomicBool,
    /// The tokens of tenants by their hash, named `TENANT/NAME`; `None` while there is no tenant.
    of_tenants: Mutex<Option<HashMap<String, Stored>>>,
    /// When each of the provider's tokens was last presented to this daemon, by its hash.
    used: Mutex<HashMap<String, Timestamp>>,
}

impl Tokens {
    /// Reads the file of the state directory; `None` if there is none.
    ///
    /// # Errors
    /// Why it cannot be used.
    pub fn read(state: &Path) -> Result<Option<Vec<Stored>>, Unusable> {
        Ok(TOKENS.read(state)?.map(|content| content.tokens))
    }

    /// These tokens, which are kept in the directory `state`.
    pub fn new(state: &Path, tokens: Vec<Stored>) -> Self {
        // A standby does not read the pool, but its event log may be from when it served the tenants.
        let had_tenants = std::fs::read_dir(state.join(api::defaults::TENANT_LOGS))
            .is_ok_and(|mut logs| logs.next().is_some());
        Self {
            of_tenants: Mutex::new(had_tenants.then(Default::default)),
            directory: state.to_owned(),
            tokens: Mutex::new(tokens),
            suspended: AtomicBool::new(false),
            knows_tenants: AtomicBool::new(false),
            used: Mutex::default(),
        }
    }

    /// The tokens in the file of the state directory.
    ///
    /// # Errors
    /// The file cannot be used.
    pub fn load(state: &Path) -> Result<Self, Failure> {
        let tokens = Self::read(state)
            .map_err(|why| Failure::failed(format!("{FILE} cannot be used: {why}")))?;
        Ok(Self::new(state, tokens.unwrap_or_default()))
    }

    /// All, by name.
    pub fn list(&self) -> Vec<Token> {
        self.stored()
            .iter()
            .map(|stored| stored.show(None))
            .collect()
    }

    /// All, with their hashes.
    pub fn stored(&self) -> Vec<Stored> {
        self.tokens.lock().clone()
    }

    /// Makes a token. Only the result contains it.
    ///
    /// # Errors
    /// The name is taken, or the file cannot be written.
    pub fn add(
        &self,
        name: String,
        role: TokenRole,
        expires: Option<Timestamp>,
    ) -> Result<Token, Failure> {
        let mut tokens = self.tokens.lock();
        if tokens.iter().any(|token| token.name == name) {
            return Err(Failure::exists(format!("token {name} already exists"))
                .advise("choose another name, or remove it first"));
        }
        let (stored, shown) = Stored::create(name, role, expires)?;
        let mut new = tokens.clone();
        new.push(stored);
        new.sort();
        self.write(new.clone())?;
        *tokens = new;
        Ok(shown)
    }

    /// Accepts these tokens from now on, and no others.
    ///
    /// # Errors
    /// The file cannot be written. The tokens are in force nevertheless.
    pub fn set(&self, mut new: Vec<Stored>) -> Result<(), Failure> {
        new.sort();
        self.tokens.lock().clone_from(&new);
        self.write(new)
    }

    /// Accepts these tokens of tenants from now on. `None` says that there is no tenant.
    pub fn set_of_tenants(&self, tokens: Option<Vec<Stored>>) {
        *self.of_tenants.lock() = tokens.map(|all| {
            all.into_iter()
                .map(|token| (token.sha256.clone(), token))
                .collect()
        });
        self.knows_tenants.store(true, Ordering::SeqCst);
    }

    /// Why a token that is not found here may be valid all the same.
    pub fn doubt(&self) -> Option<&'static str> {
        if self.suspended.load(Ordering::SeqCst) {
            return Some("this standby accepts no token until it knows which ones were removed");
        }
        let is_unsure = self.has_tenants() && !self.knows_tenants.load(Ordering::SeqCst);
        is_unsure.then_some(
            "this token is not known here, and a tenant's token works only on the active server",
        )
    }

    /// Whether there is a tenant. A program of this computer may then be a tenant's, and needs a token too.
    pub fn has_tenants(&self) -> bool {
        self.of_tenants.lock().is_some()
    }

    /// Whether a token of the provider or of a tenant has this name and one of these roles.
    pub fn has(&self, name: &str, is_meant: impl Fn(TokenRole) -> bool) -> bool {
        let (own, of_tenants) = (self.tokens.lock(), self.of_tenants.lock());
        own.iter()
            .chain(of_tenants.iter().flat_map(|all| all.values()))
            .any(|token| token.name == name && is_meant(token.role))
    }

    /// Refuses all tokens while it is not known which of them were removed.
    pub fn suspend(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::SeqCst);
    }

    /// Whose token this is, even if it has expired. Hashes are compared, so the time it takes reveals nothing about a token.
    pub fn find(&self, token: &str) -> Option<Token> {
        if self.suspended.load(Ordering::SeqCst) {
            return None;
        }
        let hash = hash(token);
        if let Some(found) = self
            .of_tenants
            .lock()
            .as_ref()
            .and_then(|all| all.get(&hash))
        {
            return Some(found.show(None));
        }
        let tokens = self.tokens.lock();
        let found = tokens.iter().find(|stored| stored.sha256 == hash)?;
        self.used.lock().insert(hash, Timestamp::now());
        Some(found.show(None))
    }

    /// The provider's tokens that an operator should replace. A token is in use if a client has presented it within a week.
    pub fn expiring(&self, now: Timestamp) -> Vec<Expiring> {
        let tokens = self.tokens.lock();
        let mut used = self.used.lock();
        used.retain(|_, last| now.duration_since(*last) < DAY * 7);
        let expiring = |token: &Stored| token.expiring(*used.get(&token.sha256)?, now);
        tokens.iter().filter_map(expiring).collect()
    }

    fn write(&self, mut tokens: Vec<Stored>) -> Result<(), Failure> {
        tokens.retain(Stored::is_for_older_versions);
        let version = VERSION;
        TOKENS.store(&self.directory, &Content { version, tokens })
    }
}

impl Stored {
    /// Makes a token. Only the second result contains it.
    ///
    /// # Errors
    /// There are no random numbers.
    pub fn create(
        name: String,
        role: TokenRole,
        expires: Option<Timestamp>,
    ) -> Result<(Self, Token), Failure> {
        let token = format!("{PREFIX}{}", hex::encode(random_bytes::<SECRET_BYTES>()?));
        let stored = Self {
            name,
            role,
            added: Timestamp::now(),
            expires,
            sha256: hash(&token),
        };
        let shown = stored.show(Some(token));
        Ok((stored, shown))
    }

    /// Whether [`FILE`] has it. An older version does not start if that file has a role or a field that it does not know.
    pub fn is_for_older_versions(&self) -> bool {
        matches!(self.role, TokenRole::Read | TokenRole::Operate) && self.expires.is_none()
    }

    /// The warning covers the last sixth of the lifetime, and at most 60 days. A token for less than two days is meant to expire.
    fn expiring(&self, used: Timestamp, now: Timestamp) -> Option<Expiring> {
        let expires = self.expires?;
        let lifetime = expires.duration_since(self.added);
        let is_near = expires.duration_since(now) < (lifetime / 6).min(DAY * 60);
        let was_refused = used >= expires;
        (was_refused || (is_near && lifetime >= DAY * 2)).then(|| Expiring {
            name: self.name.clone(),
            expires,
            was_refused,
        })
    }

    /// As it is listed.
    pub fn show(&self, token: Option<String>) -> Token {
        Token {
            name: self.name.clone(),
            role: self.role,
            added: self.added,
            expires: self.expires,
            token,
        }
    }
}

fn hash(token: &str) -> String {
    hex::encode(Sha256::digest(token.as_bytes()))
}

#[cfg(test)]
mod tests {
    use api::failure::FailureKind;

    use super::*;

    #[test]
    fn a_token_is_known_over_restarts_and_kept_nowhere() {
        let state = tempfile::tempdir().unwrap();
        let tokens = Tokens::load(state.path()).unwrap();
        let added = tokens.add("pager".into(), TokenRole::Read, None).unwrap();
        let token = added.token.unwrap();
        let other = tokens.add("desk".into(), TokenRole::Operate, None).unwrap();
        assert_ne!(other.token, Some(token.clone()));
        let taken = tokens
            .add("desk".into(), TokenRole::Read, None)
            .unwrap_err();
        assert_eq!(taken.kind, FailureKind::Refused);

        let file = std::fs::read_to_string(state.path().join(FILE)).unwrap();
        assert!(!file.contains(token.strip_prefix(PREFIX).unwrap()));
        let tokens = Tokens::load(state.path()).unwrap();
        let found = tokens.find(&token).unwrap();
        assert_eq!(
            (found.name.as_str(), found.role),
            ("pager", TokenRole::Read)
        );
        assert_eq!(found.token, None);
        for wrong in ["", &token[1..], &token.to_uppercase(), &format!("{token}0")] {
            assert_eq!(tokens.find(wrong), None);
        }

        tokens.set(tokens.stored()[..1].to_vec()).unwrap();
        assert_eq!(tokens.find(&token), None);
        let names = Tokens::load(state.path()).unwrap().list();
        assert_eq!(names.len(), 1);
    }

    #[test]
    fn only_a_token_in_use_is_reported_before_and_after_it_expires() {
        let state = tempfile::tempdir().unwrap();
        let (tokens, now) = (Tokens::load(state.path()).unwrap(), Timestamp::now());
        for (name, days) in [("brief", 1), ("driver", 6), ("old", -1), ("unused", 6)] {
            let added = tokens.add(name.into(), TokenRole::Read, Some(now + DAY * days));
            if name != "unused" {
                tokens.find(&added.unwrap().token.unwrap()).unwrap();
            }
        }
        let after = |hours| {
            let all = tokens.expiring(now + SignedDuration::from_hours(hours));
            Vec::from_iter(
                all.iter()
                    .map(|it| format!("{} {}", it.name, it.was_refused)),
            )
        };
        assert_eq!(after(119), ["old true"]);
        assert_eq!(after(121), ["driver false", "old true"]);
        assert_eq!(after(150), ["driver false", "old true"]);
        assert!(after(170).is_empty());
    }

    #[test]
    fn a_damaged_list_is_no_empty_one() {
        let state = tempfile::tempdir().unwrap();
        for content in ["", "{}", r#"{"version":2,"tokens":[]}"#] {
            std::fs::write(state.path().join(FILE), content).unwrap();
            assert!(Tokens::load(state.path()).is_err(), "{content}");
        }
    }
}
