//! Disk images and other makers' disks, as the command line reads and writes them. The daemon never parses an image. A file that
//! an image names is opened only if the operator allows it.
//!
//! | module | reads |
//! | --- | --- |
//! | [`sent`] | the qcow2 images of `snapshot send`, front to back and with their checksums. It writes them too |
//! | [`qcow2`] | any other qcow2 image |
//! | [`vmdk`] | a flat VMDK image |
//! | [`raw`] | a raw image or a block device |
//! | [`lun`] | a LUN of another iSCSI target |
//!
//! [`kind`] recognizes the other formats. All errors are [`io::Error`]s whose text is for the operator. The kind `Unsupported`
//! stands for an image that `qemu-img` can convert.
#![forbid(unsafe_code)]

mod estimate;
mod identity;
pub mod kind;
pub mod lun;
mod mapped;
pub mod qcow2;
pub mod raw;
pub mod sent;
pub mod vmdk;

use std::io;

pub use estimate::least_data_bytes;
pub use identity::Identity;

/// The first bytes of every qcow2 image.
pub const MAGIC: &[u8] = b"QFI\xfb";
/// The most data in one [`Part`].
pub const PART_BYTES: u64 = 1 << 20;
/// Parts begin and end at multiples of this, except at the end of the disk. So no two share a block of a volume.
pub const ALIGNMENT_BYTES: u64 = 4096;
/// Images must be smaller than this, as volumes with snapshots must.
pub const LIMIT_BYTES: u64 = 256 << 40;

/// A part of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// Its first byte.
    pub offset_bytes: u64,
    /// Its length.
    pub length_bytes: u64,
    /// `None` for zeroes that replace the data of an earlier image.
    pub data: Option<Vec<u8>>,
}

impl Part {
    /// The offsets on the disk of the blocks that have only the text which `snapshot send` puts in place of a lost block.
    pub fn lost_blocks(&self) -> Vec<u64> {
        const MARK: &[u8] = b"ringfence: this block was lost.\n";
        let data = self.data.as_deref().unwrap_or_default();
        let blocks = data.chunks(4096).zip((self.offset_bytes..).step_by(4096));
        let lost = blocks.filter(|(block, _)| block.chunks(MARK.len()).all(|it| it == MARK));
        lost.map(|(_, at)| at).collect()
    }

    fn of(offset_bytes: u64, data: Vec<u8>) -> Part {
        Part {
            offset_bytes,
            length_bytes: data.len() as u64,
            data: Some(data),
        }
    }
}

/// Something that is read from its first byte to its last.
pub trait Source {
    /// The size of the disk.
    fn size_bytes(&self) -> u64;

    /// Its logical block size, if it has one.
    fn block_bytes(&self) -> Option<u32> {
        None
    }

    /// How much data its parts have together, if that is known.
    fn data_bytes(&self) -> Option<u64> {
        None
    }

    /// How much of that data is not zeroes at least, if its sender has said so.
    fn stated_data_bytes(&self) -> Option<u64> {
        None
    }

    /// The bytes that the further parts of an increment replace. Nothing for any other source.
    fn changes(&self) -> Vec<std::ops::Range<u64>> {
        Vec::new()
    }

    /// The [`ALIGNMENT_BYTES`] at an aligned offset, read out of order. `None` for a stream, and after an error, which
    /// [`Source::next_part`] reports when it gets there. If [`Source::data_bytes`] is known, the offset counts only that data.
    fn peek(&mut self, _offset_bytes: u64) -> Option<Vec<u8>> {
        None
    }

    /// The next part. Parts lie within the disk, are sorted, and do not overlap. What no part has is zero, or else is as in the
    /// image that this one builds on. **No part may be trusted until this has returned `None`.**
    ///
    /// # Errors
    /// It cannot be read, or is damaged.
    fn next_part(&mut self) -> io::Result<Option<Part>>;
}

fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

fn unsupported(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, problem.into())
}

/// The error of a file that an image names.
#[derive(Debug)]
struct InLinkedFile(std::path::PathBuf, io::Error);

impl std::fmt::Display for InLinkedFile {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "its linked file {:?}: {}", self.0, self.1)
    }
}

impl std::error::Error for InLinkedFile {}

/// In a chain of images, only the file that has the fault is named.
fn in_linked_file(path: &std::path::Path, error: io::Error) -> io::Error {
    match error.get_ref().is_some_and(|it| it.is::<InLinkedFile>()) {
        true => error,
        false => io::Error::new(error.kind(), InLinkedFile(path.to_owned(), error)),
    }
}

fn check_size(size_bytes: u64) -> io::Result<u64> {
    match size_bytes {
        0 => Err(invalid("it is empty")),
        1..LIMIT_BYTES => Ok(size_bytes),
        _ => Err(invalid(format!(
            "its size is {size_bytes} bytes, and the limit is 256 TiB"
        ))),
    }
}

/// A big-endian number of `N` bytes, or 0 beyond the end.
fn number<const N: usize>(bytes: &[u8], at: usize) -> u64 {
    let field = bytes.get(at..).and_then(<[u8]>::first_chunk::<N>);
    field.map_or(0, |field| {
        field
            .iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte))
    })
}
