//! The three reactors that serve no connection. Decision 19 gives the reasons.
//!
//! | reactor | runs |
//! | --- | --- |
//! | control | what takes access away or decides a fence: grants, fence domains, and the updates of the logical units |
//! | background | the keeper, and every other operation on the pool |
//! | heartbeat | the serving marks on the devices, which renew the lease |
//!
//! **The keeper and all operations that change devices, copies, snapshots or jobs share the background reactor.** Their code
//! relies on that: between two awaits of one of them, none of the others runs. The control reactor may change only grants and
//! documents in the pool, which it does under the pool's lock.
//!
//! A write under a snapshot and a read of an unfilled clone wait for the background reactor. No guest's data passes the control
//! reactor.

use std::sync::Arc;
use std::time::Duration;

use api::failure::Failure;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use reactor::{Config, Handle, Runtime, StartError};
use volume_manager::Pool;
use volume_manager::pool::servers;

/// The handles of the three reactors.
#[derive(Clone)]
pub struct Threads {
    /// Runs grants and fences. To keep fences fast, no task on this reactor may copy guest data, or take longer in a larger pool.
    pub control: Handle,
    /// Runs the keeper and the other operations on the pool.
    pub background: Handle,
    /// Writes the serving marks on the devices. No other work may run on this reactor, because it could delay the heartbeat.
    pub heartbeat: Handle,
}

impl Threads {
    /// Starts the three reactors with the I/O backend of `data`, the configuration of the data reactors. They stop when their
    /// runtimes are dropped.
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

    /// Runs an operation on the pool on the background reactor, beside the keeper.
    pub fn run<M, F>(&self, make: M) -> Result<F::Output, Failure>
    where
        M: FnOnce() -> F + Send + 'static,
        F: Future + 'static,
        F::Output: Send + 'static,
    {
        on_reactor(&self.background, make)
    }

    /// Runs a step of a grant or a fence, or anything that uses the domains or the logical units, on the control reactor.
    pub fn on_control<M, F>(&self, make: M) -> Result<F::Output, Failure>
    where
        M: FnOnce() -> F + Send + 'static,
        F: Future + 'static,
        F::Output: Send + 'static,
    {
        on_reactor(&self.control, make)
    }

    /// Writes the serving marks of `pool`, which renew the lease, until the reactors stop.
    pub fn start_heartbeat(&self, pool: &Arc<Pool<Disk>>) {
        let pool = Arc::clone(pool);
        let beating = move || async move { servers::run_heartbeat(&pool).await };
        drop(self.heartbeat.spawn(beating));
    }

    /// Runs the keeper of `pool` until the reactors stop.
    pub fn start_keeper(&self, pool: &Arc<Pool<Disk>>) {
        let pool = Arc::clone(pool);
        let keeping = move || async move { upkeep::keep(&pool).await };
        drop(self.background.spawn(keeping));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use reactor::{FileDevice, OpenOptions};
    use volume_manager::pool::keeper::{PoolEvent, PoolEvents};
    use volume_manager::{CreateVolume, DeviceSource};

    use super::*;

    /// A pool of two files.
    fn pool(state: &std::path::Path, threads: &Threads) -> Arc<Pool<Disk>> {
        let sources = ["d0", "d1"].map(|name| {
            let path = state.join(name);
            std::fs::File::create(&path)
                .unwrap()
                .set_len(256 << 20)
                .unwrap();
            let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
            let device = Arc::new(Disk::file(device, |_| ()));
            let path = path.display().to_string();
            (name, DeviceSource { path, device })
        });
        let server = crate::identity::server(state).unwrap();
        let opened = threads.background.spawn(move || async move {
            let opening = Pool::open_knowing(
                Vec::new(),
                server,
                None,
                Default::default(),
                reactor::clock(),
            );
            let pool = opening.await.unwrap();
            for (name, source) in sources {
                volume_manager::pool::devices::add(&pool, name, source)
                    .await
                    .unwrap();
            }
            Arc::new(pool)
        });
        opened.wait().unwrap()
    }

    /// Blocks the thread of a reactor until the result is dropped.
    fn block(reactor: &Handle) -> Sender<()> {
        let ((release, released), (tell, told)) = (channel(), channel());
        drop(reactor.spawn(move || async move {
            tell.send(()).unwrap();
            released.recv().unwrap_err();
        }));
        told.recv().unwrap();
        release
    }

    #[test]
    fn the_lease_is_renewed_while_the_control_and_background_threads_are_blocked() {
        let state = tempfile::tempdir().unwrap();
        let (threads, _runtimes) = Threads::start(&Config::default()).unwrap();
        let pool = pool(state.path(), &threads);
        threads.start_keeper(&pool);
        let _blocked = [&threads.control, &threads.background].map(block);
        let (lease, since) = (volume_manager::pool::servers::lease(&pool), reactor::now());
        lease.limit(true);
        // The lease reaches `later` only if the heartbeat thread writes a serving mark after `since`.
        let later = since + Duration::from_secs(3);
        assert!(!lease.is_in_force(later));
        threads.start_heartbeat(&pool);
        futures_lite::future::block_on(lease.in_force(|| later));
    }

    struct JobEndings(Sender<Option<String>>);

    impl PoolEvents for JobEndings {
        fn record(&self, event: PoolEvent) {
            if matches!(event, PoolEvent::JobDone { .. }) {
                let thread = std::thread::current().name().map(str::to_owned);
                self.0.send(thread).unwrap();
            }
        }
    }

    #[test]
    fn a_job_runs_on_the_background_thread_while_the_control_thread_is_blocked() {
        let state = tempfile::tempdir().unwrap();
        let (threads, _runtimes) = Threads::start(&Config::default()).unwrap();
        let (pool, (tell, told)) = (pool(state.path(), &threads), channel());
        pool.set_events(JobEndings(tell));
        threads.start_keeper(&pool);
        let _blocked = block(&threads.control);
        let started = threads.background.spawn(move || async move {
            let request = CreateVolume {
                name: "v".to_owned(),
                size_bytes: 4 << 20,
                ..CreateVolume::default()
            };
            pool.volume_create(request).await.unwrap();
            volume_manager::pool::jobs::add_mirror(&pool, "v", &[], None)
                .await
                .unwrap();
        });
        started.wait().unwrap();
        assert_eq!(told.recv().unwrap().as_deref(), Some("background-0"));
    }
}
