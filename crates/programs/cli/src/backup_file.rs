//! Reading the file that `pool backup` writes.

use std::path::Path;

use api::failure::Failure;
use api::protocol::Backup;
use host::saved_text::{self, BACKUP_MAX_BYTES};

/// The file that marks a directory of `backup create`. The images are in its subdirectories.
pub const MARKER: &str = "ringfence-backup.json";

/// Reads the backup at `path`, which is `-` for standard input.
pub fn read(path: &Path) -> Result<Backup, Failure> {
    let text = saved_text::read(path, BACKUP_MAX_BYTES)?;
    Backup::read(&text).map_err(|failure| failure.about(&saved_text::shown(path)))
}
