//! `ringfence pool address ...`.

use std::net::IpAddr;

use api::commands;
use api::defaults::DEFAULT_PORT;
use api::failure::Failure;
use api::model::PoolAddress;
use clap::{Args, Subcommand};

use crate::Context;
use crate::output::table;

/// The commands on addresses.
#[derive(Debug, Subcommand)]
pub enum AddressCommand {
    /// Add an address at which initiators reach the pool, whichever server is active
    Add(AddArgs),
    /// List the addresses of the pool
    List,
    /// Remove an address from the pool
    Remove(RemoveArgs),
}

/// `pool address add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence pool address add 10.0.1.100
  ringfence pool address add 10.0.1.100 --nvme                  for NVMe hosts too
  ringfence pool address add 10.0.2.100/24 --interface eth1     a second path for multipath

The daemon holds the address while it serves the pool, and releases it otherwise. Do not put the address in any server's own \
network configuration. An address that was a portal ('serve --portal') keeps its target port, and therefore its \
registrations.")]
pub struct AddArgs {
    /// The address. Add /PREFIX if no interface of this server is in its network
    #[arg(value_name = "ADDRESS[/PREFIX]", value_parser = network)]
    pub address: (IpAddr, Option<u8>),
    /// The interface for the address, which must be the same on every server [default: the interface in the address's network]
    #[arg(long, value_name = "INTERFACE")]
    pub interface: Option<String>,
    /// The TCP port that initiators connect to
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_PORT)]
    pub tcp_port: u16,
    /// The relative target port identifier, which must be unique among the addresses [default: an unused one]
    #[arg(long, value_name = "NUMBER")]
    pub target_port: Option<u16>,
    /// Also serve NVMe/TCP at the address, on port 4420 or with --nvme=PORT. This also works for an address that the pool has
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "4420")]
    pub nvme: Option<u16>,
    /// Add the address even if another host responds for it, as a router with proxy ARP does
    #[arg(long)]
    pub force: bool,
}

/// `pool address remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The address
    pub address: IpAddr,
}

fn network(text: &str) -> Result<(IpAddr, Option<u8>), String> {
    let wrong = || {
        "expected an IP address with an optional prefix length: 10.0.1.100, 10.0.1.100/24, fd00::5/64".to_owned()
    };
    let (address, prefix) = match text.split_once('/') {
        None => (text, None),
        Some((address, prefix)) => (address, Some(prefix.parse::<u8>().map_err(|_| wrong())?)),
    };
    let address: IpAddr = address.parse().map_err(|_| wrong())?;
    let most = if address.is_ipv4() { 32 } else { 128 };
    match prefix {
        Some(prefix) if prefix == 0 || prefix > most => Err(wrong()),
        prefix => Ok((address, prefix)),
    }
}

/// Carries an address command out.
pub fn run(context: &Context, command: AddressCommand) -> Result<(), Failure> {
    let wants_nvme = matches!(&command, AddressCommand::Add(args) if args.nvme.is_some());
    let addresses = match command {
        AddressCommand::Add(args) => context.ask(commands::PoolAddressAdd {
            address: args.address.0,
            prefix: args.address.1,
            interface: args.interface,
            tcp_port: args.tcp_port,
            target_port: args.target_port,
            nvme_port: args.nvme,
            force: args.force,
        })?,
        AddressCommand::List => context.ask(commands::PoolAddressList {})?,
        AddressCommand::Remove(RemoveArgs { address }) => {
            let removed = context.ask(commands::PoolAddressRemove { address })?;
            let text = |_: &_| format!("{address} is no longer an address of the pool");
            return context.output.show(&removed, text);
        }
    };
    if wants_nvme && addresses.iter().any(|address| address.nvme.is_none()) {
        return Err(Failure::refused(
            "the address was added without NVMe, which the active server does not support",
        )
        .advise("upgrade all servers, and run the command again"));
    }
    context.output.show(&addresses, |addresses| list(addresses))
}

fn list(addresses: &[PoolAddress]) -> String {
    if addresses.is_empty() {
        return "the pool has no address of its own; add one with: ringfence pool address add ADDRESS"
            .to_owned();
    }
    let has_nvme = addresses.iter().any(|address| address.nvme.is_some());
    let rows = addresses.iter().map(|address| {
        let nvme = address
            .nvme_portal()
            .map_or_else(|| "-".to_owned(), |portal| portal.to_string());
        let mut row = vec![
            address.target_port.to_string(),
            address.portal().to_string(),
            address.prefix.to_string(),
            address.interface.clone().unwrap_or_else(|| "-".to_owned()),
        ];
        row.extend(has_nvme.then_some(nvme));
        row
    });
    let mut head = vec!["TARGET PORT", "ADDRESS", "PREFIX", "INTERFACE"];
    head.extend(has_nvme.then_some("NVME"));
    table(&head, &[0, 2], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_as_people_write_them() {
        let table = [
            ("10.0.1.100", Some(("10.0.1.100", None))),
            ("10.0.1.100/24", Some(("10.0.1.100", Some(24)))),
            ("fd00::5/64", Some(("fd00::5", Some(64)))),
            ("10.0.1.100/33", None),
            ("10.0.1.100/0", None),
            ("10.0.1", None),
            ("storage1", None),
        ];
        for (text, want) in table {
            let want = want.map(|(address, prefix)| (address.parse().unwrap(), prefix));
            assert_eq!(network(text).ok(), want, "{text}");
        }
    }
}
