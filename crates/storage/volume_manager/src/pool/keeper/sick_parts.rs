//! Collects the facts about disks and connections, asks the crate `diagnosis` what to do, and does it (decision 36).
//!
//! It never waits for a disk or for the pool's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use block::BlockDevice;
use block::join::{boxed, join_all};
use diagnosis::disk::{self, Fault, Out, Partner, Remedy};
use diagnosis::pace::{Meter, Sample};
use diagnosis::packets::Quality;
use diagnosis::server::{self, OFFER_FOR, Symptom};
use parking_lot::Mutex;
use pool_config::{DeviceRole, Plex};
use pool_device::device::{Device, DeviceTrouble, Diagnosis};
use pool_model::PoolEvent;
use uuid::Uuid;
use volume::{HANG_LIMIT, Volume};

use super::{TICK, is_current};
use crate::pool::{Pool, PoolError, devices, servers};

/// A disk that has been in use for this long begins again with no rest.
const FORGIVEN_AFTER: Duration = Duration::from_secs(3600);
/// An operator is told of a disk that has been left out for this long.
const TELL_AFTER: Duration = Duration::from_secs(2);

/// A connection that has broken says no more about its link. Its last trouble then counts for this long.
const BROKEN_FOR: Duration = Duration::from_secs(60);

/// The connections of the active server in a pool of local disks.
pub trait Connections: Send + Sync {
    /// How the connection to each other computer is doing, by its name.
    fn qualities(&self) -> BTreeMap<String, Quality>;
    /// Whether the connections to a computer can move to another link that is well.
    fn has_spare_link(&self, computer: &str) -> bool;
    /// Moves them there.
    fn use_spare_link(&self, computer: &str);
    /// Whether this server could not have taken over when it last reported.
    fn is_hindered(&self, server: &str) -> bool;
    /// Records that the pool is offered to this server.
    fn note_offer(&self, to: &str);
}

/// What is remembered of the disks and connections. It survives the reopening of a device.
#[derive(Default)]
pub(in crate::pool) struct SickParts {
    disks: Mutex<BTreeMap<Uuid, Disk>>,
    connections: OnceLock<Box<dyn Connections>>,
    /// When the pool was last offered, or was taken over.
    last_offer: Mutex<Option<Duration>>,
    /// When the link to each other computer last had trouble.
    troubled_at: Mutex<BTreeMap<String, Duration>>,
}

#[derive(Default)]
struct Disk {
    /// The incarnation that `meter` has seen, and the device's work at the last sample.
    seen: (u64, Sample),
    meter: Meter,
    facts: disk::Facts,
    /// Since when it is left out.
    out_since: Option<Duration>,
    /// It is left out, and no attached copy is on it.
    is_idle: bool,
    /// It is left out because of its connection.
    is_blameless: bool,
    /// How often it was taken back, and when last.
    returns: (u32, Duration),
}

impl Disk {
    /// Returns whether it was in use until now.
    fn leave_out(&mut self, now: Duration) -> bool {
        let is_new = self.out_since.is_none();
        self.is_blameless |= is_new && self.facts.connection.is_bad();
        if is_new && now >= self.returns.1 + FORGIVEN_AFTER {
            self.returns.0 = 0;
        }
        self.out_since.get_or_insert(now);
        is_new
    }

    /// Takes a sample, and notes all facts except those about other disks.
    fn observe<D: BlockDevice>(&mut self, device: &Device<D>, connection: Quality, hangs: bool) {
        let now = device.clock().now();
        let work = Sample {
            elapsed: now,
            ..device.work()
        };
        let (incarnation, before) = std::mem::replace(&mut self.seen, (device.incarnation(), work));
        if incarnation == self.seen.0 && device.is_online() {
            let requests = work.requests.saturating_sub(before.requests);
            let on_the_way = connection.distance.mul_f64(requests as f64);
            self.meter.note(Sample {
                // If this thread has stood still, the requests have waited for it.
                elapsed: now.saturating_sub(before.elapsed).min(2 * TICK),
                requests,
                checks: work.checks.saturating_sub(before.checks),
                bytes: work.bytes.saturating_sub(before.bytes),
                took: work.took.saturating_sub(before.took + on_the_way),
                ..work
            });
        } else {
            self.meter = Meter::default();
            if connection.is_lossy {
                // Its connection would keep breaking.
                self.leave_out(now);
            }
        }
        // The loss may have shown only after a request had got stuck.
        self.is_blameless |= self.out_since.is_some() && connection.is_lossy;
        let out = self.out_since.map(|since| {
            // A disk that was trying to read a bad sector has not hung.
            let is_excused = device.has_slow_error_since(since.saturating_sub(HANG_LIMIT));
            Out {
                since: now.saturating_sub(since),
                earlier: self.returns.0 * u32::from(!is_excused),
                hangs: hangs || !device.is_online(),
            }
        });
        self.facts = disk::Facts {
            pace: self.meter.pace(),
            has_time_to_spare: self.meter.has_time_to_spare(),
            connection,
            out,
            ..disk::Facts::default()
        };
    }

