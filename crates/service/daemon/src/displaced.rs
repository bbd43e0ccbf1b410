//! Saves a block in the state directory before a resync replaces it with the version of a returning copy.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use volume_manager::volume::reports::SaveBlock;

const FOLDER: &str = "replaced-blocks";

/// Writes each block to a file of its own, which only the daemon's user can read.
pub(crate) fn saver(state: &Path) -> SaveBlock {
    let state = state.to_owned();
    Box::new(move |volume, offset_bytes, data| {
        let state = state.clone();
        let save = move || {
            let (folder, now) = (state.join(FOLDER), jiff::Timestamp::now().as_millisecond());
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&folder)?;
            File::open(&state)?.sync_all()?;
            let path = folder.join(format!("{volume}-{offset_bytes}-{now}"));
            host::state_file::replace(&path, &data)?;
            Ok(path.display().to_string())
        };
        Box::pin(async { reactor::unblock(save).await.map_err(io::Error::other)? })
    })
}
