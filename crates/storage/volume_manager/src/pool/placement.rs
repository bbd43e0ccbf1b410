//! Where new extents go: plexes, replacements of a part of one, and replicas of a private region.
//!
//! The plexes of a volume never share a device; the caller lists the devices of the others in `avoid`. The columns of a stripe
//! are on different devices. Nothing goes to a device that is missing, has failed or has abandoned operations. A tiebreaker
//! gets only replicas of private regions. [`Computers`] has more rules. Among the devices that are allowed,
//! [`Placing::choose`] decides for every caller.

mod arrange;
mod checksums;
mod choice;
mod keys;
mod replacement;
mod review;

use std::collections::{BTreeMap, BTreeSet};

use block::BlockDevice;
use pool_config::{Column, Config, DeviceRole, Extent, Plex, PlexLayout, PlexState};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::PLEX_LOG_BYTES;
use volume::translate::STRIPE_UNIT_BYTES;

use super::servers::Computers;
use super::space::{Reserved, Taking, places};
use super::{DEFAULT_STRIPE_UNIT_BYTES, Inner, LayoutRequest, MAX_COLUMNS, PoolError};
use crate::allocator::DATA_UNIT_BYTES;

pub(super) use arrange::{Need, arrange};
pub(super) use checksums::{
    CHECKSUMS_OF_A_COPY, PlexSize, area_of, own_devices, resized_area_bytes,
};
pub(super) use choice::Risk;
pub use choice::{DisksBelow, set_disks};
pub(super) use keys::{keys_goal, keys_wanted, keys_wanted_after};
pub(super) use review::SharedDisks;
pub use review::{SharedDisk, placement_warnings, shared_disks};

/// The extents of a plex: those of each column, of the log, and of the checksums.
type PlexExtents = (Vec<Vec<Extent>>, Extent, Vec<Extent>);

/// A plex to be placed.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlexRequest<'a> {
    pub(super) size: PlexSize,
    /// A stripe without a number of columns gets as many as possible.
    pub(super) layout: LayoutRequest,
    /// The devices it may be on, the preferred ones first.
    pub(super) on: &'a [Uuid],
    /// Devices that it may not be on: those of the other plexes.
    pub(super) avoid: &'a BTreeSet<Uuid>,
}

/// Checks what does not depend on devices.
///
/// # Errors
/// [`PoolError::InvalidLayout`].
pub(super) fn check_layout(layout: LayoutRequest) -> Result<(), PoolError> {
    let LayoutRequest::Striped {
        columns,
        stripe_unit_bytes,
    } = layout
    else {
        return Ok(());
    };
    let invalid = |problem: String| Err(PoolError::InvalidLayout { problem });
    if let Some(columns) = columns
        && !(2..=MAX_COLUMNS).contains(&columns)
    {
        return invalid(format!(
            "{columns} columns: a stripe must have 2 to {MAX_COLUMNS}"
        ));
    }
    if let Some(unit) = stripe_unit_bytes
        && (!unit.is_power_of_two() || !STRIPE_UNIT_BYTES.contains(&unit))
    {
        return invalid(format!(
            "a stripe unit of {unit} bytes: it must be a power of two from 4 KiB to 16 MiB"
        ));
    }
    Ok(())
}

/// Bytes of each column of a striped plex, in whole data units; `None` on overflow.
pub(super) fn column_bytes(size_bytes: u64, columns: usize, unit_bytes: u64) -> Option<u64> {
    size_bytes
        .div_ceil(unit_bytes)
        .div_ceil(columns as u64)
        .checked_mul(unit_bytes)?
        .checked_next_multiple_of(DATA_UNIT_BYTES)
}

/// A placement in progress. Dropping it frees the extents.
pub(super) struct Placing<'a> {
    pub(super) config: &'a Config,
    /// Devices that can be used, for data or not.
    usable: BTreeSet<Uuid>,
    pub(super) computers: Computers,
    disks: &'a BTreeMap<Uuid, DisksBelow>,
    taking: Taking,
    space: &'a super::space::Space,
}

