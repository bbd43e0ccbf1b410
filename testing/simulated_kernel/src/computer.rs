//! The hardware of a host: its power, clocks, disks and network interfaces.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::executor::{Notify, now};
use crate::file_system::FileSystem;

/// The wall clock when a simulation begins: 2030-01-01.
const EPOCH_SECONDS: u64 = 1_893_456_000;
/// The monotonic clock when a host has booted.
const BOOT_TIME: Duration = Duration::from_secs(20);

/// An address that a process has added to an interface.
#[derive(Clone, Copy)]
pub struct AddedAddress {
    /// The permanent address of the interface.
    pub interface: Ipv4Addr,
    pub prefix: u8,
    pub expires: Duration,
}

/// One run of a host, from a boot to a power cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Boot {
    pub id: u64,
    pub time: Duration,
}

pub struct Computer {
    pub name: String,
    /// One for each interface.
    pub addresses: Vec<Ipv4Addr>,
    /// The permanent addresses that their interfaces lack now.
    pub removed: RefCell<BTreeSet<Ipv4Addr>>,
    pub added: RefCell<BTreeMap<Ipv4Addr, AddedAddress>>,
    /// When it last sent a gratuitous ARP.
    pub announced: Cell<Duration>,
    pub boot: Cell<Option<Boot>>,
    pub clock_offset_seconds: Cell<i64>,
    pub files: RefCell<FileSystem>,
    pub disk_operations: Cell<u64>,
    pub disk_used: Notify,
}

impl Computer {
    pub fn new(name: &str, addresses: &[Ipv4Addr]) -> Self {
        Self {
            name: name.to_owned(),
            addresses: addresses.to_vec(),
            removed: RefCell::default(),
            added: RefCell::default(),
            announced: Cell::default(),
            boot: Cell::default(),
            clock_offset_seconds: Cell::default(),
            files: FileSystem::new().into(),
            disk_operations: Cell::default(),
            disk_used: Notify::default(),
        }
    }

    pub fn uptime(&self) -> Duration {
        BOOT_TIME + now() - self.boot.get().map_or(now(), |boot| boot.time)
    }

    pub fn wall_clock(&self) -> Duration {
        now()
            + Duration::from_secs(
                EPOCH_SECONDS.saturating_add_signed(self.clock_offset_seconds.get()),
            )
    }

    pub fn clock(&self, id: i32) -> Duration {
        match id {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => self.wall_clock(),
            _ => self.uptime(),
        }
    }

    /// The permanent address of the interface that has `address`.
    pub fn interface_of(&self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        if address.is_loopback() || self.addresses.contains(&address) {
            return Some(address).filter(|it| !self.removed.borrow().contains(it));
        }
        let added = *self.added.borrow().get(&address)?;
        (added.expires > now()).then_some(added.interface)
    }

    /// The address from which it connects to `target`.
    pub fn source_for(&self, target: Ipv4Addr) -> Ipv4Addr {
        let removed = self.removed.borrow();
        let mut present = self.addresses.iter().filter(|it| !removed.contains(it));
        let near = present
            .clone()
            .find(|it| it.octets()[..3] == target.octets()[..3]);
        let routed = near.or(present.next()).copied();
        self.interface_of(target)
            .or(routed)
            .unwrap_or(Ipv4Addr::LOCALHOST)
    }

    pub fn count_disk_operation(&self) {
        self.disk_operations.update(|count| count + 1);
        self.disk_used.notify();
    }
}
