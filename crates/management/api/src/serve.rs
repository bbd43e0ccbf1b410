//! The options of `ringfence serve`.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
pub use ipnet::IpNet;

use crate::advertised::Advertised;
use crate::defaults::{DEFAULT_API_PORT, DEFAULT_HTTP_PORT, DEFAULT_LINK_PORT, DEFAULT_PORT};
use crate::names::{iscsi_name, object_name};
use crate::size::parse_rate;
use crate::web_address::WebAddress;

/// `serve`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:
  ringfence serve                                                  127.0.0.1:3260, for a trial
  ringfence serve --portal 10.0.1.5 --portal 10.0.2.5:3260         two paths for multipath
  ringfence serve --portal 10.0.1.5 --nvme 10.0.1.5                the same volumes over NVMe/TCP too
  ringfence serve --portal '[::1]:3260' --chap-file /etc/ringfence/chap
  ringfence serve --portal 0.0.0.0 --advertise 203.0.113.5:13260   behind a mapped port
  ringfence serve --state /tmp/rf --portal 127.0.0.1:0             pick a free port and print it

Each portal is a separate target port, and registrations belong to a target port. The pool remembers the target port of each \
address, so you can add, remove and reorder portals. A new address in the place of an old one takes over its target port.

Each option can also be set by a variable, as in /etc/ringfence/ringfence.env: RINGFENCE_CHAP_FILE for --chap-file, and so on. \
Separate several addresses with spaces. An option on the command line overrides its variable.

The daemon prints its portals and 'ready', notifies systemd (Type=notify), and logs to stderr (set RUST_LOG=debug for more \
detail). On SIGTERM or SIGINT it stops cleanly: it asks sessions to log out, then drains and flushes I/O. On SIGHUP it \
reloads the CHAP file and the certificates without ending sessions.

