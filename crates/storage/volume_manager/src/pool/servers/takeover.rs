//! Servers that share the devices of a pool, which the code calls *servers*. One is active. When it dies, another takes the
//! devices from it and continues.
//!
//! **Safety.** A device that was [taken](BlockDevice::take) refuses the writes of all other servers. So a device is always
//! taken before it is read, whether the pool is opened or the device is added or returns. A device that cannot be taken counts
//! as missing, and without a majority the configuration does not open. Disks without reservations are used only when other
//! means ensure that no other server writes: see [`ServerClaim::alone`].
//!
//! **Races.** The first device that answers is taken before all others. If several servers try at once, one takes it last, and
//! the others find it gone when they begin to write.
//!
//! **Stale replies.** The previous server may answer reads until its [lease](pool_device::lease) expires. A takeover is decided
//! from marks that were unchanged for longer than that (`standby`). If a mark changed after all before its
//! device was taken, the new server waits for the lease to expire.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use block::join::{boxed, join_all};
use block::{BlockDevice, Taken};
use pool_device::device::Device;
use pool_device::lease::{LEASE_IS_OVER, Lease};
use pool_device::mark::{Server, ServingMark};
use pool_device::notice::MAX_TEXT_BYTES;
use uuid::Uuid;

use super::computers;
use super::life::{Life, mark_of, served};
use crate::pool::lock::PoolGuard;
use crate::pool::{Pool, PoolError, devices};

/// How long a device may take while guests wait, as in a takeover. A slower device counts as missing. An operator's command
/// waits for `devices::PATIENCE`, because taking a busy disk needs several commands in a row, two of them durable.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same for a device that shows a clean stop. A server that hands the pool over lends its disks only once it has restarted.
const HANDOVER_PATIENCE: Duration = Duration::from_secs(6);

/// A server that shares the devices of a pool with others.
#[derive(Clone, Debug, Default)]
pub struct ServerClaim {
    /// The key with which it takes devices. It is never 0, and is unique among the servers.
    pub key: u64,
    /// The marks on which the takeover was decided: see `Watch`.
    pub still: Vec<ServingMark>,
    /// No other server can write to the devices, even without reservations. All others were switched off, or
    /// `Takeover::alone` holds.
    pub alone: bool,
}

/// Which devices without reservations may be used.
#[derive(Debug, Default)]
pub(super) struct Unreserved {
    /// All of them may be used.
    alone: AtomicBool,
    /// The devices that were added since this opening. No other server has written to them for this pool.
    new: parking_lot::Mutex<BTreeSet<Uuid>>,
    /// The devices without reservations that are in use.
    used: parking_lot::Mutex<BTreeSet<Uuid>>,
}

impl Unreserved {
    pub(super) fn new(alone: bool) -> Self {
        Unreserved {
            alone: AtomicBool::new(alone),
            ..Unreserved::default()
        }
    }

    /// Whether this device may be used. If so, it is noted as used.
    fn admits(&self, device: Uuid) -> bool {
        let admits = self.alone.load(Ordering::SeqCst) || self.new.lock().contains(&device);
        if admits {
            self.used.lock().insert(device);
        }
        admits
    }
}

impl Life {
    /// The key with which this server takes devices, if the pool is shared.
    pub(super) fn key(&self) -> Option<u64> {
        Some(self.key.load(Ordering::SeqCst)).filter(|key| *key != 0)
    }

    /// Whether the devices are shared with other servers.
    pub(in crate::pool) fn is_server(&self) -> bool {
        self.key().is_some()
    }

    /// Takes a device of the pool, which locks out every other server. It does nothing if the pool is not shared.
    ///
    /// # Errors
    /// [`PoolError::NotTaken`].
    pub(in crate::pool) async fn own<D: BlockDevice>(
        &self,
        device: &Device<D>,
    ) -> Result<(), PoolError> {
        let Some(key) = self.key() else {
            return Ok(());
        };
        take_one(device, key, &self.unreserved).await?;
        // While it was missing here, another server may have tried to open the pool on it alone.
        if let Some(mark) = mark_of(device).await {
            self.opening.fetch_max(mark.opening, Ordering::SeqCst);
        }
        Ok(())
    }

    /// As [`Life::own`], for a device that is being added to the pool.
    ///
    /// # Errors
    /// [`PoolError::NotTaken`].
    pub(in crate::pool) async fn own_new<D: BlockDevice>(
        &self,
        device: &Device<D>,
    ) -> Result<(), PoolError> {
        self.unreserved.new.lock().insert(device.uuid());
        self.own(device).await
    }