impl<D: BlockDevice> Inner<D> {
    /// Whether something new may be placed on a device: it is present, online and has no abandoned operations.
    pub(super) fn is_usable(&self, device: Uuid) -> bool {
        self.check_usable(device).is_ok()
    }

    /// Begins to place extents.
    ///
    /// # Errors
    /// [`PoolError::NoDevice`].
    pub(super) fn placing(&self) -> Result<Placing<'_>, PoolError> {
        let config = self.config.as_ref().ok_or(PoolError::NoDevice)?.config();
        Ok(Placing {
            config,
            usable: config
                .devices
                .keys()
                .copied()
                .filter(|uuid| self.is_usable(*uuid))
                .collect(),
            computers: self.computers(),
            disks: &self.disks,
            taking: self.space.take(),
            space: &self.space,
        })
    }

    /// The devices that new data may go to: `placement` in its order, or else all, the emptiest first. Closed devices are left
    /// out.
    ///
    /// # Errors
    /// [`PoolError::NoDevice`], [`PoolError::Inconsistent`].
    pub fn data_devices(&self, placement: &[Uuid]) -> Result<Vec<Uuid>, PoolError> {
        let config = self.config.as_ref().ok_or(PoolError::NoDevice)?.config();
        let can = |uuid: &Uuid| {
            let record = config.devices.get(uuid);
            record.is_some_and(|record| record.role == DeviceRole::Data && !record.closed)
                && self.is_usable(*uuid)
        };
        if !placement.is_empty() {
            return Ok(placement.iter().copied().filter(can).collect());
        }
        let free = self.space.free_bytes(config)?;
        let mut all: Vec<_> = config
            .devices
            .values()
            .filter(|record| can(&record.uuid))
            .map(|record| {
                let free = free.get(&record.uuid).copied().unwrap_or_default();
                (std::cmp::Reverse(free.for_data), &record.name, record.uuid)
            })
            .collect();
        all.sort();
        Ok(all.into_iter().map(|(_, _, uuid)| uuid).collect())
    }
}

