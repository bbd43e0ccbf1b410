//! Keeping the other servers from the devices before their pool is taken over: by reservations, which the opening of the pool
//! makes, or by switching them off, which is done here.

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
/// Between two attempts on the same server.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// What keeps a server from the devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kept {
    /// The devices will, when they are taken.
    ByReservations,
    /// It is off.
    Off,
}

/// How far it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Nobody is in the way.
    Done {
        /// All others are off.
        alone: bool,
    },
    /// Fence agents are at work.
    UnderWay,
    /// Nothing proves that somebody does not write.
    Failed(String),
}

type Attempt = JoinHandle<Result<String, String>>;

/// The fences of a server that is about to take over.
#[derive(Debug, Default)]
pub struct Fences {
    /// By the names of the servers.
    attempts: BTreeMap<String, Attempt>,
    kept: BTreeMap<String, Kept>,
    failed: BTreeMap<String, (String, Instant)>,
    events: Vec<ServerEvent>,
}

impl Fences {
    /// Goes on with fencing `others`; `reserved` says that all devices know reservations, `dead` whom an operator has called off.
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
                // Whom nobody knows may write all the same.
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

    /// Somebody serves: what was found out of the servers is old.
    pub fn forget(&mut self) {
        self.kept.clear();
        self.failed.clear();
    }

    /// What has happened since the last call.
    pub fn events(&mut self) -> Vec<ServerEvent> {
        std::mem::take(&mut self.events)
    }

    /// What came of an attempt; `else_reserved` says that reservations do where it failed.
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

/// Why nothing can be done about a server.
pub const WITHOUT_METHOD: &str =
    "a disk of the pool knows no reservations, and no fence agent is set";

fn allows_reservations(methods: &[Method]) -> bool {
    methods.is_empty() || methods.contains(&Method::Reservation)
}

/// The agents that are asked before reservations are enough: none where these come first and all devices know them.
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

/// What the first agent gives that can do `work`; else why none can.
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

/// Switches a computer off; gives the proof.
fn switch_off(server: &str, agents: &[Method]) -> Result<String, String> {
    let fence = |agent: &str, options: &Options| methods::fence(agent, options, server, LIMIT);
    first_of(agents, fence).map(|proof| proof.0)
}

/// Looks at the methods before they are needed: whatever is beyond the daemon must be there.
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

    /// A fence agent whose computers are files: they are on while these are there.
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
            // What was found out for other disks does not count for these.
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
        // An operator knows more than any agent.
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
        // The agent first; it fails, and reservations are allowed.
        let others = [server("a", &[&agent, "reservation"])];
        let done = Progress::Done { alone: false };
        assert_eq!(end_of(&mut Fences::default(), &others, true), done);
        // Here they are not.
        let others = [server("a", &[&agent])];
        let failed = end_of(&mut Fences::default(), &others, true);
        assert!(matches!(failed, Progress::Failed(_)), "{failed:?}");
    }
}
