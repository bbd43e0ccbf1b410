//! The health socket: it tells any user of this computer what `ringfence health` shows, and nothing else.
//!
//! Monitoring runs as a user who cannot enter the state directory, so this socket has an abstract name (unix(7)), made from the
//! directory's device and inode. The daemon reads nothing from it: it sends one [`Frame`] to each client and hangs up. Any user
//! could take the name while no daemon runs, so a client believes only root and the owner of the directory.

use std::fs::File;
use std::io::{self};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use api::access::{Caller, Rights};
use api::commands;
use api::line::write_line;
use api::protocol::{Frame, Handler, NoFrames};
use host::health_address::address;
use rustix::fs::{FlockOperation, flock};

use crate::checked::carry_out;
use crate::control::operator_of;

/// The pause after each client, so that no user can keep the daemon busy.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a client may take to accept the answer.
const WRITE_LIMIT: Duration = Duration::from_secs(1);

/// Locks the state directory while the daemon answers at its control socket. Users who cannot enter the directory see that in
/// `/proc/locks`. `None` on a file system that cannot lock a directory.
pub fn show_presence(state: &Path) -> Option<File> {
    let is_locked =
        |directory: &File| flock(directory, FlockOperation::NonBlockingLockShared).is_ok();
    File::open(state).ok().filter(is_locked)
}

/// The bound socket. It is closed when this is dropped.
pub struct HealthSocket(Arc<UnixListener>);

impl HealthSocket {
    /// Serves the health that `handler` reports for the state directory `state`.
    ///
    /// # Errors
    /// The name is taken, or there is no thread.
    pub fn start(state: &Path, handler: Arc<dyn Handler>) -> io::Result<Self> {
        let listener = Arc::new(UnixListener::bind_addr(&address(&state.metadata()?)?)?);
        let served = Arc::clone(&listener);
        thread::Builder::new()
            .name("health".to_owned())
            .spawn(move || serve(&served, &*handler))?;
        Ok(Self(listener))
    }
}

impl Drop for HealthSocket {
    fn drop(&mut self) {
        // This makes `accept` fail with EINVAL, which ends the thread.
        if let Err(error) = rustix::net::shutdown(&*self.0, rustix::net::Shutdown::Both) {
            tracing::warn!(%error, "the health socket could not be closed");
        }
    }
}

fn serve(listener: &UnixListener, handler: &dyn Handler) {
    loop {
        match listener.accept() {
            Ok((stream, _)) => {
                if let Err(error) = answer(&stream, handler) {
                    tracing::debug!(%error, "a health client disconnected");
                }
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(error) => tracing::warn!(%error, "health connection not accepted"),
        }
        thread::sleep(PAUSE);
    }
}

fn answer(mut stream: &UnixStream, handler: &dyn Handler) -> io::Result<()> {
    stream.set_write_timeout(Some(WRITE_LIMIT))?;
    let caller = Caller {
        operator: operator_of(stream)?,
        rights: Rights::Anonymous,
    };
    let frame = match carry_out(handler, &caller, commands::Health {}.into(), &mut NoFrames) {
        Ok(answer) => Frame::Answer(answer),
        Err(failure) => Frame::Error(failure),
    };
    write_line(&mut stream, &frame)
}
