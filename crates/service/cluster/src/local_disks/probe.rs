//! Each computer checks its links to the others every second. It sends the roster with each check, so a change of the roster
//! spreads.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::{Event, ServerEvent};
use api::failure::{Failure, FailureKind};
use api::model::{Link, Reachability};
use diagnosis::link;
use event_log::writer::EventLog;
use host::state_file::probe::Fault;
use links::{LinkUse, Links, Peer, Roster};
use parking_lot::Mutex;

use crate::call::Call;
use crate::local_disks::member;

const EVERY: Duration = Duration::from_secs(1);
/// How often the active server checks that the links carry large packets.
const LARGE_EVERY: Duration = Duration::from_secs(5);
/// How often the active server asks the witness about its state directory.
const DIRECTORY_EVERY: Duration = Duration::from_secs(5);
/// A link that was abandoned because it lost packets is reported as lossy until it has had no trouble for this long. The
/// connections try the link again before that time is over.
const LOSSY_FOR: Duration = Duration::from_secs(90);
/// For this long, a failed check of a link that still works is a sign that it loses packets.
const UNRELIABLE_FOR: Duration = Duration::from_secs(20);
/// A computer or link counts as down after this many checks in a row have failed. One failure may be a restart.
const FAILURES: u32 = 2;

/// The recent trouble of one link.
#[derive(Clone, Copy, Debug)]
struct Trouble {
    /// Since when the link has had no trouble.
    well_since: Instant,
    /// When a check of the link last failed. If the links are not named, each check counts for all of them.
    failed_at: Option<Instant>,
    /// The link has lost packets, and has not been free of trouble for [`LOSSY_FOR`] since.
    was_lossy: bool,
}

/// What the checks of one computer have found.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// How many checks in a row have failed on all links, and the last reason.
    failed: (u32, String),
    /// The number of consecutive failed checks of each link that an operator has named.
    links: BTreeMap<SocketAddr, u32>,
    /// The recent trouble of each link, whether an operator has named it or not.
    trouble: BTreeMap<SocketAddr, Trouble>,
    /// The links that drop large packets. They count as down.
    dropping: Vec<SocketAddr>,
    /// The checked computer has answered that the checking computer is not a member of the pool.
    disowns: bool,
    /// When the checked computer last said that it serves the pool.
    served: Option<Instant>,
    /// What is wrong with the state directory of a witness.
    state_directory: Option<Fault>,
}

impl Found {
    /// Why the computer is unreachable, if it is.
    pub fn unreachable(&self) -> Option<&str> {
        (self.failed.0 >= FAILURES).then_some(&self.failed.1)
    }

    /// Whether the computer has answered the latest check.
    pub fn answers(&self) -> bool {
        self.failed.0 == 0
    }

    /// Whether a link works; `None` if it is not checked.
    pub fn link_works(&self, link: &SocketAddr) -> Option<bool> {
        self.links.get(link).map(|failures| *failures < FAILURES)
    }

    /// Updates the history of `link` with `seen`, and returns the facts that decide whether the link is used.
    fn facts_of(&mut self, link: SocketAddr, seen: LinkUse) -> link::Facts {
        let now = Instant::now();
        let trouble = self.trouble.entry(link).or_insert(Trouble {
            well_since: now,
            failed_at: None,
            was_lossy: false,
        });
        let failures = self.links.get(&link);
        if failures.is_some_and(|it| *it > 0) || seen.quality.has_trouble || seen.quality.is_lossy {
            trouble.well_since = now;
        }
        if *failures.unwrap_or(&self.failed.0) > 0 {
            trouble.failed_at = Some(now);
        }
        let is_lossy = seen.quality.is_lossy || seen.quality.is_failing;
        let well_for = now - trouble.well_since;
        trouble.was_lossy = is_lossy || trouble.was_lossy && well_for < LOSSY_FOR;
        link::Facts {
            is_in_use: seen.is_in_use,
            is_lossy,
            // Only named links are checked one by one. Connections must not move to a link that nothing has checked.
            well_for: failures.map_or(Duration::ZERO, |_| well_for),
        }
    }

