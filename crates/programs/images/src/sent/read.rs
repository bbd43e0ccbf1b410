//! Reads an image of `snapshot send` from a file or a pipe. Its memory follows the bytes that have arrived, and not what the
//! header claims.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use super::{
    CLUSTER_BYTES, COPIED, END, ENTRIES, FEATURE_NAMES_EXTENSION, Image, Label, Run, ZEROES,
    extension, label_of,
};
use crate::{ALIGNMENT_BYTES, MAGIC, PART_BYTES, Part, Source, check_size, invalid, number};

fn damaged(what: &str) -> io::Error {
    invalid(format!(
        "{what}: it is damaged, or QEMU has changed its data. Send it again. If it was changed on purpose, as by 'qemu-img commit', \
         import it with 'ringfence volume create NAME --from-file FILE --format qcow2 --ignore-checksums'"
    ))
}

pub(super) fn truncated() -> io::Error {
    invalid("it ends too early: it is truncated")
}

/// The label in the first cluster of a file.
pub(super) fn label_in(header: &[u8]) -> io::Result<Label> {
    if !header.starts_with(MAGIC) {
        return Err(invalid(if header.is_empty() {
            "it is empty"
        } else {
            "it is not a qcow2 image; unpack it if it is compressed, and use 'ringfence volume create --from-file' for other images"
        }));
    }
    if header.len() < CLUSTER_BYTES as usize {
        return Err(truncated());
    }
    let label = label_of(header).ok_or_else(|| invalid("its header has no label of 'ringfence snapshot send'; for other images, use 'ringfence volume create --from-file'"))?;
    serde_json::from_slice(label).map_err(|_| damaged("its label cannot be read"))
}

/// The header that an image had when it was sent, after QEMU has rewritten it as `qemu-img rebase -u` does. Everything but the
/// name of the backing file and the extensions must still be the same. `None` if an older version has not recorded that name.
fn header_as_sent(
    header: &[u8],
    label: &Label,
    runs: &[Run],
    tables_sum: u32,
) -> io::Result<Option<Vec<u8>>> {
    let stored = label_of(header).unwrap_or_default();
    let fields: serde_json::Value = serde_json::from_slice(stored)?;
    let image = Image {
        size_bytes: number::<8>(header, 24),
        runs,
        backing: fields["base_file"].as_str(),
    };
    let (sent, sent_tables_sum) = image.header_and_tables(stored)?;
    // The version, and the fields from the size of a cluster to the width of a reference count.
    let is_same = [4..8, 20..100]
        .into_iter()
        .all(|it| header[it.clone()] == sent[it]);
    if !is_same || tables_sum != sent_tables_sum {
        return Err(damaged(
            "its header or its tables are not as they were sent",
        ));
    }
    Ok((image.backing.is_some() || label.base_uuid.is_none()).then_some(sent))
}

fn fill(input: &mut impl Read, bytes: &mut [u8]) -> io::Result<()> {
    input.read_exact(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => truncated(),
        _ => error,
    })
}

/// The clusters before the data.
struct Front<'a, R> {
    input: &'a mut R,
    /// The number of the next cluster.
    next: u64,
    /// The number of the first cluster of data.
    end: u64,
    /// The checksum of the clusters after the header.
    sum: u32,
}

impl<R: Read> Front<'_, R> {
    /// The entries of the cluster at an offset. The clusters before it are skipped.
    fn table_at(&mut self, offset_bytes: u64) -> io::Result<Vec<u64>> {
        if !offset_bytes.is_multiple_of(CLUSTER_BYTES)
            || !(self.next..self.end).contains(&(offset_bytes / CLUSTER_BYTES))
        {
            return Err(damaged("its tables are out of order"));
        }
        let mut cluster = vec![0; CLUSTER_BYTES as usize];
        while self.next <= offset_bytes / CLUSTER_BYTES {
            fill(self.input, &mut cluster)?;
            (self.next, self.sum) = (self.next + 1, crc32c::crc32c_append(self.sum, &cluster));
        }
        Ok(cluster
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(u64::from_be_bytes)
            .collect())
    }

    /// Reads up to the data, and returns where the data belongs.
    fn runs(&mut self, size_bytes: u64, label: &Label) -> io::Result<VecDeque<Run>> {
        let clusters = size_bytes.div_ceil(CLUSTER_BYTES);
        let mut tables = Vec::new();
        for number in 0..clusters.div_ceil(ENTRIES * ENTRIES) {
            tables.extend(self.table_at((1 + number) * CLUSTER_BYTES)?);
        }
        let (mut runs, mut data) = (
            VecDeque::<Run>::new(),
            label.data_offset_bytes / CLUSTER_BYTES..,
        );
        for (table, entry) in (0..).zip(tables).filter(|(_, entry)| *entry != 0) {
            for (cluster, entry) in (table * ENTRIES..)
                .zip(self.table_at(entry & !COPIED)?)
                .filter(|(_, entry)| *entry != 0)
            {
                let has_data = entry != ZEROES;
                if cluster >= clusters
                    || has_data
                        && data.next().and_then(|next| next.checked_mul(CLUSTER_BYTES))
                            != Some(entry & !COPIED)
                {
                    return Err(damaged("its data is out of order"));
                }
                match runs.back_mut() {
                    Some(last) if (last.clusters.end, last.has_data) == (cluster, has_data) => {
                        last.clusters.end += 1
                    }
                    _ => runs.push_back(Run {
                        clusters: cluster..cluster + 1,
                        has_data,
                    }),
                }
            }
        }
        if self.next * CLUSTER_BYTES < label.data_offset_bytes {
            self.table_at(label.data_offset_bytes - CLUSTER_BYTES)?;
        }
        match self.next * CLUSTER_BYTES == label.data_offset_bytes
            && data.start - self.next == label.data_clusters
        {
            true => Ok(runs),
            false => Err(damaged("its tables do not match its label")),
        }
    }
}

