//! A plex that replaces another one, and keeps the extents that need not move.

use std::collections::BTreeSet;

use pool_config::{ChecksumArea, Column, Extent, Plex, PlexState};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::PLEX_LOG_BYTES;

use super::Placing;
use super::checksums::{CHECKSUMS_OF_A_COPY, area_of};
use crate::pool::PoolError;

impl Placing<'_> {
    /// Places a replacement for `old`. It gets new extents for those on `from`, shares the others, and has its own log and
    /// checksums. A column goes to a device without another column if possible.
    ///
    /// # Errors
    /// [`PoolError::NoSpace`].
    pub(in crate::pool) fn replacement(
        &mut self,
        old: &Plex,
        from: &[Uuid],
        to: &[Uuid],
        avoid: &BTreeSet<Uuid>,
    ) -> Result<Plex, PoolError> {
        let allowed = to
            .iter()
            .copied()
            .filter(|device| self.computers.allows_move(old, from, *device, avoid));
        let mut allowed: Vec<Uuid> = allowed.filter(|device| !from.contains(device)).collect();
        if allowed.is_empty() && self.computers.separates_copies() {
            let problem =
                "a copy must stay on its server, or move as a whole to a server that has no copy; add a device there"
                    .into();
            return Err(PoolError::Computers { problem });
        }
        allowed.sort_by_key(|device| self.computers.of(*device) != self.computers.of_plex(old));
        self.choose(&allowed, avoid, |this, to| {
            this.replacement_on(old, from, &to, avoid)
        })
    }

    fn replacement_on(
        &mut self,
        old: &Plex,
        from: &[Uuid],
        to: &[Uuid],
        avoid: &BTreeSet<Uuid>,
    ) -> Result<Plex, PoolError> {
        let mut avoid = avoid.clone();
        avoid.extend(from);
        let candidates = self.candidates(to, &avoid);
        let stays = |device: Uuid| !from.contains(&device) && old.is_on(device);
        let (rest, first): (Vec<Uuid>, Vec<Uuid>) =
            candidates.iter().partition(|device| stays(**device));
        let mut unused = first;
        let checksum_bytes = old.checksums.as_ref().map_or(0, ChecksumArea::length_bytes);
        if checksum_bytes > 0 {
            self.prefer_room_for_all(old, from, &mut unused)?;
        }
        let mut columns = Vec::with_capacity(old.columns.len());
        let mut moved = Vec::new();
        for column in &old.columns {
            let length: u64 = column
                .extents
                .iter()
                .filter(|extent| from.contains(&extent.device))
                .map(|extent| extent.length_bytes)
                .sum();
            // The moved parts of a column go to one device, if one has room.
            let mut homes: Vec<Vec<Uuid>> = Vec::new();
            homes.extend(unused.iter().map(|device| vec![*device]));
            if old.columns.len() == 1 {
                homes.extend(rest.iter().map(|device| vec![*device]));
            }
            homes.push(unused.clone());
            homes.push(candidates.clone());
            let mut placed = None;
            for home in homes {
                placed = self.attempt(|this| this.moved_column(column, from, &home))?;
                if placed.is_some() {
                    break;
                }
            }
            let Some(extents) = placed else {
                return Err(self.no_space("what is to be moved", length, &candidates));
            };
            if old.columns.len() > 1 {
                let used: BTreeSet<Uuid> = extents.iter().map(|extent| extent.device).collect();
                unused.retain(|device| !used.contains(device));
            }
            moved.extend(
                extents
                    .iter()
                    .filter(|extent| candidates.contains(&extent.device))
                    .map(|extent| extent.device),
            );
            columns.push(Column { extents });
        }
        let own = columns
            .iter()
            .flat_map(|column| &column.extents)
            .map(|extent| extent.device);
        let homes: Vec<Uuid> = moved.iter().copied().chain(own).collect();
        let homes = self.candidates(&homes, &avoid);
        let mut log = None;
        for device in &homes {
            log = self.private(*device, PLEX_LOG_BYTES)?;
            if log.is_some() {
                break;
            }
        }
        let log = log.ok_or_else(|| self.no_space("the log of a copy", PLEX_LOG_BYTES, &homes))?;
        let area = match self.checksums(&homes, checksum_bytes)? {
            // Another disk is better than leaving the data on one that has to go.
            None => self.checksums(&candidates, checksum_bytes)?,
            area => area,
        };
        let area =
            area.ok_or_else(|| self.no_space(CHECKSUMS_OF_A_COPY, checksum_bytes, &candidates))?;
        Ok(Plex {
            uuid: fresh_uuid(),
            layout: old.layout,
            columns,
            log,
            overflow: None,
            state: PlexState::Attached,
            replaces: Some(old.uuid),
            checksums: area_of(area),
        })
    }

    /// Puts those of `devices` first that have room for all that moves of `old`, with its log and its checksums.
    fn prefer_room_for_all(
        &self,
        old: &Plex,
        from: &[Uuid],
        devices: &mut [Uuid],
    ) -> Result<(), PoolError> {
        let data = old.columns.iter().flat_map(|column| &column.extents);
        let moved = data.filter(|extent| from.contains(&extent.device));
        let checksums = old.checksums.iter().flat_map(|area| &area.extents);
        let extents = moved.chain(checksums).chain([&old.log]);
        let needed_bytes: u64 = extents.map(|extent| extent.length_bytes).sum();
        let free = self.space.free_bytes(self.config)?;
        devices.sort_by_key(|device| free.get(device).is_none_or(|free| free.all < needed_bytes));
        Ok(())
    }

    /// The extents of a column with those on `from` put on `home`, each as long as before.
    fn moved_column(
        &mut self,
        column: &Column,
        from: &[Uuid],
        home: &[Uuid],
    ) -> Result<Option<Vec<Extent>>, PoolError> {
        let mut extents = Vec::with_capacity(column.extents.len());
        for extent in &column.extents {
            if from.contains(&extent.device) {
                let Some(new) = self.spread(home, extent.length_bytes)? else {
                    return Ok(None);
                };
                extents.extend(new);
            } else {
                extents.push(*extent);
            }
        }
        Ok(Some(extents))
    }
}
