//! `ringfence machine ...`.

use api::commands;
use api::failure::Failure;
use api::model::{Machine, Reachability};
use clap::Subcommand;

use super::Context;
use super::output::{names, table};

/// The commands on machines.
#[derive(Debug, Subcommand)]
pub enum MachineCommand {
    /// List the servers and the witness: their votes, their links, and whether every volume would survive the loss of each
    List,
}

/// Carries a machine command out.
pub fn run(context: &Context, command: &MachineCommand) -> Result<(), Failure> {
    let MachineCommand::List = command;
    let machines = context.ask(commands::MachineList {})?;
    context.output.show(&machines, |machines| match machines.is_empty() {
        true => "the pool has no other machine with local disks; to add one, run 'ringfence head invite'".to_owned(),
        false => list(machines),
    })
}

/// The machines as a table.
pub fn list(machines: &[Machine]) -> String {
    let rows = machines.iter().map(|machine| {
        let links = machine.links.iter().map(|link| match link.state {
            Reachability::Unreachable => format!("{} (down)", link.address),
            _ => link.address.to_string(),
        });
        vec![
            machine.name.clone(),
            machine.role.to_string(),
            if machine.serving {
                "serving".to_owned()
            } else {
                machine.state.to_string()
            },
            if machine.votes { "yes" } else { "no" }.to_owned(),
            names(&machine.devices),
            names(&links.collect::<Vec<_>>()),
            machine
                .at_risk
                .clone()
                .unwrap_or_else(|| "all volumes continue".to_owned()),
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
    if machines.iter().any(|machine| !machine.encrypted) {
        text += "\n\nThe data on the links is not encrypted.";
    }
    text
}
