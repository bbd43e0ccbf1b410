//! What the tests of `upkeep` need of a pool's private parts, to set up a fault or to check a result. No release has this module.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use parking_lot::MutexGuard;
use pool_config::{
    Change, Config, ConfigStore, DeviceRecord, Extent, KeysReplica, OriginRecord, Plex,
    RepairRecord, VolumeRecord,
};
use pool_device::counter::Recorded;
use pool_device::device::Device;
use uuid::Uuid;
use volume::Volume;

use super::change::{KeysChange, PlexesChange};
pub use super::consistency::ACTS_AS_RELEASE;
pub use super::create::Purpose;
use super::jobs::JobControl;
use super::keeper::{self, DeviceView, PendingFree};
use super::lock::PoolGuard;
use super::recover_pool::server;
pub use super::snapshots::StoreSizes;
use super::space::Reserved;
pub use super::thin::{FORMATS_AS_0_2_0, MOVES_AS_0_4_0};
use super::{CreateVolume, Forecast, Inner, Pool, PoolError, SurvivingVolume, VolumeIdentity};

/// The longest time between two visits of the keeper to a volume without work.
pub const ROUND: Duration = keeper::ROUND;
/// How long a commit of the keeper waits for others that can share it.
pub const GATHER: Duration = keeper::GATHER;

/// Space that nothing else can take until this is dropped.
pub struct Held(Reserved);

impl Held {
    /// Says that a commit has put the space into a record.
    pub fn committed(self) {
        self.0.committed();
    }

    /// Says that no record has the space.
    pub fn freed(self) {
        self.0.freed();
    }
}

impl<D: BlockDevice> Pool<D> {
    /// The pool's lock, if it is free.
    pub fn try_lock(&self) -> Option<PoolGuard<'_, D>> {
        self.inner.try_lock()
    }

    /// The sizes of new snapshot stores, to be changed.
    pub fn store_sizes(&self) -> MutexGuard<'_, StoreSizes> {
        self.store_sizes.lock()
    }

    /// The counters that the devices have recorded of each other.
    pub fn recorded(&self) -> &Recorded {
        &self.recorded
    }

    /// Whether this server has taken the devices, as it does in a pool of several servers.
    pub fn is_shared(&self) -> bool {
        self.life.is_server()
    }

    /// Keeps the keeper from starting work, as while the pool closes.
    pub fn hold_keeper(&self) {
        self.keeper.act_as_closing();
    }

    /// Sets the pause or the rate of a volume's next resync.
    pub fn control_resync(&self, volume: Uuid, control: JobControl) {
        self.keeper.volume(volume).copying.control(control, true);
    }

    /// Creates a store, a clone or another kind of volume, without the steps that follow in its command.
    pub async fn create_for(
        &self,
        request: CreateVolume,
        purpose: Purpose,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        self.create(request, purpose).await
    }

    /// Creates a volume, and asks for its origin when it has been placed.
    pub async fn create_with_origin(
        &self,
        request: CreateVolume,
        origin_of: impl Fn(&VolumeRecord) -> Option<OriginRecord>,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        self.create_with(request, Purpose::Plain, &|_, record| origin_of(record))
            .await
    }

    /// Lets the keeper free `held`. With `of`, that volume may still use it.
    pub fn free_later(&self, held: Held, of: Option<Arc<Volume<D>>>) {
        self.retire(match of {
            Some(volume) => PendingFree::perhaps_of(volume, held.0),
            None => PendingFree::unused(held.0),
        });
    }
}

impl<D: BlockDevice> Inner<D> {
    /// The open devices.
    pub fn devices(&self) -> &BTreeMap<Uuid, Arc<Device<D>>> {
        &self.devices
    }

    /// The stored configuration. It panics without a pool.
    pub fn store(&mut self) -> &mut ConfigStore<D> {
        self.config.as_mut().expect("the test has added a device")
    }

    /// Commits records that no command would write.
    pub async fn commit_records(&mut self, changes: Vec<Change>) -> Result<(), PoolError> {
        self.commit(changes).await
    }

    /// Keeps `extents` from being reused, even after their volume was deleted.
    pub fn hold(&self, extents: Vec<Extent>) -> Held {
        Held(self.space.hold(extents))
    }

    /// Takes up to `length_bytes` of a device's room for checksums.
    pub fn take_room(&self, device: Uuid, length_bytes: u64) -> Result<Held, PoolError> {
        let mut taking = self.space.take();
        taking.checksums(self.config()?, device, length_bytes)?;
        Ok(Held(taking.finish()))
    }

