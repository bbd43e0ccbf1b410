//! The format of the mailbox volume. A domain's members and the server communicate through it, over the storage path alone.
//!
//! ```text
//!     0         server's area, copy 0 (64 KiB)      the server writes, members read
//!     64 KiB    server's area, copy 1
//!     128 KiB   slot 0, copy 0 and 1 (4 KiB each)   member 0 writes, all read
//!     136 KiB   slot 1 ...
//!     640 KiB   directory, copy 0 (192 KiB)         the server writes, members read
//!     832 KiB   directory, copy 1
//!     1 MiB     end
//! ```
//!
//! Every 250 ms, the daemon reads the members' slots and writes its own messages.
//!
//! Each copy has an [`envelope`] and a payload in JSON. A write goes to the older copy, so a torn write never destroys the last
//! valid one. Unknown fields are ignored, because a later version may add some.
//!
//! The logical unit lets a member write only its own slot. So the server's area and the directory can be trusted, and a slot
//! speaks only for its member. Decoding checks all bounds ([`ReadError::Impossible`]).

pub mod directory;
pub mod envelope;
pub mod server;
pub mod slot;
#[cfg(test)]
mod tests;

use crate::domain::MAX_MEMBERS;

pub use directory::{Directory, DirectoryMember};
pub use envelope::{CopyWrite, Place, Read, ReadError, TooLong};
pub use server::{Answer, AnswerVerdict, LastVerdict, MemberEntry, ServerArea};
pub use slot::{MemberSlot, SlotClaim, Status, View};

/// Bytes of the mailbox volume.
pub const MAILBOX_BYTES: u64 = 1 << 20;
/// Everything is read and written in multiples of this.
pub const UNIT_BYTES: usize = 4096;
/// Most bytes of a member's name.
pub const MAX_NAME_BYTES: usize = 64;

const SLOTS_OFFSET_BYTES: u64 = 128 << 10;
const SLOT_BYTES: u64 = 2 * UNIT_BYTES as u64;
const DIRECTORY_OFFSET_BYTES: u64 = 640 << 10;

/// The server's area.
pub const SERVER_AREA: Place = Place {
    kind: 1,
    index: 0,
    offset_bytes: 0,
    copy_bytes: 64 << 10,
};

/// The directory.
pub const DIRECTORY: Place = Place {
    kind: 3,
    index: 0,
    offset_bytes: DIRECTORY_OFFSET_BYTES,
    copy_bytes: 192 << 10,
};

const _: () =
    assert!(SLOTS_OFFSET_BYTES + MAX_MEMBERS as u64 * SLOT_BYTES == DIRECTORY_OFFSET_BYTES);
const _: () = assert!(DIRECTORY_OFFSET_BYTES + 2 * DIRECTORY.copy_bytes as u64 == MAILBOX_BYTES);

/// The place of a member's slot. `None` if the number is too large.
pub fn slot_place(slot: u16) -> Option<Place> {
    (usize::from(slot) < MAX_MEMBERS).then(|| Place {
        kind: 2,
        index: slot.into(),
        offset_bytes: SLOTS_OFFSET_BYTES + u64::from(slot) * SLOT_BYTES,
        copy_bytes: UNIT_BYTES,
    })
}

/// The bytes of the volume that a member may write: its slot, both copies.
pub fn slot_window_bytes(slot: u16) -> Option<std::ops::Range<u64>> {
    slot_place(slot).map(|place| place.offset_bytes..place.offset_bytes + SLOT_BYTES)
}
