//! What a sector of a device holds, and who reads it.

use pool_config::{Config, Extent, Plex, PlexLayout, VolumeRecord};
use pool_model::StoreKind;
use pool_model::check::{Affected, DeviceSector, SECTOR_BYTES, SectorContent, SectorUse};
use thin_table::Header;
use uuid::Uuid;

use super::CheckError;
use super::maps::Maps;

/// A byte of a device.
#[derive(Clone, Copy)]
struct Place {
    device: Uuid,
    offset_bytes: u64,
}

impl Place {
    /// Its offset in an extent.
    fn within(self, extent: &Extent) -> Option<u64> {
        let offset_bytes = self.offset_bytes.checked_sub(extent.offset_bytes)?;
        (extent.device == self.device && offset_bytes < extent.length_bytes).then_some(offset_bytes)
    }

    /// Its address in the data of a plex.
    fn address_in(self, plex: &Plex) -> Option<u64> {
        for (column, number) in plex.columns.iter().zip(0..) {
            let mut before_bytes = 0;
            for extent in &column.extents {
                if let Some(at) = self.within(extent).map(|it| before_bytes + it) {
                    return Some(match plex.layout {
                        PlexLayout::Linear => at,
                        PlexLayout::Striped {
                            stripe_unit_bytes: unit,
                        } => (at / unit * plex.columns.len() as u64 + number) * unit + at % unit,
                    });
                }
                before_bytes += extent.length_bytes;
            }
        }
        None
    }
}

/// `by_path` is the device that `asked` names by its path, if it does.
pub(super) fn explain(
    config: &Config,
    maps: &Maps<'_>,
    asked: &DeviceSector,
    by_path: Option<Uuid>,
) -> Result<SectorUse, CheckError> {
    let mut devices = config.devices.values();
    let device = devices.find(|it| by_path.map_or(it.name == asked.device, |uuid| it.uuid == uuid));
    let device = device.ok_or_else(|| CheckError::NoSuchDevice {
        name: asked.device.clone(),
        known: Vec::from_iter(config.devices.values().map(|it| it.name.as_str())).join(", "),
    })?;
    let sectors = device.size_bytes / SECTOR_BYTES;
    if asked.sector >= sectors {
        return Err(CheckError::NoSuchSector {
            name: device.name.clone(),
            sectors,
        });
    }
    let place = Place {
        device: device.uuid,
        offset_bytes: asked.sector * SECTOR_BYTES,
    };
    let mut answer = SectorUse {
        at: DeviceSector {
            device: device.name.clone(),
            sector: asked.sector,
        },
        content: SectorContent::Unused,
        part_of: None,
        has_other_copy: true,
        affects: Vec::new(),
    };
    if place.offset_bytes < device.data_offset_bytes {
        (answer.content, answer.has_other_copy) =
            (SectorContent::Configuration, config.devices.len() > 1);
    }
    let mut regions = config
        .documents
        .values()
        .flat_map(|document| &document.extents);
    if regions.any(|extent| place.within(extent).is_some()) {
        (answer.content, answer.has_other_copy) = (SectorContent::Quorum, false);
    }
    let mut records = config.volumes.values();
    let Some(record) = records.find(|it| it.extents().any(|extent| place.within(extent).is_some()))
    else {
        return Ok(answer);
    };
    answer.part_of = Some(record.name.clone());
    let whole = || named(users(config, maps, record), None);
    let holds = |plex: &Plex| plex.extents().any(|extent| place.within(extent).is_some());
    let address = record.plexes.iter().find_map(|plex| place.address_in(plex));
    answer.has_other_copy = record
        .plexes
        .iter()
        .any(|plex| plex.is_attached() && !holds(plex));
    let areas = record
        .plexes
        .iter()
        .filter_map(|plex| plex.checksums.as_ref());
    let is_checksums = areas
        .flat_map(|area| &area.extents)
        .any(|extent| place.within(extent).is_some());
    (answer.content, answer.affects) = match address {
        None if is_checksums => (SectorContent::Checksums, Vec::new()),
        None if record.plexes.iter().any(holds) => (SectorContent::Log, whole()),
        None => {
            answer.has_other_copy = record.keys.len() > 1;
            // The keys of a store are empty.
            (
                SectorContent::Keys,
                named(record.store.is_none().then(|| record.name.clone()), None),
            )
        }
        Some(at) if at >= record.own_data_bytes() => (SectorContent::Unused, Vec::new()),
        Some(at) if record.is_slab() => {
            match maps.table(record.lun).map(|table| table.header().geometry) {
                None => (SectorContent::Unknown, whole()),
                Some(geometry) => {
                    let is_header = Header::offsets(record.size_bytes).contains(&at);
                    let is_table = geometry
                        .table_offsets()
                        .any(|start| (start..start + geometry.table_bytes()).contains(&at));
                    answer.has_other_copy |= is_header || is_table && geometry.has_second_table();
                    let of_slot =
                        |slot| maps.reading(record.lun, slot, at - geometry.slot_offset(slot));
                    match geometry.slot_at(at).map(of_slot).unwrap_or_default() {
                        _ if is_header || is_table => (SectorContent::Table, whole()),
                        nobody if nobody.is_empty() => (SectorContent::Unused, nobody),
                        readers => (SectorContent::Data, readers),
                    }
                }
            }
        }
        Some(_) if record.store.is_some() => (SectorContent::Data, whole()),
        Some(at) => (
            SectorContent::Data,
            named(users(config, maps, record), Some(at)),
        ),
    };
    answer.has_other_copy |= answer.content == SectorContent::Unused;
    Ok(answer)
}

/// The volumes and snapshots that may read the plexes of a record.
fn users(config: &Config, maps: &Maps<'_>, record: &VolumeRecord) -> Vec<String> {
    if record.is_slab() {
        return maps.depending_on(record.lun);
    }
    let owner = record
        .store
        .as_ref()
        .and_then(|store| config.volumes.get(&store.owner))
        .unwrap_or(record);
    let own = (record.store_kind() != Some(StoreKind::Snapshots)).then(|| owner.name.clone());
    let thick = owner
        .good_snapshots()
        .filter(|snapshot| snapshot.branch.is_none());
    own.into_iter()
        .chain(thick.map(|snapshot| format!("{}@{}", owner.name, snapshot.name)))
        .collect()
}

fn named(names: impl IntoIterator<Item = String>, offset_bytes: Option<u64>) -> Vec<Affected> {
    names
        .into_iter()
        .map(|name| Affected { name, offset_bytes })
        .collect()
}
