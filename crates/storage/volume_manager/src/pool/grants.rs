//! Changing the grants of a volume.
//!
//! A name that ends with `*` is a prefix. Older versions stored such a name as the name of one initiator. Those grants stay
//! literal until an operator gives or removes them, so that an upgrade changes nobody's access.

use std::collections::BTreeMap;

use block::BlockDevice;
use iscsi_name::Grantee;
use pool_config::Access;

use super::{Feature, Pool, PoolError};

/// The stored form of a grantee. iSCSI names are compared without case, NQNs and names of domains with case.
fn normal(grantee: &str) -> Result<String, PoolError> {
    if let Grantee::Everyone | Grantee::Domain(_) = Grantee::parse(grantee) {
        return Ok(grantee.to_owned());
    }
    iscsi_name::initiator(grantee).map_err(|reason| PoolError::InvalidInitiator {
        name: grantee.into(),
        reason,
    })
}

/// Grants to prefixes as a record stores them.
///
/// # Errors
/// [`PoolError::InvalidInitiator`], [`PoolError::InvalidPrefix`].
pub(super) fn prefix_grants(
    given: &BTreeMap<String, Access>,
) -> Result<BTreeMap<String, Access>, PoolError> {
    let stored = given.iter().map(|(name, access)| {
        let name = normal(name)?;
        match Grantee::parse(&name).prefix() {
            Some(prefix) => Ok((prefix.to_owned(), *access)),
            None => Err(PoolError::InvalidPrefix { name }),
        }
    });
    stored.collect()
}

impl<D: BlockDevice> Pool<D> {
    /// Sets what `grantee` may do: an initiator, `domain:NAME` for the members of a fence domain, `PREFIX*`, or `*`. `None` is
    /// stored too, because it overrides the more general grants. A prefix replaces a literal grant of the same text.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn grant(
        &self,
        volume: &str,
        grantee: &str,
        access: Access,
    ) -> Result<(), PoolError> {
        let name = normal(grantee)?;
        self.set(volume, |record| {
            match Grantee::parse(&name) {
                Grantee::Prefix(prefix) => {
                    // If the volume already has one, older servers cannot open it anyway.
                    // Removing access must always be possible.
                    if record.prefix_grants.is_empty() {
                        self.check_prefix_grants()?;
                    }
                    record.grants.remove(&name);
                    record.prefix_grants.insert(prefix.to_owned(), access);
                }
                Grantee::Everyone if access == Access::None => {
                    record.grants.remove("*");
                }
                Grantee::InvalidPattern(_) if !record.grants.contains_key(&name) => {
                    return Err(PoolError::InvalidPrefix { name });
                }
                _ => {
                    record.grants.insert(name, access);
                }
            }
            Ok(())
        })
        .await
    }

    /// Removes the grant of `grantee`, literal or prefix, so that the more general grants apply again.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn forget_grant(&self, volume: &str, grantee: &str) -> Result<(), PoolError> {
        let name = normal(grantee)?;
        self.set(volume, |record| {
            record.grants.remove(&name);
            if let Some(prefix) = Grantee::parse(&name).prefix() {
                record.prefix_grants.remove(prefix);
            }
            Ok(())
        })
        .await
    }

    /// Refuses while some server would not understand a grant to a prefix.
    pub(super) fn check_prefix_grants(&self) -> Result<(), PoolError> {
        self.require(Feature::PrefixGrants, "grants to a prefix")
    }
}
