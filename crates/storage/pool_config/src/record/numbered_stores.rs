//! The stored form of the three oldest kinds of store. Their records name no kind: a multiple of 16,384 is added to `lun`
//! instead.
//!
//! Older versions read only this form, so it is still written. No other module knows these numbers.

use std::borrow::Cow;

use super::VolumeRecord;
use super::hidden::StoreKind;

/// How many numbers each kind has.
const RANGE: u16 = 16_384;

/// The kinds in the order of their ranges. The range before the first one belongs to the volumes.
const NUMBERED: [StoreKind; 3] = [StoreKind::Snapshots, StoreKind::Clone, StoreKind::Checksums];

/// Whether a stored record shows this kind by its number.
pub(crate) fn is_numbered(kind: &StoreKind) -> bool {
    NUMBERED.contains(kind)
}

/// Stands for the kind of a record that names none, until [`decode`] replaces it.
pub(crate) fn kind_in_lun() -> StoreKind {
    NUMBERED[0]
}

/// A record as it is stored.
pub(crate) fn encode(record: &VolumeRecord) -> Cow<'_, VolumeRecord> {
    let mut ranges = (1..).zip(NUMBERED);
    match ranges.find(|(_, kind)| record.store_kind() == Some(*kind)) {
        Some((range, _)) => Cow::Owned(VolumeRecord {
            lun: range * RANGE + record.lun,
            ..record.clone()
        }),
        None => Cow::Borrowed(record),
    }
}

/// The record that a stored one stands for.
///
/// # Errors
/// Its number does not fit its kind.
pub(crate) fn decode(mut record: VolumeRecord) -> Result<VolumeRecord, String> {
    let numbered = (record.lun / RANGE)
        .checked_sub(1)
        .map(|range| NUMBERED[usize::from(range)]);
    match (
        record
            .store
            .as_mut()
            .filter(|store| is_numbered(&store.kind)),
        numbered,
    ) {
        (Some(store), Some(kind)) => (store.kind, record.lun) = (kind, record.lun % RANGE),
        (None, None) => {}
        _ => {
            return Err(format!(
                "volume {} cannot have the LUN {}",
                record.name, record.lun
            ));
        }
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn stored(lun: u16, kind: Option<Option<&str>>) -> Value {
        let uuid = uuid::Uuid::from_u128(1);
        let mut stored = json!({
            "uuid": uuid, "name": "v", "lun": lun, "naa": "3", "serial": "s", "size_bytes": 4096, "block_size": 512,
            "persist": "aptpl", "region_bytes": 1 << 20, "plexes": [], "keys": [], "keys_wanted": 1, "grants": {},
            "placement": [], "keys_placement": [],
        });
        match kind {
            Some(Some(kind)) => {
                stored["store"] = json!({"owner": uuid, "chunk_bytes": 4096, "kind": kind})
            }
            Some(None) => stored["store"] = json!({"owner": uuid, "chunk_bytes": 4096}),
            None => {}
        }
        stored
    }

    fn read(stored: &Value) -> Result<VolumeRecord, String> {
        decode(serde_json::from_value(stored.clone()).unwrap())
    }

    #[test]
    fn old_and_new_kinds_keep_their_stored_form_for_the_first_and_the_last_lun() {
        for lun in [0, 16_383] {
            for (stored, kind) in [
                (stored(lun, None), None),
                (stored(lun + 16_384, Some(None)), Some(StoreKind::Snapshots)),
                (stored(lun + 32_768, Some(None)), Some(StoreKind::Clone)),
                (stored(lun + 49_152, Some(None)), Some(StoreKind::Checksums)),
                (stored(lun, Some(Some("zeroing"))), Some(StoreKind::Zeroing)),
            ] {
                let record = read(&stored).unwrap();
                assert_eq!((record.lun, record.store_kind()), (lun, kind));
                assert_eq!(serde_json::to_value(&*encode(&record)).unwrap(), stored);
            }
        }
    }

    #[test]
    fn a_number_that_does_not_fit_the_kind_is_refused() {
        for stored in [
            stored(16_384, None),
            stored(7, Some(None)),
            stored(16_391, Some(Some("zeroing"))),
        ] {
            assert!(read(&stored).unwrap_err().contains("cannot have the LUN"));
        }
    }
}
