//! The hashes by which two sites compare a volume that has no point in common.

use bytes::Bytes;

use crate::error::{ReplicaError, Result};
use crate::services::Services;

/// The SHA-256 of some data, or `None` if it is all zeroes.
pub(crate) async fn hash(services: &impl Services, data: Bytes) -> Result<Option<[u8; 32]>> {
    let hashing = move || {
        let digest =
            (!block::is_zero(&data)).then(|| ring::digest::digest(&ring::digest::SHA256, &data))?;
        digest.as_ref().first_chunk().copied()
    };
    services
        .compute(hashing)
        .await
        .map_err(ReplicaError::Service)
}
