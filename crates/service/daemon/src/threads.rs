//! The three reactors that serve no connection. Decision 2 gives the reasons.
//!
//! | reactor | runs |
//! | --- | --- |
//! | control | what takes access away or decides a fence: grants, fence domains, and the updates of the logical units |
//! | background | the keeper, and every other operation on the pool |
//! | heartbeat | the marks on the devices, which renew the lease |
//!
//! **The keeper and all operations that change devices, copies, snapshots or jobs share the background reactor.** Their code
//! relies on that: nothing of the other runs between two of its awaits. The control reactor may change only grants and documents
//! in the pool, which it does under the pool's lock.

use std::sync::Arc;
use std::time::Duration;

use disks::disk::Disk;
use reactor::{Config, Handle, Runtime, StartError};
use volume_manager::Pool;

/// The addresses of the three reactors.
#[derive(Clone)]
pub struct Threads {
    /// Runs grants and fences. Nothing there may move data, or take longer in a larger pool.
    pub control: Handle,
    /// Runs the keeper and the other operations on the pool.
    pub background: Handle,
    /// Writes the marks on the devices. Nothing else may compute or block there.
    pub heartbeat: Handle,
}

impl Threads {
    /// Starts the reactors with the backend of `data`. They stop when their runtimes are dropped.
    pub fn start(data: &Config) -> Result<(Self, [Runtime; 3]), StartError> {
        // Each runtime has its own threads for blocking calls, so a busy one cannot use up those of another.
        let start = |name: &str| {
            Runtime::start(&Config {
                reactors: 1,
                name: name.to_owned(),
                spin: Duration::ZERO,
                ..data.clone()
            })
        };
        let runtimes = [
            start("background")?,
            start("heartbeat")?,
            start("control-reactor")?,
        ];
        let [background, heartbeat, control] = runtimes.each_ref().map(|it| it.pick().clone());
        let threads = Self {
            control,
            background,
            heartbeat,
        };
        Ok((threads, runtimes))
    }

    /// Writes the marks of `pool` until the reactors stop.
    pub fn start_heartbeat(&self, pool: &Arc<Pool<Disk>>) {
        let pool = Arc::clone(pool);
        let beating = move || async move { pool.show_life().await };
        drop(self.heartbeat.spawn(beating));
    }

    /// Runs the keeper of `pool` until the reactors stop.
    pub fn start_keeper(&self, pool: &Arc<Pool<Disk>>) {
        let pool = Arc::clone(pool);
        let keeping = move || async move { pool.keep().await };
        drop(self.background.spawn(keeping));
    }
}
