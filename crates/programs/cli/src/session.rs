//! `ringfence session ...`.

use api::commands;
use api::failure::Failure;
use api::model::Session;
use clap::{Args, Subcommand};
use serde_json::json;

use super::Context;
use super::output::table;

/// The commands on sessions.
#[derive(Debug, Subcommand)]
pub enum SessionCommand {
    /// List the logged-in initiators with their addresses and portals
    List,
    /// End a session. The initiator can log in again; 'ringfence grant VOLUME INITIATOR none' blocks its access to the data
    Drop(DropArgs),
}

/// `session drop`.
#[derive(Debug, Args)]
pub struct DropArgs {
    /// The session's ID as 'session list' shows it
    #[arg(value_parser = id)]
    pub id: u64,
}

fn id(text: &str) -> Result<u64, String> {
    text.parse()
        .map_err(|_| "a session ID is a number: see 'ringfence session list'".to_owned())
}

/// Carries a session command out.
pub fn run(context: &Context, command: SessionCommand) -> Result<(), Failure> {
    match command {
        SessionCommand::List => {
            let mut sessions = context.ask(commands::SessionList {})?;
            // A tenant's guest may use the same name as one of the provider.
            let own = sessions.iter_mut().filter(|it| it.tenant.is_none());
            crate::alias::add_to(context, own.map(|it| &mut it.initiator));
            context.output.show(&sessions, |sessions| list(sessions))
        }
        SessionCommand::Drop(DropArgs { id }) => {
            context.ask(commands::SessionDrop { id })?;
            context.output.show(&json!({ "dropped": id }), |_| {
                format!("session {id} dropped")
            })
        }
    }
}

fn list(sessions: &[Session]) -> String {
    if sessions.is_empty() {
        return "no initiator is logged in".to_owned();
    }
    let rows = sessions.iter().map(|session| {
        vec![
            session.id.to_string(),
            match &session.tenant {
                None => session.initiator.clone(),
                Some(tenant) => format!("{} (tenant {tenant})", session.initiator),
            },
            session
                .host_id
                .clone()
                .unwrap_or_else(|| session.isid.clone()),
            session.target_port.to_string(),
            match &session.via {
                None => session.address.clone(),
                Some(server) => format!("{} through {server}", session.address),
            },
            session.auth.to_string(),
            session.kind.to_string(),
            format!("{:.0}", session.since),
            match (&session.member, session.fenced) {
                (None, _) => "-".to_owned(),
                (Some(member), false) => member.clone(),
                (Some(member), true) => format!("{member} FENCED"),
            },
        ]
    });
    table(
        &[
            "ID",
            "INITIATOR",
            if sessions.iter().any(|session| session.host_id.is_some()) {
                "ISID OR HOST ID"
            } else {
                "ISID"
            },
            "PORT",
            "FROM",
            "AUTH",
            "KIND",
            "SINCE",
            "MEMBER",
        ],
        &[0, 3],
        rows,
    )
}