    fn was_lossy(&self, link: &SocketAddr) -> bool {
        self.trouble.get(link).is_some_and(|it| it.was_lossy)
    }

    /// Whether `link` keeps losing packets, or the connections have left it for that reason.
    fn loses_packets(&self, link: &SocketAddr, seen: LinkUse) -> bool {
        seen.quality.is_lossy || self.was_lossy(link) && !seen.is_in_use
    }

    /// Whether `link` shows the first signs of packet loss. Under heavy loss, most checks fail before they have a connection
    /// whose packets could be counted. So a failed check is such a sign too, unless the link or its computer is down.
    fn may_lose_packets(&self, link: &SocketAddr, seen: LinkUse) -> bool {
        let is_up = self.unreachable().is_none() && self.link_works(link) != Some(false);
        let failed_at = self.trouble.get(link).and_then(|it| it.failed_at);
        seen.quality.has_lost_lately
            || is_up && failed_at.is_some_and(|it| it.elapsed() < UNRELIABLE_FOR)
    }

    /// Records the results of one check, and returns an event for each change.
    fn note(
        &mut self,
        peer: &Peer,
        results: Vec<(Option<SocketAddr>, Result<bool, Failure>)>,
    ) -> Vec<ServerEvent> {
        let (before, computer) = (self.clone(), || peer.name.clone());
        self.links
            .retain(|link, _| results.iter().any(|(checked, _)| *checked == Some(*link)));
        for (link, result) in &results {
            if let Some(link) = link {
                let failures = self.links.entry(*link).or_default();
                *failures = if result.is_ok() {
                    0
                } else {
                    failures.saturating_add(1)
                };
            }
        }
        for link in &peer.links {
            if self.dropping.contains(link) {
                self.links.insert(*link, FAILURES);
            } else if before.link_works(link) == Some(false) {
                // The link was down. Give it an entry without failures even if this round has not checked it individually, so
                // that the event `LinkUp` is recorded below.
                self.links.entry(*link).or_insert(0);
            }
        }
        let failures: Vec<&Failure> = results
            .iter()
            .filter_map(|(_, result)| result.as_ref().err())
            .collect();
        self.disowns = failures
            .iter()
            .any(|failure| failure.kind == FailureKind::NotFound);
        self.failed = match failures.first() {
            Some(first) if failures.len() == results.len() => {
                (self.failed.0.saturating_add(1), first.message.clone())
            }
            _ => Default::default(),
        };
        if results.iter().any(|(_, result)| matches!(result, Ok(true))) {
            self.served = Some(Instant::now());
        }
        match (before.unreachable(), self.unreachable()) {
            (None, Some(reason)) => vec![ServerEvent::ComputerUnreachable {
                computer: computer(),
                reason: reason.to_owned(),
            }],
            (Some(_), None) => vec![ServerEvent::ComputerBack {
                computer: computer(),
            }],
            (Some(_), Some(_)) => Vec::new(),
            (None, None) => {
                let changes = self.links.keys().filter_map(|link| {
                    let (computer, address) = (computer(), link.to_string());
                    match (
                        before.link_works(link).unwrap_or(true),
                        self.link_works(link)?,
                    ) {
                        (true, false) => Some(ServerEvent::LinkDown { computer, address }),
                        (false, true) => Some(ServerEvent::LinkUp { computer, address }),
                        _ => None,
                    }
                });
                changes.collect()
            }
        }
    }
}

/// The checks of all other computers.
pub struct Probes {
    links: Arc<Links>,
    log: EventLog,
    found: Mutex<BTreeMap<String, Found>>,
}

impl Probes {
    /// Creates the checks. They do not run before [`Probes::start`].
    pub fn new(links: &Arc<Links>, log: &EventLog) -> Arc<Self> {
        Arc::new(Self {
            links: Arc::clone(links),
            log: log.clone(),
            found: Mutex::default(),
        })
    }

