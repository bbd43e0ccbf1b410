//! A directory of backups. `docs/operators/backup.md` shows its files.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use api::failure::{Code, Failure};
use api::protocol::VolumeCreate;
use host::saved_text;
use images::sent::Entry;
use serde_json::{Value, json};

use crate::Context;
use crate::backup_file::{self, MARKER, file_name, identity};

/// The file of `pool backup`.
pub(super) const CONFIGURATION: &str = "pool.json";
/// The same for one volume, beside its images. It outlasts the volume.
pub(super) const SETTINGS: &str = "settings.json";
const LOCK: &str = "ringfence-backup.lock";

pub(super) fn failed(path: &Path, error: &io::Error) -> Failure {
    let failure = Failure::failed(format!("{}: {error}", path.display()));
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            failure.advise("the directory of the backups is full; make room")
        }
        _ => failure,
    }
}

/// The name under which the pool knows a directory. Links are not followed, because the directory may not be mounted.
pub(super) fn name_of(path: &Path) -> Result<String, Failure> {
    let absolute = std::path::absolute(path)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    Ok(PathBuf::from_iter(absolute.components())
        .display()
        .to_string())
}

/// Refuses a directory that `backup create` has not written.
pub(super) fn check_has_backups(path: &Path) -> Result<(), Failure> {
    path.read_dir().map_err(|error| failed(path, &error))?;
    match path.join(MARKER).exists() {
        true => Ok(()),
        false => Err(Failure::not_found(format!("{} has no backup of 'ringfence backup create'", path.display()))
            .advise("check that it is mounted; for images of 'snapshot send', use 'ringfence snapshot restore' and 'snapshot verify'")),
    }
}

/// The directory of each volume, by its identity.
pub(super) fn volumes_in(path: &Path) -> Result<BTreeMap<String, PathBuf>, Failure> {
    let mut found = BTreeMap::new();
    for (identity, folder) in backup_file::volumes_in(path).map_err(|error| failed(path, &error))? {
        if let Some(other) = found.insert(identity, folder.clone()) {
            return Err(Failure::refused(format!(
                "{} and {} are for the same volume",
                other.display(),
                folder.display()
            ))
            .advise("move one of them to another place"));
        }
    }
    Ok(found)
}

/// The options that a directory remembers. Otherwise a run by hand would delete the chains that the timer keeps.
#[derive(Clone, Copy)]
pub(super) struct Options {
    pub(super) increments: u16,
    pub(super) chains: u16,
    pub(super) secrets: bool,
}

/// A directory that this process alone writes to.
pub(super) struct Locked {
    pub(super) path: PathBuf,
    /// The end of the names of its snapshots. Each directory keeps its own snapshot for the next increment.
    pub(super) id: String,
    /// Those of the last run, or the defaults.
    pub(super) options: Options,
    volumes: BTreeMap<String, PathBuf>,
    _lock: File,
}

impl Locked {
    /// Opens the directory for the backups of `pool`. `is_known` says that the pool has backups under this path.
    pub(super) fn open(
        path: &Path,
        pool: &str,
        is_known: bool,
        adopt: bool,
    ) -> Result<Self, Failure> {
        let (name, marker) = (path.display(), path.join(MARKER));
        if !path
            .metadata()
            .map_err(|error| failed(path, &error).advise("mount the directory, or create it"))?
            .is_dir()
        {
            return Err(Failure::usage(format!("{name} is not a directory")));
        }
        if is_known && !adopt && !marker.exists() {
            return Err(Failure::refused(format!("{name} lacks the pool's earlier backups, so it may not be mounted"))
                .advise("mount it; if it is a new disk or was emptied on purpose, repeat the command once with --adopt"));
        }
        let lock = path.join(LOCK);
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock)
            .map_err(|error| failed(&lock, &error))?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                Failure::refused(format!("another backup to {name} is running"))
                    .with_code(Code::InUse)
            }
            TryLockError::Error(error) => {
                failed(&lock, &error).advise("the file system must support locks")
            }
        })?;
        let damaged = |error| {
            Failure::refused(format!("{} is damaged: {error}", marker.display()))
                .advise("delete it, and repeat the command once with --adopt and with all options of these backups")
        };
        let stored = match marker.exists() {
            true => Some(
                serde_json::from_str::<Value>(&saved_text::read(&marker, 4096)?)
                    .map_err(damaged)?,
            ),
            false => None,
        };
        let is_ours = stored.as_ref().is_some_and(|it| it["pool"] == pool);
        if stored.is_some() && !is_ours && !adopt {
            return Err(Failure::refused(format!("{name} has the backups of another pool")).advise(
                "give each pool its own directory; if this pool replaces that one and has all its data, repeat the command once with --adopt",
            ));
        }
        let stored = stored.unwrap_or_default();
        let count = |name: &str| u16::try_from(stored[name].as_u64()?).ok();
        let options = Options {
            increments: count("increments").unwrap_or(6),
            chains: count("chains").filter(|it| *it > 0).unwrap_or(2),
            secrets: stored["secrets"] == true,
        };
        let id = stored["id"].as_str();
        let id = id.filter(|it| it.len() == 6 && it.chars().all(|it| it.is_ascii_hexdigit()));
        Ok(Self {
            path: path.to_owned(),
            id: id.map_or_else(
                || uuid::Uuid::new_v4().simple().to_string()[..6].to_owned(),
                str::to_owned,
            ),
            options,
            volumes: volumes_in(path)?,
            _lock: file,
        })
    }

    /// Records that the directory belongs to `pool`, and its options.
    pub(super) fn mark(&self, pool: &str) -> Result<(), Failure> {
        let Options {
            increments,
            chains,
            secrets,
        } = self.options;
        let marker = json!({ "pool": pool, "id": self.id, "increments": increments, "chains": chains, "secrets": secrets });
        write_if_changed(&self.path.join(MARKER), &marker.to_string())
    }

    /// The directory of a volume. It is created, or follows a new name of the volume.
    pub(super) fn of(&self, volume: &VolumeCreate) -> Result<PathBuf, Failure> {
        let path = self
            .path
            .join(format!("{}.{}", file_name(&volume.name), identity(volume)));
        let prepare = || {
            match self.volumes.get(identity(volume)) {
                _ if path.is_dir() => return Ok(()),
                Some(old) => std::fs::rename(old, &path)?,
                None => DirBuilder::new().mode(0o700).create(&path)?,
            }
            File::open(&self.path)?.sync_all()
        };
        prepare().map_err(|error| failed(&path, &error))?;
        Ok(path)
    }
}

/// Reads the images of a chain. Returns whether they have all blocks of their snapshots.
pub(super) fn verify(context: &Context, chain: &[&Entry]) -> Result<bool, Failure> {
    chain.iter().try_fold(true, |is_whole, Entry { path, .. }| {
        let file = File::open(path).map_err(|error| failed(path, &error))?;
        Ok(
            crate::snapshot::send::read_back(context, &file, &path.display().to_string())?
                && is_whole,
        )
    })
}

pub(super) fn write_if_changed(path: &Path, text: &str) -> Result<(), Failure> {
    let text = format!("{text}\n");
    if std::fs::read(path).is_ok_and(|it| it == text.as_bytes()) {
        return Ok(());
    }
    host::state_file::replace(path, text.as_bytes()).map_err(|error| failed(path, &error))
}
