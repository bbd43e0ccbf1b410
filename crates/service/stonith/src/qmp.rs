//! `stonith:qmp`: fences a QEMU virtual machine through its socket for the QEMU Machine Protocol (QMP).
//! QEMU creates that socket with `-qmp unix:PATH,server=on,wait=off`.
//!
//! Options: `socket=PATH`, `action=reset|quit|pause` (default `reset`), `missing=off`.
//!
//! A fence is proven by the event RESET, by a status other than running, or by the exit of QEMU. QEMU has exited if its socket
//! refuses connections. It has also exited if the socket on which it has just answered is gone, because a clean exit removes the
//! socket.
//!
//! A closed connection proves nothing by itself. Neither does the event SHUTDOWN, which comes while the virtual CPUs still run.
//! Both lead to a further check. A socket that is missing from the start may be a typo in the path, so it counts as proof only
//! with `missing=off`.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::socket::{self, Unreachable};
use super::{FenceProof, MethodFailure, Options};

/// The name of this method.
pub(super) const AGENT: &str = "qmp";

/// How long QEMU may take to exit after it has closed the connection.
const END_LIMIT: Duration = Duration::from_secs(10);
const END_LOOK: Duration = Duration::from_millis(50);

/// The longest line that is read.
const LINE_MAX_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Reset,
    Quit,
    Pause,
}

impl Action {
    fn command(self) -> &'static str {
        match self {
            Action::Reset => "system_reset",
            Action::Quit => "quit",
            Action::Pause => "stop",
        }
    }
}

/// The parsed options of the method.
struct Settings<'a> {
    socket: &'a Path,
    action: Action,
    /// A missing socket means that the virtual machine is off.
    missing_is_off: bool,
}

/// Validates the options. It does not connect, because the virtual machine may be off now.
pub(super) fn check(options: &Options) -> Result<(), MethodFailure> {
    parse(options).map(drop)
}

/// Checks that the socket exists, unless `missing=off` is set. It does not connect, because QEMU serves one client at a time, and
/// a real fence would have to wait for this check.
pub(super) fn probe(options: &Options) -> Result<(), MethodFailure> {
    let settings = parse(options)?;
    match settings.missing_is_off || settings.socket.exists() {
        true => Ok(()),
        false => Err(missing(settings.socket)),
    }
}

fn missing(socket: &Path) -> MethodFailure {
    MethodFailure::Refused {
        what: format!("the QMP socket {}", socket.display()),
        reason: "it does not exist: the path is wrong, or QEMU has exited cleanly and removed it. If you know that the path is \
            right, add missing=off to the method's options"
            .into(),
    }
}

fn parse(options: &Options) -> Result<Settings<'_>, MethodFailure> {
    if let Some(unknown) = options
        .keys()
        .find(|key| !matches!(key.as_str(), "socket" | "action" | "missing"))
    {
        return Err(MethodFailure::Option(format!(
            "stonith:qmp has no option {unknown}: its options are socket=PATH, action=reset|quit|pause and missing=off"
        )));
    }
    let socket = options
        .get("socket")
        .map(Path::new)
        .filter(|path| path.is_absolute());
    let socket = socket.ok_or_else(|| {
        MethodFailure::Option(
            "stonith:qmp needs socket=PATH, the absolute path of the guest's QMP socket".into(),
        )
    })?;
    let wrong = |name: &str, given: &str, all: &str| {
        MethodFailure::Option(format!(
            "{name}={given} is not valid for stonith:qmp; the values are: {all}"
        ))
    };
    let action = match options.get("action").map(String::as_str) {
        None | Some("reset") => Action::Reset,
        Some("quit") => Action::Quit,
        Some("pause") => Action::Pause,
        Some(other) => return Err(wrong("action", other, "reset, quit, pause")),
    };
    let missing_is_off = match options.get("missing").map(String::as_str) {
        None => false,
        Some("off") => true,
        Some(other) => return Err(wrong("missing", other, "off")),
    };
    Ok(Settings {
        socket,
        action,
        missing_is_off,
    })
}

