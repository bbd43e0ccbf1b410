//! How long initiators are told to wait for an outage that may end by itself.
//!
//! Linux and Windows retry after LOGICAL UNIT IS IN PROCESS OF BECOMING READY, and give up at once after MANUAL INTERVENTION
//! REQUIRED. Reading the keys again or reopening a device takes seconds. An outage longer than [`PATIENCE`] needs an operator.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use scsi::Sense;
use scsi::sense::AdditionalSense;

use crate::runtime::Runtime;

/// This is enough to find, open and repair a device. It is less than the three minutes for which Linux retries a command.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Times an outage of the logical unit.
#[derive(Default)]
pub(crate) struct Patience {
    lasts: AtomicBool,
    /// Set when the outage has lasted too long. Each outage has its own flag.
    exhausted: Mutex<Arc<AtomicBool>>,
}

impl Patience {
    /// Starts timing an outage, unless one is running.
    pub(crate) fn begin(&self, runtime: &Arc<dyn Runtime>) {
        let mut current = self.exhausted.lock();
        if self.lasts.swap(true, SeqCst) {
            return;
        }
        let exhausted = Arc::new(AtomicBool::new(false));
        *current = exhausted.clone();
        let end = runtime.sleep(PATIENCE);
        runtime.spawn(Box::pin(async move {
            end.await;
            exhausted.store(true, SeqCst);
        }));
    }

    /// Ends the outage. This is cheap if there is none.
    pub(crate) fn end(&self) {
        if self.lasts.load(SeqCst) {
            let _current = self.exhausted.lock();
            self.lasts.store(false, SeqCst);
        }
    }

    /// What to tell initiators while it lasts.
    pub(crate) fn sense(&self) -> Sense {
        let additional = match self.exhausted.lock().load(SeqCst) {
            true => AdditionalSense::MANUAL_INTERVENTION_REQUIRED,
            false => AdditionalSense::BECOMING_READY,
        };
        Sense::not_ready(additional)
    }
}
