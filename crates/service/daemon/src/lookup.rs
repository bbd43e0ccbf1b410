//! Finds volumes, devices and their users for a command. The errors are ready for the operator.

use std::sync::Arc;

use api::failure::Failure;
use disks::disk::Disk;
use logical_unit::Target;
use portals::Service;
use uuid::Uuid;
use volume_manager::pool::{SnapshotError, devices};
use volume_manager::{Access, DeviceInfo, Pool, Volume};

use crate::explain::explain;
use crate::threads::Threads;

/// Finds the volume `name`. Fails for a hidden volume: a store or a slab.
pub fn volume(pool: &Pool<Disk>, name: &str) -> Result<Arc<Volume<Disk>>, Failure> {
    pool.own_volume(name).map_err(|error| explain(&error))
}

/// Finds the volume `name`, which may also be a snapshot store. This is for commands that only look at a volume's copies and
/// jobs.
pub fn volume_or_store(pool: &Pool<Disk>, name: &str) -> Result<Arc<Volume<Disk>>, Failure> {
    pool.volume(name).map_err(|error| explain(&error))
}

/// Refuses a volume that is protected from deletion and rollback.
pub fn check_unprotected(volume: &Volume<Disk>) -> Result<(), Failure> {
    SnapshotError::check_unprotected(&volume.record()).map_err(|error| explain(&error.into()))
}

/// The name of the volume `uuid`, or the UUID as text if the pool has no such volume.
pub fn volume_name(pool: &Pool<Disk>, uuid: Uuid) -> String {
    let mut volumes = pool.volumes().into_iter();
    volumes
        .find(|volume| volume.uuid() == uuid)
        .map_or_else(|| uuid.to_string(), |volume| volume.record().name.clone())
}

/// All devices of the pool.
pub fn device_infos(pool: &Arc<Pool<Disk>>, threads: &Threads) -> Result<Vec<DeviceInfo>, Failure> {
    let pool = Arc::clone(pool);
    threads.run(move || async move { devices::list(&pool).await })
}

/// The device `name`.
pub fn device_info(
    pool: &Arc<Pool<Disk>>,
    threads: &Threads,
    name: &str,
) -> Result<DeviceInfo, Failure> {
    let pool = Arc::clone(pool);
    let name = name.to_owned();
    threads
        .run(move || async move { devices::get(&pool, &name).await })?
        .map_err(|error| explain(&error))
}

/// The initiators that are logged in.
pub fn logged_in(service: &Service<Disk>) -> Vec<String> {
    let sessions = service.sessions().into_iter();
    let sessions = sessions.filter(|session| !session.discovery);
    let mut users: Vec<String> = sessions.map(|session| session.initiator).collect();
    users.sort();
    users.dedup();
    users
}

/// Whether a session has access to a volume.
pub fn may_use(
    target: &Target<Disk>,
    volume: &Volume<Disk>,
    session: &portals::SessionInfo,
) -> bool {
    !session.discovery
        && volume.record().tenant() == session.tenant.as_deref()
        && access_of(target, volume, &session.initiator) != Access::None
}

/// The access that `initiator` has been granted to `volume`. `Access::None` if the volume is hidden or not served.
pub fn access_of(target: &Target<Disk>, volume: &Volume<Disk>, initiator: &str) -> Access {
    let unit = target
        .logical_unit(volume.lun())
        .filter(|_| !volume.is_store());
    let granted = unit.and_then(|unit| unit.granted(initiator));
    granted.unwrap_or(Access::None)
}
