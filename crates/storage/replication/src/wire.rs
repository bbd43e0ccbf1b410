//! The bytes of the messages between sites. All numbers are little-endian.
//!
//! | part | bytes |
//! | --- | --- |
//! | a message | the length of its head (4), the number of its frames (4), the head in JSON, the frames |
//! | a frame | the volume (4), the offset (8), the length (8), the stored length (4), the CRC-32C of the data (4), the stored data |
//!
//! A frame that stores nothing is zeroes, and one that stores less than its length is compressed with zstd. A message without a
//! head only shows that its sender is still at work.

use std::io::{self, Read, Write};

use crc_fast::CrcAlgorithm::Crc32Iscsi;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::protocol::{BATCH_BYTES, BATCH_FRAMES, BATCH_ZEROES_BYTES, Cursor, FRAME_BYTES, Frame};

/// The longest head of a message.
pub const HEAD_MAX_BYTES: usize = 16 << 20;
/// The longest head of a reply.
pub const REPLY_MAX_BYTES: usize = 1 << 20;
/// The message that has no head.
pub const STILL_WORKING: [u8; 8] = [0; 8];
/// The fastest level that compresses text well.
const LEVEL: i32 = 1;

/// Writes and reads the messages of one connection.
pub struct Codec {
    compressor: zstd::bulk::Compressor<'static>,
    decompressor: zstd::bulk::Decompressor<'static>,
    stored: Vec<u8>,
}

fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

