//! A logical unit whose volume is [not open yet](volume_manager::volume::opening).
//!
//! It is listed, and has its grants and its policy. Its keys count as unreadable, so the gate admits nothing that depends on
//! them. Commands wait before the gate until the keys are read and the fences are applied to them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use block::BlockDevice;
use event_listener::{Event, listener};

use super::LogicalUnit;

/// Whether commands have to wait for the opening.
pub(super) struct Opening {
    is_pending: AtomicBool,
    ended: Event,
}

impl Opening {
    pub(super) fn new(is_pending: bool) -> Self {
        Opening {
            is_pending: AtomicBool::new(is_pending),
            ended: Event::new(),
        }
    }
}

impl<D: BlockDevice> LogicalUnit<D> {
    /// Whether its volume or its keys are still being opened.
    #[inline]
    pub fn is_unopened(&self) -> bool {
        self.opening.is_pending.load(SeqCst)
    }

    /// Has the volume opened before others, and waits until the unit is ready or has failed.
    pub async fn open_first(&self) {
        self.volume.ask_to_open();
        self.opening_ended().await;
    }

    /// Waits until the unit is ready or has failed.
    pub async fn opening_ended(&self) {
        while self.is_unopened() {
            listener!(self.opening.ended => ended);
            if self.is_unopened() {
                ended.await;
            }
        }
    }

    /// Waits for the volume, reads its keys, and lets the waiting commands continue.
    pub(crate) async fn finish_opening(self: Arc<Self>) {
        self.volume.opening_ended().await;
        let change = self.changing().await;
        if !self.is_removed() {
            match Self::load(&self.volume).await {
                Ok((state, medium)) => {
                    self.restore_write_cache_off(medium.write_cache_off);
                    self.refresh_deallocation();
                    self.serve_keys(&change, state).await;
                }
                Err(reason) => {
                    tracing::error!(volume = self.volume.record().name, reason, "not served");
                    self.condition.fail(reason, &self.shared.runtime);
                }
            }
        }
        self.opening.is_pending.store(false, SeqCst);
        self.opening.ended.notify(usize::MAX);
    }
}
