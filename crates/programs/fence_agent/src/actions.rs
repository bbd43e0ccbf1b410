//! The actions, on every server.

use std::path::Path;
use std::time::{Duration, Instant};

use api::commands;
use api::model::DomainMember;
use api::protocol::{Answer, Request, UnfenceCondition, unexpected};
use uuid::Uuid;

use super::options::{Action, Options};
use super::servers::{Endpoint, Failed, Servers, told};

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
/// How long one request waits for its fence. A server that has lost power never answers, and a repeated request joins the fence.
const ONE_WAIT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Whether the text of `/proc/uptime` shows less than five minutes.
pub(super) fn is_booting(uptime: &str) -> bool {
    let seconds = uptime
        .split('.')
        .next()
        .and_then(|it| it.parse::<u64>().ok());
    seconds.is_some_and(|it| it < 300)
}

/// The computer that the agent runs on.
#[derive(Clone, Debug, Default)]
pub(super) struct Computer {
    /// The name of its iSCSI initiator, and its host NQN.
    pub(super) initiators: Vec<String>,
    /// The name in its certificate. It names the member if no initiator name does.
    pub(super) certificate: Option<String>,
    /// What the kernel calls this boot.
    pub(super) boot: Option<Uuid>,
    /// `fence_scsi` or `fence_mpath` has unfenced it since it has booted, or other software has had the time to.
    pub(super) has_joined: bool,
}

impl Computer {
    /// This one. What it does not tell is not known, which the server warns of; nobody stays unfenced for it.
    pub(super) fn this(certificate: Option<String>) -> Self {
        Self {
            certificate,
            initiators: node::own_names(),
            boot: node::boot_id().ok(),
            has_joined: node::StockAgent::in_use(Path::new("/")).is_some()
                || !is_booting(&std::fs::read_to_string("/proc/uptime").unwrap_or_default()),
        }
    }

    /// Its boot, if it is the computer of `plug`: a cluster manager may let another node ask.
    fn boot_of(&self, plug: &str, endpoints: &[Vec<DomainMember>]) -> Option<Uuid> {
        // A daemon that lists no initiators is too old to take a boot.
        let is_it = self
            .own(endpoints)
            .any(|one| one.member == plug && !one.initiators.is_empty());
        self.boot.filter(|_| is_it)
    }

    /// Its members in these pools: those that have one of its initiator names, or else those that its certificate names.
    fn own<'a>(&'a self, pools: &'a [Vec<DomainMember>]) -> impl Iterator<Item = &'a DomainMember> {
        let by_initiator = pools.iter().flatten().any(|one| self.is(one));
        pools
            .iter()
            .flatten()
            .filter(move |one| match by_initiator {
                true => self.is(one),
                false => self.certificate.as_ref() == Some(&one.member),
            })
    }

    /// The name of its member, which must be the same in all pools.
    ///
    /// The certificate does not count here. Each node readmits itself when it boots, so one with a copy of another node's
    /// certificate would lift that node's fence.
    fn member_in(&self, domain: &str, pools: &[Vec<DomainMember>]) -> Result<String, String> {
        let mut own = Vec::from_iter(
            pools
                .iter()
                .flatten()
                .filter(|it| self.is(it))
                .map(|it| &it.member),
        );
        own.dedup();
        match own[..] {
            [member] => Ok(member.clone()),
            _ => Err(format!(
                "exactly one member of {domain} must have an initiator name of this computer ({}); compare 'ringfence domain show' on a server",
                self.initiators.join(", ")
            )),
        }
    }

    fn is(&self, member: &DomainMember) -> bool {
        let mut own = self.initiators.iter().map(|name| api::names::fold(name));
        own.any(|name| member.initiators.contains(&name))
    }
}

/// A fenced member still runs and reaches the servers. In a split of two nodes, it would fence the winner in return.
///
/// Each daemon makes this check for its own pool, unless it is older. Only the agent sees all pools.
/// A server that does not answer is no reason to refuse, because the other pools can still fence.
fn refuse_if_fenced(
    options: &Options,
    computer: &Computer,
    plug: &str,
    servers: &mut Servers<'_>,
) -> Result<(), String> {
    let request = Request::MemberList(commands::MemberList {
        domain: options.domain.clone().unwrap_or_default(),
    });
    for answer in servers.ask_each(&request, options.login_timeout) {
        let Ok(Answer::Members(members)) = answer else {
            continue;
        };
        if let Some(own) = computer
            .own(std::slice::from_ref(&members))
            .find(|one| one.fence.is_some())
            && !members
                .iter()
                .any(|one| one.member == plug && one.fence.is_some())
        {
            return Err(format!(
                "this computer is the fenced member {}, so it may not fence {plug}",
                own.member
            ));
        }
    }
    Ok(())
}