    /// What an operator is told about the disk. `best` is the fastest probe of all data devices.
    fn trouble(&self, best: Option<Duration>) -> Option<DeviceTrouble> {
        let takes = self
            .meter
            .slow_for_long()
            .filter(|_| self.facts.partner != Partner::Slow);
        let slow = takes.zip(best).filter(|(takes, best)| *takes >= *best * 4);
        let slow = slow.map(|(takes, best)| DeviceTrouble::Slow { takes, best });
        let out = self.facts.out.filter(|it| it.since >= TELL_AFTER);
        let out = out.map(|it| DeviceTrouble::LeftOut { rest: it.rest() });
        slow.or(out)
            .filter(|_| !self.is_blameless && !self.facts.connection.is_bad())
    }
}

impl SickParts {
    fn qualities(&self) -> BTreeMap<String, Quality> {
        self.connections
            .get()
            .map(|it| it.qualities())
            .unwrap_or_default()
    }

    /// Whether the link to a computer has had trouble lately, and none of its disks is connected now.
    fn has_broken<D: BlockDevice>(&self, pool: &Pool<D>, computer: &str, link: &Quality) -> bool {
        let is_connected = |it: &Arc<Device<D>>| {
            !it.is_disconnected() && it.computer().is_some_and(|it| it.name == computer)
        };
        let (mut troubled_at, now) = (self.troubled_at.lock(), pool.clock.now());
        if link.has_trouble {
            troubled_at.insert(computer.to_owned(), now);
        }
        troubled_at
            .get(computer)
            .is_some_and(|at| now < *at + BROKEN_FOR)
            && !pool.inner.published().devices.values().any(is_connected)
    }

    /// Notes that a request is stuck on a device.
    pub(super) fn note_hang(&self, device: Uuid, now: Duration) {
        self.disks.lock().entry(device).or_default().leave_out(now);
    }

    /// Whether the copies on a device must stay detached.
    pub(super) fn is_left_out(&self, device: Uuid) -> bool {
        self.disks
            .lock()
            .get(&device)
            .is_some_and(|it| it.out_since.is_some())
    }

    pub(super) fn is_idle_and_left_out(&self, device: Uuid) -> bool {
        self.disks
            .lock()
            .get(&device)
            .is_some_and(|it| it.out_since.is_some() && it.is_idle && !it.is_blameless)
    }

