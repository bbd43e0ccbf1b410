//! `ringfence client`.

use api::commands::ClientAdd;
use api::failure::Failure;
use api::model::ClientKind;
use api::names::{object_name, owned_name};
use clap::{Args, Subcommand};

use crate::Context;

/// `client`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  ringfence client proxmox san
  ringfence client kubernetes
  ringfence client pacemaker node1 --domain shared

Each command prints shell commands, which you run on the client. They contain a secret that is not shown again. \
Run 'ringfence pool https on' first.")]
pub enum ClientCommand {
    /// Create a token, and print the commands that add the pool to Proxmox VE
    Proxmox {
        /// The name of the storage in Proxmox, and of the token
        #[arg(default_value = "ringfence", value_parser = object_name)]
        name: String,
        /// Where it connects to.
        #[command(flatten)]
        to: Addresses,
    },
    /// Create a token, and print the commands that install the CSI driver
    Kubernetes {
        /// The name of the token
        #[arg(default_value = "kubernetes", value_parser = object_name)]
        name: String,
        /// Where it connects to.
        #[command(flatten)]
        to: Addresses,
    },
    /// Issue a node's certificate, and print the commands that set up fence_ringfence
    Pacemaker {
        /// The node's name as a member of the fence domain
        #[arg(value_name = "MEMBER", value_parser = object_name)]
        name: String,
        /// The only fence domain in which the certificate can fence
        #[arg(long, value_parser = owned_name)]
        domain: String,
        /// Where it connects to.
        #[command(flatten)]
        to: Addresses,
    },
}

/// The option that all kinds have.
#[derive(Debug, Args)]
pub struct Addresses {
    /// The address or host name that the client connects to. Repeat it for each server [default: the pool address]
    #[arg(long = "address", value_name = "NAME|IP", value_delimiter = ',')]
    pub addresses: Vec<String>,
}

/// Carries it out.
pub fn run(context: &Context, command: ClientCommand) -> Result<(), Failure> {
    let (kind, name, domain, to) = match command {
        ClientCommand::Proxmox { name, to } => (ClientKind::Proxmox, name, None, to),
        ClientCommand::Kubernetes { name, to } => (ClientKind::Kubernetes, name, None, to),
        ClientCommand::Pacemaker { name, domain, to } => {
            (ClientKind::Pacemaker, name, Some(domain), to)
        }
    };
    let setup = context.ask(ClientAdd {
        kind,
        name,
        domain,
        addresses: to.addresses,
    })?;
    context.output.show(&setup, |it| match &it.afterwards {
        Some(line) => format!(
            "{}\n# When all nodes have their certificates, run this on one of them:\n#   {line}",
            it.commands
        ),
        None => it.commands.trim_end().to_owned(),
    })
}