    /// Releases a device that did not join the pool, or has left it.
    pub(in crate::pool) async fn disown<D: BlockDevice>(&self, device: &Arc<Device<D>>) {
        self.unreserved.used.lock().remove(&device.uuid());
        if let Some(key) = self.key() {
            let_go(std::iter::once(device), key).await;
        }
    }

    /// Takes the devices of a pool from the other servers. Returns those that it got.
    ///
    /// # Errors
    /// [`PoolError::Served`] when another server is active, or takes them at the same time.
    pub(super) async fn take_from_servers<D: BlockDevice>(
        &self,
        pool: Uuid,
        devices: &[Arc<Device<D>>],
        me: &Server,
        key: u64,
    ) -> Result<BTreeSet<Uuid>, PoolError> {
        let found = join_all(devices.iter().map(|device| boxed(mark_of(device)))).await;
        // A server ends its marks after its last answer to a guest. A slow device may still show an earlier heartbeat.
        let has_left = |mark: &ServingMark| {
            let mut ended = found.iter().flatten().filter(|it| !it.serving);
            ended.any(|it| {
                (it.opening, &it.server) == (mark.opening, &mark.server)
                    && it.counter > mark.counter
            })
        };
        let is_alive = |mark: &ServingMark| {
            mark.serving
                && !me.succeeds(&mark.server)
                && !self.still.contains(mark)
                && !has_left(mark)
        };
        let marks = || {
            let marks = devices.iter().zip(&found);
            marks.filter_map(|(device, mark)| Some((device, mark.as_ref()?)))
        };
        // With local disks, this server's lender has fenced the predecessor already, so giving up would leave nobody serving. A
        // lossy link lets a last heartbeat reach some disks after it has stopped on the voters.
        let is_deposed = |device: &Device<D>, mark: &ServingMark| {
            device.computer().is_some() && self.still.iter().any(|it| it.opening == mark.opening)
        };
        let alive = Vec::from_iter(
            marks().filter(|(device, mark)| is_alive(mark) && !is_deposed(device, mark)),
        );
        if 2 * alive.len() >= devices.len()
            && let Some((device, mark)) = alive.first()
        {
            return Err(served(device, mark));
        }
        let opening = marks().map(|(_, mark)| mark.opening).max();
        let opening = opening.unwrap_or_default().saturating_add(1);
        self.opening.store(opening, Ordering::SeqCst);
        // An opening that has failed also ends its mark, but it has written no notice.
        let is_left = |mark: &Option<ServingMark>| {
            mark.as_ref()
                .is_some_and(|it| !it.serving && it.notice != 0)
        };
        self.was_left
            .store(found.iter().all(is_left), Ordering::SeqCst);

        // The mark of the server that leaves may not have reached all its disks yet.
        let is_handover = marks().any(|(_, it)| !it.serving && it.opening == opening - 1);
        let patience = |device: &Device<D>| {
            let has_answered = marks().any(|(it, _)| it.uuid() == device.uuid());
            match device.computer() {
                Some(computer) if !computer.is_local && has_answered && is_handover => {
                    HANDOVER_PATIENCE
                }
                _ => PATIENCE,
            }
        };

        // All servers use this order.
        let mut order: Vec<&Arc<Device<D>>> = devices.iter().collect();
        order.sort_by_key(|device| device.uuid());
        let mut rest = order.into_iter();
        let mut had = BTreeSet::new();
        let mut moved = false;
        for device in rest.by_ref() {
            if let Some(stood_still) = self
                .take_and_mark(pool, device, key, patience(device), is_alive)
                .await?
            {
                had.insert(device.uuid());
                moved |= !stood_still;
                break;
            }
        }
        let taking = rest.map(|device| {
            boxed(async move {
                let taken = self
                    .take_and_mark(pool, device, key, patience(device), is_alive)
                    .await;
                taken.map(|taken| taken.map(|stood_still| (device.uuid(), stood_still)))
            })
        });
        for taken in join_all(taking).await {
            if let Some((device, stood_still)) = taken? {
                had.insert(device);
                moved |= !stood_still;
            }
        }
        if moved {
            self.clock.sleep(LEASE_IS_OVER).await;
        }
        Ok(had)
    }

