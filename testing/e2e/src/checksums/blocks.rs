//! Finding a block of a volume in the files of its devices, and damaging it there.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use failing_files::FailingFiles;
use serde_json::Value;

use crate::servers::lab::items;

/// The bytes that one checksum covers.
pub const BLOCK_BYTES: u64 = 4096;

/// One copy of a block that is filled with one byte.
pub struct StoredBlock {
    /// The device that has it.
    pub device: String,
    file: File,
    offset_bytes: u64,
    byte: u8,
}

impl StoredBlock {
    /// Searches one copy in the reply of `volume map` for the only block that is filled with `byte`.
    pub fn find(
        map: &Value,
        copy: u64,
        byte: u8,
        file_of: impl Fn(&str) -> PathBuf,
    ) -> Result<Self> {
        let extents = items(&map["extents"]);
        for extent in extents.filter(|it| it["region"] == "public" && it["copy"] == copy) {
            let device = extent["device"].as_str().context("a device")?;
            let number = |field: &str| extent[field].as_u64().context("a number");
            let mut block = Self {
                device: device.to_owned(),
                file: File::options()
                    .read(true)
                    .write(true)
                    .open(file_of(device))?,
                offset_bytes: number("device_offset_bytes")?,
                byte,
            };
            for _ in 0..number("length_bytes")? / BLOCK_BYTES {
                if block.is_intact()? {
                    return Ok(block);
                }
                block.offset_bytes += BLOCK_BYTES;
            }
        }
        bail!("copy {copy} has no block of the byte {byte}: {map}")
    }

    /// Flips one bit.
    pub fn damage(&self) -> Result<()> {
        Ok(self
            .file
            .write_all_at(&[self.byte ^ 1], self.offset_bytes + 3000)?)
    }

    /// Makes its damaged sector unreadable, until that is written again.
    pub fn make_unreadable(&self, files: &FailingFiles, delay: Duration) {
        files.make_unreadable(&self.device, self.offset_bytes + 3000, delay);
    }

    /// Whether the device has what was written.
    pub fn is_intact(&self) -> Result<bool> {
        let mut data = [0; BLOCK_BYTES as usize];
        self.file.read_exact_at(&mut data, self.offset_bytes)?;
        Ok(data == [self.byte; BLOCK_BYTES as usize])
    }
}
