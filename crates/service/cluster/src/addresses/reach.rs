//! A standby tests the pool addresses by connecting to them, as a guest would. In a pool without such an address, it tests the
//! portals of the active server.
//!
//! A carrier does not prove that packets arrive. If a pool address does not answer, the fault is at the active server, at the
//! standby, or between them. To tell which, the standby checks by ARP or neighbour discovery whether it reaches the guests and
//! the gateways of that network.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api::model::PoolAddress;
use api::peer_line::TLS_OPENING;
use parking_lot::Mutex;

use super::netlink::Interface;
use super::{Here, probe, same_network};
use crate::attempt::Attempt;
use crate::notice::Notice;

/// The interval between the starts of two rounds of attempts.
const TRY_EVERY: Duration = Duration::from_secs(1);
/// The timeout of a connection attempt. TCP repeats its first packet after a second, so one lost packet is tolerated.
const CONNECT: Duration = Duration::from_millis(1500);
/// An address is reported as failed when it has not answered for this long. A new active server assigns the address sooner than
/// that, so a failover causes no report.
const UNANSWERED: Duration = Duration::from_secs(3);
/// The bytes of padding in a large probe, which tests the MTU. They make the probe's first packet as large as the network allows.
const LARGE_BYTES: usize = 9216;
const SMALL_BYTES: usize = 16;
/// The standby reports that large packets are dropped after this many consecutive rounds in which only the small probe was
/// answered.
const LOSSES: u32 = 3;
/// How many guests are remembered for each pool address.
const GUESTS_MAX: usize = 8;

/// The kind of an address that the standby tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    PoolAddress,
    /// The active server's only portal, in a pool of shared disks. It must answer, because the standby forwards its guests there.
    NeededPortal,
    /// A portal that need not answer. The servers also have links or other portals, so a firewall may deliberately block this
    /// portal between them.
    OptionalPortal,
}

/// The addresses that a standby tries: the pool addresses, and the active server's portals that `notice` lists for guests.
fn targets(notice: &Notice, has_links: bool) -> Vec<(PoolAddress, Kind)> {
    let listens_everywhere = notice.portals.iter().any(|it| it.ip().is_unspecified());
    let kind = match has_links || listens_everywhere || notice.guest_portals.len() > 1 {
        true => Kind::OptionalPortal,
        false => Kind::NeededPortal,
    };
    let portals = notice.guest_portals.iter().map(|portal| PoolAddress {
        address: portal.ip(),
        prefix: 0,
        interface: None,
        tcp_port: portal.port(),
        target_port: 0,
        nvme: None,
    });
    let of_pool = notice
        .addresses
        .iter()
        .map(|it| (it.clone(), Kind::PoolAddress));
    of_pool.chain(portals.map(|it| (it, kind))).collect()
}

/// A pool address or portal that the standby tests, with the results so far.
#[derive(Clone)]
struct Tried {
    address: PoolAddress,
    kind: Kind,
    /// The guests that were connected to this address, the latest first. If the address fails, the standby checks whether it
    /// still reaches them. So they stay listed after their connections have ended.
    guests: Vec<IpAddr>,
    failing_since: Option<Instant>,
    attempt: Option<Attempt>,
    /// This computer has no address of its own in the network of `address`, so it cannot test that address.
    is_off_link: bool,
    /// Whether probes for the MTU may be sent. The active server must be newer than 0.1.2, because older versions log a probe as
    /// a bad login.
    takes_probes: bool,
    /// The rounds in a row in which only the small probe was answered.
    losses: u32,
}

#[derive(Default)]
struct State {
    /// The number of the pool's opening to which the results belong. A failover changes it, and the results are then discarded.
    opening: u64,
    /// The addresses of all servers. An answer from one of them does not count as an answer from a guest or a gateway.
    servers: Vec<IpAddr>,
    tried: Vec<Tried>,
}

/// Tests the pool addresses periodically on a thread. The thread ends when this value is dropped.
#[derive(Default)]
pub struct Reach {
    state: Arc<Mutex<State>>,
    is_started: bool,
}

