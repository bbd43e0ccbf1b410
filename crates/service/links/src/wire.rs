//! The frames in which the I/O of a disk travels. `docs/decisions/0014-machines.md` has the layout. This module does no I/O.

use std::io;
use std::ops::Range;

use block::{Announcement, Below, Condition, ListName, Place, Room, Taken};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

/// The length of a header.
pub const HEADER_BYTES: usize = 40;
/// The most data in one frame.
pub const DATA_MAX_BYTES: usize = 4 << 20;
/// The most requests of one connection that have no answer yet.
pub const WINDOW_REQUESTS: usize = 512;
/// The most bytes that the unanswered requests of one connection may read and write together.
pub const WINDOW_BYTES: u64 = 64 << 20;

/// A flag for `b` of a [`Kind::Write`]: the data needs no checksums, so the lender need not remember the write for a takeover.
pub(crate) const WITHOUT_CHECKSUMS: u64 = 1;

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal,)*) => {
        /// The type of a frame. `a` and `b` are the two numeric arguments in its header.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $($(#[$doc])* $name = $number,)*
        }

        impl Kind {
            fn of(number: u32) -> Self {
                match number {
                    $($number => Self::$name,)*
                    _ => Self::Unknown,
                }
            }
        }
    };
}

kinds! {
    /// A kind of a later version. A lender answers that it is not supported.
    Unknown = 0,
    /// Shows that the client is alive. In a tunnel the active server sends it, and the standby's [`Kind::Pong`] repeats `a`.
    Ping = 1,
    /// Makes this connection the disk's only writer, with the ballot of epoch `a` and key `b`. The answer's `a` is the token with
    /// which lanes can share that right. A lender that does not support lanes answers 0.
    Take = 2,
    /// Reads `b` bytes at `a`.
    Read = 3,
    /// Like [`Kind::Read`], but bypasses the page cache.
    ReadPastCache = 4,
    /// Writes the data at `a`. `b` is [`WITHOUT_CHECKSUMS`] or 0.
    Write = 5,
    /// Like [`Kind::Write`], but also makes the data durable. Unless the answer's `a` is 1, the client must still flush: either
    /// the lender's own flush has failed, or the lender runs version 0.2.0 and the data is longer than 256 KiB.
    WriteDurably = 6,
    /// As [`Kind::Write`], but the lender uses [`block::BlockDevice::write_through`]. It is for the heartbeat on the devices.
    WriteThrough = 7,
    /// Flushes the disk.
    Flush = 8,
    /// Writes back the page cache from `a` on. The answer's `a` is where to continue.
    WriteBack = 9,
    /// Zeroes `b` bytes at `a`.
    Zero = 10,
    /// Like [`Kind::Zero`], but also deallocates the bytes.
    Deallocate = 11,
    /// Discards `b` bytes at `a`.
    Discard = 12,
    /// Allocates `b` bytes at `a`.
    Allocate = 13,
    /// Asks whether `b` bytes at `a` are allocated. The answer describes the start of that range: its `b` is the length of the
    /// first run, and its `a` is 1 if that run is allocated.
    Allocation = 14,
    /// Asks for the disk's condition. The answer's data is JSON.
    Condition = 15,
    /// [Tells the lender](block::BlockDevice::vouch) that the checksums of some ranges were stored as of the
    /// [moment](block::Moment) `a`. The data has the start and the end of each range. `b` is the memory, in bytes, that the
    /// lender may use to remember writes. The answer's `a` is the lender's present moment. Only a lender that answers a take with
    /// a token supports this request.
    Vouch = 16,
    /// [Announces](block::Announced) a write to the bytes of a volume from `a` to `b`. The data has the other fields of the
    /// announcement. The answer's `a` is the [number that identifies](block::ListName) the lender's list of announced writes.
    Announce = 17,
    /// Reads `b` bytes at `a`. The answer's data has the [digest](block::digests) of each block.
    Digests = 18,
    /// In a [tunnel](crate::tunnel): bytes of the guest's connection.
    Data = 32,
    /// In a tunnel: the other end may send `a` more bytes.
    Credit = 33,
    /// In a tunnel: the sender's side of the guest's connection is closed. `a` is 1 if the active server is stopping.
    End = 34,
    /// Shows that the lender is alive. `a` is the epoch of its fence.
    Pong = 64,
    /// The request has succeeded.
    Done = 65,
    /// The request has failed. `a` is the class of the error, `b` its errno or 0, and the data its text.
    Failed = 66,
    /// The lender shuts down.
    Goodbye = 67,
}

