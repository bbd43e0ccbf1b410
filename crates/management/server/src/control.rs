//! The daemon's end of the control socket: a thread a connection, blocking.

use std::io::{self, BufReader};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use api::access::{Caller, Rights};
use api::commands;
use api::defaults::SOCKET_NAME;
use api::events::Operator;
use api::failure::Failure;
use api::line::{LineError, read_line, write_line};
use api::protocol::{
    Answer, Encoding, Envelope, Frame, Handler, PROTOCOL_VERSION, Pieces, Request, Sink, greeting,
};
use host::connection_limit::{Close, ConnectionLimit, Slot};
use host::state_file::worker;
use parking_lot::RwLock;
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{RecvFlags, recv};

use crate::checked::carry_out;

/// How many clients may be connected at once. A further one replaces the one that has been idle longest. If none is idle, it is
/// told to come back.
pub const CLIENTS_MAX: usize = 256;

/// No client starts to follow the events while more requests than this are running, so that commands always find room.
const FOLLOWERS_MAX: usize = 192;

/// Has requests carried out by whoever's turn it is.
pub struct Relay(RwLock<Arc<dyn Handler>>);

impl Relay {
    /// It is `handler`'s turn at first.
    pub fn new(handler: Arc<dyn Handler>) -> Self {
        Self(RwLock::new(handler))
    }

    /// Has `handler` carry out what is asked from now on.
    pub fn hand_to(&self, handler: Arc<dyn Handler>) {
        *self.0.write() = handler;
    }
}

impl Handler for Relay {
    fn handle(
        &self,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        let handler = Arc::clone(&self.0.read());
        handler.handle(request, operator, sink)
    }

    fn handle_in(
        &self,
        wanted: api::protocol::WantedPool,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        let handler = Arc::clone(&self.0.read());
        handler.handle_in(wanted, request, operator, sink)
    }
}

/// The bound control socket. Its connections end with their clients.
pub struct Server {
    path: PathBuf,
    busy: Arc<AtomicUsize>,
}

impl Server {
    /// Binds `STATE/control.sock` with mode 0600 and serves it with `handler`. The caller holds the lock of the
    /// state directory, so that a socket file found there is one left behind, and is replaced.
    pub fn start(state: &Path, handler: Arc<dyn Handler>) -> io::Result<Self> {
        let path = state.join(SOCKET_NAME);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = bind_private(&path)?;
        let busy = Arc::new(AtomicUsize::new(0));
        let served = Arc::clone(&busy);
        thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || accept(&listener, &handler, &served))?;
        Ok(Self { path, busy })
    }

    /// Takes the socket away, so that no new client comes.
    pub fn close(&self) {
        // The pool is closed after this, so a state directory that hangs must not hold it up.
        let path = self.path.clone();
        let remove = move || std::fs::remove_file(path);
        if let Err(error) = worker::run(&self.path, worker::HANG_LIMIT, remove) {
            tracing::warn!(path = %self.path.display(), %error, "the control socket could not be removed");
        }
    }

    /// Waits until no request is being carried out, for at most `patience`.
    pub fn settle(&self, patience: Duration) {
        let deadline = Instant::now() + patience;
        while self.busy.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Binds under another name, restricts the mode, then moves it to its place: at no moment can others connect.
fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let unborn = path.with_extension("sock.new");
    match std::fs::remove_file(&unborn) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&unborn)?;
    std::fs::set_permissions(&unborn, std::fs::Permissions::from_mode(0o600))?;
    std::fs::rename(&unborn, path)?;
    Ok(listener)
}

fn accept(listener: &UnixListener, handler: &Arc<dyn Handler>, busy: &Arc<AtomicUsize>) {
    let clients = ConnectionLimit::new(CLIENTS_MAX);
    for stream in listener.incoming() {
        let stream = match stream {
            Ok(stream) => Arc::new(stream),
            Err(error) => {
                // Out of descriptors, most likely: wait for others to close instead of spinning.
                tracing::warn!(%error, "control connection not accepted");
                thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        let closed = Arc::clone(&stream);
        // It fails only if the client has already gone.
        let close: Close = Arc::new(move || drop(closed.shutdown(Shutdown::Both)));
        let Some(slot) = clients.admit_blocking(None, &close) else {
            let busy = Failure::failed(format!(
                "{CLIENTS_MAX} control clients are already connected"
            ))
            .advise("close some of them (including 'events --follow') and try again");
            // It is refused in any case; whether it hears why is up to it.
            let _ = write_line(&mut &*stream, &Frame::Error(busy));
            continue;
        };
        let handler = Arc::clone(handler);
        let busy = Arc::clone(busy);
        let spawned = thread::Builder::new()
            .name("control-client".to_owned())
            .spawn(move || {
                if let Err(error) = converse(&stream, &slot, &*handler, &busy) {
                    tracing::debug!(%error, "a control client disconnected");
                }
            });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread for a control client");
        }
    }
}

struct StreamSink<'a>(&'a UnixStream, Encoding);

