//! Creates the volume `y` as a clone, for the random histories that test the snapshots of a clone.

use super::*;
use volume_manager::pool::NewClone;
use volume_manager::pool::{jobs, snapshots};

/// Creates a clone, and returns its content. Half of the source is overwritten after its snapshot is taken. A thick clone has its
/// job paused. A thin clone shares the chunks of its source.
pub(super) async fn create_clone(
    pool: &TestPool,
    wanted: CreateVolume,
    is_source_thin: bool,
) -> Vec<u64> {
    let size_bytes = wanted.size_bytes;
    let original = match wanted.thin {
        true => CreateVolume {
            name: "original".into(),
            ..wanted.clone()
        },
        false => CreateVolume {
            size_bytes,
            thin: is_source_thin,
            ..request("original", 0, 2, &["d2", "d3"])
        },
    };
    let original = pool.volume_create(original).await.unwrap();
    // Give each sector a number that is too large for the test's writers ever to use. Leave the last eighth a hole.
    let mut content: Vec<u64> = (0..size_bytes / BLOCK * 7 / 8)
        .map(|sector| 1 << 40 | sector)
        .collect();
    let data: Vec<u8> = content
        .iter()
        .flat_map(|number| numbered(*number, BLOCK))
        .collect();
    original.write(0, data.into()).await.unwrap();
    snapshots::create(pool, &names(&["original"]), &new("base"))
        .await
        .unwrap();
    original
        .write(size_bytes / 4, numbered(1 << 41, size_bytes / 2))
        .await
        .unwrap();
    let source = NewClone {
        volume: "original".into(),
        snapshot: "base".into(),
        reader: pool_config::Reader::Clone,
    };
    let clone = snapshots::create_clone(pool, wanted, &source)
        .await
        .unwrap();
    if clone.record().thin.is_none() {
        // Hold the filler back, or the job would end before the pause is committed.
        clone.origin().set_creating(true);
        jobs::control(pool, "y", JobControl::Pause).await.unwrap();
        clone.origin().set_creating(false);
    }
    content.resize((size_bytes / BLOCK) as usize, 0);
    content
}
