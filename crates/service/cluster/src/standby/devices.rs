//! The devices of a standby, and all that it learns from them. This file opens and closes them.

mod label_check;
mod lent;
mod marks;
mod new_path;
mod plan;
mod remembered;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::failure::Failure;
use block::BlockDevice;
use disks::device_list::{DeviceList, Entry, LIST_NAME, unwritten};
use disks::disk::{Address, Disk, address, kept_form};
use disks::encryption::locks::Locks;
use disks::find_disk;
use disks::on_reactor::on_reactor;
use disks::opener::Opener;
use host::state_file::worker;
use links::Links;
use reactor::Handle;
use uuid::Uuid;
use volume_manager::label::{Label, LabelError};
use volume_manager::mark::ServingMark;
use volume_manager::standby::{self, PROMPT, STILL, Watch};

use self::label_check::LabelCheck;
use self::new_path::Offer;
use self::remembered::Remembered;
use super::Daemon;
use crate::{Notice, addresses};

/// The pause between two attempts to open a device.
const OPEN_EVERY: Duration = Duration::from_secs(2);
/// The pause between two attempts to open a device in a pool of local disks. There, a device returns as soon as its computer
/// does.
const OPEN_LENT_EVERY: Duration = Duration::from_millis(250);
/// A device that has answered only with errors for this long is closed and opened again.
const REOPEN_AFTER: Duration = Duration::from_secs(5);

/// The devices of the pool, as a standby sees them.
pub(super) struct Devices {
    /// This server's state directory, name and key.
    state: PathBuf,
    name: String,
    key: u64,
    started: Instant,
    links: Arc<Links>,
    pub(super) opener: PoolOpener,

    open: Vec<OpenDevice>,
    away: BTreeMap<PathBuf, Away>,
    /// Receives the devices that `device online --path` has opened at a new path.
    offers: mpsc::Receiver<Offer>,
    /// Decides from the serving marks when a takeover is due.
    pub(super) watch: Watch,
    remembered: Remembered,

    notice: Option<Notice>,
    /// The opening of the pool in which the notice was written, and the notice's number.
    notice_of: (u64, u64),
    /// `notice` is the one that the newest serving mark names, and this server has seen the heartbeat of the server that wrote
    /// it.
    is_notice_current: bool,
    /// The newest serving mark from the latest round of reads that found one.
    last_mark: Option<ServingMark>,
}

/// The result of reading a device's serving mark.
enum Reading {
    /// The serving mark, if the device has one.
    Mark(Option<ServingMark>),
    /// An error.
    Failed(String),
    /// The computer that lends the device does not answer.
    Disconnected(String),
    /// The device has not answered in time.
    Late,
}

/// A device that is open for reading.
struct OpenDevice {
    uuid: Uuid,
    label: Label,
    label_check: LabelCheck,
    entry: Entry,
    disk: Arc<Disk>,
    /// The latest reading succeeded.
    is_answering: bool,
    /// The device's reads time out, and not only because it is reconnecting: at least one timed out while the connection worked.
    hangs: bool,
    /// The device's target says that this server may only read it.
    is_write_protected: bool,
    /// Why this server cannot take the device with a reservation, if it cannot.
    without_reservations: Option<String>,
    /// The latest serving mark that was read. `None` before the first read, and `Some(None)` if the device has no mark.
    read: Option<Option<ServingMark>>,
    /// When the serving mark was last seen to change.
    moved: Option<Instant>,
    /// Since when the device's reads have failed, and the latest error.
    failing: Option<(Instant, String)>,
    /// The connection to the device's lender is lost, so the device must be opened again.
    is_disconnected: bool,
}

impl OpenDevice {
    fn note(&mut self, reading: &Reading) {
        let now = Instant::now();
        self.is_answering = matches!(reading, Reading::Mark(_));
        self.hangs =
            matches!(reading, Reading::Late) && (self.hangs || !self.disk.is_reconnecting());
        match reading {
            Reading::Mark(mark) => {
                if self.read.as_ref().is_some_and(|before| before != mark) {
                    self.moved = Some(now);
                }
                self.read = Some(mark.clone());
                self.failing = None;
            }
            Reading::Failed(error) | Reading::Disconnected(error) => {
                self.is_disconnected = matches!(reading, Reading::Disconnected(_));
                let since = self.failing.as_ref().map_or(now, |(since, _)| *since);
                self.failing = Some((since, error.clone()));
            }
            Reading::Late => {}
        }
    }

