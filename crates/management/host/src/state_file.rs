//! The files of the state directory. A crash leaves each with its old content or its new content.

pub mod probe;
pub mod room;
mod typed;
pub mod worker;

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

pub use typed::{Layout, StateFile, Unusable};

/// Replaces the file at `path`, durably. Only its owner can read the new file. On a full file system it uses the
/// [reserve](room). It is refused in a state directory that is known to hang.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    room::with_reserve(|| replace_if_room(path, content))
}

/// As [`replace`], for a file that the daemon can do without. It leaves the reserve alone.
fn replace_if_room(path: &Path, content: &[u8]) -> io::Result<()> {
    worker::check(path)?;
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    // A name alone is in the current folder.
    let folder = path.parent().filter(|folder| *folder != Path::new(""));
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}
