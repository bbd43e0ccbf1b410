//! Runs unchanged programs in virtual time, on simulated hosts, disks and networks.
//!
//! A simulated process is a real one that ptrace stops at each system call. This crate answers the call. Each thread of each
//! process is a task of one executor, so one thread runs at a time, and the seed chooses which. Time passes only while all
//! threads wait. A history therefore depends on the seed and the program, and not on the speed of the computer.
//!
//! No file and no packet reaches the real kernel. A call that is not simulated ends the simulation with its number.

#![cfg(target_arch = "x86_64")]

mod calls;
mod computer;
mod descriptor;
mod executor;
mod file;
mod file_system;
mod host;
mod netlink;
mod network;
mod process;
mod socket;
#[cfg(test)]
mod tests;
mod thread;
#[expect(unsafe_code)]
mod tracee;

pub use async_task::Task;
pub use executor::{Notify, Outcome, note, now, sleep, spawn, timeout};
pub use file::{Condition, File, Hardware};
pub use host::{Host, Stream};
pub use network::{Link, set_link};
pub use process::{Exit, Process};
pub use thread::set_thread_delays;

/// Runs a simulation until `main` returns. Then it ends all tasks and processes.
///
/// # Panics
/// If all tasks wait and no timer is set, or if the computer does not allow ptrace.
pub fn run<T: 'static>(seed: u64, main: impl Future<Output = T> + 'static) -> Outcome<T> {
    let _settings = tracee::InheritedSettings::apply();
    set_thread_delays(thread::DEFAULT_DELAY);
    network::clear();
    executor::run(seed, main)
}
