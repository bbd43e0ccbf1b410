//! One reactor per core: completion-based network and disk I/O.
//!
//! A [`Runtime`] is a set of threads, each with a single-threaded executor and one kernel interface for sockets
//! and files: an io_uring of its own, or, where the kernel refuses `io_uring_setup` (containers, hardened hosts),
//! epoll with a small pool of threads for file operations. Tasks are not `Send`; they stay on the reactor they
//! were spawned on. Wakers may be used from any thread.
//!
//! **Buffers** are owned by the operation and handed back. A future that is dropped before it completes leaves
//! its buffer with the kernel until the kernel is done with it.
//!
//! **Choice of backend.** [`BackendChoice::Auto`] takes io_uring when it works and the fall-back otherwise; the
//! environment variable [`BACKEND_ENV`] (`io_uring` or `epoll`) overrides it. [`Handle::backend`] says which one
//! runs.
//!
//! **Unsafe code** is only in the module `sys`, which owns every operation that the kernel can still write to.
//!
//! # Which thread does the work
//!
//! - A new connection goes to the reactor with the fewest, and stays there. All reactors share the files. An operation goes to
//!   the ring of the thread that starts it.
//! - Before a data reactor sleeps, it polls for work for 50 µs, or for 150 µs if a single operation is at a device. While it
//!   polls, it yields its processor if the thread that it waits for seems to need it.
//! - A reactor reads data in the page cache itself. It also writes there itself, unless the device has mirrored volumes. Such a
//!   device has a *writer thread* for the writes that would block, because the reactor has to detect a hung device.
//! - Up to 16 threads per device run all operations on FUSE and network file systems, which block even the submission to
//!   io_uring. They also run the flushes and deallocations of mirrored devices, which would use up the ring's own few threads.
//!   With epoll, they run all file operations.

mod backend;
mod config;
mod descriptor;
mod error;
mod executor;
mod file;
mod join;
mod net;
mod operation;
mod pool;
mod runtime;
mod spin;
#[allow(unsafe_code)]
mod sys;
mod this_thread;
mod time;
mod timers;

pub use config::{BACKEND_ENV, BackendChoice, BackendKind, Config};
pub use error::StartError;
pub use executor::{begin_detached, spawn_detached, spawn_local, unblock, yield_now};
pub use file::{Caching, FileDevice, OpenError, OpenOptions};
pub use join::{JoinError, JoinHandle};
pub use net::{Accepted, TcpListener, TcpStream};
pub use runtime::{Handle, Reactors, Runtime, block_on};
pub use sys::{
    ScsiAnswer, TcpInfo, broadcast_arp, hang_up, replace_process, scsi_command, tcp_info,
};
pub use time::{Elapsed, Sleep, clock, now, sleep, sleep_until, timeout};
