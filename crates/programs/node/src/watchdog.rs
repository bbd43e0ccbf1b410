//! The watchdog. It starts when the member first has access, and is fed while that lasts. Only a clean stop disarms it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;

use crate::log;

/// A watchdog device (`Documentation/watchdog/watchdog-api.rst` of the kernel).
#[derive(Debug)]
pub struct Watchdog {
    path: PathBuf,
    open: Option<File>,
    /// It will not be fed again: this member has lost.
    given_up: bool,
}

impl Watchdog {
    /// A watchdog that has not started yet.
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            open: None,
            given_up: false,
        }
    }

    /// Feeds the watchdog. The first call starts it.
    ///
    /// # Errors
    /// The device cannot be opened. Nothing would then reset this guest, so the node must not continue.
    pub fn feed(&mut self) -> io::Result<()> {
        if self.given_up {
            return Ok(());
        }
        if self.open.is_none() {
            self.open = Some(OpenOptions::new().write(true).open(&self.path)?);
            log::notice(&format!("the watchdog {} is running", self.path.display()));
        }
        match &mut self.open {
            Some(file) => file.write_all(b"1"),
            None => Ok(()),
        }
    }

    /// Stops feeding the watchdog, so that it resets the guest. The file stays open.
    pub fn give_up(&mut self) {
        if self.open.is_some() && !self.given_up {
            log::error("the watchdog is no longer fed: it will reset this guest");
        }
        self.given_up = true;
    }

    /// Disarms the watchdog with the magic close, unless the member has lost.
    pub fn close(&mut self) {
        if self.given_up {
            return;
        }
        if let Some(mut file) = self.open.take()
            && let Err(error) = file.write_all(b"V")
        {
            log::error(&format!("the watchdog cannot be stopped: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clean_stop_disarms_the_watchdog() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = || std::fs::read_to_string(file.path()).unwrap();
        let mut watchdog = Watchdog::new(file.path().to_owned());
        assert_eq!(text(), "");
        watchdog.feed().unwrap();
        watchdog.feed().unwrap();
        watchdog.close();
        assert_eq!(text(), "11V");
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut watchdog = Watchdog::new(file.path().to_owned());
        watchdog.feed().unwrap();
        watchdog.give_up();
        watchdog.feed().unwrap();
        watchdog.close();
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "1");
    }
}
