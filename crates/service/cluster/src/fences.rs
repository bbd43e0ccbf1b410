//! Fences the other servers before a takeover. This module powers servers off with fence agents where that is needed.
//! Reservations are taken later, when the pool is opened.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::events::ServerEvent;
use api::failure::Failure;
use fencing::Method;
use stonith as methods;
use stonith::{MethodFailure, Options};

use super::notice::KnownServer;

/// How long a fence agent may take.
const LIMIT: Duration = Duration::from_secs(60);
/// The pause after a failed attempt to fence a server.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// How a server is kept from writing to the devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kept {
    /// The reservations will fence the server when this server takes the devices.
    ByReservations,
    /// The server is powered off.
    Off,
}

/// The progress of fencing the other servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Each other server is off, or will be fenced by reservations.
    Done {
        /// All other servers are off.
        alone: bool,
    },
    /// Fence agents are at work.
    UnderWay,
    /// Some server could not be fenced, and may still write. The string says why.
    Failed(String),
}

type Attempt = JoinHandle<Result<String, String>>;

/// Tracks the fencing of the other servers by a server that is about to take over.
#[derive(Debug, Default)]
pub struct Fences {
    /// The running fence agents, by the name of the server that they fence.
    attempts: BTreeMap<String, Attempt>,
    kept: BTreeMap<String, Kept>,
    failed: BTreeMap<String, (String, Instant)>,
    events: Vec<ServerEvent>,
}

impl Fences {
    /// Starts or continues to fence `others`, without blocking. `reserved` says that all devices support reservations. `dead`
    /// names the servers that an operator has declared to be off.
    pub fn go_on(
        &mut self,
        others: &[KnownServer],
        reserved: bool,
        dead: &BTreeSet<String>,
    ) -> Progress {
        if !reserved {
            self.kept.retain(|_, kept| *kept == Kept::Off);
        }
        for server in others {
            self.gather(
                &server.name,
                reserved && allows_reservations(&server.methods),
            );
            if dead.contains(&server.name) {
                self.kept.insert(server.name.clone(), Kept::Off);
            }
            let rests = self.failed.get(&server.name);
            let rests = rests.is_some_and(|(_, at)| at.elapsed() < AGAIN_AFTER);
            if self.kept.contains_key(&server.name)
                || self.attempts.contains_key(&server.name)
                || rests
            {
                continue;
            }
            let agents = agents(&server.methods, reserved);
            if agents.is_empty() && reserved {
                self.kept.insert(server.name.clone(), Kept::ByReservations);
            } else if agents.is_empty() {
                self.fail(&server.name, WITHOUT_METHOD.to_owned());
            } else {
                let name = server.name.clone();
                let thread = std::thread::Builder::new().name("fence-head".to_owned());
                match thread.spawn(move || switch_off(&name, &agents)) {
                    Ok(attempt) => {
                        self.attempts.insert(server.name.clone(), attempt);
                    }
                    Err(error) => self.fail(&server.name, error.to_string()),
                }
            }
        }
        let kept = |server: &KnownServer| self.kept.get(&server.name).copied();
        if others.iter().all(|server| kept(server).is_some()) {
            let all_off = others.iter().all(|server| kept(server) == Some(Kept::Off));
            return Progress::Done {
                // `alone` needs at least one known server. An empty list may only mean that the other servers are not known, and
                // one of them may still be writing.
                alone: all_off && !others.is_empty(),
            };
        }
        let failed = others.iter().filter(|server| kept(server).is_none());
        let mut failed = failed.filter_map(|server| {
            let (why, _) = self.failed.get(&server.name)?;
            Some(format!("nothing proves that {} is off: {why}", server.name))
        });
        match failed.next() {
            Some(problem) => Progress::Failed(problem),
            None => Progress::UnderWay,
        }
    }

    /// Forgets which servers were fenced, and which attempts failed. Those results are out of date once a server is active again.
    pub fn forget(&mut self) {
        self.kept.clear();
        self.failed.clear();
    }

    /// Takes the events that have occurred since the last call.
    pub fn events(&mut self) -> Vec<ServerEvent> {
        std::mem::take(&mut self.events)
    }

    /// Records the result of the attempt to power `server` off, if it has finished. `else_reserved` says that reservations are
    /// enough if the attempt has failed.
    fn gather(&mut self, server: &str, else_reserved: bool) {
        if !self.attempts.get(server).is_some_and(Attempt::is_finished) {
            return;
        }
        let Some(attempt) = self.attempts.remove(server) else {
            return;
        };
        let done = attempt.join();
        match done.unwrap_or_else(|_| Err("the attempt did not finish".to_owned())) {
            Ok(proof) => {
                self.kept.insert(server.to_owned(), Kept::Off);
                self.events.push(ServerEvent::ServerFenced {
                    server: server.to_owned(),
                    proof,
                });
            }
            Err(reason) => {
                self.fail(server, reason);
                if else_reserved {
                    self.kept.insert(server.to_owned(), Kept::ByReservations);
                }
            }
        }
    }

    fn fail(&mut self, server: &str, reason: String) {
        let known = self
            .failed
            .insert(server.to_owned(), (reason.clone(), Instant::now()));
        if known.is_none_or(|(before, _)| before != reason) {
            self.events.push(ServerEvent::ServerNotFenced {
                server: server.to_owned(),
                reason,
            });
        }
    }
}

/// The message for a server that can be fenced neither by reservations nor by an agent.
pub const WITHOUT_METHOD: &str =
    "a disk of the pool knows no reservations, and no fence agent is set";