/// One frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame's type.
    pub kind: Kind,
    /// The request's number, which its answer repeats. Each request of a server has a higher one than those before it.
    pub id: u64,
    /// See [`Kind`].
    pub a: u64,
    /// See [`Kind`].
    pub b: u64,
    /// At most [`DATA_MAX_BYTES`].
    pub data: Bytes,
}

impl Frame {
    /// A frame without a number and without data.
    pub fn new(kind: Kind, a: u64, b: u64) -> Self {
        let data = Bytes::new();
        Self {
            kind,
            id: 0,
            a,
            b,
            data,
        }
    }

    /// Attaches `data` to the frame.
    pub fn with(self, data: Bytes) -> Self {
        Self { data, ..self }
    }

    /// The number of bytes that this request counts against [`WINDOW_BYTES`].
    pub fn weight(&self) -> u64 {
        match self.kind {
            Kind::Read | Kind::ReadPastCache | Kind::Digests => self.b,
            _ => self.data.len() as u64,
        }
    }

    /// Encodes the frame's header. It includes a checksum of the data only if the connection is `unencrypted`, because TLS has
    /// its own.
    pub fn header(&self, unencrypted: bool) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let (fields, checksum) = bytes.split_at_mut(HEADER_BYTES - 4);
        let mut header = &mut *fields;
        header.put_u32_le(self.kind as u32);
        header.put_u32_le(self.data.len() as u32); // at most DATA_MAX_BYTES
        for number in [self.id, self.a, self.b] {
            header.put_u64_le(number);
        }
        header.put_u32_le(if unencrypted {
            crc32c::crc32c(&self.data)
        } else {
            0
        });
        checksum.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
        bytes
    }

    /// The answer to a request that has failed.
    pub fn failed(error: &io::Error) -> Self {
        let class = match CLASSES.iter().position(|kind| *kind == error.kind()) {
            _ if Taken::is_cause_of(error) => TAKEN,
            class => class.unwrap_or_default() as u64,
        };
        let errno = error.raw_os_error().unwrap_or_default().unsigned_abs();
        Self::new(Kind::Failed, class, errno.into()).with(error.to_string().into())
    }

    /// Converts an answer to a result: [`Kind::Done`] is a success, and any other frame is decoded as an error.
    pub fn into_result(self) -> io::Result<Self> {
        if self.kind == Kind::Done {
            return Ok(self);
        }
        Err(match i32::try_from(self.b) {
            _ if self.a == TAKEN => Taken.into(),
            Ok(errno @ 1..) => io::Error::from_raw_os_error(errno),
            _ => {
                let kind = usize::try_from(self.a)
                    .ok()
                    .and_then(|class| CLASSES.get(class));
                io::Error::new(
                    *kind.unwrap_or(&CLASSES[0]),
                    String::from_utf8_lossy(&self.data),
                )
            }
        })
    }
}

/// Finds the frames in the bytes of a connection. It copies the data of a write straight into memory for direct I/O.
pub struct Decoder {
    unencrypted: bool,
    /// As much of the next header as has arrived.
    header: Vec<u8>,
    begun: Option<Begun>,
}

/// A frame whose header has arrived.
struct Begun {
    frame: Frame,
    data: BytesMut,
    length: usize,
    checksum: u32,
}

impl Begun {
    fn of(mut header: &[u8]) -> io::Result<Self> {
        let right = crc32c::crc32c(&header[..HEADER_BYTES - 4]);
        let (kind, length) = (Kind::of(header.get_u32_le()), header.get_u32_le() as usize);
        let [id, a, b] = [(); 3].map(|()| header.get_u64_le());
        let checksum = header.get_u32_le();
        if header.get_u32_le() != right || length > DATA_MAX_BYTES {
            return Err(invalid("a frame has an invalid header"));
        }
        let data = match kind {
            Kind::Write | Kind::WriteDurably | Kind::WriteThrough => buffers::with_capacity(length),
            _ => BytesMut::with_capacity(length),
        };
        let frame = Frame {
            id,
            ..Frame::new(kind, a, b)
        };
        Ok(Self {
            frame,
            data,
            length,
            checksum,
        })
    }
}

impl Decoder {
    /// Creates a decoder for a new connection. See [`Frame::header`] for `unencrypted`.
    pub fn new(unencrypted: bool) -> Self {
        Self {
            unencrypted,
            header: Vec::with_capacity(HEADER_BYTES),
            begun: None,
        }
    }

