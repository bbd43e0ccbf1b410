//! Opening devices and the pool on them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use api::events::Event;
use api::failure::Failure;
use block::BlockDevice;
use block::join::{boxed, join_all};
use daemon_process::patience;
use disks::device_list::{DeviceList, Entry, LIST_NAME};
use disks::disk::Disk;
use disks::find_disk;
use disks::opener::Opener;
use event_log::writer::EventLog;
use reactor::Handle;
use uuid::Uuid;
use volume_manager::pool::devices;
use volume_manager::standby::identify;
use volume_manager::{DeviceSource, Pool, PoolError, Server};

use crate::locked_disks::LockedDisks;

/// How long a start waits to read a device's label, when it checks that the device belongs to this pool.
const LABEL_PATIENCE: Duration = Duration::from_secs(10);

/// The kernel's identity of this boot.
pub fn boot_id() -> Result<Uuid, Failure> {
    const PATH: &str = "/proc/sys/kernel/random/boot_id";
    let unknown = |why: String| Failure::failed(format!("{PATH} cannot be used: {why}"));
    let text = std::fs::read_to_string(PATH).map_err(|error| unknown(error.to_string()))?;
    text.trim()
        .parse()
        .map_err(|error: uuid::Error| unknown(error.to_string()))
}

struct Opened {
    entry: Entry,
    device: Arc<Disk>,
}

/// Opens the devices of `list` and the pool on them, on the reactor `control`. Fails if another process uses a device. A missing
/// device is not an error: it is recorded in the event log, unless it is in `locked`. The pool decides what it can serve without
/// that device.
pub fn open(
    list: &mut DeviceList,
    control: &Handle,
    log: &EventLog,
    server: &Server,
    opener: &Opener,
    locked: &LockedDisks,
) -> Result<Arc<Pool<Disk>>, Failure> {
    let mut opened = Vec::new();
    let found = find_disk::at_start(list).map_err(|error| disks::device_list::unwritten(&error))?;
    let mut missing = Vec::new();
    let mut leave_out = |path: &Path, failure: Failure| {
        let failure = match locked.0.get(path) {
            Some(reason) => Failure::not_found(reason.clone()),
            None => {
                tracing::error!(path = %path.display(), %failure, "device not opened");
                failure
            }
        };
        missing.push((path.display().to_string(), failure));
    };
    for (path, failure) in found.missing {
        opener.note(&path, Some(&failure));
        leave_out(&path, failure);
    }
    let deadline = Instant::now() + patience::PATIENCE;
    // Open the devices in parallel, because a target that does not answer takes seconds to fail.
    let attempts: Vec<_> = std::thread::scope(|scope| {
        let attempt = |entry| scope.spawn(move || patience::until(deadline, || opener.open(entry)));
        let attempts: Vec<_> = found.entries.iter().map(attempt).collect();
        attempts.into_iter().map(ScopedJoinHandle::join).collect()
    });
    for (entry, attempt) in found.entries.iter().zip(attempts) {
        match attempt.unwrap_or_else(|_| Err(Failure::failed("opening it did not finish"))) {
            Ok(device) => opened.push(Opened {
                entry: entry.clone(),
                device: Arc::new(device),
            }),
            Err(failure) if failure.kind == api::failure::FailureKind::Busy => {
                return Err(failure);
            }
            Err(failure) => leave_out(&entry.path, failure),
        }
    }
    for (path, failure) in leave_out_foreign(list, control, &mut opened)? {
        opener.note(&path, Some(&failure));
        leave_out(&path, failure);
    }
    if opened.is_empty()
        && let Some((_, failure)) = missing.pop()
    {
        let attach = "attach the devices listed in devices.json of the state directory, or correct the path of a moved file there";
        let remedy = failure.advice.as_deref().unwrap_or(attach);
        return Err(Failure::failed(format!(
            "none of the pool's devices can be opened; the last error: {failure}"
        ))
        .advise(format!("{remedy}, then start again")));
    }
    let pool = assemble_settled(list, control, &opened, server).map_err(|mut failure| {
        for (path, why) in &missing {
            failure.message += &format!("; the device at {path} was not opened: {why}");
        }
        failure
    })?;
    missing.retain(|(path, _)| !locked.0.contains_key(Path::new(path)));
    for (path, failure) in missing {
        log.record(Event::DeviceNotOpened {
            path,
            reason: failure.to_string(),
        });
    }
    Ok(pool)
}

