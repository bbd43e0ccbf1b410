//! `ringfence domain member ...`.

use api::commands;
use api::failure::Failure;
use api::names::owned_name;
use api::names::{iscsi_names, object_name};
use api::protocol::MemberAdd;
use clap::{Args, Subcommand};
use fencing::Method;

use super::{NameArgs, text, votes};
use crate::Context;

/// The commands on members.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Add a guest to a domain
    Add(AddArgs),
    /// Remove a member from a domain
    Remove(RemoveArgs),
    /// List the members of a domain
    List(NameArgs),
}

/// `domain member add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence domain member add web vm1 --initiator iqn.2026-11.com.example:vm1
  ringfence domain member add web vm2 --initiator iqn.2026-11.com.example:vm2 \\
      --votes 2 --method fabric
  ringfence domain member add web vm3 --initiator iqn.2026-11.com.example:vm3 \\
      --method 'stonith:qmp?socket=/run/vm3.qmp&action=reset',reservation

A fence always starts by removing the member's registrations and its access to the domain's volumes. Then the methods are \
tried in order until one is proven to have worked:
  reservation       The default. Does nothing more. Proven when the removal is durable and the
                    member's I/O has ended.
  fabric            Also ends the member's sessions, and refuses its logins until it is unfenced.
  reserve-release   Makes the other of two members the exclusive owner of every volume
                    (SCSI-2 RESERVE).
  stonith:AGENT     Runs a fence agent (stonith:fence_ipmilan?ip=...&username=...) or stonith:qmp.
                    Proven when the agent confirms.

A member votes in races only while it has a key on at least one of the volumes.")]
pub struct AddArgs {
    /// The domain's name
    #[arg(value_parser = owned_name)]
    pub domain: String,
    /// A name for the member. 'ringfence node' in the guest uses the same name
    #[arg(value_parser = object_name)]
    pub member: String,
    /// An iSCSI name or host NQN of the guest. Repeat the option for more names. Write a comma in a name as two commas
    #[arg(long = "initiator", required = true, value_name = "NAME", value_parser = iscsi_names)]
    pub initiators: Vec<Vec<String>>,
    /// The member's number of votes
    #[arg(long, default_value_t = 1, value_parser = votes)]
    pub votes: u32,
    /// The fencing methods, in the order in which they are tried [default: reservation]
    #[arg(long = "method", value_name = "METHOD", value_delimiter = ',')]
    pub methods: Vec<Method>,
}

/// `domain member remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The domain's name
    #[arg(value_parser = owned_name)]
    pub domain: String,
    /// The member's name
    #[arg(value_parser = object_name)]
    pub member: String,
}

/// Carries a member command out.
pub fn run(context: &Context, command: MemberCommand) -> Result<(), Failure> {
    match command {
        MemberCommand::Add(args) => {
            let member = args.member.clone();
            let request = MemberAdd {
                domain: args.domain,
                member: args.member,
                initiators: args.initiators.concat(),
                votes: args.votes,
                methods: args.methods,
            };
            let domain = context.ask(request)?;
            context.output.show(&domain, |domain| {
                format!(
                    "{member} is now a member of {}, which has {}",
                    domain.name,
                    match domain.members.len() {
                        1 => "1 member".to_owned(),
                        many => format!("{many} members"),
                    }
                )
            })
        }
        MemberCommand::Remove(RemoveArgs { domain, member }) => {
            let request = commands::MemberRemove {
                domain,
                member: member.clone(),
            };
            let domain = context.ask(request)?;
            context.output.show(&domain, |domain| {
                format!("{member} is no longer a member of {}", domain.name)
            })
        }
        MemberCommand::List(NameArgs { name }) => {
            let request = commands::MemberList { domain: name };
            let members = context.ask(request)?;
            context
                .output
                .show(&members, |members| text::members(members))
        }
    }
}
