//! Reading a range that has two copies of its content, although a sector in it cannot be read.

use std::io;

use bytes::BytesMut;

use block::{BlockDevice, Changed, Disconnected, IO_ALIGNMENT_BYTES, aligned_buffer};

/// Reads a range past the cache. If that fails, it returns the result of [`read_blocks`], provided that it `is_usable`.
///
/// # Errors
/// The error of the first read.
pub(crate) async fn read_around<D: BlockDevice>(
    disk: &D,
    offset_bytes: u64,
    length_bytes: usize,
    step_bytes: usize,
    is_usable: impl Fn(&[u8]) -> bool,
) -> io::Result<BytesMut> {
    let reading = disk.read_past_cache(offset_bytes, aligned_buffer(length_bytes));
    let error = match reading.await {
        (Ok(()), bytes) => return Ok(bytes),
        (Err(error), _) => error,
    };
    if length_bytes == IO_ALIGNMENT_BYTES || !may_be_bad_sector(&error) {
        return Err(error);
    }
    let bytes = read_blocks(disk, offset_bytes, length_bytes, step_bytes).await;
    bytes.filter(|it| is_usable(it)).ok_or(error)
}

/// Reads one block at every `step_bytes` of a range. One of them may be unreadable. Whatever is not read is zeroes.
async fn read_blocks<D: BlockDevice>(
    disk: &D,
    offset_bytes: u64,
    length_bytes: usize,
    step_bytes: usize,
) -> Option<BytesMut> {
    let (mut bytes, mut has_skipped) = (aligned_buffer(length_bytes), false);
    for at in (0..length_bytes).step_by(step_bytes) {
        let block = aligned_buffer(IO_ALIGNMENT_BYTES);
        match disk.read_past_cache(offset_bytes + at as u64, block).await {
            (Ok(()), block) => bytes[at..at + IO_ALIGNMENT_BYTES].copy_from_slice(&block),
            (Err(error), _) if !has_skipped && may_be_bad_sector(&error) => has_skipped = true,
            (Err(_), _) => return None,
        }
    }
    Some(bytes)
}

/// Whether the error of a read can come from the medium. Linux has other numbers for a lost path, a timeout, a reservation
/// conflict and a lack of memory. An iSCSI LUN has no number, and reports MEDIUM ERROR as invalid data.
pub(crate) fn is_medium_error(error: &io::Error) -> bool {
    const EIO: i32 = 5;
    const ENODATA: i32 = 61;
    /// A sector fails the disk's own integrity check.
    const EILSEQ: i32 = 84;
    match error.raw_os_error() {
        Some(number) => matches!(number, EIO | ENODATA | EILSEQ),
        None => error.kind() == io::ErrorKind::InvalidData && may_be_bad_sector(error),
    }
}

/// False for an error that concerns the whole disk.
pub(crate) fn may_be_bad_sector(error: &io::Error) -> bool {
    use io::ErrorKind::{TimedOut, UnexpectedEof};
    !matches!(error.kind(), TimedOut | UnexpectedEof)
        && !Disconnected::is_cause_of(error)
        && !Changed::is_cause_of(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_medium_can_be_bad_sectors() {
        let is_medium = |number: &i32| is_medium_error(&io::Error::from_raw_os_error(*number));
        // EIO, ENODATA and EILSEQ, but not ENOMEM, EBADE, ENOLINK or ETIMEDOUT.
        assert_eq!(Vec::from_iter((1..134).filter(is_medium)), [5, 61, 84]);
        assert!(is_medium_error(&io::ErrorKind::InvalidData.into()));
        assert!(!is_medium_error(&io::Error::other("the session has ended")));
    }
}
