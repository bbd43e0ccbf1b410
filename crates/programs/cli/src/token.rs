//! `ringfence token ...`.

use api::commands;
use api::failure::Failure;
use api::model::{Token, TokenRole};
use api::names::token_name;
use clap::{Args, Subcommand};
use serde_json::json;

use super::Context;
use super::output::table;

/// The commands on tokens.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token for a person or program. It is shown only once
    Add(AddArgs),
    /// List the tokens by name
    List,
    /// Remove a token from all servers
    Remove(RemoveArgs),
}

/// `token add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence token add alice --role operate
  ringfence token add grafana --role read
  ringfence token add proxmox --role volumes --expires 365d

Use the token under 'Sign in' in the web UI, in a program's 'Authorization: Bearer TOKEN' header, or in RINGFENCE_TOKEN \
for 'ringfence --host'. Only a hash of the token is stored. The hash is in the pool, so the token works on every server.")]
pub struct AddArgs {
    /// Name of the token's owner, such as an email address. The event log records actions under this name
    #[arg(value_parser = token_name)]
    pub name: String,
    /// The token's role
    #[arg(long)]
    pub role: TokenRole,
    /// Make the token stop working after this time, like 12h or 90d [default: never]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    pub expires: Option<u64>,
}

fn lifetime(text: &str) -> Result<u64, String> {
    let seconds = api::time::parse_seconds(text.trim()).filter(|seconds| *seconds > 0);
    seconds.ok_or_else(|| "a time is a number with the unit s, m, h, d or w, like 90d".to_owned())
}

/// `token remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Name of the token's owner
    #[arg(value_parser = token_name)]
    pub name: String,
}

/// Carries a token command out.
pub fn run(context: &Context, command: TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::Add(AddArgs {
            name,
            role,
            expires,
        }) => {
            let request = commands::TokenAdd {
                name,
                role,
                lifetime_s: expires,
            };
            let added = context.ask(request)?;
            context
                .output
                .show(&added, |added| added.token.clone().unwrap_or_default())
        }
        TokenCommand::List => {
            let tokens = context.ask(commands::TokenList {})?;
            context.output.show(&tokens, |tokens| list(tokens))
        }
        TokenCommand::Remove(RemoveArgs { name }) => {
            context.ask(commands::TokenRemove { name: name.clone() })?;
            context.output.show(&json!({ "removed": name }), |_| {
                format!("token {name} removed")
            })
        }
    }
}

fn list(tokens: &[Token]) -> String {
    if tokens.is_empty() {
        return "no tokens; create one with: ringfence token add NAME --role read".to_owned();
    }
    let rows = tokens.iter().map(|token| {
        vec![
            token.name.clone(),
            token.role.to_string(),
            format!("{:.0}", token.added),
            match token.expires {
                Some(end) if end <= jiff::Timestamp::now() => "expired".to_owned(),
                Some(end) => format!("{end:.0}"),
                None => "never".to_owned(),
            },
        ]
    });
    table(&["TOKEN", "ROLE", "SINCE", "EXPIRES"], &[], rows)
}
