//! `ringfence domain ...`.

pub mod member;
pub mod race;
mod text;

use api::names::owned_name;
use std::collections::BTreeMap;

use api::commands;
use api::failure::Failure;
use api::names::{host_port, object_name};
use api::protocol::{DomainCreate, QuorumLocation};
use api::time::parse_duration_ms;
use clap::{ArgGroup, Args, Subcommand};
use fencing::Prefer;
use member::MemberCommand;
use race::RaceArgs;
use serde_json::json;
use text::{describe, list};

use super::Context;

/// The commands on fence domains.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A fence domain is a set of volumes that are fenced together, and the guests (members) of the \
cluster that uses them. When the cluster splits, the members' votes decide which group continues. The other members lose \
access to all of the volumes at once. Only then are the winners notified.

First steps:
  ringfence domain create web --volumes data,logs --quorum-device disk1
  ringfence domain member add web vm1 --initiator iqn.2026-11.com.example:vm1
  ringfence domain member add web vm2 --initiator iqn.2026-11.com.example:vm2
  ringfence grant data domain:web rw
  ringfence grant logs domain:web rw
  ringfence domain show web"
)]
pub enum DomainCommand {
    /// Create a fence domain for a set of volumes, and its mailbox
    Create(CreateArgs),
    /// List the fence domains
    List,
    /// Show a domain's members, votes, fenced members and last verdict
    Show(NameArgs),
    /// Turn --fence-on-preempt on or off, while the guests keep running
    Set(SetArgs),
    /// Delete a domain and its mailbox. Its volumes and their data are kept
    Delete(NameArgs),
    /// Manage the guests of a domain
    #[command(subcommand)]
    Member(MemberCommand),
    /// Manage the volumes of a domain
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Change or remove a domain's quorum device, for example when it has failed or must leave the pool
    Quorum(QuorumArgs),
    /// Enter a race for the members of a split cluster that still see each other, and wait for the verdict
    Race(RaceArgs),
}

/// The commands on the volumes of a domain.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Add a volume to a domain. Fenced members lose access to it before the command returns
    Add(VolumeArgs),
    /// Remove a volume from a domain. A fence still covers it while it is granted to the domain
    Remove(VolumeArgs),
}

/// A domain by its name.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The domain's name
    #[arg(value_parser = owned_name)]
    pub name: String,
}

/// `domain set`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  ringfence domain set web --fence-on-preempt on")]
pub struct SetArgs {
    /// The domain's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// As for 'domain create'. With 'on', the volumes get --registrants initiator and --persist always
    #[arg(long, value_name = "on|off", required = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "on", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub fence_on_preempt: bool,
}

/// A volume of a domain.
#[derive(Debug, Args)]
pub struct VolumeArgs {
    /// The domain's name
    #[arg(value_parser = owned_name)]
    pub domain: String,
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub volume: String,
}

/// `domain quorum`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("place").args(["device", "server", "none"]).required(true)))]
#[command(after_help = "Examples:
  ringfence domain quorum web --device disk4   before you replace or remove the current device
  ringfence domain quorum web --none           more than half of the members must see each other

The command is refused while a member is fenced or a race is in progress. It is also refused for a domain with a quorum \
server, because other pools may rely on that quorum server.")]
pub struct QuorumArgs {
    /// The domain's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// Store the quorum's verdicts on this device of the pool
    #[arg(long, value_name = "DEVICE", value_parser = object_name)]
    pub device: Option<String>,
    /// Use another ringfence daemon as the quorum server
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub server: Option<String>,
    /// The domain's name on the quorum server [default: the domain's UUID]
    #[arg(long, value_name = "NAME", requires = "server", value_parser = object_name)]
    pub server_name: Option<String>,
    /// Remove the quorum device
    #[arg(long)]
    pub none: bool,
}

/// Which group of a race the quorum device votes for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PreferArg {
    /// The group with the most members
    Largest,
    /// The group with the most votes
    Weight,
    /// The group that holds the reservation on the most volumes
    Holder,
}

impl From<PreferArg> for Prefer {
    fn from(prefer: PreferArg) -> Self {
        match prefer {
            PreferArg::Largest => Prefer::Largest,
            PreferArg::Weight => Prefer::Weight,
            PreferArg::Holder => Prefer::Holder,
        }
    }
}

/// `domain create`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence domain create web --volumes data,logs
  ringfence domain create web --volumes data,logs --fence-on-preempt     for fence_scsi and fence_mpath
  ringfence domain create web --volumes data --quorum-device disk1       a single survivor can win
  ringfence domain create web --volumes data --quorum-device disk1 --quorum-votes 1     tie-breaker
  ringfence domain create web --volumes data --quorum-server arbiter.example:7654

The quorum device has its own votes. In a race, it gives all of them to one group and records that durably. By default it \
has the members' votes minus one, so a single survivor can win. With one vote, it only breaks ties. Without a quorum \
device, more than half of the members must see each other.

