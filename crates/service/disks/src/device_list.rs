//! `STATE/devices.json`: which devices to open at start. Everything else is on the devices themselves.
//!
//! An entry is written as *unsettled* before its device joins or leaves the pool, and is settled afterwards. So a crash in
//! between loses no device. At the next start, an unsettled device is used if the pool has it, and is removed from the list
//! otherwise.

pub mod known;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::failure::Failure;
use host::state_file::{Layout, StateFile};
use known::Known;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::disk::address;

/// The name of the list in the state directory.
pub const LIST_NAME: &str = "devices.json";

const VERSION: u32 = 1;
const FILE: StateFile<Content> = StateFile::new(LIST_NAME).version(VERSION).layout(Layout::Text).without_secrets().advice("it lists the paths of the pool's devices; repair or restore it, or remove it and run 'ringfence pool import' after the start");

/// A device to open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// Where it is: an absolute path, or the address of a disk over the network.
    pub path: PathBuf,
    /// Whether to open the device with O_DIRECT.
    #[serde(default)]
    pub direct: bool,
    /// The file with the secret for a disk over the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_file: Option<PathBuf>,
    /// Whether the device was joining or leaving the pool when this entry was written.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsettled: bool,
}

impl Entry {
    /// The entry for a disk that several servers reach. A file or block device bypasses the page cache, because the other servers
    /// know nothing of this server's cache.
    pub fn shared(path: PathBuf) -> Self {
        Self {
            direct: matches!(address(&path), Ok(None)),
            path,
            ..Self::default()
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    version: u32,
    devices: Vec<Entry>,
}

/// The list of devices to open at start, as `devices.json` stores it.
#[derive(Debug)]
pub struct DeviceList {
    state: PathBuf,
    entries: Vec<Entry>,
    known: Option<Known>,
    published: Published,
}

/// A shared copy of the entries that a [`DeviceList`] last stored. Other threads can read it without locking the list, and
/// without waiting for a write of its file.
#[derive(Clone, Debug, Default)]
pub struct Published(Arc<Mutex<Vec<Entry>>>);

impl Published {
    /// The entries.
    pub fn entries(&self) -> Vec<Entry> {
        self.0.lock().clone()
    }
}

impl DeviceList {
    /// Reads the list in the state directory `state`. A missing file is an empty list. A file that cannot be parsed is an error,
    /// because a start without the devices would look as if there were no volumes.
    pub fn load(state: &Path) -> Result<Self, Failure> {
        let entries = FILE
            .load(state)?
            .map_or_else(Vec::new, |content| content.devices);
        Ok(Self {
            state: state.to_owned(),
            published: Published(Arc::new(Mutex::new(entries.clone()))),
            entries,
            known: Known::load(state),
        })
    }

    /// As [`DeviceList::load`], but if `devices.json` is empty, first rebuilds it from the paths in `device-labels.json`. That
    /// file lacks the secrets of network disks, so a list with such a disk is not rebuilt.
    ///
    /// A missing `devices.json` is not rebuilt, because an operator removes that file on purpose to give the pool to another
    /// server.
    pub fn load_or_rebuild(state: &Path) -> Result<Self, Failure> {
        let is_empty = std::fs::read(FILE.path(state))
            .is_ok_and(|bytes| bytes.iter().all(|it| *it == 0 || it.is_ascii_whitespace()));
        let needs_no_secret =
            |entry: Entry| entry.path.is_absolute() || crate::disk::lent(&entry.path).is_some();
        if is_empty
            && let Some(known) = Known::last(state)
            && known.entries().all(needs_no_secret)
        {
            tracing::warn!("{LIST_NAME} is empty, and is rebuilt from {}", known::NAME);
            let entries = known.entries().collect();
            let mut list = Self {
                state: state.to_owned(),
                entries: Vec::new(),
                known: Some(known),
                published: Published::default(),
            };
            list.store(entries).map_err(|error| unwritten(&error))?;
        }
        Self::load(state)
    }

    /// If the device list is missing, returns the recorded identities of the pool that this server had.
    pub fn lost_pool(state: &Path) -> Option<Known> {
        (!FILE.path(state).exists()).then(|| Known::last(state))?
    }

    /// The state directory that holds the list.
    pub fn state(&self) -> &Path {
        &self.state
    }

    /// The entries.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns a handle through which other threads can read the current entries of this list.
    pub fn published(&self) -> Published {
        self.published.clone()
    }

    /// The entry of `path`.
    pub fn get(&self, path: &Path) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.path == path)
    }

    /// Adds `entry`. It replaces an existing entry with the same path.
    pub fn put(&mut self, entry: Entry) -> io::Result<()> {
        let mut entries = self.entries.clone();
        entries.retain(|other| other.path != entry.path);
        entries.push(entry);
        self.store(entries)
    }

