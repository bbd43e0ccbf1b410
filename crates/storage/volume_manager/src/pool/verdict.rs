//! Pure functions that decide which pool the given devices belong to, and the state of each device.
//!
//! Between the two steps, the page store judges the copies of the configuration (`page_store::verdict`). If a label contradicts
//! the configuration, the label is not trusted.

use std::collections::{BTreeMap, BTreeSet};

use pool_config::{Config, DeviceRecord};
use pool_device::label::Areas;
use uuid::Uuid;

use super::PoolError;

/// A device that was given, and its label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OfferedDevice {
    /// Where it was opened.
    pub(super) path: String,
    /// Its label, or why it has no usable one.
    pub(super) says: Result<LabelReport, String>,
}

/// A usable label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LabelReport {
    /// The pool.
    pub(super) pool: Uuid,
    /// The device.
    pub(super) device: Uuid,
    /// Where its areas are.
    pub(super) areas: Areas,
}

/// The state of a device of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// It is present, and its copy of the configuration is current.
    Current,
    /// It is present, but its copy is behind or damaged. The copy was not trusted, and is repaired.
    Stale,
    /// It is present, but recorded as failed. It is not used until an operator brings it online.
    Failed,
    /// Not given, or given and unusable.
    Missing,
}

/// The pool that the offers belong to.
///
/// # Errors
/// [`PoolError::Duplicate`], [`PoolError::MixedPools`], [`PoolError::NoPool`].
pub(super) fn pool_of(offers: &[OfferedDevice]) -> Result<Uuid, PoolError> {
    let usable: Vec<(&OfferedDevice, LabelReport)> = offers
        .iter()
        .filter_map(|offer| Some((offer, *offer.says.as_ref().ok()?)))
        .collect();
    for (index, (offer, says)) in usable.iter().enumerate() {
        let earlier = &usable[..index];
        if let Some((twin, _)) = earlier
            .iter()
            .find(|(_, other)| other.device == says.device)
        {
            return Err(PoolError::Duplicate {
                first: twin.path.clone(),
                second: offer.path.clone(),
            });
        }
        if let Some((other, theirs)) = earlier.iter().find(|(_, other)| other.pool != says.pool) {
            return Err(PoolError::MixedPools {
                first: other.path.clone(),
                first_pool: theirs.pool,
                second: offer.path.clone(),
                second_pool: says.pool,
            });
        }
    }
    match usable.first() {
        Some((_, says)) => Ok(says.pool),
        None => Err(PoolError::NoPool {
            reasons: unusable(offers).join("; "),
        }),
    }
}

/// Why each of the offers without a usable label cannot be used.
pub(super) fn unusable(offers: &[OfferedDevice]) -> Vec<String> {
    offers
        .iter()
        .filter_map(|offer| {
            let why = offer.says.as_ref().err()?;
            Some(format!("{}: {why}", offer.path))
        })
        .collect()
}

/// The state of every device of the configuration. An offered device that is not in the configuration is ignored. That happens
/// after an interrupted addition, or when a device was removed while it was missing.
///
/// # Errors
/// [`PoolError::Inconsistent`] when a label and the configuration disagree about where the areas are.
pub(super) fn standings(
    config: &Config,
    offers: &[OfferedDevice],
    current: &BTreeSet<Uuid>,
) -> Result<BTreeMap<Uuid, Standing>, PoolError> {
    let mut standings = BTreeMap::new();
    for record in config.devices.values() {
        let offer = offers.iter().find_map(|offer| {
            let says = offer.says.as_ref().ok()?;
            (says.pool == config.pool.uuid && says.device == record.uuid).then_some((offer, says))
        });
        let standing = match offer {
            None => Standing::Missing,
            Some((offer, says)) if !same_areas(record, says.areas) => {
                return Err(PoolError::Inconsistent {
                    problem: format!(
                        "the label of {} and the configuration disagree about its areas",
                        offer.path
                    ),
                });
            }
            Some(_) if record.failed.is_some() => Standing::Failed,
            Some(_) if current.contains(&record.uuid) => Standing::Current,
            Some(_) => Standing::Stale,
        };
        standings.insert(record.uuid, standing);
    }
    Ok(standings)
}

/// Whether the areas of a label match this record. A device that grew has its new end in the label first.
pub(super) fn same_areas(record: &DeviceRecord, areas: Areas) -> bool {
    record.data_offset_bytes == areas.data_offset_bytes
        && record.data_length_bytes <= areas.data_length_bytes
}

#[cfg(test)]
mod tests;
