//! Encodes and decodes the documents whose content is JSON.

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::{Config, DocumentRecord};

/// A kind of document that holds a `T` as JSON. Each kind is declared once, as a constant.
///
/// A missing document is `None`. A damaged one is an error, and so is one of a newer version that `T` does not accept. The caller
/// decides what follows from that. The pool refuses a document that is too large.
pub struct DocumentKind<T> {
    /// The value of [`DocumentRecord::kind`].
    pub kind: &'static str,
    is_empty: fn(&T) -> bool,
    content: PhantomData<fn() -> T>,
}

impl<T: Serialize + DeserializeOwned> DocumentKind<T> {
    /// The documents of this kind.
    pub const fn new(kind: &'static str) -> Self {
        Self {
            kind,
            is_empty: |_| false,
            content: PhantomData,
        }
    }

    /// A document is removed when its content becomes empty. Otherwise it would keep the last device from leaving the pool.
    pub const fn removed_when(mut self, is_empty: fn(&T) -> bool) -> Self {
        self.is_empty = is_empty;
        self
    }

    /// Whether storing `content` removes the document.
    pub fn is_removed_by(&self, content: &T) -> bool {
        (self.is_empty)(content)
    }

    /// The document with this name.
    pub fn find<'a>(&self, config: &'a Config, name: &str) -> Option<&'a DocumentRecord> {
        let mut documents = config.documents.values();
        documents.find(|document| document.kind == self.kind && document.name == name)
    }

    /// The content of the document with this name.
    ///
    /// # Errors
    /// As for [`decode`](Self::decode).
    pub fn read(&self, config: &Config, name: &str) -> serde_json::Result<Option<T>> {
        self.find(config, name)
            .map(|document| self.decode(document))
            .transpose()
    }

    /// The content of a document.
    ///
    /// # Errors
    /// This version does not understand it. The error may quote from the document.
    pub fn decode(&self, document: &DocumentRecord) -> serde_json::Result<T> {
        serde_json::from_slice(&document.body)
    }

    /// A document with this content and no extents.
    ///
    /// # Errors
    /// `T` has no form in JSON.
    pub fn encode(
        &self,
        uuid: Uuid,
        name: &str,
        content: &T,
    ) -> serde_json::Result<DocumentRecord> {
        Ok(DocumentRecord {
            uuid,
            kind: self.kind.to_owned(),
            name: name.to_owned(),
            extents: Vec::new(),
            body: serde_json::to_vec(content)?,
        })
    }
}
