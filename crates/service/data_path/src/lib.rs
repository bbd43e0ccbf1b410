//! The entry points of the code that serves guests' I/O, compiled for real disks.
//!
//! Generic and `async` code is compiled in the crate that uses it, at that crate's level of optimization. Almost everything
//! between a portal and a disk is such code. A release build optimizes this crate for speed, and its callers for size. To keep
//! that code in this crate, these functions are neither generic, `async` nor inlined, and they box their futures.

use std::pin::Pin;
use std::sync::Arc;

use disks::disk::Disk;
use links::tunnel::{Opened, Origin};
use portals::{NvmePortal, PortalInfo, Service};
use reactor::{Reactors, TcpListener};

/// A portal that accepts connections until it is closed.
pub type RunningPortal = Pin<Box<dyn Future<Output = ()>>>;

/// Runs an iSCSI portal: see [`Service::run_portal`].
#[inline(never)]
pub fn run_portal(
    service: Arc<Service<Disk>>,
    listener: TcpListener,
    portal: PortalInfo,
    reactors: Reactors,
) -> RunningPortal {
    Box::pin(service.run_portal(listener, portal, reactors))
}

/// Runs an NVMe portal: see [`Service::run_nvme_portal`].
#[inline(never)]
pub fn run_nvme_portal(
    service: Arc<Service<Disk>>,
    listener: TcpListener,
    portal: NvmePortal,
    reactors: Reactors,
) -> RunningPortal {
    Box::pin(service.run_nvme_portal(listener, portal, reactors))
}

/// Serves a guest that a standby forwards: see [`Service::serve_forwarded`].
#[inline(never)]
pub fn serve_forwarded(
    service: &Arc<Service<Disk>>,
    opened: Opened,
    origin: Origin,
    number: u16,
    reactors: &Reactors,
) {
    service.serve_forwarded(opened, origin, number, reactors);
}