    /// Removes the entry of `path`, if there is one.
    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        let mut entries = self.entries.clone();
        entries.retain(|other| other.path != path);
        self.store(entries)
    }

    /// Puts `entries` in the place of all entries.
    pub fn replace_all(&mut self, entries: Vec<Entry>) -> io::Result<()> {
        self.store(entries)
    }

    /// The UUIDs of the pool and its devices, from `device-labels.json`. `None` if that file is missing or outdated.
    pub fn known(&self) -> Option<&Known> {
        self.known.as_ref()
    }

    /// Writes the UUIDs of the pool and its devices to `device-labels.json`, unless they are unchanged or the list is empty.
    pub fn know(&mut self, known: Known) -> io::Result<()> {
        if self.known() != Some(&known) && !self.entries.is_empty() {
            known.store(&self.state)?;
            self.known = Some(known);
        }
        Ok(())
    }

    /// Removes all entries.
    pub fn clear(&mut self) -> io::Result<()> {
        self.store(Vec::new())
    }

    /// Clears the `unsettled` flag of the entry of `path`.
    pub fn settle(&mut self, path: &Path) -> io::Result<()> {
        let mut entries = self.entries.clone();
        for entry in &mut entries {
            if entry.path == path {
                entry.unsettled = false;
            }
        }
        self.store(entries)
    }

    /// Replaces the entries, and writes the file. The change is durable when this returns.
    fn store(&mut self, entries: Vec<Entry>) -> io::Result<()> {
        let content = Content {
            version: VERSION,
            devices: entries,
        };
        FILE.write(&self.state, &content)?;
        self.published.0.lock().clone_from(&content.devices);
        self.entries = content.devices;
        let followed = match self.known.take() {
            None => Ok(()),
            Some(_) if self.entries.is_empty() => Known::forget(&self.state),
            Some(known) => self.know(known),
        };
        if let Err(error) = followed {
            // The error can be tolerated. The old `device-labels.json` no longer matches the list, so it is ignored. A periodic
            // task writes it again.
            tracing::warn!(%error, "the identities of the devices are not recorded");
        }
        Ok(())
    }
}

/// The failure to report when the list of devices cannot be stored.
pub fn unwritten(error: &io::Error) -> Failure {
    Failure::failed(format!(
        "the list of devices in the state directory cannot be written: {error}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(path: &str, unsettled: bool) -> Entry {
        Entry {
            path: path.into(),
            unsettled,
            ..Entry::default()
        }
    }

    #[test]
    fn the_list_survives() {
        let dir = tempfile::tempdir().unwrap();
        let mut list = DeviceList::load(dir.path()).unwrap();
        assert!(list.entries().is_empty());
        list.put(entry("/a", true)).unwrap();
        list.put(entry("/b", true)).unwrap();
        list.settle(Path::new("/a")).unwrap();
        let list = DeviceList::load(dir.path()).unwrap();
        assert_eq!(list.entries(), [entry("/a", false), entry("/b", true)]);
        let mut list = list;
        list.put(entry("/a", true)).unwrap();
        list.remove(Path::new("/b")).unwrap();
        let list = DeviceList::load(dir.path()).unwrap();
        assert_eq!(list.entries(), [entry("/a", true)]);
        assert_eq!(list.get(Path::new("/a")), Some(&entry("/a", true)));
        let mut list = list;
        list.clear().unwrap();
        assert!(DeviceList::load(dir.path()).unwrap().entries().is_empty());
    }

    #[test]
    fn identities_count_only_for_the_list_that_they_were_recorded_with() {
        let dir = tempfile::tempdir().unwrap();
        let known = || DeviceList::load(dir.path()).unwrap().known().cloned();
        let pool = Known::empty(uuid::Uuid::from_u128(1));
        let mut list = DeviceList::load(dir.path()).unwrap();
        list.put(entry("/a", false)).unwrap();
        list.know(pool.clone()).unwrap();
        list.put(entry("/b", false)).unwrap();
        assert_eq!(known(), Some(pool));
        // Change the list's modification time, as if an operator or an older version had written the list.
        let file = std::fs::File::open(dir.path().join(LIST_NAME)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(known(), None);
        list.clear().unwrap();
        list.put(entry("/c", false)).unwrap();
        assert_eq!(known(), None);
    }

    #[test]
    fn a_damaged_list_is_an_error_and_not_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        for bad in [
            "",
            "{",
            "[]",
            r#"{"version":2,"devices":[]}"#,
            r#"{"version":1,"devices":[{"path":"/a","x":1}]}"#,
        ] {
            std::fs::write(dir.path().join(LIST_NAME), bad).unwrap();
            let failure = DeviceList::load(dir.path()).unwrap_err();
            assert!(failure.advice.is_some(), "{bad}: {failure}");
        }
    }
}
