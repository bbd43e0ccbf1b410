//! Saves a data block as a file in the state directory before a repair overwrites it.
//!
//! This is for a block whose copies disagree after a crash. The pool then chooses the version of one copy, for example the one
//! that matches the block's checksum from before the crash. The file keeps the version that is overwritten.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::model::Encryption;
use disks::disk::Disk;
use disks::facts::Smart;
use links::Links;
use volume_manager::pool::devices;
use volume_manager::volume::reports::SaveBlock;
use volume_manager::{Feature, Pool};

const FOLDER: &str = "replaced-blocks";
/// How long saving a block waits for the pool's lock. The lock's holder may itself be waiting for the resync that saves the
/// block.
const PATIENCE: Duration = Duration::from_secs(10);

/// Returns a callback that writes each block to its own file. The callback skips a block if saving it would put data of an
/// encrypted pool into a state directory that is not encrypted.
pub(crate) fn saver(links: &Arc<Links>, pool: &Arc<Pool<Disk>>) -> SaveBlock {
    let (links, pool) = (Arc::downgrade(links), Arc::downgrade(pool));
    Box::new(move |volume, offset_bytes, data| {
        let running = links.upgrade().zip(pool.upgrade());
        Box::pin(async move {
            let (links, pool) =
                running.ok_or_else(|| io::Error::other("the daemon is stopping"))?;
            let asking = async {
                (
                    pool.is_needed(Feature::RequiredEncryption).await,
                    devices::list_without_volumes(&pool).await,
                )
            };
            let (is_required, devices) = pool
                .clock()
                .at_most(PATIENCE, asking)
                .await
                .ok_or_else(|| io::Error::other("the pool is busy"))?;
            let save = move || {
                let look = |place: &Path| {
                    let facts = cluster::local_disks::files::facts(&links, place, Smart::Skip);
                    facts.map_or(Encryption::Unknown, |it| it.encryption)
                };
                let disks = devices
                    .iter()
                    .filter(|it| it.present)
                    .map(|it| look(Path::new(&it.path)));
                if !may_save(look(links.state()), is_required, disks) {
                    tracing::warn!(%volume, offset_bytes, "a replaced block is not saved, because the state directory is not encrypted");
                    return Ok(None);
                }
                write(links.state(), &format!("{volume}-{offset_bytes}"), &data).map(Some)
            };
            reactor::unblock(save).await.map_err(io::Error::other)?
        })
    })
}

fn may_save(
    state: Encryption,
    is_required: bool,
    mut disks: impl Iterator<Item = Encryption>,
) -> bool {
    state == Encryption::Encrypted || !is_required && disks.all(|it| it != Encryption::Encrypted)
}

/// Writes `data` to a new file that only the daemon's user can read, and returns the file's path.
fn write(state: &Path, name: &str, data: &[u8]) -> io::Result<String> {
    host::state_file::worker::check(state)?;
    let (folder, now) = (state.join(FOLDER), jiff::Timestamp::now().as_millisecond());
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&folder)?;
    File::open(state)?.sync_all()?;
    let path = folder.join(format!("{name}-{now}"));
    host::state_file::replace(&path, data)?;
    Ok(path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::Encryption::{Encrypted, Plain, Unknown};
    use super::may_save;

    #[test]
    fn no_block_leaves_its_encryption() {
        for (state, is_required, disks, is_saved) in [
            (Plain, false, [Plain, Unknown], true),
            (Plain, false, [Plain, Encrypted], false),
            (Unknown, false, [Encrypted, Encrypted], false),
            (Plain, true, [Unknown, Unknown], false),
            (Encrypted, true, [Encrypted, Encrypted], true),
        ] {
            assert_eq!(may_save(state, is_required, disks.into_iter()), is_saved);
        }
    }
}
