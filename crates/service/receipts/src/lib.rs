//! Idempotency keys, without I/O and without a clock.
//!
//! The pool stores a receipt before a request with a key runs, and the result afterwards. A retry gets that result. A receipt
//! without a result belongs to a request that was interrupted. Such a request is repeated only if it has a [`Subject`], and no
//! other request on its [topic](Conflicts) has come since. So a late retry never undoes a later change.

#![forbid(unsafe_code)]

mod ledger;
mod subject;

use api::events::Operator;
use api::failure::{Code, Failure};
use api::protocol::Request;

pub use ledger::{Before, Found, Ledger};
use sha2::{Digest, Sha256};
pub use subject::{Conflicts, Subject, may_use_reserve, new_volume, only_revokes};

/// The kind of the pool's documents that hold receipts.
pub const KIND: &str = "receipts";
/// Receipts are spread over this many pool documents, so that each commit rewrites only a small part of the receipts.
const DOCUMENTS: u8 = 32;
/// How many pool documents hold the receipts of one tenant. Each tenant has its own documents, so that its idempotency keys never
/// push out those of other senders.
const DOCUMENTS_OF_TENANT: u8 = 4;
const KEY_MAX_BYTES: usize = 255;

fn digest(parts: &[&str]) -> String {
    let hash = parts.iter().fold(Sha256::new(), |hash, part| {
        hash.chain_update(part).chain_update([0])
    });
    hex::encode(&hash.finalize()[..12])
}

/// The failure for a retry of a request that did not finish. `why` says why the request is not repeated.
pub fn interrupted(why: &str) -> Failure {
    Failure::refused(format!("the first request with this idempotency key did not finish, and {why}"))
        .with_code(Code::Interrupted)
        .advise("it may have been carried out: look at the object, and send the request with a new key if it is still needed")
}

/// Identifies an idempotency key of one sender, and the request that the key came with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    key: String,
    request: String,
    tenant: Option<String>,
}

impl Identity {
    /// Hashes the key and the request. The same key from different tokens gives different identities.
    ///
    /// # Errors
    /// The key is not valid, or the request takes none.
    pub fn of(sender: &Operator, key: &str, request: &Request) -> Result<Self, Failure> {
        if !(1..=KEY_MAX_BYTES).contains(&key.len())
            || !key.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        {
            return Err(Failure::usage(format!(
                "an idempotency key has 1 to {KEY_MAX_BYTES} printable ASCII characters"
            )));
        }
        if !request.definition().takes_key() {
            return Err(Failure::usage(format!(
                "{} takes no idempotency key",
                request.definition().op()
            ))
            .advise("send it without one"));
        }
        let mut request = request.clone();
        // Leave the field `server` out of the hash. A standby fills in its own name when it forwards this request, and a retry
        // through another server must still count as the same request.
        if let Request::DeviceAdd(add) = &mut request {
            add.server = None;
        }
        let text =
            serde_json::to_string(&request).map_err(|error| Failure::usage(error.to_string()))?;
        let sender = match sender {
            Operator::Token { token, .. } => token,
            _ => "",
        };
        Ok(Self {
            key: digest(&[sender, key]),
            request: digest(&[&text]),
            tenant: api::names::tenant::of(sender).map(str::to_owned),
        })
    }

    /// A hash of the sender and the key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Whether the sender is a tenant.
    pub fn is_of_tenant(&self) -> bool {
        self.tenant.is_some()
    }

    /// The name of the pool document that holds this key's receipt.
    pub fn document(&self) -> String {
        let count = if self.tenant.is_some() {
            DOCUMENTS_OF_TENANT
        } else {
            DOCUMENTS
        };
        let number = u8::from_str_radix(&self.key[..2], 16).unwrap_or_default() % count;
        api::names::tenant::join(self.tenant.as_deref(), &number.to_string())
    }
}
