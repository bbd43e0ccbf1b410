//! The client end of the control socket.

use std::io::{self, BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::defaults::SOCKET_NAME;
use api::failure::{Failure, FailureKind};
use api::line::{LineError, write_line};
use api::protocol::{
    Answer, Command, Encoding, Envelope, Frame, Reply, Request, greeting, receive,
};
use host::restart_mark::RestartMark;

use crate::http::HttpClient;
use crate::watched::{IsFrozen, LIMITS, Limits, Watched};

/// A connection to a running daemon.
pub struct Client {
    way: Way,
    tenant: Option<String>,
    /// How this daemon takes data. It is asked before the first request that moves any.
    encoding: Option<Encoding>,
}

/// How it is reached. There is one at a time: its size does not matter.
#[allow(clippy::large_enum_variant)]
enum Way {
    Socket(Socket),
    Http(HttpClient),
}

struct Socket {
    stream: Watched<UnixStream>,
    reader: BufReader<Watched<UnixStream>>,
    state: PathBuf,
}

impl Client {
    /// The daemon of another computer.
    pub fn over_http(client: HttpClient) -> Self {
        Self {
            way: Way::Http(client),
            tenant: None,
            encoding: None,
        }
    }

    /// Sends each request as that of a tenant, if one is given.
    #[must_use]
    pub fn as_tenant(self, tenant: Option<String>) -> Self {
        Self { tenant, ..self }
    }

    /// Connects to the daemon of the state directory `state`. Fails with [`FailureKind::Unreachable`] when there
    /// is none, and says how to start it. It waits for a daemon that restarts itself.
    pub fn connect(state: &Path) -> Result<Self, Failure> {
        Self::with_limits(state, LIMITS)
    }

    /// The same, but a request fails when the daemon has sent nothing for `limit`, even if it is at work.
    pub fn connect_with_limit(state: &Path, limit: Duration) -> Result<Self, Failure> {
        // A socket cannot have a timeout of zero.
        Self::open(state, limit.max(Duration::from_millis(1)), None)
    }

    fn with_limits(state: &Path, limits: Limits) -> Result<Self, Failure> {
        let path = state.join(SOCKET_NAME);
        let is_frozen = IsFrozen(Arc::new(move || {
            greet(&path, limits.answer)
                .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        }));
        Self::open(state, limits.silence, Some(is_frozen))
    }

    fn open(state: &Path, timeout: Duration, check: Option<IsFrozen>) -> Result<Self, Failure> {
        let path = state.join(SOCKET_NAME);
        let restart = RestartMark::of(state);
        restart.wait();
        let connected = UnixStream::connect(&path)
            .or_else(|error| match restart.wait() {
                true => UnixStream::connect(&path),
                false => Err(error),
            })
            .and_then(|stream| {
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                let read_half = Watched(stream.try_clone()?, check.clone());
                Ok((Watched(stream, check), read_half))
            });
        match connected {
            Ok((stream, read_half)) => Ok(Self {
                tenant: None,
                encoding: None,
                way: Way::Socket(Socket {
                    stream,
                    reader: BufReader::new(read_half),
                    state: state.to_owned(),
                }),
            }),
            Err(error) => Err(unreachable(state, &error)),
        }
    }

    /// Sends `request` and waits for its answer. Events and progress on the way are given to `on_frame`; when
    /// that returns false the request is left, and [`Answer::Done`] comes back.
    pub fn request(
        &mut self,
        request: Request,
        on_frame: &mut dyn FnMut(Frame) -> bool,
    ) -> Result<Answer, Failure> {
        let request = request.as_tenant(self.tenant.as_deref());
        let encoding = match request.moves_data() {
            true => self.encoding()?,
            false => Encoding::Json,
        };
        match &mut self.way {
            Way::Socket(socket) => {
                let sent = encoding.write(&mut socket.stream, &Envelope::new(request));
                socket.answer(sent, on_frame)
            }
            Way::Http(client) => client.request_in(encoding, request, on_frame),
        }
    }

    /// The best encoding of data that the daemon reads.
    pub fn encoding(&mut self) -> Result<Encoding, Failure> {
        if let Some(known) = self.encoding {
            return Ok(known);
        }
        let answer = match &mut self.way {
            Way::Socket(socket) => {
                let sent = write_line(&mut socket.stream, &greeting());
                socket.answer(sent, |_| true)
            }
            Way::Http(client) => client.greet(),
        };
        let encoding = match answer.and_then(<()>::from_answer) {
            Ok(()) => Encoding::Bytes,
            Err(failure) if failure.kind == FailureKind::Usage => Encoding::Json,
            Err(failure) => return Err(failure),
        };
        Ok(*self.encoding.insert(encoding))
    }

    /// Sends a command and waits for its reply.
    pub fn ask<C: Command>(&mut self, command: C) -> Result<C::Reply, Failure> {
        self.ask_watching(command, |_| Ok(()))
    }

    /// The same, and gives the events and progress before the reply to `on_frame`. If that fails, the command is left.
    pub fn ask_watching<C: Command>(
        &mut self,
        command: C,
        mut on_frame: impl FnMut(Frame) -> Result<(), Failure>,
    ) -> Result<C::Reply, Failure> {
        let mut watched = Ok(());
        let answer = self.request(command.into(), &mut |frame| {
            watched = on_frame(frame);
            watched.is_ok()
        })?;
        watched?;
        C::Reply::from_answer(answer)
    }
}

impl Socket {
    /// Waits for the answer to what was `sent`.
    fn answer(
        &mut self,
        sent: io::Result<()>,
        on_frame: impl FnMut(Frame) -> bool,
    ) -> Result<Answer, Failure> {
        match sent {
            // A daemon with too many clients has said so before it hung up.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            written => written.map_err(|error| self.lost(&error.into()))?,
        }
        let answer = receive(&mut self.reader, on_frame);
        answer
            .unwrap_or_else(|why| Err(self.lost(&why.unwrap_or(LineError::Unfinished))))
            .map_err(crate::older_daemon::reword)
    }

    fn lost(&self, error: &LineError) -> Failure {
        match error {
            LineError::Malformed(inner) => Failure::failed(format!(
                "the daemon's answer is not understood ({inner})"
            ))
            .advise("the command line and the daemon must have the same version: restart the daemon after an upgrade"),
            other => Failure::new(
                FailureKind::Unreachable,
                format!("the connection to the daemon was lost before it answered ({other})"),
            )
            .advise(format!(
                "the operation may or may not have been carried out: check the daemon's log, start the daemon if it has stopped ({}), \
                 then list the object",
                serve_command(&self.state)
            )),
        }
    }
}

/// Waits for any answer on a new connection to the control socket.
fn greet(path: &Path, limit: Duration) -> io::Result<()> {
    let mut stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(limit))?;
    write_line(&mut stream, &greeting())?;
    BufReader::new(stream).skip_until(b'\n').map(drop)
}

