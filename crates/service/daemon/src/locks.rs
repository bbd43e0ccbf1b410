//! The locks that order the work of commands. They guard no data.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::sync::{Arc, RwLockReadGuard, RwLockWriteGuard};

use api::failure::Failure;
use async_lock::MutexGuardArc;
use cluster::pool_lock::PoolLock;
use parking_lot::Mutex;

/// Serializes the changes of each volume. Different volumes do not wait for each other, so a volume whose device hangs does
/// not keep others from being fenced.
pub struct ChangeLocks {
    pool: Arc<PoolLock>,
    /// One lock for each volume name.
    volumes: Locks<String>,
}

/// A guard that holds the locks of some volumes. While it exists, the pool cannot be imported or exported.
pub struct Changing<'a> {
    _pool: RwLockReadGuard<'a, ()>,
    _volumes: Vec<MutexGuardArc<()>>,
}

impl ChangeLocks {
    /// `pool` is the lock of the whole pool, which the crate `cluster` also takes.
    pub fn new(pool: &Arc<PoolLock>) -> Self {
        Self {
            pool: Arc::clone(pool),
            volumes: Locks::default(),
        }
    }

    /// Takes the pool's lock in shared mode, to change a volume or device. Fails while the pool is being imported or exported.
    pub fn shared(&self) -> Result<RwLockReadGuard<'_, ()>, Failure> {
        self.pool.shared()
    }

    /// Takes the pool's lock exclusively, to change the pool as a whole.
    pub fn alone(&self) -> Result<RwLockWriteGuard<'_, ()>, Failure> {
        self.pool.alone()
    }

    /// Locks the volumes with these names against other commands, whether or not the volumes exist. This may wait for hours,
    /// because a command that grows a volume can hold its lock that long.
    pub fn change_volumes<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<Changing<'_>, Failure> {
        let pool = self.shared()?;
        // Lock each name once, and always in sorted order, so that two commands cannot deadlock.
        let names = BTreeSet::from_iter(names).into_iter();
        Ok(Changing {
            _pool: pool,
            _volumes: names
                .map(|name| self.volumes.take(name.to_owned()))
                .collect(),
        })
    }

    /// Whether no command is changing the volume `name`, or waiting to do so.
    pub fn is_idle(&self, name: &String) -> bool {
        self.volumes.is_idle(name)
    }
}

type Lock = Arc<async_lock::Mutex<()>>;

/// One lock for each key that is in use.
#[derive(Debug)]
pub struct Locks<K>(Mutex<HashMap<K, Lock>>);

impl<K> Default for Locks<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> Locks<K> {
    /// The lock of `key`. The key counts as busy while the result exists, whether it is locked or not.
    pub fn of(&self, key: K) -> Lock {
        let mut locks = self.0.lock();
        if locks.len() == locks.capacity() {
            // Drop the unused locks before the hash map has to grow.
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        }
        Arc::clone(locks.entry(key).or_default())
    }

    /// Takes the lock of `key`. Not to be called on a reactor.
    pub fn take(&self, key: K) -> MutexGuardArc<()> {
        self.of(key).lock_arc_blocking()
    }

    /// Whether nobody holds the lock of `key`, or waits for it.
    pub fn is_idle(&self, key: &K) -> bool {
        let locks = self.0.lock();
        locks
            .get(key)
            .is_none_or(|lock| Arc::strong_count(lock) == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_busy_while_its_lock_is_held_or_awaited() {
        let locks = Locks::default();
        assert!(locks.is_idle(&"v"));
        let taken = locks.take("v");
        let waiting = locks.of("v");
        assert!(!locks.is_idle(&"v") && locks.is_idle(&"w"));
        assert!(waiting.try_lock().is_none());
        drop(taken);
        assert!(!locks.is_idle(&"v"));
        drop(waiting);
        assert!(locks.is_idle(&"v"));
        let many = Locks::default();
        (0..1000).for_each(|key| drop(many.of(key)));
        assert!(many.0.lock().len() < 10);
    }
}
