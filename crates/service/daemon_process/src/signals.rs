//! Signal handling. SIGTERM, SIGINT, SIGQUIT and SIGPWR shut the daemon down cleanly, SIGHUP reloads its files, and other signals
//! have no effect. Only SIGKILL or a crash ends the daemon while initiators have I/O in flight.

use std::ffi::c_int;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;

/// Signals that would end a process by default, and have no meaning for the daemon. They are caught rather than ignored, because
/// the fence agents that the daemon runs would inherit an ignored signal.
const DEAF: [Signal; 9] = [
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    Signal::STKFLT,
    Signal::XCPU,
    // With SIGXFSZ caught, a write past the file size limit returns an error, which fails only that device. The default action
    // would kill the daemon.
    Signal::XFSZ,
];

/// The real-time signals that the C library leaves to programs.
const REAL_TIME: std::ops::RangeInclusive<c_int> = 34..=64;

/// What the daemon is to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Stop. The text is the reason, such as the name of a signal.
    Stop(&'static str),
    /// Read the files named on the command line again. This comes from SIGHUP, which a closing terminal also sends.
    Reload,
    /// On a standby: read the serving marks on the devices now.
    Look,
    /// Restart the daemon. If it serves a pool, close the pool first, so that a server can take it over.
    StartAgain {
        /// The reason for the restart.
        reason: String,
        /// The key of the server that should take over, or 0 for any server.
        heir: u64,
    },
}

/// Receives the daemon's orders, which come from signals and from the daemon's own threads.
pub struct Inbox {
    orders: mpsc::Receiver<Order>,
    sender: mpsc::Sender<Order>,
}

impl Inbox {
    /// Installs the signal handlers, and starts the thread that turns signals into orders.
    ///
    /// # Errors
    /// A handler cannot be installed, or the thread cannot be started.
    pub fn open() -> io::Result<Self> {
        let ours = [SIGTERM, SIGINT, SIGQUIT, Signal::POWER.as_raw(), SIGHUP];
        let deaf = DEAF.iter().map(|signal| signal.as_raw());
        let signals = Signals::new(ours.into_iter().chain(deaf).chain(REAL_TIME))?;
        let (sender, orders) = mpsc::channel();
        let inside = sender.clone();
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || listen(signals, &inside))?;
        Ok(Self { orders, sender })
    }

    /// Returns a sender through which other threads give orders.
    pub fn sender(&self) -> mpsc::Sender<Order> {
        self.sender.clone()
    }

    /// Waits for the next order.
    pub fn wait(&mut self) -> Order {
        // `recv` fails only when no sender is left, and `self` holds one.
        self.orders
            .recv()
            .unwrap_or(Order::Stop("the end of signals"))
    }

    /// Waits for the next order, for at most `patience`.
    pub fn next_within(&mut self, patience: Duration) -> Option<Order> {
        self.orders.recv_timeout(patience).ok()
    }
}

/// Turns signals into orders until the inbox is dropped.
fn listen(mut signals: Signals, orders: &mpsc::Sender<Order>) {
    for signal in signals.forever() {
        let order = match signal {
            SIGTERM => Order::Stop("SIGTERM"),
            SIGINT => Order::Stop("SIGINT"),
            SIGQUIT => Order::Stop("SIGQUIT"),
            SIGHUP => Order::Reload,
            power if power == Signal::POWER.as_raw() => Order::Stop("SIGPWR"),
            other => {
                tracing::info!(signal = other, "ignoring an unused signal");
                continue;
            }
        };
        if matches!(order, Order::Stop(_)) {
            crate::restart::never_again();
        }
        if orders.send(order).is_err() {
            return;
        }
    }
}
