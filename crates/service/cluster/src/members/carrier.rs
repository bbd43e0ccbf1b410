//! Detects that initiators cannot reach this server, because the interface of a pool address is gone or has no carrier. On shared
//! disks without a pool address, it detects that none of this server's portals has a carrier.
//!
//! The pool is handed over only to a standby whose proof shows a carrier for every pool address. A server without a carrier
//! cannot prove that, so the pool is not handed back to it. If neither server has a carrier, the active server stays active.
//!
//! The servers usually communicate over the network that has failed. So while the fault lasts, the active server also answers
//! servers at its other addresses, and lists these in its notice.
//!
//! A network can also fail with its carrier up: see [`unreached`].

mod unreached;

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use api::defaults::DEFAULT_PORT;
use api::failure::Failure;
use api::peer_line::VALID;
use diagnosis::server::Symptom;

use super::handover::Suspicion;
use crate::addresses;
use crate::members::Members;
use crate::proof::Checked;
use crate::responder::Connection;

/// For this long after the carrier is lost, a standby's proof from before the loss does not expire. The standby may be unable to
/// send a newer one, because its proofs use the failed network.
const OLD_PROOFS_COUNT: Duration = Duration::from_secs(15);
/// The extra listeners stay open for this long after a standby's reports were last found missing. The standby's first report
/// through such a listener may not show the network fault yet, so later reports must get through too.
const KEEP_LISTENING: Duration = Duration::from_secs(10);
/// How long a request at one of the extra listeners may take.
const ASKING: Duration = Duration::from_secs(1);
/// The most connections that each extra listener answers in one check.
const ANSWERS: usize = 8;

/// The state that is kept between two checks of the guests' network.
#[derive(Default)]
pub(super) struct Outage {
    /// Since when the carrier is lost.
    since: Option<Instant>,
    /// Since when no guest or standby reaches this server although it has a carrier.
    unreached_since: Option<Instant>,
    /// When a check last found that a standby's reports may not be arriving.
    missed_reports: Option<Instant>,
    /// The extra listeners, at which other servers are answered during the fault.
    listeners: Vec<TcpListener>,
}

impl Members {
    /// Checks the guests' network once, and answers other servers at other addresses while it has a fault.
    pub(super) fn guests_network(&self, outage: &mut Outage) -> Result<Option<Suspicion>, Failure> {
        // With local disks and no pool address, a lost carrier needs no handover. Guests can use a standby's portals, and the
        // standby forwards them over the links.
        let is_forwarded = self.links.is_in_pool() && self.active.address_list().is_empty();
        let problems = match self.active.is_shared() && !is_forwarded {
            true => self.active.carrier_problems(),
            false => Vec::new(),
        };
        let has_detours = !self.active.detours().is_empty();
        if !problems.is_empty() {
            self.listen_elsewhere(outage, addresses::connected(&self.active.address_list()))?;
        } else if self.may_miss_reports(has_detours) {
            outage.missed_reports = Some(Instant::now());
            let mut own = addresses::connected_elsewhere(&self.active.address_list());
            let suspect = self.active.guest_portals();
            own.retain(|ip| suspect.iter().all(|(portal, _)| portal.ip() != *ip));
            self.listen_elsewhere(outage, own)?;
        } else if has_detours
            && outage
                .missed_reports
                .is_none_or(|at| at.elapsed() > KEEP_LISTENING)
        {
            outage.listeners.clear();
            self.active.set_detours(Vec::new());
            self.active.write_notice()?;
        }
        for listener in &outage.listeners {
            for stream in listener.incoming().map_while(Result::ok).take(ANSWERS) {
                if let Err(error) = self.answer_at(stream) {
                    tracing::debug!(%error, "cannot answer another server");
                }
            }
        }
        if problems.is_empty() {
            outage.since = None;
            return match is_forwarded {
                true => Ok(None),
                false => self.unreached(&mut outage.unreached_since),
            };
        }
        outage.unreached_since = None;
        let lasts = outage.since.get_or_insert_with(Instant::now).elapsed();
        let excused = if lasts < OLD_PROOFS_COUNT {
            lasts
        } else {
            Duration::ZERO
        };
        let serving = self.active.serving_facts()?;
        let mut heard = Vec::from_iter(self.active.reports());
        heard.sort_by_cached_key(|(name, _)| self.active.maintenance_of(name).is_some());
        let mut successor = None;
        for (name, heard) in heard {
            let age = heard.at.elapsed().saturating_sub(excused);
            // The successor must have sent a proof. An older version sends none and does not check its carriers, so it may have
            // no carrier either.
            if heard.says.proof.is_some()
                && age < VALID
                && self
                    .active
                    .verdict(&heard.says, age, &serving, Checked::Lately)?
                    .automatic
            {
                successor = Some((name, heard.says.key));
                break;
            }
        }
        Ok(Some(Suspicion {
            symptom: Symptom::NoCarrier(lasts),
            reason: problems.join("; "),
            successor,
        }))
    }

    /// Makes this server answer other servers at the addresses `own`, and lists them in the notice. An address without a portal
    /// gets an extra listener.
    fn listen_elsewhere(&self, outage: &mut Outage, own: Vec<IpAddr>) -> Result<(), Failure> {
        let portals = self.service.portals();
        let port = portals
            .first()
            .map_or(DEFAULT_PORT, |portal| portal.address.port());
        let mut detours = self.active.detours();
        let known = detours.len();
        for ip in own {
            if detours.iter().any(|detour| detour.ip() == ip) {
                continue;
            }
            let portal = portals.iter().find(|portal| portal.address.ip() == ip);
            if let Some(portal) = portal {
                detours.push(portal.address);
            } else if let Ok(listener) = listen(ip, port) {
                detours.push(SocketAddr::new(ip, port));
                outage.listeners.push(listener);
            }
        }
        let is_new = detours.len() > known;
        self.active.set_detours(detours);
        if is_new {
            self.active.write_notice()
        } else {
            Ok(())
        }
    }

    /// Answers one request of another server. A client without the secret gets no answer.
    fn answer_at(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_write_timeout(Some(ASKING))?;
        let deadline = Instant::now() + ASKING;
        let (mut connection, mut buf) = (Connection::default(), vec![0; 16 * 1024]);
        loop {
            // A timeout of zero is an error, which ends the connection at the deadline.
            stream.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now())))?;
            let received = match stream.read(&mut buf) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => &buf[..read?],
            };
            match connection.receive(received, self.active.responder(), self) {
                ControlFlow::Continue(reply) => stream.write_all(&reply)?,
                ControlFlow::Break(reply) => return stream.write_all(&reply),
            }
        }
    }
}

fn listen(ip: IpAddr, port: u16) -> io::Result<TcpListener> {
    let listener = TcpListener::bind((ip, port))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
