//! Running other programs: one-shot commands with their output captured, and background processes that end with us.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

/// Where Debian packages are unpacked that conflict with the installed ones.
pub(crate) const UNPACKED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.cache/packages");

/// Starts a command line from a program and its arguments. The programs of unpacked packages come first in its `PATH`.
pub fn command<S: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = S>) -> Command {
    let mut command = Command::new(program);
    command.args(args);
    if let Ok(programs) = Path::new(UNPACKED).join("usr/bin").canonicalize() {
        let folders = [
            programs.into_os_string(),
            std::env::var_os("PATH").unwrap_or_default(),
        ];
        command.env("PATH", folders.join(OsStr::new(":")));
    }
    command
}

/// `inner` with its environment, started by a program that takes a command after its own `args`.
pub fn through(program: &str, args: &[&str], inner: &Command) -> Command {
    let mut outer = command(program, args);
    outer.arg(inner.get_program());
    with_arguments_of(outer, inner)
}

/// Adds the arguments and the environment of `inner` to `outer`.
pub(crate) fn with_arguments_of(mut outer: Command, inner: &Command) -> Command {
    outer.args(inner.get_args());
    for (key, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(key, value),
            None => outer.env_remove(key),
        };
    }
    outer
}

/// What a finished command left behind.
#[derive(Debug)]
pub struct Finished {
    /// Exit code; a process ended by a signal counts as 128 plus the signal's number.
    pub code: i32,
    /// Standard output, lossily decoded.
    pub stdout: String,
    /// Standard error, lossily decoded.
    pub stderr: String,
}

