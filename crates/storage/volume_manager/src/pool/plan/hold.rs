//! Holding the space of a plan until its volumes are created, so that no map and no copy of keys can take it.

use std::collections::BTreeMap;

use block::BlockDevice;
use pool_config::{ChecksumArea, Column, Config, Extent, KeysReplica, Plex, PlexLayout, PlexState};
use pool_device::fresh_uuid::fresh_uuid;
use pool_model::plan::{Plan, VolumePlan};
use uuid::Uuid;
use volume::PLEX_LOG_BYTES;

use super::{KEYS_BYTES, Room, Wanted};
use crate::pool::create::place_ahead;
use crate::pool::placement::{CHECKSUMS_OF_A_COPY, area_of};
use crate::pool::quorum::REGION_BYTES as QUORUM_BYTES;
use crate::pool::space::{Reserved, Space, Taking, places};
use crate::pool::{CreateVolume, DEFAULT_STRIPE_UNIT_BYTES, LayoutRequest, Pool, PoolError};

/// The extents of a new volume.
pub(in crate::pool) struct Placed {
    pub(in crate::pool) plexes: Vec<Plex>,
    pub(in crate::pool) keys: Vec<KeysReplica>,
    pub(in crate::pool) reserved: Reserved,
}

/// The space that is held for a plan.
#[derive(Default)]
pub(in crate::pool) struct Held {
    volumes: BTreeMap<String, (CreateVolume, Placed)>,
    quorum: Vec<(Uuid, Reserved)>,
}

impl Held {
    /// Hands over the extents that were planned for exactly this request. Those for another volume of its name are freed.
    pub(in crate::pool) fn take_volume(&mut self, request: &CreateVolume) -> Option<Placed> {
        let shape = |it: &CreateVolume| (it.plex_size(), it.layout, it.mirrors);
        let (planned, placed) = self.volumes.remove(&request.name)?;
        let is_same = shape(&planned) == shape(request)
            && planned.on == request.on
            && planned.keys_on == request.keys_on;
        if !is_same {
            placed.reserved.freed();
            return None;
        }
        Some(placed)
    }

    /// Whether space is held for a volume of this name.
    pub(in crate::pool) fn has_volume(&self, name: &str) -> bool {
        self.volumes.contains_key(name)
    }

    /// Frees the space of one quorum region on `device`. The caller takes it before it gives up the pool's lock.
    pub(in crate::pool) fn free_quorum(&mut self, device: Uuid) {
        if let Some(at) = self.quorum.iter().position(|(on, _)| *on == device) {
            self.quorum.swap_remove(at).1.freed();
        }
    }
}

impl<D: BlockDevice> Pool<D> {
    /// The free space of the devices that can be used now. Space of deleted volumes that is still being freed counts as free.
    ///
    /// # Errors
    /// [`PoolError::NoDevice`], [`PoolError::Inconsistent`].
    pub async fn rooms(&self) -> Result<Vec<Room>, PoolError> {
        let inner = self.settled().await?;
        let config = inner.config()?;
        let free = crate::pool::space::free_maps(config)?;
        let usable = config.devices.values();
        let usable = usable.filter(|record| inner.is_usable(record.uuid));
        let rooms = usable.map(|record| Room {
            name: record.name.clone(),
            role: record.role,
            closed: record.closed,
            disks: inner.disks.get(&record.uuid).cloned().unwrap_or_default(),
            free_bytes: free.get(&record.uuid).map_or(0, |map| map.free_bytes()),
        });
        Ok(rooms.collect())
    }

    /// Holds the space of `plan` and of the quorum regions, in place of what was held before. [`Pool::volume_create`] and
    /// [`Pool::volumes_fit`] use it up for the volumes of `wanted`, and
    /// `reserve` for the regions. The volumes that are not in the
    /// plan are placed one by one, and held too, up to the first that does not fit.
    ///
    /// # Errors
    /// [`PoolError`]; nothing is held then.
    pub async fn hold_plan(&self, wanted: Wanted<'_>, plan: &Plan) -> Result<(), PoolError> {
        self.release_plan().await;
        self.with_room(async || {
            let mut inner = self.settled().await?;
            let mut held = Held::default();
            let (config, space) = (inner.config()?, &inner.space);
            for name in wanted.quorum {
                let mut taker = Taker::new(config, space);
                let extent = taker.private(name, QUORUM_BYTES, "the quorum region")?;
                inner.check_usable(extent.device)?;
                held.quorum.push((extent.device, taker.taking.finish()));
            }
            for request in wanted.volumes {
                if let Some(volume) = plan.get(&request.name) {
                    let placed = Taker::new(config, space).volume(request, volume)?;
                    let name = request.name.clone();
                    held.volumes.insert(name, (request.clone(), placed));
                }
            }
            for request in wanted.volumes {
                if plan.get(&request.name).is_none() {
                    // `volumes_fit` reports why.
                    let Ok(placed) = place_ahead(&inner, request) else {
                        break;
                    };
                    let name = request.name.clone();
                    held.volumes.insert(name, (request.clone(), placed));
                }
            }
            inner.held = held;
            Ok(())
        })
        .await
    }

