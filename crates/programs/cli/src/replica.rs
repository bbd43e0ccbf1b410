//! `ringfence replica ...`.

pub(crate) mod text;

use api::commands;
use api::failure::Failure;
use api::model::{ReplicaGroup, ReplicaRole};
use api::names::{Grantee, host_port, object_name, owned_name};
use api::protocol::QuorumLocation;
use clap::builder::BoolishValueParser;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use crate::Context;
use crate::confirm::{confirm, is_somebody_there, show_first};
use crate::limits::rate;

/// The commands on replica groups.
#[derive(Debug, Subcommand)]
pub enum ReplicaCommand {
    /// Begin to replicate volumes or a fence domain to another site
    #[command(after_help = "Examples:
  ringfence replica create domain:web --to b --every 5m --rate 50M
  ringfence replica create data,logs --to b --name sql

Each recovery point has all volumes as of one instant. Guests never wait for the other site.")]
    Create(CreateArgs),
    /// List the groups, with their roles and the age of their last points
    List,
    /// Show a group with its recovery points
    Show(GroupArgs),
    /// Change a group at this site
    Set(SetArgs),
    /// Take a recovery point now, and wait until the other site has it
    Sync {
        /// The group
        #[arg(value_parser = object_name)]
        name: String,
        /// Read all data at both sites, and send again whatever differs in the replicas
        #[arg(long)]
        compare: bool,
    },
    /// Clone a recovery point for a drill, while replication continues
    Test(TestArgs),
    /// Move a group to the other site, without losing a write or a key
    #[command(
        after_help = "Stop the cluster and log its guests out first. Then run this at the site that serves the group. \
Afterwards the other site serves it, and replicates it to this one."
    )]
    Switch {
        /// The group
        #[arg(value_parser = object_name)]
        name: String,
        /// Serve the group here again, after a switch that has not finished
        #[arg(long)]
        cancel: bool,
        /// Only send a recovery point, and check both sites and the way back. The guests may still run
        #[arg(long, conflicts_with = "cancel")]
        dry_run: bool,
    },
    /// Serve a group here, because the other site is lost
    #[command(after_help = "Example:
  ringfence replica promote web --force --members vm1,vm2

Make sure that the guests at the other site are off. Writes since the last recovery point are missing. All members of the fence \
domain start fenced, except those that you name, because this site cannot know who was fenced since that point.")]
    Promote(PromoteArgs),
    /// Make this site the replica of a site that was promoted. Its own data stays in a snapshot
    Rejoin(GroupArgs),
    /// Remove a group from this site. The volumes and the replicas stay
    Remove {
        /// The group
        #[arg(value_parser = object_name)]
        name: String,
        /// Also during a conflict, or during a switch, which leaves the volumes closed
        #[arg(long)]
        force: bool,
    },
    /// Use a volume as the first copy of another site's volume with the same name, so that only differences are sent
    #[command(
        after_help = "The volume is closed to guests, and the other site overwrites it. Take a snapshot first if you may need its data."
    )]
    Adopt {
        /// The volume
        #[arg(value_parser = owned_name)]
        volume: String,
        /// The other site
        #[arg(long, value_name = "SITE", value_parser = object_name)]
        from: String,
    },
    /// Make a replica that is in no group an ordinary volume, without grants
    Release {
        /// The volume
        #[arg(value_parser = owned_name)]
        volume: String,
    },
}

/// A group by its name.
#[derive(Debug, Args)]
pub struct GroupArgs {
    /// The group
    #[arg(value_parser = object_name)]
    name: String,
}

/// How a site sends.
#[derive(Debug, Args)]
pub struct SendingArgs {
    /// The time between two recovery points, at least 1m [default for a new group: 5m]
    #[arg(long, value_name = "TIME")]
    every: Option<String>,
    /// The most bytes per second that are sent, like 50M, or 'none'
    #[arg(long, value_name = "RATE", value_parser = rate)]
    rate: Option<u64>,
    /// Compress the data on the way [default for a new group: on]
    #[arg(long, value_name = "on|off", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    compress: Option<bool>,
}

/// `replica create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The volumes, or domain:NAME for a fence domain with its volumes
    #[arg(required = true, value_name = "VOLUME,...", value_delimiter = ',')]
    subject: Vec<String>,
    /// The other site
    #[arg(long, value_name = "SITE", value_parser = object_name)]
    to: String,
    /// The name of the group at both sites [default: that of the domain or of the first volume]
    #[arg(long, value_parser = object_name)]
    name: Option<String>,
    /// The settings.
    #[command(flatten)]
    sending: SendingArgs,
    /// Make the replicas thin, even if the volumes are thick
    #[arg(long)]
    thin: bool,
}

/// `replica set`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("settings").required(true).multiple(true)
    .args(["every", "rate", "compress", "thin", "pause", "keep", "drop_points", "copies", "quorum_device", "quorum_server", "no_quorum", "add", "remove"])))]
