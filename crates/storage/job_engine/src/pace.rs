//! How fast the copier goes: at the operator's rate, or as fast as the disks allow while no client uses them, whatever its
//! volume, and a part of that while one does.
//!
//! While clients are active one short chunk is in flight at a time, and after each the copier rests for a multiple of the
//! time that the chunk took: a client's operation meets at most one chunk, and most meet none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use event_listener::Event;
use futures_lite::future::or;
use parking_lot::Mutex;

use block::Clock;

/// Chunk and chunks in flight while no client is active.
const IDLE_CHUNK_BYTES: u64 = 512 * 1024;
const IDLE_DEPTH: u32 = 8;
/// Chunk while clients are active.
const BUSY_CHUNK_BYTES: u64 = 128 * 1024;
/// A rest is this many times what the chunk before it took.
const REST: u32 = 3;
const LONGEST_REST: Duration = Duration::from_millis(500);
/// Clients count as active for so long after an operation of theirs.
const QUIET: Duration = Duration::from_millis(300);
/// The rate may be exceeded for as long as this makes up for.
const BURST: Duration = Duration::from_millis(100);

/// Tells a copier how fast it may go.
pub trait Pace {
    /// Held while a chunk is copied.
    type Permit;

    /// Waits until `bytes` may be copied; `None` to stop.
    fn permit(&self, bytes: u64) -> impl Future<Output = Option<Self::Permit>>;

    /// So many bytes more of a region are done.
    fn done(&self, _region: u32, _bytes: u64) {}

    /// Bytes of a chunk, 4 KiB to 1 MiB.
    fn chunk_bytes(&self) -> u64 {
        1 << 20
    }
}

/// What clients do with a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientLoad {
    /// Operations begun since the volume was opened.
    pub operations: u64,
    /// Operations in flight.
    pub in_flight: u64,
}

/// Bytes per second that one copy keeps to, or several together.
pub struct Limit {
    bytes_per_second: u64,
    /// When the next chunk is allowed.
    next_at: Mutex<Duration>,
}

impl Limit {
    /// A rate, from now on.
    pub fn new(bytes_per_second: u64) -> Arc<Limit> {
        Arc::new(Limit {
            bytes_per_second: bytes_per_second.max(1),
            next_at: Mutex::default(),
        })
    }

    /// Takes `bytes`, or says how long to wait.
    fn take(&self, bytes: u64, now: Duration) -> Result<(), Duration> {
        let mut next_at = self.next_at.lock();
        if now < *next_at {
            return Err(next_at.saturating_sub(now));
        }
        let cost = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(cost).unwrap_or(u64::MAX));
        *next_at = (*next_at)
            .max(now.saturating_sub(BURST))
            .saturating_add(cost);
        Ok(())
    }
}

#[derive(Default)]
struct State {
    limit: Option<Arc<Limit>>,
    stopped: bool,
    in_flight: u32,
    /// When something was done last.
    done_at: Duration,
    /// Bytes that are done of regions that are not, or not known to be.
    ahead: BTreeMap<u32, u64>,
    rest_until: Duration,
    operations: u64,
    client_seen: Option<Duration>,
}

impl State {
    fn observe(&mut self, now: Duration, load: ClientLoad) {
        if load.operations != self.operations || load.in_flight > 0 {
            self.operations = load.operations;
            self.client_seen = Some(now);
        }
    }

    /// Clients are active and no operator has set a rate.
    fn yields(&self, now: Duration) -> bool {
        self.limit.is_none()
            && self
                .client_seen
                .is_some_and(|seen| now.saturating_sub(seen) < QUIET)
    }
}

/// What a chunk has to wait for.
enum Turn {
    Now,
    Stopped,
    After(Duration),
    Others,
}

/// Gives permits to copy, for one volume.
pub struct Pacer {
    clock: Clock,
    load: Box<dyn Fn() -> ClientLoad + Send + Sync>,
    state: Mutex<State>,
    changed: Event,
}

/// A chunk may be in flight; dropped when it is not any more.
pub struct Permit {
    pacer: Arc<Pacer>,
    began: Duration,
}

