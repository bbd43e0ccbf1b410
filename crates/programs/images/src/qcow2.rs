//! A qcow2 image of another program. The crate `imago` reads it.
//!
//! That crate takes what lies beyond the end of a file for zeroes. So this module checks that every table and cluster is in the
//! file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;

use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder, Mapping};
use miniz_oxide::inflate::decompress_to_vec_with_limit;

use crate::{
    ALIGNMENT_BYTES, CONVERT, MAGIC, PART_BYTES, Part, Source, check_size, invalid, number, sent,
};

/// The bits of a table's entry that are an offset in the file.
const OFFSET_BITS: u64 = 0x00ff_ffff_ffff_fe00;
/// In an entry of an L2 table: the cluster is compressed.
const COMPRESSED: u64 = 1 << 62;
/// QEMU has the same limit.
const L1_LIMIT_BYTES: u64 = 32 << 20;
/// The fields of version 3. An image of version 2 has fewer, but its tables follow.
const HEADER_BYTES: usize = 104;

fn truncated() -> io::Error {
    invalid("it is truncated or damaged: a part of it lies beyond the end of the file")
}

/// Opens an image. One that `snapshot send` has written is checked against its checksums.
///
/// # Errors
/// It is no qcow2 image, is damaged, needs another file, or has a feature that is not supported.
pub fn open(mut file: File) -> io::Result<Box<dyn Source>> {
    let mut header = Vec::new();
    (&file).take(sent::CLUSTER_BYTES).read_to_end(&mut header)?;
    if !header.starts_with(MAGIC) {
        return Err(invalid("it is not a qcow2 image"));
    }
    let file_bytes = file.seek(io::SeekFrom::End(0))?;
    let has_end = |end: &mut [u8; 8]| {
        file.read_exact_at(end, file_bytes.saturating_sub(8))
            .is_ok()
            && end == sent::END
    };
    if number::<8>(&header, 8) != 0 {
        return Err(invalid(format!(
            "it builds on a backing file, which is never opened; {CONVERT}, or use 'ringfence snapshot receive' for the images of 'snapshot send'"
        )));
    }
    if sent::label_of(&header).is_some() || has_end(&mut [0; 8]) {
        file.rewind()?;
        return Ok(Box::new(sent::Reader::new(file)?));
    }
    check_tables(&file, &header, file_bytes)?;
    let image = Qcow2::<imago::file::File>::builder(file.try_into()?)
        .backing(None)
        .open(DenyImplicitOpenGate::default());
    let image = FormatAccess::new(
        image.map_err(|error| invalid(format!("{error}; if QEMU can read it, {CONVERT}")))?,
    );
    check_size(image.size())?;
    Ok(Box::new(Image {
        image,
        file_bytes,
        at: 0,
    }))
}

fn check_tables(file: &File, header: &[u8], file_bytes: u64) -> io::Result<()> {
    if header.len() < HEADER_BYTES {
        return Err(truncated());
    }
    let features = if number::<4>(header, 4) >= 3 {
        number::<8>(header, 72)
    } else {
        0
    };
    let unsupported = [
        (number::<4>(header, 32) != 0, "is encrypted"),
        (features & 4 != 0, "has its data in another file"),
        (features & 8 != 0, "is compressed with zstd"),
        (features & 16 != 0, "has subclusters"),
    ];
    if let Some((_, what)) = unsupported.iter().find(|(is, _)| *is) {
        return Err(invalid(format!("it {what}; {CONVERT}")));
    }
    if features & 3 != 0 {
        return Err(invalid(
            "it is in use, was not closed, or is marked as corrupt; stop its guest, and run 'qemu-img check -r all'",
        ));
    }
    let (cluster_bits, size_bytes) = (number::<4>(header, 20), number::<8>(header, 24));
    let (entries, offset) = (number::<4>(header, 36), number::<8>(header, 40));
    if !(9..=21).contains(&cluster_bits)
        || entries * 8 > L1_LIMIT_BYTES
        || entries < size_bytes.div_ceil(1 << (2 * cluster_bits - 3))
    {
        return Err(invalid("its header is damaged"));
    }
    let mut table = vec![0; entries as usize * 8];
    file.read_exact_at(&mut table, offset)
        .map_err(|_| truncated())?;
    let tables: BTreeSet<u64> = entries_of(&table)
        .map(|entry| entry & OFFSET_BITS)
        .filter(|offset| *offset != 0)
        .collect();
    let (mut table, mut at_the_end) = (vec![0; 1 << cluster_bits], BTreeSet::new());
    for offset in tables {
        if !offset.is_multiple_of(1 << cluster_bits) {
            return Err(invalid("its tables are damaged"));
        }
        file.read_exact_at(&mut table, offset)
            .map_err(|_| truncated())?;
        for entry in entries_of(&table).filter(|entry| entry & COMPRESSED != 0) {
            // Its offset, and how many further sectors it has.
            let offset_bits = 70 - cluster_bits;
            let (start, sectors) = (
                entry & ((1 << offset_bits) - 1),
                (entry & (COMPRESSED - 1)) >> offset_bits,
            );
            let last_sector = (start / 512 + sectors) * 512;
            if last_sector.max(start) >= file_bytes || at_the_end.len() > 512 {
                return Err(truncated());
            }
            at_the_end.extend((last_sector + 512 > file_bytes).then_some(start));
        }
    }
    // A file may end within the last sector of a compressed cluster, if the cluster is whole before that.
    for start in at_the_end {
        let mut compressed = vec![0; (file_bytes - start) as usize];
        file.read_exact_at(&mut compressed, start)?;
        decompress_to_vec_with_limit(&compressed, 1 << cluster_bits).map_err(|_| truncated())?;
    }
    Ok(())
}

