//! `ringfence server ...`. The groups `head` and `machine`, `pool join` and `pool leave` are its released names.

use std::time::{Duration, Instant};

use api::commands;
use api::failure::{Code, Failure, FailureKind};
use api::model::{Server, ServerStatus};
use clap::Subcommand;

use super::Context;
use super::head::{self, FenceByArgs, HeadCommand, InviteArgs, NameArgs, RemoveArgs, TakeOverArgs};
use super::machine::{self, AddressArgs, MachineCommand};
use super::pool::{self, JoinArgs, PoolCommand};
use super::server_table::{describe, list};

/// How long a list waits for the active server. Both daemons restart during a switch.
const HANDOVER: Duration = Duration::from_secs(30);
/// The pause before it asks again.
const PAUSE: Duration = Duration::from_millis(200);

/// The commands on servers.
#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// List the servers and the witness: which one is active, which would take over, and what the loss of each would stop
    List,
    /// Show one server, and anything that prevents it from taking over
    Show(NameArgs),
    /// Invite another server, or a witness, to a pool of local disks. Prints one line to run there
    Invite(InviteArgs),
    /// Join the pool of another server: with an invitation, or as a standby for a pool on shared disks
    Join(JoinArgs),
    /// Make another server the active one, and wait until it serves. Guests see a short pause and no error
    Switch(NameArgs),
    /// Prepare a server or the witness for a reboot or an upgrade. Exits with 0 only when it is safe to stop it
    #[command(after_help = "Example:
  ringfence server maintenance && reboot

The command waits until every guest can do without that computer, and lets another server take over. Its disks are not repaired \
while it is away. The maintenance ends when its daemon has started again.")]
    Maintenance(super::maintenance::MaintenanceArgs),
    /// Remove another server, or the witness, from the pool
    Remove(RemoveArgs),
    /// Stop sharing the pool with other servers
    Leave,
    /// Tell this server or witness the new address of another one. It works while no server is active
    Address(AddressArgs),
    /// Choose how a server is fenced from shared disks before another one takes over
    FenceBy(FenceByArgs),
    /// Make this server take over the pool when no method can prove that the other servers are off
    TakeOver(TakeOverArgs),
}

/// Carries a server command out.
pub fn run(context: &Context, command: ServerCommand) -> Result<(), Failure> {
    match command {
        ServerCommand::List => {
            context
                .output
                .show(&ask(context)?, |servers| match servers.is_empty() {
                    true => head::ALONE.to_owned(),
                    false => list(servers),
                })
        }
        ServerCommand::Show(NameArgs { name }) => {
            let server = ask(context)?.into_iter().find(|it| it.name == name);
            let server = server.ok_or_else(|| head::unknown(&name))?;
            context.output.show(&server, describe)
        }
        ServerCommand::Invite(args) => head::invite(context, args, |it| {
            advice::command!("server join --invitation {}", it)
        }),
        ServerCommand::Join(args) => pool::run(context, PoolCommand::Join(args)),
        ServerCommand::Switch(args) => head::run(context, HeadCommand::Switch(args)),
        ServerCommand::Maintenance(args) => super::maintenance::run(context, args),
        ServerCommand::Remove(args) => head::run(context, HeadCommand::Remove(args)),
        ServerCommand::Leave => pool::run(context, PoolCommand::Leave),
        ServerCommand::Address(args) => machine::run(context, &MachineCommand::Address(args)),
        ServerCommand::FenceBy(args) => head::run(context, HeadCommand::FenceBy(args)),
        ServerCommand::TakeOver(args) => head::run(context, HeadCommand::TakeOver(args)),
    }
}

fn ask(context: &Context) -> Result<Vec<Server>, Failure> {
    let statuses = context.ask(commands::HeadList {})?;
    let mut servers = with_local_disks(context, &statuses);
    let may_pass = |it: &Failure| it.kind == FailureKind::Unreachable || it.code == Code::TryAgain;
    if servers.as_ref().is_err_and(may_pass) && !context.output.json {
        eprintln!(
            "waiting up to {} s for the active server",
            HANDOVER.as_secs()
        );
    }
    let deadline = Instant::now() + HANDOVER;
    while servers.as_ref().is_err_and(may_pass) && Instant::now() < deadline {
        std::thread::sleep(PAUSE);
        let statuses = context.ask(commands::HeadList {});
        servers = statuses.and_then(|statuses| with_local_disks(context, &statuses));
    }
    servers
}

/// Adds what only the active server knows: the witness, the votes and the disks.
fn with_local_disks(context: &Context, servers: &[ServerStatus]) -> Result<Vec<Server>, Failure> {
    let computers = match context.ask(commands::MachineList {}) {
        // A standby on shared disks refuses the request, and a daemon from before local disks does not know it.
        Err(failure)
            if !head::has_local_disks(servers)
                && (failure.code == Code::Standby || failure.kind == FailureKind::Usage) =>
        {
            Vec::new()
        }
        computers => computers?,
    };
    Ok(Server::list(servers, &computers))
}
