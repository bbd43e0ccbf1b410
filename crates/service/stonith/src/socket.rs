//! Connecting to the socket of a process that may have ended.

use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect as dial};

/// The pause between two attempts to connect.
const PAUSE: Duration = Duration::from_millis(50);
/// How many consecutive refusals prove that the process has ended. One is not enough, because a starting process creates its
/// socket before it listens.
const REFUSALS: u32 = 4;

/// Why there is no connection.
#[derive(Debug)]
pub(super) enum Unreachable {
    /// The socket is there and nobody listens on it: the process that made it has ended.
    Refused,
    /// There is no such socket.
    Missing,
    /// Any other error. It does not show whether the process is running.
    Error(io::Error),
}

/// Connects to `path`. If the listener's backlog is full, it retries until `deadline`.
pub(super) fn connect(path: &Path, deadline: Instant) -> Result<UnixStream, Unreachable> {
    let mut refusals = 0;
    loop {
        match attempt(path) {
            Ok(stream) => return Ok(stream),
            Err(Errno::NOENT) => return Err(Unreachable::Missing),
            // A connection to a regular file is refused too. So a refusal counts only if the path is a socket.
            Err(Errno::CONNREFUSED) if is_socket(path) => {
                refusals += 1;
                if refusals == REFUSALS {
                    return Err(Unreachable::Refused);
                }
            }
            // The listener's backlog is full.
            Err(Errno::AGAIN) if Instant::now() < deadline => refusals = 0,
            Err(Errno::AGAIN) => return Err(Unreachable::Error(io::ErrorKind::TimedOut.into())),
            Err(error) => return Err(Unreachable::Error(error.into())),
        }
        thread::sleep(PAUSE);
    }
}

/// Makes one non-blocking attempt to connect. The standard library's `connect` would wait forever while the backlog is full.
fn attempt(path: &Path) -> Result<UnixStream, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    dial(&socket, &SocketAddrUnix::new(path)?)?;
    rustix::io::ioctl_fionbio(&socket, false)?;
    Ok(UnixStream::from(socket))
}

fn is_socket(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|metadata| metadata.file_type().is_socket())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn only_a_socket_without_a_listener_tells_of_an_end() {
        tools::isolated::run(&[], || {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("socket");
            let soon = || Instant::now() + Duration::from_millis(200);
            assert!(matches!(connect(&path, soon()), Err(Unreachable::Missing)));
            let listener = UnixListener::bind(&path).unwrap();
            connect(&path, soon()).unwrap();
            drop(listener);
            assert!(matches!(connect(&path, soon()), Err(Unreachable::Refused)));
            std::fs::remove_file(&path).unwrap();
            std::fs::write(&path, "").unwrap();
            assert!(matches!(connect(&path, soon()), Err(Unreachable::Error(_))));
        });
    }

    #[test]
    fn a_full_queue_is_not_waited_for_for_ever() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("socket");
        let listener = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None).unwrap();
        rustix::net::bind(&listener, &SocketAddrUnix::new(&path).unwrap()).unwrap();
        rustix::net::listen(&listener, 1).unwrap();
        let mut waiting = Vec::new();
        let failure = loop {
            match connect(&path, Instant::now() + Duration::from_millis(100)) {
                Ok(stream) => waiting.push(stream),
                Err(failure) => break failure,
            }
        };
        let Unreachable::Error(error) = failure else {
            panic!("{failure:?}");
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
