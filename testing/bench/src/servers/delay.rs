//! TCP relays that delay everything by the same time, as a long link does. They end with the process.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use e2e::Namespace;

/// The time that all its relays add in each direction, in microseconds.
#[derive(Clone, Default)]
pub(super) struct Delay(Arc<AtomicU64>);

impl Delay {
    pub(super) fn set(&self, round_trip: Duration) {
        self.0
            .store(round_trip.as_micros() as u64 / 2, Ordering::Relaxed);
    }

    /// Listens at `address` here, and connects to it inside.
    pub(super) fn relay_into(&self, namespace: &Namespace, address: SocketAddr) -> Result<()> {
        let listener = TcpListener::bind(address)?;
        inside(namespace, || {
            self.relay(listener, address);
            Ok(())
        })
    }

    /// Listens at `address` inside, and connects to it here.
    pub(super) fn relay_out_of(&self, namespace: &Namespace, address: SocketAddr) -> Result<()> {
        self.relay(
            inside(namespace, || Ok(TcpListener::bind(address)?))?,
            address,
        );
        Ok(())
    }

    /// A connection through a relay to a server that sends back what it gets.
    pub(super) fn echo(&self) -> Result<Echo> {
        let (server, relay) = (
            TcpListener::bind("127.0.0.1:0")?,
            TcpListener::bind("127.0.0.1:0")?,
        );
        let client = TcpStream::connect(relay.local_addr()?)?;
        self.relay(relay, server.local_addr()?);
        let (served, _) = server.accept()?;
        std::thread::spawn(move || io::copy(&mut &served, &mut &served));
        Ok(Echo(client))
    }

    fn relay(&self, listener: TcpListener, target: SocketAddr) {
        let delay = self.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // A daemon that restarts refuses the connection. Its client sees the end, and tries again.
                let _ = TcpStream::connect(target).and_then(|server| {
                    delay.pass_on(client.try_clone()?, server.try_clone()?)?;
                    delay.pass_on(server, client)
                });
            }
        });
    }

    fn pass_on(&self, mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
        to.set_nodelay(true)?;
        let (delay, (sender, queue)) = (self.clone(), mpsc::channel());
        std::thread::spawn(move || {
            let mut buf = vec![0; 256 << 10];
            while let Ok(length @ 1..) = from.read(&mut buf) {
                let due = Instant::now() + Duration::from_micros(delay.0.load(Ordering::Relaxed));
                if sender.send((due, buf[..length].to_vec())).is_err() {
                    return;
                }
            }
        });
        std::thread::spawn(move || {
            for (due, data) in queue {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                to.write_all(&data)?;
            }
            to.shutdown(Shutdown::Both)
        });
        Ok(())
    }
}

/// See [`Delay::echo`].
pub(super) struct Echo(TcpStream);

impl Echo {
    /// The mean time of a round trip.
    pub(super) fn round_trip_us(&self) -> Result<f64> {
        const COUNT: u32 = 20;
        let begun = Instant::now();
        for _ in 0..COUNT {
            (&self.0).write_all(&[0])?;
            (&self.0).read_exact(&mut [0])?;
        }
        Ok(begun.elapsed().as_secs_f64() * 1e6 / f64::from(COUNT))
    }
}

/// Runs `work` on a thread in the namespace. The threads that it starts stay there.
fn inside<T: Send>(namespace: &Namespace, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let entered = || namespace.enter().and_then(|()| work());
    std::thread::scope(|scope| scope.spawn(entered).join())
        .map_err(|_| anyhow!("a thread has panicked"))?
}