/// Closes the devices whose label is not that of the pool that was served last. Returns each one's path and the reason.
///
/// Without this, one swapped LUN would keep the whole pool from opening, and swapping the only device of a pool would make the
/// daemon serve a foreign pool.
fn leave_out_foreign(
    list: &DeviceList,
    control: &Handle,
    opened: &mut Vec<Opened>,
) -> Result<Vec<(PathBuf, Failure)>, Failure> {
    let Some(ours) = list.known().map(|known| known.pool) else {
        return Ok(Vec::new());
    };
    let disks: Vec<Arc<Disk>> = opened.iter().map(|it| Arc::clone(&it.device)).collect();
    let pools = disks::on_reactor::on_reactor(control, move || async move {
        let reads = disks.into_iter().map(|disk| {
            boxed(async move {
                let label = identify(disk.to_string(), disk, reactor::clock());
                // Keep a device whose label cannot be read now. Opening the pool checks its label again.
                let label = reactor::timeout(LABEL_PATIENCE, label).await.ok()?.ok()?;
                Some(label.pool)
            })
        });
        join_all(reads).await
    })?;
    let mut foreign = Vec::new();
    for (device, pool) in std::mem::take(opened).into_iter().zip(pools) {
        match pool.filter(|pool| *pool != ours && !device.entry.unsettled) {
            None => opened.push(device),
            Some(pool) => {
                device.device.close();
                let why = format!("another disk is in its place: it belongs to pool {pool}");
                let failure = Failure::refused(why).advise("put the right disk back");
                foreign.push((device.entry.path, failure));
            }
        }
    }
    Ok(foreign)
}

/// Opens the pool on `opened`. If that fails, tries again without the devices that were joining or leaving the pool.
fn assemble_settled(
    list: &mut DeviceList,
    control: &Handle,
    opened: &[Opened],
    server: &Server,
) -> Result<Arc<Pool<Disk>>, Failure> {
    let unsettled = opened.iter().any(|device| device.entry.unsettled);
    match assemble(list, opened, server, control, |_| true)? {
        Ok(pool) => settle(list, opened, control, pool),
        Err(error) if unsettled => {
            // After a crash while a device joined or left, its label may be partly written or already erased.
            tracing::warn!(%error, "opening the pool without the devices that were joining or leaving it");
            let settled = |entry: &Entry| !entry.unsettled;
            let expected = list.entries().iter().any(settled);
            if expected && !opened.iter().any(|device| settled(&device.entry)) {
                // The list also has devices that were not joining or leaving, but none of those could be opened. Fail, because a
                // second attempt would start with an empty pool and hide the problem.
                return Err(cannot_open(&error));
            }
            let pool = assemble(list, opened, server, control, |device| {
                settled(&device.entry)
            })?
            .map_err(|error| cannot_open(&error))?;
            settle(list, opened, control, pool)
        }
        Err(error) => Err(cannot_open(&error)),
    }
}

fn cannot_open(error: &PoolError) -> Failure {
    if let PoolError::Served { .. } = error {
        return Failure::refused(format!("the pool cannot be opened: {error}")).advise(format!(
            "nothing was changed on the devices; to leave the pool with that server, remove {LIST_NAME} and {} from the state directory here",
 disks::device_list::known::NAME
        ));
    }
    if let PoolError::Diverged { .. } | PoolError::UnknownAncestry { .. } = error {
        return Failure::refused(format!("the pool cannot be opened: {error}"))
            .advise("no data was changed on the devices");
    }
    let way_out = crate::explain::way_out(error)
        .unwrap_or_else(|| "see docs/operators/recovery.md".to_owned());
    let message = match error {
        PoolError::NotOpened { .. } => error.to_string(),
        _ => format!("the pool cannot be opened: {error}"),
    };
    Failure::failed(message).advise(format!("nothing was changed on the devices; {way_out}"))
}

fn assemble(
    list: &DeviceList,
    opened: &[Opened],
    server: &Server,
    control: &Handle,
    pick: impl Fn(&Opened) -> bool,
) -> Result<Result<Pool<Disk>, PoolError>, Failure> {
    let sources: Vec<_> = opened
        .iter()
        .filter(|device| pick(device))
        .map(|device| DeviceSource {
            path: device.entry.path.display().to_string(),
            device: Arc::clone(&device.device),
        })
        .collect();
    let server = server.clone();
    let counters = cluster::standby::counters::load(list.state());
    disks::on_reactor::on_reactor(control, move || async move {
        Pool::open_lazily(sources, server, None, counters, reactor::clock()).await
    })
}

/// Resolves the additions and removals of devices that a crash interrupted; their entries are marked `unsettled`. Such a device
/// stays in the list if the pool has it, and is removed from the list otherwise.
fn settle(
    list: &mut DeviceList,
    opened: &[Opened],
    control: &Handle,
    pool: Pool<Disk>,
) -> Result<Arc<Pool<Disk>>, Failure> {
    let pool = Arc::new(pool);
    let asked = Arc::clone(&pool);
    let known =
        disks::on_reactor::on_reactor(control, move || async move { devices::list(&asked).await })?;
    for device in opened.iter().filter(|device| device.entry.unsettled) {
        let path = device.entry.path.as_path();
        let belongs = known
            .iter()
            .any(|info| info.present && Path::new(&info.path) == path);
        let settled = if belongs {
            list.settle(path)
        } else {
            list.remove(path)
        };
        settled.map_err(|error| {
            Failure::failed(format!("the list of devices cannot be written: {error}"))
        })?;
    }
    Ok(pool)
}
