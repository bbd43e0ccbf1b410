//! The files of backups: reading the one that `pool backup` writes, and the names in a directory of `backup create`.

use std::io;
use std::path::{Path, PathBuf};

use api::failure::Failure;
use api::protocol::{Backup, VolumeCreate};
use host::saved_text::{self, BACKUP_MAX_BYTES};

/// The file that marks a directory of `backup create`. The images are in its subdirectories.
pub const MARKER: &str = "ringfence-backup.json";

/// The value of [`api::labels::RESTORING`] during `snapshot restore`. `backup restore` leaves such a volume alone.
pub const RESTORING_ALONE: &str = "alone";

/// What names a volume's directory whatever the volume is called: the digits of its NAA identifier.
pub fn identity(volume: &VolumeCreate) -> &str {
    let naa = volume.identity.as_ref().map_or("", |it| &it.naa);
    naa.trim_start_matches("0x").trim_start_matches("eui.")
}

/// The name of a volume within that of a file. The name of a tenant's volume has a slash.
pub fn file_name(volume: &str) -> String {
    volume.replace('/', "+")
}

/// The directory of each volume in a directory of `backup create`, with its identity. It is named `VOLUME.IDENTITY`.
pub fn volumes_in(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut found = Vec::new();
    for entry in directory.read_dir()? {
        let folder = entry?.path();
        let identity = folder
            .extension()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase();
        if identity.len() >= 16
            && identity.chars().all(|it| it.is_ascii_hexdigit())
            && folder.is_dir()
        {
            found.push((identity, folder));
        }
    }
    found.sort_by(|a, b| a.1.cmp(&b.1));
    Ok(found)
}

/// Reads the backup at `path`, which is `-` for standard input.
pub fn read(path: &Path) -> Result<Backup, Failure> {
    let text = saved_text::read(path, BACKUP_MAX_BYTES)?;
    Backup::read(&text).map_err(|failure| failure.about(&saved_text::shown(path)))
}