fn allows_reservations(methods: &[Method]) -> bool {
    methods.is_empty() || methods.contains(&Method::Reservation)
}

/// The fence agents among `methods` that must be tried. If all devices support reservations (`reserved`), these are only the
/// agents that are listed before the reservation method.
pub fn agents(methods: &[Method], reserved: bool) -> Vec<Method> {
    let mut wanted = Vec::new();
    for method in methods {
        match method {
            Method::Stonith { .. } => wanted.push(method.clone()),
            _ if reserved => break,
            _ => {}
        }
    }
    wanted
}

/// Calls `work` for each agent in turn, and returns the first success. If all fail, returns their errors.
pub fn first_of<T>(
    agents: &[Method],
    work: impl Fn(&str, &Options) -> Result<T, MethodFailure>,
) -> Result<T, String> {
    let mut failures = Vec::new();
    for method in agents {
        let Method::Stonith { agent, options } = method else {
            continue;
        };
        match work(agent, options) {
            Ok(done) => return Ok(done),
            Err(failure) => failures.push(failure.to_string()),
        }
    }
    Err(failures.join("; "))
}

/// Powers a server off, and returns the agent's confirmation for the event log.
fn switch_off(server: &str, agents: &[Method]) -> Result<String, String> {
    let fence = |agent: &str, options: &Options| methods::fence(agent, options, server, LIMIT);
    first_of(agents, fence).map(|proof| proof.0)
}

/// Checks that each fence agent in `methods` is installed and has valid options, before a takeover needs it.
pub fn check_methods(methods: &[Method]) -> Result<(), Failure> {
    for method in methods {
        if let Method::Stonith { agent, options } = method {
            stonith::check(agent, options).map_err(|failure| {
                Failure::refused(format!("stonith:{agent} cannot be used: {failure}"))
                    .advise("a fence agent is a program of the fence-agents packages, or qmp; options are stonith:AGENT?KEY=VALUE&...")
            })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn server(name: &str, methods: &[&str]) -> KnownServer {
        KnownServer {
            name: name.to_owned(),
            key: 1,
            methods: methods.iter().map(|text| text.parse().unwrap()).collect(),
            ..KnownServer::default()
        }
    }

    /// Creates a fake fence agent. A server counts as on while `folder` has a file with its name.
    fn agent(folder: &Path) -> String {
        let script = format!(
            "#!/bin/sh\nwhile IFS== read -r k v; do eval \"o_$k=\\$v\"; done\ncd {}\n\
             case $o_action in off) test -e works && rm -f $o_plug;; status) test -e $o_plug || exit 2;; esac\n",
            folder.display()
        );
        let path = folder.join("fence_test");
        tools::process::write_program(&path, &script).unwrap();
        format!("stonith:{}", path.display())
    }

    fn end_of(fences: &mut Fences, others: &[KnownServer], reserved: bool) -> Progress {
        loop {
            match fences.go_on(others, reserved, &BTreeSet::new()) {
                Progress::UnderWay => std::thread::sleep(Duration::from_millis(5)),
                end => return end,
            }
        }
    }

    #[test]
    fn reservations_are_enough_where_all_disks_know_them() {
        let others = [
            server("a", &[]),
            server("b", &["reservation", "stonith:fence_x"]),
        ];
        let mut fences = Fences::default();
        let done = Progress::Done { alone: false };
        assert_eq!(end_of(&mut fences, &others, true), done);
        assert_eq!(end_of(&mut fences, &[], true), done, "nobody is known");
        let Progress::Failed(problem) = end_of(&mut fences, &others[..1], false) else {
            // The first call has counted `a` as fenced by reservations. Without reservations, that result must not count.
            panic!("a may write");
        };
        assert!(problem.contains("a is off"), "{problem}");
    }

    #[test]
    fn who_cannot_be_kept_away_is_switched_off() {
        let folder = tempfile::tempdir().unwrap();
        let agent = agent(folder.path());
        let file = |name: &str| std::fs::write(folder.path().join(name), "").unwrap();
        file("a");
        file("b");
        let others = [
            server("a", &["reservation", &agent]),
            server("b", &[&agent]),
        ];
        let mut fences = Fences::default();
        let failed = end_of(&mut fences, &others, false);
        assert!(matches!(failed, Progress::Failed(_)), "{failed:?}");
        file("works");
        let mut fences = Fences::default();
        let done = Progress::Done { alone: true };
        assert_eq!(end_of(&mut fences, &others, false), done);
        assert!(!folder.path().join("a").exists() && !folder.path().join("b").exists());
        assert_eq!(fences.events().len(), 2);
        // Servers that an operator has declared dead count as off, although the agent fails.
        std::fs::remove_file(folder.path().join("works")).unwrap();
        let mut fences = Fences::default();
        let dead = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        assert_eq!(fences.go_on(&others, false, &dead), done);
    }

    #[test]
    fn methods_are_tried_in_their_order() {
        let folder = tempfile::tempdir().unwrap();
        let agent = agent(folder.path());
        std::fs::write(folder.path().join("a"), "").unwrap();
        // The agent is tried first and fails, so the reservations are used.
        let others = [server("a", &[&agent, "reservation"])];
        let done = Progress::Done { alone: false };
        assert_eq!(end_of(&mut Fences::default(), &others, true), done);
        // Without the reservation method, the agent's failure is final.
        let others = [server("a", &[&agent])];
        let failed = end_of(&mut Fences::default(), &others, true);
        assert!(matches!(failed, Progress::Failed(_)), "{failed:?}");
    }
}