    /// Takes a device and writes this server's mark. Returns whether the previous mark was unchanged until then, or `None` when
    /// the device cannot be taken.
    async fn take_and_mark<D: BlockDevice>(
        &self,
        pool: Uuid,
        device: &Device<D>,
        key: u64,
        patience: Duration,
        is_alive: impl Fn(&ServingMark) -> bool,
    ) -> Result<Option<bool>, PoolError> {
        match take(device, key, &self.unreserved, patience).await {
            Ok(()) => {}
            Err(error) if Taken::is_cause_of(&error) => {
                return Err(not_taken(
                    device,
                    "another server takes it at the same time",
                ));
            }
            Err(error) => {
                tracing::warn!(path = device.path(), %error, "a device cannot be taken");
                return Ok(None);
            }
        }
        let mark = mark_of(device).await;
        self.clock
            .at_most(PATIENCE, self.write(pool, device, true))
            .await;
        Ok(Some(!mark.is_some_and(|mark| is_alive(&mark))))
    }
}

/// The lease under which this server may answer initiators.
pub fn lease<D: BlockDevice>(pool: &Pool<D>) -> Arc<Lease> {
    pool.life.lease.clone()
}

/// Shares the devices with other servers from now on, and takes them with `key` while this server is active.
///
/// # Errors
/// [`PoolError::NotTaken`] for the first device that fails. All devices are as before then.
pub async fn share<D: BlockDevice>(pool: &Pool<D>, key: u64) -> Result<(), PoolError> {
    let _alone = pool.life.sharing.write().await;
    let unreserved = &pool.life.unreserved;
    // No other server has used the pool yet.
    unreserved.alone.store(true, Ordering::SeqCst);
    let inner = take_all(pool, key).await.inspect_err(|_| {
        unreserved.alone.store(false, Ordering::SeqCst);
    })?;
    computers::count_voters(pool, &inner);
    pool.life.key.store(key, Ordering::SeqCst);
    pool.life.lease.limit(true);
    Ok(())
}

/// Takes all online devices or none, and then locks the pool. The lock is not held while a device is awaited, so that
/// fences can proceed.
async fn take_all<'a, D: BlockDevice>(
    pool: &'a Pool<D>,
    key: u64,
) -> Result<PoolGuard<'a, D>, PoolError> {
    let devices = pool.settled().await?.devices.clone();
    let online = devices.values().filter(|device| device.bare().is_some());
    let taking = online.map(|device| boxed(take_one(device, key, &pool.life.unreserved)));
    let taken = match join_all(taking).await.into_iter().find_map(Result::err) {
        Some(error) => Err(error),
        None => pool.settled().await,
    };
    if taken.is_err() {
        let_go(devices.values(), key).await;
    }
    taken
}

/// Makes this the only server of the pool again. Devices that do not answer stay taken.
pub async fn share_no_more<D: BlockDevice>(pool: &Pool<D>) {
    let _alone = pool.life.sharing.write().await;
    let inner = pool.inner.lock().await;
    let key = pool.life.key.swap(0, Ordering::SeqCst);
    pool.life.lease.limit(false);
    pool.life.unreserved.alone.store(false, Ordering::SeqCst);
    if key != 0 {
        let_go(inner.devices.values(), key).await;
    }
}

/// The names of the devices on which other servers are no longer locked out. Their target has lost the reservation, or
/// another server has taken them. Another server may have served since, so this one must reopen the pool and not simply
/// retake them.
pub async fn not_taken_any_more<D: BlockDevice>(pool: &Pool<D>) -> Vec<String> {
    if let Some(device) = pool.life.overtaken.lock().clone() {
        return vec![device];
    }
    let mut lost = devices_not_taken(pool).await;
    if !lost.is_empty() {
        // A device that is being taken right now looks the same.
        pool.clock.sleep(2 * PATIENCE).await;
        let still = devices_not_taken(pool).await;
        lost.retain(|(uuid, _)| still.iter().any(|(other, _)| other == uuid));
    }
    let names = lost.iter().map(|(_, device)| device.name());
    names.collect()
}

