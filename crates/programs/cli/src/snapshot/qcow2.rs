//! The front of a qcow2 image (version 3) whose data follows in one run, so that the image can be written to a pipe.
//!
//! The clusters are: the header, the L1 table, the refcount table, the refcount blocks, the L2 tables, and the data in the order
//! of its addresses. Each has the reference count 1.

use std::io::{self, Write};
use std::ops::Range;

/// The size of a cluster.
pub(super) const CLUSTER_BYTES: u64 = 64 << 10;
/// How many entries a cluster of the L1 table, an L2 table or the refcount table has.
const ENTRIES: u64 = CLUSTER_BYTES / 8;
/// How many reference counts of 16 bits a refcount block has.
const COUNTS: u64 = CLUSTER_BYTES / 2;
/// In an entry: the cluster has exactly one reference.
const COPIED: u64 = 1 << 63;
/// An L2 entry for a cluster that reads as zeroes, whatever the backing file has.
const ZEROES: u64 = 1;
/// The first bytes of every image.
pub(super) const MAGIC: &[u8] = b"QFI\xfb";
const HEADER_BYTES: u32 = 104;
const BACKING_FORMAT_EXTENSION: u32 = 0xe279_2aca;
/// Other programs ignore this header extension.
const OWN_EXTENSION: u32 = u32::from_be_bytes(*b"RFNC");
/// The longest name of a backing file.
pub(super) const BACKING_NAME_BYTES: usize = 1023;

/// Clusters of the image that have data, or that hide the data of the backing file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) clusters: Range<u64>,
    pub(super) has_data: bool,
}

/// What an image is to hold.
pub(super) struct Image<'a> {
    pub(super) size_bytes: u64,
    /// Sorted, and without overlaps.
    pub(super) runs: &'a [Run],
    /// The name of a qcow2 file.
    pub(super) backing: Option<&'a str>,
}

/// The first cluster of each part of the file.
struct Places {
    refcount_table: u64,
    refcount_blocks: u64,
    l2_tables: u64,
    data: u64,
    end: u64,
}

/// The label in the first cluster of a qcow2 image, if ringfence has written one.
pub(super) fn label_of(header: &[u8]) -> Option<&[u8]> {
    let number = |at: usize| Some(u32::from_be_bytes(*header.get(at..)?.first_chunk()?));
    let mut at = number(HEADER_BYTES as usize - 4)? as usize;
    loop {
        let (kind, length) = (
            number(at).filter(|kind| *kind != 0)?,
            number(at + 4)? as usize,
        );
        let content = header.get(at + 8..)?.get(..length)?;
        if kind == OWN_EXTENSION {
            return Some(content);
        }
        at += 8 + length.next_multiple_of(8);
    }
}

/// Writes entries, and fills the last cluster with zeroes.
fn write_table(out: &mut impl Write, entries: impl Iterator<Item = u64>) -> io::Result<()> {
    let mut bytes: Vec<u8> = entries.flat_map(u64::to_be_bytes).collect();
    bytes.resize(bytes.len().next_multiple_of(CLUSTER_BYTES as usize), 0);
    out.write_all(&bytes)
}

