//! `STATE/head.json`: whether this daemon shares its pool with others.

use std::path::{Path, PathBuf};

use api::failure::Failure;
use host::random_bytes::random_bytes;
use host::state_file::StateFile;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const VERSION: u32 = 1;
const FILE: StateFile<Content> = StateFile::new("head.json").version(VERSION).without_secrets().advice(
    "it records the pool for which this server is a standby; remove it, restart the daemon, and join with 'ringfence server join'",
);

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    version: u32,
    key: u64,
    pool: Option<Uuid>,
}

/// This server's key, and the pool that it shares with other servers.
#[derive(Clone, Debug)]
pub struct Membership {
    state: PathBuf,
    /// The key with which this server takes devices. It is never 0, and never changes.
    pub key: u64,
    /// The pool that this server shares with other servers, if any.
    pub pool: Option<Uuid>,
}

impl Membership {
    /// Reads the file in the state directory. If there is no file, the daemon gets a new key and shares no pool.
    pub fn load(state: &Path) -> Result<Self, Failure> {
        let (key, pool) = match FILE.load(state)? {
            Some(Content { key: 0, .. }) => return Err(FILE.unusable(state, "its key is 0")),
            Some(content) => (content.key, content.pool),
            None => (fresh_key()?, None),
        };
        let state = state.to_owned();
        Ok(Self { state, key, pool })
    }

    /// Records which pool this server shares, if any, together with its key. The change is durable when this returns.
    pub fn set(&mut self, pool: Option<Uuid>) -> Result<(), Failure> {
        let content = Content {
            version: VERSION,
            key: self.key,
            pool,
        };
        FILE.store(&self.state, &content)?;
        self.pool = pool;
        Ok(())
    }
}

fn fresh_key() -> Result<u64, Failure> {
    loop {
        match u64::from_le_bytes(random_bytes()?) {
            0 => {}
            key => return Ok(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_keeps_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let mut membership = Membership::load(dir.path()).unwrap();
        assert_eq!(membership.pool, None);
        let pool = Some(Uuid::from_u128(7));
        membership.set(pool).unwrap();
        let again = Membership::load(dir.path()).unwrap();
        assert_eq!((again.key, again.pool), (membership.key, pool));
        membership.set(None).unwrap();
        let again = Membership::load(dir.path()).unwrap();
        assert_eq!((again.key, again.pool), (membership.key, None));
        std::fs::write(FILE.path(dir.path()), "{").unwrap();
        assert!(Membership::load(dir.path()).unwrap_err().advice.is_some());
    }
}