/// The command that starts a daemon on `state`.
pub fn serve_command(state: &Path) -> String {
    if state == Path::new(api::defaults::DEFAULT_STATE) {
        "systemctl start ringfence, or ringfence serve".to_owned()
    } else {
        advice::command!("serve --state {}", state.display()).to_string()
    }
}

fn unreachable(state: &Path, error: &io::Error) -> Failure {
    let socket = state.join(SOCKET_NAME);
    if error.kind() == io::ErrorKind::PermissionDenied {
        return Failure::new(
            FailureKind::Unreachable,
            format!(
                "no permission to use the control socket {}",
                socket.display()
            ),
        )
        .advise("run the command as the user that runs the daemon, usually root");
    }
    no_daemon(state)
}

/// No daemon runs on `state`.
pub(super) fn no_daemon(state: &Path) -> Failure {
    if let Some(point) = host::mounts::awaited_by_state(state) {
        let message = format!(
            "the daemon cannot start, because {} is not mounted yet, and holds its state directory",
            point.display()
        );
        return Failure::new(FailureKind::Unreachable, message).advise(
            "if its disk is encrypted, it may be locked: check the Tang server or the TPM, or enter the passphrase with \
             'systemd-tty-ask-password-agent'; the daemon starts once it is mounted",
        );
    }
    Failure::new(
        FailureKind::Unreachable,
        format!("no daemon is running on {}", state.display()),
    )
    .advise(format!(
        "start it with: {}; its log ('journalctl -u ringfence') shows why it stopped; or name the state directory of a running daemon \
         with --state DIR or RINGFENCE_STATE",
        serve_command(state)
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_frozen_daemon_is_unreachable() {
        let (state, short) = (tempfile::tempdir().unwrap(), Duration::from_millis(10));
        let _frozen = UnixListener::bind(state.path().join(SOCKET_NAME)).unwrap();
        let limits = Limits {
            silence: short,
            answer: short,
        };
        for client in [
            Client::with_limits(state.path(), limits),
            Client::connect_with_limit(state.path(), short),
        ] {
            let failure = client.unwrap().ask(api::commands::Status {}).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Unreachable);
            assert!(failure.message.contains("does not respond"), "{failure}");
        }
    }
}
