//! A connection that carries frames on a reactor, inside TLS or unencrypted.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, BufRead, IoSlice, Write};

use bytes::BytesMut;
use reactor::{Accepted, TcpStream};
use rustls::Connection;

use crate::channel::Channel;
use crate::wire::{Decoder, Frame};

/// The most bytes that one read of the socket returns.
const RECEIVE_BYTES: usize = 256 << 10;

/// Encrypted data is sent as soon as there are this many bytes. Otherwise a slow processor would send nothing while it encrypts a
/// long frame, and the other end would consider the link broken.
const ENCRYPT_BYTES: usize = 64 << 10;

/// A connection that has completed its handshake, and is not registered with a reactor yet.
pub(crate) struct Handshaken {
    socket: Accepted,
    tls: Option<Connection>,
}

impl Handshaken {
    pub(crate) fn new(channel: Channel, encrypted: bool) -> io::Result<Self> {
        let (socket, tls) = channel.into_parts()?;
        Ok(Self {
            socket: Accepted::from_std(socket)?,
            tls: encrypted.then_some(tls),
        })
    }

    /// The address of the other end.
    pub(crate) fn link(&self) -> std::net::SocketAddr {
        self.socket.peer_addr()
    }

    /// Registers the connection with this thread's reactor.
    pub(crate) fn into_stream(self) -> io::Result<Stream> {
        Ok(Stream {
            socket: self.socket.into_stream()?,
            decoder: RefCell::new(Decoder::new(self.tls.is_none())),
            tls: self.tls.map(RefCell::new),
            frames: RefCell::default(),
            buffer: Cell::default(),
        })
    }
}

/// A connection that carries frames. One task may receive while another sends. If a send or a receive is cancelled, that
/// direction must not be used again.
pub(crate) struct Stream {
    socket: TcpStream,
    tls: Option<RefCell<Connection>>,
    decoder: RefCell<Decoder>,
    /// Frames that have arrived, and were not fetched yet.
    frames: RefCell<VecDeque<Frame>>,
    /// The buffer for reads of the socket.
    buffer: Cell<BytesMut>,
}

impl Stream {
    pub(crate) fn info(&self) -> io::Result<reactor::TcpInfo> {
        self.socket.info()
    }

    pub(crate) async fn send(&self, frames: &[Frame]) -> io::Result<()> {
        let headers = Vec::from_iter(frames.iter().map(|it| it.header(self.tls.is_none())));
        let mut parts = Vec::with_capacity(2 * frames.len());
        for (header, frame) in headers.iter().zip(frames) {
            parts.push(IoSlice::new(header));
            parts.extend(frame.data.chunks(ENCRYPT_BYTES).map(IoSlice::new));
        }
        let Some(tls) = &self.tls else {
            let mut unsent = &mut *parts;
            let write = |socket: &mut dyn Write| {
                while !unsent.is_empty() {
                    let count = socket.write_vectored(unsent)?;
                    IoSlice::advance_slices(&mut unsent, count);
                }
                Ok(())
            };
            return self.socket.send_with(write).await;
        };
        for batch in batches(&parts) {
            let length: usize = batch.iter().map(|part| part.len()).sum();
            if tls.borrow_mut().writer().write_vectored(batch)? != length {
                return Err(io::ErrorKind::WriteZero.into());
            }
            let write = |socket: &mut dyn Write| {
                let mut tls = tls.borrow_mut();
                while tls.wants_write() {
                    tls.write_tls(socket)?;
                }
                Ok(())
            };
            self.socket.send_with(write).await?;
        }
        Ok(())
    }

    /// Waits for more bytes. [`Stream::next_frame`] then returns the frames that they complete.
    pub(crate) async fn receive(&self) -> io::Result<()> {
        let mut buf = self.buffer.take();
        buf.clear();
        buf.reserve(RECEIVE_BYTES);
        let (count, buf) = self.socket.recv(buf).await;
        if count? == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection was closed",
            ));
        }
        match &self.tls {
            Some(tls) => self.decrypt(&mut tls.borrow_mut(), &buf)?,
            None => self.decode(&buf)?,
        }
        self.buffer.set(buf);
        Ok(())
    }

    fn decrypt(&self, tls: &mut Connection, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() {
            if tls.read_tls(&mut records)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let state = tls.process_new_packets().map_err(io::Error::other)?;
            let (mut reader, mut left) = (tls.reader(), state.plaintext_bytes_to_read());
            while left > 0 {
                let record = reader.fill_buf()?;
                self.decode(record)?;
                let length = record.len();
                reader.consume(length);
                left -= length;
            }
        }
        Ok(())
    }

    fn decode(&self, mut bytes: &[u8]) -> io::Result<()> {
        let (mut decoder, mut frames) = (self.decoder.borrow_mut(), self.frames.borrow_mut());
        while let Some(frame) = decoder.decode(&mut bytes)? {
            frames.push_back(frame);
        }
        Ok(())
    }

    pub(crate) fn next_frame(&self) -> Option<Frame> {
        self.frames.borrow_mut().pop_front()
    }

    /// See [`TcpStream::reset_when_dropped`].
    pub(crate) fn reset_when_dropped(&self) -> io::Result<()> {
        self.socket.reset_when_dropped()
    }

    /// Ends the connection now, and drops what is not sent yet.
    pub(crate) fn reset(&self) {
        if self.socket.reset().is_err() {
            self.abandon();
        }
    }

    /// Makes the kernel discard unsent data when the stream is dropped.
    pub(crate) fn abandon(&self) {
        // Ignore an error. The unsent frames may then arrive late, but the other end refuses late frames anyway.
        let _ = self.reset_when_dropped();
    }
}

/// Splits `parts` into batches. A batch ends with the part that brings its length to at least [`ENCRYPT_BYTES`].
fn batches<'a>(parts: &'a [IoSlice<'a>]) -> impl Iterator<Item = &'a [IoSlice<'a>]> {
    let mut length = 0;
    parts.split_inclusive(move |part| {
        length += part.len();
        let is_full = length >= ENCRYPT_BYTES;
        length = if is_full { 0 } else { length };
        is_full
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_frames_are_split_and_short_ones_share_a_batch() {
        let bytes = vec![0; ENCRYPT_BYTES];
        let parts = [40, 4096, 40, ENCRYPT_BYTES, ENCRYPT_BYTES, 40, 40]
            .map(|length| IoSlice::new(&bytes[..length]));
        assert_eq!(Vec::from_iter(batches(&parts).map(<[_]>::len)), [4, 1, 2]);
    }
}
