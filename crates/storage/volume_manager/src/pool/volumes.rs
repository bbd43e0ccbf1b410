//! Changes of a volume that touch no extent: its name and its settings.

use block::BlockDevice;
use pool_config::{Basis, Limits, StoreKind, VolumeRecord, Writes};

use super::{Feature, Pool, PoolError, SnapshotError};

/// The settings of a volume to change. `None` keeps a setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeSettings {
    /// When a write is acknowledged.
    pub writes: Option<Writes>,
    /// How often its copies are compared, in seconds. The inner `None` is never.
    pub verify_every_s: Option<Option<u64>>,
    /// Its limit of commands per second. The inner `None` is no limit.
    pub iops: Option<Option<std::num::NonZeroU64>>,
    /// Its limit of bytes per second. The inner `None` is no limit.
    pub bytes_per_second: Option<Option<std::num::NonZeroU64>>,
}

/// The public region of a volume is a multiple of this, in bytes. Initiators may see less of it.
pub const SIZE_UNIT_BYTES: u64 = 4096;
/// Largest volume in bytes (1 EiB). Arithmetic on such sizes is far from overflowing.
pub const MAX_SIZE_BYTES: u64 = 1 << 60;
/// Number of logical unit numbers (single level addressing, SAM-5 4.7.7.2).
pub(super) const LUNS: u16 = 16_384;

/// The bytes that a volume has beyond the size that initiators see.
pub(super) fn padding_of(capacity_bytes: u64) -> u64 {
    capacity_bytes.wrapping_neg() % SIZE_UNIT_BYTES
}

pub(super) fn check_size(
    size_bytes: u64,
    block_size: pool_config::BlockSize,
) -> Result<(), PoolError> {
    let problem = if size_bytes == 0 {
        "a volume must have at least one block"
    } else if !size_bytes.is_multiple_of(block_size.bytes().into()) {
        match block_size {
            pool_config::BlockSize::B512 => "the size must be a multiple of 512, the block size",
            pool_config::BlockSize::B4096 => "the size must be a multiple of 4096, the block size",
        }
    } else if size_bytes > MAX_SIZE_BYTES {
        "a volume can have at most 1 EiB"
    } else {
        return Ok(());
    };
    Err(PoolError::InvalidSize {
        size_bytes,
        problem,
    })
}