fn entries_of(table: &[u8]) -> impl Iterator<Item = u64> {
    table.as_chunks().0.iter().copied().map(u64::from_be_bytes)
}

struct Image {
    image: FormatAccess<imago::file::File>,
    file_bytes: u64,
    at: u64,
}

impl Source for Image {
    fn size_bytes(&self) -> u64 {
        self.image.size()
    }

    fn next_part(&mut self) -> io::Result<Option<Part>> {
        let (mut start, size_bytes) = (self.at, self.image.size());
        while self.at < size_bytes && self.at - start < PART_BYTES {
            let (mapping, length) = self.image.get_mapping(self.at, size_bytes - self.at)?;
            let room = PART_BYTES - (self.at - start);
            match mapping {
                _ if length == 0 => return Err(invalid("its tables are damaged")),
                Mapping::Zero { .. } | Mapping::Eof { .. }
                    if self.at.is_multiple_of(ALIGNMENT_BYTES) && length >= ALIGNMENT_BYTES =>
                {
                    if start < self.at {
                        break;
                    }
                    self.at += length / ALIGNMENT_BYTES * ALIGNMENT_BYTES;
                    start = self.at;
                }
                // A hole in small clusters is read up to the end of its block.
                Mapping::Zero { .. } | Mapping::Eof { .. } => {
                    self.at += length.min(ALIGNMENT_BYTES - self.at % ALIGNMENT_BYTES)
                }
                Mapping::Raw { offset, .. }
                    if offset.saturating_add(length.min(room)) > self.file_bytes =>
                {
                    return Err(truncated());
                }
                _ => self.at += length.min(room),
            }
        }
        if start >= size_bytes {
            return Ok(None);
        }
        let mut data = vec![0; (self.at - start) as usize];
        self.image
            .read(&mut data, start)
            .map_err(|error| invalid(format!("at byte {start} of the disk: {error}")))?;
        Ok(Some(Part::of(start, data)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    fn read(path: &Path) -> io::Result<Vec<u8>> {
        let mut source = open(File::open(path)?)?;
        let mut disk = vec![0; source.size_bytes() as usize];
        while let Some(Part {
            offset_bytes,
            data: Some(data),
            ..
        }) = source.next_part()?
        {
            assert!(offset_bytes.is_multiple_of(ALIGNMENT_BYTES));
            disk[offset_bytes as usize..][..data.len()].copy_from_slice(&data);
        }
        Ok(disk)
    }

    #[test]
    fn a_file_that_ends_within_the_size_field_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(
            &file,
            b"QFI\xfb\0\0\0\x02\0\0\0\0\0\0\0\0\0\x04\0\0\0\0\0\x0a\0\0\xfePF\0",
        )
        .unwrap();
        let refusal = open(file.reopen().unwrap()).map(drop).unwrap_err();
        assert_eq!(refusal.to_string(), truncated().to_string());
    }

    #[test]
    fn what_qemu_writes_is_read_or_refused_with_its_reason() {
        let folder = tempfile::tempdir().unwrap();
        let (raw, image) = (folder.path().join("raw"), folder.path().join("image"));
        let disk: Vec<u8> = (0..3_500_000usize / 512 * 512)
            .map(|at| {
                if at / 300_000 % 3 == 1 || at > 3_490_000 || at / 512 == 3 {
                    0
                } else {
                    (at * at / 7919) as u8
                }
            })
            .collect();
        fs::write(&raw, &disk).unwrap();
        let convert = |options: &[&str]| {
            let made = Command::new("qemu-img")
                .args(["convert", "-f", "raw", "-O", "qcow2"])
                .args(options)
                .args([&raw, &image])
                .current_dir(&folder)
                .output()
                .unwrap();
            assert!(made.status.success(), "{made:?}");
            read(&image)
        };
        for options in [
            &[][..],
            &["-c"],
            &["-o", "compat=0.10"],
            &["-o", "cluster_size=512"],
            &["-o", "cluster_size=2M"],
            &["-o", "preallocation=metadata"],
        ] {
            assert!(convert(options).unwrap() == disk, "{options:?}");
            let whole = fs::read(&image).unwrap();
            for length in (0..whole.len())
                .step_by(whole.len() / 9)
                .chain([1, 300, 512, 1024, 1500, 4096].map(|less| whole.len() - less))
            {
                fs::write(&image, &whole[..length]).unwrap();
                assert!(
                    read(&image).ok().is_none_or(|found| found == disk),
                    "{options:?} cut at {length}"
                );
            }
        }
        for (options, reason) in [
            (&["-c", "-o", "compression_type=zstd"][..], "zstd"),
            (&["-o", "extended_l2=on"], "subclusters"),
            (&["-o", "data_file=data"], "another file"),
            (&["-B", "raw", "-F", "raw"], "backing file"),
        ] {
            let refusal = convert(options).map(drop).unwrap_err().to_string();
            assert!(
                refusal.contains(reason) && refusal.contains("qemu-img convert"),
                "{refusal}"
            );
        }
    }
}
