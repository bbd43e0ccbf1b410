//! Members at work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result, anyhow};

use super::lab::{Node, until};

/// A member that writes records until it is refused or told to stop.
pub(super) struct Writer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(Node, Option<initiator::Error>)>,
}

impl Writer {
    /// Starts one that writes into its area. Its first record is acknowledged when this returns.
    pub(super) fn start(mut node: Node, area: u64) -> Result<Self> {
        let first = node.write(area);
        first.with_context(|| format!("the first record of {}", node.name))?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            while !stopped.load(SeqCst) {
                if let Err(error) = node.write(area) {
                    return (node, Some(error));
                }
            }
            (node, None)
        });
        Ok(Self { stop, thread })
    }

    /// Waits until it has met an error.
    pub(super) fn wait_until_refused(&self) -> Result<()> {
        until("a writer to be refused", || Ok(self.thread.is_finished()))
    }

    /// Stops it; gives the error that it has met.
    pub(super) fn end(self) -> Result<(Node, Option<initiator::Error>)> {
        self.stop.store(true, SeqCst);
        self.thread.join().map_err(|_| anyhow!("a writer panicked"))
    }
}