Each line of the CHAP file is 'user secret [mutual-user mutual-secret] [initiator=NAME]'. Secrets must have at least 12 \
characters. Other users must not be able to read the file (chmod 600). See docs/operators/access.md.")]
// Its comments are the help text.
#[allow(rustdoc::broken_intra_doc_links, rustdoc::bare_urls)]
pub struct ServeArgs {
    /// Address to listen on, repeatable: ADDR, ADDR:PORT or [V6]:PORT [default: 127.0.0.1:3260]
    #[arg(long = "portal", value_name = "ADDR:PORT", value_parser = portal)]
    pub portals: Vec<SocketAddr>,
    /// Also serve NVMe/TCP at this address, repeatable: ADDR or ADDR:PORT [default port: 4420]. Discovery is at the same address
    #[arg(long, value_name = "ADDR:PORT", value_parser = nvme)]
    pub nvme: Vec<SocketAddr>,
    /// Refuse an NVMe host whose keep-alive time is longer. It must be below the I/O timeout of the hosts (30 s in Linux)
    #[arg(long, value_name = "SECONDS", default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..=3600))]
    #[arg(env = "RINGFENCE_NVME_KEEP_ALIVE_MAX", hide_env_values = true)]
    pub nvme_keep_alive_max: u32,
    /// Address that discovery reports for a portal behind NAT or a mapped port, repeatable. Without PORTAL= it is for the first
    /// portal
    #[arg(long, value_name = "[PORTAL=]HOST:PORT")]
    pub advertise: Vec<Advertised>,
    /// iSCSI name of the target [default: the name that the pool was served under before, or iqn.2026-11.dev.ringfence:HOSTNAME
    /// for a new pool]
    #[arg(long, value_name = "IQN", value_parser = iscsi_name, env = "RINGFENCE_TARGET_NAME", hide_env_values = true)]
    pub target_name: Option<String>,
    /// Name of this server in its pool [default: its host name]
    #[arg(long = "server", alias = "head", value_name = "NAME", value_parser = object_name)]
    pub server: Option<String>,
    /// Address at which the other servers and the witness reach this one: ADDR or ADDR:PORT. Repeat it for a second link,
    /// which is used when the first fails [default: port 3264 of all addresses, once an invitation exists]
    #[arg(long = "link", value_name = "ADDR:PORT", value_parser = link)]
    pub links: Vec<SocketAddr>,
    /// Require CHAP, with the secrets in this file
    #[arg(long, value_name = "FILE")]
    pub chap_file: Option<PathBuf>,
    /// Let iSCSI initiators at this address or network log in without CHAP, repeatable: 10.0.1.11 or 10.0.1.0/28. An initiator
    /// name that an account is bound to still needs CHAP
    #[arg(long, value_name = "NETWORK", value_parser = network, value_delimiter = ',')]
    pub no_chap_from: Vec<IpNet>,
    /// Also listen for fence agents and other servers at this address, over mutual TLS: ADDR or ADDR:PORT [default port: 3262]
    #[arg(long, value_name = "ADDR:PORT", value_parser = api, requires = "tls_cert")]
    pub api: Option<SocketAddr>,
    /// Also serve the web UI and the HTTP API at this address, repeatable: ADDR or ADDR:PORT [default port: 3263]. 127.0.0.1 and
    /// [::1] are reachable only from this computer. Any other address requires a certificate (--tls-cert)
    #[arg(long, value_name = "ADDR:PORT", value_parser = http)]
    pub http: Vec<SocketAddr>,
    /// The URL at which a reverse proxy shows the web UI, such as https://admin.example.com/storage/. All HTTP clients then need
    /// a token, local ones too
    #[arg(long, value_name = "URL", value_parser = WebAddress::parse_public, requires = "http")]
    pub public_url: Option<WebAddress>,
    /// Do not answer 'ringfence health' for local users who cannot use the control socket
    #[arg(long)]
    pub private_health: bool,
    /// This daemon's certificate, PEM. It is used for --api and --http, and to connect to quorum servers
    #[arg(long, value_name = "FILE", requires = "tls_key", requires = "tls_ca")]
    pub tls_cert: Option<PathBuf>,
    /// The certificate's private key, PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// The CAs that are trusted to sign the certificates of clients and other daemons, PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_ca: Option<PathBuf>,
    /// The program that reads the SMART data of this server's disks, or 'off'
    #[arg(long, value_name = "PROGRAM", default_value = "smartctl")]
    pub smartctl: PathBuf,
    /// Threads for network and disk I/O [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub reactors: Option<u16>,
    /// The kernel I/O interface; auto uses io_uring where it is allowed
    #[arg(long, value_enum, default_value_t = IoEngine::Auto)]
    pub io: IoEngine,
    /// Ping an idle initiator after this many seconds, and end its session if it does not respond (0: never)
    #[arg(long, value_name = "SECONDS", default_value_t = 15)]
    pub nop_interval: u32,
    /// How long to wait for an initiator to respond to a ping, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..))]
    pub nop_timeout: u32,
    /// Limit SANITIZE to this many bytes per second, to leave device bandwidth for other I/O [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    pub sanitize_rate: Option<NonZeroU64>,
    /// Keep replicated volumes closed until their other site has answered. Use it for the first start after a restore from a copy
    #[arg(long)]
    pub wait_for_sites: bool,
    /// Exit when the parent process exits (for the demo and tests)
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
    /// How long to wait at shutdown for sessions to log out before disconnecting them, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    pub shutdown_timeout: u32,
}

/// The values of `--io`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum IoEngine {
    /// io_uring if the kernel allows it, otherwise epoll; the log shows which is used
    Auto,
    /// io_uring; fail if it is not available
    #[value(name = "io_uring", alias = "io-uring")]
    IoUring,
    /// epoll and a pool of threads
    Epoll,
}

/// Parses bytes per second.
fn rate(text: &str) -> Result<NonZeroU64, String> {
    let bytes = parse_rate(text)?;
    NonZeroU64::new(bytes).ok_or_else(|| "a rate must be more than zero".to_owned())
}