impl Finished {
    /// Both streams, for messages.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl From<Output> for Finished {
    fn from(output: Output) -> Self {
        Self {
            code: exit_code(output.status),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// The error of a command that was killed at its limit, with what it had printed by then.
#[derive(Debug)]
pub struct Late {
    shown: String,
    limit: Duration,
    /// Its output so far.
    pub so_far: Finished,
}

impl std::fmt::Display for Late {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (shown, seconds) = (&self.shown, self.limit.as_secs());
        let said = tail(&self.so_far.text(), 60);
        write!(f, "{shown} did not finish within {seconds} s:\n{said}")
    }
}

impl std::error::Error for Late {}

/// Runs a command to its end, whatever its exit code.
///
/// # Errors
/// When the program cannot be started; [`Late`] when it runs longer than `limit`.
pub fn finish(command: &mut Command, limit: Duration) -> Result<Finished> {
    output_within(command, limit).map(Finished::from)
}

/// [`finish`] for a command whose output may not be text.
///
/// # Errors
/// As for [`finish`].
pub fn output_within(command: &mut Command, limit: Duration) -> Result<Output> {
    let shown = show(command);
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {shown}"))?;
    let stdout = Drain::of(child.stdout.take());
    let stderr = Drain::of(child.stderr.take());
    let finished = |status, patience| Output {
        status,
        stdout: stdout.bytes(patience),
        stderr: stderr.bytes(patience),
    };
    if let Some(status) = wait(&mut child, limit)? {
        return Ok(finished(status, Duration::MAX));
    }
    child.kill()?;
    // What it has started may keep the pipes open for ever.
    let so_far = finished(child.wait()?, Duration::from_secs(1)).into();
    bail!(Late {
        shown,
        limit,
        so_far
    })
}

/// Runs a command that must succeed and returns its standard output.
///
/// # Errors
/// When it cannot be started, takes longer than five minutes or exits with another code than 0; the message has its output.
pub fn run(command: &mut Command) -> Result<String> {
    run_within(command, Duration::from_secs(300))
}

/// [`run`] with a limit of the caller's.
///
/// # Errors
/// As for [`run`].
pub fn run_within(command: &mut Command, limit: Duration) -> Result<String> {
    let shown = show(command);
    let finished = finish(command, limit)?;
    ensure!(
        finished.code == 0,
        "{shown} exited with {}:\n{}",
        finished.code,
        tail(&finished.text(), 60)
    );
    Ok(finished.stdout)
}

/// Runs a command that must succeed, for as long as it takes. The user sees its output.
///
/// # Errors
/// When it cannot be started, or exits with another code than 0.
pub fn run_shown(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command.status();
    let status = status.with_context(|| format!("cannot run {program}"))?;
    ensure!(status.success(), "{program} ended with {status}");
    Ok(())
}

/// Whether the command runs and exits with 0; its output is dropped.
pub fn succeeds(command: &mut Command) -> bool {
    let output: std::io::Result<Output> = command.stdin(Stdio::null()).output();
    output.is_ok_and(|output| output.status.success())
}

/// Makes a program of `script` that can be run at once.
///
/// Another process writes it. A file that this one has open for writing stays open in what other threads start meanwhile, and the
/// kernel does not run it for so long ("Text file busy").
///
/// # Errors
/// When it cannot be written.
pub fn write_program(path: &Path, script: &str) -> Result<()> {
    let write = r#"printf %s "$1" > "$2" && chmod 755 "$2""#;
    run(command("sh", ["-c", write, "sh", script]).arg(path)).map(drop)
}

/// A process in the background with its output in a log file. It is killed when this value is dropped, and by the
/// kernel when xtask itself is killed.
#[derive(Debug)]
pub struct Background {
    child: Child,
    log: PathBuf,
    shown: String,
}

impl Background {
    /// Starts `command`, appending its output to `log`.
    ///
    /// # Errors
    /// When the log cannot be opened or the program not be started.
    pub fn start(command: &Command, log: &Path) -> Result<Self> {
        Self::start_apart(command, log, log)
    }

    /// [`start`](Self::start) with a file of its own for standard output.
    pub(crate) fn start_apart(command: &Command, stdout: &Path, log: &Path) -> Result<Self> {
        // setpriv asks the kernel to end the process with its parent, which takes unsafe code to do from here.
        let guarded = through("setpriv", &["--pdeathsig", "KILL", "--"], command);
        Self::spawn(guarded, stdout, log)
    }

    /// Starts a program that makes sure by itself that it ends with its parent.
    pub(crate) fn spawn(mut command: Command, stdout: &Path, log: &Path) -> Result<Self> {
        let shown = show(&command);
        let open = |path| File::options().create(true).append(true).open(path);
        let child = command
            .stdin(Stdio::null())
            .stdout(open(stdout)?)
            .stderr(open(log)?)
            .spawn()
            .with_context(|| format!("cannot run {shown}"))?;
        Ok(Self {
            child,
            log: log.to_owned(),
            shown,
        })
    }

    /// The process id; `ip netns exec` and `setpriv` replace themselves, so it is that of the program itself.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether it still runs.
    ///
    /// # Errors
    /// When it has ended, with the end of its log.
    pub fn check_running(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            bail!("{} ended with {status}:\n{}", self.shown, self.log_tail());
        }
        Ok(())
    }

    /// Kills it with SIGKILL and waits until it is gone.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the end; returns the exit code.
    ///
    /// # Errors
    /// When it has not ended within `limit`.
    pub fn terminate(&mut self, limit: Duration) -> Result<i32> {
        self.stop(Signal::TERM, limit)
    }

    /// [`terminate`](Self::terminate) with another signal.
    pub(crate) fn stop(&mut self, with: Signal, limit: Duration) -> Result<i32> {
        // An error means that it has ended already, which the wait below reports.
        let _ = signal(self.pid(), with);
        match wait(&mut self.child, limit)? {
            Some(status) => Ok(exit_code(status)),
            None => bail!(
                "{} did not end within {} s of {with:?}:\n{}",
                self.shown,
                limit.as_secs(),
                self.log_tail()
            ),
        }
    }

    /// The last lines of its output.
    pub fn log_tail(&self) -> String {
        tail(&std::fs::read_to_string(&self.log).unwrap_or_default(), 40)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a signal to a process.
///
/// # Errors
/// There is none with this id.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(pid.cast_signed()).context("no process has the id 0")?;
    Ok(kill_process(pid, signal)?)
}

/// Waits until a process that is not our child has ended. It may remain as a zombie.
///
/// # Errors
/// When it still runs after `limit`.
pub fn wait_for_end(pid: u32, limit: Duration) -> Result<()> {
    wait_for(&format!("the end of process {pid}"), limit, || {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let state = stat.rsplit_once(") ");
        state
            .is_none_or(|(_, state)| state.starts_with(['Z', 'X']))
            .then_some(())
    })
}

/// Calls `probe` until it returns a value. It begins with a call every 20 ms. A slow probe or a long wait lengthens the pause
/// up to 250 ms, which leaves the processors to the work that is awaited.
///
/// # Errors
/// When it has returned none within `limit`.
pub fn wait_for<T>(what: &str, limit: Duration, probe: impl FnMut() -> Option<T>) -> Result<T> {
    wait_paced(what, limit, Duration::from_millis(20), probe)
}

/// [`wait_for`] with at least `pace` between two calls, for a probe that is expensive.
///
/// # Errors
/// As for [`wait_for`].
pub fn wait_paced<T>(
    what: &str,
    limit: Duration,
    pace: Duration,
    mut probe: impl FnMut() -> Option<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let begun = Instant::now();
        if let Some(value) = probe() {
            return Ok(value);
        }
        // A test that runs late never judges by an answer from before the limit.
        ensure!(
            begun - start < limit,
            "waited {} s in vain for {what}",
            limit.as_secs()
        );
        let pause = (begun.elapsed() * 3).max(start.elapsed() / 10);
        std::thread::sleep(pause.min(Duration::from_millis(250)).max(pace));
    }
}

/// The last `lines` lines of a text.
pub fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

fn wait(child: &mut Child, limit: Duration) -> Result<Option<std::process::ExitStatus>> {
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if start.elapsed() > limit {
            return Ok(None);
        }
        // Not reaped yet, so that the id is still the child's.
        let end = pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
        let left = Timespec::try_from(limit.saturating_sub(start.elapsed()))?;
        match poll(&mut [PollFd::new(&end, PollFlags::IN)], Some(&left)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// What comes out of a pipe, read by a thread of its own.
struct Drain(mpsc::Receiver<Vec<u8>>);

impl Drain {
    fn of(stream: Option<impl Read + Send + 'static>) -> Self {
        let (sender, pieces) = mpsc::channel();
        std::thread::spawn(move || {
            let Some(mut stream) = stream else { return };
            let mut piece = vec![0; 1 << 16];
            loop {
                match stream.read(&mut piece) {
                    Ok(length @ 1..) if sender.send(piece[..length].to_vec()).is_ok() => {}
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    // What was read before an error is still worth showing.
                    _ => return,
                }
            }
        });
        Self(pieces)
    }

    /// All until the pipe is closed, or as much as has come after `patience`.
    fn bytes(&self, patience: Duration) -> Vec<u8> {
        let start = Instant::now();
        let next = || {
            let left = patience.checked_sub(start.elapsed())?;
            self.0.recv_timeout(left).ok()
        };
        let pieces: Vec<_> = std::iter::from_fn(next).collect();
        pieces.concat()
    }
}

fn exit_code(status: std::process::ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status
        .code()
        .unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

fn show(command: &Command) -> String {
    let mut text = command.get_program().to_string_lossy().into_owned();
    for arg in command.get_args() {
        text.push(' ');
        text.push_str(&arg.to_string_lossy());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_program_runs_while_other_threads_start_theirs() {
        let write_and_run = || {
            let folder = tempfile::tempdir().unwrap();
            for round in 0..25 {
                let path = folder.path().join(format!("program {round}"));
                write_program(&path, "#!/bin/sh\nprintf '%s\\n' \"$1\"\n").unwrap();
                assert_eq!(run(Command::new(path).arg("a b")).unwrap(), "a b\n");
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(write_and_run);
            }
        });
    }

    #[test]
    fn a_program_is_waited_for_until_its_end_or_the_limit() {
        let mut ends = command("sh", ["-c", "sleep 0.1; exit 3"]);
        assert_eq!(finish(&mut ends, Duration::from_secs(600)).unwrap().code, 3);
        let late = finish(&mut command("sleep", ["600"]), Duration::from_millis(50));
        assert_eq!(
            late.unwrap_err().to_string(),
            "sleep 600 did not finish within 0 s:\n"
        );
    }

    #[test]
    fn what_a_program_said_before_its_limit_is_kept() {
        // Its child keeps the pipes open until the folder is gone.
        let folder = tempfile::tempdir().unwrap();
        let script = r#"echo said; (while [ -d "$0" ]; do sleep 0.1; done) & : > "$0/begun"; wait"#;
        let mut hangs = command("sh", ["-c", script]);
        hangs.arg(folder.path());
        // On a busy computer it may be killed before it has begun.
        let late = wait_for("a program that begins", Duration::from_secs(600), || {
            let late = finish(&mut hangs, Duration::from_millis(300)).unwrap_err();
            folder.path().join("begun").exists().then_some(late)
        });
        let late: Late = late.unwrap().downcast().unwrap();
        assert_eq!(late.so_far.stdout, "said\n");
    }
}
