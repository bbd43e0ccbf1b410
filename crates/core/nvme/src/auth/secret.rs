//! Secrets in the form that `nvme gen-dhchap-key` prints (NVMe Base 2.1, 8.3.4.5.8), and the hashes that go with them.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::digest::KeyInit;
use hmac::{Hmac, Mac};
use sha2::{Sha256, Sha384, Sha512};

/// What every secret begins with.
pub const PREFIX: &str = "DHHC-1:";

/// A hash function, by its identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)] // the names say it
pub enum Hash {
    Sha256 = 1,
    Sha384 = 2,
    Sha512 = 3,
}

impl Hash {
    /// The function with this identifier.
    pub fn of(id: u8) -> Option<Self> {
        [Self::Sha256, Self::Sha384, Self::Sha512]
            .into_iter()
            .find(|hash| *hash as u8 == id)
    }

    /// The length of its result.
    pub fn bytes(self) -> usize {
        16 + 16 * self as usize
    }

    pub(super) fn hmac(self, key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
        match self {
            Self::Sha256 => hmac::<Hmac<Sha256>>(key, parts),
            Self::Sha384 => hmac::<Hmac<Sha384>>(key, parts),
            Self::Sha512 => hmac::<Hmac<Sha512>>(key, parts),
        }
    }
}

fn hmac<M: Mac + KeyInit>(key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let mut mac = <M as Mac>::new_from_slice(key).expect("HMAC takes a key of any length");
    parts.iter().for_each(|part| mac.update(part));
    mac.finalize().into_bytes().to_vec()
}

/// A secret of a host or of the controller.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    bytes: Vec<u8>,
    /// The function that derives the key from the secret and the NQN; without one, the secret is the key.
    transform: Option<Hash>,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Why a text is not a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// It does not have the form.
    #[error(
        "the secret of an NVMe host must look like DHHC-1:00:...: with the final colon; 'nvme gen-dhchap-key' makes one"
    )]
    Form,
    /// Its checksum is wrong.
    #[error("the checksum of the DHHC-1 secret is wrong; copy it again")]
    Checksum,
}

impl FromStr for Secret {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let fields = text
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.strip_suffix(':')?.split_once(':'));
        let (id, encoded) = fields.ok_or(SecretError::Form)?;
        let id = ["00", "01", "02", "03"]
            .iter()
            .zip(0..)
            .find(|(known, _)| **known == id);
        let (_, id) = id.ok_or(SecretError::Form)?;
        let mut bytes = STANDARD.decode(encoded).map_err(|_| SecretError::Form)?;
        if ![36, 52, 68].contains(&bytes.len()) {
            return Err(SecretError::Form);
        }
        let checksum = bytes.split_off(bytes.len() - 4);
        if checksum
            != crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &bytes).to_le_bytes()[..4]
        {
            return Err(SecretError::Checksum);
        }
        Ok(Self {
            bytes,
            transform: Hash::of(id),
        })
    }
}

impl Secret {
    /// The key of the party with this NQN.
    pub(super) fn key(&self, nqn: &str) -> Vec<u8> {
        match self.transform {
            Some(hash) => hash.hmac(&self.bytes, &[nqn.as_bytes(), b"NVMe-over-Fabrics"]),
            None => self.bytes.clone(),
        }
    }
}