fn checksum(data: &[u8]) -> u32 {
    crc_fast::checksum(Crc32Iscsi, data) as u32
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

impl Codec {
    /// A codec for a new connection.
    ///
    /// # Errors
    /// There is no memory for zstd.
    pub fn new() -> io::Result<Codec> {
        Ok(Codec {
            compressor: zstd::bulk::Compressor::new(LEVEL)?,
            decompressor: zstd::bulk::Decompressor::new()?,
            stored: Vec::new(),
        })
    }

    /// Writes a message, and flushes. Returns its length.
    ///
    /// # Errors
    /// Those of `output`, or the head is too long.
    pub fn write(
        &mut self,
        output: &mut impl Write,
        head: &impl Serialize,
        frames: &[Frame],
        compress: bool,
    ) -> io::Result<u64> {
        let head = serde_json::to_vec(head)?;
        if head.len() > HEAD_MAX_BYTES {
            return Err(invalid(
                "the grants and keys of the group take more than 16 MiB; divide it",
            ));
        }
        output.write_all(
            &[
                (head.len() as u32).to_le_bytes(),
                (frames.len() as u32).to_le_bytes(),
            ]
            .concat(),
        )?;
        output.write_all(&head)?;
        let mut length = STILL_WORKING.len() + head.len();
        for frame in frames {
            let data = frame.data.as_deref().unwrap_or_default();
            let mut stored = data;
            if compress && !data.is_empty() {
                self.stored.clear();
                self.stored
                    .reserve(zstd::zstd_safe::compress_bound(data.len()));
                if self.compressor.compress_to_buffer(data, &mut self.stored)? < data.len() {
                    stored = &self.stored;
                }
            }
            let fields: [&[u8]; 5] = [
                &(frame.at.volume as u32).to_le_bytes(),
                &frame.at.offset_bytes.to_le_bytes(),
                &frame.length_bytes.to_le_bytes(),
                &(stored.len() as u32).to_le_bytes(),
                &checksum(data).to_le_bytes(),
            ];
            for part in [&fields.concat(), stored] {
                output.write_all(part)?;
                length += part.len();
            }
        }
        output.flush().map(|()| length as u64)
    }

    /// Reads the next message that has a head.
    ///
    /// # Errors
    /// Those of `input`, or the message is invalid or beyond a limit.
    pub fn read<T: DeserializeOwned>(
        &mut self,
        input: &mut impl Read,
    ) -> io::Result<(T, Vec<Frame>)> {
        let (head, count) = read_head(input, HEAD_MAX_BYTES, BATCH_FRAMES)?;
        let (mut data_left, mut zeroes_left) = (BATCH_BYTES, BATCH_ZEROES_BYTES + BATCH_BYTES);
        let frames = (0..count).map(|_| self.read_frame(input, &mut data_left, &mut zeroes_left));
        Ok((head, frames.collect::<io::Result<_>>()?))
    }

    fn read_frame(
        &mut self,
        input: &mut impl Read,
        data_left: &mut u64,
        zeroes_left: &mut u64,
    ) -> io::Result<Frame> {
        let volume = u32::from_le_bytes(read_array(input)?) as usize;
        let offset_bytes = u64::from_le_bytes(read_array(input)?);
        let length_bytes = u64::from_le_bytes(read_array(input)?);
        let stored_bytes = u64::from(u32::from_le_bytes(read_array(input)?));
        let expected = u32::from_le_bytes(read_array(input)?);
        let (left, most) = if stored_bytes == 0 {
            (zeroes_left, u64::MAX)
        } else {
            (data_left, FRAME_BYTES)
        };
        if !(stored_bytes.max(1)..=most.min(*left)).contains(&length_bytes) {
            return Err(invalid("a frame is beyond the limits"));
        }
        *left -= length_bytes;
        let at = Cursor {
            volume,
            offset_bytes,
        };
        if stored_bytes == 0 {
            return Ok(Frame {
                at,
                length_bytes,
                data: None,
            });
        }
        let mut data = block::aligned_buffer(length_bytes as usize);
        if stored_bytes == length_bytes {
            input.read_exact(&mut data)?;
        } else {
            self.stored.resize(stored_bytes as usize, 0);
            input.read_exact(&mut self.stored)?;
            if self
                .decompressor
                .decompress_to_buffer(&self.stored, &mut data[..])?
                != data.len()
            {
                return Err(invalid("a frame is shorter than it says"));
            }
        }
        match checksum(&data) == expected {
            true => Ok(Frame {
                at,
                length_bytes,
                data: Some(data.freeze()),
            }),
            false => Err(invalid("a frame fails its checksum")),
        }
    }
}

/// Reads a message without frames, whose head has at most `most_bytes`.
///
/// # Errors
/// As for [`Codec::read`].
pub fn read_short<T: DeserializeOwned>(input: &mut impl Read, most_bytes: usize) -> io::Result<T> {
    read_head(input, most_bytes, 0).map(|(head, _)| head)
}

fn read_head<T: DeserializeOwned>(
    input: &mut impl Read,
    most_bytes: usize,
    most_frames: usize,
) -> io::Result<(T, usize)> {
    loop {
        let head_bytes = u32::from_le_bytes(read_array(input)?) as usize;
        let count = u32::from_le_bytes(read_array(input)?) as usize;
        if head_bytes > most_bytes || count > most_frames || head_bytes == 0 && count > 0 {
            return Err(invalid("a message is beyond the limits"));
        }
        if head_bytes > 0 {
            // The buffer grows with what arrives, and not with what is announced.
            let mut head = Vec::new();
            if input.take(head_bytes as u64).read_to_end(&mut head)? < head_bytes {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let head = serde_json::from_slice(&head)
                .map_err(|error| invalid(crate::protocol::shown(&error.to_string())))?;
            return Ok((head, count));
        }
    }
}

/// For the fuzzer: reads any bytes as a request, and checks it as a receiver does before it touches its pool.
pub fn accepts(mut bytes: &[u8]) -> bool {
    use crate::protocol::{Ask, Request};
    let read = Codec::new().and_then(|mut codec| codec.read::<Request>(&mut bytes));
    read.is_ok_and(|(request, _)| match request.ask {
        Ask::Create { manifest, .. } | Ask::Begin { manifest, .. } => manifest.checked().is_ok(),
        Ask::Finish { manifest, keys, .. } => {
            manifest.checked().is_ok() && keys.iter().all(|keys| keys.state().is_ok())
        }
        _ => true,
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn frame(data: Option<Vec<u8>>, zeroes_bytes: u64) -> Frame {
        Frame {
            at: Cursor {
                volume: 3,
                offset_bytes: 1 << 40,
            },
            length_bytes: data.as_ref().map_or(zeroes_bytes, |it| it.len() as u64),
            data: data.map(Into::into),
        }
    }

    fn written(frames: &[Frame], compress: bool) -> Vec<u8> {
        let mut bytes = STILL_WORKING.to_vec();
        Codec::new()
            .unwrap()
            .write(&mut bytes, &"head", frames, compress)
            .unwrap();
        bytes
    }

    fn read(mut bytes: &[u8]) -> io::Result<(String, Vec<Frame>)> {
        Codec::new().unwrap().read(&mut bytes)
    }

    proptest! {
        #[test]
        fn frames_arrive_and_no_damaged_data_does(
            parts in vec(proptest::option::of(prop_oneof![vec(any::<u8>(), 1..300), vec(0..2u8, 1..5000)]), 0..5),
            compress: bool,
            flip: proptest::sample::Index,
        ) {
            let frames = Vec::from_iter(parts.into_iter().map(|data| frame(data, 4096)));
            let mut bytes = written(&frames, compress);
            prop_assert_eq!(read(&bytes).unwrap(), ("head".to_owned(), frames.clone()));
            prop_assert!(read(&bytes[..bytes.len() - 1]).is_err());
            *flip.get_mut(&mut bytes) ^= 4;
            for (got, sent) in read(&bytes).unwrap_or_default().1.iter().zip(&frames) {
                prop_assert!(got.data.is_none() || got.data == sent.data);
            }
        }
    }

    #[test]
    fn data_is_compressed_only_on_request() {
        let frames = [frame(Some(vec![7; 65_536]), 0)];
        assert!(written(&frames, true).len() < 200);
        assert_eq!(written(&frames, false).len(), 8 + 8 + 6 + 28 + 65_536);
    }

    #[test]
    fn each_limit_is_enforced() {
        let full = frame(Some(vec![7; FRAME_BYTES as usize]), 0);
        assert!(read(&written(&vec![full.clone(); 4], true)).is_ok());
        for frames in [
            vec![full; 5],
            vec![frame(Some(vec![7; FRAME_BYTES as usize + 1]), 0)],
            vec![frame(None, 4096); BATCH_FRAMES + 1],
            vec![frame(None, BATCH_ZEROES_BYTES); 2],
            vec![frame(None, 0)],
        ] {
            assert_eq!(
                read(&written(&frames, true)).unwrap_err().kind(),
                io::ErrorKind::InvalidData
            );
        }
        assert!(read_short::<String>(&mut &written(&[], false)[..], 5).is_err());
    }
}
