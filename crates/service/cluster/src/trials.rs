//! Tests the other servers' fence agents periodically, so that a broken one is found before a takeover needs it.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use stonith as methods;

use super::fences::{WITHOUT_METHOD, agents, first_of};
use super::notice::KnownServer;

/// The interval between two tests.
const EVERY: Duration = Duration::from_secs(60);
/// How long a fence agent may take to report a server's power state.
const LIMIT: Duration = Duration::from_secs(30);

/// The periodic tests of the fence agents, and their latest results.
#[derive(Debug, Default)]
pub struct Trials {
    under_way: Option<JoinHandle<Vec<String>>>,
    begun: Option<Instant>,
    /// The servers of the latest test, and whether all devices supported reservations then.
    of: (Vec<KnownServer>, bool),
    problems: Vec<String>,
    /// When the latest test ended, if it has run an agent and found no problem.
    worked: Option<Instant>,
}

impl Trials {
    /// Collects the result of a finished test. Starts a new test if one is due or the arguments have changed. It does not block.
    pub fn follow(&mut self, others: &[KnownServer], reserved: bool) {
        if let Some(trial) = self.under_way.take_if(|trial| trial.is_finished()) {
            self.problems = trial
                .join()
                .unwrap_or_else(|_| vec!["a test of the fence agents did not finish".to_owned()]);
            let (others, reserved) = &self.of;
            let is_asked = |server: &KnownServer| !agents(&server.methods, *reserved).is_empty();
            let have_worked = self.problems.is_empty() && others.iter().any(is_asked);
            self.worked = have_worked.then(Instant::now);
        }
        let is_new = self.of != (others.to_vec(), reserved);
        let is_due = self.begun.is_none_or(|begun| begun.elapsed() >= EVERY);
        if self.under_way.is_some() || !is_new && !is_due {
            return;
        }
        self.of = (others.to_vec(), reserved);
        self.begun = Some(Instant::now());
        let others = others.to_vec();
        let thread = std::thread::Builder::new().name("try-fences".to_owned());
        let trial = thread.spawn(move || {
            let problems = others.iter().filter_map(|server| problem(server, reserved));
            problems.collect()
        });
        self.under_way = trial.ok();
    }

    /// A message for each server that a takeover would have to power off, but could not.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }

    /// The time since the latest test, if the agents passed it. `None` if they failed, or if no agent is needed.
    pub fn worked(&self) -> Option<Duration> {
        self.worked.map(|worked| worked.elapsed())
    }
}

/// Tests the fence agents of `server`. Returns a problem if an agent is needed and none works.
fn problem(server: &KnownServer, reserved: bool) -> Option<String> {
    let agents = agents(&server.methods, reserved);
    let why = match agents.is_empty() {
        true if reserved => return None,
        true => WITHOUT_METHOD.to_owned(),
        false => first_of(&agents, |agent, options| {
            methods::probe(agent, options, &server.name, LIMIT)
        })
        .err()?,
    };
    Some(format!(
        "nothing would prove that {} is off ({why}); set a fence method with '{}'",
        server.name,
        advice::command!("server fence-by {} METHOD", server.name)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_would_not_work_is_known_before() {
        let server = |methods: &[&str]| KnownServer {
            name: "a".into(),
            key: 1,
            methods: methods.iter().map(|text| text.parse().unwrap()).collect(),
            ..KnownServer::default()
        };
        assert_eq!(problem(&server(&[]), true), None);
        assert!(
            problem(&server(&[]), false)
                .unwrap()
                .contains("no fence agent")
        );
        let absent = server(&["stonith:fence_of_nobody"]);
        assert!(problem(&absent, true).unwrap().contains("install it"));
        let mut trials = Trials::default();
        trials.follow(&[absent], false);
        while trials.under_way.is_some() {
            std::thread::sleep(Duration::from_millis(5));
            let others = trials.of.0.clone();
            trials.follow(&others, false);
        }
        assert!(trials.problems().len() == 1 && trials.worked().is_none());
    }
}
