//! `ringfence site ...`.

use api::commands;
use api::failure::Failure;
use api::model::Sites;
use api::names::object_name;
use api::size::parse_size_not_zero;
use api::time::parse_whole_seconds;
use clap::{ArgGroup, Args, Subcommand};
use pool_model::HumanSize;

use crate::Context;
use crate::output::{names, table, warn};

/// The commands on other sites.
#[derive(Debug, Subcommand)]
pub enum SiteCommand {
    /// Create an invitation, with which another pool can pair with this one
    #[command(
        after_help = "Run this at the site that receives the replicas, and open its TCP port 3265 to the other site. The \
invitation works once. A site that uses it can create and feed its own replicas here, and nothing else."
    )]
    Invite {
        /// The name for the other site. A site with this name is replaced [default: the host name of its server]
        #[arg(value_parser = object_name)]
        name: Option<String>,
        /// How long the invitation is valid, at most 1d
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_whole_seconds)]
        valid: u64,
        /// The settings of this site.
        #[command(flatten)]
        own: OwnArgs,
    },
    /// Pair this pool with the site that has created an invitation
    Add {
        /// The name for that site. A site with this name is replaced
        #[arg(value_parser = object_name)]
        name: String,
        /// What 'ringfence site invite' has printed there
        #[arg(long, value_name = "TEXT")]
        invitation: String,
        /// The addresses of that site [default: those in the invitation]
        #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',')]
        address: Vec<String>,
        /// The settings of this site.
        #[command(flatten)]
        own: OwnArgs,
    },
    /// List the other sites
    List,
    /// Change the addresses or the quota of a site
    #[command(group(ArgGroup::new("settings").required(true).multiple(true)))]
    Set {
        /// The site
        #[arg(value_parser = object_name)]
        name: String,
        /// Its addresses, which are tried in this order
        #[arg(
            long,
            group = "settings",
            value_name = "HOST[:PORT],...",
            value_delimiter = ','
        )]
        address: Vec<String>,
        /// The most space that its replicas may take here, or 'none'
        #[arg(long, group = "settings", value_name = "SIZE", value_parser = quota)]
        quota: Option<u64>,
    },
    /// Change where this pool listens for other sites
    Listen {
        /// An address of this server, or 'none'
        #[arg(value_name = "ADDRESS[:PORT]")]
        listen: String,
    },
    /// Remove a site, so that it can no longer connect
    Remove {
        /// The site
        #[arg(value_parser = object_name)]
        name: String,
        /// Also if replica groups use it. They stay, with their recovery points
        #[arg(long)]
        force: bool,
    },
}

/// What a site decides for itself when it pairs.
#[derive(Debug, Args)]
pub struct OwnArgs {
    /// Where this pool listens for other sites, or 'none' [default: as before, or 0.0.0.0:3265]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    listen: Option<String>,
    /// How the other site reaches this one [default: the pool's addresses, or else those of this server]
    #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',')]
    advertise: Vec<String>,
    /// The most space that the other site's replicas may take here [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    quota: Option<u64>,
}

/// Reads a size. Zero stands for `none`.
fn quota(text: &str) -> Result<u64, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        Ok(0)
    } else {
        parse_size_not_zero(text)
    }
}

/// Carries a command out.
pub fn run(context: &Context, command: SiteCommand) -> Result<(), Failure> {
    let sites = match command {
        SiteCommand::Invite {
            name,
            valid,
            own:
                OwnArgs {
                    listen,
                    advertise,
                    quota,
                },
        } => {
            let invitation = context.ask(commands::SiteInvite {
                name,
                listen,
                advertise,
                quota_bytes: quota,
                valid_seconds: Some(valid),
            })?;
            if !context.output.json {
                eprintln!(
                    "Run this at the other site, with your name for this site. It has to reach {}.",
                    invitation.addresses.join(" or ")
                );
            }
            return context.output.show(&invitation, |it| {
                advice::command!("site add NAME --invitation {}", it.invitation).to_string()
            });
        }
        SiteCommand::Add {
            name,
            invitation,
            address,
            own:
                OwnArgs {
                    listen,
                    advertise,
                    quota,
                },
        } => context.ask(commands::SiteAdd {
            name,
            invitation,
            addresses: address,
            listen,
            advertise,
            quota_bytes: quota,
        })?,
        SiteCommand::List => context.ask(commands::SiteList {})?,
        SiteCommand::Set {
            name,
            address,
            quota,
        } => context.ask(commands::SiteSet {
            name,
            addresses: address,
            quota_bytes: quota,
        })?,
        SiteCommand::Listen { listen } => context.ask(commands::SiteListen { listen })?,
        SiteCommand::Remove { name, force } => context.ask(commands::SiteRemove { name, force })?,
    };
    sites.failure.as_deref().into_iter().for_each(warn);
    context.output.show(&sites, list)
}

fn list(all: &Sites) -> String {
    let port = all.listen.map_or_else(
        || "this pool does not listen for other sites".to_owned(),
        |it| format!("this pool listens for other sites on {it}"),
    );
    if all.sites.is_empty() {
        return format!(
            "no sites; run 'ringfence site invite' at the site that is to receive replicas\n{port}"
        );
    }
    let rows = all.sites.iter().map(|it| {
        let quota = it
            .quota_bytes
            .map_or_else(|| "-".to_owned(), |bytes| HumanSize(bytes).to_string());
        vec![
            it.name.clone(),
            names(&it.addresses),
            HumanSize(it.used_bytes).to_string(),
            quota,
            names(&it.groups),
        ]
    });
    format!(
        "{}\n{port}",
        table(
            &["SITE", "ADDRESSES", "USED HERE", "QUOTA", "GROUPS"],
            &[2, 3],
            rows
        )
    )
}