/// An image that is being read.
pub struct Reader<R> {
    input: R,
    /// The same image, for reads out of order.
    file: Option<File>,
    label: Label,
    size_bytes: u64,
    runs: VecDeque<Run>,
    /// The checksum of everything before the data, if it can be known.
    front_sum: Option<u32>,
    /// The checksum of the checksums of the data that was read. `None` after the end.
    sum: Option<u32>,
}

impl<R: Read> Reader<R> {
    /// Reads everything before the data. Its checksum is known only at the end.
    ///
    /// # Errors
    /// It is no image of `snapshot send`, or is damaged.
    pub fn new(mut input: R) -> io::Result<Self> {
        let mut header = Vec::new();
        input
            .by_ref()
            .take(CLUSTER_BYTES)
            .read_to_end(&mut header)?;
        let label = label_in(&header)?;
        let size_bytes = check_size(number::<8>(&header, 24))?;
        // The tables of the largest image take less than a four-thousandth of its size.
        let end =
            (label.data_offset_bytes / CLUSTER_BYTES).min(size_bytes / CLUSTER_BYTES / 4000 + 16);
        let mut front = Front {
            input: &mut input,
            next: 1,
            end,
            sum: 0,
        };
        let mut runs = front.runs(size_bytes, &label)?;
        let (tables_sum, tables_bytes) = (front.sum, (front.next - 1) * CLUSTER_BYTES);
        let header = match extension(&header, FEATURE_NAMES_EXTENSION) {
            Some(_) => header_as_sent(&header, &label, runs.make_contiguous(), tables_sum)?,
            None => Some(header),
        };
        let front_sum = header.map(|header| {
            crc32c::crc32c_combine(crc32c::crc32c(&header), tables_sum, tables_bytes as usize)
        });
        Ok(Reader {
            input,
            file: None,
            label,
            size_bytes,
            runs,
            front_sum,
            sum: Some(0),
        })
    }

    /// Lets [`Source::peek`] read from the `file` that has this image, unless that is a pipe or a device.
    pub fn peek_in(&mut self, file: File) {
        self.file = Some(file).filter(|it| it.metadata().is_ok_and(|it| it.is_file()));
    }

    /// An image is padded to a multiple of 4,096 bytes. This leaves the padding out, if the image is of a volume with this size.
    pub fn omit_padding(&mut self, capacity_bytes: u64) {
        if capacity_bytes.checked_next_multiple_of(ALIGNMENT_BYTES) == Some(self.size_bytes) {
            self.size_bytes = capacity_bytes;
        }
    }

    /// What it says of its snapshot.
    pub fn label(&self) -> &Label {
        &self.label
    }

    /// Whether its label and tables are checked against their checksum. They are not if QEMU has rewritten the header of an
    /// increment that an older version has sent.
    pub fn has_checked_front(&self) -> bool {
        self.front_sum.is_some()
    }

    /// What it reads from.
    pub fn input(&mut self) -> &mut R {
        &mut self.input
    }

    /// The stored checksums are right if their own checksum is, and equal to those of the data if that has the same one.
    fn check_end(&mut self, of_data: u32) -> io::Result<()> {
        let mut of_front = [0; 4];
        fill(&mut self.input, &mut of_front)?;
        let (mut all, mut stored) = (crc32c::crc32c(&of_front), 0);
        let (mut left, mut piece) = (
            self.label.data_clusters * 4,
            vec![0; CLUSTER_BYTES as usize],
        );
        while left > 0 {
            let piece = &mut piece[..left.min(CLUSTER_BYTES) as usize];
            fill(&mut self.input, piece)?;
            left -= piece.len() as u64;
            all = crc32c::crc32c_append(all, piece);
            stored = crc32c::crc32c_append(stored, piece);
        }
        let mut end = [0; 12];
        fill(&mut self.input, &mut end)?;
        if end[..4] != all.to_be_bytes() || end[4..] != *END {
            return Err(damaged("its checksums cannot be read"));
        }
        if stored != of_data
            || self
                .front_sum
                .is_some_and(|sum| sum.to_be_bytes() != of_front)
        {
            return Err(damaged("it fails its checksums"));
        }
        match self.input.read(&mut end)? {
            0 => Ok(()),
            _ => Err(invalid(
                "more bytes follow its end; give one image at a time",
            )),
        }
    }
}

