//! Buffers for data that goes to storage.

use std::cell::RefCell;

use bytes::{Buf, BytesMut};

/// The alignment of data buffers handed to the application, in bytes: what direct I/O wants.
pub const DATA_ALIGNMENT_BYTES: usize = 4096;

/// Memory that a thread keeps at most for later writes, in bytes.
const KEPT_BYTES: usize = 4 << 20;

/// Empty, aligned buffers. The last one is the most likely to be in the processor's cache.
#[derive(Default)]
struct Spare {
    buffers: Vec<BytesMut>,
    bytes: usize,
}

thread_local! {
    static SPARE: RefCell<Spare> = RefCell::default();
}

/// With what its alignment may take.
fn memory_bytes(buffer: &BytesMut) -> usize {
    buffer.capacity() + DATA_ALIGNMENT_BYTES
}

impl Spare {
    fn take(&mut self, capacity_bytes: usize) -> Option<BytesMut> {
        let buffer = self.buffers.pop()?;
        self.bytes -= memory_bytes(&buffer);
        // No larger than a new one: connections are charged for it. Another one makes room for those that are asked for now.
        let fitting = capacity_bytes..=capacity_bytes + DATA_ALIGNMENT_BYTES;
        fitting.contains(&buffer.capacity()).then_some(buffer)
    }
}

/// Takes the data of a command that has ended: the next [`aligned_buffer`] of this thread may be its memory.
pub fn give_back(mut buffer: BytesMut) {
    if buffer.is_empty() || buffer.as_ptr().align_offset(DATA_ALIGNMENT_BYTES) != 0 {
        return;
    }
    buffer.clear();
    SPARE.with_borrow_mut(|spare| {
        if spare.bytes + memory_bytes(&buffer) <= KEPT_BYTES {
            spare.bytes += memory_bytes(&buffer);
            spare.buffers.push(buffer);
        }
    });
}

/// An empty buffer with room for `capacity_bytes`, whose address is a multiple of [`DATA_ALIGNMENT_BYTES`] for as
/// long as it does not grow beyond that.
pub fn aligned_buffer(capacity_bytes: usize) -> BytesMut {
    if let Some(used) = SPARE.with_borrow_mut(|spare| spare.take(capacity_bytes)) {
        return used;
    }
    let mut buffer = BytesMut::with_capacity(capacity_bytes + DATA_ALIGNMENT_BYTES);
    let skip = buffer.as_ptr().align_offset(DATA_ALIGNMENT_BYTES);
    buffer.resize(skip, 0);
    buffer.advance(skip);
    buffer
}

/// Makes room for `capacity_bytes` in all in a buffer made by [`aligned_buffer`], or a new one, keeping its alignment.
pub(crate) fn reserve_aligned(buffer: &mut BytesMut, capacity_bytes: usize) {
    if buffer.capacity() < capacity_bytes {
        let mut larger = aligned_buffer(capacity_bytes);
        larger.extend_from_slice(buffer);
        *buffer = larger;
    }
}

/// Appends to a buffer made by [`aligned_buffer`], moving to a new aligned one of `capacity_bytes` (at least) when it
/// is full.
pub(crate) fn append_aligned(buffer: &mut BytesMut, bytes: &[u8], capacity_bytes: usize) {
    let needed = buffer.len() + bytes.len();
    if buffer.capacity() < needed {
        reserve_aligned(buffer, needed.max(capacity_bytes));
    }
    buffer.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(length_bytes: usize) -> BytesMut {
        let mut buffer = aligned_buffer(length_bytes);
        buffer.resize(length_bytes, 7);
        buffer
    }

    fn kept() -> usize {
        SPARE.with_borrow(|spare| spare.buffers.len())
    }

    #[test]
    fn a_buffer_comes_again_empty_and_only_where_it_fits() {
        let first = filled(65_536);
        let place = first.as_ptr();
        give_back(first);
        assert_eq!(kept(), 1);
        let again = aligned_buffer(65_536);
        assert_eq!((again.as_ptr(), again.len(), kept()), (place, 0, 0));
        for other in [512, 131_072] {
            give_back(filled(65_536));
            assert!((other..=other + 4096).contains(&aligned_buffer(other).capacity()));
        }
    }

    #[test]
    fn a_thread_keeps_little_and_nothing_that_is_not_aligned() {
        give_back(filled(8192).split_off(512));
        assert_eq!(kept(), 0);
        [1 << 20; 8].map(filled).into_iter().for_each(give_back);
        assert_eq!(kept(), 3);
    }

    #[test]
    fn buffers_stay_aligned_while_they_fill_and_grow() {
        for capacity in [1, 511, 4096, 70_000] {
            let mut buffer = aligned_buffer(capacity);
            let start = buffer.as_ptr();
            assert_eq!(start.align_offset(DATA_ALIGNMENT_BYTES), 0);
            buffer.extend_from_slice(&vec![7; capacity]);
            assert_eq!(buffer.as_ptr(), start, "filled without moving");
            append_aligned(&mut buffer, &[8; 5000], 0);
            assert_eq!(buffer.as_ptr().align_offset(DATA_ALIGNMENT_BYTES), 0);
            assert_eq!(buffer.len(), capacity + 5000);
            assert_eq!(
                buffer.freeze().as_ptr().align_offset(DATA_ALIGNMENT_BYTES),
                0
            );
        }
    }
}
