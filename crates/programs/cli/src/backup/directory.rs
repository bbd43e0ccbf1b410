//! A directory of backups. `docs/operators/backup.md` shows its files.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use api::failure::{Code, Failure};
use api::protocol::VolumeCreate;
use host::saved_text;
use serde_json::{Value, json};

use crate::backup_file::MARKER;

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

/// What names a volume's directory whatever the volume is called: the digits of its NAA identifier.
pub(super) fn identity(volume: &VolumeCreate) -> &str {
    let naa = volume.identity.as_ref().map_or("", |it| &it.naa);
    naa.trim_start_matches("0x").trim_start_matches("eui.")
}

/// The name of a volume within that of a file. The name of a tenant's volume has a slash.
pub(super) fn file_name(volume: &str) -> String {
    volume.replace('/', "+")
}

/// The directory of each volume, by its identity. It is named `VOLUME.IDENTITY`.
pub(super) fn volumes_in(path: &Path) -> Result<BTreeMap<String, PathBuf>, Failure> {
    let mut found = BTreeMap::new();
    for entry in path.read_dir().map_err(|error| failed(path, &error))? {
        let folder = entry.map_err(|error| failed(path, &error))?.path();
        let identity = folder
            .extension()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase();
        if identity.len() >= 16
            && identity.chars().all(|it| it.is_ascii_hexdigit())
            && folder.is_dir()
        {
            if let Some(other) = found.insert(identity, folder.clone()) {
                return Err(Failure::refused(format!(
                    "{} and {} are for the same volume",
                    other.display(),
                    folder.display()
                ))
                .advise("move one of them to another place"));
            }
        }
    }
    Ok(found)
}

/// A directory that this process alone writes to.
pub(super) struct Locked {
    pub(super) path: PathBuf,
    /// The end of the names of its snapshots. Each directory keeps its own snapshot for the next increment.
    pub(super) id: String,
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
        let stored = match marker.exists() {
            true => Some(
                serde_json::from_str::<Value>(&saved_text::read(&marker, 4096)?)
                    .unwrap_or_default(),
            ),
            false => None,
        };
        let is_ours = stored.as_ref().is_some_and(|it| it["pool"] == pool);
        if stored.is_some() && !is_ours && !adopt {
            return Err(Failure::refused(format!("{name} has the backups of another pool")).advise(
                "give each pool its own directory; if this pool replaces that one and has all its data, repeat the command once with --adopt",
            ));
        }
        let id = stored.as_ref().and_then(|it| it["id"].as_str());
        let id = id.filter(|it| it.len() == 6 && it.chars().all(|it| it.is_ascii_hexdigit()));
        Ok(Self {
            path: path.to_owned(),
            id: id.map_or_else(
                || uuid::Uuid::new_v4().simple().to_string()[..6].to_owned(),
                str::to_owned,
            ),
            volumes: volumes_in(path)?,
            _lock: file,
        })
    }

    /// Records that the directory belongs to `pool`.
    pub(super) fn mark(&self, pool: &str) -> Result<(), Failure> {
        write_if_changed(
            &self.path.join(MARKER),
            &json!({ "pool": pool, "id": self.id }).to_string(),
        )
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

pub(super) fn write_if_changed(path: &Path, text: &str) -> Result<(), Failure> {
    let text = format!("{text}\n");
    if std::fs::read(path).is_ok_and(|it| it == text.as_bytes()) {
        return Ok(());
    }
    host::state_file::replace(path, text.as_bytes()).map_err(|error| failed(path, &error))
}