    /// Takes bytes from `received` until a frame is complete. After `None`, it has taken all of them.
    ///
    /// # Errors
    /// The bytes are not a valid frame. The connection must be closed.
    pub fn decode(&mut self, received: &mut &[u8]) -> io::Result<Option<Frame>> {
        if self.begun.is_none() {
            let missing = HEADER_BYTES - self.header.len();
            self.header
                .extend_from_slice(take_at_most(received, missing));
            if self.header.len() == HEADER_BYTES {
                self.begun = Some(Begun::of(&self.header)?);
                self.header.clear();
            }
        }
        let Some(whole) = self.begun.take_if(|it| {
            let missing = it.length - it.data.len();
            it.data.extend_from_slice(take_at_most(received, missing));
            it.data.len() == it.length
        }) else {
            return Ok(None);
        };
        if self.unencrypted && crc32c::crc32c(&whole.data) != whole.checksum {
            return Err(invalid("the data of a frame does not match its checksum"));
        }
        Ok(Some(whole.frame.with(whole.data.freeze())))
    }
}

fn take_at_most<'a>(bytes: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (taken, rest) = bytes.split_at(count.min(bytes.len()));
    *bytes = rest;
    taken
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// The error kinds that a [`Kind::Failed`] frame can carry. The frame's `a` is the index in this list.
const CLASSES: [io::ErrorKind; 5] = [
    io::ErrorKind::Other,
    io::ErrorKind::UnexpectedEof,
    io::ErrorKind::InvalidInput,
    io::ErrorKind::Unsupported,
    io::ErrorKind::StorageFull,
];
/// The error class which means that a server with a higher ballot has fenced the client.
const TAKEN: u64 = 255;

/// The lender's answer when it has opened a disk.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DiskFacts {
    pub(crate) size_bytes: u64,
    pub(crate) alignment_bytes: usize,
    /// A random ID that changes whenever the lender opens the disk again. Writes that were not flushed may be lost then.
    pub(crate) opening: uuid::Uuid,
    /// The epoch of the lender's fence.
    pub(crate) epoch: u64,
    /// Whether the frames travel inside TLS.
    pub(crate) encrypted: bool,
}

/// Identifies one take of one disk. A lane presents it to share that take's right to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ticket {
    /// See [`DiskFacts::opening`]. The token alone is not unique, because tokens start from 1 again when the lender restarts.
    pub(crate) opening: uuid::Uuid,
    pub(crate) token: u64,
}

/// The data of a [`Kind::Vouch`].
pub(crate) fn encode_ranges(ranges: &[Range<u64>]) -> Bytes {
    let numbers = ranges.iter().flat_map(|it| [it.start, it.end]);
    numbers.flat_map(u64::to_le_bytes).collect()
}

pub(crate) fn decode_ranges(data: &[u8]) -> io::Result<Vec<Range<u64>>> {
    const RANGE_BYTES: usize = 16;
    if !data.len().is_multiple_of(RANGE_BYTES)
        || data.len() > RANGE_BYTES * block::VOUCHED_RANGES_MAX
    {
        return Err(invalid("a list of ranges has an invalid length"));
    }
    let ranges = data.chunks(RANGE_BYTES);
    Ok(ranges
        .map(|mut it| it.get_u64_le()..it.get_u64_le())
        .collect())
}

/// The length of the data of a [`Kind::Announce`].
const ANNOUNCEMENT_BYTES: usize = 48;

pub(crate) fn encode_announcement(write: &Announcement) -> Frame {
    let mut data = Vec::with_capacity(ANNOUNCEMENT_BYTES);
    data.put_u128_le(write.volume);
    for number in [write.run, write.number, write.oldest, write.complete.0] {
        data.put_u64_le(number);
    }
    Frame::new(Kind::Announce, write.range.start, write.range.end).with(data.into())
}

pub(crate) fn decode_announcement(frame: &Frame) -> io::Result<Announcement> {
    let mut data = &frame.data[..];
    if data.len() != ANNOUNCEMENT_BYTES {
        return Err(invalid("an announcement has an invalid length"));
    }
    Ok(Announcement {
        range: frame.a..frame.b,
        volume: data.get_u128_le(),
        run: data.get_u64_le(),
        number: data.get_u64_le(),
        oldest: data.get_u64_le(),
        complete: ListName(data.get_u64_le()),
    })
}

/// [`Condition`] as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Report {
    size_bytes: u64,
    is_deleted: bool,
    is_moved: bool,
    moved_to: Option<String>,
    /// The `free_bytes` and `missing_bytes` of a [`Room`].
    room: Option<(u64, u64)>,
    is_in_memory: bool,
    copy_on_write: Option<String>,
    /// See [`block::BlockDevice::deallocates`]. Older lenders do not send it.
    deallocates: bool,
}

