//! How a server opens a disk of another computer, and opens it again after a link has failed.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use api::failure::Failure;
use diagnosis::packets::Sample;

use super::{CONNECT, Links};
use crate::address::Address;
use crate::channel::{Channel, Hello};
use crate::fence::Ballot;
use crate::lane_budget::Permit;
use crate::remote::Route;
use crate::stream::Handshaken;
use crate::wire::{DiskFacts, Ticket};

/// The timeout for reconnecting a disk over one link. It is short, because a failed attempt is soon repeated.
const CONNECT_DISK: Duration = Duration::from_millis(400);
/// How long a lender may take to open a disk.
const OPENING: Duration = Duration::from_secs(5);
/// The most by which one takeover raises the epoch.
const EPOCH_STEP_MAX: u64 = 1 << 20;

/// Opens the connections to one disk of another computer.
pub(super) struct DiskRoute {
    pub(super) links: Arc<Links>,
    pub(super) address: Address,
}

impl DiskRoute {
    /// Connects to the lender and opens the disk. `silent` is a link that has stopped answering; it is used only if no other link
    /// answers. The outer error is a network error, and the inner error is the lender's refusal.
    pub(super) fn open(
        &self,
        reopen: Option<Ballot>,
        silent: Option<SocketAddr>,
    ) -> io::Result<Result<(Handshaken, DiskFacts), Failure>> {
        let known = self
            .links
            .peer(&self.address.computer)
            .and_then(|peer| Ok((peer, self.links.started()?)));
        let (peer, started) = known.map_err(|failure| io::Error::other(failure.to_string()))?;
        // `reopen` is set for a command such as `device add`. Such a command tries only once, so it gets the longer timeout.
        let timeout = reopen.map_or(CONNECT_DISK, |_| CONNECT);
        let dial = |links: &[SocketAddr]| {
            Channel::dial(
                &started.identity,
                links,
                &self.links.callbacks,
                &peer.fingerprint,
                timeout,
            )
        };
        let links = self.links.in_order(&peer.links, &peer.fingerprint);
        let others = Vec::from_iter(links.iter().copied().filter(|link| Some(*link) != silent));
        // Trying the silent link last is not enough, because it may still finish its handshake first. So it is left out of the
        // first attempt.
        let dialled = match others.len() < links.len() {
            true => dial(&others).or_else(|_| dial(&links)),
            false => dial(&links),
        };
        // If no link answers, the computer is probably down. Forget its stalls, so that its preferred link is tried first again.
        let channel = dialled.inspect_err(|_| self.links.stalled.forget(&peer.fingerprint))?;
        let path = self.address.path.clone();
        self.greet(channel, &Hello::Disk { path, reopen })
    }

    /// Asks for the disk on a new connection. The errors are those of [`DiskRoute::open`].
    fn greet(
        &self,
        mut channel: Channel,
        hello: &Hello,
    ) -> io::Result<Result<(Handshaken, DiskFacts), Failure>> {
        channel.set_patience(Some(OPENING))?;
        channel.send(hello)?;
        let facts: DiskFacts = match channel.receive::<Result<_, Failure>>()? {
            Ok(facts) => facts,
            Err(failure) => return Ok(Err(failure.about(&self.address.computer))),
        };
        // Refuse an unencrypted connection unless the local roster allows it too. So a lender with an old roster cannot turn
        // encryption off.
        let is_required = self.links.roster().is_none_or(|roster| roster.encrypted);
        let is_aligned = facts.alignment_bytes.is_power_of_two()
            && facts.alignment_bytes <= block::IO_ALIGNMENT_BYTES;
        if is_required && !facts.encrypted || !is_aligned {
            return Err(io::Error::other("its settings are not those of the pool"));
        }
        self.saw_epoch(facts.epoch);
        Ok(Ok((Handshaken::new(channel, facts.encrypted)?, facts)))
    }
}

impl Route for DiskRoute {
    fn dial(&self, silent: Option<SocketAddr>) -> io::Result<(Handshaken, DiskFacts)> {
        self.open(None, silent)?
            .map_err(|failure| io::Error::other(failure.to_string()))
    }

    fn dial_lane(&self, link: SocketAddr, ticket: Ticket) -> io::Result<(Handshaken, Permit)> {
        let links = &self.links;
        let permit = links.lanes.permit().map_err(io::Error::other)?;
        let peer = links
            .peer(&self.address.computer)
            .map_err(io::Error::other)?;
        let identity = &links.started().map_err(io::Error::other)?.identity;
        let _turn = links.dialling_lane.lock();
        let channel = Channel::dial(
            identity,
            &[link],
            &links.callbacks,
            &peer.fingerprint,
            CONNECT_DISK,
        )?;
        let (socket, _) = self
            .greet(channel, &Hello::Lane(ticket))?
            .map_err(io::Error::other)?;
        Ok((socket, permit))
    }

    fn stalled(&self, link: SocketAddr) {
        if let Ok(peer) = self.links.peer(&self.address.computer) {
            tracing::warn!(server = peer.name, %link, "a link has stalled, and another one is used; check its cable and its MTU");
            self.links.stalled.note(&peer.fingerprint, link);
        }
    }

    fn measured(&self, link: SocketAddr, sample: Sample) {
        self.links
            .traffic
            .note(&self.address.computer, link, sample);
    }

    fn term(&self) -> Option<Ballot> {
        self.links.started.get()?.lender.term()
    }

    fn saw_epoch(&self, epoch: u64) {
        // Accept at most `EPOCH_STEP_MAX` above this computer's own epoch. Otherwise a computer that reports a huge epoch could
        // leave no higher one for later takeovers.
        let own = self
            .links
            .started
            .get()
            .map_or(0, |it| it.lender.fence().epoch);
        self.links
            .seen_epoch
            .fetch_max(epoch.min(own.saturating_add(EPOCH_STEP_MAX)), SeqCst);
    }
}