#[command(group(ArgGroup::new("quorum").args(["quorum_device", "quorum_server", "no_quorum"])))]
pub struct SetArgs {
    /// The group
    #[arg(value_parser = object_name)]
    name: String,
    /// The settings.
    #[command(flatten)]
    sending: SendingArgs,
    /// Make new replicas thin. The receiving site may then delete a thick replica, which is sent again
    #[arg(long, value_name = "on|off", num_args = 0..=1, default_missing_value = "on", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    thin: Option<bool>,
    /// Stop the transfer and the scheduled points, also after a restart. 'replica sync' still sends
    #[arg(long, value_name = "on|off", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    pause: Option<bool>,
    /// How long this site keeps the points that it receives, or 'none' [default for a new group: 24h]
    #[arg(long, value_name = "TIME")]
    keep: Option<String>,
    /// Delete all recovery points here, to make room for the next. Until that is complete, this site has NO usable copy
    #[arg(long)]
    drop_points: bool,
    /// Add a copy to each volume that has fewer than this at this site
    #[arg(long, alias = "mirrors", value_name = "N")]
    copies: Option<usize>,
    /// The quorum device that the fence domain gets when this site takes over
    #[arg(long, value_name = "DEVICE", value_parser = object_name)]
    quorum_device: Option<String>,
    /// The quorum server that it gets instead
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port)]
    quorum_server: Option<String>,
    /// It gets neither
    #[arg(long)]
    no_quorum: bool,
    /// Volumes that join the group with the next point
    #[arg(long, value_name = "VOLUME,...", value_delimiter = ',', value_parser = owned_name)]
    add: Vec<String>,
    /// Volumes that leave the group with the next point. Their replicas stay
    #[arg(long, value_name = "VOLUME,...", value_delimiter = ',', value_parser = owned_name)]
    remove: Vec<String>,
}

/// `replica test`.
#[derive(Debug, Args)]
#[command(
    after_help = "Each volume gets a clone VOLUME-test, with a new identity and without keys."
)]
pub struct TestArgs {
    /// The group
    #[arg(value_parser = object_name)]
    name: String,
    /// The recovery point [default: the last one]
    #[arg(long, value_name = "POINT")]
    at: Option<String>,
    /// The initiators that may read and write the clones
    #[arg(long, value_name = "INITIATOR,...", value_delimiter = ',')]
    grant: Vec<String>,
    /// Delete the clones
    #[arg(long, conflicts_with_all = ["at", "grant"])]
    end: bool,
    /// With --end: also if guests use the clones, or if those have snapshots
    #[arg(long, requires = "end")]
    force: bool,
}

/// `replica promote`.
#[derive(Debug, Args)]
pub struct PromoteArgs {
    /// The group
    #[arg(value_parser = object_name)]
    name: String,
    /// The other site may still serve the group, and may have newer writes
    #[arg(long)]
    force: bool,
    /// The recovery point to serve. Newer points are kept [default: the last one]
    #[arg(long, value_name = "POINT", requires = "force")]
    at: Option<String>,
    /// The members that are not fenced. Without a fence domain, the initiators that keep their grants
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        requires = "force"
    )]
    members: Vec<String>,
    /// Remove all registrations. Without this, their owners have to register again, which fence_scsi cannot do
    #[arg(long, requires = "force")]
    clear_keys: bool,
    /// Leave out the volumes that this site has lost, and serve the others
    #[arg(long, requires = "force")]
    without_lost: bool,
    /// Show what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(long)]
    yes: bool,
}

/// Carries a command out.
pub fn run(context: &Context, command: ReplicaCommand) -> Result<(), Failure> {
    let output = context.output;
    let group = match command {
        ReplicaCommand::Create(args) => context.ask(new_group(args)?)?,
        ReplicaCommand::List => {
            return output.show(&context.ask(commands::ReplicaList {})?, |all| {
                text::list(all)
            });
        }
        ReplicaCommand::Show(GroupArgs { name }) => {
            return output.show(
                &context.ask(commands::ReplicaShow { name })?,
                text::with_points,
            );
        }
        ReplicaCommand::Set(args) => context.ask(commands::ReplicaSet {
            name: args.name,
            every: args.sending.every,
            rate_bytes_per_second: args.sending.rate,
            compress: args.sending.compress,
            thin: args.thin,
            pause: args.pause,
            keep: args.keep,
            drop_points: args.drop_points,
            mirrors: args.copies,
            quorum: args
                .quorum_device
                .map(QuorumLocation::Device)
                .or(args.quorum_server.map(|address| QuorumLocation::Server {
                    address,
                    name: None,
                })),
            no_quorum: args.no_quorum,
            add: args.add,
            remove: args.remove,
        })?,
        ReplicaCommand::Sync { name, compare } => {
            return show_after_progress(context, commands::ReplicaSync { name, compare });
        }
        ReplicaCommand::Test(TestArgs {
            name,
            end: true,
            force,
            ..
        }) => {
            let before = context.ask(commands::ReplicaShow { name: name.clone() })?;
            let after = context.ask(commands::ReplicaTestEnd { name, force })?;
            return output.show(&after, |it| text::drill_ended(&before, it));
        }
        ReplicaCommand::Test(TestArgs {
            name, at, grant, ..
        }) => context.ask(commands::ReplicaTest {
            name,
            at,
            initiators: grant,
        })?,
        ReplicaCommand::Switch {
            name,
            cancel: false,
            dry_run,
        } => {
            let group = context.ask_with_progress(
                context.connect()?,
                commands::ReplicaSwitch { name, dry_run },
            )?;
            return output.line(&group, || match dry_run {
                true => text::before_switch(&group),
                false => text::describe(&group),
            });
        }
        ReplicaCommand::Switch {
            name, cancel: true, ..
        } => {
            check_leaving(context, &name)?;
            context
                .ask(commands::ReplicaPromote {
                    name,
                    force: false,
                    at: None,
                    members: Vec::new(),
                    clear_keys: false,
                    without_lost: false,
                    dry_run: false,
                })?
                .group
        }
        ReplicaCommand::Promote(args) => return promote(context, args),
        ReplicaCommand::Rejoin(GroupArgs { name }) => {
            return output.show(
                &context.ask(commands::ReplicaRejoin { name })?,
                text::rejoined,
            );
        }
        ReplicaCommand::Remove { name, force } => return remove(context, name, force),
        ReplicaCommand::Adopt { volume, from } => {
            let adopted = context.ask(commands::ReplicaAdopt {
                volume,
                site: from.clone(),
            })?;
            return output.show(&adopted, |it| {
                format!(
                    "volume {} is closed, and waits for 'ringfence replica create' at site {from}",
                    it.name
                )
            });
        }
        ReplicaCommand::Release { volume } => {
            let released = context.ask(commands::ReplicaRelease { volume })?;
            return output.show(&released, |it| format!("volume {} is served, and has no grants; it has the identity of the other site's volume", it.name));
        }
    };
    output.show(&group, text::describe)
}

