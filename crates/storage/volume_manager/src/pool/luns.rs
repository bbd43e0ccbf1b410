//! Choosing the LUN of a new volume.

use std::collections::BTreeSet;
use std::ops::Range;

use block::BlockDevice;
use pool_config::VolumeKey;

use super::volumes::LUNS;
use super::{Inner, Pool, PoolError};

/// The LUNs that all initiators can address. From 256 on there are two encodings (SAM-5 4.7.7.4), and some initiators know only
/// one. Windows also cannot address 255.
const PLAIN_LUNS: u16 = 255;

impl<D: BlockDevice> Pool<D> {
    /// The requested LUN, if it is free.
    pub(super) fn named_lun(&self, inner: &Inner<D>, lun: u16) -> Result<u16, PoolError> {
        if lun >= LUNS {
            return Err(PoolError::InvalidLun { lun });
        }
        let key = VolumeKey::volume(lun);
        let making = inner.making.iter().find(|(_, other)| **other == key);
        let taken = match self.volumes.load().get(key) {
            Some(volume) => Some(volume.record().name.clone()),
            None => making.map(|(name, _)| name.clone()),
        };
        match taken {
            Some(name) => Err(PoolError::LunTaken { lun, name }),
            None => Ok(lun),
        }
    }

    /// A LUN of the provider that is free and not one of `held`.
    pub(super) fn free_lun(
        &self,
        inner: &Inner<D>,
        held: &BTreeSet<u16>,
    ) -> Result<u16, PoolError> {
        let volumes = self.volumes.load();
        let making: BTreeSet<VolumeKey> = inner.making.values().copied().collect();
        next_lun(inner.config()?.pool.next_lun, |lun| {
            let key = VolumeKey::volume(lun);
            volumes.get(key).is_none() && !making.contains(&key) && !held.contains(&lun)
        })
    }

    /// The number in the pool for a tenant's volume. It is taken from the top, so that the low LUNs are left to the provider.
    pub(super) fn number_for_tenant(
        &self,
        inner: &Inner<D>,
        wanted: Option<u16>,
    ) -> Result<u16, PoolError> {
        if let Some(lun @ LUNS..) = wanted {
            return Err(PoolError::InvalidLun { lun });
        }
        let volumes = self.volumes.load();
        (0..LUNS)
            .rev()
            .find(|lun| {
                let key = VolumeKey::volume(*lun);
                volumes.get(key).is_none() && inner.making.values().all(|other| *other != key)
            })
            .ok_or(PoolError::NoLun)
    }
}

/// A free LUN, below [`PLAIN_LUNS`] while there is one. The search starts at `next` and wraps around, so that none is used again
/// sooner than it must. LUN 255 is never chosen.
pub(super) fn next_lun(next: u16, is_free: impl Fn(u16) -> bool) -> Result<u16, PoolError> {
    let round = |luns: Range<u16>| {
        let first = if luns.contains(&next) {
            next
        } else {
            luns.start
        };
        (first..luns.end).chain(luns.start..first)
    };
    round(0..PLAIN_LUNS)
        .chain(round(PLAIN_LUNS + 1..LUNS))
        .find(|lun| is_free(*lun))
        .ok_or(PoolError::NoLun)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lun_255_is_never_chosen() {
        assert_eq!(next_lun(254, |_| true).unwrap(), 254);
        assert_eq!(next_lun(255, |lun| lun >= 7).unwrap(), 7);
        assert_eq!(next_lun(255, |lun| lun >= 255).unwrap(), 256);
    }
}
