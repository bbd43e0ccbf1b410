//! The lock that blocks all other changes while a server imports, exports or joins a pool.

use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};
use std::time::{Duration, Instant};

use api::failure::{Code, Failure};

/// How long an import, an export or a join waits for other changes to end.
const ALONE_PATIENCE: Duration = Duration::from_secs(3);

/// The lock. It guards no data, and only keeps changes of the whole pool apart from other changes.
#[derive(Default)]
pub struct PoolLock(RwLock<()>);

impl PoolLock {
    /// Takes the lock for a change of a volume or a device. Fails at once while the pool is being imported, exported or joined.
    pub fn shared(&self) -> Result<RwLockReadGuard<'_, ()>, Failure> {
        match self.0.try_read() {
            Ok(guard) => Ok(guard),
            Err(TryLockError::Poisoned(poisoned)) => Ok(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => {
                Err(Failure::refused("the pool is being imported or exported")
                    .with_code(Code::TryAgain)
                    .advise("try again when that is done"))
            }
        }
    }

    /// Takes the lock for a change of the whole pool. It polls instead of queueing, so that its wait does not block other
    /// changes. It fails after 3 s.
    pub fn alone(&self) -> Result<RwLockWriteGuard<'_, ()>, Failure> {
        let deadline = Instant::now() + ALONE_PATIENCE;
        loop {
            match self.0.try_write() {
                Ok(guard) => return Ok(guard),
                Err(TryLockError::Poisoned(poisoned)) => return Ok(poisoned.into_inner()),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(10));
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(Failure::refused("other changes are in progress")
                        .with_code(Code::TryAgain)
                        .advise("wait until they are done, then try again"));
                }
            }
        }
    }
}