    fn those(&self, is_wanted: impl Fn(&disk::Facts) -> bool) -> BTreeSet<Uuid> {
        let disks = self.disks.lock();
        disks
            .iter()
            .filter(|(_, it)| is_wanted(&it.facts))
            .map(|it| *it.0)
            .collect()
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Says where the facts about connections come from, and whether another server had the pool until now.
    pub fn watch_connections(&self, connections: impl Connections + 'static, has_taken_over: bool) {
        // A server that has closed the pool has not offered it, so it can take it back.
        let may_follow_offer = has_taken_over && !self.life.was_left();
        *self.keeper.sick.last_offer.lock() = may_follow_offer.then(|| self.clock.now());
        self.keeper
            .sick
            .connections
            .get_or_init(|| Box::new(connections));
    }
}

/// Judges the disks twice a second, and never returns. It is a part of the keeper.
pub async fn watch_disks<D: BlockDevice>(pool: &Pool<D>) {
    loop {
        let changed = pool.inner.next_publication();
        if pool.inner.published().devices.is_empty() {
            changed.await;
            continue;
        }
        judge_server(pool, |link| link.is_failing);
        judge_disks(pool);
        pool.clock.sleep(TICK).await;
    }
}

fn judge_disks<D: BlockDevice>(pool: &Pool<D>) {
    let (published, sick) = (pool.inner.published(), &pool.keeper.sick);
    let (devices, qualities) = (&published.devices, sick.qualities());
    sick.disks
        .lock()
        .retain(|uuid, _| published.records.contains_key(uuid));
    for (uuid, device) in devices {
        let connection = device
            .computer()
            .and_then(|it| qualities.get(&it.name).copied());
        let hangs = pool.keeper.hangs(*uuid);
        let mut disks = sick.disks.lock();
        disks
            .entry(*uuid)
            .or_default()
            .observe(device, connection.unwrap_or_default(), hangs);
    }
    let slow = sick.those(|it| !it.keeps_up());
    // A tiebreaker or a witness may be far away, and has no copies.
    let has_data = |it: &&Arc<Device<D>>| {
        published
            .records
            .get(&it.uuid())
            .is_some_and(|it| it.role == DeviceRole::Data)
    };
    let best = devices
        .values()
        .filter(has_data)
        .filter_map(|it| it.best_probe())
        .min();
    for device in devices.values() {
        let uuid = device.uuid();
        let (mut partner, mut write_wait, mut is_idle) = (Partner::None, Duration::ZERO, false);
        if (slow.contains(&uuid) || sick.is_left_out(uuid)) && has_data(&device) {
            let waits = devices.values().flat_map(|it| it.write_waits());
            let waits = waits.filter(|(set, _)| set.len() > 1 && set.contains(&uuid));
            write_wait = waits.map(|it| it.1).max().unwrap_or_default();
            let volumes = pool.volumes_and_stores();
            let best = volumes
                .iter()
                .filter_map(|it| partner_in(pool, it, uuid, &slow))
                .max();
            (partner, is_idle) = (best.unwrap_or_default(), best.is_none());
        }
        let link = (sick.connections.get()).zip(device.computer());
        let link = link.filter(|(all, to)| !write_wait.is_zero() && all.has_spare_link(&to.name));
        let (facts, hangs, trouble) = {
            let mut disks = sick.disks.lock();
            let disk = disks.entry(uuid).or_default();
            (disk.facts.partner, disk.facts.write_wait, disk.is_idle) =
                (partner, write_wait, is_idle);
            disk.facts.has_spare_link = link.is_some();
            (
                disk.facts,
                disk.meter.hangs(),
                disk.trouble(best).filter(|_| has_data(&device)),
            )
        };
        let remedy = disk::judge(&facts);
        let is_loaded = remedy == Remedy::Wait;
        device.set_diagnosis(Diagnosis {
            is_avoided: !facts.keeps_up() && !is_loaded,
            is_loaded,
            hangs,
            trouble,
        });
        match remedy {
            _ if pool.keeper.is_closing() => {}
            Remedy::ChangeLink => (link.iter()).for_each(|(all, to)| all.use_spare_link(&to.name)),
            Remedy::LeaveOut(fault) => drop(leave_out(pool, device, fault, &slow)),
            Remedy::TakeBack => take_back(pool, device, facts.out.map_or(0, |it| it.earlier + 1)),
            Remedy::Nothing | Remedy::Wait | Remedy::ReadElsewhere(_) | Remedy::StayOut => {}
        }
    }
}

/// The best other copy of a volume. `None` if it has no attached copy on `device`.
fn partner_in<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    device: Uuid,
    slow: &BTreeSet<Uuid>,
) -> Option<Partner> {
    let record = volume.record();
    let attached = || record.plexes.iter().filter(|it| it.is_attached());
    attached().find(|it| it.is_on(device))?;
    let is_online = |device| pool.handle_of(device).is_some_and(|it| it.is_online());
    let is_partner = |plex: &&Plex| {
        volume.fault().is_none()
            && !plex.is_on(device)
            && plex.extents().all(|it| is_online(it.device))
            && is_current(volume, &record, plex)
    };
    let partner = |plex: &Plex| match plex.extents().any(|it| slow.contains(&it.device)) {
        true => Partner::Slow,
        false => Partner::Healthy,
    };
    Some(
        attached()
            .filter(is_partner)
            .map(partner)
            .max()
            .unwrap_or_default(),
    )
}

/// Reports the copies on a device that have a healthy partner, so that the keeper detaches them. Returns their volumes.
fn leave_out<D: BlockDevice>(
    pool: &Pool<D>,
    device: &Device<D>,
    fault: Fault,
    slow: &BTreeSet<Uuid>,
) -> Vec<Arc<Volume<D>>> {
    let (uuid, now) = (device.uuid(), pool.clock.now());
    let reason = match fault {
        Fault::Disk => "it is far slower than the other copy, and writes wait for it",
        Fault::Connection => {
            "the link to its server is slow or loses packets, and writes wait for it"
        }
    };
    if pool
        .keeper
        .sick
        .disks
        .lock()
        .entry(uuid)
        .or_default()
        .leave_out(now)
    {
        let (device, reason) = (device.name(), reason.to_owned());
        pool.keeper
            .record_event(PoolEvent::DeviceHung { device, reason });
    }
    let mut volumes = pool.volumes_and_stores();
    volumes.retain(|it| partner_in(pool, it, uuid, slow) == Some(Partner::Healthy));
    for volume in &volumes {
        let record = volume.record();
        for plex in record
            .plexes
            .iter()
            .filter(|it| it.is_attached() && it.is_on(uuid))
        {
            let mut known = pool.keeper.volume(record.uuid);
            known.plexes.report(plex.uuid, None, reason.to_owned());
        }
    }
    pool.keeper
        .change_marks()
        .add(volumes.iter().map(|it| it.key()));
    pool.keeper.wake();
    volumes
}