    /// Takes all of a device's room for keys.
    pub fn take_room_for_keys(&self, device: Uuid) -> Result<Held, PoolError> {
        let mut placing = self.placing()?;
        while placing.keys(&[device], &BTreeSet::new()).is_ok() {}
        Ok(Held(placing.finish()))
    }

    /// Places a copy of the keys on a device that is not among `avoid`.
    pub fn place_keys(&self, avoid: &BTreeSet<Uuid>) -> Result<(KeysReplica, Held), PoolError> {
        let mut placing = self.placing()?;
        let keys = placing.keys(&self.keys_devices(&[], &[])?, avoid)?;
        Ok((keys, Held(placing.finish())))
    }

    /// What all volumes and reserved snapshots would take if they were full.
    pub fn promised_bytes(&self) -> Result<u128, PoolError> {
        Ok(self.totals()?.promised_bytes)
    }

    /// How many records have been visited to keep that sum.
    pub fn visited_records(&self) -> u64 {
        self.totals.visits()
    }
}

/// The record of a device.
pub async fn device_record<D: BlockDevice>(
    pool: &Pool<D>,
    name: &str,
) -> Result<DeviceRecord, PoolError> {
    super::devices::record(pool, name).await
}

/// How many surveys of the slabs there have been.
pub fn surveys<D: BlockDevice>(pool: &Pool<D>) -> u64 {
    super::thin::surveys(pool)
}

/// The forecast for a server that reaches these devices, and how many volumes were judged for it.
pub async fn forecast<D: BlockDevice>(
    pool: &Pool<D>,
    reached: &BTreeSet<Uuid>,
) -> (Forecast, usize) {
    super::forecast::counting(pool, reached, &[]).await
}

/// The identity that a volume with this UUID has by default.
pub fn identity_of(volume: Uuid) -> VolumeIdentity {
    VolumeIdentity::of(volume)
}

/// The room that the checksums of a copy need at a size of `plex_bytes`.
pub fn resized_area_bytes(record: &VolumeRecord, plex_bytes: u64) -> u64 {
    super::placement::resized_area_bytes(record, plex_bytes)
}

/// The ranges that a job has copied to `plexes`.
pub fn filled_in<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &Volume<D>,
    plexes: &[&Plex],
) -> Vec<Range<u64>> {
    super::integrity::filled_in(pool, volume, plexes)
}

/// Changes the settings of automatic repair without any check.
pub async fn change_repair<D: BlockDevice>(
    pool: &Pool<D>,
    change: impl FnOnce(&mut RepairRecord),
) -> Result<(), PoolError> {
    super::repair::change(pool, change).await
}

/// Adds `bits` to a map.
pub async fn extend_map<D: BlockDevice>(
    pool: &Pool<D>,
    map: &Arc<Volume<D>>,
    bits: Range<u32>,
) -> Result<(), PoolError> {
    super::maps::extend(pool, map, bits).await
}

/// Starts to fill a clone, as its command does after the commit.
pub async fn start_filling<D: BlockDevice>(pool: &Pool<D>, clone: &Arc<Volume<D>>) {
    super::filling::start(pool, clone).await;
}

/// Moves the keys, as a job does at its end.
pub async fn move_keys<D: BlockDevice>(
    keys: &KeysChange<'_, D>,
    come: &[Uuid],
    go: &[Uuid],
) -> Result<(), PoolError> {
    keys.move_members(come, go).await
}

/// Commits that the copies `going` are detached, as the keeper does.
pub async fn commit_detach<D: BlockDevice>(
    pool: &Pool<D>,
    volume: &PlexesChange<'_, D>,
    going: &[Uuid],
    view: &DeviceView<D>,
) {
    keeper::commit_detach(pool, volume, going, &BTreeMap::new(), view).await;
}

/// What a recovery with only the devices `here` makes of the volumes. It adds their new records to `changes`.
pub async fn recovered_volumes<D: BlockDevice>(
    config: &Config,
    here: &BTreeMap<Uuid, Arc<Device<D>>>,
    has_majority: bool,
    keep_snapshots: bool,
    changes: &mut Vec<Change>,
) -> Result<Vec<SurvivingVolume>, PoolError> {
    server::volumes(config, here, has_majority, keep_snapshots, changes).await
}

/// The warning of a recovery that changes a volume's record from `before` to `after`.
pub fn damage_warning(before: &VolumeRecord, after: &VolumeRecord) -> Option<String> {
    server::damage_warning(before, after)
}
