//! An image of `snapshot send` with damage in its header and tables, or cut short. Nothing panics, and nothing that is accepted
//! differs from what was sent.

use std::sync::LazyLock;

use images::sent::{CLUSTER_BYTES, Image, Reader, Run, Writer};

use crate::damage::damage;
use crate::image::read;

/// The start of each cluster, where its content is. The rest is mostly zero.
const DAMAGED_BYTES: usize = 512;

static WHOLE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let runs = [(1..2, true), (2..9, false)].map(|(clusters, has_data)| Run { clusters, has_data });
    let image = Image {
        size_bytes: 1 << 30,
        runs: &runs,
        backing: Some("base"),
    };
    let label = serde_json::json!({
        "volume": "db", "snapshot": "s", "uuid": uuid::Uuid::max(), "base_uuid": null, "time": "2026-01-01T00:00:00Z",
        "block_size_bytes": 512, "data_offset_bytes": image.data_offset_bytes(), "data_clusters": 1,
    });
    let mut bytes = Vec::new();
    let mut writer = Writer::new(
        &mut bytes,
        &image,
        &serde_json::from_value(label).expect("a label"),
    )
    .expect("memory");
    writer
        .put(vec![7; 4096])
        .and_then(|()| writer.finish())
        .expect("memory");
    bytes
});

pub fn run(data: &[u8]) {
    let parts = |bytes: &[u8]| read(&mut Reader::new(bytes).ok()?);
    let mut bytes = WHOLE.clone();
    for step in data.chunks_exact(4) {
        let start = usize::from(step[0] % 7) * CLUSTER_BYTES as usize;
        let end = bytes.len().min(start + DAMAGED_BYTES);
        damage(&mut bytes[start..end], &step[1..]);
    }
    if let [high, low] = data.chunks_exact(4).remainder() {
        bytes.truncate(usize::from(u16::from_be_bytes([*high, *low])) * 7);
    }
    match parts(&bytes) {
        Some(found) => assert!(bytes == *WHOLE || Some(found) == parts(&WHOLE)),
        None => assert!(bytes != *WHOLE),
    }
}