impl Pacer {
    /// `load` tells what clients do on the disks of the job.
    pub fn new(clock: Clock, load: Box<dyn Fn() -> ClientLoad + Send + Sync>) -> Self {
        let operations = load().operations;
        let done_at = clock.now();
        Pacer {
            clock,
            load,
            state: Mutex::new(State {
                operations,
                done_at,
                ..State::default()
            }),
            changed: Event::new(),
        }
    }

    /// The rate to keep to; `None`: as clients allow.
    pub fn set_limit(&self, limit: Option<Arc<Limit>>) {
        self.state.lock().limit = limit;
        self.changed.notify(usize::MAX);
    }

    /// Something was done that counts as getting on.
    pub fn gets_on(&self) {
        self.state.lock().done_at = self.clock.now();
    }

    /// Whether it has not got on for `long`, be it that something hangs or that its rate is very low: then it is no load.
    pub fn is_stuck(&self, now: Duration, long: Duration) -> bool {
        now.saturating_sub(self.state.lock().done_at) >= long
    }

    /// A region has come to its end, whatever that is: it is known elsewhere how much of it is left.
    pub fn forget(&self, region: u32) {
        self.state.lock().ahead.remove(&region);
    }

    /// Bytes that are done of regions that count as not done yet, by region.
    pub fn ahead(&self) -> BTreeMap<u32, u64> {
        self.state.lock().ahead.clone()
    }

    /// From now on there are no permits.
    pub fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify(usize::MAX);
    }

    /// Whether [`Pacer::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.state.lock().stopped
    }

    /// Bytes that the next chunk should have; a power of two.
    fn next_chunk_bytes(&self) -> u64 {
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.observe(now, (self.load)());
        match state.limit.as_ref().map(|limit| limit.bytes_per_second) {
            None if state.yields(now) => BUSY_CHUNK_BYTES,
            Some(rate) if rate < 4 * IDLE_CHUNK_BYTES => BUSY_CHUNK_BYTES,
            _ => IDLE_CHUNK_BYTES,
        }
    }

    fn turn(&self, bytes: u64) -> Turn {
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.observe(now, (self.load)());
        if state.stopped {
            return Turn::Stopped;
        }
        let yields = state.yields(now);
        if state.in_flight >= if yields { 1 } else { IDLE_DEPTH } {
            return Turn::Others;
        }
        if yields && now < state.rest_until {
            return Turn::After(state.rest_until.saturating_sub(now));
        }
        if let Some(Err(wait)) = state.limit.as_ref().map(|limit| limit.take(bytes, now)) {
            return Turn::After(wait);
        }
        state.in_flight += 1;
        Turn::Now
    }

    /// Waits until a chunk of `bytes` may be copied; `None` after [`Pacer::stop`].
    async fn next_permit(self: &Arc<Self>, bytes: u64) -> Option<Permit> {
        loop {
            let changed = self.changed.listen();
            match self.turn(bytes) {
                Turn::Now => {
                    return Some(Permit {
                        pacer: self.clone(),
                        began: self.clock.now(),
                    });
                }
                Turn::Stopped => return None,
                Turn::Others => changed.await,
                Turn::After(wait) => or(self.clock.sleep(wait), changed).await,
            }
        }
    }
}

impl Pace for Arc<Pacer> {
    type Permit = Permit;

    async fn permit(&self, bytes: u64) -> Option<Permit> {
        self.next_permit(bytes).await
    }

    fn done(&self, region: u32, bytes: u64) {
        self.gets_on();
        if bytes > 0 {
            *self.state.lock().ahead.entry(region).or_default() += bytes;
        }
    }

