//! The heartbeat. The active server keeps rewriting its mark on the devices, and every opening checks the marks first.
//!
//! **Opening.** First, a [mark](pool_device::mark) that says *serving* is watched. If it changes, another server is active, and
//! the opening is refused. A mark that this daemon left when it was killed is not watched. Second, the server writes its own
//! mark before anything else. Third, a server that was not the last to serve waits for longer than the heartbeat interval, and
//! checks that its mark is still there. So at most one of several simultaneous openings continues.
//!
//! **Serving.** The mark is written every second, on each device separately and without any lock of the pool. A waiting commit
//! must not look like a dead server, and a hung device must not delay the heartbeat on the others. Nothing is written to a
//! device that has failed, hangs or has abandoned operations. The device is [verified](Device::verify) before each mark, so
//! that none is written to a disk that has replaced it. The [counters](pool_device::counter) advance at the same pace, in
//! separate tasks because they may wait for a flush.
//!
//! **Shared pools.** When several servers share the devices, another takes over when this one dies: see
//! `takeover`. The mark is no lock for them, so a device is [taken](BlockDevice::take) before it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, Clock, IO_ALIGNMENT_BYTES, aligned_buffer};
use futures_lite::future::{or, zip};
use job_engine::Tasks;
use pool_device::device::Device;
use pool_device::lease::Lease;
use pool_device::mark::{MARK_BYTES, MARK_OFFSET_BYTES, Server, ServingMark, is_marked};
use pool_device::notice::{NOTICE_OFFSET_BYTES, Notice};
use uuid::Uuid;

use super::majority::on_majority;
use super::takeover::{ServerClaim, Unreserved};
use super::{computers, counters};
use crate::pool::{Pool, PoolError};
use crate::standby;

/// The interval between two writes of a mark.
const RENEW_EVERY: Duration = Duration::from_secs(1);
/// The same in a shared pool, where a [lease](pool_device::lease) must survive three late heartbeats.
const SERVER_RENEWS_EVERY: Duration = Duration::from_millis(500);
/// A mark counts as unchanged after this many prompt reads.
const PROMPT_READS: u32 = 6;
const READ_EVERY: Duration = Duration::from_millis(500);
/// A slower read proves nothing: when reads are delayed, so are the writes of the active server.
const PROMPT: Duration = Duration::from_millis(500);
/// How long a read of a mark may take.
const READ_PATIENCE: Duration = Duration::from_secs(5);
/// After this many reads of a slow device, the opening is refused because the check is inconclusive.
const MOST_READS: u32 = 60;
/// How often the first mark is written to a slow device before the opening is refused.
const MOST_WRITES: u32 = 10;
/// How long a new mark must stay in place before it counts.
const CONFIRM_AFTER: Duration = Duration::from_millis(1500);
/// How long a write of a mark may take when a caller waits for it.
const PATIENCE: Duration = Duration::from_secs(2);

/// A task of [`run_heartbeat`], for one device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Mark(Uuid),
    Counter(Uuid),
}

/// The heartbeat of this process, and its claim on the devices.
pub(in crate::pool) struct Life {
    /// `None` if no marks are written, because no other server reaches the devices.
    me: Option<Server>,
    pub(super) clock: Clock,
    /// The key with which it takes devices; 0 when the pool is not shared.
    pub(super) key: AtomicU64,
    /// The key of the successor; 0 for any server.
    pub(super) heir: AtomicU64,
    /// The unchanged marks of other servers on which the takeover was decided.
    pub(super) still: Vec<ServingMark>,
    pub(super) unreserved: Unreserved,
    /// Locked for writing while sharing begins or ends, and for reading while a device is added or returns, so that no device
    /// is missed. It is taken before all other locks.
    pub(super) sharing: async_lock::RwLock<()>,
    /// A device that shows the mark of a later opening, which ends this one.
    pub(super) overtaken: parking_lot::Mutex<Option<String>>,
    pub(super) lease: Arc<Lease>,
    pub(super) opening: AtomicU64,
    pub(super) counter: AtomicU64,
    /// See [`Life::was_left`].
    pub(super) was_left: AtomicBool,
    /// This process has stopped serving.
    ended: AtomicBool,
    /// No heartbeat is written before this time.
    paused_until: parking_lot::Mutex<Duration>,
    /// [`run_heartbeat`] has begun.
    has_started: AtomicBool,
    /// The notice for the standbys, with its number.
    pub(super) notice: parking_lot::Mutex<(u64, Vec<u8>)>,
    /// For each device, the lock for writing its mark, which holds the number of the notice on it.
    writing: parking_lot::Mutex<BTreeMap<Uuid, Arc<async_lock::Mutex<u64>>>>,
}

