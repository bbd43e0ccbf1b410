//! The frames between two computers. Nothing panics, and a frame that is accepted is read back as itself.

use bytes::BytesMut;
use links::wire::{Decoder, HEADER_BYTES};

pub fn run(data: &[u8]) {
    for unencrypted in [true, false] {
        let mut received = BytesMut::from(data);
        // Random bytes would never get past the checksum of the header.
        if let Some(header) = received.get_mut(..HEADER_BYTES) {
            let (fields, checksum) = header.split_at_mut(HEADER_BYTES - 4);
            checksum.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
        }
        let (mut decoder, mut received) = (Decoder::new(unencrypted), &*received);
        while let Ok(Some(frame)) = decoder.decode(&mut received) {
            let again = [&frame.header(unencrypted), &*frame.data].concat();
            assert_eq!(
                decoder.decode(&mut &*again).ok().flatten().as_ref(),
                Some(&frame)
            );
            let _ = (frame.weight(), frame.into_result());
        }
    }
}
