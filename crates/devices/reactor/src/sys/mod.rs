//! The only module with `unsafe` code: operations whose buffers the kernel holds, reception into memory that was never
//! initialised, and calls that no crate wraps.

mod aio;
mod buffer;
mod cache;
mod link;
#[cfg(test)]
mod refusal;
mod restart;
mod ring;
mod sg;
mod sleeps;
mod tcp_info;
mod write_back;

use rustix::io::Errno;

pub(crate) use aio::Aio;
pub(crate) use buffer::recv_now;
pub(crate) use cache::is_cached;
pub use link::broadcast_arp;
#[cfg(test)]
pub(crate) use refusal::refuse_io_uring;
pub use restart::{hang_up, replace_process};
pub(crate) use ring::{Completion, OpId, Request, Ring};
pub use sg::{ScsiAnswer, scsi_command};
pub(crate) use sleeps::sleeps;
pub use tcp_info::{TcpInfo, tcp_info};
pub(crate) use write_back::sync_file_range;

/// What a call of the C library has returned, or the error that it has left.
fn checked(result: libc::c_long) -> Result<usize, Errno> {
    usize::try_from(result)
        .map_err(|_| Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO))
}
