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

/// The disks of all machines. They must be mounted before a daemon starts, or it does not see them.
pub struct Disks {
    files: FailingFiles,
    /// The machine that each disk is in, by the number of its file. `None` after it was taken out.
    machines: Mutex<Vec<Option<usize>>>,
}

impl Disks {
    /// Mounts them in `folder`.
    pub fn mount(folder: &Path) -> Result<Self> {
        Ok(Disks {
            files: FailingFiles::mount(folder)?,
            machines: Mutex::default(),
        })
    }

    fn machines(&self) -> MutexGuard<'_, Vec<Option<usize>>> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn names_in(&self, machine: usize) -> Vec<String> {
        let machines = self.machines();
        let own = (0..machines.len()).filter(|number| machines[*number] == Some(machine));
        own.map(|number| number.to_string()).collect()
    }

    /// Puts a blank disk into a machine, and returns its path.
    pub fn plug(&self, machine: usize, size_mib: u64) -> Result<PathBuf> {
        let mut machines = self.machines();
        let name = machines.len().to_string();
        let path = self.files.create(&name, size_mib)?;
        self.files.set_power(&name, true)?;
        machines.push(Some(machine));
        Ok(path)
    }

    /// Takes all disks out of a machine that is down.
    pub fn unplug(&self, machine: usize) -> Result<()> {
        for file in self.contents(machine) {
            std::fs::File::create(file)?;
        }
        for place in self.machines().iter_mut() {
            place.take_if(|it| *it == machine);
        }
        Ok(())
    }

    /// The real files behind the disks of a machine. They may be changed while the machine is down.
    pub fn contents(&self, machine: usize) -> Vec<PathBuf> {
        let names = self.names_in(machine);
        names.iter().map(|name| self.files.backing(name)).collect()
    }

    /// Each operation of a machine's disks takes so long from now on, or with `None` its usual time.
    pub fn slow_down(&self, machine: usize, time: Option<Duration>) {
        for name in self.names_in(machine) {
            self.files.set(&name, time.map_or(Fault::None, Fault::Slow));
        }
    }

    /// Makes the disks of a machine hard disks.
    pub fn make_hard(&self, machine: usize) {
        self.set_rate(machine, HARD_DISK_RATE);
    }

    /// The same with another rate.
    pub fn set_rate(&self, machine: usize, bytes_per_second: u64) {
        for name in self.names_in(machine) {
            self.files.set_rate(&name, bytes_per_second);
        }
    }

    /// Makes the disks of a machine hard disks whose long transfers have this rate.
    pub fn set_bulk_rate(&self, machine: usize, bytes_per_second: u64) {
        for name in self.names_in(machine) {
            self.files.set_bulk_rate(&name, bytes_per_second);
        }
    }

    fn hold_flushes(&self, machine: usize) {
        for name in self.names_in(machine) {
            self.files.set(&name, Fault::FlushesHang);
        }
    }

    /// Switches the disks of a machine off while `meanwhile` runs. Returns how many writes they had answered, and have lost.
    pub fn power_cycle(
        &self,
        machine: usize,
        meanwhile: impl FnOnce() -> Result<()>,
    ) -> Result<usize> {
        let (names, mut lost) = (self.names_in(machine), 0);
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
    /// The machines lose power at the same moment. They are silent on all networks until they are plugged in again. Plain files
    /// keep their unflushed writes.
    pub fn lose_power(&mut self, machines: &[usize]) -> Result<()> {
        self.guest.hurry(AROUND_A_FAULT);
        self.lost_writes += self
            .lab
            .lose_power(machines, || self.random.below(UNFLUSHED_MS))?;
        Ok(())
    }
}

impl Lab {
    /// The flushes of the machines hang for a time, and then they lose power. Returns how many writes their disks have lost.
    pub fn lose_power(
        &mut self,
        machines: &[usize],
        unflushed_ms: impl FnOnce() -> u64,
    ) -> Result<usize> {
        let mut lost_writes = 0;
        let disks = self.disks.clone();
        if let Some(disks) = &disks {
            machines.iter().for_each(|it| disks.hold_flushes(*it));
            std::thread::sleep(Duration::from_millis(unflushed_ms()));
        }
        machines
            .iter()
            .try_for_each(|machine| self.machines[*machine].signal(Signal::STOP))?;
        for machine in machines.iter().copied() {
            self.network.plug(NAMES[machine], &NETWORKS, false)?;
            match &disks {
                Some(disks) => {
                    // It must not see the errors of its disks, and it cannot end while it waits for them.
                    self.machines[machine].signal(Signal::KILL)?;
                    lost_writes += disks.power_cycle(machine, || self.kill(machine))?;
                }
                None => self.kill(machine)?,
            }
            self.boot_again(machine)?;
        }
        Ok(lost_writes)
    }

    /// The disks of the long step.
    pub fn disks(&self) -> Result<&Disks> {
        self.disks.as_deref().context("disks with a write cache")
    }

    /// A machine with plain files falls silent on all networks, and its daemon ends.
    pub fn power_off(&mut self, machine: usize) -> Result<()> {
        self.machines[machine].signal(Signal::STOP)?;
        self.network.plug(NAMES[machine], &NETWORKS, false)?;
        self.kill(machine)?;
        self.boot_again(machine)
    }

    /// Connects a machine to all networks, and starts its daemon.
    pub fn power_on(&mut self, machine: usize) -> Result<()> {
        self.network.plug(NAMES[machine], &NETWORKS, true)?;
        self.start_machine(machine)
    }

    /// What a boot changes: the boot identity, and the pool's address is gone.
    fn boot_again(&self, machine: usize) -> Result<()> {
        self.network.ip(
            NAMES[machine],
            &["address", "flush", "to", &POOL_ADDRESS.to_string()],
        )?;
        self.machines[machine].reboot()
    }
}
