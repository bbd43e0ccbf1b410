//! Signals: some end the daemon in order, one has it read its files again, and no other ends it. Only SIGKILL and a crash of its
//! own end it while initiators have I/O under way.

use std::ffi::c_int;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;

/// Those that would end a process and mean nothing here. They are caught, not ignored: what is ignored stays so in the fence
/// agents that the daemon runs.
const DEAF: [Signal; 9] = [
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    Signal::STKFLT,
    Signal::XCPU,
    // A write past a limit of file sizes fails, and the device with it, and no more.
    Signal::XFSZ,
];

/// The real-time signals that the C library leaves to programs.
const REAL_TIME: std::ops::RangeInclusive<c_int> = 34..=64;

/// What the daemon is to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// To stop; with why.
    Stop(&'static str),
    /// To read the files named on the command line again. It is also what a terminal sends that closes.
    Reload,
    /// To read the marks on the devices now, if it stands by.
    Look,
    /// To leave the pool, if it has one, to another server, and to start anew.
    StartAgain {
        /// Why.
        reason: String,
        /// The key of the server that is to serve next; 0 for whichever comes.
        heir: u64,
    },
}

/// Where orders come in: from signals, and from inside.
pub struct Inbox {
    orders: mpsc::Receiver<Order>,
    sender: mpsc::Sender<Order>,
}

impl Inbox {
    /// From now on signals come here.
    ///
    /// # Errors
    /// The kernel refuses.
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

    /// Where orders from inside are given.
    pub fn sender(&self) -> mpsc::Sender<Order> {
        self.sender.clone()
    }

    /// Waits for the next order.
    pub fn wait(&mut self) -> Order {
        // It ends only when there is no sender, and one is here.
        self.orders
            .recv()
            .unwrap_or(Order::Stop("the end of signals"))
    }

    /// Waits for the next order, for at most `patience`.
    pub fn next_within(&mut self, patience: Duration) -> Option<Order> {
        self.orders.recv_timeout(patience).ok()
    }
}

/// Turns signals into orders until nobody takes them.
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
