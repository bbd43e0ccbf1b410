//! The sign of life: who serves the pool says so on its devices, and who opens one looks first.
//!
//! **Opening.** (1) A [mark](pool_device::mark) that says *serving* is watched: when it changes, somebody serves, and the opening
//! is refused. One that this very daemon left when it was killed is not watched. (2) The own mark is written, before anything
//! else is. (3) Who was not the last to serve waits for longer than a mark is left alone and looks whether his stands: of several
//! that come at the same moment one goes on at most.
//!
//! **Serving.** Every second, on each device by itself, without any lock of the pool: a commit that waits must not look like a
//! dead machine, nor a device that hangs hold up the sign on the others. Nothing is written to a device that failed, hangs or
//! has operations that were given up. Before each mark the device is [verified](Device::verify), so that none is written to a
//! disk that has taken its place. The [counters](pool_device::counter) advance at the same pace, in tasks of their own: they may
//! wait for a flush.
//!
//! **Heads** share the devices, and another one goes on when this one has died: see [`heads`](super::heads). For them the mark
//! is no lock; a device is [taken](BlockDevice::take) before it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_lite::future::{or, zip};
use uuid::Uuid;

use super::heads::{Head, Unreserved};
use crate::pool::PoolError;
use crate::pool::parts::Servers;
use crate::standby;
use block::join::{boxed, join_all};
use block::{BlockDevice, Clock, IO_ALIGNMENT_BYTES, aligned_buffer};
use job_engine::Tasks;
use pool_device::device::Device;
use pool_device::lease::Lease;
use pool_device::mark::{MARK_BYTES, MARK_OFFSET_BYTES, Mark, Server, is_marked};
use pool_device::notice::{NOTICE_OFFSET_BYTES, Notice};

/// Between two writings of a mark.
const RENEW_EVERY: Duration = Duration::from_secs(1);
/// The same of a head: a [lease](pool_device::lease) outlives three that are late.
const HEAD_RENEWS_EVERY: Duration = Duration::from_millis(500);
/// A mark stands still when it was read so many times, this far apart, and never changed.
const LOOKS: u32 = 6;
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// What is answered later says nothing: where reads wait, so do the writes of who serves.
const PROMPT: Duration = Duration::from_millis(500);
/// How long a device may take to show its mark.
const SILENT: Duration = Duration::from_secs(5);
/// Looks after which it cannot be told whether a device that answers too late is served.
const MOST_LOOKS: u32 = 60;
/// How often the first mark is written to a slow device before the opening is refused.
const MOST_WRITES: u32 = 10;
/// How long a new mark is left alone before it counts.
const STANDS: Duration = Duration::from_millis(1500);
/// How long a device may take for a mark that somebody waits for.
const PATIENCE: Duration = Duration::from_secs(2);

/// A task of [`Servers::show_life`], for one device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Mark(Uuid),
    Counter(Uuid),
}

/// What this process says on devices.
pub(in crate::pool) struct Life {
    /// `None`: it says nothing, since nobody else reaches its devices.
    me: Option<Server>,
    pub(super) clock: Clock,
    /// What it takes devices with; 0 when it is no head.
    pub(super) key: AtomicU64,
    /// Who is to serve next; 0 for whoever comes.
    pub(super) heir: AtomicU64,
    /// Marks of others that stood still when it was decided to take over from them.
    pub(super) still: Vec<Mark>,
    pub(super) unreserved: Unreserved,
    /// Written by who begins or ends to share the pool, read by who brings a device into it: so none is missed. It comes before
    /// all other locks.
    pub(in crate::pool) sharing: async_lock::RwLock<()>,
    /// A device that shows the mark of a later opening, by whomever: this one is over.
    pub(super) overtaken: parking_lot::Mutex<Option<String>>,
    pub(super) lease: Arc<Lease>,
    pub(super) opening: AtomicU64,
    pub(super) counter: AtomicU64,
    /// It does not serve any more.
    ended: AtomicBool,
    /// [`Servers::show_life`] has begun.
    shown: AtomicBool,
    /// What those who may serve next are told, with its number.
    pub(super) notice: parking_lot::Mutex<(u64, Vec<u8>)>,
    /// Whoever writes the mark of a device, with the number of the notice that it has.
    writing: parking_lot::Mutex<BTreeMap<Uuid, Arc<async_lock::Mutex<u64>>>>,
}

