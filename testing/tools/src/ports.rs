//! Ports for the servers that tests start.

use std::net::{IpAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, bail};

/// A free TCP port of a loopback address. It is none of those that the kernel gives out by itself, so that nobody gets it
/// before the daemon listens, or while it is restarted; each process begins to look in another place.
///
/// # Errors
/// When all ports are in use.
pub fn free_port(address: IpAddr) -> Result<u16> {
    const FIRST: u32 = 12_000;
    const PORTS: u32 = 20_000;
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(211);
    for _ in 0..PORTS {
        let place = begin.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed));
        let port = u16::try_from(FIRST + place % PORTS)?;
        if TcpListener::bind((address, port)).is_ok() {
            return Ok(port);
        }
    }
    bail!("no port of {address} is free")
}