pub(crate) fn encode_condition(condition: Condition, deallocates: bool) -> io::Result<Bytes> {
    let mut report = Report {
        deallocates,
        size_bytes: condition.size_bytes,
        room: condition
            .room
            .map(|room| (room.free_bytes, room.missing_bytes)),
        ..Report::default()
    };
    match condition.place {
        Place::Deleted => report.is_deleted = true,
        Place::Moved(to) => (report.is_moved, report.moved_to) = (true, to),
        Place::Here | Place::Unreachable(..) => {}
    }
    match condition.below {
        Some(Below::Memory) => report.is_in_memory = true,
        Some(Below::CopyOnWrite { file_system }) => {
            report.copy_on_write = Some(file_system.to_owned())
        }
        None => {}
    }
    Ok(serde_json::to_vec(&report)?.into())
}

/// The condition of a disk, and whether its lender says that it deallocates.
pub(crate) fn decode_condition(data: &[u8]) -> io::Result<(Condition, bool)> {
    let report: Report = serde_json::from_slice(data)?;
    let copy_on_write = report.copy_on_write.map(|name| {
        let known = ["btrfs", "ZFS", "bcachefs", "NILFS2"]
            .into_iter()
            .find(|known| *known == name);
        Below::CopyOnWrite {
            file_system: known.unwrap_or("its file system"),
        }
    });
    let condition = Condition {
        size_bytes: report.size_bytes,
        place: match (report.is_deleted, report.is_moved) {
            (true, _) => Place::Deleted,
            (_, true) => Place::Moved(report.moved_to),
            _ => Place::Here,
        },
        room: report.room.map(|(free_bytes, missing_bytes)| Room {
            free_bytes,
            missing_bytes,
        }),
        below: report
            .is_in_memory
            .then_some(Below::Memory)
            .or(copy_on_write),
    };
    Ok((condition, report.deallocates))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_frame_arrives_whole_or_not_at_all(
            (id, a, b) in any::<(u64, u64, u64)>(),
            data in proptest::collection::vec(any::<u8>(), 0..200),
            (cut, bit) in any::<(prop::sample::Index, prop::sample::Index)>(),
        ) {
            let frame = Frame { kind: Kind::Write, id, a, b, data: data.into() };
            let mut bytes = [&frame.header(true), &*frame.data].concat();
            let (mut first, mut rest) = bytes.split_at(cut.index(bytes.len()));
            let mut decoder = Decoder::new(true);
            prop_assert_eq!(decoder.decode(&mut first)?, None);
            let whole = decoder.decode(&mut rest)?.unwrap();
            prop_assert!(whole.data.is_empty() || whole.data.as_ptr().align_offset(block::IO_ALIGNMENT_BYTES) == 0);
            prop_assert_eq!(whole, frame);
            prop_assert!(first.is_empty() && rest.is_empty());
            let bit = bit.index(8 * bytes.len());
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decoder.decode(&mut &*bytes).is_err());
        }
    }

    #[test]
    fn a_frame_of_a_later_version_is_read_whole_and_the_next_one_follows() {
        let later = Frame::new(Kind::Write, 1, 2).with(Bytes::from_static(b"data"));
        let mut header = later.header(true).to_vec();
        header[0] = 200;
        let (fields, checksum) = header.split_at_mut(HEADER_BYTES - 4);
        checksum.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
        let ping = Frame::new(Kind::Ping, 0, 0);
        let bytes = [&*header, &*later.data, &ping.header(true)].concat();
        let (mut decoder, mut received) = (Decoder::new(true), &*bytes);
        let mut next = || decoder.decode(&mut received).unwrap().unwrap();
        assert_eq!(next().kind, Kind::Unknown);
        assert_eq!(next(), ping);
    }

    #[test]
    fn a_disk_deallocates_only_if_its_lender_says_so() {
        let condition = Condition::of_size(1 << 20);
        for deallocates in [false, true] {
            let sent = encode_condition(condition.clone(), deallocates).unwrap();
            assert_eq!(
                decode_condition(&sent).unwrap(),
                (condition.clone(), deallocates)
            );
        }
        let of_older_lender =
            br#"{"size_bytes":1048576,"is_deleted":false,"is_moved":false,"room":null}"#;
        assert_eq!(
            decode_condition(of_older_lender).unwrap(),
            (condition, false)
        );
    }

    #[test]
    fn errors_keep_what_the_pool_decides_by() {
        let sent = |error: io::Error| Frame::failed(&error).into_result().expect_err("it failed");
        assert!(Taken::is_cause_of(&sent(Taken.into())));
        assert_eq!(
            sent(io::Error::from_raw_os_error(28)).kind(),
            io::ErrorKind::StorageFull
        );
        assert_eq!(
            sent(io::ErrorKind::UnexpectedEof.into()).kind(),
            io::ErrorKind::UnexpectedEof
        );
        assert!(!Taken::is_cause_of(&sent(io::Error::from_raw_os_error(13))));
    }
}
