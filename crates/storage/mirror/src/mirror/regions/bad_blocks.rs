//! Reads a region log around its bad blocks, and writes those again.

use std::sync::Arc;

use block::{BlockDevice, aligned_buffer};
use bytes::BytesMut;
use page_store::READ_PATIENCE;
use pool_config::{Plex, VolumeRecord};
use pool_device::device::{Device, LONGEST_READ, Metadata};
use pool_device::error::VolumeError;

use super::copy::SyncError;
use super::image::Image;
use super::lists::LISTS_BYTES;
use super::log_page::{LOG_BYTES, LOG_OFFSET, PAGE_BYTES};
use super::merge::{LogPages, parse_log};
use crate::Mirror;
use crate::mirror::map_sectors::is_bad_block;

const ALL_BYTES: usize = LOG_BYTES + LISTS_BYTES;

fn all_blocks() -> Vec<u64> {
    (LOG_OFFSET..LOG_OFFSET + ALL_BYTES as u64)
        .step_by(PAGE_BYTES)
        .collect()
}

/// Reads the log of a plex that is opened or returns. A disk may report a bad sector late, so the read has a time limit only
/// while `has_other` holds. A read that is given up counts as no hang. The device remembers its result, so that a later attempt
/// gets past the sector.
pub(super) async fn read_log<D: BlockDevice>(
    device: &Arc<Device<D>>,
    offset_bytes: u64,
    (record, plex): (&VolumeRecord, &Plex),
    has_other: impl Fn() -> bool,
) -> Result<LogPages, VolumeError> {
    let read = async |at: u64, length: usize| {
        let is_patient = || !has_other();
        let reading =
            device.read_data_in_time(offset_bytes + at, length, READ_PATIENCE, is_patient);
        reading.await?
    };
    read_log_with(device, record, plex, read).await
}

/// Reads a log through `read`. A log of which nothing can be read is an error, unless the volume has no other plex.
async fn read_log_with<D: BlockDevice>(
    device: &Device<D>,
    record: &VolumeRecord,
    plex: &Plex,
    read: impl AsyncFn(u64, usize) -> Result<BytesMut, VolumeError>,
) -> Result<LogPages, VolumeError> {
    let mut bad_blocks = Vec::new();
    let bytes = match read(LOG_OFFSET, ALL_BYTES).await {
        Err(error) if is_bad_block(&error) => {
            let mut bytes = aligned_buffer(ALL_BYTES);
            // Zeroes would look like a page that was never written.
            bytes.fill(0xff);
            bad_blocks = all_blocks();
            // The second round makes up for a short burst of errors.
            for _ in 0..2 {
                for at in std::mem::take(&mut bad_blocks) {
                    match read(at, PAGE_BYTES).await {
                        Err(error) if is_bad_block(&error) => bad_blocks.push(at),
                        read => bytes[(at - LOG_OFFSET) as usize..][..PAGE_BYTES]
                            .copy_from_slice(&read?),
                    }
                }
            }
            if bad_blocks.len() == ALL_BYTES / PAGE_BYTES && record.plexes.len() > 1 {
                return Err(error);
            }
            bytes
        }
        read => read?,
    };
    let mut log = parse_log(&bytes, record.uuid, bad_blocks);
    if let Some(lists) = &mut log.lists {
        super::overflow::refine(lists, plex, device).await;
    }
    Ok(log)
}

impl<D: BlockDevice> Mirror<D> {
    /// Reads the logs, and writes both copies of all their pages again. That repairs unreadable and damaged blocks.
    ///
    /// # Errors
    /// [`SyncError`]. A plex whose log cannot be written is reported.
    pub async fn verify_logs(&self) -> Result<(), SyncError> {
        let Ok(tracker) = self.tracked().map(|it| it.tracker().clone()) else {
            return Ok(());
        };
        let (record, mut repaired) = (self.record(), Vec::new());
        for plex in &record.plexes {
            let Some((device, offset_bytes)) = tracker.image().log_place(plex.uuid) else {
                continue;
            };
            // Nothing is locked, so this can wait for a late error.
            let read = async |at: u64, length: usize| {
                let reading = device.read_medium(offset_bytes + at, length);
                device.in_time(LONGEST_READ, "read", reading).await?
            };
            let bad_blocks = match read_log_with(&device, &record, plex, read).await {
                Ok(log) => log.bad_blocks,
                Err(error) if is_bad_block(&error) => all_blocks(),
                // The writes report a device that is away or hangs.
                Err(_) => continue,
            };
            if !bad_blocks.is_empty() {
                tracker.change(|it| it.note_bad_blocks(plex.uuid, &bad_blocks));
                repaired.push((device, bad_blocks.len()));
            }
        }
        // Not while a grow writes the logs for another size.
        let _changing = self.changing.lock().await;
        let layout = self.layout()?.counted();
        if !self.is_present(&tracker) {
            return Ok(());
        }
        for _ in 0..2 {
            let logs = self.logs(
                &layout,
                &tracker,
                0..0,
                tracker.change(Image::touch_with_lists),
            );
            logs.for_keeper().await.map_err(SyncError::Failed)?;
        }
        for (device, count) in repaired {
            device.note_repair(
                Metadata::RegionLog(self.uuid),
                format!("{} KiB could not be read", count * PAGE_BYTES / 1024),
            );
        }
        Ok(())
    }
}
