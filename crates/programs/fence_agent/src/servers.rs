//! The servers that the agent asks, and which of them must answer.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::commands;
use api::failure::{Code, Failure, FailureKind};
use api::names::host_and_port;
use api::protocol::{Answer, Request};
use client::agent_port::RemoteClient;
use client::connection::Client;
use tls::Identity;

/// How long a server may take to list the servers of its pool.
const LIST_LIMIT: Duration = Duration::from_secs(4);

/// A running daemon.
pub(super) trait Endpoint: Send {
    /// What to call it.
    fn name(&self) -> String;
    /// Asks it.
    fn ask(&mut self, request: Request, limit: Duration) -> Result<Answer, Failure>;
    /// Where it is, if that is another computer.
    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }
}

/// The daemon of this computer.
pub(super) struct Local(PathBuf);

impl Local {
    pub(super) fn new(state: &Path) -> Self {
        Self(state.to_owned())
    }
}

impl Endpoint for Local {
    fn name(&self) -> String {
        format!("the daemon of {}", self.0.display())
    }

    fn ask(&mut self, request: Request, limit: Duration) -> Result<Answer, Failure> {
        Client::connect_with_limit(&self.0, limit)?.request(request, &mut |_| true)
    }
}

/// A daemon over the network.
pub(super) struct Remote {
    address: String,
    client: RemoteClient,
}

impl Remote {
    pub(super) fn new(address: &str, identity: &Identity) -> Result<Self, String> {
        Ok(Self {
            address: address.to_owned(),
            client: RemoteClient::new(identity).map_err(|failure| told(&failure))?,
        })
    }
}

impl Endpoint for Remote {
    fn name(&self) -> String {
        self.address.clone()
    }

    fn ask(&mut self, request: Request, limit: Duration) -> Result<Answer, Failure> {
        self.client.ask(&self.address, request, limit)
    }

    fn addresses(&self) -> Vec<IpAddr> {
        let found = host_and_port(&self.address)
            .ok()
            .and_then(|there| there.to_socket_addrs().ok());
        found
            .into_iter()
            .flatten()
            .map(|address| address.ip())
            .collect()
    }
}

pub(super) fn told(failure: &Failure) -> String {
    match &failure.advice {
        Some(advice) => format!("{} ({advice})", failure.message),
        None => failure.message.clone(),
    }
}

/// Why an attempt has failed.
pub(super) struct Failed {
    pub(super) message: String,
    /// Another attempt may succeed, for example after a failover.
    pub(super) is_temporary: bool,
}

impl From<String> for Failed {
    fn from(message: String) -> Self {
        Self {
            message,
            is_temporary: false,
        }
    }
}

/// The servers that one attempt needs.
pub(super) struct Servers<'a> {
    asked: Vec<&'a mut Box<dyn Endpoint>>,
    /// Those that have just failed to answer, by name. The attempt fails without waiting for them again.
    silent: Vec<(String, Failure)>,
}

impl<'a> Servers<'a> {
    /// A server that does not answer is not needed if another one serves its pool. With `asks_silent`, the other silent ones
    /// still get each request, because they may only be slow.
    pub(super) fn find(all: &'a mut [Box<dyn Endpoint>], asks_silent: bool) -> Self {
        let mut servers = Self {
            asked: all.iter_mut().collect(),
            silent: Vec::new(),
        };
        if servers.asked.len() < 2 {
            return servers;
        }
        let answers = servers.ask_each(&Request::HeadList(commands::HeadList {}), LIST_LIMIT);
        let pools = answers.iter().filter_map(|answer| match answer {
            Ok(Answer::Servers(pool)) if pool.iter().any(|it| it.serving) => Some(pool),
            _ => None,
        });
        let served = Vec::from_iter(pools.flatten().flat_map(|it| it.addresses.iter().copied()));
        let is_served =
            |there: Vec<IpAddr>| !there.is_empty() && there.iter().all(|it| served.contains(it));
        for (server, answer) in std::mem::take(&mut servers.asked).into_iter().zip(answers) {
            match answer
                .err()
                .filter(|it| it.kind == FailureKind::Unreachable)
            {
                Some(_) if is_served(server.addresses()) => {}
                Some(failure) if !asks_silent => servers.silent.push((server.name(), failure)),
                _ => servers.asked.push(server),
            }
        }
        servers
    }

    /// Asks the servers at once.
    pub(super) fn ask_each(
        &mut self,
        request: &Request,
        limit: Duration,
    ) -> Vec<Result<Answer, Failure>> {
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(
                self.asked
                    .iter_mut()
                    .map(|it| scope.spawn(move || ask_one(it.as_mut(), request, limit))),
            );
            let panicked = |_| Err(Failure::failed("a thread of the agent panicked"));
            threads
                .into_iter()
                .map(|it| it.join().unwrap_or_else(panicked))
                .collect()
        })
    }

    /// Asks the servers at once. All must succeed.
    pub(super) fn ask_all(
        &mut self,
        request: &Request,
        limit: Duration,
    ) -> Result<Vec<Answer>, Failed> {
        let results = self.ask_each(request, limit);
        let (mut answers, mut failures) = (Vec::new(), self.silent.clone());
        for (server, result) in self.asked.iter().zip(results) {
            match result {
                Ok(answer) => answers.push(answer),
                Err(failure) => failures.push((server.name(), failure)),
            }
        }
        if failures.is_empty() {
            return Ok(answers);
        }
        let lines = failures
            .iter()
            .map(|(name, failure)| format!("{name}: {}", told(failure)));
        Err(Failed {
            message: Vec::from_iter(lines).join("; "),
            is_temporary: failures.iter().all(|(_, failure)| is_temporary(failure)),
        })
    }
}

fn is_temporary(failure: &Failure) -> bool {
    !matches!(failure.kind, FailureKind::Usage | FailureKind::NotFound)
        && !matches!(
            failure.code,
            Code::WrongState | Code::NotPermitted | Code::ServerTooOld
        )
}

/// Asks a server. If its version does not know a field of the request, this warns and asks again without that field.
fn ask_one(
    server: &mut dyn Endpoint,
    request: &Request,
    limit: Duration,
) -> Result<Answer, Failure> {
    let answer = server.ask(request.clone(), limit);
    let Err(failure) = &answer else {
        return answer;
    };
    let unknown = client::older_daemon::unknown_word(failure);
    let mut older = request.clone();
    let effect = match &mut older {
        Request::Unfence(it) if it.only_if.is_none() && unknown == Some("boot") => {
            it.boot = None;
            format!(
                "restores the access of {} whether or not the guest was restarted",
                it.member
            )
        }
        // A new standby gives that code when the active server is older.
        Request::Fence(it) if unknown == Some("asked_by") || failure.code == Code::ServerTooOld => {
            it.asked_by.clear();
            "does not notice if two members fence each other at once".to_owned()
        }
        _ => return answer,
    };
    eprintln!(
        "fence_ringfence: {} runs an older version: it {effect}",
        server.name()
    );
    server.ask(older, limit)
}