The mailbox, NAME-mailbox, is a small volume through which members enter a race without a network connection to this \
server. It is created and deleted with the domain.")]
pub struct CreateArgs {
    /// A name for the domain: letters, digits, '-', '_', '.'
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// The volumes that are fenced together
    #[arg(long, required = true, value_delimiter = ',', value_name = "VOLUME", value_parser = owned_name)]
    pub volumes: Vec<String>,
    /// For fence_scsi and fence_mpath: a member that another member preempts is fenced on all volumes, until it is unfenced. The
    /// volumes get --registrants initiator and --persist always. Not for Windows, or for guests that share an initiator
    #[arg(long)]
    pub fence_on_preempt: bool,
    /// Store the quorum's verdicts on this device of the pool
    #[arg(long, value_name = "DEVICE", value_parser = object_name, conflicts_with = "quorum_server")]
    pub quorum_device: Option<String>,
    /// Use another ringfence daemon as the quorum server
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    pub quorum_server: Option<String>,
    /// The domain's name on the quorum server. Daemons that serve the same cluster must use the same name [default: the domain's
    /// UUID]
    #[arg(long, value_name = "NAME", requires = "quorum_server", value_parser = object_name)]
    pub quorum_name: Option<String>,
    /// The quorum's votes [default: the members' votes minus one]
    #[arg(long, value_name = "VOTES", value_parser = votes)]
    pub quorum_votes: Option<u32>,
    /// Which group in a race gets the quorum's votes. In a tie, the group that claimed first gets them
    #[arg(long, value_name = "WHICH", default_value = "largest")]
    pub prefer: PreferArg,
    /// How long to collect claims in a race, up to 60s
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_duration_ms)]
    pub window: u64,
    /// The devices to store the mailbox on [default: chosen automatically]
    #[arg(long, value_delimiter = ',', value_name = "DEVICE", value_parser = object_name)]
    pub mailbox_on: Vec<String>,
}

/// Parses a number of votes.
fn votes(text: &str) -> Result<u32, String> {
    text.parse()
        .ok()
        .filter(|votes| *votes <= fencing::domain::MAX_VOTES)
        .ok_or_else(|| {
            format!(
                "votes are a number from 0 to {}",
                fencing::domain::MAX_VOTES
            )
        })
}

/// Carries a domain command out.
pub fn run(context: &Context, command: DomainCommand) -> Result<(), Failure> {
    match command {
        DomainCommand::Create(args) => create(context, args),
        DomainCommand::List => {
            let domains = context.ask(commands::DomainList {})?;
            context.output.show(&domains, |domains| list(domains))
        }
        DomainCommand::Show(NameArgs { name }) => {
            let domain = context.ask(commands::DomainShow { name })?;
            context.output.show(&domain, describe)
        }
        DomainCommand::Set(args) => {
            let domain = context.ask(commands::DomainSet {
                name: args.name,
                fence_on_preempt: args.fence_on_preempt,
            })?;
            context.output.show(&domain, describe)
        }
        DomainCommand::Delete(NameArgs { name }) => {
            context.ask(commands::DomainDelete { name: name.clone() })?;
            context.output.show(&json!({ "deleted": name }), |_| {
                format!("domain {name} deleted; its volumes are kept")
            })
        }
        DomainCommand::Member(command) => member::run(context, command),
        DomainCommand::Volume(VolumeCommand::Add(VolumeArgs { domain, volume })) => {
            let request = commands::DomainVolumeAdd {
                domain,
                volume: volume.clone(),
            };
            let domain = context.ask(request)?;
            context.output.show(&domain, |domain| {
                format!("volume {volume} is now in domain {}", domain.name)
            })
        }
        DomainCommand::Volume(VolumeCommand::Remove(VolumeArgs { domain, volume })) => {
            let request = commands::DomainVolumeRemove {
                domain,
                volume: volume.clone(),
            };
            let domain = context.ask(request)?;
            context.output.show(&domain, |domain| {
                format!("volume {volume} is no longer in domain {}", domain.name)
            })
        }
        DomainCommand::Quorum(args) => {
            let request = commands::DomainQuorum {
                domain: args.name,
                quorum: wish(args.device, args.server, args.server_name),
            };
            let domain = context.ask(request)?;
            context.output.show(&domain, describe)
        }
        DomainCommand::Race(args) => race::run(context, args),
    }
}

/// Where a quorum device is to be; of device and server there is one at most.
fn wish(
    device: Option<String>,
    server: Option<String>,
    name: Option<String>,
) -> Option<QuorumLocation> {
    match device {
        Some(device) => Some(QuorumLocation::Device(device)),
        None => server.map(|address| QuorumLocation::Server { address, name }),
    }
}

fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let quorum = wish(args.quorum_device, args.quorum_server, args.quorum_name);
    if quorum.is_none() && args.quorum_votes.is_some() {
        return Err(Failure::usage("--quorum-votes requires a quorum device")
            .advise("name one with --quorum-device or --quorum-server"));
    }
    let request = DomainCreate {
        name: args.name,
        volumes: args.volumes,
        quorum,
        quorum_votes: args.quorum_votes,
        prefer: args.prefer.into(),
        window_ms: Some(args.window),
        fence_on_preempt: args.fence_on_preempt,
        mailbox_on: args.mailbox_on,
        members: BTreeMap::new(),
        mailbox: None,
    };
    let domain = context.ask(request)?;
    context.output.show(&domain, |domain| {
        format!(
            "domain {} created, mailbox {} is LUN {}; add members with: {}",
            domain.name,
            domain.mailbox.volume,
            domain.mailbox.lun,
            advice::command!("domain member add {} MEMBER --initiator NAME", domain.name)
        )
    })
}
