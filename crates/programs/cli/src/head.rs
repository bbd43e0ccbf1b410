//! The commands of `ringfence server` that were released as `ringfence head ...`, which still works and prints the same tables.

use std::time::{Duration, Instant};

use api::commands;
use api::failure::{Failure, FailureKind};
use api::fence_method::method;
use api::model::{ComputerRole, ServerStatus};
use clap::{Args, Subcommand};
use fencing::Method;

use super::Context;
use super::confirm::{confirm, show_first};
use super::output::{fields, table};

/// What a list says if it is empty.
pub(crate) const ALONE: &str = "no other server shares the pool; to add one, run 'ringfence server invite' here, or on shared \
    disks 'ringfence server join PATH...' there";

/// The fence method of a pool of local disks, as JSON names it.
pub(crate) const BY_LOCAL_DISKS: &str = "machines";

/// How long `server switch` waits for the new server, and how often it asks.
const SWITCH_PATIENCE: Duration = Duration::from_secs(90);
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// The commands of the hidden group `head`.
#[derive(Debug, Subcommand)]
pub enum HeadCommand {
    /// Like 'server list', without the witness and the local disks
    List,
    /// Like 'server show', without the local disks
    Show(NameArgs),
    /// The same as 'server switch'
    Switch(NameArgs),
    /// The same as 'server invite'
    Invite(InviteArgs),
    /// The same as 'server remove'
    Remove(RemoveArgs),
    /// The same as 'server fence-by'
    FenceBy(FenceByArgs),
    /// The same as 'server take-over'
    TakeOver(TakeOverArgs),
}

/// `server invite`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence server invite               a second server, with its own disks
  ringfence server invite --witness     a small third computer that only votes
  ringfence server invite --replace a   the server a was reinstalled, and still has its disks

The invitation works once. Keep it secret: a server that joins has full control of the pool and of the disks of the other \
servers. The servers and the witness reach each other at TCP port 3264, or at the addresses of 'serve --link'.

When the first one joins, all volumes get durable writes, and this daemon restarts. Guests see a short pause. See \
docs/operators/two-servers.md.")]
pub struct InviteArgs {
    /// Invite a witness, which only votes: it holds the configuration and keys, no data, and never serves
    #[arg(long)]
    pub witness: bool,
    /// How long the invitation is valid, at most 1d
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = seconds)]
    pub valid: u64,
    /// Do not encrypt the data between the servers. Only for the first invitation, and only on a network that you trust
    #[arg(long)]
    pub no_encryption: bool,
    /// The new server takes the place of this server, which was reinstalled. The data on its disks is kept
    #[arg(long, value_name = "NAME", conflicts_with_all = ["witness", "no_encryption"])]
    pub replace: Option<String>,
}

fn seconds(text: &str) -> Result<u64, String> {
    api::time::parse_seconds(text).ok_or_else(|| "write a time such as 10m, 1h or 1d".to_owned())
}

/// `server remove`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence server remove storage2
  ringfence server remove storage2 --dead     it cannot be fenced, and you checked that it is off

Run this on the active server. On shared disks, the other server is fenced first, by its methods ('ringfence server \
fence-by'). Its key and the secret that it knew are revoked. If it is still running, run 'ringfence server leave' on it instead.

In a pool of local disks, the server or witness may be running or gone, and needs no fence. Its copies, its devices and its vote are \
removed. The command is refused if a volume has no complete copy elsewhere.")]
pub struct RemoveArgs {
    /// The server's name
    pub name: String,
    /// Do not fence the server, because you know that it is off and will stay off
    #[arg(long)]
    pub dead: bool,
}

/// `server fence-by`.
#[derive(Debug, Args)]
pub struct FenceByArgs {
    /// The server's name
    pub name: String,
    /// The methods, tried in this order until one succeeds: reservation or ceph (the disks block the server), or
    /// stonith:AGENT?KEY=VALUE&... (the server is powered off)
    #[arg(value_name = "METHOD", required = true, value_delimiter = ',', value_parser = method)]
    pub methods: Vec<Method>,
}

/// `server take-over`.
#[derive(Debug, Args)]
pub struct TakeOverArgs {
    /// A server that you have checked is powered off (repeat the option for several)
    #[arg(long, value_name = "NAME", required = true)]
    pub dead: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

/// A server by its name.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The server's name
    pub name: String,
}