    /// Whether the device's serving mark has changed within [`STILL`].
    fn has_heartbeat(&self) -> bool {
        self.moved.is_some_and(|moved| moved.elapsed() < STILL)
    }

    /// The error of the device's latest completed read, if that read failed.
    fn error(&self) -> Option<String> {
        self.failing.as_ref().map(|(_, error)| error.clone())
    }
}

type Opening = JoinHandle<Result<OpenDevice, Failure>>;

/// A device that is not open.
struct Away {
    entry: Entry,
    tried: Option<Instant>,
    opening: Option<Opening>,
    why: String,
}

impl Away {
    /// A device that is to be opened.
    fn new(entry: Entry) -> Self {
        Self {
            entry,
            tried: None,
            opening: None,
            why: "it has not been opened yet".to_owned(),
        }
    }
}

/// Opens the devices of one pool for reading.
#[derive(Clone)]
pub struct PoolOpener {
    /// Opens any device.
    pub opener: Arc<Opener>,
    /// The reactor that reads the devices.
    pub control: Handle,
    pub(super) pool: Uuid,
    offers: mpsc::Sender<Offer>,
}

impl PoolOpener {
    /// Opens a device, which must be of the pool.
    fn open(&self, entry: &Entry) -> Result<OpenDevice, Failure> {
        let disk = Arc::new(self.opener.open(entry)?);
        let (path, asked) = (entry.path.display().to_string(), Arc::clone(&disk));
        let (label, taken) = on_reactor(&self.control, move || async move {
            let label = standby::identify(path, Arc::clone(&asked), reactor::clock()).await;
            // No server has the key 0, so this only asks whether the device can be taken at all.
            (
                label,
                reactor::timeout(OPEN_EVERY, asked.is_taken_with(0)).await,
            )
        })?;
        let refusal = taken.ok().and_then(Result::err);
        let refusal = refusal.filter(|error| error.kind() == std::io::ErrorKind::Unsupported);
        let without_reservations = refusal.map(|error| error.to_string());
        let label = label.map_err(|error| Failure::failed(error.to_string()));
        match label {
            Ok(label) if label.pool == self.pool => Ok(OpenDevice {
                uuid: label.device,
                label,
                label_check: LabelCheck::after(None),
                is_disconnected: false,
                entry: entry.clone(),
                disk,
                is_answering: false,
                hangs: false,
                is_write_protected: false,
                without_reservations,
                read: None,
                moved: None,
                failing: None,
            }),
            other => {
                disk.close();
                Err(other
                    .err()
                    .unwrap_or_else(|| Failure::refused("it belongs to another pool")))
            }
        }
    }

    /// Adds devices to the device list in `state`, or changes their secret file. The change takes effect at the next start.
    ///
    /// # Errors
    /// A device cannot be opened, or does not belong to the pool. Nothing has changed then.
    pub fn list(
        &self,
        state: &Path,
        paths: Vec<PathBuf>,
        secret_file: Option<&Path>,
    ) -> Result<(), Failure> {
        let mut list = DeviceList::load(state)?;
        let mut entries = Vec::new();
        for path in paths {
            let path = kept_form(path)?;
            let needs_secret = address(&path)?.filter(Address::needs_secret);
            let known = list.get(&path);
            let secret_file = secret_file.or(known.and_then(|known| known.secret_file.as_deref()));
            let entry = Entry {
                secret_file: needs_secret.and(secret_file.map(Path::to_owned)),
                ..Entry::shared(path)
            };
            // Test only a new or changed entry. The standby already has a listed device open, and opening it a second time would
            // be refused, or would end the first session.
            if known != Some(&entry) {
                let about = entry.path.display().to_string();
                let open = self.open(&entry).map_err(|failure| failure.about(&about))?;
                open.disk.close();
                entries.push(entry);
            }
        }
        let mut entries = entries.into_iter();
        entries.try_for_each(|entry| list.put(entry).map_err(|error| unwritten(&error)))
    }
}

