//! Creating volumes.
//!
//! The extents, the name and the LUN are reserved under the pool's lock. Without the lock, the extents are zeroed and the
//! private region is created. One commit under the lock then creates the volume.

mod keys;
mod place;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use block::BlockDevice;
use block::join::boxed;
use futures_lite::future::zip;
use pool_config::{
    Change, ChecksumsRecord, Extent, MAX_PLEXES, OriginRecord, Reader, Source, StoreKind,
    StoreRecord, VolumeKey, VolumeRecord,
};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;
use volume::activities::Transfer;
use volume::checksums::{Content, format_checksums};
use volume::regions::RegionTracker;
use volume::{Layout, Volume, region_bytes_for};

use super::change::Edit;
use super::devices::take_space_of_logs;
use super::grants::prefix_grants;
use super::open::{keys_replicas, map_of};
use super::placement::{check_layout, keys_wanted};
use super::space::Reserved;
use super::volumes::{LUNS, check_size, padding_of};
use super::zeroing::zero;
use super::{
    CreateVolume, Feature, Inner, Pool, PoolError, VolumeIdentity, block_checksums, capacity,
    filling, region_logs, tenants, thin,
};
use keys::Dispensable;
use place::place;

pub use keys::RefusedKeys;
pub(super) use place::{has_room_beside, place_ahead, place_plexes};

/// Most plexes that a volume is created with, so that there is room for those of a job.
pub(super) const MAX_MIRRORS: usize = MAX_PLEXES / 2;

pub(super) fn check_request(request: &CreateVolume) -> Result<(), PoolError> {
    super::check_owned_name("volume", &request.name)?;
    check_size(request.size_bytes, request.block_size)?;
    check_layout(request.layout)?;
    super::thin::check_request(request)?;
    if let Some(identity) = &request.identity {
        identity.check()?;
    }
    // A restored volume may have been given more copies after it was created.
    let is_restored = request.identity.is_some() && request.mirrors <= MAX_PLEXES;
    let problem = if request.mirrors > MAX_MIRRORS && !is_restored {
        format!(
            "{} copies: a volume must have 1 to {MAX_MIRRORS}",
            request.mirrors
        )
    } else {
        return Ok(());
    };
    Err(PoolError::InvalidLayout { problem })
}

/// What a new volume is for.
#[derive(Clone)]
pub enum Purpose {
    /// It is empty.
    Plain,
    /// It is a hidden store of another volume.
    Store(StoreRecord),
    /// A clone or a view. Its data is not zeroed, because none of it is read before it is filled.
    Reader(Reader, OriginRecord),
    /// It is incomplete until this transfer has filled it.
    Import(Transfer),
    /// A thin clone, which shares the chunks of this snapshot of a thin volume.
    Fork(Source),
}

pub(super) type OriginOf<'a, D> = &'a dyn Fn(&Inner<D>, &VolumeRecord) -> Option<OriginRecord>;

/// A volume that is being created.
pub(super) struct Draft {
    pub(super) record: VolumeRecord,
    pub(super) reserved: Reserved,
}

impl<D: BlockDevice> Pool<D> {
    /// Creates a volume; it reads as zeroes.
    ///
    /// # Errors
    /// [`PoolError`]; there is no such volume then.
    pub async fn volume_create(&self, request: CreateVolume) -> Result<Arc<Volume<D>>, PoolError> {
        Ok(filling::create(self, request).await?.0)
    }

    /// Creates a volume or a store. Whatever has to read as zeroes is zeroed first.
    pub(super) async fn create(
        &self,
        request: CreateVolume,
        purpose: Purpose,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        Box::pin(self.create_with(request, purpose, &|_, _| None)).await
    }

    /// As [`Pool::create`], but the data is not zeroed if `origin_of` returns an origin for the volume as it was placed.
    pub(super) async fn create_with(
        &self,
        mut request: CreateVolume,
        purpose: Purpose,
        origin_of: OriginOf<'_, D>,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        // Each round leaves one more device out.
        loop {
            let mut dispensable = None;
            let created = self.try_create(
                request.clone(),
                purpose.clone(),
                origin_of,
                &mut dispensable,
            );
            let error = match boxed(created).await {
                Err(error) => error,
                created => return created,
            };
            let Some(refused) = dispensable.and_then(|it| it.culprit(&error)) else {
                return Err(error);
            };
            tracing::warn!(volume = request.name, %error, "a copy of the new keys cannot be made");
            request.refused_keys.push(refused);
        }
    }

