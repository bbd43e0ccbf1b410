//! Checks the image that an increment builds on. QEMU finds it by its name alone, and restores wrong data from another one.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use api::failure::Failure;
use images::MAGIC;
use images::sent::{CLUSTER_BYTES, label_of};

/// Refuses a file that is not the image of the snapshot `uuid`. Returns a warning if that cannot be known.
pub(super) fn check(path: &Path, uuid: Option<&str>) -> Result<Option<String>, Failure> {
    let name = path.display();
    let read = || -> io::Result<Vec<u8>> {
        let mut header = Vec::new();
        // Opening a pipe would wait for a writer.
        if path.metadata()?.is_file() {
            File::open(path)?
                .take(CLUSTER_BYTES)
                .read_to_end(&mut header)?;
        }
        Ok(header)
    };
    let header = match read() {
        Ok(header) => header,
        Err(error) => return Ok(Some(format!("the base {name} was not checked: {error}"))),
    };
    let refused = |why| {
        Failure::refused(format!("the base {name} {why}"))
            .advise("name the image of the earlier snapshot with --base-file, or send a full image")
    };
    if !header.starts_with(MAGIC) {
        return Err(refused("is not a qcow2 image"));
    }
    match label_of(&header)
        .and_then(|label| serde_json::from_slice::<serde_json::Value>(label).ok())
    {
        Some(label) if label["uuid"].as_str() == uuid => Ok(None),
        Some(_) => Err(refused("is the image of another snapshot")),
        None => Ok(Some(format!(
            "the base {name} was not checked: ringfence has not written it"
        ))),
    }
}
