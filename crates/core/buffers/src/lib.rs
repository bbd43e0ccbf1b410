//! Memory for the data of commands, aligned for direct I/O.
//!
//! Each thread cuts buffers from a few huge pages, and begins a page anew when all that were cut from it are dropped, on
//! whichever thread. So nothing is allocated or cleared for a command, and its data is one piece of physical memory: in small
//! pages, 256 KiB are 64 segments for a disk, and take as many places in the queue of a virtual one.
//!
//! A buffer holds up its whole page: what is kept for longer than a command is made by [`zeroed`].

#[allow(unsafe_code)]
mod heap;
#[allow(unsafe_code)]
mod page;

use std::cell::RefCell;

use bytes::BytesMut;

pub use heap::Trimmer;
use page::{PAGE_BYTES, Page};

/// What the address of each buffer is a multiple of.
pub const ALIGNMENT_BYTES: usize = 4096;

/// Pages of a thread at most. What does not fit into them comes from the allocator.
const PAGES_MAX: usize = 8;
/// So much of a page is likely to be in the processor's cache: beyond it, the start of a free page is the better place.
const WARM_BYTES: usize = 128 << 10;

#[derive(Default)]
struct Pages {
    all: Vec<Page>,
    /// The one that was cut from last.
    current: usize,
}

thread_local! {
    static PAGES: RefCell<Pages> = RefCell::default();
}

impl Pages {
    fn cut(&mut self, length_bytes: usize) -> Option<BytesMut> {
        if !(1..=PAGE_BYTES).contains(&length_bytes) {
            return None;
        }
        let length_bytes = length_bytes.next_multiple_of(ALIGNMENT_BYTES);
        self.current = self.with_room(length_bytes)?;
        Some(self.all[self.current].cut(length_bytes))
    }

    fn with_room(&mut self, length_bytes: usize) -> Option<usize> {
        let used_bytes = self.all.get_mut(self.current).map_or(PAGE_BYTES, |page| {
            page.begin_anew();
            page.used_bytes()
        });
        let fits = used_bytes + length_bytes <= PAGE_BYTES;
        if fits && used_bytes < WARM_BYTES {
            return Some(self.current);
        }
        let free = self.all.iter_mut().position(Page::begin_anew);
        free.or(fits.then_some(self.current)).or_else(|| {
            (self.all.len() < PAGES_MAX).then(|| {
                self.all.push(Page::new());
                self.all.len() - 1
            })
        })
    }
}

/// The part of an allocation from its first aligned address on.
fn aligned(mut memory: BytesMut) -> BytesMut {
    memory.split_off(memory.as_ptr().align_offset(ALIGNMENT_BYTES))
}

/// An aligned buffer of so many zeroes. It comes from the allocator, and may be kept.
pub fn zeroed(length_bytes: usize) -> BytesMut {
    let mut buffer = aligned(BytesMut::zeroed(length_bytes + ALIGNMENT_BYTES));
    buffer.truncate(length_bytes);
    buffer
}

/// With any length and contents.
#[inline]
fn take(capacity_bytes: usize) -> BytesMut {
    let cut = PAGES.with_borrow_mut(|pages| pages.cut(capacity_bytes));
    cut.unwrap_or_else(|| {
        heap::note_allocation(capacity_bytes);
        aligned(BytesMut::with_capacity(capacity_bytes + ALIGNMENT_BYTES))
    })
}

/// An empty buffer with room for `capacity_bytes`, and at most [`ALIGNMENT_BYTES`] more. It is aligned until it grows beyond
/// that.
pub fn with_capacity(capacity_bytes: usize) -> BytesMut {
    let mut buffer = take(capacity_bytes);
    buffer.clear();
    buffer
}

/// A buffer of this length for who fills all of it: it may hold the data of earlier commands.
#[inline]
pub fn to_fill(length_bytes: usize) -> BytesMut {
    let mut buffer = take(length_bytes);
    buffer.resize(length_bytes, 0);
    if cfg!(debug_assertions) {
        // Tests see what was not filled.
        buffer.fill(0xdb);
    }
    buffer
}

#[cfg(test)]
mod tests;