impl Image<'_> {
    pub(super) fn data_clusters(&self) -> u64 {
        self.runs
            .iter()
            .filter(|run| run.has_data)
            .map(|run| run.clusters.end - run.clusters.start)
            .sum()
    }

    /// Where the data begins in the file.
    pub(super) fn data_offset_bytes(&self) -> u64 {
        self.places().data * CLUSTER_BYTES
    }

    fn l1_entries(&self) -> u64 {
        self.size_bytes.div_ceil(CLUSTER_BYTES * ENTRIES)
    }

    /// The entries of the L1 table that have an L2 table.
    fn l2_tables(&self) -> Vec<u64> {
        let mut tables: Vec<u64> = self
            .runs
            .iter()
            .flat_map(|run| run.clusters.start / ENTRIES..run.clusters.end.div_ceil(ENTRIES))
            .collect();
        tables.dedup();
        tables
    }

    fn places(&self) -> Places {
        let refcount_table = 1 + self.l1_entries().div_ceil(ENTRIES);
        let (tables, data_clusters) = (self.l2_tables().len() as u64, self.data_clusters());
        // The refcount blocks count themselves too.
        let mut blocks = 1u64;
        loop {
            let refcount_blocks = refcount_table + blocks.div_ceil(ENTRIES);
            let l2_tables = refcount_blocks + blocks;
            let (data, end) = (l2_tables + tables, l2_tables + tables + data_clusters);
            if end.div_ceil(COUNTS) == blocks {
                return Places {
                    refcount_table,
                    refcount_blocks,
                    l2_tables,
                    data,
                    end,
                };
            }
            blocks = end.div_ceil(COUNTS);
        }
    }

    fn header(&self, places: &Places, label: &[u8]) -> Vec<u8> {
        let mut extensions = Vec::new();
        let format = self
            .backing
            .map(|_| (BACKING_FORMAT_EXTENSION, &b"qcow2"[..]));
        for (kind, content) in format
            .into_iter()
            .chain([(OWN_EXTENSION, label), (0, &[][..])])
        {
            extensions.extend(
                [kind, content.len() as u32]
                    .map(u32::to_be_bytes)
                    .as_flattened(),
            );
            extensions.extend(content);
            extensions.resize(extensions.len().next_multiple_of(8), 0);
        }
        let name = self.backing.unwrap_or_default().as_bytes();
        let name_offset = if name.is_empty() {
            0
        } else {
            u64::from(HEADER_BYTES) + extensions.len() as u64
        };
        let mut header = [
            MAGIC,
            &3u32.to_be_bytes(),
            &name_offset.to_be_bytes(),
            &(name.len() as u32).to_be_bytes(),
            &CLUSTER_BYTES.ilog2().to_be_bytes(),
            &self.size_bytes.to_be_bytes(),
            &[0; 4], // no encryption
            &(self.l1_entries() as u32).to_be_bytes(),
            &CLUSTER_BYTES.to_be_bytes(), // the L1 table
            &(places.refcount_table * CLUSTER_BYTES).to_be_bytes(),
            &((places.refcount_blocks - places.refcount_table) as u32).to_be_bytes(),
            &[0; 12],            // no snapshots
            &[0; 24],            // no features
            &4u32.to_be_bytes(), // reference counts of 16 bits
            &HEADER_BYTES.to_be_bytes(),
            &extensions,
            name,
        ]
        .concat();
        header.resize(CLUSTER_BYTES as usize, 0);
        header
    }

    /// Writes everything before the data. `label` goes into the header, and must be short.
    pub(super) fn write_front(&self, out: &mut impl Write, label: &[u8]) -> io::Result<()> {
        let (places, tables) = (self.places(), self.l2_tables());
        out.write_all(&self.header(&places, label))?;
        let l2_table = |entry| {
            tables.binary_search(&entry).map_or(0, |at| {
                ((places.l2_tables + at as u64) * CLUSTER_BYTES) | COPIED
            })
        };
        write_table(out, (0..self.l1_entries()).map(l2_table))?;
        write_table(
            out,
            (places.refcount_blocks..places.l2_tables).map(|cluster| cluster * CLUSTER_BYTES),
        )?;
        for first in (0..places.end).step_by(COUNTS as usize) {
            let mut block = 1u16
                .to_be_bytes()
                .repeat(COUNTS.min(places.end - first) as usize);
            block.resize(CLUSTER_BYTES as usize, 0);
            out.write_all(&block)?;
        }
        let mut data = places.data..;
        let mut clusters = self
            .runs
            .iter()
            .flat_map(|run| run.clusters.clone().map(|cluster| (cluster, run.has_data)))
            .peekable();
        for table in tables {
            let mut entries = vec![0; ENTRIES as usize];
            while let Some((cluster, has_data)) =
                clusters.next_if(|(cluster, _)| cluster / ENTRIES == table)
            {
                let place = if has_data { data.next() } else { None };
                entries[(cluster % ENTRIES) as usize] =
                    place.map_or(ZEROES, |place| (place * CLUSTER_BYTES) | COPIED);
            }
            write_table(out, entries.into_iter())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_label_is_found_and_no_damage_panics() {
        let image = Image {
            size_bytes: CLUSTER_BYTES,
            runs: &[],
            backing: Some("base"),
        };
        let header = &image.header(&image.places(), b"{label}")[..160];
        assert_eq!(label_of(header), Some(&b"{label}"[..]));
        for at in 0..header.len() {
            assert!(label_of(&header[..at]).is_none_or(|label| label == b"{label}"));
            for byte in 0..=u8::MAX {
                let mut damaged = header.to_vec();
                damaged[at] = byte;
                assert!(label_of(&damaged).is_none_or(|label| label.len() < header.len()));
            }
        }
    }

    /// The data is a hole in the file, so an image of gigabytes costs nothing.
    #[test]
    fn qemu_accepts_images_around_the_limits_of_a_refcount_block() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("image");
        for count in [0, 1]
            .into_iter()
            .chain(COUNTS - 11..COUNTS - 7)
            .chain([3 * COUNTS])
        {
            let far = 1 << 28;
            let runs = [
                Run {
                    clusters: 5..5 + count,
                    has_data: true,
                },
                Run {
                    clusters: far - 1..far + 1,
                    has_data: false,
                },
            ];
            let image = Image {
                size_bytes: far * CLUSTER_BYTES + 4096,
                runs: &runs[usize::from(count == 0)..],
                backing: None,
            };
            let mut file = std::fs::File::create(&path).unwrap();
            image.write_front(&mut file, b"{}").unwrap();
            assert_eq!(file.metadata().unwrap().len(), image.data_offset_bytes());
            file.set_len(image.data_offset_bytes() + count * CLUSTER_BYTES)
                .unwrap();
            let check = Command::new("qemu-img")
                .args(["check", "--output=json"])
                .arg(&path)
                .output()
                .unwrap();
            assert!(check.status.success(), "{count}: {check:?}");
            let report: serde_json::Value = serde_json::from_slice(&check.stdout).unwrap();
            assert_eq!(report["allocated-clusters"].as_u64().unwrap_or(0), count);
        }
    }
}
