//! The initiator's end of SCSI, whatever carries the commands: a session of our own, or this computer's kernel.
//!
//! [`judge`] says what the end of a command means for who asked for it. [`take()`] keeps all other computers from a disk.
#![forbid(unsafe_code)]

mod take;
mod verdict;

use std::future::Future;
use std::io;

use bytes::{Bytes, BytesMut};
use scsi::{Cdb, ParseError};

pub use take::{can_be_taken, is_taken_with, let_go, take};
pub use verdict::{Refusal, StatusVerdict, judge};

/// Whoever sends a command and waits for its answer.
pub trait Ask {
    /// Carries one command out; gives what the disk has sent. A RESERVATION CONFLICT is [`block::Taken`].
    fn ask(
        &self,
        cdb: Cdb,
        data_out: Bytes,
        data_in_bytes: u32,
    ) -> impl Future<Output = io::Result<BytesMut>>;
}

/// The error for data that makes no sense.
pub fn nonsense(error: ParseError) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the disk's answer is invalid: {error}"),
    )
}
