//! What all logical units of a target share.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::runtime::{Arbiter, EventSink, HostNotices, Runtime};

/// What the target is called and how it behaves.
#[derive(Clone, Debug)]
pub struct TargetConfig {
    /// iSCSI name of the target.
    pub name: String,
    /// Relative target port identifiers at first, which are also the target port group identifiers, 1 to 65535, each once.
    pub ports: Vec<u16>,
    /// Limit of the rate of SANITIZE, so that it leaves the devices to others; `None` for as fast as they go.
    pub sanitize_bytes_per_second: Option<NonZeroU64>,
}

/// The space that the pool has for a group of thin volumes, as their guests learn it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolSpace {
    /// How much more the volumes can write, counting one copy.
    pub free_bytes: u64,
    /// Whether the threshold is reached at which the pool warns.
    pub is_low: bool,
}

/// What all logical units of a target share.
pub(crate) struct Shared {
    pub(crate) config: TargetConfig,
    /// Relative target port identifiers.
    pub(crate) ports: ArcSwap<Vec<u16>>,
    /// Those of them whose commands a standby forwards.
    pub(crate) forwarded_ports: ArcSwap<BTreeSet<u16>>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) events: Arc<dyn EventSink>,
    pub(crate) hosts: OnceLock<Arc<dyn HostNotices>>,
    pub(crate) arbiter: OnceLock<Box<dyn Arbiter>>,
    /// See [`Target::take_failed`](crate::Target::take_failed).
    pub(crate) failed: Mutex<BTreeSet<u16>>,
    /// See [`Target::watch_units`](crate::Target::watch_units).
    pub(crate) marks: Arc<Marks>,
    /// See [`Target::set_pool_space`](crate::Target::set_pool_space).
    pub(crate) pool_space: Mutex<BTreeMap<Uuid, PoolSpace>>,
    /// See [`Target::watch_shortages`](crate::Target::watch_shortages).
    pub(crate) is_full: OnceLock<Box<dyn Fn(Uuid) -> bool + Send + Sync>>,
    pub(crate) caches: crate::lost_writes::AllCaches,
    pub(crate) next_session_id: std::sync::atomic::AtomicU64,
}

/// The numbers of the logical units whose users or reservations have changed, for one reader. It need not visit all units.
#[derive(Clone, Debug, Default)]
pub struct ChangedUnits(Arc<Mutex<BTreeSet<u16>>>);

impl ChangedUnits {
    /// The numbers since the last call. Read their units afterwards: a change is then either seen, or reported again.
    pub fn take(&self) -> BTreeSet<u16> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// All readers of [`ChangedUnits`].
#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<Vec<ChangedUnits>>);

impl Marks {
    pub(crate) fn watch(&self) -> ChangedUnits {
        let reader = ChangedUnits::default();
        self.0.lock().push(reader.clone());
        reader
    }

    pub(crate) fn mark(&self, number: u16) {
        for reader in self.0.lock().iter() {
            reader.0.lock().insert(number);
        }
    }
}
