//! The state of a standby that operators' commands read, and the servers that an operator has declared dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::health::{Health, Level, Problem};
use api::model::{FailoverState, ServerStatus};
use api::peer_line::VALID;
use jiff::Timestamp;

use crate::proof::own_features;
use crate::route::Route;
use crate::talk::{Ask, Reply, Request};
use crate::{addresses, talk};

/// When no server has been active for this long, the warning becomes critical. A takeover needs less time.
const TAKEOVER: Duration = Duration::from_secs(10);

/// How long after a switch a standby may need to see the heartbeat and the notice of the new active server.
pub const SUCCESSOR_PATIENCE: Duration = Duration::from_secs(2);

/// The state of a standby, as operators' commands see it.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The standby's name.
    pub name: String,
    /// The name of the active server, according to the devices.
    pub serving: Option<String>,
    /// The latest list of servers from the active server, and the time of that list.
    pub servers: Option<(Vec<ServerStatus>, Instant)>,
    /// The problems that keep this standby from taking over, or from knowing whether it can.
    pub problems: Vec<String>,
    /// The route to the active server, and the latest proof.
    pub talk: Option<(Route, Request)>,
    /// When this standby last had no problem, or else when it began to stand by.
    pub since: Timestamp,
    /// The active server has written a heartbeat a moment ago.
    pub is_served: bool,
    /// Since when no server answers initiators, as far as this one can tell.
    pub unserved_since: Option<(Instant, Timestamp)>,
    /// An operator has removed this server from the pool.
    pub is_removed: bool,
    /// The names of the other servers.
    pub others: Vec<String>,
    /// The servers that an operator has declared to be off.
    pub dead: BTreeSet<String>,
    /// In a pool of local disks: the votes that this standby has counted on the devices.
    pub votes: Option<Votes>,
}

/// The votes of a pool of local disks. A standby counts them only while no server serves.
#[derive(Clone, Debug, Default)]
pub struct Votes {
    /// The standby has not counted the votes yet, because another server may still be active.
    pub is_waiting: bool,
    /// How many of the devices that vote answer this server.
    pub reached: usize,
    /// How many devices vote. It is 0 if the standby has not read a configuration.
    pub of: usize,
    /// The computers that have devices, by name.
    pub computers: BTreeMap<String, ComputerSeen>,
}

impl Votes {
    /// Whether this server has counted the votes, and reaches no majority.
    pub fn are_too_few(&self) -> bool {
        !self.is_waiting && 2 * self.reached <= self.of
    }
}

/// A computer, as the devices describe it.
#[derive(Clone, Debug, Default)]
pub struct ComputerSeen {
    /// The names of its devices.
    pub devices: Vec<String>,
    /// Whether one of its devices votes.
    pub votes: bool,
}

impl View {
    /// The servers as the active server has judged them, if that is recent.
    fn judged(&self) -> Option<&[ServerStatus]> {
        let (servers, at) = self.servers.as_ref()?;
        (at.elapsed() < VALID && !self.is_removed).then_some(servers)
    }

    /// This standby's problems: those that the active server has found, and those that it has found itself.
    fn own_problems(&self) -> Vec<String> {
        if self.is_removed {
            return vec!["it was removed from the pool, and will never take over: run 'ringfence server leave' here".to_owned()];
        }
        let mut judged = self.judged().into_iter().flatten();
        let own = judged.find(|server| server.name == self.name);
        let mut problems = own.map_or_else(Vec::new, |server| server.problems.clone());
        for problem in &self.problems {
            if !problems.contains(problem) {
                problems.push(problem.clone());
            }
        }
        if own.is_none() && problems.is_empty() {
            problems.push("no active server has confirmed that it can take over".to_owned());
        }
        problems
    }