/// Refuses to cancel what is no switch, or has gone too far.
fn check_leaving(context: &Context, name: &str) -> Result<(), Failure> {
    let group = context.ask(commands::ReplicaShow {
        name: name.to_owned(),
    })?;
    let advice = match group.role {
        ReplicaRole::Leaving => return Ok(()),
        ReplicaRole::Primary => "this site still serves it".to_owned(),
        ReplicaRole::HandingOver => format!(
            "site {} may be serving it already. If that site is lost, run '{}'",
            group.site,
            advice::command!("replica promote {} --force", name)
        ),
        _ => format!(
            "'{}' shows this site's role",
            advice::command!("replica show {}", name)
        ),
    };
    Err(Failure::refused(format!(
        "group {name} has no switch that can be cancelled here"
    ))
    .advise(advice))
}

fn show_after_progress(
    context: &Context,
    command: impl api::protocol::Command<Reply = ReplicaGroup>,
) -> Result<(), Failure> {
    let group = context.ask_with_progress(context.connect()?, command)?;
    // One line of JSON, because it follows the lines of progress.
    context.output.line(&group, || text::describe(&group))
}

fn new_group(args: CreateArgs) -> Result<commands::ReplicaCreate, Failure> {
    let (mut volumes, mut domains) = (Vec::new(), Vec::new());
    for word in args
        .subject
        .iter()
        .map(|it| it.trim())
        .filter(|it| !it.is_empty())
    {
        match Grantee::parse(word).domain() {
            Some(domain) => domains.push(owned_name(domain).map_err(Failure::usage)?),
            None => volumes.push(owned_name(word).map_err(Failure::usage)?),
        }
    }
    if domains.len() > 1 {
        return Err(Failure::usage("a replica group has one fence domain")
            .advise("create a group for each"));
    }
    let SendingArgs {
        every,
        rate,
        compress,
    } = args.sending;
    Ok(commands::ReplicaCreate {
        name: args.name,
        volumes,
        domain: domains.pop(),
        site: args.to,
        every,
        rate_bytes_per_second: rate,
        compress,
        thin: args.thin,
    })
}

fn promote(context: &Context, args: PromoteArgs) -> Result<(), Failure> {
    let PromoteArgs {
        name,
        force,
        at,
        members,
        clear_keys,
        without_lost,
        dry_run,
        yes,
    } = args;
    if force && !yes && !dry_run && is_somebody_there() {
        show_first(
            context,
            &text::before_promotion(
                &context.ask(commands::ReplicaShow { name: name.clone() })?,
                at.as_deref(),
            ),
        );
        confirm("the name of the group", &name)?;
    }
    context.output.show(
        &context.ask(commands::ReplicaPromote {
            name,
            force,
            at,
            members,
            clear_keys,
            without_lost,
            dry_run,
        })?,
        |it| text::promoted(it, dry_run),
    )
}

fn remove(context: &Context, name: String, force: bool) -> Result<(), Failure> {
    let before = context.ask(commands::ReplicaShow { name: name.clone() })?;
    context.ask(commands::ReplicaRemove {
        name: name.clone(),
        force,
    })?;
    context.output.show(&json!({ "removed": name }), |_| match before.role {
        ReplicaRole::Primary => format!("replica group {name} removed; site {} keeps its replicas until you remove the group there too", before.site),
        _ => format!("replica group {name} removed; its replicas stay closed and keep their recovery points; delete them, or run 'ringfence replica release VOLUME'"),
    })
}
