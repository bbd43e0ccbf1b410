//! Removes `:authority` from the requests of a connection. kubelet sends the path of the socket there when it registers a driver,
//! and hyper refuses such a request.

use std::io;

use loona_hpack::{Decoder, Encoder};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// RFC 9113 3.4.
const PREFACE_BYTES: u64 = 24;
/// The longest frame, and the most headers of one request.
const MOST_BYTES: usize = 16_384;
/// Frame types and flags (RFC 9113 6.2, 6.10).
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a frame is damaged or too long")
}

/// A frame's header and its payload.
async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<([u8; 9], Vec<u8>)> {
    let mut header = [0; 9];
    from.read_exact(&mut header).await?;
    let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
    if length > MOST_BYTES {
        return Err(invalid());
    }
    let mut payload = vec![0; length];
    from.read_exact(&mut payload).await?;
    Ok((header, payload))
}

/// The part of a HEADERS frame that has the fields.
fn fields(flags: u8, mut payload: &[u8]) -> Option<&[u8]> {
    if flags & PADDED != 0 {
        let (padding, rest) = payload.split_first()?;
        payload = &rest[..rest.len().checked_sub(usize::from(*padding))?];
    }
    payload.get(if flags & PRIORITY != 0 { 5 } else { 0 }..)
}

/// Passes on what a client sends, until its connection ends.
pub async fn strip(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    let (mut decoder, mut encoder) = (Decoder::new(), Encoder::new());
    decoder.set_max_allowed_table_size(4096);
    loop {
        let (mut header, mut payload) = read_frame(&mut from).await?;
        if header[3] == HEADERS {
            let mut flags = header[4];
            let mut block = fields(flags, &payload).ok_or_else(invalid)?.to_vec();
            while flags & END_HEADERS == 0 {
                let (next, more) = read_frame(&mut from).await?;
                if next[3] != CONTINUATION || block.len() + more.len() > MOST_BYTES {
                    return Err(invalid());
                }
                block.extend(more);
                flags = next[4];
            }
            let all = decoder.decode(&block).map_err(|_| invalid())?;
            let kept = all.iter().filter(|(name, _)| name != b":authority");
            payload = encoder.encode(kept.map(|(name, value)| (&name[..], &value[..])));
            let length = u16::try_from(payload.len()).map_err(|_| invalid())?;
            header[1..3].copy_from_slice(&length.to_be_bytes());
            header[4] = header[4] & END_STREAM | END_HEADERS;
        }
        to.write_all(&header).await?;
        to.write_all(&payload).await?;
    }
}