impl Reach {
    /// Tries the addresses of `notice` from now on, and returns the latest results. `opening` is the opening of the pool in which
    /// the notice was written.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn follow(
        &mut self,
        notice: &Notice,
        opening: u64,
        has_links: bool,
    ) -> io::Result<Vec<Attempt>> {
        let targets = targets(notice, has_links);
        if !self.is_started && !targets.is_empty() {
            let state = Arc::downgrade(&self.state);
            let thread = std::thread::Builder::new().name("reach".to_owned());
            thread.spawn(move || keep_trying(&state))?;
            self.is_started = true;
        }
        let mut state = self.state.lock();
        let is_same_server = std::mem::replace(&mut state.opening, opening) == opening;
        let servers = notice.servers.iter().flat_map(|server| &server.addresses);
        state.servers = servers.copied().collect();
        let follow = |(address, kind): &(PoolAddress, Kind)| {
            let before = state.tried.iter().find(|it| it.address == *address);
            let connected = notice.connections.iter();
            let connected = connected.filter(|it| it.portal.ip() == address.address);
            let earlier = before.into_iter().flat_map(|it| it.guests.iter().copied());
            let mut guests = Vec::new();
            for guest in connected.map(|it| it.initiator.ip()).chain(earlier) {
                if guests.len() < GUESTS_MAX && !guests.contains(&guest) {
                    guests.push(guest);
                }
            }
            let before = before.filter(|_| is_same_server);
            Tried {
                address: address.clone(),
                kind: *kind,
                guests,
                failing_since: before.and_then(|it| it.failing_since),
                attempt: before.and_then(|it| it.attempt.clone()),
                is_off_link: before.is_some_and(|it| it.is_off_link),
                takes_probes: notice.certificate.is_some(),
                losses: before.map_or(0, |it| it.losses),
            }
        };
        let tried: Vec<Tried> = targets.iter().map(follow).collect();
        state.tried = tried;
        Ok(results(&state.tried))
    }

    /// A message for each address that only small packets reach. After a takeover, guests could log in, but their writes might
    /// fail.
    pub fn blockers(&self) -> Vec<String> {
        let words = |it: &Attempt| {
            format!(
                "its large packets do not reach {} (check the MTU of both servers' switch ports. If the \
                 active server's port is at fault, stopping its daemon hands the pool over)",
                it.place()
            )
        };
        let state = self.state.lock();
        state
            .tried
            .iter()
            .filter(|it| it.losses >= LOSSES)
            .filter_map(|it| it.attempt.as_ref())
            .map(words)
            .collect()
    }
}