impl Life {
    pub(in crate::pool) fn new(me: Option<Server>, head: Option<Head>, clock: Clock) -> Self {
        let Head { key, still, alone } = head.unwrap_or_default();
        let lease = Arc::<Lease>::default();
        lease.limit(key != 0);
        Life {
            me,
            clock,
            key: AtomicU64::new(key),
            heir: AtomicU64::new(0),
            still,
            unreserved: Unreserved::new(alone),
            sharing: async_lock::RwLock::default(),
            overtaken: parking_lot::Mutex::default(),
            lease,
            notice: parking_lot::Mutex::default(),
            opening: AtomicU64::new(1),
            counter: AtomicU64::new(0),
            ended: AtomicBool::new(false),
            shown: AtomicBool::new(false),
            writing: parking_lot::Mutex::default(),
        }
    }

    /// The pool is not given up after all, or there is a new one.
    pub(in crate::pool) fn go_on(&self) {
        self.ended.store(false, Ordering::SeqCst);
    }

    /// Whether this process still serves the pool, as far as it knows.
    pub(super) fn is_serving(&self) -> bool {
        !self.ended.load(Ordering::SeqCst) && self.overtaken.lock().is_none()
    }

    /// Whether [`Servers::show_life`] has begun.
    pub(super) fn is_shown(&self) -> bool {
        self.shown.load(Ordering::SeqCst)
    }

    /// Makes sure that nobody else serves a device that is offered to `pool`.
    ///
    /// # Errors
    /// [`PoolError::Served`], [`PoolError::MaybeServed`].
    pub(in crate::pool) async fn check<D: BlockDevice>(
        &self,
        pool: Option<Uuid>,
        device: &Arc<Device<D>>,
    ) -> Result<(), PoolError> {
        if self.me.is_none() {
            return Ok(());
        }
        if self.is_head() {
            // The other heads of the pool are kept from it when it is taken.
            let mark = mark_of(device).await;
            if mark.is_some_and(|mark| Some(mark.pool) == pool) {
                return Ok(());
            }
        }
        look_for_others(std::slice::from_ref(device), self.me.as_ref()).await?;
        Ok(())
    }

    fn writing(&self, device: Uuid) -> Arc<async_lock::Mutex<u64>> {
        self.writing.lock().entry(device).or_default().clone()
    }

    /// Between two writings of a mark.
    fn renew_every(&self) -> Duration {
        match self.key() {
            None => RENEW_EVERY,
            Some(_) => HEAD_RENEWS_EVERY,
        }
    }

    /// Writes the notice of a device that has an older one; the number of the one that it has then.
    async fn write_notice<D: BlockDevice>(&self, pool: Uuid, disk: &D, has: u64) -> u64 {
        let (number, text) = {
            let notice = self.notice.lock();
            if notice.0 == has {
                return has;
            }
            notice.clone()
        };
        let notice = Notice {
            pool,
            opening: self.opening.load(Ordering::SeqCst),
            number,
            text,
        };
        let Some(block) = notice.encode() else {
            return has;
        };
        match disk.write_through(NOTICE_OFFSET_BYTES, block).await {
            Ok(()) => number,
            Err(error) => {
                tracing::debug!(%error, "the notice cannot be written");
                has
            }
        }
    }

    /// Whether another head has opened the pool since. Where a device is taken, it says so by itself; elsewhere an operator may
    /// have called this machine dead that was not, and this ends it before its next sign of life.
    async fn is_overtaken<D: BlockDevice>(&self, pool: Uuid, device: &Device<D>, disk: &D) -> bool {
        if self.key().is_none() {
            return false;
        }
        let mark = standby::mark(disk).await.ok().flatten();
        let is_later = mark.is_some_and(|mark| {
            mark.pool == pool && mark.opening > self.opening.load(Ordering::SeqCst)
        });
        if is_later {
            *self.overtaken.lock() = Some(device.name().to_owned());
        }
        is_later
    }

