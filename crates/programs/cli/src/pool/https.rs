//! `ringfence pool https`.

use api::commands;
use api::failure::Failure;
use api::model::Https;
use clap::{Args, Subcommand};

use crate::Context;
use crate::output::{fields, names, table};

/// The commands on HTTPS and the agent port.
#[derive(Debug, Subcommand)]
pub enum HttpsCommand {
    /// Open both ports on all servers, or change their options
    On(OnArgs),
    /// Close both ports on all servers. The CA stays
    Off,
    /// Show where the servers listen
    Show,
    /// Print the certificate of the pool's CA, for a browser or for --ca-file
    Ca,
}

/// `pool https on`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence pool https on
  ringfence pool https on --network 10.0.1.0/24 --name storage.example.com
  ringfence pool https on --new-ca                after a server was stolen

The pool creates its own CA. Each server makes a certificate for its addresses and those of the pool, and renews it. No daemon \
is restarted. An option that you leave out keeps its value.

Every HTTPS request needs a token, and every fence agent a certificate. 'ringfence client' creates them.")]
pub struct OnArgs {
    /// Listen only at addresses in this network and at the pool addresses, repeatable. 'any' means all addresses [default: any]
    #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',')]
    pub networks: Vec<String>,
    /// A further host name or address for the certificates, repeatable. It replaces the earlier names, and 'none' removes them
    #[arg(long = "name", value_name = "NAME", value_delimiter = ',')]
    pub names: Vec<String>,
    /// The port of the web UI and the API [default: 3263]
    #[arg(long)]
    pub port: Option<u16>,
    /// The port for fence agents [default: 3262]
    #[arg(long, value_name = "PORT")]
    pub agent_port: Option<u16>,
    /// Replace the CA. All clients stop working until they have the new one, and fence agents a new certificate
    #[arg(long)]
    pub new_ca: bool,
}

/// `None` if the option was left out, and nothing if it has only the word `nothing`.
fn listed(values: Vec<String>, nothing: &str) -> Option<Vec<String>> {
    match &*values {
        [] => None,
        [only] if only.eq_ignore_ascii_case(nothing) => Some(Vec::new()),
        _ => Some(values.iter().map(|it| it.trim().to_owned()).collect()),
    }
}

pub(super) fn run(context: &Context, command: HttpsCommand) -> Result<(), Failure> {
    let https = match command {
        HttpsCommand::On(args) => context.ask(commands::PoolHttpsOn {
            port: args.port,
            agent_port: args.agent_port,
            names: listed(args.names, "none"),
            networks: listed(args.networks, "any"),
            new_ca: args.new_ca,
        })?,
        HttpsCommand::Off => context.ask(commands::PoolHttpsOff {})?,
        HttpsCommand::Show => context.ask(commands::PoolHttpsShow {})?,
        HttpsCommand::Ca => {
            let https = context.ask(commands::PoolHttpsShow {})?;
            let ca = https.ca.as_deref().ok_or_else(|| {
                Failure::not_found("the pool has no CA of its own")
                    .advise("'ringfence pool https on' creates one")
            })?;
            return context.output.show(&https, |_| ca.trim_end().to_owned());
        }
    };
    context.output.show(&https, describe)
}

fn describe(https: &Https) -> String {
    if !https.on {
        return "HTTPS and the agent port with the pool's own CA are off; 'ringfence pool https on' opens them".to_owned();
    }
    let options = &https.options;
    let networks = match options.networks.is_empty() {
        true => "any".to_owned(),
        false => names(&options.networks),
    };
    let settings = fields(&[
        ("HTTPS", format!("port {}", options.port)),
        (
            "Fence agents",
            format!("port {} of the active server", options.agent_port),
        ),
        ("Networks", networks),
        ("Further names", names(&options.names)),
    ]);
    let rows = https.servers.iter().map(|it| {
        let addresses = Vec::from_iter(it.addresses.iter().map(ToString::to_string));
        let state = match it.problems.is_empty() {
            true => "ready".to_owned(),
            false => format!("NOT READY: {}", it.problems.join("; ")),
        };
        vec![it.server.clone(), names(&addresses), state]
    });
    format!(
        "{settings}\n\n{}\n\n'ringfence client' sets up Proxmox, Kubernetes or Pacemaker. 'ringfence pool https ca' prints the CA.",
        table(&["SERVER", "ADDRESSES", "STATE"], &[], rows)
    )
}
