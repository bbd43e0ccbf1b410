//! `volume map`: shows where on the devices a volume is stored.

use api::failure::Failure;
use api::model::{MapEntry, MapRegion, VolumeMap};
use volume_manager::config::{PlexLayout, VolumeRecord};
use volume_manager::pool::thin;
use volume_manager::translate::{Area, DeviceRange, Map};

use super::VolumeOps;
use super::describe::DeviceNames;
use crate::lookup;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    VolumeMap { name, offset_bytes } => self.volumes.volume_map(&name, offset_bytes),
}

impl VolumeOps {
    pub(super) fn volume_map(
        &self,
        name: &str,
        offset_bytes: Option<u64>,
    ) -> Result<VolumeMap, Failure> {
        let volume = lookup::volume_or_store(&self.pool, name)?;
        let (map, record) = (volume.map(), volume.record());
        let devices = DeviceNames::read(&self.pool, &self.threads)?;
        let mut extents = Vec::new();
        let thin = record.thin.is_some();
        if let Some(offset_bytes) = offset_bytes {
            if thin {
                return Err(Failure::usage(format!(
                    "volume {name} is thin, so an offset has no fixed place"
                ))
                .advise(format!(
                    "'{}' shows the slabs that hold its chunks",
                    advice::command!("volume map {}", name)
                )));
            }
            for plex in 0..map.plexes() {
                let area = Area::Public { plex };
                let ranges = map.translate(area, offset_bytes, 1).map_err(|_| {
                    Failure::usage(format!(
                        "offset {offset_bytes} is past the end of volume {name}, which has {} bytes",
                        map.size_bytes()
                    ))
                })?;
                extents.extend(ranges.iter().map(|range| entry(area, range, &devices)));
            }
            return Ok(VolumeMap {
                volume: name.to_owned(),
                thin,
                extents,
            });
        }
        match thin {
            // A thin volume's data is in its slabs, not in its own copies.
            true => {
                for slab in thin::slabs_read_by(&self.pool, &record) {
                    let record = slab.record();
                    let mut of_slab = data(&slab.map(), &record, &devices);
                    checksum_areas(&slab.map(), &record, &devices, &mut of_slab);
                    extents.extend(of_slab.into_iter().map(|entry| MapEntry {
                        slab: Some(record.name.clone()),
                        ..entry
                    }));
                }
            }
            false => extents = data(&map, &record, &devices),
        }
        for replica in 0..map.keys_replicas() {
            whole(&map, Area::Keys { replica }, &devices, &mut extents);
        }
        for plex in 0..map.plexes() {
            whole(&map, Area::Log { plex }, &devices, &mut extents);
        }
        for (position, plex) in record.plexes.iter().enumerate() {
            extents.extend(plex.overflow.map(|area| MapEntry {
                region: MapRegion::Log,
                checksums: false,
                slab: None,
                copy: copy(position),
                column: None,
                offset_bytes: plex.log.length_bytes,
                length_bytes: area.length_bytes,
                device: devices.name(area.device),
                device_offset_bytes: area.offset_bytes,
            }));
        }
        checksum_areas(&map, &record, &devices, &mut extents);
        Ok(VolumeMap {
            volume: name.to_owned(),
            thin,
            extents,
        })
    }
}

/// The data of a thick volume or of a slab.
fn data(map: &Map, record: &VolumeRecord, devices: &DeviceNames) -> Vec<MapEntry> {
    let mut extents = Vec::new();
    for (position, plex) in record.plexes.iter().enumerate() {
        match plex.layout {
            PlexLayout::Linear => {
                whole(map, Area::Public { plex: position }, devices, &mut extents);
            }
            // List the extents of each column. One line for each stripe unit would make millions of lines.
            PlexLayout::Striped { .. } => {
                for (column, runs) in plex.columns.iter().enumerate() {
                    let mut offset_bytes = 0;
                    for extent in &runs.extents {
                        extents.push(MapEntry {
                            region: MapRegion::Public,
                            checksums: false,
                            slab: None,
                            copy: copy(position),
                            column: Some(column),
                            offset_bytes,
                            length_bytes: extent.length_bytes,
                            device: devices.name(extent.device),
                            device_offset_bytes: extent.offset_bytes,
                        });
                        offset_bytes += extent.length_bytes;
                    }
                }
            }
        }
    }
    extents
}

fn checksum_areas(
    map: &Map,
    record: &VolumeRecord,
    devices: &DeviceNames,
    extents: &mut Vec<MapEntry>,
) {
    if record.has_checksum_areas() {
        for plex in 0..map.plexes() {
            whole(map, Area::Checksums { plex }, devices, extents);
        }
    }
}

/// Appends the entries for a whole area that is not striped.
fn whole(map: &Map, area: Area, devices: &DeviceNames, extents: &mut Vec<MapEntry>) {
    // This cannot fail, because the range is exactly the area.
    let ranges = map.translate(area, 0, map.area_bytes(area));
    let ranges = ranges.unwrap_or_default();
    extents.extend(ranges.iter().map(|range| entry(area, range, devices)));
}

fn entry(area: Area, range: &DeviceRange, devices: &DeviceNames) -> MapEntry {
    // Checksum areas are reported as `Log` with the flag `checksums`, because clients of earlier releases could not parse a new
    // kind of region.
    let checksums = matches!(area, Area::Checksums { .. });
    let (area, position) = match area {
        Area::Public { plex } => (MapRegion::Public, plex),
        Area::Keys { replica } => (MapRegion::Private, replica),
        Area::Log { plex } | Area::Checksums { plex } => (MapRegion::Log, plex),
    };
    MapEntry {
        region: area,
        checksums,
        slab: None,
        copy: copy(position),
        column: None,
        offset_bytes: range.area_offset_bytes,
        length_bytes: range.length_bytes,
        device: devices.name(range.device),
        device_offset_bytes: range.device_offset_bytes,
    }
}

/// Converts the index of a copy to `u16`. A volume never has enough copies to overflow that.
fn copy(position: usize) -> u16 {
    u16::try_from(position).unwrap_or(u16::MAX)
}