    /// One attempt. It sets `dispensable` once the volume is placed.
    async fn try_create(
        &self,
        mut request: CreateVolume,
        purpose: Purpose,
        origin_of: OriginOf<'_, D>,
        dispensable: &mut Option<Dispensable<D>>,
    ) -> Result<Arc<Volume<D>>, PoolError> {
        let name = request.name.clone();
        let mut inner = self.settled().await?;
        let source = match purpose {
            Purpose::Fork(source) => Some(source),
            _ => None,
        };
        if let Some(source) = source {
            thin::shape_like(inner.config()?, source, &mut request);
        }
        request.checksums = Some(block_checksums::of_new(self, &inner, &request, &purpose)?);
        let (wanted, given) = (request.lun, request.identity.clone());
        let (luns_held, is_urgent) = (request.luns_held.clone(), request.is_urgent);
        let Draft {
            mut record,
            reserved,
        } = match (&purpose, wanted) {
            (Purpose::Store(store), Some(lun)) => {
                let key = VolumeKey::store(lun, store.kind);
                if self.volume_by_key(key).is_some()
                    || inner.making.values().any(|other| *other == key)
                {
                    return Err(PoolError::NameTaken {
                        what: "store",
                        name,
                    });
                }
                let _spare = key
                    .is_slab()
                    .then(|| thin::hold_spare(self, &inner))
                    .transpose()?;
                draft(&mut inner, request, key)?
            }
            _ => {
                let bytes = request.size_bytes.saturating_mul(request.mirrors as u64);
                let is_counted = !request.is_mailbox;
                if request.is_mailbox {
                    // A promotion asks again after these refusals. A snapshot store must not get the room in between.
                    if let Some(lun) = wanted.filter(|_| iscsi_name::tenant::of(&name).is_none()) {
                        self.named_lun(&inner, lun)?;
                    }
                    check_identity(&inner, given.as_ref())?;
                    inner.aside.free_mailbox(&name);
                }
                self.draft(&mut inner, request).or_else(|error| {
                    if is_counted && matches!(error, PoolError::NoSpace { .. }) {
                        tenants::check_requested_quota(self, &inner, &name, bytes)?;
                    }
                    Err(error)
                })?
            }
        };
        match &purpose {
            Purpose::Plain | Purpose::Fork(_) => {}
            Purpose::Store(store) => record.store = Some(store.clone()),
            Purpose::Reader(_, origin) => record.origin = Some(origin.clone()),
            Purpose::Import(_) => record.incomplete = true,
        }
        region_logs::lay_out(self, &mut record);
        // Check before any time is spent on zeroing.
        tenants::check_quota(self, &inner, &record)?;
        capacity::check(&inner, &[&record])?;
        let is_thick = record.thin.is_none();
        if is_thick && record.origin.is_none() {
            record.origin = origin_of(&inner, &record);
        }
        let key = record.key();
        let map = map_of(&record)?;
        let replicas = keys_replicas(&inner.devices, &record, &map);
        let devices = inner.devices.clone();
        // A volume with an origin is filled before it is read, and so is each slot of a snapshot store or a slab.
        let is_filled = is_thick && record.origin.is_some()
            || matches!(key.kind, Some(StoreKind::Snapshots | StoreKind::Slab));
        let dispensable = &*dispensable.insert(Dispensable::of(&inner, &record));
        let mut extents = inner.on_devices(to_zero(&record, is_filled));
        extents.retain(|(device, _)| !dispensable.has(device.uuid()));
        let content = if is_filled {
            Content::Unused
        } else {
            Content::Zeroes
        };
        inner.making.insert(name.clone(), key);
        drop(inner);
        // Old data must be erased before the volume exists.
        let made = async {
            let (zeroed, erased) = zip(zero(&extents), dispensable.erase_keys(&record)).await;
            zeroed.and(erased)?;
            // A guest's write may be waiting for this slab, and each step can be a round trip to another server.
            let logs = boxed(async {
                take_space_of_logs(&devices, &record).await?;
                format_checksums(&record, &map, &devices, content).await?;
                Ok::<_, PoolError>(RegionTracker::create_if_needed(&record, &map, &devices).await?)
            });
            let keys = boxed(dispensable.create_keys(&record, replicas, self.boot_id));
            let (tracker, region) = zip(logs, keys).await;
            let (tracker, region) = (tracker?, region?);
            let layout = Layout::new(&record, map, &devices, tracker)
                .map_err(|problem| PoolError::Inconsistent { problem })?;
            Ok::<_, PoolError>((region, layout))
        }
        .await;
        let mut inner = self.inner.lock().await;
        inner.making.remove(&name);
        let (private_region, layout) = match made {
            Ok(made) => made,
            Err(error) => {
                reserved.freed();
                return Err(error);
            }
        };
        self.settle(&mut inner).await?;
        if let Err(error) = check_usable(&inner, &record) {
            reserved.freed();
            return Err(error);
        }
        // Another volume may have been created with this identity meanwhile.
        check_identity(&inner, given.as_ref())?;
        let edits = self.edits_beside(&inner, &purpose, &mut record)?;
        tenants::check_quota(self, &inner, &record)?;
        let mut pool = inner.config()?.pool.clone();
        if wanted.is_none() && record.tenancy.is_none() {
            pool.next_lun = (key.lun + 1) % LUNS;
        }
        let of_tenant = super::tenants::give_lun(inner.config()?, &mut record, wanted, &luns_held)?;
        let branch = thin::give_branch(&inner, &mut pool, &mut record, source)?;
        let mut changes = vec![Change::Pool(pool), Change::Volume(Box::new(record.clone()))];
        changes.extend(branch.map(Change::Branch));
        changes.extend(of_tenant);
        if is_urgent && let Some(store) = &mut inner.config {
            store.open_reserve_to(record.uuid);
        }
        self.commit(&mut inner, edits, changes).await?;
        reserved.committed();
        let volume = Arc::new(
            Volume::new(record, layout, private_region, self.clock.clone())
                .with_reports(self.keeper.reports())
                .with_thin(&thin::map(self)),
        );
        volume
            .origin()
            .set_creating(volume.record().origin.is_some());
        if let Purpose::Import(transfer) = purpose {
            volume.transfer().change(|slot| *slot = Some(transfer));
        }
        self.update_volumes(|volumes| volumes.insert(key, volume.clone()));
        Ok(volume)
    }

