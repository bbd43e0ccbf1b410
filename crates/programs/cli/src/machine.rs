//! `ringfence server address`, and the hidden group `ringfence machine`, which still works and prints the same table.

use std::net::SocketAddr;

use api::commands;
use api::defaults::DEFAULT_LINK_PORT;
use api::failure::Failure;
use api::model::{Computer, Link, Reachability};
use clap::{Args, Subcommand};
use serde_json::json;

use super::Context;
use super::output::{names, table};

/// The note below a list if the links are not encrypted.
pub(crate) const UNENCRYPTED: &str = "The data on the links is not encrypted.";

/// The commands of the hidden group `machine`.
#[derive(Debug, Subcommand)]
pub enum MachineCommand {
    /// Like 'server list', without the state of failover
    List,
    /// The same as 'server address'
    Address(AddressArgs),
}

/// `server address`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence server address b 10.0.2.2

A server or witness that changes its address tells the others itself. This command is needed when two have changed at once. \
Run it on a server, for each one that it does not reach. The others then learn all new addresses. The command is refused \
unless NAME answers at one of the addresses.")]
pub struct AddressArgs {
    /// The name of the other server, or of the witness
    pub name: String,
    /// Its new address: ADDR or ADDR:PORT
    #[arg(required = true, value_name = "ADDRESS", value_parser = link)]
    pub links: Vec<SocketAddr>,
}

fn link(text: &str) -> Result<SocketAddr, String> {
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    let with_port = bare
        .parse()
        .map(|ip| SocketAddr::new(ip, DEFAULT_LINK_PORT));
    with_port.or_else(|_| text.parse()).map_err(|_| {
        "write an IP address with an optional port: 10.0.0.5, 10.0.0.5:3264, [fd00::5]:3264"
            .to_owned()
    })
}

/// Carries out a command of the group `machine`.
pub fn run(context: &Context, command: &MachineCommand) -> Result<(), Failure> {
    if let MachineCommand::Address(AddressArgs { name, links }) = command {
        context.ask(commands::MachineAddress {
            computer: name.clone(),
            links: links.clone(),
        })?;
        return context.output.show(&json!({ "machine": name, "links": links }), |_| {
            format!("{name} answers there; now run 'ringfence health' on each server, and name there any address that it asks for")
        });
    }
    let computers = context.ask(commands::MachineList {})?;
    context.output.show(&computers, |computers| match computers.is_empty() {
        true => "the pool has no other server with local disks; to add one, run 'ringfence server invite'".to_owned(),
        false => list(computers),
    })
}

pub(crate) fn links(links: &[Link]) -> String {
    let links = links.iter().map(|link| match link.state {
        Reachability::Unreachable => format!("{} (down)", link.address),
        _ if link.loses_packets && link.in_use => {
            format!("{} (in use, loses packets)", link.address)
        }
        _ if link.loses_packets => format!("{} (loses packets)", link.address),
        _ if link.in_use && links.len() > 1 => format!("{} (in use)", link.address),
        _ => link.address.to_string(),
    });
    names(&links.collect::<Vec<_>>())
}

pub(crate) fn if_it_fails(at_risk: Option<&str>, is_unreachable: bool) -> String {
    let otherwise = match is_unreachable {
        true => "it is away already",
        false => "all volumes continue",
    };
    at_risk.unwrap_or(otherwise).to_owned()
}

fn list(computers: &[Computer]) -> String {
    let rows = computers.iter().map(|computer| {
        vec![
            computer.name.clone(),
            computer.role.to_string(),
            if computer.serving {
                "serving".to_owned()
            } else {
                computer.state.to_string()
            },
            if computer.votes { "yes" } else { "no" }.to_owned(),
            names(&computer.devices),
            links(&computer.links),
            if_it_fails(computer.at_risk.as_deref(), computer.reason.is_some()),
        ]
    });
    let mut text = table(
        &[
            "MACHINE",
            "ROLE",
            "STATE",
            "VOTES",
            "DEVICES",
            "LINKS",
            "IF IT FAILS",
        ],
        &[],
        rows,
    );
    if computers.iter().any(|computer| !computer.encrypted) {
        text += &format!("\n\n{UNENCRYPTED}");
    }
    text
}
