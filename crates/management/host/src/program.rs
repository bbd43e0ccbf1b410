//! Running programs that others wrote: with nothing inherited, in a limited time, and with nothing left behind.

use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

/// How much of what a program says is kept.
const OUTPUT_MAX_BYTES: u64 = 64 << 10;

/// How long the last words of a program that has ended are waited for.
const OUTPUT_LIMIT: Duration = Duration::from_secs(1);

/// How a program ended, and what it wrote.
pub struct Ended {
    /// Its exit status.
    pub status: ExitStatus,
    /// The first 64 KiB of its standard output.
    pub output: String,
    /// The last line of its standard error, or else of its standard output.
    said: String,
}

/// Runs a program with `input` on its standard input; `None` when it did not end within `limit`, and was killed.
///
/// # Errors
/// It cannot be run.
pub fn run(
    path: &Path,
    environment: &[(&str, &str)],
    input: String,
    limit: Duration,
) -> std::io::Result<Option<Ended>> {
    run_with(path, &[], environment, input, limit)
}

/// As [`run`], with arguments. A `path` without a slash is looked for in the system's folders of programs.
///
/// # Errors
/// It cannot be run.
pub fn run_with(
    path: &Path,
    arguments: &[&str],
    environment: &[(&str, &str)],
    input: String,
    limit: Duration,
) -> std::io::Result<Option<Ended>> {
    let mut child = Command::new(path)
        .args(arguments)
        .env_clear()
        .envs(environment.iter().copied())
        .env(
            "PATH",
            "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin",
        )
        .env("LC_ALL", "C.UTF-8")
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        thread::spawn(move || {
            // A program that ends without having read all has its reasons, which its exit status tells.
            let _ = stdin.write_all(input.as_bytes());
        });
    }
    let pipes = [
        child.stdout.take().map(listen),
        child.stderr.take().map(listen),
    ];
    let status = wait(&mut child, limit)?;
    // What it started and left behind must not act later.
    end_group(&child);
    let Some(status) = status else {
        // It was killed: this only collects it.
        child.wait()?;
        return Ok(None);
    };
    // Somebody who left the group may hold on to the output: what comes late is not waited for.
    let [output, errors] = pipes.map(|pipe| {
        pipe.and_then(|pipe| pipe.recv_timeout(OUTPUT_LIMIT).ok())
            .unwrap_or_default()
    });
    let last = output
        .lines()
        .chain(errors.lines())
        .map(str::trim)
        .rfind(|line| !line.is_empty());
    Ok(Some(Ended {
        status,
        said: last.unwrap_or_default().to_owned(),
        output,
    }))
}

/// Reads `from` to its end, and then delivers the text in one piece.
fn listen(from: impl Read + Send + 'static) -> mpsc::Receiver<String> {
    let (to, text) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let mut limited = from.take(OUTPUT_MAX_BYTES);
        // What was read until then is what there is.
        let _ = limited.read_to_end(&mut bytes);
        let _ = std::io::copy(&mut limited.into_inner(), &mut std::io::sink());
        let _ = to.send(String::from_utf8_lossy(&bytes).into_owned());
    });
    text
}

/// Waits for the end of a child, at most `limit`; `None` when it was still running.
fn wait(child: &mut Child, limit: Duration) -> std::io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + limit;
    let mut pause = Duration::from_millis(2);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(None);
        }
        thread::sleep(pause.min(left));
        pause = (pause * 2).min(Duration::from_millis(100));
    }
}

/// Ends whatever is left of a program's process group.
fn end_group(child: &Child) {
    if let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        // None is left, most likely.
        let _ = kill_process_group(group, Signal::KILL);
    }
}

impl Ended {
    /// Keeps `secrets` out of [`Ended::reason`]. A program that fails may quote its input.
    #[must_use]
    pub fn without(mut self, secrets: Vec<String>) -> Self {
        self.said = api::alert::address::hide(&self.said, secrets);
        self
    }

    /// Why it did not do what it should, in words.
    pub fn reason(&self) -> String {
        let said: String = self.said.chars().take(300).collect();
        match (said, self.status.code()) {
            (said, Some(code)) if said.is_empty() => format!("exit status {code}"),
            (said, Some(code)) => format!("{said} (exit status {code})"),
            (_, None) => format!("it was terminated by a signal: {}", self.status),
        }
    }
}