    /// The name of a server that this computer cannot reach, but that a third computer can.
    pub fn server_behind_cut_link(&self) -> Option<String> {
        let is_down = |peer: &Peer| {
            self.of(&peer.name)
                .map(|found| found.unreachable().is_some())
        };
        let computers = self.links.roster()?.computers;
        let mut servers = computers
            .iter()
            .filter(|peer| !peer.is_witness && is_down(peer) == Some(true));
        let found = servers.find(|server| {
            let ask = |third: &Peer| {
                self.links
                    .call(third)?
                    .ask::<bool>(&third.name, &Call::Reaches(server.name.clone()))
            };
            let mut thirds = computers.iter().filter(|peer| is_down(peer) == Some(false));
            thirds.any(|third| ask(third).unwrap_or(false))
        });
        found.map(|server| server.name.clone())
    }

    /// Starts the threads that run the checks.
    pub fn start(self: &Arc<Self>) -> Result<(), Failure> {
        self.repeat("link-checks", EVERY, Self::check_all)?;
        self.repeat("witness-checks", DIRECTORY_EVERY, Self::ask_witnesses)?;
        self.repeat("link-mtu", LARGE_EVERY, Self::check_large_packets)
    }

    /// On the active server, asks each witness about its state directory. Unlike a standby, a witness sends no proof.
    fn ask_witnesses(&self) {
        let roster = self.links.term().and_then(|_| self.links.roster());
        for peer in roster
            .iter()
            .flat_map(|it| &it.computers)
            .filter(|it| it.is_witness)
        {
            let ask = |mut channel: links::Channel| channel.ask(&peer.name, &Call::StateDirectory);
            let fault = match self.links.call(peer).and_then(ask) {
                Err(failure) if failure.kind == FailureKind::Unreachable => continue,
                // An older version does not know this request, so an error counts as no fault. A fault of such a witness shows
                // only as I/O errors of its device.
                answer => answer.unwrap_or_default(),
            };
            if let Some(found) = self.found.lock().get_mut(&peer.name) {
                found.state_directory = fault;
            }
        }
    }

    /// The reachable witnesses whose state directories have a fault, each with that fault.
    pub fn sick_witnesses(&self) -> Vec<(String, Fault)> {
        let found = self.found.lock();
        let answering = found.iter().filter(|(_, it)| it.unreachable().is_none());
        let sick =
            answering.filter_map(|(name, it)| Some((name.clone(), it.state_directory.clone()?)));
        sick.collect()
    }

    /// On the active server, finds the links that drop large packets. This waits for lost packets, so it has its own thread.
    fn check_large_packets(&self) {
        for peer in self.links.roster().into_iter().flat_map(|it| it.computers) {
            let is_checked =
                self.links.term().is_some() && self.of(&peer.name).is_some_and(|it| it.answers());
            let dropping = match is_checked {
                true => self.links.dropping_large_packets(&peer),
                false => Vec::new(),
            };
            if let Some(found) = self.found.lock().get_mut(&peer.name) {
                found.dropping = dropping;
            }
        }
    }

    fn repeat(
        self: &Arc<Self>,
        name: &str,
        pause: Duration,
        check: fn(&Self),
    ) -> Result<(), Failure> {
        let running = Arc::clone(self);
        let thread = std::thread::Builder::new().name(name.to_owned());
        let started = thread.spawn(move || {
            loop {
                check(&running);
                std::thread::sleep(pause);
            }
        });
        started.map(drop).map_err(|error| {
            Failure::failed(format!("cannot start a thread for the links: {error}"))
        })
    }

    /// What is known of a computer; `None` before its first check.
    pub fn of(&self, computer: &str) -> Option<Found> {
        self.found.lock().get(computer).cloned()
    }

    /// Whether the pool has removed this computer: the roster says so, or another computer does.
    pub fn is_removed(&self) -> bool {
        self.links.is_in_pool()
            && (self.links.me().is_none()
                || self.links.is_disowned() == Some(true)
                || self.found.lock().values().any(|found| found.disowns))
    }

