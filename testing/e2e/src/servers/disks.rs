//! Disks with a volatile write cache, and the power loss that empties it.
//!
//! In the step `servers-many`, the disks and the witness's file are in a FUSE file system. Before a power loss, their flushes
//! hang for up to 0.1 s. Then they lose every write that was not flushed, and the step prints how many writes that were. The rest
//! of the state directory keeps its unflushed writes. So do all files in the step `servers`.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use super::lab::{Lab, NAMES};
use super::round::Trial;
use crate::shared_disks::guest::AROUND_A_FAULT;
use crate::shared_disks::network::{NETWORKS, POOL_ADDRESS};
use failing_files::{FailingFiles, Fault, HARD_DISK_RATE, Release};

/// Before a power loss, flushes do not end for up to so many milliseconds. The writes of that time are lost.
pub const UNFLUSHED_MS: u64 = 100;

/// The disks of all computers. They must be mounted before a daemon starts, or it does not see them.
pub struct Disks {
    files: FailingFiles,
    /// The computer that each disk is in, by the number of its file. `None` after it was taken out.
    computers: Mutex<Vec<Option<usize>>>,
}

impl Disks {
    /// Mounts them in `folder`.
    pub fn mount(folder: &Path) -> Result<Self> {
        Ok(Disks {
            files: FailingFiles::mount(folder)?,
            computers: Mutex::default(),
        })
    }

    fn computers(&self) -> MutexGuard<'_, Vec<Option<usize>>> {
        self.computers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn names_in(&self, computer: usize) -> Vec<String> {
        let computers = self.computers();
        let own = (0..computers.len()).filter(|number| computers[*number] == Some(computer));
        own.map(|number| number.to_string()).collect()
    }

    /// Puts a blank disk into a computer, and returns its path.
    pub fn plug(&self, computer: usize, size_mib: u64) -> Result<PathBuf> {
        let mut computers = self.computers();
        let name = computers.len().to_string();
        let path = self.files.create(&name, size_mib)?;
        self.files.set_power(&name, true)?;
        computers.push(Some(computer));
        Ok(path)
    }

    /// Takes all disks out of a computer that is down.
    pub fn unplug(&self, computer: usize) -> Result<()> {
        for file in self.contents(computer) {
            std::fs::File::create(file)?;
        }
        for place in self.computers().iter_mut() {
            place.take_if(|it| *it == computer);
        }
        Ok(())
    }

    /// The real files behind the disks of a computer. They may be changed while the computer is down.
    pub fn contents(&self, computer: usize) -> Vec<PathBuf> {
        let names = self.names_in(computer);
        names.iter().map(|name| self.files.backing(name)).collect()
    }

    /// Each operation of a computer's disks takes so long from now on, or with `None` its usual time.
    pub fn slow_down(&self, computer: usize, time: Option<Duration>) {
        for name in self.names_in(computer) {
            self.files.set(&name, time.map_or(Fault::None, Fault::Slow));
        }
    }

    /// Makes the disks of a computer hard disks.
    pub fn make_hard(&self, computer: usize) {
        self.set_rate(computer, HARD_DISK_RATE);
    }

    /// The same with another rate.
    pub fn set_rate(&self, computer: usize, bytes_per_second: u64) {
        for name in self.names_in(computer) {
            self.files.set_rate(&name, bytes_per_second);
        }
    }

    /// Makes the disks of a computer hard disks whose long transfers have this rate.
    pub fn set_bulk_rate(&self, computer: usize, bytes_per_second: u64) {
        for name in self.names_in(computer) {
            self.files.set_bulk_rate(&name, bytes_per_second);
        }
    }

    fn hold_flushes(&self, computer: usize) {
        for name in self.names_in(computer) {
            self.files.set(&name, Fault::FlushesHang);
        }
    }

    /// Switches the disks of a computer off while `meanwhile` runs. Returns how many writes they had answered, and have lost.
    pub fn power_cycle(
        &self,
        computer: usize,
        meanwhile: impl FnOnce() -> Result<()>,
    ) -> Result<usize> {
        let (names, mut lost) = (self.names_in(computer), 0);
        for name in &names {
            lost += self.files.unflushed(name);
            self.files.set_power(name, false)?;
            self.files.release(name, Release::Failed);
        }
        meanwhile()?;
        for name in &names {
            self.files.set_power(name, true)?;
        }
        Ok(lost)
    }
}

impl Trial {
    /// The computers lose power at the same moment. They are silent on all networks until they are plugged in again. Plain files
    /// keep their unflushed writes.
    pub fn lose_power(&mut self, computers: &[usize]) -> Result<()> {
        self.guest.hurry(AROUND_A_FAULT);
        self.lost_writes += self
            .lab
            .lose_power(computers, || self.random.below(UNFLUSHED_MS))?;
        Ok(())
    }
}

impl Lab {
    /// The flushes of the computers hang for a time, and then they lose power. Returns how many writes their disks have lost.
    pub fn lose_power(
        &mut self,
        computers: &[usize],
        unflushed_ms: impl FnOnce() -> u64,
    ) -> Result<usize> {
        let mut lost_writes = 0;
        let disks = self.disks.clone();
        if let Some(disks) = &disks {
            computers.iter().for_each(|it| disks.hold_flushes(*it));
            std::thread::sleep(Duration::from_millis(unflushed_ms()));
        }
        computers
            .iter()
            .try_for_each(|computer| self.computers[*computer].signal(Signal::STOP))?;
        for computer in computers.iter().copied() {
            self.network.plug(NAMES[computer], &NETWORKS, false)?;
            match &disks {
                Some(disks) => {
                    // It must not see the errors of its disks, and it cannot end while it waits for them.
                    self.computers[computer].signal(Signal::KILL)?;
                    lost_writes += disks.power_cycle(computer, || self.kill(computer))?;
                }
                None => self.kill(computer)?,
            }
            self.boot_again(computer)?;
        }
        Ok(lost_writes)
    }

    /// The disks of the long step.
    pub fn disks(&self) -> Result<&Disks> {
        self.disks.as_deref().context("disks with a write cache")
    }

    /// A computer with plain files falls silent on all networks, and its daemon ends.
    pub fn power_off(&mut self, computer: usize) -> Result<()> {
        self.computers[computer].signal(Signal::STOP)?;
        self.network.plug(NAMES[computer], &NETWORKS, false)?;
        self.kill(computer)?;
        self.boot_again(computer)
    }

    /// Connects a computer to all networks, and starts its daemon.
    pub fn power_on(&mut self, computer: usize) -> Result<()> {
        self.network.plug(NAMES[computer], &NETWORKS, true)?;
        self.start_computer(computer)
    }

    /// What a boot changes: the boot identity, and the pool's address is gone.
    fn boot_again(&self, computer: usize) -> Result<()> {
        self.network.ip(
            NAMES[computer],
            &["address", "flush", "to", &POOL_ADDRESS.to_string()],
        )?;
        self.computers[computer].reboot()
    }
}
