//! Keeps a slow connection between two sites from being mistaken for a dead one.
//!
//! A request can wait for minutes in the buffers of sockets and tunnels, where its sender sees no progress. So the receiver
//! reports that the request is arriving, and the sender waits for as long as it gets such reports.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use replication::wire::STILL_WORKING;

/// A reader that periodically writes `STILL_WORKING` back to the sender while bytes of a request keep arriving.
pub(crate) struct Reporting<'a, S> {
    stream: &'a mut S,
    every: Duration,
    reported: Instant,
}

impl<'a, S> Reporting<'a, S> {
    pub(crate) fn new(stream: &'a mut S, every: Duration) -> Self {
        Reporting {
            stream,
            every,
            reported: Instant::now(),
        }
    }
}

impl<S: Read + Write> Read for Reporting<'_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.stream.read(buffer)?;
        if length > 0 && self.reported.elapsed() >= self.every {
            self.stream.write_all(&STILL_WORKING)?;
            self.stream.flush()?;
            self.reported = Instant::now();
        }
        Ok(length)
    }
}

/// Retries a `write` that has timed out, for as long as the other site keeps sending progress reports. The reports are not read
/// here, so they show as a growing number of `unread` bytes in the socket.
pub(crate) fn write_while_heard(
    mut write: impl FnMut() -> io::Result<usize>,
    mut unread: impl FnMut() -> io::Result<u64>,
) -> io::Result<usize> {
    let mut heard_bytes = 0;
    loop {
        match write() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let unread_bytes = unread()?;
                if unread_bytes <= heard_bytes {
                    return Err(error);
                }
                heard_bytes = unread_bytes;
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn only_data_that_arrives_is_reported() {
        for (every, reports) in [(Duration::ZERO, 3), (Duration::MAX, 0)] {
            let (mut sender, mut receiver) = UnixStream::pair().unwrap();
            sender.write_all(b"abc").unwrap();
            sender.shutdown(Shutdown::Write).unwrap();
            let mut reader = Reporting::new(&mut receiver, every);
            for expected in [1, 1, 1, 0] {
                assert_eq!(reader.read(&mut [0]).unwrap(), expected);
            }
            drop(receiver);
            let mut heard = Vec::new();
            sender.read_to_end(&mut heard).unwrap();
            assert_eq!(heard, STILL_WORKING.repeat(reports));
        }
    }

    #[test]
    fn a_blocked_write_fails_only_when_the_reports_end() {
        for (unread, expected) in [([8, 16], Some(5)), ([8, 8], None), ([0, 8], None)] {
            let blocked = || Err(io::Error::from(io::ErrorKind::WouldBlock));
            let (mut writes, mut unread) = (
                [blocked(), blocked(), Ok(5)].into_iter(),
                unread.into_iter(),
            );
            let written =
                write_while_heard(|| writes.next().unwrap(), || Ok(unread.next().unwrap()));
            assert_eq!(written.ok(), expected);
        }
    }
}
