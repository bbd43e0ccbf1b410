//! The actions, on every head.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::commands;
use api::failure::{Code, Failure, FailureKind};
use api::model::DomainMember;
use api::names::host_and_port;
use api::protocol::{Answer, Request, unexpected};
use client::agent_port::RemoteClient;
use client::connection::Client;
use tls::Identity;
use uuid::Uuid;

use super::options::{Action, Options};

/// What is said, and the exit status.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) lines: Vec<String>,
    pub(super) status: u8,
}

impl Outcome {
    /// Success, with these lines.
    pub(super) fn said(lines: Vec<String>) -> Self {
        Self { lines, status: 0 }
    }

    fn status(status: u8, line: String) -> Self {
        Self {
            lines: vec![line],
            status,
        }
    }
}

/// Exit status of `status` for a member without access.
const STATUS_OFF: u8 = 2;

/// More than the time of an answer, for the way there and back.
const MARGIN: Duration = Duration::from_secs(5);

/// A running daemon.
pub(super) trait Head: Send {
    /// What to call it.
    fn name(&self) -> String;
    /// Asks it.
    fn ask(&mut self, request: Request, limit: Duration) -> Result<Answer, Failure>;
    /// Where it is, if that is another machine.
    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }
}

/// The daemon of this machine.
pub(super) struct Local(PathBuf);

impl Local {
    pub(super) fn new(state: &Path) -> Self {
        Self(state.to_owned())
    }
}

impl Head for Local {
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

impl Head for Remote {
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

/// How long the heads may take to say with whom they share a pool.
const HEADS_LIMIT: Duration = Duration::from_secs(4);

/// Leaves out heads that do not answer while another one serves their pool: heads of one pool count as one.
fn leave_out_standbys(heads: &mut Vec<Box<dyn Head>>) {
    if heads.len() < 2 {
        return;
    }
    let answers = ask_each(
        heads,
        &Request::HeadList(commands::HeadList {}),
        HEADS_LIMIT,
    );
    let served: Vec<IpAddr> = answers
        .iter()
        .filter_map(|answer| match answer {
            Ok(Answer::Heads(heads)) => Some(heads),
            // Of a version without heads.
            _ => None,
        })
        .filter(|heads| heads.iter().any(|head| head.serving))
        .flatten()
        .flat_map(|head| head.addresses.iter().copied())
        .collect();
    let mut answers = answers.into_iter();
    heads.retain(|head| {
        let is_silent = matches!(
            answers.next(),
            Some(Err(Failure {
                kind: FailureKind::Unreachable,
                ..
            }))
        );
        let there = head.addresses();
        let stands_by = !there.is_empty() && there.iter().all(|address| served.contains(address));
        !(is_silent && stands_by)
    });
}

fn told(failure: &Failure) -> String {
    match &failure.advice {
        Some(advice) => format!("{} ({advice})", failure.message),
        None => failure.message.clone(),
    }
}

/// The machine that the agent runs on.
#[derive(Clone, Debug, Default)]
pub(super) struct Machine {
    /// The name of its iSCSI initiator, and its host NQN.
    pub(super) initiators: Vec<String>,
    /// What the kernel calls this boot.
    pub(super) boot: Option<Uuid>,
}

impl Machine {
    /// This one. What it does not tell is not known, which the head warns of; nobody stays unfenced for it.
    pub(super) fn this() -> Self {
        Self {
            initiators: node::own_names(),
            boot: node::boot_id().ok(),
        }
    }

    /// Its boot, if it is the machine of `plug`: a cluster manager may let another node ask.
    fn boot_of(&self, plug: &str, heads: &[Vec<DomainMember>]) -> Option<Uuid> {
        let mut members = heads.iter().flatten();
        let is_it = members.any(|one| one.member == plug && self.is(one));
        self.boot.filter(|_| is_it)
    }