/// Carries an action out in all pools. One that changes access is repeated until `power_timeout`, because a guest often fails
/// together with the active server.
pub(super) fn carry_out(
    options: &Options,
    computer: &Computer,
    endpoints: &mut [Box<dyn Endpoint>],
) -> Result<Outcome, String> {
    let patience = match options.action {
        // The options and their files have been checked already.
        Action::Metadata | Action::ValidateAll => return Ok(Outcome::said(Vec::new())),
        Action::Off | Action::Reboot | Action::On | Action::Readmit => options.power_timeout,
        _ => Duration::ZERO,
    };
    let (began, mut reported) = (Instant::now(), String::new());
    loop {
        let mut servers = Servers::find(endpoints, began.elapsed() >= patience / 2);
        match attempt(options, computer, &mut servers) {
            Err(failed) if failed.is_temporary && began.elapsed() + RETRY_PAUSE < patience => {
                // The cluster manager may end the agent before it gives up.
                if failed.message != reported {
                    eprintln!("fence_ringfence: trying again: {}", failed.message);
                    reported = failed.message;
                }
                std::thread::sleep(RETRY_PAUSE);
            }
            result => return result.map_err(|it| it.message),
        }
    }
}

/// A server that fails does not keep the others from fencing.
fn attempt(
    options: &Options,
    computer: &Computer,
    servers: &mut Servers<'_>,
) -> Result<Outcome, Failed> {
    let wait = options.power_timeout.min(ONE_WAIT);
    let domain = options.domain.clone().unwrap_or_default();
    let plug = options.plug.clone().unwrap_or_default();
    match options.action {
        Action::Metadata | Action::ValidateAll => Ok(Outcome::said(Vec::new())),
        Action::Off | Action::Reboot => {
            refuse_if_fenced(options, computer, &plug, servers)?;
            let request = Request::Fence(commands::Fence {
                domain,
                member: plug.clone(),
                methods: options.methods.clone(),
                wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
                asked_by: computer.initiators.clone(),
            });
            let limit = wait + MARGIN;
            let answers = servers.ask_all(&request, limit)?;
            for answer in answers {
                match answer {
                    Answer::Fence(fence) => {
                        // The cluster manager logs what an agent writes there.
                        if let Some(warning) = fence.warning() {
                            eprintln!("fence_ringfence: warning: {}", api::plain::plain(&warning));
                        }
                    }
                    other => return Err(told(&unexpected(&other)).into()),
                }
            }
            Ok(Outcome::status(0, format!("{plug} is fenced")))
        }
        Action::On => {
            let request = Request::Unfence(commands::Unfence {
                domain,
                member: plug.clone(),
                boot: computer.boot_of(&plug, &members(options, servers)?),
                only_if: None,
            });
            servers.ask_all(&request, wait + MARGIN)?;
            Ok(Outcome::status(0, format!("{plug} has access")))
        }
        Action::Readmit => {
            let member = computer.member_in(&domain, &members(options, servers)?)?;
            if options.plug.is_some() && plug != member {
                return Err(format!(
                    "this computer is {member}, and can readmit only itself; run this on {plug}"
                )
                .into());
            }
            let unreadable = || "the boot ID of this computer cannot be read".to_owned();
            let request = Request::Unfence(commands::Unfence {
                domain,
                member: member.clone(),
                boot: Some(computer.boot.ok_or_else(unreadable)?),
                only_if: Some(match computer.has_joined {
                    true => UnfenceCondition::NotFenced,
                    false => UnfenceCondition::Rebooted,
                }),
            });
            servers.ask_all(&request, wait + MARGIN).map_err(|mut failed| {
                if computer.has_joined && !failed.is_temporary {
                    failed.message += " (a node lifts its own fence only in the first five minutes of a boot, before it joins its cluster)";
                }
                failed
            })?;
            Ok(Outcome::status(
                0,
                format!("{member} has access, and its boot is recorded"),
            ))
        }
        Action::Status => {
            let members = members(options, servers)?;
            let of_server = |server: &Vec<DomainMember>| {
                let member = server.iter().find(|member| member.member == plug);
                member
                    .map(is_off)
                    .ok_or_else(|| format!("{domain} has no member {plug}"))
            };
            let off: Vec<bool> = members.iter().map(of_server).collect::<Result<_, _>>()?;
            // Off is what is proven on every server.
            let off = off.into_iter().all(|off| off);
            Ok(if off {
                Outcome::status(STATUS_OFF, format!("{plug} is off"))
            } else {
                Outcome::status(0, format!("{plug} is on"))
            })
        }
        Action::List | Action::ListStatus => {
            let members = members(options, servers)?;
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
            members(options, servers)?;
            Ok(Outcome::said(Vec::new()))
        }
    }
}

fn is_off(member: &DomainMember) -> bool {
    member
        .fence
        .as_ref()
        .is_some_and(|fence| fence.proven.is_some())
}

/// The members as each server lists them.
fn members(options: &Options, servers: &mut Servers<'_>) -> Result<Vec<Vec<DomainMember>>, Failed> {
    let request = Request::MemberList(commands::MemberList {
        domain: options.domain.clone().unwrap_or_default(),
    });
    let answers = servers.ask_all(&request, options.login_timeout)?;
    let members = answers.into_iter().map(|answer| match answer {
        Answer::Members(members) => Ok(members),
        other => Err(told(&unexpected(&other)).into()),
    });
    members.collect()
}