    /// What changes in other volumes with the commit that creates `record`.
    fn edits_beside(
        &self,
        inner: &Inner<D>,
        purpose: &Purpose,
        record: &mut VolumeRecord,
    ) -> Result<Vec<Edit<D>>, PoolError> {
        let find = |uuid| {
            self.volume_with(uuid)
                .ok_or_else(|| PoolError::NoSuchVolume {
                    name: record.name.clone(),
                })
        };
        match purpose {
            Purpose::Store(store) if store.kind == StoreKind::Slab => {
                thin::prepare_slab(self, inner.config()?, store.owner, record);
                Ok(Vec::new())
            }
            Purpose::Store(store) => {
                let edit = self.edit(inner, &find(store.owner)?, |owner| {
                    // The owner may have been renamed meanwhile.
                    (record.name, record.placement) =
                        (store.kind.name(&owner.name), owner.placement.clone());

                    Ok(())
                });
                Ok(vec![edit?])
            }
            Purpose::Reader(
                reader,
                OriginRecord {
                    source: Some(source),
                    ..
                },
            ) => {
                let edit = self.edit(inner, &find(source.volume)?, |owner| {
                    for snapshot in owner
                        .snapshots
                        .iter_mut()
                        .filter(|it| it.uuid == source.snapshot)
                    {
                        snapshot.readers.insert(record.uuid, *reader);
                    }
                    Ok(())
                });
                Ok(vec![edit?])
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Checks whether all these volumes could be created in this order. Nothing changes.
    ///
    /// # Errors
    /// The position of the first volume that could not be created, and the reason.
    pub async fn volumes_fit(&self, requests: Vec<CreateVolume>) -> Result<(), (usize, PoolError)> {
        let position = Cell::new(0);
        let fit = self.with_room(async || {
            let fit = self.fit_now(requests.clone()).await;
            fit.map_err(|(first, error)| {
                position.set(first);
                error
            })
        });
        fit.await.map_err(|error| (position.get(), error))
    }

    async fn fit_now(&self, requests: Vec<CreateVolume>) -> Result<(), (usize, PoolError)> {
        let mut inner = self.settled().await.map_err(|error| (0, error))?;
        let mut drafts: Vec<Draft> = Vec::new();
        let fit = requests.into_iter().try_for_each(|mut request| {
            let name = request.name.clone();
            let draft = check_request(&request)
                .and_then(|()| check_beside(&drafts, request.identity.as_ref()))
                .and_then(|()| block_checksums::of_new(self, &inner, &request, &Purpose::Plain))
                .and_then(|has_checksums| {
                    request.checksums = Some(has_checksums);
                    self.draft(&mut inner, request)
                })
                .map_err(|error| (drafts.len(), error))?;
            inner.making.insert(name, draft.record.key());
            drafts.push(draft);
            Ok(())
        });
        for Draft { record, reserved } in drafts {
            inner.making.remove(&record.name);
            reserved.freed();
        }
        fit
    }

    /// Builds the record of a new volume, and reserves its extents.
    pub(super) fn draft(
        &self,
        inner: &mut Inner<D>,
        request: CreateVolume,
    ) -> Result<Draft, PoolError> {
        self.check_volume_name(inner, &request.name)?;
        if !request.prefix_grants.is_empty() {
            self.check_prefix_grants()?;
        }
        self.check_padding(request.size_bytes)?;
        if !request.labels.is_empty() {
            self.require(Feature::Labels, "labels")?;
        }
        if request.identity.as_ref().is_some_and(|it| it.is_eui()) {
            self.require(Feature::Eui64, "volumes with an EUI-64")?;
        }
        if request.verify_every_s.is_some() {
            self.require(Feature::Checksums, "scheduled verification")?;
        }
        if !request.limits.is_empty() {
            self.require(Feature::Limits, "rate limits")?;
        }
        if request.thin {
            self.require(Feature::Thin, "thin volumes")?;
        }
        let lun = match request.lun {
            wanted if iscsi_name::tenant::of(&request.name).is_some() => {
                self.number_for_tenant(inner, wanted)?
            }
            Some(lun) => self.named_lun(inner, lun)?,
            None => self.free_lun(inner, &request.luns_held)?,
        };
        let thin = request.thin.then_some(request.chunk_bytes);
        let mut draft = draft(inner, request, VolumeKey::volume(lun))?;
        if let Some(chunk_bytes) = thin {
            thin::mark(self, &mut draft.record, chunk_bytes);
        }
        if draft.record.has_foreign_identity() {
            self.require(Feature::Imports, "identities from other storage")?;
        }
        Ok(draft)
    }

    /// Refuses a name that a volume has or is about to get.
    pub(super) fn check_volume_name(
        &self,
        inner: &mut Inner<D>,
        name: &str,
    ) -> Result<(), PoolError> {
        if inner.making.contains_key(name) || inner.is_volume_name(name)? {
            if self
                .volume(name)
                .is_ok_and(|volume| volume.record().incomplete)
            {
                return Err(super::SnapshotError::Receiving {
                    volume: name.into(),
                }
                .into());
            }
            return Err(PoolError::NameTaken {
                what: "volume",
                name: name.into(),
            });
        }
        Ok(())
    }
}

/// The extents of a new volume that must read as zeroes. Its data need not if it `is_filled` before it is read. Its checksums
/// never need to.
fn to_zero(record: &VolumeRecord, is_filled: bool) -> Vec<Extent> {
    let of_plexes = record.plexes.iter().flat_map(|plex| {
        let columns = plex.columns.iter().filter(move |_| !is_filled);
        columns
            .flat_map(|column| &column.extents)
            .chain([&plex.log])
    });
    let of_keys = record.keys.iter().map(|keys| &keys.extent);
    of_plexes.chain(of_keys).copied().collect()
}

/// Devices may have become unusable while the lock was not held.
fn check_usable<D: BlockDevice>(inner: &Inner<D>, record: &VolumeRecord) -> Result<(), PoolError> {
    let devices: BTreeSet<Uuid> = record.extents().map(|extent| extent.device).collect();
    for device in devices {
        inner.check_usable(device)?;
    }
    Ok(())
}

/// Refuses a given identity that another volume has. A generated one is always unique.
fn check_identity<D: BlockDevice>(
    inner: &Inner<D>,
    given: Option<&VolumeIdentity>,
) -> Result<(), PoolError> {
    match given {
        Some(identity) => identity.check_free(&mut inner.config()?.volumes.values()),
        None => Ok(()),
    }
}

/// The same check among volumes that are not created yet.
fn check_beside(drafts: &[Draft], given: Option<&VolumeIdentity>) -> Result<(), PoolError> {
    let mut records = drafts.iter().map(|draft| &draft.record);
    given.map_or(Ok(()), |identity| identity.check_free(&mut records))
}

fn draft<D: BlockDevice>(
    inner: &mut Inner<D>,
    request: CreateVolume,
    key: VolumeKey,
) -> Result<Draft, PoolError> {
    check_identity(inner, request.identity.as_ref())?;
    let placement = match key.is_slab() {
        true => place::devices_of_slab(inner.config()?, &request),
        false => place::placement(inner, &request)?,
    };
    inner.computers().check_named_keys(&request.keys_on)?;
    let keys_placement = inner.named(&request.keys_on, None)?;
    if keys_placement.len() < request.keys_on.len() {
        return Err(PoolError::KeysTwice {
            name: twice(&request.keys_on),
        });
    }
    let keys_wanted = keys_wanted(keys_placement.len())?;
    let placed = match inner.held.take_volume(&request) {
        Some(placed) => placed,
        None => place(inner, &request, key, &placement, &keys_placement)?,
    };
    let uuid = request.uuid.unwrap_or_else(fresh_uuid);
    let identity = request.identity;
    let identity = identity.unwrap_or_else(|| VolumeIdentity::of(uuid));
    // The commit that creates the volume gives it its LUN.
    let is_of_tenant = iscsi_name::tenant::of(&request.name).is_some() && key.kind.is_none();
    let tenancy = is_of_tenant.then_some(pool_config::Tenancy {
        lun: 0,
        is_mailbox: request.is_mailbox,
        provider_limits: request.provider_limits.filter(|it| *it != request.limits),
    });
    let padding_bytes = padding_of(request.size_bytes);
    let size_bytes = request.size_bytes + padding_bytes;
    let queue = super::jobs::later_copies(placed.plexes.len(), request.mirrors);
    let record = VolumeRecord {
        uuid,
        name: request.name,
        tenancy,
        limits: request.limits,
        lun: key.lun,
        naa: identity.naa,
        serial: identity.serial,
        size_bytes,
        padding_bytes,
        block_size: request.block_size,
        persist: request.persist,
        writes: request.writes,
        region_bytes: region_bytes_for(size_bytes),
        plexes: placed.plexes,
        keys: placed.keys,
        keys_wanted,
        placement,
        keys_placement,
        keys_doubtful: false,
        rolled_back: None,
        snapshots: Vec::new(),
        restoring: None,
        origin: None,
        incomplete: false,
        replica: request.replica,
        known_as: None,
        extent_bytes: None,
        resume: pool_config::Resume {
            queue,
            ..Default::default()
        },
        pool_verify: Default::default(),
        protected: false,
        checksums: (request.checksums == Some(true)).then(ChecksumsRecord::default),
        verify: request.verify_every_s.map(pool_config::VerifyRecord::new),
        store: None,
        thin: None,
        job: None,
        grants: request.grants,
        labels: request.labels,
        prefix_grants: prefix_grants(&request.prefix_grants)?,
    };
    Ok(Draft {
        record,
        reserved: placed.reserved,
    })
}

/// The first name that appears twice.
pub(super) fn twice(names: &[String]) -> String {
    let mut seen = BTreeSet::new();
    names
        .iter()
        .find(|name| !seen.insert(*name))
        .cloned()
        .unwrap_or_default()
}
