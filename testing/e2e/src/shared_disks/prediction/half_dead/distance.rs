//! A long line to the witness, for kernels without netem. The witness has no cable. It finds the servers' addresses on its own
//! loopback interface, where a relay passes its connections on with a delay.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::spawn;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::C;
use crate::servers::NAMES;
use crate::shared_disks::lab::{A, B};
use crate::shared_disks::network::{NETWORKS, Network};
use crate::vm::network::enter;

const LINK_PORT: u16 = 3264;

/// The relay. It stops accepting when it is dropped.
pub(super) struct Distance {
    one_way_ms: Arc<AtomicU64>,
    listeners: Vec<TcpListener>,
}

impl Distance {
    /// Starts without a delay.
    pub(super) fn start(network: &Network) -> Result<Self> {
        let mut distance = Self {
            one_way_ms: Arc::default(),
            listeners: Vec::new(),
        };
        network.plug(NAMES[C], &NETWORKS, false)?;
        for server in [A, B] {
            let link = SocketAddr::from((network.server_address(server, "front"), LINK_PORT));
            network.ip(
                NAMES[C],
                &["address", "add", &link.ip().to_string(), "dev", "lo"],
            )?;
            let witness = File::open(format!("/run/netns/{}", network.of_server(NAMES[C])))?;
            let listen = move || -> Result<TcpListener> {
                enter(&witness)?;
                Ok(TcpListener::bind(link)?)
            };
            let listener = spawn(listen).join().ok().context("a panic")??;
            distance.listeners.push(listener.try_clone()?);
            let (hub, delay) = (network.hub().hub()?, Arc::clone(&distance.one_way_ms));
            spawn(move || -> Result<()> {
                enter(&hub)?;
                loop {
                    let (near, delay) = (listener.accept()?.0, Arc::clone(&delay));
                    spawn(move || relay(near, link, delay));
                }
            });
        }
        Ok(distance)
    }

    pub(super) fn set(&self, round_trip: Duration) {
        self.one_way_ms
            .store(round_trip.as_millis() as u64 / 2, Ordering::SeqCst);
    }
}

impl Drop for Distance {
    fn drop(&mut self) {
        for listener in &self.listeners {
            // This ends the thread that accepts. If it fails, that thread ends with the process.
            let _ = rustix::net::shutdown(listener, rustix::net::Shutdown::Both);
        }
    }
}

fn relay(near: TcpStream, server: SocketAddr, delay_ms: Arc<AtomicU64>) -> io::Result<()> {
    let far = TcpStream::connect(server)?;
    let (from, to, back_ms) = (far.try_clone()?, near.try_clone()?, Arc::clone(&delay_ms));
    spawn(move || carry(from, to, &back_ms));
    carry(near, far, &delay_ms)
}

/// Passes one direction on. The delay does not limit the rate.
fn carry(mut from: TcpStream, mut to: TcpStream, delay_ms: &AtomicU64) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (line, arriving) = mpsc::channel::<(Instant, Vec<u8>)>();
    spawn(move || -> io::Result<()> {
        for (due, bytes) in arriving {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Write)
    });
    let mut buf = vec![0; 64 << 10];
    loop {
        let length = from.read(&mut buf)?;
        let due = Instant::now() + Duration::from_millis(delay_ms.load(Ordering::SeqCst));
        if length == 0 || line.send((due, buf[..length].to_vec())).is_err() {
            return Ok(());
        }
    }
}