/// Lets the keeper attach the copies on a device again.
fn take_back<D: BlockDevice>(pool: &Pool<D>, device: &Device<D>, returns: u32) {
    let mut disks = pool.keeper.sick.disks.lock();
    let disk = disks.entry(device.uuid()).or_default();
    if disk.out_since.take().is_some() {
        (disk.returns, disk.facts.out) = ((returns, pool.clock.now()), None);
        disk.is_blameless = false;
        drop(disks);
        // The disk has had its rest. The delays of its copies would add to that, even after a bad sector.
        for record in pool.volumes_and_stores().iter().map(|it| it.record()) {
            if record.plexes.iter().any(|it| it.is_on(device.uuid())) {
                pool.keeper.volume(record.uuid).plexes.retry_now();
            }
        }
        pool.keeper.record_event(PoolEvent::DeviceBack {
            device: device.name(),
        });
        pool.keeper.wake();
    }
}

/// An operator wants a device that was left out to be tried again now.
///
/// # Errors
/// [`PoolError::NoSuchDevice`].
pub async fn try_again<D: BlockDevice>(pool: &Pool<D>, name: &str) -> Result<(), PoolError> {
    if let Some(device) = pool.handle_of(devices::record(pool, name).await?.uuid) {
        take_back(pool, &device, 0);
    }
    Ok(())
}

/// Detaches the copies on disks that do not answer, so that a clean stop does not wait for them.
pub(super) async fn leave_hung_disks_out<D: BlockDevice>(pool: &Pool<D>) {
    let sick = &pool.keeper.sick;
    let (slow, own_fault) = (
        sick.those(|it| !it.keeps_up()),
        sick.those(|it| !it.connection.is_bad()),
    );
    let devices = own_fault.iter().filter_map(|it| pool.handle_of(*it));
    let hung = devices.filter(|it| it.diagnosis().hangs);
    let volumes = Vec::from_iter(hung.flat_map(|it| leave_out(pool, &it, Fault::Disk, &slow)));
    let detaching = volumes
        .iter()
        .map(|it| boxed(super::detach_troubled(pool, it)));
    join_all(detaching).await;
}

/// Call this before a copy is made stale. If this server may be at fault itself, it first lets the standby take over.
pub(super) async fn offer_pool_first<D: BlockDevice>(pool: &Pool<D>) {
    judge_server(pool, |link| link.has_trouble);
    let left = pool.life.heartbeat_pause();
    if !left.is_zero() {
        pool.clock.sleep(left).await;
    }
}

/// Offers the pool if the links to all other computers are bad.
fn judge_server<D: BlockDevice>(pool: &Pool<D>, is_bad: fn(&Quality) -> bool) {
    let (sick, now) = (&pool.keeper.sick, pool.clock.now());
    let Some(connections) = sick.connections.get() else {
        return;
    };
    let qualities = connections.qualities();
    let troubled = qualities
        .iter()
        .filter(|(name, link)| sick.has_broken(pool, name, link) || is_bad(link));
    let symptom = Symptom::BadLinks {
        others: qualities.len(),
        troubled: troubled.count(),
        has_spare_link: qualities.keys().any(|it| connections.has_spare_link(it)),
        last_offer: sick.last_offer.lock().map(|at| now.saturating_sub(at)),
    };
    let has_lease = servers::lease(pool).is_in_force(now);
    let is_successor =
        |it: &&String| !connections.is_hindered(it) && has_all_current_copies(pool, it);
    // The search for a successor visits every volume, so it comes last.
    let facts = server::Facts {
        symptom,
        has_lease,
        has_successor: true,
    };
    if server::judge(&facts) == server::Remedy::Offer
        && let Some(to) = qualities.keys().find(is_successor)
    {
        *sick.last_offer.lock() = Some(now);
        pool.life.pause_heartbeat(OFFER_FOR);
        connections.note_offer(to);
    }
}

/// Whether a server has copies, and all of them are current.
fn has_all_current_copies<D: BlockDevice>(pool: &Pool<D>, server: &str) -> bool {
    let (published, mut has_some) = (pool.inner.published(), false);
    let is_there = |plex: &&Plex| {
        let device = published.records.get(&plex.log.device);
        device.is_some_and(|it| it.computer.as_deref() == Some(server))
    };
    let are_current = pool.volumes_and_stores().iter().all(|volume| {
        let record = volume.record();
        record.plexes.iter().filter(is_there).all(|plex| {
            has_some = true;
            is_current(volume, &record, plex) && !volume.mirror().is_leaving(plex.uuid)
        })
    });
    are_current && has_some
}