/// A QMP connection with a deadline.
struct Monitor {
    reader: BufReader<UnixStream>,
    deadline: Instant,
    limit: Duration,
}

impl Monitor {
    fn failed(&self, what: &str, error: &io::Error) -> MethodFailure {
        if matches!(
            error.kind(),
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
        ) {
            return MethodFailure::TimedOut {
                what: what.into(),
                seconds: self.limit.as_secs(),
            };
        }
        MethodFailure::Refused {
            what: what.into(),
            reason: error.to_string(),
        }
    }

    /// The next message; `None` at the end of the connection.
    fn next(&mut self) -> io::Result<Option<Value>> {
        let mut line = Vec::new();
        loop {
            let left = self.deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.reader.get_ref().set_read_timeout(Some(left))?;
            let room = LINE_MAX_BYTES.saturating_sub(line.len() as u64);
            let mut limited = io::Read::take(&mut self.reader, room);
            match limited.read_until(b'\n', &mut line) {
                Ok(0) if line.is_empty() => return Ok(None),
                Ok(_) if line.ends_with(b"\n") => {
                    return serde_json::from_slice(&line)
                        .map(Some)
                        .map_err(io::Error::from);
                }
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a command, and passes each incoming message to `seen` until that returns true. At the end of the connection, `seen`
    /// gets `None`. An error reply of QEMU is returned as an error.
    fn command(
        &mut self,
        name: &str,
        mut seen: impl FnMut(Option<&Value>) -> bool,
    ) -> Result<(), MethodFailure> {
        let what = format!("QMP {name}");
        let line = format!("{}\n", json!({ "execute": name }));
        let left = self.deadline.saturating_duration_since(Instant::now());
        let sent = if left.is_zero() {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            let stream = self.reader.get_mut();
            stream
                .set_write_timeout(Some(left))
                .and_then(|()| stream.write_all(line.as_bytes()))
        };
        match sent {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe && seen(None) => return Ok(()),
            sent => sent.map_err(|error| self.failed(&what, &error))?,
        }
        loop {
            match self.next() {
                Ok(Some(message)) => {
                    if let Some(error) = message.get("error") {
                        let said = error.get("desc").and_then(Value::as_str);
                        return Err(MethodFailure::Refused {
                            what,
                            reason: said.unwrap_or("QEMU gives no reason").into(),
                        });
                    }
                    if seen(Some(&message)) {
                        return Ok(());
                    }
                }
                Ok(None) if seen(None) => return Ok(()),
                Ok(None) => {
                    return Err(MethodFailure::Refused {
                        what,
                        reason: "QEMU closed the connection".into(),
                    });
                }
                // If QEMU is killed, its connection is reset. That counts as the end of the connection.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset && seen(None) => {
                    return Ok(());
                }
                Err(error) => return Err(self.failed(&what, &error)),
            }
        }
    }
}

fn is_answer(message: Option<&Value>) -> bool {
    message.is_some_and(|message| message.get("return").is_some())
}

fn is_event(message: Option<&Value>, name: &str) -> bool {
    let event = message.and_then(|message| message.get("event"));
    event.is_some_and(|event| event == name)
}

/// Resets, pauses or stops the virtual machine, and waits for the proof of that.
pub(super) fn fence(options: &Options, limit: Duration) -> Result<FenceProof, MethodFailure> {
    let settings = parse(options)?;
    let socket = settings.socket;
    let deadline = Instant::now() + limit;
    let stream = match socket::connect(socket, deadline) {
        Ok(stream) => stream,
        Err(Unreachable::Refused) => {
            return Ok(FenceProof(
                "nobody listens on its QMP socket: QEMU has ended".into(),
            ));
        }
        Err(Unreachable::Missing) if settings.missing_is_off => {
            return Ok(FenceProof(
                "its QMP socket is not there, which was said to mean that it is off".into(),
            ));
        }
        Err(Unreachable::Missing) => return Err(missing(socket)),
        Err(Unreachable::Error(error)) => {
            return Err(MethodFailure::Refused {
                what: format!("the QMP socket {}", socket.display()),
                reason: format!(
                    "{error}; something else may be connected: give fencing a QMP socket of its own"
                ),
            });
        }
    };
    let mut monitor = Monitor {
        reader: BufReader::new(stream),
        deadline,
        limit,
    };
    // QEMU serves one client at a time, and sends its greeting when this client's turn has come.
    match monitor.next() {
        Ok(Some(greeting)) if greeting.get("QMP").is_some() => {}
        Ok(_) => {
            return Err(MethodFailure::Refused {
                what: socket.display().to_string(),
                reason: "it did not send a QMP greeting".into(),
            });
        }
        Err(error) => return Err(monitor.failed("the QMP greeting", &error)),
    }
    let mut hung_up = false;
    monitor.command("qmp_capabilities", |message| {
        hung_up = message.is_none();
        hung_up || is_answer(message)
    })?;
    if hung_up {
        return ended(&monitor, socket);
    }
    match settings.action {
        Action::Reset => {
            let (mut answered, mut reset, mut shutdown) = (false, false, false);
            monitor.command(settings.action.command(), |message| {
                hung_up = message.is_none();
                answered |= is_answer(message);
                reset |= is_event(message, "RESET");
                // With -no-reboot, QEMU exits or stops the virtual machine instead of resetting it.
                shutdown |= is_event(message, "SHUTDOWN");
                hung_up || (answered && (reset || shutdown))
            })?;
            if reset && answered {
                return Ok(FenceProof("QEMU has reset it".into()));
            }
            if hung_up {
                return ended(&monitor, socket);
            }
            does_not_run(&mut monitor, socket)
        }
        Action::Quit => {
            monitor.command(settings.action.command(), |message| message.is_none())?;
            ended(&monitor, socket)
        }
        Action::Pause => {
            monitor.command(settings.action.command(), |message| {
                hung_up = message.is_none();
                hung_up || is_answer(message)
            })?;
            if hung_up {
                return ended(&monitor, socket);
            }
            does_not_run(&mut monitor, socket)
        }
    }
}

/// Proves by `query-status` that the virtual machine is not running. QEMU answers only after it has completed the previous
/// command.
fn does_not_run(monitor: &mut Monitor, socket: &Path) -> Result<FenceProof, MethodFailure> {
    let (mut status, mut hung_up) = (None, false);
    monitor.command("query-status", |message| {
        hung_up = message.is_none();
        status = message.and_then(|message| message.get("return")).cloned();
        hung_up || status.is_some()
    })?;
    if hung_up {
        return ended(monitor, socket);
    }
    let running = status.as_ref().and_then(|status| status.get("running"));
    if running == Some(&Value::Bool(false)) {
        Ok(FenceProof("QEMU says that it does not run".into()))
    } else {
        Err(MethodFailure::Refused {
            what: "QMP query-status".into(),
            reason: "QEMU reports that the guest is running".into(),
        })
    }
}

/// Waits for proof that QEMU has exited, after it has closed the connection. The proof is that nobody listens on its socket any
/// more.
fn ended(monitor: &Monitor, path: &Path) -> Result<FenceProof, MethodFailure> {
    let until = monitor.deadline.min(Instant::now() + END_LIMIT);
    loop {
        match socket::connect(path, until) {
            Err(Unreachable::Refused | Unreachable::Missing) => {
                return Ok(FenceProof("QEMU has ended".into()));
            }
            // QEMU is still exiting, or is still running and accepts new clients.
            Ok(_) | Err(Unreachable::Error(_)) if Instant::now() < until => thread::sleep(END_LOOK),
            Ok(_) | Err(Unreachable::Error(_)) => {
                return Err(MethodFailure::Refused {
                    what: format!("the QMP socket {}", path.display()),
                    reason: "QEMU closed the connection, but is still listening there".into(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::thread;

    use super::*;

    /// Starts a fake QEMU that answers each command with the lines of `script`, and then exits. Returns the options that name its
    /// socket.
    fn computer(
        directory: &Path,
        script: &'static [(&'static str, &'static [&'static str])],
    ) -> Options {
        computer_that(directory, script, false)
    }

    /// Like [`computer`]. With `stays`, the fake QEMU closes the connection after the script, but keeps listening.
    fn computer_that(
        directory: &Path,
        script: &'static [(&'static str, &'static [&'static str])],
        stays: bool,
    ) -> Options {
        let path = directory.join("qmp");
        let listener = UnixListener::bind(&path).unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut reader = BufReader::new(stream.try_clone().unwrap());
            writeln!(
                stream,
                "{}",
                json!({"QMP": {"version": {}, "capabilities": []}})
            )
            .unwrap();
            for (command, answers) in script {
                let mut line = String::new();
                reader.read_line(&mut line).unwrap();
                let message: Value = serde_json::from_str(&line).unwrap();
                assert_eq!(message["execute"], *command);
                for answer in *answers {
                    writeln!(stream, "{answer}").unwrap();
                }
            }
            drop((stream, reader));
            if stays {
                listener.incoming().for_each(drop);
            }
        });
        Options::from([("socket".into(), path.display().to_string())])
    }

