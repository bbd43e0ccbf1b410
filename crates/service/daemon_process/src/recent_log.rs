//! The latest lines of the daemon's log, for the support file.

use std::collections::VecDeque;
use std::io::{self, Write};

use parking_lot::Mutex;

/// How many lines are kept. Each is cut off after `LINE_BYTES` bytes.
const LINES: usize = 2000;
const LINE_BYTES: usize = 2000;

static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// The latest lines that this process has logged, oldest first.
pub fn lines() -> Vec<String> {
    RECENT.lock().iter().cloned().collect()
}

/// Appends to the recent lines. Each write must be one whole line.
pub(super) struct Writer;

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES)]);
        let mut recent = RECENT.lock();
        if recent.len() == LINES {
            recent.pop_front();
        }
        recent.push_back(text.trim_end().to_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
