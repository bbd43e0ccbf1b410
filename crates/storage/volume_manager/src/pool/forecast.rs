//! What another server would serve if it opened the pool now, with only some of the devices.
//!
//! It asks the code that decides when a pool is [opened](super::open): the lease, the page stores of the configuration and the
//! keys, and each volume's region log. They answer from memory. Only copies that are known to be current count, so the forecast
//! errs on the safe side.
//!
//! A server asks every second, so a forecast must not walk all volumes. A volume that [rests](super::Pool::awake_volumes) has
//! only current copies: its result changes only with the configuration, the table of volumes or the devices. Until one of these
//! changes, only the volumes that do not rest are judged again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use block::BlockDevice;
use page_store::verdict::would_open;
use pool_config::VolumeKey;
use uuid::Uuid;
use volume::Volume;
use volume::regions::Devices;

use super::open::can_remake_keys;
use super::table::VolumeTable;
use super::{Pool, servers, thin};

/// For how many different sets of devices the results are kept.
const KEPT: usize = 16;
/// How many volumes a forecast names.
const NAMED: usize = 3;

/// What a volume would lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// A current copy of all of its data.
    Data,
    /// A majority of the copies of its keys.
    Keys,
}

/// What a server would serve with the devices that it reaches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The pool would open.
    pub opens: bool,
    /// How many of the volumes that are served now would not be served. It is 0 if the pool would not open.
    pub unserved: usize,
    /// The first few of them, by LUN.
    pub examples: Vec<(String, Lack)>,
}

impl Forecast {
    /// Whether every volume that is served now would still be served.
    pub fn is_complete(&self) -> bool {
        self.opens && self.unserved == 0
    }
}

/// The results for one set of devices.
struct Judged<D> {
    devices: BTreeSet<Uuid>,
    sequence: u64,
    table: Weak<VolumeTable<Volume<D>>>,
    /// The volumes that did not rest at the last forecast.
    awake: BTreeSet<VolumeKey>,
    lacks: BTreeMap<VolumeKey, Lack>,
    stopped: Stopped,
}

/// The volumes, stores and slabs that would not open, and the volumes that read them.
#[derive(Default)]
struct Stopped {
    lost: BTreeSet<VolumeKey>,
    volumes: Vec<VolumeKey>,
}

/// The results of the latest forecasts, the newest last.
pub(super) struct Latest<D>(async_lock::Mutex<Vec<Judged<D>>>);

impl<D> Default for Latest<D> {
    fn default() -> Self {
        Latest(async_lock::Mutex::default())
    }
}

/// What a server would serve if it reached these devices and could write to them.
pub async fn with<D: BlockDevice>(pool: &Pool<D>, reached: &BTreeSet<Uuid>) -> Forecast {
    except(pool, reached, &[]).await
}

/// The same, without regard to the volumes with the names `paused`, and to their stores.
pub async fn except<D: BlockDevice>(
    pool: &Pool<D>,
    reached: &BTreeSet<Uuid>,
    paused: &[String],
) -> Forecast {
    counting(pool, reached, paused).await.0
}