    fn chunk_bytes(&self) -> u64 {
        self.next_chunk_bytes()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let now = self.pacer.clock.now();
        let took = now.saturating_sub(self.began);
        let mut state = self.pacer.state.lock();
        state.in_flight -= 1;
        state.rest_until = now.saturating_add((took * REST).min(LONGEST_REST));
        drop(state);
        self.pacer.changed.notify(usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use block::simulation::SimWorld;

    /// Chunks of `chunk` that `pacer` lets through in `seconds`, each taking `took`.
    async fn copied(pacer: &Arc<Pacer>, clock: &Clock, seconds: u64, took: Duration) -> u64 {
        let end = clock.now() + Duration::from_secs(seconds);
        let mut bytes = 0;
        while clock.now() < end {
            let chunk = pacer.chunk_bytes();
            let permit = pacer.permit(chunk).await.unwrap();
            clock.sleep(took).await;
            drop(permit);
            bytes += chunk;
        }
        bytes
    }

    #[test]
    fn a_rate_is_kept() {
        let world = SimWorld::seeded(1);
        let clock = world.clock();
        world.run(async {
            let pacer = Arc::new(Pacer::new(clock.clone(), Box::new(ClientLoad::default)));
            for rate in [300_000, 1 << 20, 50 << 20] {
                pacer.set_limit(Some(Limit::new(rate)));
                let bytes = copied(&pacer, &clock, 20, Duration::from_micros(100)).await;
                let expected = rate * 20;
                assert!(
                    bytes > expected * 9 / 10 && bytes < expected * 11 / 10 + (1 << 20),
                    "{bytes} {expected}"
                );
            }
        });
    }

    #[test]
    fn several_keep_to_one_rate_and_a_new_one_counts_at_once() {
        let world = SimWorld::seeded(4);
        let clock = world.clock();
        world.run(async {
            let rate = 10 << 20;
            let limit = Limit::new(rate);
            let mut copies = Vec::new();
            for _ in 0..4 {
                let pacer = Pacer::new(clock.clone(), Box::new(ClientLoad::default));
                pacer.set_limit(Some(limit.clone()));
                let clock = clock.clone();
                copies.push(block::simulation::spawn(async move {
                    copied(&Arc::new(pacer), &clock, 10, Duration::from_micros(100)).await
                }));
            }
            let mut all = 0;
            for copy in copies {
                all += copy.await;
            }
            assert!(all > rate * 9 && all < rate * 11 + (4 << 20), "{all}");

            let pacer = Arc::new(Pacer::new(clock.clone(), Box::new(ClientLoad::default)));
            pacer.set_limit(Some(Limit::new(200)));
            drop(pacer.permit(BUSY_CHUNK_BYTES).await);
            let mut next = Box::pin(pacer.permit(BUSY_CHUNK_BYTES));
            assert!(futures_lite::future::poll_once(&mut next).await.is_none());
            pacer.set_limit(Some(Limit::new(200 << 20)));
            let before = clock.now();
            assert!(next.await.is_some());
            assert!(clock.now() - before < Duration::from_secs(1));
        });
    }

    #[test]
    fn it_rests_while_clients_are_active_and_goes_on_after_them() {
        let world = SimWorld::seeded(2);
        let clock = world.clock();
        world.run(async {
            let operations = Arc::new(AtomicU64::new(0));
            let seen = operations.clone();
            let load = move || ClientLoad {
                operations: seen.load(Ordering::SeqCst),
                in_flight: 0,
            };
            let pacer = Arc::new(Pacer::new(clock.clone(), Box::new(load)));
            let took = Duration::from_millis(1);
            let idle = copied(&pacer, &clock, 2, took).await;
            assert_eq!(pacer.chunk_bytes(), IDLE_CHUNK_BYTES);
            let its_clock = clock.clone();
            let client = block::simulation::spawn({
                let operations = operations.clone();
                async move {
                    for _ in 0..40 {
                        operations.fetch_add(1, Ordering::SeqCst);
                        its_clock.sleep(Duration::from_millis(50)).await;
                    }
                }
            });
            let busy = copied(&pacer, &clock, 2, took).await;
            client.await;
            // A quarter of the time, chunks of a quarter.
            assert!(busy < idle / 10 && busy > idle / 30, "{busy} {idle}");
            clock.sleep(QUIET).await;
            let again = copied(&pacer, &clock, 2, took).await;
            assert!(again > idle * 8 / 10, "{again} {idle}");
            pacer.stop();
            assert!(pacer.permit(1).await.is_none());
        });
    }

    #[test]
    fn so_many_chunks_are_in_flight_and_no_more() {
        let world = SimWorld::seeded(3);
        let clock = world.clock();
        world.run(async {
            let pacer = Arc::new(Pacer::new(clock, Box::new(ClientLoad::default)));
            let mut held = Vec::new();
            for _ in 0..IDLE_DEPTH {
                held.push(pacer.permit(1).await.unwrap());
            }
            let mut next = Box::pin(pacer.permit(1));
            assert!(
                futures_lite::future::poll_once(&mut next).await.is_none(),
                "one too many"
            );
            held.pop();
            assert!(next.await.is_some());
        });
    }
}