    /// The list of all servers. Without a recent answer from the active server, no server is shown as able to take over.
    pub fn servers(&self) -> Vec<ServerStatus> {
        if let Some(servers) = self.judged().filter(|_| self.unserved_since.is_none()) {
            return servers.to_vec();
        }
        let (mut servers, age) = match &self.servers {
            Some((servers, at)) => (servers.clone(), at.elapsed()),
            None => (Vec::new(), Duration::ZERO),
        };
        let own = servers.iter().position(|server| server.name == self.name);
        let methods = own.map(|at| servers.remove(at).methods);
        for server in &mut servers {
            server.serving =
                self.unserved_since.is_none() && self.serving.as_ref() == Some(&server.name);
            server.state = if server.serving {
                FailoverState::Active
            } else {
                FailoverState::Silent
            };
            server.seen_ms = server.seen_ms.map(|ms| ms + age.as_millis() as u64); // a daemon's uptime in ms fits
            server.automatic = false;
            server.problems.clear();
            server.unusable_devices.clear();
            server.cause = None;
        }
        servers.push(ServerStatus {
            guests_at_risk: None,
            name: self.name.clone(),
            state: FailoverState::Standby,
            seen_ms: Some(0),
            methods: methods.unwrap_or_else(|| vec!["reservation".to_owned()]),
            serving: false,
            automatic: false,
            tried_ms: None,
            addresses: addresses::of_this_computer(&[]),
            features: own_features(),
            problems: self.own_problems(),
            cause: None,
            unusable_devices: Vec::new(),
            maintenance: None,
        });
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        servers
    }

    /// Reports whether the pool is served, and whether this standby could take over. Only the active server reports on the
    /// volumes.
    pub fn health(&self) -> Health {
        let problem = |id: String, level, what| Problem {
            id,
            level,
            what,
            advice: None,
            since: self.since,
        };
        let mut problems = Vec::new();
        if let Some((at, since)) = self.unserved_since.filter(|_| !self.is_removed) {
            let level = if at.elapsed() < TAKEOVER {
                Level::Warning
            } else {
                Level::Critical
            };
            let what = "no server is active, as far as this server can tell".to_owned();
            problems.push(Problem {
                advice: Some(
                    "'ringfence server list' shows why this server does not take over".to_owned(),
                ),
                since,
                ..problem("pool-not-served".to_owned(), level, what)
            });
        }
        // Also report the active server's problems, because it may be unable to send its own alerts while its network is down.
        let serving = self
            .judged()
            .into_iter()
            .flatten()
            .find(|server| server.serving);
        if let Some(server) = serving.filter(|server| !server.problems.is_empty()) {
            let what = format!(
                "server {} is active, and {}",
                server.name,
                server.problems.join("; ")
            );
            problems.push(problem(
                format!("head:{}", server.name),
                Level::Critical,
                what,
            ));
        }
        let own = self.own_problems();
        if !own.is_empty() {
            let what = format!("this server stands by, and {}", own.join("; "));
            problems.push(problem("head".to_owned(), Level::Warning, what));
        }
        let serving = self.serving.as_deref().unwrap_or("another server");
        Health::new(problems, &format!("standing by; {serving} serves the pool"))
    }

    /// Like [`View::health`]. If there is no problem, it also stores `now`, which becomes the start time of the next problem.
    pub fn check_health(&mut self, now: Timestamp) -> Health {
        let health = self.health();
        if health.problems.is_empty() {
            self.since = now;
        }
        health
    }

    /// Whether a command that has waited since `begun` should wait on for the new active server. That server may already be
    /// active, although this standby has not seen its heartbeat. Or the standby has read no notice since its restart, and so
    /// knows only the server's host name. `is_member` says whether a computer of the pool has a name.
    pub fn awaits_successor(&self, begun: Instant, is_member: impl Fn(&str) -> bool) -> bool {
        let since = match self.is_served {
            true => (self.serving.as_deref()).and_then(|it| (!is_member(it)).then_some(begun)),
            false => self.unserved_since.map(|(at, _)| at),
        };
        since.is_some_and(|at| at.elapsed() < SUCCESSOR_PATIENCE)
    }

