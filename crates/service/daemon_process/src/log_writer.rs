//! Writes the daemon's log without ever blocking a reactor for long.
//!
//! A write to standard error blocks while its reader does not read: journald on a stalled disk, a full pipe, a paused terminal.
//! The reactors that fence and write the heartbeat also log, so a separate thread does the writing. A thread that logs waits
//! briefly for the writer thread, so that lines are normally written before the process ends. While the writer thread is stuck,
//! no thread waits for it, and lines are queued up to a limit.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// How long a thread that logs waits for its line to be written.
const PATIENCE: Duration = Duration::from_millis(100);
/// The most lines that are queued. Later ones are counted and dropped.
const MOST_LINES: usize = 10_000;

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    queued: u64,
    written: u64,
    dropped: u64,
    /// Set when the wait for a line times out, and cleared when the queue is empty again.
    is_stuck: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    has_lines: Condvar,
    has_written: Condvar,
}

/// Queues log lines for the writer thread. Each write must be one whole line. Holds `None` if the thread could not be started;
/// lines then go directly to standard error.
pub(super) struct LogWriter(Option<Arc<Shared>>);

impl LogWriter {
    /// Starts the thread that writes to `output`. It runs until the process ends.
    pub(super) fn start(output: impl Write + Send + 'static) -> Self {
        let shared = Arc::new(Shared::default());
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("log".to_owned());
        let started = thread.spawn(move || write_lines(&for_thread, output));
        Self(started.ok().map(|_| shared))
    }
}

fn write_lines(shared: &Shared, mut output: impl Write) {
    let mut state = shared.state.lock();
    loop {
        let (line, counted) = match state.lines.pop_front() {
            Some(line) => (line, 1),
            None if state.dropped > 0 => {
                let dropped = std::mem::take(&mut state.dropped);
                let line =
                    format!("{dropped} lines of this log were dropped because nobody read it\n");
                (line.into_bytes(), 0)
            }
            None => {
                state.is_stuck = false;
                shared.has_lines.wait(&mut state);
                continue;
            }
        };
        // There is nowhere to report that the log cannot be written.
        parking_lot::MutexGuard::unlocked(&mut state, || drop(output.write_all(&line)));
        state.written += counted;
        shared.has_written.notify_all();
    }
}

impl Write for &LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(shared) = &self.0 else {
            return io::stderr().write(line);
        };
        let mut state = shared.state.lock();
        if state.lines.len() >= MOST_LINES {
            state.dropped += 1;
            return Ok(line.len());
        }
        state.lines.push_back(line.to_vec());
        state.queued += 1;
        shared.has_lines.notify_one();
        let number = state.queued;
        let is_pending = |state: &mut State| state.written < number && !state.is_stuck;
        shared
            .has_written
            .wait_while_for(&mut state, is_pending, PATIENCE);
        state.is_stuck |= state.written < number;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    /// The pipe is read only after all lines are logged. So this test would hang if logging wrote to the pipe directly.
    #[test]
    fn a_log_that_nobody_reads_stops_nobody_and_tells_what_it_lost() {
        let (reader, writer) = io::pipe().unwrap();
        let log = LogWriter::start(writer);
        let count = 3 * MOST_LINES;
        for number in 0..count {
            (&log)
                .write_all(format!("{number:060}\n").as_bytes())
                .unwrap();
        }
        let mut kept = 0;
        let mut last = None;
        for line in BufReader::new(reader).lines() {
            let line = line.unwrap();
            if let Some((dropped, _)) = line.split_once(" lines") {
                assert_eq!(kept + dropped.parse::<usize>().unwrap(), count);
                return;
            }
            let number = Some(line.parse::<usize>().unwrap());
            assert!(number > last);
            (kept, last) = (kept + 1, number);
        }
        panic!("the log has ended");
    }
}
