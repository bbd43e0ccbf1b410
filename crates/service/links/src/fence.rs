//! `STATE/fence`: the highest ballot that has taken this computer's disks.
//!
//! The file is one sector, and is overwritten in place. So a crash cannot tear it, and a full file system cannot prevent a fence.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use block::SECTOR_BYTES;
use host::state_file;
use serde::{Deserialize, Serialize};

pub(crate) const NAME: &str = "fence";
const MAGIC: [u8; 8] = *b"RINGFFN1";
const CHECKED_BYTES: usize = 24;

/// A server's right to write, from its takeover until it stops serving the pool. A higher ballot fences all lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// Higher than every epoch that the server had seen when it began its takeover.
    pub epoch: u64,
    /// The server's key. It decides between servers that choose the same epoch.
    pub key: u64,
}

/// The open file `STATE/fence`.
pub(crate) struct FenceFile(File);

impl FenceFile {
    /// Opens the file and reads its ballot. A computer that is in a pool must have the file: without it, a fenced server could
    /// write again. `create` resets the ballot to zero, because the ballots of an earlier pool mean nothing in a new pool.
    pub(crate) fn open(state: &Path, create: bool) -> io::Result<(Self, Ballot)> {
        let path = state.join(NAME);
        if create {
            state_file::replace(&path, &encode(Ballot::default()))?;
        }
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        // A process that was killed may have written the file without flushing it.
        file.sync_data()?;
        let mut sector = [0; SECTOR_BYTES];
        file.read_exact_at(&mut sector, 0)?;
        let ballot = decode(&sector).ok_or_else(|| io::Error::other("it is damaged"))?;
        Ok((Self(file), ballot))
    }

    /// Writes `ballot` to the file, and flushes it.
    pub(crate) fn store(&self, ballot: Ballot) -> io::Result<()> {
        // A copy-on-write file system needs free space even to overwrite a sector.
        state_file::room::with_reserve(|| {
            self.0.write_all_at(&encode(ballot), 0)?;
            self.0.sync_data()
        })
    }
}

fn encode(ballot: Ballot) -> [u8; SECTOR_BYTES] {
    let mut sector = [0; SECTOR_BYTES];
    let fields = [MAGIC, ballot.epoch.to_le_bytes(), ballot.key.to_le_bytes()];
    sector[..CHECKED_BYTES].copy_from_slice(fields.as_flattened());
    let crc = crc32c::crc32c(&sector[..CHECKED_BYTES]);
    sector[CHECKED_BYTES..CHECKED_BYTES + 4].copy_from_slice(&crc.to_le_bytes());
    sector
}

fn decode(sector: &[u8; SECTOR_BYTES]) -> Option<Ballot> {
    let word = |at: usize| Some(u64::from_le_bytes(*sector[at..].first_chunk()?));
    let ballot = Ballot {
        epoch: word(8)?,
        key: word(16)?,
    };
    (encode(ballot) == *sector).then_some(ballot)
}
