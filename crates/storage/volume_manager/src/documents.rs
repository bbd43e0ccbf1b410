//! Loads and stores the documents of a pool as typed values.

use block::BlockDevice;
use pool_config::DocumentKind;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::pool::{Pool, PoolError, documents};

/// The documents of one [kind](DocumentKind) in a pool.
pub struct Documents<'a, D: BlockDevice, T> {
    pool: &'a Pool<D>,
    kind: DocumentKind<T>,
}

impl<D: BlockDevice, T: Serialize + DeserializeOwned> Documents<'_, D, T> {
    /// The content of a document; `None` if there is none.
    ///
    /// # Errors
    /// As for [`DocumentKind::decode`].
    pub async fn load(&self, name: &str) -> serde_json::Result<Option<T>> {
        let document = documents::get(self.pool, self.kind.kind, name).await;
        document.map(|it| self.kind.decode(&it)).transpose()
    }

    /// Stores a document in one commit, unless it has this content already. It is durable at `Ok`.
    ///
    /// # Errors
    /// As for `put`.
    pub async fn store(&self, name: &str, content: &T) -> Result<(), PoolError> {
        if self.kind.is_removed_by(content) {
            return self.remove(name).await;
        }
        let body = serde_json::to_vec(content).map_err(|error| PoolError::InvalidDocument {
            problem: error.to_string(),
        })?;
        documents::keep(self.pool, self.kind.kind, name, body).await
    }

    /// Removes a document, if there is one.
    ///
    /// # Errors
    /// As for `remove`.
    pub async fn remove(&self, name: &str) -> Result<(), PoolError> {
        match documents::get(self.pool, self.kind.kind, name).await {
            Some(document) => documents::remove(self.pool, document.uuid).await,
            None => Ok(()),
        }
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Loads and stores the documents of a kind.
    pub fn documents_of<T>(&self, kind: DocumentKind<T>) -> Documents<'_, D, T> {
        Documents { pool: self, kind }
    }
}