    /// Frees what is left of the space that [`Pool::hold_plan`] holds.
    pub async fn release_plan(&self) {
        self.inner.lock().await.held = Held::default();
    }
}

/// Takes extents from devices that a plan names.
struct Taker<'a> {
    config: &'a Config,
    space: &'a Space,
    taking: Taking,
}

impl<'a> Taker<'a> {
    fn new(config: &'a Config, space: &'a Space) -> Self {
        let taking = space.take();
        Self {
            config,
            space,
            taking,
        }
    }

    fn uuid(&self, name: &str) -> Result<Uuid, PoolError> {
        let found = self.config.devices.values().find(|d| d.name == name);
        let found = found.ok_or_else(|| PoolError::NoSuchDevice { name: name.into() })?;
        Ok(found.uuid)
    }

    fn no_space(&self, what: &'static str, needed_bytes: u64, device: Uuid) -> PoolError {
        match self.space.free_bytes(self.config) {
            Ok(free) => PoolError::NoSpace {
                what,
                needed_bytes,
                places: places(self.config, &free, &[device]),
            },
            Err(error) => error,
        }
    }

    fn private(&mut self, name: &str, bytes: u64, what: &'static str) -> Result<Extent, PoolError> {
        let device = self.uuid(name)?;
        let extent = self.taking.private(self.config, device, bytes)?;
        extent.ok_or_else(|| self.no_space(what, bytes, device))
    }

    fn column(&mut self, shares: &BTreeMap<String, u64>) -> Result<Column, PoolError> {
        let mut extents = Vec::new();
        for (name, bytes) in shares {
            let device = self.uuid(name)?;
            let taken = self.taking.data(self.config, device, *bytes)?;
            if taken.iter().map(|extent| extent.length_bytes).sum::<u64>() < *bytes {
                return Err(self.no_space("a copy of the volume", *bytes, device));
            }
            extents.extend(taken);
        }
        Ok(Column { extents })
    }

    fn checksums(&mut self, name: &str, bytes: u64) -> Result<Option<ChecksumArea>, PoolError> {
        let device = self.uuid(name)?;
        let area = area_of(self.taking.checksums(self.config, device, bytes)?);
        match area.as_ref().map_or(0, ChecksumArea::length_bytes) < bytes {
            true => Err(self.no_space(CHECKSUMS_OF_A_COPY, bytes, device)),
            false => Ok(area),
        }
    }

    fn volume(mut self, request: &CreateVolume, plan: &VolumePlan) -> Result<Placed, PoolError> {
        let layout = match request.layout {
            LayoutRequest::Linear => PlexLayout::Linear,
            LayoutRequest::Striped {
                stripe_unit_bytes, ..
            } => PlexLayout::Striped {
                stripe_unit_bytes: stripe_unit_bytes.unwrap_or(DEFAULT_STRIPE_UNIT_BYTES),
            },
        };
        let (mut plexes, mut keys) = (Vec::new(), Vec::new());
        for copy in &plan.copies {
            let columns = copy.columns.iter().map(|shares| self.column(shares));
            plexes.push(Plex {
                uuid: fresh_uuid(),
                layout,
                columns: columns.collect::<Result<_, _>>()?,
                log: self.private(&copy.log, PLEX_LOG_BYTES, "the log of a copy")?,
                overflow: None,
                state: PlexState::Attached,
                replaces: None,
                checksums: self.checksums(&copy.log, request.plex_size().checksum_bytes)?,
            });
        }
        for name in &plan.keys {
            keys.push(KeysReplica {
                uuid: fresh_uuid(),
                extent: self.private(name, KEYS_BYTES, "a private region")?,
            });
        }
        Ok(Placed {
            plexes,
            keys,
            reserved: self.taking.finish(),
        })
    }
}
