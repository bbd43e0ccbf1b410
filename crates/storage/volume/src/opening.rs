//! A volume that is listed before it is open.
//!
//! After a failover, the pool lists all volumes at once, and opens them in the background. An unopened volume has a fault, so
//! code that does not know of this state leaves it alone. Whoever needs the volume asks for it, and the pool opens it next.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use block::{BlockDevice, Clock};
use event_listener::{Event, EventListener, listener};
use parking_lot::Mutex;
use pool_config::{VolumeKey, VolumeRecord};
use private_region::PrivateRegion;

use crate::translate::Map;
use crate::{Layout, Volume};

/// The fault of an unopened volume.
pub(crate) const UNOPENED: &str = "it is still being opened";

/// The unopened volumes that somebody waits for, in the order of the requests.
#[derive(Default)]
pub struct Wanted {
    keys: Mutex<VecDeque<VolumeKey>>,
    added: Event,
}

impl Wanted {
    /// Removes the oldest request.
    pub fn take(&self) -> Option<VolumeKey> {
        self.keys.lock().pop_front()
    }

    /// Resolves at the next request.
    pub fn listen(&self) -> EventListener {
        self.added.listen()
    }
}

/// The part of a volume that says whether it is open.
#[derive(Default)]
pub(crate) struct Opening {
    is_pending: AtomicBool,
    /// Where the volume is asked for. The first request takes it.
    wanted: Mutex<Option<Arc<Wanted>>>,
    ended: Event,
}

impl<D> Volume<D> {
    /// Whether its opening has not ended yet.
    #[inline]
    pub fn is_unopened(&self) -> bool {
        self.opening.is_pending.load(SeqCst)
    }

    /// Has an unopened volume opened before the others.
    pub fn ask_to_open(&self) {
        if let Some(wanted) = self.opening.wanted.lock().take() {
            wanted.keys.lock().push_back(self.key);
            wanted.added.notify(usize::MAX);
        }
    }

    /// Waits until its opening has ended. It may have a fault then.
    pub async fn opening_ended(&self) {
        while self.is_unopened() {
            listener!(self.opening.ended => ended);
            if self.is_unopened() {
                ended.await;
            }
        }
    }

    /// Ends its opening. It is served from now on, unless it has a fault.
    pub fn end_opening(&self) {
        self.opening.wanted.lock().take();
        self.opening.is_pending.store(false, SeqCst);
        self.opening.ended.notify(usize::MAX);
        self.mark_changed();
    }
}

impl<D: BlockDevice> Volume<D> {
    /// A volume of which nothing has been read yet. Requests for it go to `wanted`.
    pub fn unopened(
        record: VolumeRecord,
        map: Arc<Map>,
        wanted: &Arc<Wanted>,
        clock: Clock,
    ) -> Volume<D> {
        let mut volume = Volume::faulted(record, map, UNOPENED.into(), clock);
        volume.opening = Opening {
            is_pending: AtomicBool::new(true),
            wanted: Mutex::new(Some(wanted.clone())),
            ended: Event::new(),
        };
        volume
    }

    /// Gives an unopened volume its copies and its keys, so that its opener can replay intents and detach copies. For all others
    /// it has a fault until [`Volume::end_opening`].
    pub fn open(&self, layout: Layout<D>, keys: PrivateRegion<D>) {
        debug_assert!(self.is_unopened());
        self.private_region
            .get_or_init(|| keys.with_change_mark(self.mirror().change_mark()));
        self.mirror().open(layout);
    }
}
