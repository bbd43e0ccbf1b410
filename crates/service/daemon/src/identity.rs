//! The identity by which other servers that reach the same devices know this daemon.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::failure::Failure;
use uuid::Uuid;
use volume_manager::Server;

use super::open_pool::boot_id;

/// The identity of the daemon that has the lock of the state directory `state`.
pub fn server(state: &Path) -> Result<Server, Failure> {
    let metadata = std::fs::metadata(state).map_err(|error| {
        let state = state.display();
        Failure::failed(format!(
            "the state directory {state} cannot be read: {error}"
        ))
    })?;
    Ok(Server {
        computer: rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned(),
        boot: boot_id()?,
        // The state directory identifies the daemon. Two daemons of one boot have different directories, even in containers, and
        // a restarted daemon has the same directory as before.
        daemon: Uuid::from_u64_pair(metadata.dev(), metadata.ino()),
    })
}
