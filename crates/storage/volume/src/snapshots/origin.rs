//! How a view or a clone reads what it does not have itself.
//!
//! The reader asks the keeper, and waits. So it has no I/O in flight on the snapshot's devices, and a fence can withdraw it at
//! any moment. A chunk that is filled and overwritten meanwhile may be returned as it was, because the read began before that
//! write.

use std::ops::Range;

use block::BlockDevice;
use bytes::{Bytes, BytesMut};
use futures_lite::future::or;

use super::bitmap::SavedChunks;
use super::write::{WITHDRAWAL_CHECK, Writer};
use crate::Volume;
use pool_device::error::VolumeError;

/// The parts of a range that are not filled.
fn unfilled(filled: &SavedChunks, bytes: &Range<u64>) -> Vec<Range<u64>> {
    let part = |chunk: u32| {
        let start = u64::from(chunk) * filled.chunk_bytes;
        start.max(bytes.start)..(start + filled.chunk_bytes).min(bytes.end)
    };
    filled.missing(bytes.clone()).map(part).collect()
}

impl<D: BlockDevice> Volume<D> {
    /// A read that [`Guard::may_read`](super::guard::Guard::may_read) has not let pass.
    pub(crate) async fn read_guarded(
        &self,
        offset_bytes: u64,
        mut buf: BytesMut,
        reader: Writer<'_>,
    ) -> (Result<(), VolumeError>, BytesMut) {
        let (parts, old) = match self
            .read_origin(offset_bytes, buf.len() as u64, reader)
            .await
        {
            Ok(found) => found,
            Err(error) => return (Err(error), buf),
        };
        if parts.iter().map(|part| part.end - part.start).sum::<u64>() < buf.len() as u64 {
            let read;
            (read, buf) = self.read_data(offset_bytes, buf).await;
            if read.is_err() {
                return (read, buf);
            }
        }
        for part in &parts {
            let within = |start: u64| (part.start - start) as usize..(part.end - start) as usize;
            buf[within(offset_bytes)].copy_from_slice(&old[within(parts[0].start)]);
        }
        (Ok(()), buf)
    }

    /// The parts of a range that the volume does not have itself, and the snapshot's data from the first of them to the last.
    async fn read_origin(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        reader: Writer<'_>,
    ) -> Result<(Vec<Range<u64>>, Bytes), VolumeError> {
        // Copies of a volume include its padding.
        let size_bytes = self
            .capacity_bytes()
            .next_multiple_of(block::IO_ALIGNMENT_BYTES as u64);
        let end = offset_bytes
            .checked_add(length_bytes)
            .filter(|end| *end <= size_bytes);
        let bytes = offset_bytes..end.ok_or(VolumeError::OutOfBounds {
            offset_bytes,
            length_bytes,
            size_bytes,
        })?;
        let (mut asked, mut waiting) = (None, None);
        loop {
            let progress = self.guard.next_progress();
            self.layout()?;
            self.check_not_restoring()?;
            let parts = match (
                &self.record().origin,
                self.guard.look(|state| state.saved.clone()),
            ) {
                (None, _) => Some(Vec::new()),
                (Some(origin), _) if origin.is_view => Some(Vec::from_iter(Some(bytes.clone()))),
                (Some(_), filled) => filled.map(|filled| unfilled(&filled, &bytes)),
            };
            match parts
                .as_deref()
                .map(|parts| parts.first().zip(parts.last()))
            {
                Some(None) => return Ok(Default::default()),
                Some(Some((first, last))) => {
                    // The first parts count, because later ones lie within them.
                    let (parts, read) = asked.get_or_insert_with(|| {
                        (
                            parts.clone().unwrap_or_default(),
                            self.guard.ask_to_read(first.start..last.end),
                        )
                    });
                    if let Some(result) = read.result.get() {
                        return result
                            .clone()
                            .map(|old| (std::mem::take(parts), old))
                            .map_err(|refusal| self.refused(refusal));
                    }
                }
                // The map is not read yet. The filler refuses its waiters if it cannot read it.
                None => waiting
                    .get_or_insert_with(|| self.guard.begin_waiting())
                    .ask(0..0)
                    .map_err(|refusal| self.refused(refusal))?,
            }
            if reader.is_withdrawn() {
                return Err(VolumeError::Withdrawn);
            }
            let answered = async {
                match &asked {
                    Some((_, read)) => drop(read.result.wait().await),
                    None => std::future::pending().await,
                }
            };
            or(or(progress, answered), self.clock.sleep(WITHDRAWAL_CHECK)).await;
        }
    }

    /// How many bytes from `offset_bytes` on may come from a snapshot, at most `length_bytes`. Its holes are not looked for.
    pub(crate) fn bytes_of_origin(&self, offset_bytes: u64, length_bytes: u64) -> u64 {
        if !self.guard.do_reads_ask() {
            return 0;
        }
        let end = self
            .record()
            .origin
            .as_ref()
            .map_or(0, |origin| origin.size_bytes);
        end.saturating_sub(offset_bytes).min(length_bytes)
    }
}