/// The forecast, and how many volumes were judged for it.
pub(super) async fn counting<D: BlockDevice>(
    pool: &Pool<D>,
    reached: &BTreeSet<Uuid>,
    paused: &[String],
) -> (Forecast, usize) {
    let Some((devices, sequence)) = opens_with(pool, reached).await else {
        return (Forecast::default(), 0);
    };
    let mut kept = pool.forecasts.0.lock().await;
    let table = pool.volumes.load_full();
    let awake: BTreeSet<VolumeKey> = pool.awake_volumes().iter().map(|v| v.key()).collect();
    kept.retain(|old| old.sequence == sequence && old.table.as_ptr() == Arc::as_ptr(&table));
    let known = kept
        .iter()
        .position(|old| old.devices.iter().eq(devices.keys()));
    let (mut lacks, mut stopped, keys): (_, Stopped, Vec<VolumeKey>) =
        match known.map(|at| kept.remove(at)) {
            Some(old) => (
                old.lacks,
                old.stopped,
                old.awake.union(&awake).copied().collect(),
            ),
            None => (
                BTreeMap::new(),
                Stopped::default(),
                table.values().map(|v| v.key()).collect(),
            ),
        };
    for volume in keys.iter().filter_map(|key| table.get(*key)) {
        match lack(volume, &devices).await {
            Some(lack) => lacks.insert(volume.key(), lack),
            None => lacks.remove(&volume.key()),
        };
    }
    if !lacks.keys().eq(&stopped.lost) {
        let lost = lacks.keys().copied().collect();
        let volumes = thin::volumes_that_read(pool, &lost).await;
        stopped = Stopped { lost, volumes };
    }
    let is_served = |key: &&VolumeKey| table.get(**key).is_some_and(|it| it.fault().is_none());
    let mut unserved = lacks.clone();
    unserved.retain(|key, _| !key.is_slab());
    unserved.extend(
        stopped
            .volumes
            .iter()
            .filter(is_served)
            .map(|key| (*key, Lack::Data)),
    );
    for volume in paused.iter().filter_map(|name| pool.volume(name).ok()) {
        unserved.remove(&volume.key());
        for store in pool.stores_of(&volume) {
            unserved.remove(&store.key());
        }
    }
    let named =
        |(key, lack): (&VolumeKey, &Lack)| Some((table.get(*key)?.record().name.clone(), *lack));
    let forecast = Forecast {
        opens: true,
        unserved: unserved.len(),
        examples: unserved.iter().filter_map(named).take(NAMED).collect(),
    };
    if kept.len() >= KEPT {
        kept.remove(0);
    }
    kept.push(Judged {
        devices: devices.into_keys().collect(),
        sequence,
        table: Arc::downgrade(&table),
        awake,
        lacks,
        stopped,
    });
    (forecast, keys.len())
}

/// The names of the disks whose loss alone would stop a pool of local disks that has several, while all votes are on one server.
pub async fn vital_disks<D: BlockDevice>(pool: &Pool<D>) -> Vec<String> {
    let view = pool.device_view().await;
    let disks = view.records.values();
    let disks = Vec::from_iter(disks.filter(|it| it.role == pool_config::DeviceRole::Data));
    let (all, mut vital) = (
        BTreeSet::from_iter(view.records.keys().copied()),
        Vec::new(),
    );
    let computers = &view.computers;
    if !computers.exist()
        || computers.is_spread()
        || disks.len() < 2
        || opens_with(pool, &all).await.is_none()
    {
        return vital;
    }
    for disk in disks {
        if opens_with(pool, &(&all - &[disk.uuid].into()))
            .await
            .is_none()
        {
            vital.push(disk.name.clone());
        }
    }
    vital.sort();
    vital
}

/// If the pool would open: the devices that would be used, and the sequence of the configuration.
async fn opens_with<D: BlockDevice>(
    pool: &Pool<D>,
    reached: &BTreeSet<Uuid>,
) -> Option<(Devices<D>, u64)> {
    let inner = pool.inner.lock().await;
    let store = inner.config.as_ref()?;
    let mut used = inner.devices.clone();
    used.retain(|uuid, device| {
        let record = store.config().devices.get(uuid);
        reached.contains(uuid) && device.is_online() && record.is_some_and(|it| it.failed.is_none())
    });
    let is_there = |device: Uuid| used.contains_key(&device);
    let opens = servers::lease(pool).would_hold(is_there) && would_open(&store.health(), is_there);
    opens.then(|| (used, store.sequence()))
}

/// What a volume would lack with only these devices. A volume that is not served now has nothing to lose.
async fn lack<D: BlockDevice>(volume: &Volume<D>, devices: &Devices<D>) -> Option<Lack> {
    if volume.is_unopened() {
        // Its record is all that is known so far.
        let is_usable = |plex: &pool_config::Plex| {
            plex.is_attached() && plex.extents().all(|it| devices.contains_key(&it.device))
        };
        return (!volume.record().plexes.iter().any(is_usable)).then_some(Lack::Data);
    }
    if volume.fault().is_some() {
        return None;
    }
    if volume.mirror().lacks_data_with(devices) {
        return Some(Lack::Data);
    }
    let keys = volume.private_region().ok()?.health().await;
    let has_keys = would_open(&keys, |it| devices.contains_key(&it))
        || can_remake_keys(&volume.record(), devices);
    (!has_keys).then_some(Lack::Keys)
}