/// Carries a server command out.
pub fn run(context: &Context, command: HeadCommand) -> Result<(), Failure> {
    match command {
        HeadCommand::List => {
            let servers = context.ask(commands::HeadList {})?;
            context
                .output
                .show(&servers, |servers| match servers.is_empty() {
                    true => ALONE.to_owned(),
                    false => list(servers),
                })
        }
        HeadCommand::Show(NameArgs { name }) => {
            let servers = context.ask(commands::HeadList {})?;
            let server = servers.into_iter().find(|server| server.name == name);
            let server = server.ok_or_else(|| unknown(&name))?;
            context.output.show(&server, describe)
        }
        HeadCommand::Switch(NameArgs { name }) => {
            let request = commands::HeadSwitch {
                server: name.clone(),
            };
            let servers = context
                .ask(request)
                .map_err(|failure| explain_witness(context, &name, failure))?;
            for server in servers.iter().filter(|it| it.name == name) {
                for device in &server.unusable_devices {
                    crate::output::warn(&format!(
                        "{name} cannot use device {device}, and takes over without it"
                    ));
                }
            }
            wait_until_serving(context, &name)?;
            context
                .output
                .show(&servers, |_| format!("{name} serves the pool"))
        }
        // Scripts may expect the released line.
        HeadCommand::Invite(args) => invite(context, args, |it| {
            advice::command!("pool join --invitation {}", it)
        }),
        HeadCommand::Remove(RemoveArgs { name, dead }) => {
            let server = name.clone();
            let servers = context.ask(commands::HeadRemove { server, dead })?;
            context.output.show(&servers, |servers| match has_local_disks(servers) {
                true => format!(
                    "{name} was removed; if it still runs, run 'ringfence server leave' there"
                ),
                false => format!(
                    "{name} was removed; also revoke its access to the disks on the storage system"
                ),
            })
        }
        HeadCommand::FenceBy(FenceByArgs { name, methods }) => {
            let request = commands::HeadFenceBy {
                server: name.clone(),
                methods,
            };
            let servers = context.ask(request)?;
            context.output.show(&servers, |servers| {
                let server = servers.iter().find(|server| server.name == name);
                let methods = server.map_or_else(String::new, |server| server.methods.join(", "));
                format!("{name} is fenced by {methods} from now on")
            })
        }
        HeadCommand::TakeOver(TakeOverArgs { dead, yes }) => {
            let names = dead.join(", ");
            show_first(
                context,
                &format!(
                    "If {names} is still running, two servers will write to the same disks and destroy the pool. A server that does \
                     not respond may only be disconnected, or may hang and later resume. Make sure that it is powered off, and that \
                     it stays off until 'ringfence server list' shows that this server is active."
                ),
            );
            if !yes {
                confirm("the name of each server that is off", &names)?;
            }
            let servers = context.ask(commands::HeadTakeOver { dead })?;
            context.output.show(&servers, |_| {
                "this server will take over the pool as soon as no device shows a heartbeat; 'ringfence server list' shows when it is active"
                    .to_owned()
            })
        }
    }
}

/// Waits until the server `name` serves the pool. The server that has accepted the switch restarts, so it cannot report that.
fn wait_until_serving(context: &Context, name: &str) -> Result<(), Failure> {
    let (begun, mut has_left, mut other_since) = (Instant::now(), false, None);
    let found = loop {
        let listed = context.ask(commands::HeadList {});
        let serving = listed.map(|all| all.into_iter().find(|it| it.serving));
        // The former server is listed until it has closed the pool.
        has_left |= matches!(serving, Ok(None));
        let is_served = has_left && matches!(serving, Ok(Some(_)));
        other_since = is_served.then(|| other_since.unwrap_or_else(Instant::now));
        let found = match serving {
            Ok(Some(server)) if server.name == name => return Ok(()),
            Ok(Some(server)) => format!("{} serves it", server.name),
            Ok(None) => "no server is active".to_owned(),
            Err(failure) if begun.elapsed() >= host::restart_mark::PATIENCE => {
                let unknown = format!(
                    "the switch has begun, but its result is unknown: {}",
                    failure.message
                );
                return Err(Failure::new(FailureKind::Unreachable, unknown).advise(format!(
                    "run 'ringfence server list' on {name}; a daemon cannot restart while one of its disks hangs"
                )));
            }
            Err(failure) => failure.message,
        };
        // A standby lists the former server for as long as its last answer is valid.
        let has_other =
            other_since.is_some_and(|it: Instant| it.elapsed() > 2 * api::peer_line::VALID);
        if has_other || begun.elapsed() > SWITCH_PATIENCE {
            break found;
        }
        std::thread::sleep(ASK_AGAIN);
    };
    Err(
        Failure::failed(format!("{name} has not taken the pool over: {found}"))
            .advise("'ringfence server list' shows what keeps it from serving"),
    )
}