    fn with(mut options: Options, action: &str) -> Options {
        options.insert("action".into(), action.into());
        options
    }

    const GOOD: &str = r#"{"return": {}}"#;
    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn a_reset_is_proven_by_its_event() {
        let directory = tempfile::tempdir().unwrap();
        let options = computer(
            directory.path(),
            &[
                ("qmp_capabilities", &[GOOD]),
                (
                    "system_reset",
                    &[
                        r#"{"event": "NIC_RX_FILTER_CHANGED"}"#,
                        GOOD,
                        r#"{"event": "RESET", "data": {"guest": false}}"#,
                    ],
                ),
            ],
        );
        fence(&options, LONG).unwrap();
    }

    #[test]
    fn a_computer_that_ends_or_stops_in_the_place_of_a_reset_is_fenced() {
        const SHUTDOWN: &str =
            r#"{"event": "SHUTDOWN", "data": {"guest": false, "reason": "host-qmp-system-reset"}}"#;
        const STOPPED: &str = r#"{"return": {"status": "shutdown", "running": false}}"#;
        const RUNS: &str = r#"{"return": {"status": "running", "running": true}}"#;
        let scripts: [(&'static [(_, &'static [_])], bool, bool); 5] = [
            (
                &[
                    ("qmp_capabilities", &[GOOD]),
                    ("system_reset", &[GOOD, SHUTDOWN]),
                ],
                false,
                true,
            ),
            (
                &[("qmp_capabilities", &[GOOD]), ("system_reset", &[GOOD])],
                false,
                true,
            ),
            (
                &[
                    ("qmp_capabilities", &[GOOD]),
                    ("system_reset", &[SHUTDOWN, GOOD]),
                    ("query-status", &[STOPPED]),
                ],
                true,
                true,
            ),
            // SHUTDOWN comes while the virtual CPUs still run, so it is no proof.
            (
                &[
                    ("qmp_capabilities", &[GOOD]),
                    ("system_reset", &[SHUTDOWN, GOOD]),
                    ("query-status", &[RUNS]),
                ],
                true,
                false,
            ),
            // QEMU closes the connection, but keeps running.
            (
                &[("qmp_capabilities", &[GOOD]), ("system_reset", &[GOOD])],
                true,
                false,
            ),
        ];
        for (script, stays, proven) in scripts {
            let directory = tempfile::tempdir().unwrap();
            let options = computer_that(directory.path(), script, stays);
            let limit = Duration::from_secs(if proven { 20 } else { 2 });
            let fenced = fence(&options, limit);
            assert_eq!(fenced.is_ok(), proven, "{script:?}, {stays}: {fenced:?}");
        }
    }

    #[test]
    fn a_socket_without_a_listener_is_a_proof_and_none_at_all_is_not() {
        tools::isolated::run(&[], || {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("qmp");
            let options = Options::from([("socket".into(), path.display().to_string())]);
            let failure = fence(&options, LONG).unwrap_err().to_string();
            assert!(failure.contains("missing=off"), "{failure}");
            let mut told = options.clone();
            told.insert("missing".into(), "off".into());
            fence(&told, LONG).unwrap();
            assert!(probe(&options).is_err() && probe(&told).is_ok());
            drop(UnixListener::bind(&path).unwrap());
            probe(&options).unwrap();
            fence(&options, LONG).unwrap();
            std::fs::remove_file(&path).unwrap();
            std::fs::write(&path, "").unwrap();
            for options in [options, told] {
                fence(&options, LONG).unwrap_err();
            }
        });
    }

    #[test]
    fn a_quit_is_proven_by_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let options = computer(
            directory.path(),
            &[
                ("qmp_capabilities", &[GOOD]),
                ("quit", &[GOOD, r#"{"event": "SHUTDOWN"}"#]),
            ],
        );
        fence(&with(options, "quit"), LONG).unwrap();
    }

    #[test]
    fn a_pause_is_proven_by_the_status() {
        for (running, good) in [("false", true), ("true", false)] {
            let directory = tempfile::tempdir().unwrap();
            let script: &'static [(&'static str, &'static [&'static str])] = if good {
                &[
                    ("qmp_capabilities", &[GOOD]),
                    ("stop", &[r#"{"event": "STOP"}"#, GOOD]),
                    (
                        "query-status",
                        &[r#"{"return": {"status": "paused", "running": false}}"#],
                    ),
                ]
            } else {
                &[
                    ("qmp_capabilities", &[GOOD]),
                    ("stop", &[GOOD]),
                    (
                        "query-status",
                        &[r#"{"return": {"status": "running", "running": true}}"#],
                    ),
                ]
            };
            let options = with(computer(directory.path(), script), "pause");
            assert_eq!(fence(&options, LONG).is_ok(), good, "{running}");
        }
    }

    #[test]
    fn errors_of_qemu_and_silence_are_failures() {
        let directory = tempfile::tempdir().unwrap();
        let options = computer(
            directory.path(),
            &[(
                "qmp_capabilities",
                &[r#"{"error": {"class": "GenericError", "desc": "not today"}}"#],
            )],
        );
        let failure = fence(&options, LONG).unwrap_err().to_string();
        assert!(failure.contains("not today"), "{failure}");

        let path = directory.path().join("silent");
        let _listener = UnixListener::bind(&path).unwrap();
        let options = Options::from([("socket".into(), path.display().to_string())]);
        let failure = fence(&options, Duration::from_millis(100)).unwrap_err();
        assert!(
            matches!(failure, MethodFailure::TimedOut { .. }),
            "{failure}"
        );
    }

    #[test]
    fn options_are_looked_at() {
        let socket = Options::from([("socket".into(), "/run/x".into())]);
        assert!(check(&socket).is_ok());
        for wrong in [
            Options::new(),
            Options::from([("socket".into(), "x".into())]),
            with(socket.clone(), "off"),
            Options::from([("socket".into(), "/x".into()), ("path".into(), "y".into())]),
            Options::from([
                ("socket".into(), "/x".into()),
                ("missing".into(), "on".into()),
            ]),
        ] {
            assert!(check(&wrong).is_err(), "{wrong:?}");
        }
    }
}