    /// The server that most recently answered that it is active, and how long ago it did. A witness uses this, because it does
    /// not read the serving marks.
    pub fn serving(&self) -> Option<(String, Duration)> {
        let found = self.found.lock();
        let served = found
            .iter()
            .filter_map(|(name, found)| Some((name.clone(), found.served?.elapsed())));
        served.min_by_key(|(_, ago)| *ago)
    }

    /// Checks all computers once, at the same time.
    pub fn check_all(&self) {
        let (Some(roster), Some(known)) = (self.links.roster(), self.links.me()) else {
            return;
        };
        self.links.offer_callbacks();
        // This description may list pool addresses among this computer's links. The active server removes those before it updates
        // the roster.
        let me = member::describe(&self.links, &known.name, known.is_witness, &[])
            .unwrap_or_else(|_| known.clone());
        self.found
            .lock()
            .retain(|name, _| roster.named(name).is_some());
        std::thread::scope(|scope| {
            let mut of_servers = Vec::new();
            for peer in roster.computers.iter().filter(|peer| peer.name != me.name) {
                let (roster, me, known) = (&roster, &me, &known);
                let check = scope.spawn(move || {
                    let results = self.check(roster, me, known, peer);
                    let events = self
                        .found
                        .lock()
                        .entry(peer.name.clone())
                        .or_default()
                        .note(peer, results);
                    events
                        .into_iter()
                        .for_each(|event| self.log.record(Event::Server(event)));
                    self.choose_link(peer);
                });
                of_servers.extend((!peer.is_witness).then_some(check));
            }
            // Wait only for the checks of servers before calling `heed_servers`. A takeover needs the result of that call, and
            // must not be delayed by a witness that does not answer. A check that has panicked has already printed its message.
            of_servers.into_iter().for_each(|check| drop(check.join()));
            self.heed_servers(&roster);
        });
    }

    /// The facts about each link of a computer, in the operator's order.
    fn link_facts(&self, peer: &Peer, found: &mut Found) -> Vec<link::Facts> {
        found.trouble.retain(|link, _| peer.links.contains(link));
        let facts_of = |link: &SocketAddr| found.facts_of(*link, self.links.link_use(peer, link));
        peer.links.iter().map(facts_of).collect()
    }

    /// A healthy link to which the connections to `peer` can move. This uses the latest results, and does not wait for a check.
    pub fn spare_link(&self, peer: &Peer) -> Option<SocketAddr> {
        let mut all = self.found.lock();
        let found = all.get_mut(&peer.name)?;
        let facts = self.link_facts(peer, found);
        // Two links may share a cable, and then lose packets together. So a link that has lost packets recently is not used as a
        // spare.
        link::spares(&facts)
            .map(|it| peer.links[it])
            .find(|link| !found.was_lossy(link))
    }

    /// Moves the connections to `peer` off a link that loses packets, or back to a preferred link that is healthy again.
    fn choose_link(&self, peer: &Peer) {
        let facts = (self.found.lock().get_mut(&peer.name)).map(|it| self.link_facts(peer, it));
        if let Some(best) = facts.and_then(|it| link::judge(&it)) {
            self.links.use_link(peer, peer.links[best]);
        }
    }

    /// One of the links of a computer, as an operator sees it.
    pub fn describe_link(&self, peer: &Peer, address: &SocketAddr, state: Reachability) -> Link {
        let seen = self.links.link_use(peer, address);
        let found = self.of(&peer.name).unwrap_or_default();
        // A bad cable of this computer affects its links to all other computers, but one of those links is classed as lossy
        // sooner than the others. So if a link to another computer is reported, the first signs on this link are reported too.
        let is_suspect = found.may_lose_packets(address, seen) && self.has_lossy_link_besides(peer);
        Link {
            address: *address,
            state,
            in_use: seen.is_in_use,
            loses_packets: found.loses_packets(address, seen) || is_suspect,
            slow: seen.quality.is_slow && seen.is_in_use && !peer.is_witness,
        }
    }