    fn is(&self, member: &DomainMember) -> bool {
        let mut own = self.initiators.iter().map(|name| api::names::fold(name));
        own.any(|name| member.initiators.contains(&name))
    }
}

/// A fenced member still runs and reaches the heads. In a split of two nodes, it would fence the winner in return.
///
/// Each daemon makes this check for its own pool, unless it is older. Only the agent sees all pools.
/// A server that does not answer is no reason to refuse, because the other pools can still fence.
fn refuse_if_fenced(
    options: &Options,
    machine: &Machine,
    plug: &str,
    heads: &mut [Box<dyn Head>],
) -> Result<(), String> {
    let request = Request::MemberList(commands::MemberList {
        domain: options.domain.clone().unwrap_or_default(),
    });
    for answer in ask_each(heads, &request, options.login_timeout) {
        let Ok(Answer::Members(members)) = answer else {
            continue;
        };
        let fenced = || members.iter().filter(|one| one.fence.is_some());
        if let Some(own) = fenced().find(|one| machine.is(one))
            && !fenced().any(|one| one.member == plug)
        {
            return Err(format!(
                "this computer is the fenced member {}, so it may not fence {plug}",
                own.member
            ));
        }
    }
    Ok(())
}

/// Carries an action out on all heads. One that fails does not keep the others from being asked: what can be fenced is.
pub(super) fn carry_out(
    options: &Options,
    machine: &Machine,
    heads: &mut Vec<Box<dyn Head>>,
) -> Result<Outcome, String> {
    if !matches!(options.action, Action::Metadata | Action::ValidateAll) {
        leave_out_standbys(heads);
    }
    let domain = options.domain.clone().unwrap_or_default();
    let plug = options.plug.clone().unwrap_or_default();
    match options.action {
        Action::Metadata => Ok(Outcome::said(Vec::new())),
        Action::Off | Action::Reboot => {
            refuse_if_fenced(options, machine, &plug, heads)?;
            let request = Request::Fence(commands::Fence {
                domain,
                member: plug.clone(),
                methods: options.methods.clone(),
                wait_ms: u64::try_from(options.power_timeout.as_millis()).unwrap_or(u64::MAX),
                asked_by: machine.initiators.clone(),
            });
            let limit = options.power_timeout + MARGIN;
            let answers = ask_all(heads, &request, limit)?;
            for answer in answers {
                match answer {
                    Answer::Fence(fence) => {
                        // The cluster manager logs what an agent writes there.
                        if let Some(warning) = fence.warning() {
                            eprintln!("fence_ringfence: warning: {}", api::plain::plain(&warning));
                        }
                    }
                    other => return Err(told(&unexpected(&other))),
                }
            }
            Ok(Outcome::status(0, format!("{plug} is fenced")))
        }
        Action::On => {
            let request = Request::Unfence(commands::Unfence {
                domain,
                member: plug.clone(),
                boot: machine.boot_of(&plug, &members(options, heads)?),
            });
            ask_all(heads, &request, options.power_timeout + MARGIN)?;
            Ok(Outcome::status(0, format!("{plug} has access")))
        }
        Action::Status => {
            let members = members(options, heads)?;
            let of_head = |head: &Vec<DomainMember>| {
                let member = head.iter().find(|member| member.member == plug);
                member
                    .map(is_off)
                    .ok_or_else(|| format!("{domain} has no member {plug}"))
            };
            let off: Vec<bool> = members.iter().map(of_head).collect::<Result<_, _>>()?;
            // Off is what is proven on every head.
            let off = off.into_iter().all(|off| off);
            Ok(if off {
                Outcome::status(STATUS_OFF, format!("{plug} is off"))
            } else {
                Outcome::status(0, format!("{plug} is on"))
            })
        }
        Action::List | Action::ListStatus => {
            let members = members(options, heads)?;
            let first = members.into_iter().next().unwrap_or_default();
            let line = |member: &DomainMember| {
                let name = &member.member;
                match (options.action, is_off(member)) {
                    (Action::List, _) => format!("{name},{name}"),
                    (_, true) => format!("{name},{name},off"),
                    (_, false) => format!("{name},{name},on"),
                }
            };
            Ok(Outcome::said(first.iter().map(line).collect()))
        }
        Action::Monitor => {
            members(options, heads)?;
            Ok(Outcome::said(Vec::new()))
        }
        // The options have been looked at; files that cannot be read are found when the heads are made.
        Action::ValidateAll => Ok(Outcome::said(Vec::new())),
    }
}

fn is_off(member: &DomainMember) -> bool {
    member
        .fence
        .as_ref()
        .is_some_and(|fence| fence.proven.is_some())
}

/// The members as each head lists them.
fn members(
    options: &Options,
    heads: &mut [Box<dyn Head>],
) -> Result<Vec<Vec<DomainMember>>, String> {
    let request = Request::MemberList(commands::MemberList {
        domain: options.domain.clone().unwrap_or_default(),
    });
    let answers = ask_all(heads, &request, options.login_timeout)?;
    let members = answers.into_iter().map(|answer| match answer {
        Answer::Members(members) => Ok(members),
        other => Err(told(&unexpected(&other))),
    });
    members.collect()
}

/// Asks a head. If its version does not know a field of the request, this warns and asks again without that field.
fn ask_one(head: &mut dyn Head, request: &Request, limit: Duration) -> Result<Answer, Failure> {
    let answer = head.ask(request.clone(), limit);
    let Err(failure) = &answer else {
        return answer;
    };
    let unknown = client::older_daemon::unknown_word(failure);
    let mut older = request.clone();
    let effect = match &mut older {
        Request::Unfence(it) if unknown == Some("boot") => {
            it.boot = None;
            format!(
                "restores the access of {} whether or not the guest was restarted",
                it.member
            )
        }
        // A new standby gives that code when the active server is older.
        Request::Fence(it) if unknown == Some("asked_by") || failure.code == Code::HeadTooOld => {
            it.asked_by.clear();
            "does not notice if two members fence each other at once".to_owned()
        }
        _ => return answer,
    };
    eprintln!(
        "fence_ringfence: {} runs an older version: it {effect}",
        head.name()
    );
    head.ask(older, limit)
}

/// Asks all heads at once.
fn ask_each(
    heads: &mut [Box<dyn Head>],
    request: &Request,
    limit: Duration,
) -> Vec<Result<Answer, Failure>> {
    std::thread::scope(|scope| {
        let asked: Vec<_> = heads
            .iter_mut()
            .map(|head| scope.spawn(move || ask_one(head.as_mut(), request, limit)))
            .collect();
        let answers = asked.into_iter().map(|asked| {
            let panicked = |_| Err(Failure::failed("a thread of the agent panicked"));
            asked.join().unwrap_or_else(panicked)
        });
        answers.collect()
    })
}

/// Asks all heads at once; all must do it.
fn ask_all(
    heads: &mut [Box<dyn Head>],
    request: &Request,
    limit: Duration,
) -> Result<Vec<Answer>, String> {
    let results = ask_each(heads, request, limit);
    let (mut answers, mut failures) = (Vec::new(), Vec::new());
    for (head, result) in heads.iter().zip(results) {
        match result {
            Ok(answer) => answers.push(answer),
            Err(failure) => failures.push(format!("{}: {}", head.name(), told(&failure))),
        }
    }
    if failures.is_empty() {
        Ok(answers)
    } else {
        Err(failures.join("; "))
    }
}