/// The devices that report that this server has not taken them.
async fn devices_not_taken<D: BlockDevice>(pool: &Pool<D>) -> Vec<(Uuid, Arc<Device<D>>)> {
    if !planted::keeps(planted::Rule::TakenDisks) {
        return Vec::new();
    }
    let Some(key) = pool.life.key() else {
        return Vec::new();
    };
    let devices = pool.inner.lock().await.devices.clone();
    let asking = devices.into_iter().map(|(uuid, device)| {
        boxed(async move {
            let disk = device.bare().filter(|_| device.is_online())?;
            let taken = pool.clock.at_most(PATIENCE, disk.is_taken_with(key)).await;
            matches!(taken, Some(Ok(false))).then_some((uuid, device.clone()))
        })
    });
    join_all(asking).await.into_iter().flatten().collect()
}

/// The devices without reservations. Only being switched off keeps other servers from writing to them.
pub fn unreserved<D: BlockDevice>(pool: &Pool<D>) -> BTreeSet<Uuid> {
    pool.life.unreserved.used.lock().clone()
}

/// Names the server with this key as the successor. `leave` writes that to the marks.
pub fn leave_to<D: BlockDevice>(pool: &Pool<D>, heir: u64) {
    pool.life.heir.store(heir, Ordering::SeqCst);
}

/// Sets the notice for the standbys. When this returns, it is on all devices that answer.
///
/// # Errors
/// [`TooLong`]. Nothing has changed.
pub async fn tell_servers<D: BlockDevice>(pool: &Pool<D>, text: Vec<u8>) -> Result<(), TooLong> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(TooLong);
    }
    {
        let mut notice = pool.life.notice.lock();
        if notice.1 == text {
            return Ok(());
        }
        *notice = (notice.0 + 1, text);
    }
    let published = pool.inner.published();
    let Some(pool_id) = published.pool else {
        return Ok(());
    };
    let devices: Vec<_> = published.devices.values().cloned().collect();
    pool.life.write_all(pool_id, &devices, true).await;
    Ok(())
}

/// Makes the next heartbeat write the notice again. Only standbys read it, so this server would not see any damage.
pub(in crate::pool) fn renew_notice<D: BlockDevice>(pool: &Pool<D>) {
    let (number, _) = &mut *pool.life.notice.lock();
    if *number != 0 {
        *number += 1;
    }
}

/// The number of this opening, and of the last mark that was written.
pub fn last_sign<D: BlockDevice>(pool: &Pool<D>) -> (u64, u64) {
    let life = &pool.life;
    (
        life.opening.load(Ordering::SeqCst),
        life.counter.load(Ordering::SeqCst),
    )
}

/// A notice has no room for the text.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("messages between servers on the devices are limited to {MAX_TEXT_BYTES} bytes")]
pub struct TooLong;

/// Takes a device. A timeout is an error.
async fn take<D: BlockDevice>(
    device: &Device<D>,
    key: u64,
    unreserved: &Unreserved,
    patience: Duration,
) -> io::Result<()> {
    let Some(disk) = device.bare() else {
        return Err(io::Error::other("the device has failed"));
    };
    if !planted::keeps(planted::Rule::TakenDisks) {
        return Ok(());
    }
    match device.clock().at_most(patience, disk.take(key)).await {
        Some(Err(error))
            if error.kind() == io::ErrorKind::Unsupported && unreserved.admits(device.uuid()) =>
        {
            Ok(())
        }
        Some(taken) => taken,
        None => Err(io::Error::other("it does not answer")),
    }
}

/// Takes a device that the caller cannot do without.
///
/// # Errors
/// [`PoolError::NotTaken`].
async fn take_one<D: BlockDevice>(
    device: &Device<D>,
    key: u64,
    unreserved: &Unreserved,
) -> Result<(), PoolError> {
    let taken = take(device, key, unreserved, devices::PATIENCE).await;
    taken.map_err(|error| not_taken(device, &error.to_string()))
}

fn not_taken<D: BlockDevice>(device: &Device<D>, reason: &str) -> PoolError {
    PoolError::NotTaken {
        path: device.path(),
        reason: reason.to_owned(),
    }
}

async fn let_go<'a, D: BlockDevice>(devices: impl Iterator<Item = &'a Arc<Device<D>>>, key: u64) {
    let going = devices.map(|device| {
        boxed(async move {
            let Some(disk) = device.bare() else { return };
            if let Some(Err(error)) = device.clock().at_most(PATIENCE, disk.let_go(key)).await
                // A device without reservations was never taken.
                && error.kind() != io::ErrorKind::Unsupported
            {
                tracing::warn!(path = device.path(), %error, "it stays taken");
            }
        })
    });
    join_all(going).await;
}