    /// Whether a link to another computer than `peer` loses packets.
    fn has_lossy_link_besides(&self, peer: &Peer) -> bool {
        let computers = self.links.roster().into_iter().flat_map(|it| it.computers);
        computers.filter(|it| it.name != peer.name).any(|other| {
            let found = self.of(&other.name).unwrap_or_default();
            let mut links = other.links.iter();
            links.any(|link| found.loses_packets(link, self.links.link_use(&other, link)))
        })
    }

    /// Stops this server from serving if another server says that it was removed from the pool. A witness's claim does not count.
    fn heed_servers(&self, roster: &Roster) {
        let mut servers = roster.computers.iter().filter(|peer| !peer.is_witness);
        let is_disowned =
            servers.any(|peer| self.of(&peer.name).is_some_and(|found| found.disowns));
        // Once set, the flag stays set. This server must not serve the pool even after the server that reported the removal has
        // stopped.
        let is_disowned = is_disowned || self.links.is_disowned() == Some(true);
        self.links.set_disowned(is_disowned);
        if is_disowned && self.links.term().is_some() {
            crate::role::fenced("another server says that this computer was removed from the pool");
        }
    }

    /// Checks `peer` by sending it the roster: over each link if an operator has named the links, and otherwise once over any
    /// link. A successful result says whether `peer` is the active server. That question is only asked if this computer is a
    /// witness, or if its present description `me` differs from its roster entry `known`. Otherwise the result is false.
    fn check(
        &self,
        roster: &Roster,
        me: &Peer,
        known: &Peer,
        peer: &Peer,
    ) -> Vec<(Option<SocketAddr>, Result<bool, Failure>)> {
        let check = |links: Vec<SocketAddr>| {
            let peer = Peer {
                links,
                ..peer.clone()
            };
            self.links.send_roster(&peer, &peer.links, roster)?;
            match me.is_witness || me != known {
                true => self
                    .links
                    .call(&peer)?
                    .ask(&peer.name, &Call::Announce(me.clone())),
                false => Ok(false),
            }
        };
        match peer.links_are_named {
            true => peer
                .links
                .iter()
                .map(|link| (Some(*link), check(vec![*link])))
                .collect(),
            false => vec![(None, check(peer.links.clone()))],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_on_a_link_that_was_left_is_forgotten_even_if_nobody_checks_it() {
        let link = "192.0.2.1:3264".parse().unwrap();
        for is_checked in [true, false] {
            let (mut found, mut seen) = (Found::default(), LinkUse::default());
            found.links.extend(is_checked.then_some((link, 0)));
            seen.quality.is_failing = true;
            found.facts_of(link, seen);
            found.facts_of(link, LinkUse::default());
            assert!(found.was_lossy(&link));
            found.trouble.get_mut(&link).unwrap().well_since -= LOSSY_FOR;
            let facts = found.facts_of(link, LinkUse::default());
            assert!(!found.was_lossy(&link));
            assert_eq!(facts.well_for >= LOSSY_FOR, is_checked);
        }
    }

    #[test]
    fn a_failed_check_is_a_sign_of_loss_only_while_the_link_is_up() {
        let (link, seen) = ("192.0.2.1:3264".parse().unwrap(), LinkUse::default());
        for is_named in [true, false] {
            let mut found = Found::default();
            let signs = [0, 1, 0, 1, FAILURES, 0].map(|failures| {
                match is_named {
                    true => found.links = [(link, failures)].into(),
                    false => found.failed.0 = failures,
                }
                found.facts_of(link, seen);
                found.may_lose_packets(&link, seen)
            });
            assert_eq!(signs, [false, true, true, true, false, true]);
            let failed_at = &mut found.trouble.get_mut(&link).unwrap().failed_at;
            *failed_at = failed_at.map(|it| it - UNRELIABLE_FOR);
            assert!(!found.may_lose_packets(&link, seen));
        }
    }
}
