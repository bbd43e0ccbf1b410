//! QEMU as a guest that knows what its disk must contain.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tools::process;

pub const MIB: u64 = 1 << 20;
const BLOCK_BYTES: usize = 512;
/// The byte that fills a disk before ringfence gets it. No guest writes it to a volume that is checked.
pub const OLD_DATA: u8 = 0xee;

/// A volume, and the byte that fills each of its blocks.
#[derive(Clone)]
pub struct Guest {
    url: String,
    blocks: Vec<u8>,
}

impl Guest {
    /// A volume that must read as zeroes.
    pub fn new(url: String, size_bytes: u64) -> Self {
        Self {
            url,
            blocks: vec![0; size_bytes as usize / BLOCK_BYTES],
        }
    }

    /// Another volume that must have the same data.
    pub fn copied_to(&self, url: String) -> Self {
        Self {
            url,
            blocks: self.blocks.clone(),
        }
    }

    pub fn size_bytes(&self) -> u64 {
        (self.blocks.len() * BLOCK_BYTES) as u64
    }

    /// The new part must read as zeroes.
    pub fn grow_to(&mut self, size_bytes: u64) {
        self.blocks.resize(size_bytes as usize / BLOCK_BYTES, 0);
    }

    pub fn write(&mut self, ranges: &[Range<u64>], byte: u8) -> Result<()> {
        for range in ranges {
            self.blocks[range.start as usize / BLOCK_BYTES..range.end as usize / BLOCK_BYTES]
                .fill(byte);
        }
        self.run(ranges.iter().map(|range| command("write", byte, range)))
    }

    pub fn fill(&mut self, byte: u8) -> Result<()> {
        self.write(std::slice::from_ref(&(0..self.size_bytes())), byte)
    }

    /// Writes a few ranges in the last 8 MiB, where a job comes last: single blocks, and ranges that cross the boundaries of
    /// chunks. Their places depend on `byte`, which is at most 63.
    pub fn scatter(&mut self, byte: u8) -> Result<()> {
        let (end, shift) = (self.size_bytes(), u64::from(byte) * (16 << 10));
        let at = |mib: u64| end - mib * MIB + shift;
        self.write(
            &[
                at(8) + 512..at(8) + 1024,
                at(6) - 4096..at(6) + 70 * 1024,
                at(3)..at(2) + 512,
                end - 512..end,
            ],
            byte,
        )
    }

    /// Reads the whole volume.
    pub fn check(&self) -> Result<()> {
        let mut end = 0;
        let reads = self.blocks.chunk_by(|one, next| one == next).map(|run| {
            let start = end;
            end += (run.len() * BLOCK_BYTES) as u64;
            command("read", run[0], &(start..end))
        });
        self.run(reads)
    }

    /// The bytes of one copy on its disk are those of the volume.
    pub fn check_on_disk(&self, copy: &[u8]) -> Result<()> {
        ensure!(
            copy.len() as u64 >= self.size_bytes(),
            "the copy has only {} bytes",
            copy.len()
        );
        for (number, (block, byte)) in copy.chunks(BLOCK_BYTES).zip(&self.blocks).enumerate() {
            ensure!(
                block == [*byte; BLOCK_BYTES],
                "block {number} begins with {:#x} on the disk, and must be {byte:#x}",
                block[0]
            );
        }
        Ok(())
    }

    fn run(&self, commands: impl Iterator<Item = String>) -> Result<()> {
        let commands: Vec<String> = commands.collect();
        let mut io = process::command("qemu-io", ["-f", "raw"]);
        // A view can only be opened for reading.
        if commands.iter().all(|it| it.starts_with("read")) {
            io.arg("-r");
        }
        for each in &commands {
            io.args(["-c", each]);
        }
        // With `-q`, it prints only failures.
        let text = process::run(io.arg(&self.url))?;
        ensure!(text.is_empty(), "{text}");
        Ok(())
    }
}

fn command(verb: &str, byte: u8, range: &Range<u64>) -> String {
    format!(
        "{verb} -q -P {byte} {} {}",
        range.start,
        range.end - range.start
    )
}

/// Reads the data of a linear volume from the real file of a device. `map` is what `volume map` prints.
pub fn read_copy(map: &Value, device: &str, file: &Path) -> Result<Vec<u8>> {
    let (file, mut copy) = (File::open(file)?, Vec::new());
    let extents = map["extents"].as_array().context("extents")?;
    for extent in extents
        .iter()
        .filter(|it| it["region"] == "public" && it["device"] == device)
    {
        let number = |name: &str| {
            extent[name]
                .as_u64()
                .with_context(|| format!("{name} in {extent}"))
        };
        let mut part = vec![0; number("length_bytes")?.try_into()?];
        file.read_exact_at(&mut part, number("device_offset_bytes")?)?;
        copy.append(&mut part);
    }
    Ok(copy)
}

/// Whether a whole block of this copy has old data.
pub fn has_old_data(copy: &[u8]) -> bool {
    copy.chunks(BLOCK_BYTES)
        .any(|block| block == [OLD_DATA; BLOCK_BYTES])
}
