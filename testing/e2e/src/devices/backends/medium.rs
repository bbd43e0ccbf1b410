//! A file with a volatile write cache, for the backends that keep their disk in a file of this computer.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::devices::backend::has_sector;
use failing_files::{FailingFiles, Fault, HARD_DISK_RATE, Release};

/// The file. A method that changes its content does so behind the back of whoever has it open.
pub struct Medium {
    files: FailingFiles,
    /// How many files were made; the last one is in use.
    count: usize,
    snapshot: Vec<u8>,
}

impl Medium {
    /// Without a file yet.
    pub fn mount(folder: &Path) -> Result<Self> {
        Ok(Medium {
            files: FailingFiles::mount(folder)?,
            count: 0,
            snapshot: Vec::new(),
        })
    }

    fn name(&self) -> String {
        format!("disk{}", self.count)
    }

    fn backing(&self) -> Result<File> {
        Ok(File::options()
            .write(true)
            .open(self.files.backing(&self.name()))?)
    }

    /// Makes a new file; returns its path.
    pub fn create(&mut self, size_mib: u64) -> Result<PathBuf> {
        self.count += 1;
        let path = self.files.create(&self.name(), size_mib)?;
        self.set_power(true)?;
        Ok(path)
    }

    /// Makes the present file a hard disk.
    pub fn make_hard_disk(&self) {
        self.files.set_rate(&self.name(), HARD_DISK_RATE);
    }

    pub fn grow(&self, size_mib: u64) -> Result<()> {
        Ok(self.backing()?.set_len(size_mib << 20)?)
    }

    /// Replaces the file's fault, and ends the operations that hang.
    pub fn set_fault(&self, fault: Fault) {
        self.files.set(&self.name(), fault);
        if fault != Fault::Hangs {
            self.files.release(&self.name(), Release::Late);
        }
    }

    pub fn set_power(&self, on: bool) -> Result<()> {
        Ok(self.files.set_power(&self.name(), on)?)
    }

    pub fn snapshot(&mut self) -> Result<()> {
        self.snapshot = self.content()?;
        Ok(())
    }

    /// No operation sees a part of the snapshot.
    pub fn roll_back(&self) -> Result<()> {
        self.set_fault(Fault::Hangs);
        let written = self.backing()?.write_all_at(&self.snapshot, 0);
        self.set_fault(Fault::None);
        Ok(written?)
    }

    pub fn allocated_bytes(&self) -> Result<u64> {
        Ok(self.backing()?.metadata()?.blocks() * 512)
    }

    pub fn contains(&self, text: &str) -> Result<bool> {
        Ok(has_sector(&self.content()?, text))
    }

    fn content(&self) -> Result<Vec<u8>> {
        Ok(std::fs::read(self.files.backing(&self.name()))?)
    }
}
