//! Which plexes have a volume's data when some devices are gone for good. A recovery of the pool relies on this.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::open::{Devices, geometry_of, is_there, read_image};
use super::{RegionTracker, Regions};
use crate::Mirror;
use crate::translate::Map;
use block::BlockDevice;
use pool_config::{Plex, VolumeRecord};
use pool_device::error::VolumeError;

/// The only plexes to trust from now on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Complete {
    /// These plexes are on available devices, and together have all the data.
    Here(Vec<Uuid>),
    /// These plexes need missing devices. The available plexes add nothing to them.
    Away(Vec<Uuid>),
    /// The available and the missing plexes each have the only copy of some data.
    Scattered,
}

impl<D: BlockDevice> RegionTracker<D> {
    /// Which plexes have all the data, according to the logs on the available devices. Nothing is written.
    ///
    /// # Errors
    /// [`VolumeError::NotServed`] when the volume has too many regions.
    pub async fn complete(
        record: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
    ) -> Result<Complete, VolumeError> {
        let uuids = |plexes: &mut dyn Iterator<Item = &Plex>| plexes.map(|p| p.uuid).collect();
        if let [plex] = &record.plexes[..] {
            let here = plex
                .extents()
                .all(|extent| devices.contains_key(&extent.device));
            return Ok(if here && plex.is_attached() {
                Complete::Here(vec![plex.uuid])
            } else {
                Complete::Away(vec![plex.uuid])
            });
        }
        let geometry = geometry_of(record)?;
        let (image, _) = read_image(record, map, devices, geometry).await;
        let here = image.logged().into_vec();
        let away: Vec<Uuid> = uuids(
            &mut record
                .plexes
                .iter()
                .filter(|it| it.is_attached() && !here.contains(&it.uuid)),
        );
        Ok(if !here.is_empty() && image.is_complete_in(&here) {
            Complete::Here(here)
        } else if here.is_empty() || image.is_complete_in(&away) {
            Complete::Away(away)
        } else {
            Complete::Scattered
        })
    }

    /// The regions in which each plex has no valid data, according to the logs on the available devices. A volume with one plex
    /// has none. Nothing is written.
    ///
    /// # Errors
    /// As for [`Self::complete`].
    pub async fn stale_regions(
        record: &VolumeRecord,
        map: &Map,
        devices: &Devices<D>,
    ) -> Result<BTreeMap<Uuid, Regions>, VolumeError> {
        if record.plexes.len() < 2 {
            return Ok(BTreeMap::new());
        }
        let (image, _) = read_image(record, map, devices, geometry_of(record)?).await;
        let plexes = record.plexes.iter();
        Ok(plexes
            .filter_map(|it| Some((it.uuid, image.stale(it.uuid)?)))
            .collect())
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Whether an opening with only these devices would lack data that is served now.
    pub fn lacks_data_with(&self, devices: &Devices<D>) -> bool {
        let Some(layout) = self.layout.load_full() else {
            return false;
        };
        let there = layout
            .plexes
            .iter()
            .filter(|it| is_there(&layout.map, it.position, devices));
        let there = Vec::from_iter(there.map(|it| it.uuid));
        let attached = Vec::from_iter(layout.plexes.iter().map(|it| it.uuid));
        there.is_empty()
            || layout
                .tracker
                .as_ref()
                .is_some_and(|it| it.image().lacks_data_with(&there, &attached))
    }
}
