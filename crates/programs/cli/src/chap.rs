//! `ringfence chap ...`.

use std::path::PathBuf;

use api::commands;
use api::credentials::{ChapAccount, ChapUser};
use api::failure::Failure;
use api::names::iscsi_name;
use clap::{Args, Subcommand};
use host::chap_file as chap;
use serde_json::json;

use super::Context;
use super::output::table;

/// The commands on CHAP accounts.
#[derive(Debug, Subcommand)]
pub enum ChapCommand {
    /// Add a CHAP account to the pool. Once an account exists, every login requires CHAP
    Add(AddArgs),
    /// Add all accounts from a file to the pool. The file has the format of 'serve --chap-file'
    Import(ImportArgs),
    /// List the CHAP accounts, without their secrets
    List,
    /// Remove a CHAP account from the pool. Its sessions stay logged in
    Remove(RemoveArgs),
}

/// `chap add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence chap add vm1 --secret-file /root/vm1.secret --initiator iqn.2026-11.com.example:vm1
  ringfence chap add vm1 --secret-file /root/new.secret --replace
  ringfence chap add nqn.2026-11.com.example:vm2 --secret-file /root/vm2.key

The account is stored in the pool, so it works on every server. A secret file has one line of 12 to 255 characters, and must \
be readable only by its owner. The file is not needed afterwards. The secret of an NVMe host is what \
'nvme gen-dhchap-key' prints.")]
pub struct AddArgs {
    /// The name that the initiator logs in with, or the NQN of an NVMe host
    pub user: String,
    /// The file with its secret
    #[arg(long, value_name = "FILE")]
    pub secret_file: PathBuf,
    /// Let only this iSCSI initiator use the account. For an NVMe host, give its NQN as the user instead
    #[arg(long, value_name = "NAME", value_parser = iscsi_name)]
    pub initiator: Option<String>,
    /// For mutual CHAP: the name of the target
    #[arg(long, value_name = "USER", requires = "mutual_secret_file")]
    pub mutual_user: Option<String>,
    /// For mutual CHAP: the file with the secret of the target. It requires --mutual-user, except for an NVMe host
    #[arg(long, value_name = "FILE")]
    pub mutual_secret_file: Option<PathBuf>,
    /// Replace the account if it exists
    #[arg(long)]
    pub replace: bool,
}

/// `chap import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The file to import
    pub file: PathBuf,
    /// Replace existing accounts
    #[arg(long)]
    pub replace: bool,
}

/// `chap remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The name that the initiator logs in with
    pub user: String,
    /// Remove the account even if it is the last one, which turns CHAP off
    #[arg(long)]
    pub force: bool,
}

/// Carries a CHAP command out.
pub fn run(context: &Context, command: ChapCommand) -> Result<(), Failure> {
    let users = match command {
        ChapCommand::Add(args) => {
            let mutual_user = args
                .mutual_user
                .or_else(|| api::names::is_nqn(&args.user).then(|| "subsystem".to_owned()));
            if mutual_user.is_none() && args.mutual_secret_file.is_some() {
                return Err(Failure::usage(
                    "--mutual-secret-file requires --mutual-user",
                ));
            }
            let mutual_secret = args.mutual_secret_file.as_deref().map(chap::load_secret);
            let account = ChapAccount {
                user: args.user,
                secrets: vec![chap::load_secret(&args.secret_file)?],
                initiator: args.initiator,
                mutual: mutual_user.zip(mutual_secret.transpose()?),
                added: None,
            };
            context.ask(commands::ChapAdd {
                accounts: vec![account],
                replace: args.replace,
            })?
        }
        ChapCommand::Import(ImportArgs { file, replace }) => context.ask(commands::ChapAdd {
            accounts: chap::accounts(&chap::load(&file)?),
            replace,
        })?,
        ChapCommand::List => context.ask(commands::ChapList {})?,
        ChapCommand::Remove(RemoveArgs { user, force }) => {
            let removed = json!({ "removed": user });
            let text =
                format!("CHAP account {user} removed; 'ringfence session drop' ends its sessions");
            context.ask(commands::ChapRemove { user, force })?;
            return context.output.show(&removed, |_| text);
        }
    };
    context.output.show(&users, |users| list(users))
}

fn list(users: &[ChapUser]) -> String {
    if users.is_empty() {
        return "no CHAP accounts: initiators log in without CHAP; to a tenant, only from its networks".to_owned();
    }
    let rows = users.iter().map(|user| {
        vec![
            user.user.clone(),
            user.initiator
                .as_deref()
                .unwrap_or(if api::names::is_nqn(&user.user) {
                    "that NVMe host"
                } else {
                    "any"
                })
                .to_owned(),
            user.mutual_user.as_deref().unwrap_or("-").to_owned(),
            user.source.to_string(),
        ]
    });
    table(&["USER", "INITIATOR", "MUTUAL", "SOURCE"], &[], rows)
        + "\nevery login needs CHAP, except from the networks that are exempt, if there are any"
}