    /// Writes the mark of a device that is well. One that cannot be written is no reason to stop serving.
    pub(super) async fn write<D: BlockDevice>(
        &self,
        pool: Uuid,
        device: &Device<D>,
        serving: bool,
    ) {
        let writing = self.writing(device.uuid());
        let mut notice = writing.lock().await;
        let Some(disk) = device.bare() else { return };
        if serving && self.ended.load(Ordering::SeqCst) || device.abandoned() > 0 {
            return;
        }
        let reading_since = self.clock.now();
        if serving {
            // Together: the lease of a head waits for both. A read that fails is no reason to stop serving.
            let (_, is_overtaken) =
                zip(device.verify(), self.is_overtaken(pool, device, &*disk)).await;
            if is_overtaken || !device.is_online() {
                return;
            }
        }
        let read_took = self.clock.now().saturating_sub(reading_since);
        let Some(me) = &self.me else {
            return;
        };
        if serving {
            *notice = self.write_notice(pool, &*disk, *notice).await;
        }
        let begun = self.clock.now();
        let mark = Mark {
            server: me.clone(),
            pool,
            opening: self.opening.load(Ordering::SeqCst),
            counter: self.counter.fetch_add(1, Ordering::SeqCst),
            serving,
            key: self.key.load(Ordering::SeqCst),
            heir: self.heir.load(Ordering::SeqCst),
            notice: *notice,
        };
        let mut block = aligned_buffer(IO_ALIGNMENT_BYTES);
        block[..MARK_BYTES].copy_from_slice(&mark.encode());
        let writing = disk.write_through(MARK_OFFSET_BYTES, block.freeze());
        match writing.await {
            Ok(()) if serving => {
                self.lease.signed(device.uuid(), begun);
                device.note_probe(read_took.max(self.clock.now().saturating_sub(begun)));
            }
            Ok(()) => {}
            Err(error) => {
                tracing::debug!(device = device.name(), %error, "the mark of the active server cannot be written");
            }
        }
    }