impl Sink for StreamSink<'_> {
    fn send(&mut self, frame: &Frame) -> io::Result<()> {
        self.1.write(&mut self.0, frame)
    }

    fn is_gone(&self) -> bool {
        let mut byte = [0_u8];
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        match recv(self.0, &mut byte[..], flags) {
            // The end of the client's requests: nobody reads what would be sent.
            Ok((0, _)) => true,
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => false,
            Err(_) => true,
        }
    }
}

/// The user and the process at the other end.
pub(super) fn operator_of(stream: &UnixStream) -> io::Result<Operator> {
    let credentials = socket_peercred(stream)?;
    Ok(Operator::Local {
        uid: credentials.uid.as_raw(),
        pid: credentials.pid.as_raw_nonzero().get().unsigned_abs(),
    })
}

fn converse(
    stream: &UnixStream,
    slot: &Slot,
    handler: &dyn Handler,
    busy: &AtomicUsize,
) -> Result<(), LineError> {
    let caller = Caller {
        operator: operator_of(stream)?,
        rights: Rights::Local,
    };
    let mut reader = BufReader::new(stream);
    let leaves_room = |request: &Request| match request {
        Request::Events(commands::Events { follow: true, .. })
            if busy.load(Ordering::Relaxed) > FOLLOWERS_MAX =>
        {
            Err(Failure::refused(format!(
                "{FOLLOWERS_MAX} clients are already following the events or waiting for a command"
            ))
            .advise("close some of them and try again"))
        }
        _ => Ok(()),
    };
    loop {
        let mut sink = StreamSink(stream, Encoding::Json);
        let read = Pieces::read(&mut reader).and_then(|pieces| {
            sink.1 = pieces.encoding();
            Ok(read_line(&mut reader)?.map(|line| (line, pieces)))
        });
        if !slot.set_busy() || !turn(read, handler, &caller, &mut sink, busy, leaves_room)? {
            return Ok(());
        }
        slot.set_waiting(Instant::now());
    }
}

/// One request of a conversation, from the line that was read to the answer that was sent; false at the end of the conversation.
/// `admits` says whether the listener takes the request now.
pub(crate) fn turn(
    read: Result<Option<(serde_json::Value, Pieces)>, LineError>,
    handler: &dyn Handler,
    caller: &Caller,
    sink: &mut dyn Sink,
    busy: &AtomicUsize,
    admits: impl FnOnce(&Request) -> Result<(), Failure>,
) -> Result<bool, LineError> {
    let (line, pieces) = match read {
        Ok(None) => return Ok(false),
        Ok(Some(message)) => message,
        Err(LineError::Io(error)) => return Err(error.into()),
        Err(error) => {
            // The stream is out of step: say so and hang up.
            let failure = Failure::usage(error.to_string());
            sink.send(&Frame::Error(failure))?;
            return Ok(false);
        }
    };
    busy.fetch_add(1, Ordering::Relaxed);
    let result = understand(line, pieces).and_then(|request| {
        let Some(request) = request else {
            return Ok(Answer::Done);
        };
        admits(&request)?;
        carry_out(handler, caller, request, sink)
    });
    let last = match result {
        Ok(answer) => Frame::Answer(answer),
        Err(failure) => Frame::Error(failure),
    };
    let sent = sink.send(&last);
    busy.fetch_sub(1, Ordering::Relaxed);
    sent?;
    Ok(true)
}

/// The request in an envelope of this version, with the data that came before it. `None` for the [`greeting`].
pub(crate) fn understand(
    value: serde_json::Value,
    pieces: Pieces,
) -> Result<Option<Request>, Failure> {
    if value == greeting() {
        return Ok(None);
    }
    let version = value.get("version").and_then(serde_json::Value::as_u64);
    if version != Some(u64::from(PROTOCOL_VERSION)) {
        return Err(Failure::usage(format!(
            "the daemon uses version {PROTOCOL_VERSION} of the control protocol, but the client uses {}",
            version.map_or_else(|| "none".to_owned(), |v| v.to_string())
        ))
        .advise(
            "use a command line of the daemon's version, or restart the daemon after an upgrade",
        ));
    }
    let request = match serde_json::from_value::<Envelope>(value) {
        Ok(envelope) => pieces
            .attach_to(envelope.request)
            .map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    request
        .map(Some)
        .map_err(|why| Failure::usage(format!("the request is not understood: {why}")))
}

#[cfg(test)]
mod tests;
