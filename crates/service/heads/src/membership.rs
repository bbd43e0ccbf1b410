//! `STATE/head.json`: whether this daemon shares its pool with others.

use std::io;
use std::path::{Path, PathBuf};

use api::failure::Failure;
use host::random_bytes::random_bytes;
use host::state_file;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The name of the file in the state directory.
pub const NAME: &str = "head.json";

const VERSION: u32 = 1;

/// What the file says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    version: u32,
    key: u64,
    pool: Option<Uuid>,
}

/// What this daemon is among the heads.
#[derive(Clone, Debug)]
pub struct Membership {
    path: PathBuf,
    /// What it takes devices with: never 0, and always the same.
    pub key: u64,
    /// The pool that it shares with other heads.
    pub pool: Option<Uuid>,
}

impl Membership {
    /// Reads the file of `state`; before there is one, the daemon shares nothing.
    pub fn load(state: &Path) -> Result<Self, Failure> {
        let path = state.join(NAME);
        let damaged = |why: String| {
            Failure::failed(format!("{} cannot be used: {why}", path.display())).advise(
                "it records the pool for which this server is a standby; remove it, restart the daemon, and join with 'ringfence server join'",
            )
        };
        let content = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice::<Content>(&bytes)
                .map_err(|error| damaged(error.to_string()))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Content {
                version: VERSION,
                key: fresh_key()?,
                pool: None,
            },
            Err(error) => return Err(damaged(error.to_string())),
        };
        if content.version != VERSION || content.key == 0 {
            return Err(damaged(format!(
                "it has version {}, but this program supports version {VERSION}",
                content.version
            )));
        }
        Ok(Self {
            path,
            key: content.key,
            pool: content.pool,
        })
    }

    /// From now on, and after each start, it shares this pool, or none. Durable when it returns.
    pub fn set(&mut self, pool: Option<Uuid>) -> Result<(), Failure> {
        let content = Content {
            version: VERSION,
            key: self.key,
            pool,
        };
        serde_json::to_vec_pretty(&content)
            .map_err(io::Error::other)
            .and_then(|bytes| state_file::replace(&self.path, &bytes))
            .map_err(|error| {
                Failure::failed(format!(
                    "{} cannot be written: {error}",
                    self.path.display()
                ))
            })?;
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
    fn a_head_keeps_its_key() {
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
        std::fs::write(dir.path().join(NAME), "{").unwrap();
        assert!(Membership::load(dir.path()).unwrap_err().advice.is_some());
    }
}