impl VolumeSettings {
    /// The limits `before`, with those that are set here.
    pub fn limits_after(&self, before: Limits) -> Limits {
        Limits {
            iops: self.iops.unwrap_or(before.iops),
            bytes_per_second: self.bytes_per_second.unwrap_or(before.bytes_per_second),
        }
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Refuses a size that some server could not serve. The Proxmox plugin of 0.2.0 recognizes "multiple of 4096", and rounds up.
    pub(super) fn check_padding(&self, capacity_bytes: u64) -> Result<(), PoolError> {
        match padding_of(capacity_bytes) {
            0 => Ok(()),
            _ => self.require(
                super::Feature::ExactSizes,
                "sizes that are not a multiple of 4096",
            ),
        }
    }

    /// Gives a volume another name. Its identity for initiators (LUN, NAA, serial number, registrations) stays.
    ///
    /// # Errors
    /// [`PoolError::NameTaken`], [`PoolError::InvalidName`], [`PoolError::NoSuchVolume`].
    pub async fn volume_rename(&self, old: &str, new: &str) -> Result<(), PoolError> {
        super::check_owned_name("volume", new)?;
        super::tenants::check_same_owner(old, new)?;
        let mut inner = self.settled().await?;
        let volume = self.own_volume(old)?;
        if old == new {
            return Ok(());
        }
        self.check_volume_name(&mut inner, new)?;
        if volume.is_receiving() {
            return Err(SnapshotError::Receiving { volume: old.into() }.into());
        }
        let edit = self.edit(&inner, &volume, |record| {
            new.clone_into(&mut record.name);
            Ok(())
        })?;
        let edits = self.with_renamed_stores(&inner, edit)?;
        self.commit(&mut inner, edits, Vec::new()).await
    }

    /// The edit that renames a volume, followed by those that give its stores the new name.
    pub(super) fn with_renamed_stores(
        &self,
        inner: &super::Inner<D>,
        renaming: super::change::Edit<D>,
    ) -> Result<Vec<super::change::Edit<D>>, PoolError> {
        let (volume, name) = (renaming.volume.clone(), renaming.record.name.clone());
        let mut edits = vec![renaming];
        for kind in StoreKind::ALL {
            let Some(store) = self.store_of(&volume, kind) else {
                continue;
            };
            edits.push(self.edit(inner, &store, |record| {
                record.name = kind.name(&name);
                Ok(())
            })?);
        }
        Ok(edits)
    }

    /// Changes settings of a volume. Durable writes apply to those that are acknowledged from now on. Earlier writes become
    /// durable with a flush ([`Volume::flush`](crate::Volume::flush)).
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn volume_set(&self, name: &str, settings: VolumeSettings) -> Result<(), PoolError> {
        self.volume_set_as(name, settings, false).await
    }

    /// The same for the provider, or for the volume's tenant. A tenant's limits stay within the provider's.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn volume_set_as(
        &self,
        name: &str,
        settings: VolumeSettings,
        by_tenant: bool,
    ) -> Result<(), PoolError> {
        if let Some(Some(_)) = settings.verify_every_s {
            self.require(Feature::Checksums, "scheduled verification")?;
        }
        if settings
            .iops
            .flatten()
            .or(settings.bytes_per_second.flatten())
            .is_some()
        {
            self.require(Feature::Limits, "rate limits")?;
        }
        self.set(name, |record| {
            if record.is_view() && settings.verify_every_s.flatten().is_some() {
                return Err(SnapshotError::IsView {
                    volume: name.into(),
                }
                .into());
            }
            record.writes = settings.writes.unwrap_or(record.writes);
            let of_provider = match (record.provider_limits().unwrap_or_default(), by_tenant) {
                (before, true) => before,
                (before, false) => settings.limits_after(before),
            };
            record.set_limits(settings.limits_after(record.limits), of_provider);
            match (settings.verify_every_s, &mut record.verify) {
                (None, _) => {}
                (Some(Some(every_s)), Some(verify)) => verify.every_s = every_s,
                (Some(every_s), verify) => *verify = every_s.map(pool_config::VerifyRecord::new),
            }
            Ok(())
        })
        .await
    }

    /// Records when a verification of a volume that is verified regularly has ended.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn volume_verified(&self, name: &str, time_ms: i64) -> Result<(), PoolError> {
        self.set(name, |record| {
            record
                .verify
                .iter_mut()
                .for_each(|verify| verify.last_ms = Some(time_ms));
            Ok(())
        })
        .await
    }

    /// Protects a volume from deletion and rollback, or ends that.
    ///
    /// # Errors
    /// [`PoolError`], also for a volume that the pool deletes by itself if its first data does not arrive.
    pub async fn volume_set_protected(&self, name: &str, protected: bool) -> Result<(), PoolError> {
        if protected {
            self.require(Feature::Protection, "protected volumes")?;
        }
        self.set(name, |record| {
            let is_new_replica = record
                .replica
                .as_ref()
                .is_some_and(|it| it.basis == Basis::Zeroes);
            if protected && (record.incomplete || is_new_replica) {
                let (volume, why) = (name.into(), "has not received its data yet".into());
                return Err(SnapshotError::NotNow { volume, why }.into());
            }
            record.protected = protected;
            Ok(())
        })
        .await
    }

    /// Lets the keys of a volume survive every reboot. The private region needs no commit, because its opening reads the record.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn volume_persist_always(&self, name: &str) -> Result<(), PoolError> {
        self.set(name, |record| {
            record.persist = pool_config::Persist::Always;
            Ok(())
        })
        .await
    }

    /// Replaces the labels of a volume.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn volume_label(
        &self,
        name: &str,
        labels: std::collections::BTreeMap<String, String>,
    ) -> Result<(), PoolError> {
        if !labels.is_empty() {
            self.require(Feature::Labels, "labels")?;
        }
        self.set(name, |record| {
            record.labels = labels;
            Ok(())
        })
        .await
    }

    /// Changes the record of a volume by `change`.
    pub(super) async fn set(
        &self,
        name: &str,
        change: impl FnOnce(&mut VolumeRecord) -> Result<(), PoolError>,
    ) -> Result<(), PoolError> {
        let mut inner = self.settled_first().await?;
        let volume = self.own_volume(name)?;
        let edit = self.edit(&inner, &volume, change)?;
        self.commit(&mut inner, vec![edit], Vec::new()).await
    }
}
