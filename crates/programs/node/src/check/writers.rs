//! The programs that have a device file open for writing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::attributes::{entries, name_of, text};

/// Programs whose names begin like this send commands to each path on purpose.
const PATH_MANAGERS: [&str; 5] = [
    "multipath",
    "mpathpersist",
    "qemu-pr-helper",
    "ringfence",
    "fence_",
];

/// For a device file, the name and the ID of one such process.
pub type Writers = BTreeMap<PathBuf, String>;

/// Reads the open files of all processes. A process that ends meanwhile is left out.
pub fn writers(procfs: &Path) -> Writers {
    let mut found = Writers::new();
    for process in entries(procfs) {
        let Ok(program) = text(&process, "comm") else {
            continue;
        };
        if PATH_MANAGERS.iter().any(|it| program.starts_with(it)) {
            continue;
        }
        for link in entries(&process.join("fd")) {
            // The permissions of the link show how the file was opened.
            if let Ok(file) = fs::read_link(&link)
                && file.starts_with("/dev")
                && link
                    .symlink_metadata()
                    .is_ok_and(|it| !it.permissions().readonly())
            {
                found.insert(file, format!("{program:?} (process {})", name_of(&process)));
            }
        }
    }
    found
}