impl Life {
    pub(in crate::pool) fn new(
        me: Option<Server>,
        claim: Option<ServerClaim>,
        clock: Clock,
    ) -> Self {
        let ServerClaim { key, still, alone } = claim.unwrap_or_default();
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
            was_left: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            paused_until: parking_lot::Mutex::default(),
            has_started: AtomicBool::new(false),
            writing: parking_lot::Mutex::default(),
        }
    }

    /// Keeps the sharing of the pool from beginning or ending, while a device is added or returns. Call it before taking any
    /// lock.
    pub(in crate::pool) async fn hold_sharing(&self) -> async_lock::RwLockReadGuard<'_, ()> {
        self.sharing.read().await
    }

    /// Resumes serving, when the pool stays in use after all or a new one was created.
    pub(in crate::pool) fn resume(&self) {
        self.ended.store(false, Ordering::SeqCst);
    }

    /// Lets the lease expire, so that a standby takes over as if this server had died.
    pub(in crate::pool) fn pause_heartbeat(&self, time: Duration) {
        *self.paused_until.lock() = self.clock.now() + time;
    }

    /// What is left of that pause.
    pub(in crate::pool) fn heartbeat_pause(&self) -> Duration {
        self.paused_until.lock().saturating_sub(self.clock.now())
    }

    /// Whether this process still serves the pool, as far as it knows.
    pub(super) fn is_serving(&self) -> bool {
        !self.ended.load(Ordering::SeqCst) && self.overtaken.lock().is_none()
    }

    /// Whether the server before this one has stopped cleanly.
    pub(in crate::pool) fn was_left(&self) -> bool {
        self.was_left.load(Ordering::SeqCst)
    }

    /// Whether the pool is being taken over from such a server.
    pub(in crate::pool) fn follows_clean_stop(&self) -> bool {
        self.was_left() && !self.has_started()
    }

    /// Whether [`run_heartbeat`] has begun.
    pub(super) fn has_started(&self) -> bool {
        self.has_started.load(Ordering::SeqCst)
    }

    /// Checks that no other server serves a device that is offered to `pool`.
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
        if self.is_server() {
            // Taking the device locks out the other servers of this pool.
            let mark = mark_of(device).await;
            if mark.is_some_and(|mark| Some(mark.pool) == pool) {
                return Ok(());
            }
        }
        check_no_other_server(std::slice::from_ref(device), self.me.as_ref()).await?;
        Ok(())
    }

    fn writing(&self, device: Uuid) -> Arc<async_lock::Mutex<u64>> {
        self.writing.lock().entry(device).or_default().clone()
    }

    /// The interval between two writes of a mark.
    fn renew_every(&self) -> Duration {
        match self.key() {
            None => RENEW_EVERY,
            Some(_) => SERVER_RENEWS_EVERY,
        }
    }

    /// Writes the notice to a device that has an older one. Returns the number of the notice that it has afterwards.
    async fn write_notice<D: BlockDevice>(
        &self,
        pool: Uuid,
        device: &Device<D>,
        disk: &D,
        has: u64,
    ) -> u64 {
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
                Box::pin(device.note_failed_write_through(&error)).await;
                has
            }
        }
    }

    /// Whether another server has opened the pool since. A device with reservations shows that by refusing writes. Without
    /// them, an operator may have wrongly declared this server dead, and this check stops it before its next heartbeat.
    async fn is_overtaken<D: BlockDevice>(&self, pool: Uuid, device: &Device<D>, disk: &D) -> bool {
        if self.key().is_none() {
            return false;
        }
        let mark = standby::mark(disk).await.ok().flatten();
        let is_later = mark.is_some_and(|mark| {
            mark.pool == pool && mark.opening > self.opening.load(Ordering::SeqCst)
        });
        if is_later {
            *self.overtaken.lock() = Some(device.name());
        }
        is_later
    }

    /// Writes the mark of a working device. A failed write is no reason to stop serving.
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
        if serving {
            // Both reads run concurrently, because the lease waits for them. A failed read is no reason to stop serving.
            let (_, is_overtaken) =
                zip(device.verify(), self.is_overtaken(pool, device, &*disk)).await;
            if is_overtaken || !device.is_online() {
                return;
            }
        }
        let is_paused = serving && !self.heartbeat_pause().is_zero();
        let Some(me) = self.me.as_ref().filter(|_| !is_paused) else {
            return;
        };
        if serving {
            *notice = self.write_notice(pool, device, &*disk, *notice).await;
        }
        let begun = self.clock.now();
        let mark = ServingMark {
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
                device.note_probe(self.clock.now().saturating_sub(begun));
            }
            Ok(()) => {}
            Err(error) => {
                tracing::debug!(device = device.name(), %error, "the mark of the active server cannot be written");
                Box::pin(device.note_failed_write_through(&error)).await;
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

    /// Takes devices, unless another server serves them. Returns those that it got, which in a shared pool may not be all. See
    /// the [module](self).
    ///
    /// # Errors
    /// [`PoolError::Served`], [`PoolError::MaybeServed`]. The mark is unchanged, or says that no server is active.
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
            return self.take_from_servers(pool, devices, me, key).await;
        }
        let found = check_no_other_server(devices, Some(me)).await?;
        let opening = found.iter().map(|mark| mark.opening).max();
        let opening = opening.unwrap_or_default().saturating_add(1);
        self.opening.store(opening, Ordering::SeqCst);
        self.ended.store(false, Ordering::SeqCst);
        let began = self.clock.now();
        self.write_all(pool, devices, true).await;
        let is_late = self.clock.now().saturating_sub(began) >= PATIENCE;
        let mine = |mark: &ServingMark| {
            let server = &mark.server;
            server.daemon == me.daemon && server.computer == me.computer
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

    /// Waits, then checks that no device shows another server. `found` has the marks that were unchanged before. A device that
    /// still shows one of them has no other server. It is slow to write, and gets this server's mark again.
    ///
    /// A write that `is_late` may have replaced the mark of another server just before the check. So a second check follows, by
    /// which that server has renewed its mark.
    async fn confirm<D: BlockDevice>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
        me: &Server,
        found: &[ServingMark],
        mut is_late: bool,
    ) -> Result<(), PoolError> {
        let mut writes = 1;
        loop {
            self.clock.sleep(CONFIRM_AFTER).await;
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

    /// Marks the devices as no longer served.
    pub(in crate::pool) async fn give_up<D: BlockDevice>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
    ) {
        self.ended.store(true, Ordering::SeqCst);
        let Some(me) = &self.me else {
            return;
        };
        let end = async |device: &Device<D>| {
            // A mark of another server is not overwritten.
            if mark_of(device)
                .await
                .is_some_and(|mark| me.succeeds(&mark.server))
            {
                self.write(pool, device, false).await;
            }
        };
        let mut devices = devices.to_vec();
        devices.retain(|it| it.is_online() && it.abandoned() == 0);
        if self.is_server() {
            on_majority(&self.clock, &devices, PATIENCE, end).await;
        } else {
            // A mark that still says *serving* would hold up the next start.
            let ending = devices.iter().map(|it| boxed(it.unless_hung(end(it))));
            self.clock.at_most(PATIENCE, join_all(ending)).await;
        }
    }

    /// Renews the marks of devices. It never returns.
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

/// Runs the heartbeat on the devices, and never returns; see [`pool_device::mark`]. It must run from the opening of the
/// pool until [`leave`].
pub async fn run_heartbeat<D: BlockDevice>(pool: &Pool<D>) {
    let mut tasks = Tasks::default();
    let mut next_round = Duration::ZERO;
    pool.life.has_started.store(true, Ordering::SeqCst);
    loop {
        let changed = pool.inner.next_publication();
        // The heartbeat never waits for the lock. If that is held, this is done in a later round.
        if let Some(inner) = pool.inner.try_lock()
            && let Ok(config) = inner.config()
        {
            computers::count_voters(pool, &inner);
            pool.recorded
                .retain(|device| config.devices.contains_key(device));
        }
        let published = pool.inner.published();
        let Some(pool_id) = published.pool.filter(|_| !published.devices.is_empty()) else {
            tasks.drive(changed).await;
            continue;
        };
        pool.recorded.set_alone(!pool.life.is_server());
        let is_round = pool.clock.now() >= next_round;
        if is_round {
            next_round = pool.clock.now() + RENEW_EVERY;
        }
        for device in published.devices.values() {
            if !pool.keeper.hangs(device.uuid()) {
                if is_round {
                    let device = device.clone();
                    tasks.start(Work::Counter(device.uuid()), async move {
                        counters::count(pool, &device, false).await;
                    });
                }
                let device = device.clone();
                tasks.start(Work::Mark(device.uuid()), async move {
                    pool.life.write(pool_id, &device, true).await;
                });
            }
        }
        tasks.drive(pool.clock.sleep(pool.life.renew_every())).await;
    }
}

/// Marks the devices as no longer served. This is the last step before the process ends.
pub async fn leave<D: BlockDevice>(pool: &Pool<D>) {
    if let Err(error) = pool.undo_needless_detaches().await {
        tracing::warn!(%error, "the copies on the absent server stay detached, so it cannot serve them alone");
    }
    let inner = pool.inner.lock().await;
    let Some(store) = &inner.config else {
        return;
    };
    let devices: Vec<_> = inner.devices.values().cloned().collect();
    pool.life.give_up(store.config().pool.uuid, &devices).await;
}

/// Reads the sector of a device's mark, bypassing this server's caches. `None` when the read fails.
async fn read_mark_sector<D: BlockDevice>(device: &Device<D>) -> Option<Vec<u8>> {
    let disk = device.bare()?;
    let reading = disk.read_fresh(MARK_OFFSET_BYTES, aligned_buffer(IO_ALIGNMENT_BYTES));
    let (result, buf) = device.clock().at_most(READ_PATIENCE, reading).await?;
    result.ok()?;
    Some(buf[..MARK_BYTES].to_vec())
}

/// The mark of a device. `None` when there is none, or the read fails.
pub(super) async fn mark_of<D: BlockDevice>(device: &Device<D>) -> Option<ServingMark> {
    ServingMark::decode(&read_mark_sector(device).await?)
}

/// Checks that no other server serves any of the devices. Returns their marks.
///
/// # Errors
/// [`PoolError::Served`], [`PoolError::MaybeServed`].
pub(in crate::pool) async fn check_no_other_server<D: BlockDevice>(
    devices: &[Arc<Device<D>>],
    me: Option<&Server>,
) -> Result<Vec<ServingMark>, PoolError> {
    let looks = devices.iter().map(|device| boxed(watch(device, me)));
    let found = join_all(looks).await;
    found.into_iter().filter_map(Result::transpose).collect()
}

/// Watches the mark of a device, if it has one that may change. An unreadable device is ignored, because the other devices of
/// its pool have marks too.
async fn watch<D: BlockDevice>(
    device: &Device<D>,
    me: Option<&Server>,
) -> Result<Option<ServingMark>, PoolError> {
    let Some(first) = read_mark_sector(device).await else {
        return Ok(None);
    };
    let mark = ServingMark::decode(&first);
    let ended =
        |mark: &ServingMark| !mark.serving || me.is_some_and(|me| me.succeeds(&mark.server));
    if !is_marked(&first) || mark.as_ref().is_some_and(ended) {
        return Ok(mark);
    }
    let mut still = 0;
    for _ in 0..MOST_READS {
        device.clock().sleep(READ_EVERY).await;
        let began = device.clock().now();
        let Some(sector) = read_mark_sector(device).await else {
            continue;
        };
        let now = ServingMark::decode(&sector);
        if now.as_ref().is_some_and(|now| !now.serving) {
            return Ok(now);
        }
        if sector != first {
            // The read may have raced with a write, and returned a torn mark.
            let who = now.or(mark);
            return Err(who.map_or_else(|| maybe_served(device), |who| served(device, &who)));
        }
        still += u32::from(device.clock().now().saturating_sub(began) <= PROMPT);
        if still >= PROMPT_READS {
            if let Some(mark) = &mark {
                let (computer, path) = (name_of(mark), device.path());
                tracing::warn!(
                    server = computer,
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

/// The server's name in a mark, escaped because the bytes are untrusted.
fn name_of(mark: &ServingMark) -> String {
    mark.server.computer.escape_debug().to_string()
}

pub(super) fn served<D: BlockDevice>(device: &Device<D>, mark: &ServingMark) -> PoolError {
    PoolError::Served {
        path: device.path(),
        computer: name_of(mark),
    }
}