/// Parses a portal address.
fn portal(text: &str) -> Result<SocketAddr, String> {
    listen_address(text, DEFAULT_PORT).ok_or_else(|| {
        "a portal is an IP address of this server with an optional port: 10.0.0.5, 10.0.0.5:3260, [::1]:3260"
            .to_owned()
    })
}

/// Parses the address of an NVMe portal.
fn nvme(text: &str) -> Result<SocketAddr, String> {
    listen_address(text, crate::defaults::DEFAULT_NVME_PORT).ok_or_else(|| {
        "an NVMe portal is an IP address of this server with an optional port: 10.0.0.5, 10.0.0.5:4420, [::1]:4420".to_owned()
    })
}

/// Parses the address of a link.
fn link(text: &str) -> Result<SocketAddr, String> {
    // The others must find it again after a restart, so the port cannot be left to chance.
    let address = listen_address(text, DEFAULT_LINK_PORT).filter(|address| address.port() != 0);
    address.ok_or_else(|| {
        "a link is an IP address of this server with an optional port: 10.0.0.5, 10.0.0.5:3264, [fd00::5]:3264".to_owned()
    })
}

/// Parses the address of the API.
fn api(text: &str) -> Result<SocketAddr, String> {
    listen_address(text, DEFAULT_API_PORT).ok_or_else(|| {
        "the API address must be an IP address of this server with an optional port: 10.0.0.5, 10.0.0.5:3262, [::1]:3262"
            .to_owned()
    })
}

/// Parses an address for HTTP.
fn http(text: &str) -> Result<SocketAddr, String> {
    listen_address(text, DEFAULT_HTTP_PORT).ok_or_else(|| {
        "the HTTP address must be an IP address of this server with an optional port: 127.0.0.1, 10.0.0.5:3263, [::1]"
            .to_owned()
    })
}

/// Parses a network, or an address as a network of its own.
///
/// # Errors
/// What to give instead.
pub fn network(text: &str) -> Result<IpNet, String> {
    let text = text.trim();
    let network = text.parse().or_else(|_| {
        text.parse()
            .map(|address: IpAddr| address.to_canonical().into())
    });
    match network {
        Ok(network) if IpNet::trunc(&network) == network => Ok(network),
        Ok(network) => Err(format!(
            "give either the address {} or the network {}",
            network.addr(),
            network.trunc()
        )),
        Err(_) => {
            Err("give an IP address or a network: 10.0.1.11, 10.0.1.0/28, fd00::/64".to_owned())
        }
    }
}

fn listen_address(text: &str, default_port: u16) -> Option<SocketAddr> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(address);
    }
    let bare = text
        .strip_prefix('[')
        .and_then(|t| t.strip_suffix(']'))
        .unwrap_or(text);
    let address = bare.parse::<IpAddr>().ok()?;
    Some(SocketAddr::new(address, default_port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portals() {
        let table = [
            ("127.0.0.1", "127.0.0.1:3260"),
            ("127.0.0.1:0", "127.0.0.1:0"),
            ("::1", "[::1]:3260"),
            ("[::1]", "[::1]:3260"),
            ("[::1]:99", "[::1]:99"),
        ];
        for (text, want) in table {
            assert_eq!(portal(text).map(|a| a.to_string()).as_deref(), Ok(want));
        }
        for bad in ["", "localhost", "1.2.3.4:70000", "1.2.3", "[::1"] {
            assert!(portal(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_network_is_never_wider_than_it_looks() {
        let shown = |text| network(text).map(|network| network.to_string());
        assert_eq!(shown("10.0.1.11").unwrap(), "10.0.1.11/32");
        assert_eq!(shown(" fd00::/64").unwrap(), "fd00::/64");
        assert!(shown("10.0.1.11/24").unwrap_err().contains("10.0.1.0/24"));
        assert!(shown("node1").is_err());
    }
}
