//! The cables between the hosts: where a packet goes, and how long it takes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use crate::computer::Computer;
use crate::executor::{random, random_micros};

/// The data of a packet that fits an MTU of 1,500 bytes.
const SMALL_PACKET_BYTES: usize = 1448;

/// How long TCP waits before it sends a packet again, the first time.
pub const FIRST_PAUSE: Duration = Duration::from_millis(200);

/// How packets travel from one address to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// As in a local network.
    Sound,
    /// Each packet takes this much longer.
    Slow(Duration),
    /// No packet arrives. TCP sends it again, so data can arrive after the repair.
    Cut,
    /// So many percent of the packets are lost.
    Lossy(u64),
    /// A switch has a smaller MTU than the hosts.
    DropsLargePackets,
}

thread_local! {
    static COMPUTERS: RefCell<Vec<Weak<Computer>>> = RefCell::default();
    static LINKS: RefCell<BTreeMap<(Ipv4Addr, Ipv4Addr), Link>> = RefCell::default();
}

pub fn clear() {
    COMPUTERS.take();
    LINKS.take();
}

pub fn attach(computer: &Rc<Computer>) {
    COMPUTERS.with_borrow_mut(|all| all.push(Rc::downgrade(computer)));
}

/// Changes one direction between two interfaces. It also applies to the addresses that processes add to them.
pub fn set_link(from: Ipv4Addr, to: Ipv4Addr, link: Link) {
    LINKS.with_borrow_mut(|links| links.insert((from, to), link));
}

/// The host that gets what `sender` sends to `address`. Of two hosts with one address, it is the last that has announced itself.
pub fn receiver(sender: &Rc<Computer>, address: Ipv4Addr) -> Option<Rc<Computer>> {
    if sender.interface_of(address).is_some() {
        return Some(Rc::clone(sender));
    }
    COMPUTERS.with_borrow(|all| {
        let running = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| it.boot.get().is_some());
        running
            .filter(|it| it.interface_of(address).is_some())
            .max_by_key(|it| it.announced.get())
    })
}

/// How long a packet with `bytes` of data takes. `None` if it is lost.
pub fn transit(
    sender: &Rc<Computer>,
    from: Ipv4Addr,
    to: Ipv4Addr,
    bytes: usize,
) -> Option<Duration> {
    let receiver = receiver(sender, to)?;
    let cable = (sender.interface_of(from)?, receiver.interface_of(to)?);
    let link = LINKS.with_borrow(|links| links.get(&cable).copied());
    match link.filter(|_| !Rc::ptr_eq(sender, &receiver)) {
        Some(Link::Cut) => None,
        Some(Link::DropsLargePackets) if bytes > SMALL_PACKET_BYTES => None,
        Some(Link::Lossy(percent)) => {
            let is_lost = || random(|it| it.permille(10 * percent));
            // Later packets show at once that one is missing. TCP pauses only if that packet is lost a second time.
            let pauses = (0..bytes / SMALL_PACKET_BYTES).filter(|_| is_lost() && is_lost());
            (!is_lost()).then(|| FIRST_PAUSE * pauses.count() as u32 + random_micros(30..300))
        }
        Some(Link::Slow(delay)) => Some(delay + random_micros(30..300)),
        _ => Some(random_micros(30..300)),
    }
}

/// How long a small packet and its answer take.
pub fn round_trip(sender: &Rc<Computer>, from: Ipv4Addr, to: Ipv4Addr) -> Option<Duration> {
    Some(transit(sender, from, to, 0)? + transit(&receiver(sender, to)?, to, from, 0)?)
}