/// Creates an invitation, and prints it as an argument of the command `join`.
pub(crate) fn invite(
    context: &Context,
    args: InviteArgs,
    join: fn(&str) -> advice::Command,
) -> Result<(), Failure> {
    let invitation = context.ask(commands::HeadInvite {
        witness: args.witness,
        valid_seconds: args.valid,
        unencrypted: args.no_encryption,
        replaces: args.replace,
    })?;
    if !context.output.json {
        let valid = api::time::seconds_text(args.valid);
        eprintln!(
            "Run this line on the new {} within {valid}. It works once; keep it secret.",
            invitation.role
        );
    }
    context
        .output
        .show(&invitation, |it| join(&it.invitation).to_string())
}

/// Replaces the failure for an unknown server if `name` is the witness, which `server list` shows too.
fn explain_witness(context: &Context, name: &str, failure: Failure) -> Failure {
    let is_witness = failure.kind == FailureKind::NotFound
        && context.ask(commands::MachineList {}).is_ok_and(|all| {
            all.iter()
                .any(|it| it.name == name && it.role == ComputerRole::Witness)
        });
    match is_witness {
        true => Failure::not_found(format!(
            "{name} is a witness, which only votes and never serves"
        ))
        .advise("name a standby; 'ringfence server list' shows them"),
        false => failure,
    }
}

pub(crate) fn unknown(name: &str) -> Failure {
    Failure::not_found(format!("there is no server named {name}"))
        .advise("'ringfence server list' lists the servers")
}

/// Whether these servers have a pool of local disks. Such a pool has a fence method of its own.
pub(crate) fn has_local_disks(servers: &[ServerStatus]) -> bool {
    let mut methods = servers.iter().flat_map(|server| &server.methods);
    methods.any(|method| method == BY_LOCAL_DISKS)
}

/// Says which of the active server's features the server `name` lacks, if any.
pub(crate) fn withheld(name: &str, offered: &[String], known: &[String]) -> Option<String> {
    let missing = offered.iter().filter(|feature| !known.contains(feature));
    let missing = Vec::from_iter(missing.map(String::as_str)).join(", ");
    (!missing.is_empty()).then(|| format!("Withheld until {name} is upgraded: {missing}"))
}

pub(crate) fn seen(seen_ms: Option<u64>, is_active: bool) -> String {
    match seen_ms {
        None => "-".to_owned(),
        Some(_) if is_active => "now".to_owned(),
        Some(ms) => format!("{} s ago", ms / 1000),
    }
}

fn takes_over(server: &ServerStatus) -> String {
    match (server.serving, server.automatic) {
        (true, _) => "serves".to_owned(),
        (false, true) if server.problems.is_empty() => "automatically".to_owned(),
        (false, true) => format!("automatically, but {}", server.problems.join("; ")),
        (false, false) if server.problems.is_empty() => "no".to_owned(),
        (false, false) => format!("no: {}", server.problems.join("; ")),
    }
}

/// The servers as a table.
fn list(servers: &[ServerStatus]) -> String {
    let rows = servers.iter().map(|server| {
        vec![
            server.name.clone(),
            server.state.to_string(),
            seen(server.seen_ms, server.serving),
            takes_over(server),
        ]
    });
    let mut text = table(&["HEAD", "STATE", "SEEN", "TAKES OVER"], &[], rows);
    let serving = servers.iter().find(|server| server.serving);
    let offered = serving.map_or(&[][..], |it| &it.features);
    for server in servers {
        if let Some(withheld) = withheld(&server.name, offered, &server.features) {
            text += &format!("\n\n{withheld}");
        }
    }
    text
}

pub(crate) fn fenced_by(methods: &[String], tried_ms: Option<u64>) -> String {
    let methods = methods.join(", ");
    match tried_ms {
        Some(ms) => format!("{methods}, tried {} s ago", ms / 1000),
        None => methods,
    }
}

fn describe(server: &ServerStatus) -> String {
    let problems = match server.problems.is_empty() {
        true => "none".to_owned(),
        false => server.problems.join("; "),
    };
    let features = match server.features.is_empty() {
        true => "none".to_owned(),
        false => server.features.join(", "),
    };
    fields(&[
        ("Head", server.name.clone()),
        ("State", server.state.to_string()),
        ("Seen", seen(server.seen_ms, server.serving)),
        ("Takes over", takes_over(server)),
        ("Fenced by", fenced_by(&server.methods, server.tried_ms)),
        ("Features", features),
        ("Problems", problems),
    ])
}