impl Devices {
    /// The devices `entries` of the pool `pool`. None is open yet.
    pub(super) fn new(daemon: &Daemon<'_>, entries: &[Entry], pool: Uuid) -> Self {
        let away = |entry: &Entry| (entry.path.clone(), Away::new(entry.clone()));
        let (offering, offers) = mpsc::channel();
        Self {
            state: daemon.state.to_owned(),
            name: daemon.name.to_owned(),
            key: daemon.key,
            started: Instant::now(),
            links: Arc::clone(daemon.links),
            opener: PoolOpener {
                opener: Arc::clone(daemon.opener),
                control: daemon.control.clone(),
                pool,
                offers: offering,
            },
            open: Vec::new(),
            away: entries.iter().map(away).collect(),
            offers,
            watch: Watch::new(daemon.server.clone(), daemon.key),
            remembered: Remembered::new(daemon.state),
            notice: None,
            notice_of: (0, 0),
            is_notice_current: false,
            last_mark: None,
        }
    }

    /// Starts to open the devices that are not open, and collects the attempts that have finished. It does not block.
    pub(super) fn open_missing(&mut self) {
        self.close_failing();
        self.accept_offers();
        let (is_wanted, mut searches) = (self.lacks(), self.searches());
        let mut opened = Vec::new();
        for (path, away) in &mut self.away {
            if let Some(opening) = away.opening.take_if(|opening| opening.is_finished()) {
                match opening.join() {
                    Ok(Ok(open)) => {
                        opened.push((path.clone(), open));
                        continue;
                    }
                    Ok(Err(failure)) => away.why = failure.to_string(),
                    Err(_) => away.why = "opening it did not finish".to_owned(),
                }
            }
            let pause = if self.links.is_in_pool() {
                OPEN_LENT_EVERY
            } else {
                OPEN_EVERY
            };
            let rests = away.tried.is_some_and(|tried| tried.elapsed() < pause);
            if away.opening.is_none() && !rests {
                away.tried = Some(Instant::now());
                let (devices, entry) = (self.opener.clone(), away.entry.clone());
                let thread = std::thread::Builder::new().name("open-device".to_owned());
                let is_wanted = is_wanted.clone();
                // The path of a disk may have changed, or may differ from the active server's path. So the disk is found by its
                // label.
                let (links, search) = (Arc::clone(&self.links), searches.remove(path));
                let open = move || match search {
                    Some((address, search)) => devices.open_lent(&links, address, search),
                    None => {
                        let entry = find_disk::for_standby(&entry, devices.pool, is_wanted)?;
                        Locks::of(links.state()).remember(&entry.path);
                        devices.open(&entry)
                    }
                };
                match thread.spawn(open) {
                    Ok(opening) => away.opening = Some(opening),
                    Err(error) => away.why = error.to_string(),
                }
            }
        }
        let mut has_moved = false;
        for (path, open) in opened {
            // Two searches by label may have found the same disk. Close the second result. Its path stays in `away`, and is
            // searched again later.
            if self.links.is_in_pool() && self.open.iter().any(|it| it.uuid == open.uuid) {
                open.disk.close();
                continue;
            }
            has_moved |= open.entry.path != path;
            self.away.remove(&path);
            self.open.push(open);
        }
        if has_moved {
            self.record_devices();
        }
    }

    /// Returns a filter for the search by label. It accepts the UUID of a device that is not open yet, and that the notice lists
    /// with a local path. Without a notice, it accepts every device that is not open.
    fn lacks(&self) -> impl Fn(Uuid) -> bool + Clone + Send + use<> {
        let open: Vec<Uuid> = self.open.iter().map(|open| open.uuid).collect();
        let listed: Option<Vec<Uuid>> = self.notice.as_ref().map(|notice| {
            let local = notice.devices.iter().filter(|it| it.path.is_absolute());
            local.map(|device| device.uuid).collect()
        });
        move |device| {
            !open.contains(&device) && listed.as_ref().is_none_or(|all| all.contains(&device))
        }
    }

    /// Closes the devices that are disconnected or keep failing. Opening them again may succeed where an old session or file
    /// handle never recovers.
    fn close_failing(&mut self) {
        for open in std::mem::take(&mut self.open) {
            match open.failing {
                Some((since, why)) if open.is_disconnected || since.elapsed() >= REOPEN_AFTER => {
                    open.disk.close();
                    self.watch.silent(open.uuid);
                    let path = open.entry.path.clone();
                    let away = Away::new(open.entry);
                    self.away.insert(path, Away { why, ..away });
                }
                _ => self.open.push(open),
            }
        }
    }

