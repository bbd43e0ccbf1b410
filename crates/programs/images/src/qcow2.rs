//! A qcow2 image of another program. The crate `imago` reads it.
//!
//! That crate takes what lies beyond the end of a file for zeroes. So this module checks that every table and compressed cluster
//! is in the file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use imago::qcow2::Qcow2;
use imago::raw::Raw;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder};
use miniz_oxide::inflate::decompress_to_vec_with_limit;

use crate::mapped::{Mapped, truncated};
use crate::{MAGIC, Source, in_linked_file, invalid, number, raw, sent, unsupported};

type Access = FormatAccess<imago::file::File>;

/// The bits of a table's entry that are an offset in the file.
const OFFSET_BITS: u64 = 0x00ff_ffff_ffff_fe00;
/// In an entry of an L2 table: the cluster is compressed.
const COMPRESSED: u64 = 1 << 62;
/// QEMU has the same limit.
const L1_LIMIT_BYTES: u64 = 32 << 20;
/// The fields of version 3. An image of version 2 has fewer, but its tables follow.
const HEADER_BYTES: usize = 104;

/// The most images in a chain of backing files. It also ends a chain that is a circle.
const CHAIN_LIMIT: usize = 256;

/// How an image is opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// The path of the image, if its backing files may be opened.
    pub linked_from: Option<&'a Path>,
    /// Images of `snapshot send` are read like any other.
    pub ignore_checksums: bool,
}

/// Opens an image that stands alone. One that `snapshot send` has written is checked against its checksums.
///
/// # Errors
/// It is no qcow2 image, is damaged, needs another file, or has a feature that is not supported.
pub fn open(file: File) -> io::Result<Box<dyn Source>> {
    open_with(file, Options::default())
}

/// [`open`] with options.
///
/// # Errors
/// Those of [`open`], for each image of the chain.
pub fn open_with(file: File, options: Options) -> io::Result<Box<dyn Source>> {
    let mut top = Layer::read(file)?;
    if top.is_sent && top.backing.is_none() && !options.ignore_checksums {
        top.check_base(None)?;
        top.file.rewind()?;
        let mut reader = sent::Reader::new(top.file.try_clone()?)?;
        reader.peek_in(top.file);
        return Ok(Box::new(reader));
    }
    Ok(Box::new(Mapped::new(top.open(options, 1)?)?))
}

/// One image of a chain.
struct Layer {
    file: File,
    file_bytes: u64,
    header: Vec<u8>,
    backing: Option<PathBuf>,
    /// `snapshot send` has written it.
    is_sent: bool,
}

impl Layer {
    fn read(mut file: File) -> io::Result<Layer> {
        let mut header = Vec::new();
        (&file).take(sent::CLUSTER_BYTES).read_to_end(&mut header)?;
        if !header.starts_with(MAGIC) {
            return Err(invalid("it is not a qcow2 image"));
        }
        let file_bytes = file.seek(io::SeekFrom::End(0))?;
        let mut end = [0; 8];
        let has_end = file
            .read_exact_at(&mut end, file_bytes.saturating_sub(8))
            .is_ok()
            && end == *sent::END;
        Ok(Layer {
            is_sent: has_end || sent::label_of(&header).is_some(),
            backing: sent::backing_name(&header)?,
            file,
            file_bytes,
            header,
        })
    }

    fn label(&self) -> Option<sent::Label> {
        serde_json::from_slice(sent::label_of(&self.header)?).ok()
    }

    /// Refuses an increment of `snapshot send` that lies on something else than the image that it was made for.
    fn check_base(&self, base: Option<&Layer>) -> io::Result<()> {
        let Some(label) = self.label() else {
            return Ok(());
        };
        match label.base_uuid == base.and_then(Layer::label).map(|it| it.uuid) {
            true => Ok(()),
            false => Err(invalid(
                "it does not name the image that it was sent to build on; use 'ringfence snapshot restore', or add --ignore-checksums if QEMU has changed the chain on purpose",
            )),
        }
    }

    fn open_backing(&self, name: &Path, options: Options, depth: usize) -> io::Result<Access> {
        let Some(own) = options.linked_from else {
            let other_way = if self.is_sent {
                "; 'ringfence snapshot restore' restores a chain of 'snapshot send'"
            } else {
                ""
            };
            return Err(unsupported(format!(
                "it builds on the backing file {name:?}, which is opened only with --linked-files{other_way}"
            )));
        };
        if depth >= CHAIN_LIMIT {
            return Err(unsupported(format!(
                "its chain of backing files has more than {CHAIN_LIMIT} images"
            )));
        }
        let path = own.parent().unwrap_or(own).join(name);
        let linked = |error: io::Error| in_linked_file(&path, error);
        let check_base = |base: Option<&Layer>| match options.ignore_checksums {
            true => Ok(()),
            false => self.check_base(base),
        };
        match sent::extension(&self.header, sent::BACKING_FORMAT_EXTENSION) {
            Some(b"qcow2") => {
                let base = raw::open(&path).and_then(Layer::read).map_err(linked)?;
                check_base(Some(&base))?;
                let options = Options {
                    linked_from: Some(&path),
                    ..options
                };
                base.open(options, depth + 1).map_err(linked)
            }
            Some(b"raw") => {
                check_base(None)?;
                let file = raw::open(&path).map_err(linked)?.try_into()?;
                let raw =
                    Raw::<imago::file::File>::builder(file).open(DenyImplicitOpenGate::default());
                Ok(FormatAccess::new(raw.map_err(linked)?))
            }
            _ => Err(unsupported(
                "it does not say that its backing file is raw or qcow2",
            )),
        }
    }

    fn open(mut self, options: Options, depth: usize) -> io::Result<Access> {
        let backing = self
            .backing
            .as_deref()
            .map(|name| self.open_backing(name, options, depth))
            .transpose()?;
        if self.is_sent && !options.ignore_checksums {
            if backing.is_none() {
                self.check_base(None)?;
            }
            self.file.rewind()?;
            let mut reader = sent::Reader::new(&self.file)?;
            while reader.next_part()?.is_some() {}
        }
        check_tables(&self.file, &self.header, self.file_bytes)?;
        let image = Qcow2::<imago::file::File>::builder(self.file.try_into()?)
            .backing(backing)
            .open(DenyImplicitOpenGate::default());
        Ok(FormatAccess::new(
            image.map_err(|error| unsupported(error.to_string()))?,
        ))
    }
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
    if number::<4>(header, 32) != 0 {
        return Err(invalid(
            "it is encrypted; decrypt it with: qemu-img convert --object secret,id=key,file=KEY-FILE --image-opts driver=qcow2,file.filename=IMAGE,encrypt.key-secret=key -O raw NEW-FILE",
        ));
    }
    let lacking = [
        (features & 4 != 0, "has its data in another file"),
        (features & 8 != 0, "is compressed with zstd"),
        (features & 16 != 0, "has subclusters"),
    ];
    if let Some((_, what)) = lacking.iter().find(|(is, _)| *is) {
        return Err(unsupported(format!("it {what}")));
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{ALIGNMENT_BYTES, Part};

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
    #[ignore = "needs qemu-img"]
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
            let made = tools::process::command("qemu-img", ["convert", "-f", "raw", "-O", "qcow2"])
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
            let refusal = convert(options).map(drop).unwrap_err();
            assert!(
                refusal.to_string().contains(reason)
                    && refusal.kind() == io::ErrorKind::Unsupported,
                "{refusal}"
            );
        }
    }
}
