//! A TCP relay that behaves like a long and slow line, and counts what it carries.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use anyhow::Result;

const PIECE_BYTES: usize = 16 << 10;
/// The pieces of one connection that may be on their way, as in a TCP window of 4 MiB.
const WINDOW_PIECES: usize = 256;

/// One direction of the line. All connections share it.
struct Direction {
    bytes_per_second: f64,
    delay: Duration,
    /// When it has sent all that it was given.
    free_at: Mutex<Instant>,
    carried_bytes: AtomicU64,
}

/// The relay. It runs until the program ends.
pub struct SlowLink {
    /// Where it listens.
    pub address: SocketAddr,
    forward: Arc<Direction>,
}

impl SlowLink {
    /// Starts a relay to `target`.
    pub fn start(target: SocketAddr, bytes_per_second: f64, round_trip: Duration) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let direction = || {
            Arc::new(Direction {
                bytes_per_second,
                delay: round_trip / 2,
                free_at: Mutex::new(Instant::now()),
                carried_bytes: AtomicU64::new(0),
            })
        };
        let (link, backward) = (
            SlowLink {
                address: listener.local_addr()?,
                forward: direction(),
            },
            direction(),
        );
        let forward = Arc::clone(&link.forward);
        std::thread::spawn(move || -> Result<()> {
            loop {
                let (near, far) = (listener.accept()?.0, TcpStream::connect(target)?);
                forward.carry(near.try_clone()?, far.try_clone()?)?;
                backward.carry(far, near)?;
            }
        });
        Ok(link)
    }

    /// The bytes that have gone to the target.
    pub fn carried_bytes(&self) -> u64 {
        self.forward.carried_bytes.load(Relaxed)
    }
}

impl Direction {
    fn arrival(&self, bytes: usize) -> Instant {
        self.carried_bytes.fetch_add(bytes as u64, Relaxed);
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        *free_at = Instant::now().max(*free_at)
            + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second);
        *free_at + self.delay
    }

    fn carry(self: &Arc<Self>, mut from: TcpStream, mut to: TcpStream) -> Result<()> {
        to.set_nodelay(true)?;
        let ((send, pieces), line) = (mpsc::sync_channel(WINDOW_PIECES), Arc::clone(self));
        std::thread::spawn(move || {
            let mut piece = [0; PIECE_BYTES];
            while let Ok(length @ 1..) = from.read(&mut piece)
                && send
                    .send((line.arrival(length), piece[..length].to_vec()))
                    .is_ok()
            {}
        });
        std::thread::spawn(move || {
            for (arrival, piece) in pieces {
                std::thread::sleep(arrival.saturating_duration_since(Instant::now()));
                to.write_all(&piece)?;
            }
            to.shutdown(Shutdown::Write)
        });
        Ok(())
    }
}