    /// Follows a new notice: looks for new devices where the active server has them, and forgets those that have left.
    fn follow(&mut self, notice: &Notice) {
        for device in &notice.devices {
            let is_open = self.open.iter().any(|open| open.uuid == device.uuid);
            // A notice from before the pool's first join lists plain local paths of the other server. On this server, those paths
            // would lead to other disks, so they are not opened.
            let is_elsewhere = device.path.is_absolute() && self.links.is_in_pool();
            if !is_open && !is_elsewhere && !self.away.contains_key(&device.path) {
                let away = Away::new(Entry::shared(device.path.clone()));
                self.away.insert(device.path.clone(), away);
            }
        }
        if self.notice.is_none() {
            // This is the first notice since the start. This server may have been active until a moment ago, and restarted
            // without removing the pool addresses. So remove them now.
            notice.addresses.iter().for_each(addresses::give_up);
        }
        // Close the devices that have left the pool. An open device that the notice does not list may also be newer than the
        // notice, so its label is read below to tell the two cases apart.
        let belongs = |open: &OpenDevice| {
            // The notice may list both a dead disk and its replacement at one path. So the open device is also checked by its
            // label if the notice lists another device at its path.
            let mut there = notice
                .devices
                .iter()
                .filter(|it| it.path == open.entry.path);
            notice.devices.iter().any(|device| device.uuid == open.uuid)
                && there.all(|device| device.uuid == open.uuid)
        };
        let (known, unknown): (Vec<OpenDevice>, Vec<OpenDevice>) = std::mem::take(&mut self.open)
            .into_iter()
            .partition(belongs);
        self.open = known;
        for open in unknown {
            let path = open.entry.path.display().to_string();
            let disk = Arc::clone(&open.disk);
            let label = on_reactor(&self.opener.control, move || async move {
                reactor::timeout(PROMPT, standby::identify(path, disk, reactor::clock())).await
            });
            // A device that was removed from the pool has no valid label any more. A read error or a timeout proves nothing, so
            // such a device stays open.
            let has_left = match label {
                Ok(Ok(Ok(label))) => label.pool != self.opener.pool || label.device != open.uuid,
                Ok(Ok(Err(LabelError::Device(_)))) | Ok(Err(_)) | Err(_) => false,
                Ok(Ok(Err(_))) => true,
            };
            if has_left {
                open.disk.close();
                self.watch.silent(open.uuid);
            } else {
                self.open.push(open);
            }
        }
        let is_open = |path: &PathBuf| notice.devices.iter().any(|device| device.path == *path);
        if self.open.len() == notice.devices.len() {
            self.away.retain(|away, _| is_open(away));
        }
        self.record_devices_with(Some(notice));
    }

    fn record_devices(&self) {
        self.record_devices_with(self.notice.as_ref());
    }

    fn record_devices_with(&self, notice: Option<&Notice>) {
        if self.links.is_in_pool()
            && let Err(error) = worker::run_soon(&self.state.join(LIST_NAME), self.listing(notice))
        {
            tracing::warn!(%error, "the devices are not recorded for the next start");
        }
    }

    /// Returns a function that writes the device list to the state directory. In a pool of local disks, no operator gives a
    /// server this list. The server needs it at its next start, when it may not reach any device that has a notice.
    fn listing(&self, notice: Option<&Notice>) -> impl FnOnce() -> std::io::Result<()> + use<> {
        let open = self.open.iter().map(|open| &open.entry);
        let mut entries: Vec<Entry> = open
            .chain(self.away.values().map(|away| &away.entry))
            .cloned()
            .collect();
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        entries.dedup_by(|a, b| a.path == b.path);
        let known = notice.map(|notice| lent::known(self.opener.pool, notice));
        let state = self.state.clone();
        move || {
            let loaded = DeviceList::load(&state);
            let mut list = loaded.map_err(|failure| std::io::Error::other(failure.message))?;
            if list.entries() != entries {
                list.replace_all(entries)?;
            }
            known.map_or(Ok(()), |known| list.know(known))
        }
    }
}