    /// Writes the marks of devices, and waits for those that answer in time.
    pub(super) async fn write_all<D: BlockDevice>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
        serving: bool,
    ) {
        join_all(devices.iter().map(|device| {
            boxed(async move {
                let writing = self.write(pool, device, serving);
                self.clock.at_most(PATIENCE, writing).await;
            })
        }))
        .await;
    }

    /// Takes devices, unless somebody else serves them; gives those that it has, of a head perhaps not all. See the
    /// [module](self).
    ///
    /// # Errors
    /// [`PoolError::Served`], [`PoolError::MaybeServed`]; the mark is as before, or says that nobody serves.
    pub(in crate::pool) async fn take<D: BlockDevice>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
    ) -> Result<BTreeSet<Uuid>, PoolError> {
        let all = || devices.iter().map(|device| device.uuid()).collect();
        let Some(me) = &self.me else {
            return Ok(all());
        };
        if let Some(key) = self.key() {
            self.ended.store(false, Ordering::SeqCst);
            return self.take_from_heads(pool, devices, me, key).await;
        }
        let found = look_for_others(devices, Some(me)).await?;
        let opening = found.iter().map(|mark| mark.opening).max();
        let opening = opening.unwrap_or_default().saturating_add(1);
        self.opening.store(opening, Ordering::SeqCst);
        self.ended.store(false, Ordering::SeqCst);
        let began = self.clock.now();
        self.write_all(pool, devices, true).await;
        let is_late = self.clock.now().saturating_sub(began) >= PATIENCE;
        let mine = |mark: &Mark| {
            let server = &mark.server;
            server.daemon == me.daemon && server.machine == me.machine
        };
        if !found.is_empty() && found.iter().all(mine) {
            return Ok(all());
        }
        if devices.is_empty() {
            return Ok(all());
        }
        let standing = self.confirm(pool, devices, me, &found, is_late).await;
        if standing.is_err() {
            self.give_up(pool, devices).await;
        }
        standing.map(|()| all())
    }

    /// Waits, then checks that no device shows another server. `found` has the marks that stood still before. A device that still
    /// shows one of them has no other server: it is slow to write, and gets the own mark again.
    ///
    /// A write that `is_late` may have replaced the mark of another server just before the check. So a second check follows, by
    /// which that server has renewed its mark.
    async fn confirm<D: BlockDevice>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
        me: &Server,
        found: &[Mark],
        mut is_late: bool,
    ) -> Result<(), PoolError> {
        let mut writes = 1;
        loop {
            self.clock.sleep(STANDS).await;
            let mut slow = None;
            for device in devices {
                match mark_of(device).await {
                    Some(mark) if !mark.serving || me.succeeds(&mark.server) => {}
                    Some(mark) if found.contains(&mark) => slow = Some(device),
                    Some(mark) => return Err(served(device, &mark)),
                    None => {}
                }
            }
            match slow {
                None if std::mem::take(&mut is_late) => continue,
                None => return Ok(()),
                Some(device) if writes == MOST_WRITES => return Err(maybe_served(device)),
                Some(_) => (writes, is_late) = (writes + 1, true),
            }
            self.write_all(pool, devices, true).await;
        }
    }

    /// Says on devices that nobody serves them any more.
    pub(in crate::pool) async fn give_up<D: BlockDevice>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
    ) {
        self.ended.store(true, Ordering::SeqCst);
        let Some(me) = &self.me else {
            return;
        };
        // Where somebody else has written his, it stays.
        let mut own = Vec::new();
        for device in devices.iter().filter(|device| device.is_online()) {
            let mark = mark_of(device).await;
            if mark.is_some_and(|mark| me.succeeds(&mark.server)) {
                own.push(device.clone());
            }
        }
        self.write_all(pool, &own, false).await;
    }

    /// Renews the marks of devices, for ever.
    async fn renew<D: BlockDevice>(&self, pool: Uuid, devices: &[Arc<Device<D>>]) {
        let mut tasks = Tasks::default();
        loop {
            for device in devices {
                tasks.start(device.uuid(), self.write(pool, device, true));
            }
            tasks.drive(self.clock.sleep(self.renew_every())).await;
        }
    }

    /// Does `work` and renews the marks of devices meanwhile.
    pub(in crate::pool) async fn during<D: BlockDevice, T>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
        work: impl Future<Output = T>,
    ) -> T {
        if self.me.is_none() {
            return work.await;
        }
        let renewing = async {
            self.renew(pool, devices).await;
            std::future::pending().await
        };
        or(work, renewing).await
    }
}

impl<D: BlockDevice> Servers<'_, D> {
    /// Says on the devices that this process serves them, for ever; see [`pool_device::mark`]. To be run from the opening of the
    /// pool to [`Servers::leave`].
    pub async fn show_life(self) {
        let mut tasks = Tasks::default();
        let mut next_round = Duration::ZERO;
        self.pool.life.shown.store(true, Ordering::SeqCst);
        loop {
            let changed = self.pool.inner.next_publication();
            // The heartbeat never waits for the lock. If that is held, this is done in a later round.
            if let Some(inner) = self.pool.inner.try_lock()
                && let Ok(config) = inner.config()
            {
                self.count_voters(&inner);
                self.pool
                    .recorded
                    .retain(|device| config.devices.contains_key(device));
            }
            let published = self.pool.inner.published();
            let Some(pool) = published.pool.filter(|_| !published.devices.is_empty()) else {
                tasks.drive(changed).await;
                continue;
            };
            self.pool.recorded.set_alone(!self.pool.life.is_head());
            let is_round = self.pool.clock.now() >= next_round;
            if is_round {
                next_round = self.pool.clock.now() + RENEW_EVERY;
            }
            for device in published.devices.values() {
                if !self.pool.keeper.hangs(device.uuid()) {
                    if is_round {
                        let device = device.clone();
                        tasks.start(Work::Counter(device.uuid()), async move {
                            self.count(&device, false).await;
                        });
                    }
                    let device = device.clone();
                    tasks.start(Work::Mark(device.uuid()), async move {
                        self.pool.life.write(pool, &device, true).await;
                    });
                }
            }
            tasks
                .drive(self.pool.clock.sleep(self.pool.life.renew_every()))
                .await;
        }
    }

    /// Says on the devices that nobody serves them any more: the last thing before a process ends.
    pub async fn leave(self) {
        let inner = self.pool.inner.lock().await;
        let Some(store) = &inner.config else {
            return;
        };
        let devices: Vec<_> = inner.devices.values().cloned().collect();
        self.pool
            .life
            .give_up(store.config().pool.uuid, &devices)
            .await;
    }
}