impl<R: Read> Source for Reader<R> {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn block_bytes(&self) -> Option<u32> {
        Some(self.label.block_size_bytes)
    }

    fn data_bytes(&self) -> Option<u64> {
        Some(self.label.data_clusters * CLUSTER_BYTES)
    }

    fn stated_data_bytes(&self) -> Option<u64> {
        self.label.least_data_bytes
    }

    fn changes(&self) -> Vec<std::ops::Range<u64>> {
        let runs = self.runs.iter().filter(|_| self.label.base_uuid.is_some());
        runs.map(|it| it.clusters.start * CLUSTER_BYTES..it.clusters.end * CLUSTER_BYTES)
            .collect()
    }

    fn peek(&mut self, offset_bytes: u64) -> Option<Vec<u8>> {
        let mut data = vec![0; ALIGNMENT_BYTES as usize];
        let at = self.label.data_offset_bytes.checked_add(offset_bytes)?;
        self.file.as_ref()?.read_exact_at(&mut data, at).ok()?;
        Some(data)
    }

    fn next_part(&mut self) -> io::Result<Option<Part>> {
        let Some(sum) = self.sum else { return Ok(None) };
        let Some(Run {
            mut clusters,
            has_data,
        }) = self.runs.pop_front()
        else {
            self.check_end(sum)?;
            self.sum = None;
            return Ok(None);
        };
        if let Some(rest) = Some(clusters.start + PART_BYTES / CLUSTER_BYTES..clusters.end)
            .filter(|rest| has_data && !rest.is_empty())
        {
            clusters.end = rest.start;
            self.runs.push_front(Run {
                clusters: rest,
                has_data,
            });
        }
        let offset_bytes = clusters.start * CLUSTER_BYTES;
        let length_bytes = (clusters.end * CLUSTER_BYTES).min(self.size_bytes) - offset_bytes;
        if !has_data {
            return Ok(Some(Part {
                offset_bytes,
                length_bytes,
                data: None,
            }));
        }
        let mut data = vec![0; length_bytes.next_multiple_of(CLUSTER_BYTES) as usize];
        fill(&mut self.input, &mut data)?;
        let sums = data
            .chunks(CLUSTER_BYTES as usize)
            .map(|cluster| crc32c::crc32c(cluster).to_be_bytes());
        self.sum = Some(sums.fold(sum, |sum, next| crc32c::crc32c_append(sum, &next)));
        data.truncate(length_bytes as usize);
        Ok(Some(Part::of(offset_bytes, data)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sent::Writer;

    fn parts(bytes: &[u8]) -> io::Result<Vec<Part>> {
        let mut reader = Reader::new(bytes)?;
        std::iter::from_fn(|| reader.next_part().transpose()).collect()
    }

    #[test]
    fn an_image_is_read_as_written_and_no_damage_passes() {
        let far = 3 * ENTRIES;
        let runs = [(1..3, true), (3..far, false), (far..far + 1, true)]
            .map(|(clusters, has_data)| Run { clusters, has_data });
        let image = Image {
            size_bytes: far * CLUSTER_BYTES + 4096,
            runs: &runs,
            backing: Some("base"),
        };
        let label = Label {
            volume: "db".into(),
            snapshot: "monday".into(),
            uuid: uuid::Uuid::from_u128(2),
            base_uuid: Some(uuid::Uuid::from_u128(1)),
            time: jiff::Timestamp::UNIX_EPOCH,
            block_size_bytes: 512,
            data_offset_bytes: image.data_offset_bytes(),
            data_clusters: 3,
            least_data_bytes: None,
        };
        let (first, last) = (
            (0..2 * CLUSTER_BYTES)
                .map(|at| (at / 999) as u8)
                .collect::<Vec<_>>(),
            vec![7; 4096],
        );
        let mut bytes = Vec::new();
        let mut writer = Writer::new(&mut bytes, &image, &label).unwrap();
        writer
            .put(first.clone())
            .and_then(|()| writer.put(last.clone()))
            .and_then(|()| writer.finish())
            .unwrap();
        let zeroes = Part {
            offset_bytes: 3 * CLUSTER_BYTES,
            length_bytes: (far - 3) * CLUSTER_BYTES,
            data: None,
        };
        assert!(
            parts(&bytes).unwrap()
                == [
                    Part::of(CLUSTER_BYTES, first),
                    zeroes,
                    Part::of(far * CLUSTER_BYTES, last)
                ]
        );
        assert_eq!(Reader::new(&bytes[..]).unwrap().label(), &label);
        let clusters = (0..bytes.len())
            .step_by(CLUSTER_BYTES as usize)
            .flat_map(|start| [start, start + 7, start + 14]);
        for at in (0..400)
            .step_by(3)
            .chain(clusters)
            .chain(bytes.len() - 28..bytes.len())
        {
            assert!(parts(&bytes[..at]).is_err(), "cut at {at}");
            bytes[at] ^= 1;
            assert!(parts(&bytes).is_err(), "damaged at {at}");
            bytes[at] ^= 1;
        }
        bytes.push(0);
        assert!(parts(&bytes).is_err());
    }
}