impl Placing<'_> {
    /// Keeps what was placed.
    pub(super) fn finish(self) -> Reserved {
        self.taking.finish()
    }

    /// Allows extents on devices that are unusable now. It is for detached plexes, whose new part is stale.
    pub(super) fn allow(&mut self, devices: impl IntoIterator<Item = Uuid>) {
        self.usable.extend(devices);
    }

    /// Runs `place`, and frees its extents if it fails.
    pub(super) fn attempt<T>(
        &mut self,
        place: impl FnOnce(&mut Self) -> Result<Option<T>, PoolError>,
    ) -> Result<Option<T>, PoolError> {
        let mark = self.taking.mark();
        let placed = place(self);
        if !matches!(placed, Ok(Some(_))) {
            self.taking.back_to(mark);
        }
        placed
    }

    /// Runs several placements, and keeps all of them or none.
    ///
    /// # Errors
    /// The error of `place`.
    pub(super) fn together<T>(
        &mut self,
        place: impl FnOnce(&mut Self) -> Result<T, PoolError>,
    ) -> Result<T, PoolError> {
        let mark = self.taking.mark();
        let placed = place(self);
        if placed.is_err() {
            self.taking.back_to(mark);
        }
        placed
    }

    /// The bytes that are free for data on each of `devices`.
    ///
    /// # Errors
    /// [`PoolError::Inconsistent`].
    pub(super) fn rooms(&self, devices: &[Uuid]) -> Result<Vec<u64>, PoolError> {
        let free = self.space.free_bytes(self.config)?;
        let room = |uuid| free.get(uuid).map_or(0, |free| free.for_data);
        Ok(devices.iter().map(room).collect())
    }

    /// Those of `devices` that data may go to, without `avoid`.
    pub(super) fn candidates(&self, devices: &[Uuid], avoid: &BTreeSet<Uuid>) -> Vec<Uuid> {
        let mut seen = BTreeSet::new();
        devices
            .iter()
            .copied()
            .filter(|uuid| {
                let record = self.config.devices.get(uuid);
                record.is_some_and(|record| record.role == DeviceRole::Data)
                    && self.usable.contains(uuid)
                    && !avoid.contains(uuid)
                    && seen.insert(*uuid)
            })
            .collect()
    }

    pub(super) fn no_space(
        &self,
        what: &'static str,
        needed_bytes: u64,
        devices: &[Uuid],
    ) -> PoolError {
        match self.space.free_bytes(self.config) {
            Ok(free) => PoolError::NoSpace {
                what,
                needed_bytes,
                places: places(self.config, &free, devices),
            },
            Err(error) => error,
        }
    }

    /// Exactly `length_bytes` (rounded up) of one device, in one or more extents.
    fn column(
        &mut self,
        device: Uuid,
        length_bytes: u64,
    ) -> Result<Option<Vec<Extent>>, PoolError> {
        self.spread(&[device], length_bytes)
    }

    /// Exactly `length_bytes` (rounded up) of `devices`, in that order.
    fn spread(
        &mut self,
        devices: &[Uuid],
        length_bytes: u64,
    ) -> Result<Option<Vec<Extent>>, PoolError> {
        self.attempt(|this| {
            let mut need = length_bytes;
            let mut extents = Vec::new();
            for device in devices {
                if need == 0 {
                    break;
                }
                for extent in this.taking.data(this.config, *device, need)? {
                    need = need.saturating_sub(extent.length_bytes);
                    extents.push(extent);
                }
            }
            Ok((need == 0).then_some(extents))
        })
    }

    pub(super) fn private(
        &mut self,
        device: Uuid,
        length_bytes: u64,
    ) -> Result<Option<Extent>, PoolError> {
        self.taking.private(self.config, device, length_bytes)
    }

    /// A new plex.
    ///
    /// # Errors
    /// [`PoolError::NoSpace`], [`PoolError::TooFewDevices`].
    pub(super) fn plex(&mut self, request: &PlexRequest<'_>) -> Result<Plex, PoolError> {
        check_layout(request.layout)?;
        let mut candidates = self.candidates(request.on, request.avoid);
        candidates.retain(|device| self.computers.allows_copy(*device, request.avoid));
        if candidates.is_empty() && self.computers.separates_copies() && !request.avoid.is_empty() {
            let problem = "each copy of a volume requires a server of its own, and the devices that it may use are in too few servers; \
                start any server that is down, or ask for fewer copies".into();
            return Err(PoolError::Computers { problem });
        }
        self.choose(&candidates, request.avoid, |this, devices| {
            this.plex_on(request, devices)
        })
    }

    fn plex_on(
        &mut self,
        request: &PlexRequest<'_>,
        candidates: Vec<Uuid>,
    ) -> Result<Plex, PoolError> {
        let (layout, placed) = match request.layout {
            LayoutRequest::Linear if candidates.is_empty() => {
                return Err(PoolError::TooFewDevices {
                    what: "a copy of the volume".into(),
                    needed: 1,
                    available: 0,
                });
            }
            LayoutRequest::Linear => {
                let placed = self.linear(request.size, &candidates)?;
                (PlexLayout::Linear, placed)
            }
            LayoutRequest::Striped {
                columns,
                stripe_unit_bytes,
            } => {
                let needed = columns.unwrap_or(2);
                if candidates.len() < needed {
                    return Err(PoolError::TooFewDevices {
                        what: format!("a stripe of {needed} columns"),
                        needed,
                        available: candidates.len(),
                    });
                }
                let unit = stripe_unit_bytes.unwrap_or(DEFAULT_STRIPE_UNIT_BYTES);
                let most = columns.unwrap_or(candidates.len().min(MAX_COLUMNS));
                let mut placed = None;
                for count in (needed..=most).rev() {
                    placed =
                        self.attempt(|this| this.striped(request.size, count, unit, &candidates))?;
                    if placed.is_some() {
                        break;
                    }
                }
                let layout = PlexLayout::Striped {
                    stripe_unit_bytes: unit,
                };
                (layout, placed)
            }
        };
        let Some((columns, log, area)) = placed else {
            let what = match request.size.checksum_bytes {
                0 => "a copy of the volume with its log",
                _ => "a copy of the volume with its log and its checksums",
            };
            let needed = request.size.total_bytes().saturating_add(PLEX_LOG_BYTES);
            return Err(self.no_space(what, needed, &candidates));
        };
        Ok(Plex {
            uuid: fresh_uuid(),
            layout,
            columns: columns
                .into_iter()
                .map(|extents| Column { extents })
                .collect(),
            log,
            overflow: None,
            state: PlexState::Attached,
            replaces: None,
            checksums: area_of(area),
        })
    }

    /// Places a linear plex on one device if one has room for it, or else over several in the given order.
    fn linear(
        &mut self,
        size: PlexSize,
        candidates: &[Uuid],
    ) -> Result<Option<PlexExtents>, PoolError> {
        for alone in [true, false] {
            for home in candidates {
                let others = candidates.iter().filter(|device| !alone && *device != home);
                let order: Vec<Uuid> = std::iter::once(home).chain(others).copied().collect();
                let placed = self.attempt(|this| {
                    let Some(log) = this.private(*home, PLEX_LOG_BYTES)? else {
                        return Ok(None);
                    };
                    let Some(area) = this.checksums(&[*home], size.checksum_bytes)? else {
                        return Ok(None);
                    };
                    let data = this.spread(&order, size.data_bytes)?;
                    Ok(data.map(|data| (vec![data], log, area)))
                })?;
                if placed.is_some() {
                    return Ok(placed);
                }
            }
        }
        Ok(None)
    }

    /// Places a stripe on the first `count` devices that have room for a column.
    fn striped(
        &mut self,
        size: PlexSize,
        count: usize,
        unit_bytes: u64,
        candidates: &[Uuid],
    ) -> Result<Option<PlexExtents>, PoolError> {
        let Some(length) = column_bytes(size.data_bytes, count, unit_bytes) else {
            return Ok(None);
        };
        let mut log = None;
        let mut columns: Vec<Vec<Extent>> = Vec::new();
        for device in candidates {
            if columns.len() == count {
                break;
            }
            if log.is_none() {
                let both = self.attempt(|this| {
                    let Some(log) = this.private(*device, PLEX_LOG_BYTES)? else {
                        return Ok(None);
                    };
                    Ok(this.column(*device, length)?.map(|column| (column, log)))
                })?;
                if let Some((column, taken)) = both {
                    log = Some(taken);
                    columns.push(column);
                    continue;
                }
            }
            columns.extend(self.column(*device, length)?);
        }
        let Some(log) = log.filter(|_| columns.len() == count) else {
            return Ok(None);
        };
        let own = columns.iter().filter_map(|column| column.first());
        let own: Vec<Uuid> = own.map(|extent| extent.device).collect();
        let area = self.checksums(&own, size.checksum_bytes)?;
        Ok(area.map(|area| (columns, log, area)))
    }

    /// Extends a column whose last extent is `last`. It first lengthens `last` if `in_place` allows it, and then uses `devices`
    /// in their order. The first result is the part that lengthens `last`.
    ///
    /// # Errors
    /// [`PoolError::NoSpace`].
    pub(super) fn more(
        &mut self,
        last: Option<Extent>,
        in_place: bool,
        devices: &[Uuid],
        avoid: &BTreeSet<Uuid>,
        length_bytes: u64,
    ) -> Result<(Option<Extent>, Vec<Extent>), PoolError> {
        let mut candidates = self.candidates(devices, avoid);
        // The copy depends on its own device anyway.
        let is_new = |device: Uuid| last.is_none_or(|last| last.device != device);
        candidates.sort_by_cached_key(|it| is_new(*it).then(|| self.risk(*it, avoid)));
        let placed = self.attempt(|this| {
            let mut need = length_bytes;
            let mut longer = None;
            if let Some(last) = last
                && in_place
                && candidates.contains(&last.device)
                && let Some(end) = last.offset_bytes.checked_add(last.length_bytes)
            {
                longer = this.taking.data_at(this.config, last.device, end, need)?;
                need = need.saturating_sub(longer.map_or(0, |extent| extent.length_bytes));
            }
            let new = this.spread(&candidates, need)?;
            Ok(new.map(|new| (longer, new)))
        })?;
        placed.ok_or_else(|| self.no_space("the new part of the volume", length_bytes, &candidates))
    }
}