/// Sends the line that begins a server's request, and `filler_bytes` of padding, in one write. The padding is not valid TLS, so
/// the active server closes the connection. Returns false if that does not happen in time.
fn is_probe_answered(mut socket: TcpStream, filler_bytes: usize) -> bool {
    let answer = socket
        .set_read_timeout(Some(CONNECT))
        .and_then(|()| socket.set_write_timeout(Some(CONNECT)))
        .and_then(|()| socket.write_all(&[TLS_OPENING, &vec![0; filler_bytes]].concat()))
        .and_then(|()| socket.read_exact(&mut [0]));
    !answer.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Whether a large probe on `socket` gets no answer, while a small probe on a new connection to `portal` does. The small probe
/// rules out a server that is only busy, which would answer neither.
fn loses_large_packets(socket: TcpStream, portal: SocketAddr) -> bool {
    !is_probe_answered(socket, LARGE_BYTES)
        && TcpStream::connect_timeout(&portal, CONNECT)
            .is_ok_and(|it| is_probe_answered(it, SMALL_BYTES))
}

/// The results to report. Successes are withheld until every required address has a result, because a failure takes seconds
/// longer to establish. The active server takes a report with only successes as proof that all its addresses work.
fn results(tried: &[Tried]) -> Vec<Attempt> {
    let is_whole = tried
        .iter()
        .all(|it| it.attempt.is_some() || it.is_off_link || it.kind == Kind::OptionalPortal);
    let attempts = tried.iter().filter_map(|it| it.attempt.clone());
    attempts.filter(|it| is_whole || !it.answers).collect()
}

fn keep_trying(state: &Weak<Mutex<State>>) {
    while let Some(state) = state.upgrade() {
        let begun = Instant::now();
        let (opening, servers, all) = {
            let state = state.lock();
            (state.opening, state.servers.clone(), state.tried.clone())
        };
        for mut tried in all {
            let address = tried.address.address;
            match tried.try_once(&servers) {
                Ok(()) => {}
                Err(error) if tried.kind == Kind::PoolAddress => {
                    tracing::warn!(%address, %error, "a pool address could not be tried");
                }
                // This is no warning: a daemon without pool addresses need not have netlink and CAP_NET_ADMIN, which the test
                // uses.
                Err(error) => tracing::debug!(%address, %error, "a portal could not be tried"),
            }
            let mut state = state.lock();
            if state.opening == opening
                && let Some(it) = state
                    .tried
                    .iter_mut()
                    .find(|it| it.address == tried.address)
            {
                (it.failing_since, it.attempt) = (tried.failing_since, tried.attempt);
                (it.is_off_link, it.losses) = (tried.is_off_link, tried.losses);
            }
        }
        drop(state);
        std::thread::sleep(TRY_EVERY.saturating_sub(begun.elapsed()));
    }
}

impl Tried {
    fn try_once(&mut self, servers: &[IpAddr]) -> io::Result<()> {
        let (ip, begun) = (self.address.address, Instant::now());
        let losses = std::mem::take(&mut self.losses);
        let mut here = Here::look()?;
        let interface = super::find_interface(&self.address, &here.interfaces).ok();
        // Without an address of its own in that network, this server's packets would take another route than the guests' packets.
        let interface = interface.filter(|it| is_on_link(it, ip)).cloned();
        self.is_off_link = interface.is_none();
        let Some(interface) = interface else {
            (self.failing_since, self.attempt) = (None, None);
            return Ok(());
        };
        let socket = TcpStream::connect_timeout(&self.address.portal(), CONNECT);
        let mut attempt = Attempt {
            address: ip,
            is_portal: self.kind != Kind::PoolAddress,
            answers: socket.is_ok(),
            reaches: None,
            sees_server: false,
        };
        if let Ok(socket) = socket {
            if self.takes_probes && loses_large_packets(socket, self.address.portal()) {
                self.losses = losses.saturating_add(1);
            }
            (self.failing_since, self.attempt) = (None, Some(attempt));
            return Ok(());
        }
        self.attempt.take_if(|before| before.answers);
        if self.failing_since.get_or_insert(begun).elapsed() < UNANSWERED {
            return Ok(());
        }
        // Store the failure of a required address now, so that it is reported even if the checks of the neighbours below fail.
        let must_answer = self.kind != Kind::OptionalPortal;
        self.attempt = must_answer.then(|| attempt.clone());
        let mut others = here.netlink.gateways(interface.index)?;
        others.extend(self.guests.iter().filter(|it| is_on_link(&interface, **it)));
        others.retain(|other| *other != ip && !servers.contains(other));
        let asked = [&others[..], &[ip]].concat();
        let answered = probe::answering(&mut here.netlink, &interface, &asked)?;
        attempt.sees_server = answered.contains(&ip);
        attempt.reaches = answered.into_iter().find(|other| *other != ip);
        // An optional portal is reported only if the network is dead, which shows as no answer to ARP or neighbour discovery. An
        // interface without a MAC address, such as a tunnel, has no ARP, so a dead network cannot be told from a firewall there.
        let is_dead = !attempt.sees_server && interface.mac != [0; 6];
        self.attempt = (must_answer || is_dead).then_some(attempt);
        Ok(())
    }
}

/// Whether the interface has another address in the network of `ip`.
fn is_on_link(interface: &Interface, ip: IpAddr) -> bool {
    let mut own = interface.addresses.iter();
    own.any(|(own, prefix)| *own != ip && same_network(*own, ip, *prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tried(network: u8, answers: Option<bool>) -> Tried {
        let address = IpAddr::from([10, 0, network, 1]);
        Tried {
            address: PoolAddress {
                address,
                prefix: 24,
                interface: None,
                tcp_port: 3260,
                target_port: 100 + u16::from(network),
                nvme: None,
            },
            kind: Kind::PoolAddress,
            guests: Vec::new(),
            failing_since: None,
            attempt: answers.map(|answers| Attempt {
                address,
                is_portal: false,
                answers,
                reaches: None,
                sees_server: false,
            }),
            is_off_link: false,
            takes_probes: true,
            losses: 0,
        }
    }

    #[test]
    fn a_portal_must_answer_only_if_the_standby_has_no_other_way() {
        let portal = SocketAddr::from(([192, 0, 2, 1], 3260));
        let mut notice = Notice {
            portals: vec![portal],
            guest_portals: vec![portal],
            ..Notice::default()
        };
        assert_eq!(targets(&notice, false)[0].1, Kind::NeededPortal);
        assert_eq!(targets(&notice, true)[0].1, Kind::OptionalPortal);
        notice.portals.push(SocketAddr::from(([0; 4], 3260)));
        assert_eq!(targets(&notice, false)[0].1, Kind::OptionalPortal);
    }

    #[test]
    fn an_answer_is_not_reported_while_another_address_has_no_result_yet() {
        let answers = |all: &[Tried]| Vec::from_iter(results(all).iter().map(|it| it.answers));
        let (good, bad, open) = (tried(1, Some(true)), tried(2, Some(false)), tried(3, None));
        assert!(answers(&[good.clone(), open.clone()]).is_empty());
        assert_eq!(answers(&[good.clone(), bad.clone()]), [true, false]);
        assert_eq!(answers(&[good.clone(), bad, open.clone()]), [false]);
        let off_link = Tried {
            is_off_link: true,
            ..open
        };
        assert_eq!(answers(&[good, off_link]), [true]);
    }
}
