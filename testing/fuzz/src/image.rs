//! Any bytes as a qcow2 image of another program. Nothing panics, and the parts are in order and within the disk.

use std::fs::File;
use std::io::{Seek, Write};

use images::{PART_BYTES, Part, Source};
use rustix::fs::{MemfdFlags, memfd_create};

/// A small image may stand for terabytes, by naming one cluster again and again.
const MOST_PARTS: usize = 8;

pub fn run(data: &[u8]) {
    let mut file =
        File::from(memfd_create("image", MemfdFlags::CLOEXEC).expect("a file in memory"));
    file.write_all(data)
        .and_then(|()| file.rewind())
        .expect("room in memory");
    if let Ok(mut source) = images::qcow2::open(file) {
        read(&mut *source);
    }
}

/// The parts, if the source ends well within [`MOST_PARTS`].
pub fn read(source: &mut dyn Source) -> Option<Vec<Part>> {
    let (mut parts, mut end) = (Vec::new(), 0);
    while parts.len() < MOST_PARTS {
        let Some(part) = source.next_part().ok()? else {
            return Some(parts);
        };
        assert!(end <= part.offset_bytes && part.length_bytes > 0);
        end = part.offset_bytes + part.length_bytes;
        assert!(end <= source.size_bytes());
        assert!(part.data.as_ref().is_none_or(
            |data| data.len() as u64 == part.length_bytes && part.length_bytes <= PART_BYTES
        ));
        parts.push(part);
    }
    None
}
