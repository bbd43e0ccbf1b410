//! Reads the folders and attributes of sysfs and procfs.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The sorted entries of a folder. A missing folder has none.
pub fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

pub fn name_of(folder: &Path) -> String {
    folder.file_name().unwrap_or_default().display().to_string()
}

/// An attribute, without the end of its line.
pub fn text(folder: &Path, attribute: &str) -> io::Result<String> {
    let path = folder.join(attribute);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
    }
}

pub fn says(folder: &Path, attribute: &str, value: &str) -> bool {
    text(folder, attribute).is_ok_and(|text| text == value)
}
