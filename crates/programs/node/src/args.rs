//! The command line.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use uuid::Uuid;

/// Monitors the other members of a fence domain over the network and through the domain's mailbox disk, and starts a race for its
/// group when they stop responding. The same as `ringfence node`.
#[derive(Debug, Parser)]
#[command(name = "ringfence-node", version, max_term_width = 110)]
pub struct Cli {
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    /// What the node does.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Options of a node.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct NodeArgs {
    /// Query the node that runs in this guest
    #[command(subcommand)]
    pub command: Option<NodeCommand>,
    /// The domain's mailbox disk. Use a stable name, such as /dev/disk/by-id/wwn-0x...
    #[arg(long, value_name = "DISK", required = true)]
    pub domain_disk: Option<PathBuf>,
    /// This member's name, if neither /etc/iscsi/initiatorname.iscsi nor /etc/nvme/hostnqn identifies it
    #[arg(long, value_name = "NAME")]
    pub member: Option<String>,
    /// Address to receive heartbeats on (UDP), which the other members must be able to reach. Repeat the option for another
    /// network
    #[arg(long, value_name = "ADDRESS:PORT", required = true)]
    pub listen: Vec<SocketAddr>,
    /// Address to send a member's heartbeats to, instead of the address in its mailbox slot
    #[arg(long, value_name = "NAME=ADDRESS:PORT", value_parser = parse_peer)]
    pub peer: Vec<(String, SocketAddr)>,
    /// Time between heartbeats, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(20..=10_000))]
    pub interval: u64,
    /// Time without a response after which a link counts as lost, in milliseconds; at least four intervals
    #[arg(long, value_name = "MS", default_value_t = 3_000, value_parser = clap::value_parser!(u64).range(80..=600_000))]
    pub timeout: u64,
    /// Time to wait for a member that has a key but has never been seen, before starting a race, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 30_000, value_parser = clap::value_parser!(u64).range(100..=3_600_000))]
    pub join_timeout: u64,
    /// Time without a heartbeat from the server on the mailbox disk after which this member has lost, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 30_000, value_parser = clap::value_parser!(u64).range(1_000..=3_600_000))]
    pub storage_timeout: u64,
    /// Command to run when this member's group wins and the others are fenced (run by sh -c, with RINGFENCE_* in the environment)
    #[arg(long, value_name = "COMMAND")]
    pub on_won: Option<String>,
    /// Command to run when this member has lost. It must stop all I/O. With a watchdog and without this option, the guest
    /// reboots immediately
    #[arg(long, value_name = "COMMAND")]
    pub on_lost: Option<String>,
    /// Command to run when this member was fenced without a race
    #[arg(long, value_name = "COMMAND")]
    pub on_fenced: Option<String>,
    /// How long a hook may run before it is killed, in milliseconds. With a watchdog, the guest reboots if on-lost or on-fenced
    /// is killed
    #[arg(long, value_name = "MS", default_value_t = 60_000, value_parser = clap::value_parser!(u64).range(100..=3_600_000))]
    pub hook_timeout: u64,
    /// A watchdog device, which is fed only while this member has access
    #[arg(long, value_name = "DEVICE")]
    pub watchdog: Option<PathBuf>,
    /// Register a key for this boot on the domain's volumes (the default)
    #[arg(long, overrides_with = "no_register")]
    pub register: bool,
    /// Do not register a key; other software does that
    #[arg(long)]
    pub no_register: bool,
    /// Directory that stores the key for this boot
    #[arg(long, value_name = "DIR", default_value = "/run/ringfence")]
    pub run_dir: PathBuf,
    /// The socket that `status` uses
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/run/ringfence/node.sock",
        global = true
    )]
    pub socket: PathBuf,
    /// Directory that lists the disks by ID
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/dev/disk/by-id",
        hide = true
    )]
    pub by_id: PathBuf,
    /// ID of this boot, for containers and tests that share the kernel's boot ID
    #[arg(long, value_name = "UUID", hide = true)]
    pub incarnation: Option<Uuid>,
    /// File to write `b` to for an immediate reboot
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/proc/sysrq-trigger",
        hide = true
    )]
    pub sysrq_trigger: PathBuf,
}

/// The subcommands of `ringfence node`.
#[derive(Debug, Clone, Copy, Subcommand)]
pub enum NodeCommand {
    /// Show the members that the node sees, its group, its view and the last verdict
    Status,
    /// Check whether this Linux guest would survive a failover and can be fenced
    ///
    /// It reads the paths, timeouts, multipath settings and keys of each ringfence volume, changes nothing, and prints each
    /// correction. Run it as root. It needs neither a fence domain nor a running node. It exits with 1 if an answer is "no" or
    /// "unknown".
    Check,
}

fn parse_peer(text: &str) -> Result<(String, SocketAddr), String> {
    let (name, address) = text.split_once('=').ok_or("expected NAME=ADDRESS:PORT")?;
    let address = address.parse().map_err(|_| {
        format!(
            "{address:?} is not an address with a port, such as 192.0.2.7:7440 or [2001:db8::7]:7440"
        )
    })?;
    Ok((name.to_owned(), address))
}