/// Reads the sector of a device's mark, past the caches of this machine. `None` when the device cannot show it.
async fn look<D: BlockDevice>(device: &Device<D>) -> Option<Vec<u8>> {
    let disk = device.bare()?;
    let reading = disk.read_fresh(MARK_OFFSET_BYTES, aligned_buffer(IO_ALIGNMENT_BYTES));
    let (result, buf) = device.clock().at_most(SILENT, reading).await?;
    result.ok()?;
    Some(buf[..MARK_BYTES].to_vec())
}

/// The mark of a device. `None` when there is none, or the device cannot show it.
pub(super) async fn mark_of<D: BlockDevice>(device: &Device<D>) -> Option<Mark> {
    Mark::decode(&look(device).await?)
}

/// Makes sure that nobody else serves any of the devices; gives the marks that are there.
///
/// # Errors
/// [`PoolError::Served`], [`PoolError::MaybeServed`].
pub(in crate::pool) async fn look_for_others<D: BlockDevice>(
    devices: &[Arc<Device<D>>],
    me: Option<&Server>,
) -> Result<Vec<Mark>, PoolError> {
    let looks = devices.iter().map(|device| boxed(watch(device, me)));
    let found = join_all(looks).await;
    found.into_iter().filter_map(Result::transpose).collect()
}

/// Watches the mark of a device, if there is one that may change. A device that cannot show it says nothing: the others of its
/// pool have marks too.
async fn watch<D: BlockDevice>(
    device: &Device<D>,
    me: Option<&Server>,
) -> Result<Option<Mark>, PoolError> {
    let Some(first) = look(device).await else {
        return Ok(None);
    };
    let mark = Mark::decode(&first);
    let ended = |mark: &Mark| !mark.serving || me.is_some_and(|me| me.succeeds(&mark.server));
    if !is_marked(&first) || mark.as_ref().is_some_and(ended) {
        return Ok(mark);
    }
    let mut still = 0;
    for _ in 0..MOST_LOOKS {
        device.clock().sleep(LOOK_EVERY).await;
        let began = device.clock().now();
        let Some(sector) = look(device).await else {
            continue;
        };
        let now = Mark::decode(&sector);
        if now.as_ref().is_some_and(|now| !now.serving) {
            return Ok(now);
        }
        if sector != first {
            // One that was being written may have been read in parts.
            let who = now.or(mark);
            return Err(who.map_or_else(|| maybe_served(device), |who| served(device, &who)));
        }
        still += u32::from(device.clock().now().saturating_sub(began) <= PROMPT);
        if still >= LOOKS {
            if let Some(mark) = &mark {
                let (machine, path) = (name_of(mark), device.path());
                tracing::warn!(
                    server = machine,
                    path,
                    "served the pool last and did not release it"
                );
            }
            return Ok(mark);
        }
    }
    Err(maybe_served(device))
}

fn maybe_served<D: BlockDevice>(device: &Device<D>) -> PoolError {
    PoolError::MaybeServed {
        path: device.path(),
    }
}

/// The name of a machine, from bytes that anybody may have written.
fn name_of(mark: &Mark) -> String {
    mark.server.machine.escape_debug().to_string()
}

pub(super) fn served<D: BlockDevice>(device: &Device<D>, mark: &Mark) -> PoolError {
    PoolError::Served {
        path: device.path(),
        machine: name_of(mark),
    }
}
