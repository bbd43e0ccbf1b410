//! `STATE/device-labels.json`: the identity of the pool and of each device, so that disks can be found by their labels.
//!
//! It is a file of its own because older versions refuse unknown fields in `devices.json`. It records when that list was last
//! written. If an operator or an older version has changed the list since, this file is ignored and written again.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use host::state_file::{Layout, StateFile};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Entry, LIST_NAME};

/// The name of the file in the state directory.
pub const NAME: &str = "device-labels.json";

const FILE: StateFile<Content> = StateFile::new(NAME)
    .layout(Layout::Text)
    .advice("the labels at the listed paths identify the pool");

/// The UUIDs of the pool and of all its devices, including the devices that are missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// The pool.
    pub pool: Uuid,
    /// Its devices.
    pub devices: Vec<KnownDevice>,
}

/// A device of the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDevice {
    /// The device's identity, from its label.
    pub uuid: Uuid,
    /// Where it was last opened. Another device may be there now.
    pub path: PathBuf,
    /// It is opened with O_DIRECT.
    pub direct: bool,
    /// Set if the operator imported the pool without naming this device. The device is then not searched for by its label: if the
    /// imported disks are a copy of a pool, a disk with this label belongs to the original pool, and must not be used.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_left_out: bool,
}

impl KnownDevice {
    /// Describes the device `uuid`, with the path and the O_DIRECT setting of `entry`.
    pub fn at(uuid: Uuid, entry: &Entry) -> Self {
        Self {
            uuid,
            path: entry.path.clone(),
            direct: entry.direct,
            is_left_out: false,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Content {
    /// The modification time of `devices.json` when this file was written, as seconds and nanoseconds.
    list_modified: (i64, i64),
    #[serde(flatten)]
    known: Known,
}

fn list_modified(state: &Path) -> io::Result<(i64, i64)> {
    let list = std::fs::metadata(state.join(LIST_NAME))?;
    Ok((list.mtime(), list.mtime_nsec()))
}

impl Known {
    /// The pool without any device.
    pub fn empty(pool: Uuid) -> Self {
        let devices = Vec::new();
        Self { pool, devices }
    }

    /// The device with this identity.
    pub fn get(&self, device: Uuid) -> Option<&KnownDevice> {
        self.devices.iter().find(|known| known.uuid == device)
    }

    /// Whether it has the device with this identity.
    pub fn has(&self, device: Uuid) -> bool {
        self.get(device).is_some()
    }

    /// Reads `device-labels.json`. Returns `None` if it is missing, or if the device list has changed since it was written. The
    /// caller then identifies the pool by the labels on the listed devices.
    pub fn load(state: &Path) -> Option<Self> {
        let content = FILE.load_or_ignore(state)?;
        (content.list_modified == list_modified(state).ok()?).then_some(content.known)
    }

    /// Reads the file, even if the device list has changed since it was written.
    pub(super) fn last(state: &Path) -> Option<Self> {
        Some(FILE.load_or_ignore(state)?.known)
    }

    /// Builds device list entries from the paths at which the devices were last opened. The entries have no secret files. If two
    /// devices were last seen at the same path, that path appears once.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        let mut seen = std::collections::BTreeSet::new();
        let listed = self
            .devices
            .iter()
            .filter(move |it| !it.is_left_out && seen.insert(it.path.clone()));
        listed.map(|it| Entry {
            path: it.path.clone(),
            direct: it.direct,
            ..Entry::default()
        })
    }

    /// Writes the file, with the current modification time of the device list.
    pub fn store(&self, state: &Path) -> io::Result<()> {
        let content = Content {
            list_modified: list_modified(state)?,
            known: self.clone(),
        };
        FILE.write(state, &content)
    }

    /// Removes the file.
    pub fn forget(state: &Path) -> io::Result<()> {
        std::fs::remove_file(FILE.path(state))
    }
}