    /// Records that an operator has declared these servers to be off.
    ///
    /// # Errors
    /// A server is active, or a name is not that of another server of the pool.
    pub fn call_dead(&mut self, servers: &[String]) -> Result<(), Failure> {
        if let (true, Some(serving)) = (self.is_served, &self.serving) {
            return Err(Failure::refused(format!(
                "{serving} serves the pool, and has just written a heartbeat to the devices"
            ))
            .advise("'ringfence server switch NAME' switches to another server"));
        }
        if let Some(unknown) = servers.iter().find(|server| !self.others.contains(server)) {
            return Err(Failure::not_found(format!(
                "{unknown} is not one of the other servers: {}",
                match self.others.is_empty() {
                    true => "none is known".to_owned(),
                    false => format!("they are {}", self.others.join(", ")),
                }
            )));
        }
        self.dead.extend(servers.iter().cloned());
        Ok(())
    }

    /// Asks the active server.
    pub fn ask(&self, ask: Ask) -> Reply {
        let (route, request) = self.active()?;
        let request = Request {
            ask,
            ..request.clone()
        };
        talk::ask(route, &request)
    }

    /// The route to the active server, and the latest proof.
    ///
    /// # Errors
    /// This standby knows of no active server.
    pub fn active(&self) -> Result<&(Route, Request), Failure> {
        self.talk.as_ref().ok_or_else(|| {
            Failure::refused("this server reaches no active server")
                .advise("'ringfence server list' shows when one does")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_well_only_with_a_server_and_a_recent_verdict() {
        let ago = |time| Instant::now().checked_sub(time).unwrap();
        let mut view = View {
            name: "b".to_owned(),
            serving: Some("a".to_owned()),
            ..View::default()
        };
        assert_eq!(view.health().level, Level::Warning);
        let own = ServerStatus {
            automatic: true,
            problems: Vec::new(),
            ..view.servers().remove(0)
        };
        view.servers = Some((vec![own.clone()], Instant::now()));
        assert!(view.health().level == Level::Ok && view.servers()[0].automatic);
        let well = Timestamp::from_second(100).unwrap();
        view.check_health(well);
        view.problems.push("it cannot use b1".to_owned());
        view.check_health(Timestamp::from_second(200).unwrap());
        assert_eq!(view.health().problems[0].since, well);
        view.problems.clear();
        for (unserved, level) in [
            (Duration::ZERO, Level::Warning),
            (TAKEOVER, Level::Critical),
        ] {
            view.unserved_since = Some((ago(unserved), Timestamp::now()));
            assert!(view.health().level == level && !view.servers()[0].automatic);
        }
        view.unserved_since = None;
        view.servers = Some((vec![own], ago(VALID)));
        assert!(view.health().level == Level::Warning && !view.servers()[0].automatic);
    }

    #[test]
    fn only_who_may_be_off_is_called_dead() {
        let dead = ["a".to_owned()];
        let mut view = View {
            serving: Some("a".to_owned()),
            is_served: true,
            others: vec!["a".to_owned()],
            ..View::default()
        };
        assert!(
            view.call_dead(&dead)
                .unwrap_err()
                .to_string()
                .contains("serves the pool")
        );
        view.is_served = false;
        assert!(view.call_dead(&["b".to_owned()]).is_err());
        view.call_dead(&dead).unwrap();
        assert_eq!(view.dead, BTreeSet::from(dead));
    }

    #[test]
    fn a_command_waits_briefly_until_the_new_active_server_has_its_name_in_the_pool() {
        let awaits = |serving: Option<&str>, since: Instant| {
            let view = View {
                serving: serving.map(str::to_owned),
                is_served: serving.is_some(),
                unserved_since: serving.is_none().then(|| (since, Timestamp::now())),
                ..View::default()
            };
            view.awaits_successor(since, |name| name == "b")
        };
        // This time stays recent, however slowly the test runs.
        let recently = Instant::now() + Duration::from_secs(3600);
        let long_ago = Instant::now().checked_sub(SUCCESSOR_PATIENCE).unwrap();
        assert!(!awaits(Some("b"), recently));
        for serving in [None, Some("host-of-b")] {
            assert!(awaits(serving, recently) && !awaits(serving, long_ago));
        }
    }
}
