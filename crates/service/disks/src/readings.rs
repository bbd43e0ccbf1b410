//! Values that are read in the background, because reading one can block for as long as a disk hangs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Keeps the last value for each key. A *reading* is one call that produces a new value. Each reading runs on its own thread, and
/// each key has at most one reading at a time. So a reading that hangs delays no other key, and threads do not pile up behind it.
pub struct Readings<K, V>(Arc<Shared<K, V>>);

struct Shared<K, V> {
    slots: Mutex<BTreeMap<K, Slot<V>>>,
    ended: Condvar,
}

struct Slot<V> {
    last: Option<V>,
    /// When the latest reading began.
    begun: Instant,
    is_running: bool,
}

impl<K, V> Default for Readings<K, V> {
    fn default() -> Self {
        Self(Arc::new(Shared {
            slots: Mutex::new(BTreeMap::new()),
            ended: Condvar::new(),
        }))
    }
}

impl<K: Ord + Clone + Send + 'static, V: Clone + Send + 'static> Readings<K, V> {
    /// Starts a reading of `key` in the background, unless one is running. If the key has a value already, `is_due` decides from
    /// that value and its age whether to read again. `read` gets the previous value.
    pub fn refresh(
        &self,
        key: K,
        is_due: impl FnOnce(&V, Duration) -> bool,
        read: impl FnOnce(Option<V>) -> V + Send + 'static,
    ) {
        let mut slots = self.0.slots.lock();
        let slot = slots.entry(key.clone()).or_insert_with(|| Slot {
            last: None,
            begun: Instant::now(),
            is_running: false,
        });
        if slot.is_running
            || slot
                .last
                .as_ref()
                .is_some_and(|last| !is_due(last, slot.begun.elapsed()))
        {
            return;
        }
        let (shared, last) = (Arc::clone(&self.0), slot.last.clone());
        let started = std::thread::Builder::new()
            .name("disk-health".to_owned())
            .spawn(move || {
                let value = read(last);
                if let Some(slot) = shared.slots.lock().get_mut(&key) {
                    (slot.last, slot.is_running) = (Some(value), false);
                }
                shared.ended.notify_all();
            });
        match started {
            Ok(_) => (slot.begun, slot.is_running) = (Instant::now(), true),
            Err(error) => {
                tracing::warn!(%error, "a thread to read the health of a disk could not be started")
            }
        }
    }

    /// The last value.
    pub fn get(&self, key: &K) -> Option<V> {
        self.0.slots.lock().get(key)?.last.clone()
    }

    /// Waits until the reading of `key` has ended, or has run for `limit`. Returns false if it is still running.
    pub fn wait(&self, key: &K, limit: Duration) -> bool {
        let mut slots = self.0.slots.lock();
        while let Some(begun) = slots
            .get(key)
            .filter(|slot| slot.is_running)
            .map(|slot| slot.begun)
        {
            let left = limit.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return false;
            }
            self.0.ended.wait_for(&mut slots, left);
        }
        true
    }

    /// Forgets the keys that are not wanted, once their readings have ended.
    pub fn retain(&self, is_wanted: impl Fn(&K) -> bool) {
        self.0
            .slots
            .lock()
            .retain(|key, slot| slot.is_running || is_wanted(key));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_reading_that_hangs_is_not_repeated_and_delays_no_other() {
        let readings = Readings::<&str, u32>::default();
        let (release, hang) = mpsc::channel();
        readings.refresh("hung", |_, _| true, move |_| hang.recv().unwrap());
        readings.refresh("hung", |_, _| true, |_| 99);
        readings.refresh("well", |_, _| true, |_| 1);
        assert!(readings.wait(&"well", Duration::MAX));
        assert!(!readings.wait(&"hung", Duration::ZERO));
        assert_eq!(
            (readings.get(&"hung"), readings.get(&"well")),
            (None, Some(1))
        );

        readings.retain(|_| false);
        release.send(7).unwrap();
        assert!(readings.wait(&"hung", Duration::MAX));
        assert_eq!(
            (readings.get(&"hung"), readings.get(&"well")),
            (Some(7), None)
        );
        for (is_due, expected) in [(false, 7), (true, 8)] {
            readings.refresh("hung", |_, _| is_due, |last| last.unwrap() + 1);
            assert!(readings.wait(&"hung", Duration::MAX));
            assert_eq!(readings.get(&"hung"), Some(expected));
        }
    }
}
